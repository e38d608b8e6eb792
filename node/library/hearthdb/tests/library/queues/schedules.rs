//! Schedules. The unit tests cover their slots.

mod backlog;

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use hearth::testing::Cluster;
use hearth::{App, Job, Key, Schedule};
use serde_json::{Value, json};

use super::{HOUR, JOBS, commit, commits, controlled};
use crate::{api, empty_app, start, wait_until};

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

/// A release with a daily schedule, whose slot is `hours` after `start`. Its payload is `hours`.
fn daily(start: SystemTime, hours: u64) -> impl Fn() -> App + Send + Sync + Clone {
    let slot_s = start.duration_since(UNIX_EPOCH).unwrap().as_secs() + hours * 3600;
    let expression = format!("{} {} * * *", slot_s / 60 % 60, slot_s / 3600 % 24);
    let record = async |job: Job, hours: u64| commit(job, hours).await;
    move || {
        let schedule = Schedule::cron(&expression, "UTC");
        empty_app().worker(JOBS, 1, record).schedule("s", schedule, JOBS, &hours)
    }
}

async fn cursor(cluster: &Cluster) -> Value {
    cluster.store(0).get(CURSOR).await.unwrap().map_or_default(|entry| entry.value)
}

async fn wait_for_new_definition(cluster: &Cluster, before: &Value) {
    let has_changed = async || cursor(cluster).await["definition"] != before["definition"];
    wait_until("the definition is in effect", has_changed).await;
}

/// Skips `hours`, and expects the numbers of all jobs so far, by their payloads.
async fn advance(cluster: &Cluster, hours: u32, expected: &[i64]) {
    cluster.advance_clock(hours * HOUR).await.unwrap();
    let store = cluster.store(0);
    let total = expected.iter().sum::<i64>();
    wait_until("the jobs have run", async || commits(&store).await.iter().sum::<i64>() >= total)
        .await;
    // A wrong job would follow at once.
    tokio::time::sleep(SECOND / 4).await;
    assert_eq!(commits(&store).await, expected);
}

#[tokio::test]
async fn a_changed_schedule_begins_with_its_next_slot_also_beside_the_previous_release() {
    let now = SystemTime::now();
    let (old, new) = (daily(now, 2), daily(now, 4));
    let mut cluster = start(3, old.clone(), &[]).await;
    wait_for_new_definition(&cluster, &Value::Null).await;
    advance(&cluster, 12, &[1]).await;

    let before = cursor(&cluster).await;
    cluster.upgrade_node(1, new).await.unwrap();
    wait_for_new_definition(&cluster, &before).await;
    cluster.restart(2).await.unwrap();
    advance(&cluster, 15, &[1]).await;
    advance(&cluster, 9, &[1, 1]).await;

    // A rollback is a change too.
    let before = cursor(&cluster).await;
    cluster.upgrade_node(1, old).await.unwrap();
    wait_for_new_definition(&cluster, &before).await;
    advance(&cluster, 1, &[1, 1]).await;
    advance(&cluster, 24, &[2, 1]).await;
}

#[tokio::test]
async fn the_previous_release_keeps_the_new_slots_while_the_only_node_of_the_next_is_down() {
    let now = SystemTime::now();
    let mut cluster = start(3, daily(now, 4), &[]).await;
    wait_for_new_definition(&cluster, &Value::Null).await;
    let before = cursor(&cluster).await;
    cluster.upgrade_node(1, daily(now, 2)).await.unwrap();
    wait_for_new_definition(&cluster, &before).await;
    let new = cursor(&cluster).await;
    advance(&cluster, 3, &[1]).await;

    // The old slot passes, and must not repeat the day's job.
    cluster.stop(1).await.unwrap();
    advance(&cluster, 2, &[1]).await;
    advance(&cluster, 22, &[1, 1]).await;
    assert_eq!(cursor(&cluster).await["definition"], new["definition"]);

    cluster.restart(1).await.unwrap();
    advance(&cluster, 24, &[2, 1]).await;
}

#[tokio::test]
async fn a_schedule_ends_when_its_last_node_is_removed() {
    let mut cluster = start(2, daily(SystemTime::now(), 2), &[]).await;
    wait_for_new_definition(&cluster, &Value::Null).await;
    let before = cursor(&cluster).await;
    cluster.upgrade_node(0, empty_app).await.unwrap();
    advance(&cluster, 3, &[1]).await;
    api(&cluster, 0).request_ok("DELETE /v1/cluster/members/n2?accept=quorum", "").await.unwrap();
    wait_for_new_definition(&cluster, &before).await;
}

#[tokio::test]
async fn a_downtime_gives_one_job_and_a_removal_none() {
    let app = daily(SystemTime::now(), 2);
    let mut cluster = start(1, app.clone(), &[]).await;
    wait_for_new_definition(&cluster, &Value::Null).await;
    cluster.stop(0).await.unwrap();
    cluster.advance_clock(72 * HOUR).await.unwrap();
    cluster.restart(0).await.unwrap();
    advance(&cluster, 0, &[1]).await;

    let before = cursor(&cluster).await;
    cluster.upgrade(empty_app).await.unwrap();
    wait_for_new_definition(&cluster, &before).await;
    advance(&cluster, 72, &[1]).await;
    cluster.upgrade(app).await.unwrap();
    wait_for_new_definition(&cluster, &Value::Null).await;
    advance(&cluster, 0, &[1]).await;
}

#[tokio::test]
async fn the_status_shows_the_slots_and_a_cursor_in_the_future() {
    let mut cluster = start(1, daily(SystemTime::now(), 2), &[]).await;
    wait_for_new_definition(&cluster, &Value::Null).await;
    advance(&cluster, 3, &[1]).await;
    let metrics = api(&cluster, 0);
    let last_s = cursor(&cluster).await["slot_ms"].as_u64().unwrap() / 1000;
    metrics.wait_metric("hearth_schedule_last_slot_timestamp_seconds", |s| s == last_s).await;
    let next_s = last_s + 86_400;
    metrics.wait_metric("hearth_schedule_next_slot_timestamp_seconds", |s| s == next_s).await;
    let status = metrics.get_json("v1/cluster").await.unwrap();
    assert_eq!(status["schedules"][0]["next_slot_ms"], next_s * 1000);

    // Release 0.6.0 wrote this under a clock that was a year ahead.
    let slot_ms = (last_s + 365 * 86_400) * 1000;
    cluster.store(0).put(CURSOR, &json!({"slot_ms": slot_ms})).await.unwrap();
    cluster.restart(0).await.unwrap();
    api(&cluster, 0).wait_metric("hearth_schedule_ahead_seconds", |s| s > 364 * 86_400).await;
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
