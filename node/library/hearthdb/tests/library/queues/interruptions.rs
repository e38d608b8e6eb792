//! Queues while nodes die, and on learners.

use std::time::Duration;

use futures_util::TryStreamExt;
use hearth::testing::Cluster;
use hearth::{App, Queue};
use hearthdb_store::queue::layout::{JobLocation, JobState, QueueKeys};
use serde_json::Value;

use super::{
    JOBS, commit, commits, controlled, controlled_all, enqueue, errors, wait_for_rows, worker_node,
};
use crate::backends::write;
use crate::{api, start, wait_until};

const MANY_ATTEMPTS: Queue<u64> = JOBS.attempts(20);
const OTHER: Queue<u64> = Queue::new("r");
const SPARE_WAIT: Duration = Duration::from_secs(30);

/// Waits until `node` reports `count` interrupted jobs in `queue` that wait for `reason`.
async fn wait_for_reason(cluster: &Cluster, node: usize, queue: &str, count: u64, reason: &str) {
    let is_expected = |status: &Value| {
        status["name"] == queue
            && status["interrupted"] == count
            && status["retrying"] == 0
            && status["interrupted_reason"].as_str().is_some_and(|text| text.contains(reason))
    };
    let check = async || {
        let status = api(cluster, node).get_json("v1/cluster").await.unwrap();
        status["queues"].as_array().unwrap().iter().any(is_expected)
    };
    wait_until(&format!("{count} jobs of {queue} wait for {reason}"), check).await;
}

async fn crash(cluster: &mut Cluster, node: usize) {
    cluster.kill(node);
    cluster.restart(node).await.unwrap();
}

#[tokio::test]
#[ignore = "slow: waits for a session to expire"]
async fn only_the_interrupted_jobs_wait_for_a_spare_voter() {
    let (app, mut attempts) = controlled_all("test", &[MANY_ATTEMPTS, OTHER], 4);
    let mut cluster = start(3, app, &[]).await;
    enqueue(&cluster.store(0), 0..2).await;
    write(&cluster.store(0), |tx| _ = tx.enqueue(JOBS, &2).key("k")).await.unwrap();
    let _interrupted = [attempts.next().await, attempts.next().await, attempts.next().await];
    let dead = worker_node(&cluster).await;
    let survivor = (dead + 1) % 3;
    let store = cluster.store(survivor);
    cluster.kill(dead);
    wait_for_reason(&cluster, survivor, "q", 3, "a spare voter").await;

    // A fresh job replaces an interrupted one with its key.
    write(&store, |tx| _ = tx.enqueue(JOBS, &3).key("k")).await.unwrap();
    write(&store, |tx| _ = tx.enqueue(OTHER, &4)).await.unwrap();
    attempts.expect(4, 1).await;
    let (job, _) = store.jobs("q", JobState::Interrupted).try_next().await.unwrap().unwrap();
    assert!(store.retry_job("q", job).await.unwrap());
    attempts.expect(0, 2).await;
    wait_for_reason(&cluster, survivor, "q", 1, "a spare voter").await;
    cluster.advance_clock(SPARE_WAIT).await.unwrap();
    attempts.expect(3, 1).await;
    wait_for_reason(&cluster, survivor, "q", 1, "a spare voter").await;

    cluster.restart(dead).await.unwrap();
    attempts.expect(1, 2).await;
    wait_for_rows(&store, "", 0).await;
}

#[tokio::test]
#[ignore = "slow: waits for three sessions to expire"]
async fn a_third_interruption_fails_a_job_but_not_those_that_ran_beside_it() {
    let (app, mut attempts) = controlled(MANY_ATTEMPTS, 4);
    let mut cluster = start(1, app, &[]).await;
    enqueue(&cluster.store(0), 0..2).await;
    for attempt in [1, 2] {
        let together = [attempts.next().await, attempts.next().await];
        assert!(together.iter().all(|running| running.job.attempt() == attempt));
        crash(&mut cluster, 0).await;
    }
    let _bad = attempts.expect(0, 3).await;
    enqueue(&cluster.store(0), 2..3).await;
    attempts.expect(2, 1).await;
    wait_for_rows(&cluster.store(0), "running/", 1).await;
    wait_for_reason(&cluster, 0, "q", 1, "other jobs of this queue").await;
    crash(&mut cluster, 0).await;
    commit(attempts.expect(1, 3).await.job, 1).await.unwrap();
    let store = cluster.store(0);
    assert!(errors(&store, 1).await[0].contains("interruption 3"));
    assert_eq!(commits(&store).await, [1]);
}

#[tokio::test]
#[ignore = "slow: waits for a session to expire"]
async fn one_queue_at_a_time_runs_its_interrupted_jobs() {
    let (app, mut attempts) = controlled_all("test", &[JOBS, OTHER], 4);
    let mut cluster = start(1, app, &[]).await;
    write(&cluster.store(0), |tx| _ = (tx.enqueue(JOBS, &0), tx.enqueue(OTHER, &1))).await.unwrap();
    let _interrupted = [attempts.next().await, attempts.next().await];
    crash(&mut cluster, 0).await;
    let first = attempts.next().await;
    let (waiting, payload) = if first.payload == 0 { ("r", 1) } else { ("q", 0) };
    wait_for_reason(&cluster, 0, waiting, 1, "the interrupted jobs of the queue").await;
    assert!(attempts.0.is_empty());
    drop(first);
    attempts.expect(payload, 2).await;
}

#[tokio::test]
#[ignore = "slow: waits for an idle turn to end"]
async fn a_queue_without_capacity_does_not_keep_the_turn() {
    let (app, mut attempts) = controlled_all("test", &[JOBS, OTHER], 1);
    let cluster = start(1, app, &[]).await;
    enqueue(&cluster.store(0), 0..1).await;
    let fresh = attempts.expect(0, 1).await;
    let interrupt = async |queue: &str, payload: u64| {
        let key = QueueKeys(queue).job(JobLocation::interrupted(1, hearth::Id::new()));
        let row = format!(r#"{{"attempts":1,"crashes":1,"payload":{payload}}}"#);
        api(&cluster, 0).request_ok(&format!("PUT /v1/kv/{key}"), row).await.unwrap();
    };
    interrupt("q", 1).await;
    wait_for_reason(&cluster, 0, "q", 1, "other jobs of this queue").await;
    interrupt("r", 2).await;
    attempts.expect(2, 2).await;
    drop(fresh);
    attempts.expect(1, 2).await;
}

#[tokio::test]
#[ignore = "slow: waits for a turn to end"]
async fn a_queue_with_many_interrupted_jobs_does_not_keep_the_turn() {
    const BACKLOG: u64 = 40;
    let (app, mut attempts) = controlled_all("test", &[JOBS, OTHER], 1);
    let cluster = start(1, app, &[]).await;
    let interrupt = async |queue: &str, payload: u64| {
        let key = QueueKeys(queue).job(JobLocation::interrupted(2, hearth::Id::new()));
        let row = format!(r#"{{"attempts":2,"crashes":2,"payload":{payload}}}"#);
        api(&cluster, 0).request_ok(&format!("PUT /v1/kv/{key}"), row).await.unwrap();
    };
    for _ in 0..BACKLOG {
        interrupt("q", 0).await;
    }
    let mut running = attempts.next().await;
    interrupt("r", 1).await;
    for _ in 1..BACKLOG {
        tokio::time::sleep(std::time::Duration::from_millis(400)).await;
        drop(running);
        running = attempts.next().await;
        if running.payload == 1 {
            return;
        }
    }
    panic!("the other queue waited for the whole backlog");
}

#[tokio::test]
#[ignore = "slow: waits for a session to expire"]
async fn a_voter_leaves_its_queue_to_a_learner_which_needs_no_spare_voter() {
    let (app, mut attempts) = controlled(JOBS, 2);
    let mut cluster = start(5, app, &[]).await;
    enqueue(&cluster.store(0), 0..1).await;
    let on_voter = attempts.expect(0, 1).await;
    let voter = worker_node(&cluster).await;
    let learners = [(voter + 1) % 5, (voter + 2) % 5];
    for learner in learners {
        let demote = format!("POST /v1/cluster/members/n{}/demote?accept=even-voters", learner + 1);
        api(&cluster, voter).request_ok(&demote, "").await.unwrap();
    }
    let holder = async || {
        let status = api(&cluster, voter).get_json("v1/cluster").await.unwrap();
        let is_holder = |node: &usize| status["queues"][0]["node"] == format!("n{}", node + 1);
        learners.into_iter().find(is_holder)
    };
    wait_until("a learner has the queue", async || holder().await.is_some()).await;
    enqueue(&cluster.store(voter), 1..2).await;
    let _interrupted = attempts.expect(1, 1).await;

    // The job on the voter neither hides the interruption, nor shares it.
    let dead = holder().await.unwrap();
    cluster.kill((voter + 3) % 5);
    cluster.kill(dead);
    attempts.expect(1, 2).await;
    commit(on_voter.job, 0).await.unwrap();
}

#[tokio::test]
async fn a_node_with_no_jobs_reports_them_and_runs_only_the_schedules() {
    let app = || -> App {
        let schedule = hearth::Schedule::every(Duration::from_secs(1));
        let app = controlled(JOBS, 1).0().schedule("s", schedule, JOBS, &0);
        app.singleton("job", |_| std::future::pending())
    };
    let cluster = start(1, app, &["--no-jobs"]).await;
    api(&cluster, 0).wait_metric("hearth_queue_overdue_seconds", |seconds| seconds >= 1).await;
    let status = api(&cluster, 0).get_json("v1/cluster").await.unwrap();
    for job in [&status["queues"][0], &status["singletons"][0]] {
        assert!(job["name"].is_string() && job["node"].is_null(), "{job}");
    }
}
