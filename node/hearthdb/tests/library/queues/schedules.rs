//! Schedules. The unit tests cover their slots.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use hearth::{App, Key, Schedule};
use serde_json::{Value, json};

use super::{HOUR, JOBS, controlled, wait_for_rows};
use crate::{empty_app, start, wait_until};

const CURSOR: Key<Value> = Key::new("hearth/schedules/s");
const SECOND: Duration = Duration::from_secs(1);

#[tokio::test]
async fn each_slot_has_one_job_although_the_previous_failed() {
    let (app, mut attempts) = controlled(JOBS.backoff(HOUR), 4);
    let _cluster =
        start(2, move || app().schedule("s", Schedule::every(SECOND), JOBS, &7), &[]).await;
    let mut previous = UNIX_EPOCH;
    for _ in 0..3 {
        let attempt = attempts.expect(7, 1).await;
        let slot = attempt.job.scheduled_at().unwrap();
        let slot_ms = slot.duration_since(UNIX_EPOCH).unwrap().as_millis();
        assert!(previous < slot && slot <= SystemTime::now() && slot_ms.is_multiple_of(1000));
        let id = attempt.job.id().to_string().replace('-', "");
        assert_eq!(
            id,
            format!(
                "{slot_ms:012x}800080000000{:08x}",
                crc32fast::hash(CURSOR.as_str().as_bytes())
            )
        );
        previous = slot;
        attempt.result.send(Err("fails")).unwrap();
    }
}

#[tokio::test]
async fn missed_slots_give_one_job_and_a_removed_schedule_none() {
    let (app, mut attempts) = controlled(JOBS, 4);
    let yearly = Schedule::cron("0 0 1 1 *", "Europe/Berlin");
    let app = std::sync::Arc::new(app);
    let scheduled = {
        let app = app.clone();
        move || app().schedule("s", yearly.clone(), JOBS, &7)
    };
    let mut cluster = start(1, scheduled, &[]).await;
    let has_cursor = async || cluster.store(0).get(CURSOR).await.unwrap().is_some();
    wait_until("the schedule has begun", has_cursor).await;
    assert!(attempts.0.is_empty());

    cluster.store(0).put(CURSOR, &json!({"slot_ms": 0})).await.unwrap();
    cluster.restart(0).await.unwrap();
    let slot = attempts.expect(7, 1).await.job.scheduled_at().unwrap();
    assert!(slot.elapsed().unwrap() < 367 * 24 * HOUR);
    wait_for_rows(&cluster.store(0), "", 0).await;

    cluster.upgrade(move || app()).await.unwrap();
    cluster.store(0).put(CURSOR, &json!({"slot_ms": 0})).await.unwrap();
    cluster.restart(0).await.unwrap();
    super::enqueue(&cluster.store(0), 0..1).await;
    attempts.expect(0, 1).await;
}

#[tokio::test]
async fn a_node_with_an_invalid_schedule_does_not_start() {
    fn valid(app: App, name: &'static str) -> App {
        app.schedule(name, Schedule::every(HOUR), JOBS, &0)
    }
    type NewApp = fn() -> App;
    let cases: [(NewApp, &str); 3] = [
        (|| valid(empty_app(), "a b"), "name of the schedule"),
        (|| valid(valid(empty_app(), "s"), "s"), "two schedules"),
        (|| empty_app().schedule("s", Schedule::cron("0 0 * *", "UTC"), JOBS, &0), "is invalid"),
    ];
    for (app, expected) in cases {
        let error = hearth::testing::Cluster::start(1, app).await.unwrap_err();
        assert!(error.to_string().contains(expected), "{error}");
    }
}
