//! The jobs of a schedule that are unfinished when its next slot comes.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use futures_util::TryStreamExt;
use hearth::testing::Cluster;
use hearth::{App, Id, Queue, Schedule, Store, Table};
use hearthdb_store::queue::layout::{JobLocation, JobState, QueueKeys};
use serde_json::Value;

use crate::backends::write;
use crate::queues::{Attempt, Attempts, HOUR, JOBS, ROWS, controlled, errors, wait_for_rows};
use crate::{api, start, wait_until};

const CURSORS: Table<Value> = Table::new("hearth/schedules/");
const YEAR: Duration = Duration::from_hours(365 * 24);
/// Only an operator makes a retry due.
const PATIENT_JOBS: Queue<u64> = JOBS.backoff(YEAR);

/// Returns a schedule whose first slot is in two hours, so that only [`next_slot`] brings one.
fn daily() -> Schedule {
    let slot_s = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs() + 2 * 3600;
    Schedule::cron(&format!("{} {} * * *", slot_s / 60 % 60, slot_s / 3600 % 24), "UTC")
}

/// Starts a node with the schedule `s`, whose payload is 7, and whatever `extend` adds.
async fn start_with(
    schedule: Schedule,
    extend: impl Fn(App) -> App + Send + Sync + 'static,
) -> (Cluster, Attempts) {
    let (app, attempts) = controlled(PATIENT_JOBS, 4);
    let app = move || extend(app().schedule("s", schedule.clone(), JOBS, &7));
    let cluster = start(1, app, &[]).await;
    wait_until("the schedule has begun", async || slot_ms(&cluster).await.is_some()).await;
    (cluster, attempts)
}

async fn slot_ms(cluster: &Cluster) -> Option<u64> {
    cluster.store(0).get(CURSORS.key("s")).await.unwrap()?.value["slot_ms"].as_u64()
}

/// Skips to the next slot, and returns it once the schedule has handled it.
async fn next_slot(cluster: &Cluster) -> u64 {
    let before = slot_ms(cluster).await;
    cluster.advance_clock(24 * HOUR).await.unwrap();
    wait_until("the slot has passed", async || slot_ms(cluster).await > before).await;
    slot_ms(cluster).await.unwrap()
}

async fn expect_slot(attempts: &mut Attempts, slot_ms: u64, attempt: u32) -> Attempt {
    let next = attempts.expect(7, attempt).await;
    assert_eq!(next.job.scheduled_at(), Some(UNIX_EPOCH + Duration::from_millis(slot_ms)));
    next
}

async fn jobs(store: &Store, state: JobState) -> Vec<(JobLocation, Option<u64>)> {
    let jobs = store.jobs("q", state).map_ok(|(job, row)| (job, row.unwrap().scheduled_at_ms));
    jobs.try_collect().await.unwrap()
}

async fn slots(store: &Store, state: JobState) -> Vec<u64> {
    let mut slots = Vec::from_iter(jobs(store, state).await.into_iter().filter_map(|(_, ms)| ms));
    slots.sort_unstable();
    slots
}

async fn retry_all(store: &Store, state: JobState) {
    for (job, _) in jobs(store, state).await {
        assert!(store.retry_job("q", job).await.unwrap());
    }
}

/// Runs a job that is due after all others. The worker has then passed over those that still wait.
async fn run_other_job(store: &Store, attempts: &mut Attempts) {
    write(store, |tx| _ = tx.enqueue(JOBS, &0)).await.unwrap();
    attempts.expect(0, 1).await;
}

#[tokio::test]
async fn each_slot_is_kept_and_runs_alone() {
    let (cluster, mut attempts) = start_with(daily(), |app| app).await;
    let store = cluster.store(0);
    // The first job outlasts two periods.
    let first = next_slot(&cluster).await;
    let running = expect_slot(&mut attempts, first, 1).await;
    let second = next_slot(&cluster).await;
    let third = next_slot(&cluster).await;
    run_other_job(&store, &mut attempts).await;
    assert_eq!(slots(&store, JobState::Waiting).await, [second, third]);

    // A job that awaits its retry holds up no other.
    running.result.send(Err("fails")).unwrap();
    expect_slot(&mut attempts, second, 1).await.result.send(Err("fails")).unwrap();
    let running = expect_slot(&mut attempts, third, 1).await;
    assert_eq!(slots(&store, JobState::Retrying).await, [first, second]);

    retry_all(&store, JobState::Retrying).await;
    run_other_job(&store, &mut attempts).await;
    drop(running);
    for _ in 0..2 {
        attempts.expect(7, 2).await.result.send(Err("fails again")).unwrap();
    }
    assert_eq!(errors(&store, 2).await, ["fails again"; 2]);
    assert_eq!(slots(&store, JobState::Failed).await, [first, second]);

    // A failed job that is retried waits for the others too.
    let fourth = next_slot(&cluster).await;
    let running = expect_slot(&mut attempts, fourth, 1).await;
    retry_all(&store, JobState::Failed).await;
    run_other_job(&store, &mut attempts).await;
    drop(running);
    for _ in 0..2 {
        attempts.expect(7, 1).await;
    }
    wait_for_rows(&store, "", 0).await;
}

#[tokio::test]
async fn two_schedules_share_a_queue_without_waiting_for_each_other() {
    let schedule = daily();
    let other = schedule.clone();
    let extend = move |app: App| app.schedule("s.other", other.clone(), JOBS, &8);
    let (cluster, mut attempts) = start_with(schedule, extend).await;
    next_slot(&cluster).await;
    let running = [attempts.next().await, attempts.next().await];
    assert_eq!(running[0].payload + running[1].payload, 7 + 8);
    next_slot(&cluster).await;
    wait_for_rows(&cluster.store(0), "waiting/", 2).await;
    for Attempt { payload, result, .. } in running {
        drop(result);
        attempts.expect(payload, 1).await;
    }
}

#[tokio::test]
async fn the_slots_of_a_pause_share_one_job_and_replace_no_other() {
    let (cluster, mut attempts) = start_with(daily(), |app| app).await;
    let store = cluster.store(0);
    let first = next_slot(&cluster).await;
    let running = expect_slot(&mut attempts, first, 1).await;
    let before_pause = next_slot(&cluster).await;
    store.put(ROWS.key("paused"), &()).await.unwrap();
    drop(running);
    next_slot(&cluster).await;
    next_slot(&cluster).await;
    let last = next_slot(&cluster).await;
    assert_eq!(slots(&store, JobState::Waiting).await, [before_pause, last]);

    store.delete(ROWS.key("paused")).await.unwrap();
    expect_slot(&mut attempts, before_pause, 1).await;
    expect_slot(&mut attempts, last, 1).await.result.send(Err("fails")).unwrap();
    wait_for_rows(&store, "retrying/", 1).await;
    store.put(ROWS.key("paused"), &()).await.unwrap();
    let in_next_pause = next_slot(&cluster).await;
    assert_eq!(slots(&store, JobState::Retrying).await, [last]);
    assert_eq!(slots(&store, JobState::Waiting).await, [in_next_pause]);
}

#[tokio::test]
async fn a_schedule_that_wants_only_the_latest_has_no_backlog() {
    let (cluster, mut attempts) = start_with(daily().latest_only(), |app| app).await;
    let first = next_slot(&cluster).await;
    let running = expect_slot(&mut attempts, first, 1).await;
    next_slot(&cluster).await;
    let last = next_slot(&cluster).await;
    running.result.send(Err("fails")).unwrap();
    expect_slot(&mut attempts, last, 1).await;
    wait_for_rows(&cluster.store(0), "", 0).await;
}

#[tokio::test]
async fn a_job_of_the_previous_release_is_kept_and_does_not_overlap() {
    let (cluster, mut attempts) = start_with(daily(), |app| app).await;
    let store = cluster.store(0);
    // Release 0.7.0 gives all jobs of a schedule this key.
    let key = "hearth/schedules/s";
    let id = Id::of_slot(key, 1000);
    write(&store, |tx| tx.enqueue_slot(QueueKeys("q"), key, id, 1000, "7".into())).await.unwrap();
    let running = expect_slot(&mut attempts, 1000, 1).await;
    let slot = next_slot(&cluster).await;
    run_other_job(&store, &mut attempts).await;
    running.result.send(Err("fails")).unwrap();
    expect_slot(&mut attempts, slot, 1).await;
    assert_eq!(slots(&store, JobState::Retrying).await, [1000]);
}

#[tokio::test]
async fn the_slots_beyond_a_full_backlog_are_one_failed_job() {
    let (cluster, mut attempts) = start_with(daily(), |app| app).await;
    let store = cluster.store(0);
    for first in [1000, 1333, 1666] {
        let backlog = write(&store, |tx| {
            for slot_ms in first..first + 333 {
                tx.enqueue(JOBS, &1).key(format!("hearth/schedules/s/{slot_ms}")).delay(YEAR);
            }
        });
        backlog.await.unwrap();
    }
    let last = next_slot(&cluster).await;
    let running = expect_slot(&mut attempts, last, 1).await;
    let refused = next_slot(&cluster).await;
    next_slot(&cluster).await;
    next_slot(&cluster).await;
    let error = errors(&store, 1).await.remove(0);
    assert!(error.contains("limit of 1000 jobs") && error.contains("did not run: 3,"), "{error}");
    assert!(error.ends_with("Schedule::latest_only"), "{error}");
    assert_eq!(slots(&store, JobState::Failed).await, [refused]);
    assert!(slots(&store, JobState::Waiting).await.is_empty());
    api(&cluster, 0).wait_metric("hearth_queue_failed_jobs", |jobs| jobs == 1).await;

    // The end of a job makes room, and the failed one can be retried.
    drop(running);
    retry_all(&store, JobState::Failed).await;
    expect_slot(&mut attempts, refused, 1).await;
    let slot = next_slot(&cluster).await;
    let running = expect_slot(&mut attempts, slot, 1).await;
    next_slot(&cluster).await;
    assert!(errors(&store, 1).await[0].contains("did not run: 1,"));

    // So does deleting the rows of the jobs, which leaves those of their keys.
    store.list(ROWS.within("waiting/")).delete().await.unwrap();
    let slot = next_slot(&cluster).await;
    drop(running);
    expect_slot(&mut attempts, slot, 1).await;
}
