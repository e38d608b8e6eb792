//! Queues and their workers.

mod deployments;
mod faults;
mod interruptions;
mod keys;
mod old_release;
mod schedules;

use std::collections::BTreeSet;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use futures_util::TryStreamExt;
use hearth::testing::Cluster;
use hearth::{App, BoxError, Code, Error, Id, Job, Key, Queue, Result, Store, Table};
use hearthdb_model::keys::QUEUES_PAUSED_KEY;
use hearthdb_store::queue::layout::{JobLocation, JobState};
use tokio::sync::{mpsc, oneshot};

use crate::backends::{assert_fails, remote, write};
use crate::{api, config, empty_app, start, wait_until, within_timeout};

const HOUR: Duration = Duration::from_secs(3600);
const JOBS: Queue<u64> = Queue::new("q").attempts(2).backoff(Duration::ZERO);
const ROWS: Table<()> = Table::new("hearth/queues/q/");
const COMMITS: Table<i64, u64> = Table::new("commits/");

/// A handler that waits for the test to send its result.
struct Attempt {
    job: Job,
    payload: u64,
    result: oneshot::Sender<Result<(), &'static str>>,
}

struct Attempts(mpsc::UnboundedReceiver<Attempt>);

impl Attempts {
    async fn next(&mut self) -> Attempt {
        within_timeout(self.0.recv()).await.unwrap()
    }

    async fn expect(&mut self, payload: u64, attempt: u32) -> Attempt {
        let next = self.next().await;
        assert_eq!((next.payload, next.job.attempt()), (payload, attempt));
        next
    }
}

fn controlled(queue: Queue<u64>, concurrency: usize) -> (impl Fn() -> App + Send + Sync, Attempts) {
    controlled_all("test", &[queue], concurrency)
}

fn controlled_all(
    name: &'static str,
    queues: &[Queue<u64>],
    concurrency: usize,
) -> (impl Fn() -> App + Send + Sync + use<>, Attempts) {
    let (sender, attempts) = mpsc::unbounded_channel();
    let handler = move |job, payload| {
        let (result, received) = oneshot::channel();
        drop(sender.send(Attempt { job, payload, result }));
        async { received.await.unwrap_or(Ok(())) }
    };
    let queues = queues.to_vec();
    let add_worker =
        move |app: App, queue: &Queue<u64>| app.worker(*queue, concurrency, handler.clone());
    (move || queues.iter().fold(App::new(name, "0"), &add_worker), Attempts(attempts))
}

async fn commit(job: Job, payload: u64) -> Result<()> {
    let transaction = job.transact(async |tx| {
        tx.add(COMMITS.key(payload), 1);
        Ok(())
    });
    transaction.await
}

async fn enqueue(store: &Store, payloads: std::ops::Range<u64>) {
    write(store, |tx| payloads.clone().for_each(|it| _ = tx.enqueue(JOBS, &it))).await.unwrap();
}

async fn wait_for_rows(store: &Store, prefix: &str, count: u64) {
    let check = async || store.list(ROWS.within(prefix)).count().await.unwrap() == count;
    wait_until(&format!("{count} rows begin with {prefix:?}"), check).await;
}

async fn commits(store: &Store) -> Vec<i64> {
    store.list(COMMITS).await.unwrap().iter().map(|entry| entry.value).collect()
}

/// Waits for `count` failed jobs, and returns their errors.
async fn errors(store: &Store, count: u64) -> Vec<String> {
    wait_for_rows(store, "failed/", count).await;
    let errors = store.jobs("q", JobState::Failed).map_ok(|(_, row)| match row {
        Ok(row) => row.error.unwrap(),
        Err(error) => error.to_string(),
    });
    errors.try_collect().await.unwrap()
}

async fn worker_node(cluster: &Cluster) -> usize {
    let lock = api(cluster, 0).get_json("v1/locks/hearth/queues/q").await.unwrap();
    let path = format!("v1/sessions/{}", lock["holders"][0]["session"]);
    let session = api(cluster, 0).get_json(&path).await.unwrap();
    session["name"].as_str().unwrap()[1..].parse::<usize>().unwrap() - 1
}

#[tokio::test]
async fn a_job_runs_if_its_transaction_commits_and_not_before_its_delay() {
    const DELAY: Duration = Duration::from_millis(200);
    let (app, mut attempts) = controlled(JOBS, 1);
    let cluster = start(1, app, &[]).await;
    for store in [cluster.store(0), remote(&cluster, 0)] {
        let rolled_back = store.transact(async |tx| -> Result<()> {
            tx.enqueue(JOBS, &0);
            Err(Error::not_found())
        });
        rolled_back.await.unwrap_err();
        let large = "x".repeat(256 << 10);
        let refused = write(&store, |tx| _ = tx.enqueue(Queue::<String>::new("q"), &large)).await;
        assert_fails(refused, Code::BodyTooLarge, "262146 bytes; the limit is 262144");

        let enqueued_at = Instant::now();
        let enqueued = write(&store, |tx| {
            tx.enqueue(JOBS, &3).delay(Duration::MAX);
            tx.enqueue(JOBS, &1);
            tx.enqueue(JOBS, &2).delay(DELAY);
        });
        enqueued.await.unwrap();
        attempts.expect(1, 1).await;
        attempts.expect(2, 1).await;
        // The cluster clock is corrected now and then.
        assert!(enqueued_at.elapsed() > DELAY * 9 / 10);
    }
    wait_for_rows(&cluster.store(0), "", 2).await;
}

#[tokio::test]
async fn a_job_fails_after_its_attempts_until_an_operator_retries_it() {
    let (app, mut attempts) = controlled(JOBS, 1);
    let cluster = start(1, app, &[]).await;
    let store = remote(&cluster, 0);
    enqueue(&store, 0..1).await;
    let first = attempts.expect(0, 1).await;
    let id = first.job.id();
    first.result.send(Err("first")).unwrap();
    let second = attempts.expect(0, 2).await;
    assert_fails(commit(first.job, 0).await, Code::LockLost, "this attempt has ended");
    second.result.send(Err("second")).unwrap();
    assert_eq!(errors(&store, 1).await, ["second"]);

    assert!(store.retry_job("q", JobLocation::failed(id)).await.unwrap());
    assert!(!store.retry_job("q", JobLocation::failed(id)).await.unwrap());
    let third = attempts.expect(0, 1).await;
    assert_eq!(third.job.id(), id);
    commit(third.job, 0).await.unwrap();
    third.result.send(Err("too late to repeat the job")).unwrap();
    enqueue(&store, 1..2).await;
    let _next = attempts.expect(1, 1).await;
    assert_eq!((commits(&store).await, store.list(ROWS).count().await.unwrap()), (vec![1], 1));
    let metrics = api(&cluster, 0).metrics().await.unwrap();
    let series = metrics.lines().filter(|line| line.starts_with("hearth_queue_attempts_total"));
    let counts = Vec::from_iter(series.map(|line| line.rsplit_once(' ').unwrap().1));
    assert_eq!(
        counts,
        ["1", "1", "0", "1", "0"],
        "completed, failed, interrupted, retried, superseded"
    );
}

#[tokio::test]
async fn bad_jobs_fail_unchanged_and_do_not_block_the_queue() {
    async fn handler(_: Job, payload: u64) -> Result<(), BoxError> {
        match payload {
            0 => panic!("a panic that this test expects"),
            1 => std::future::pending().await,
            _ => Err("é\n".repeat(1000).into()),
        }
    }
    let app = || empty_app().worker(JOBS.timeout(Duration::from_millis(10)), 1, handler);
    let cluster = start(1, app, &[]).await;
    let (api, store) = (api(&cluster, 0), cluster.store(0));
    let put = async |key: &str, value: &str| {
        api.request_ok(&format!("PUT /v1/kv/{ROWS}{key}"), value.to_owned()).await.unwrap();
    };
    for key in ["waiting/0", "running/0"] {
        put(key, "{}").await;
    }
    let largest = "x".repeat(hearthdb_model::limits::VALUE_BYTES_MAX);
    let cases = [
        (r#"{"payload":0}"#, "a panic that this test expects"),
        (r#"{"payload":1}"#, "timeout of 10ms"),
        (r#"{"payload":2}"#, "é é "),
        (r#"{"payload":{"b": 1.00,"a":1e999},"priority":[ 1 ]}"#, "cannot decode the payload"),
        (r#"{"attempts":-1,"payload":0}"#, "not a job"),
        (&largest, "not a job"),
    ];
    let ids = cases.map(|_| Id::new());
    for (id, (value, _)) in ids.iter().zip(cases) {
        put(&format!("waiting/{:020}/{id}", 0), value).await;
    }
    for ((id, (value, expected)), error) in ids.iter().zip(cases).zip(errors(&store, 6).await) {
        assert!(error.contains(expected) && error.len() <= 512, "{error}");
        let row = api.get(&format!("v1/kv/{ROWS}failed/{id}")).await.unwrap().text();
        assert!(row.ends_with(&value[1..]), "{row:.200}");
        assert!(store.delete_job("q", JobLocation::failed(*id)).await.unwrap());
    }
    wait_for_rows(&store, "", 2).await;
}

#[tokio::test]
async fn only_a_free_slot_starts_a_job() {
    let (app, mut attempts) = controlled(JOBS.backoff(HOUR), 2);
    let cluster = start(1, app, &[]).await;
    let store = cluster.store(0);
    enqueue(&store, 0..5).await;
    let (_slow, mut other) = (attempts.next().await, attempts.next().await);
    for payload in 2..5 {
        assert_eq!(store.list(ROWS.within("running/")).count().await.unwrap(), 2);
        other.result.send(Err("wait for an hour")).unwrap();
        other = attempts.expect(payload, 1).await;
    }
}

#[tokio::test]
async fn jobs_share_commits_and_have_no_conflicts() {
    const LARGE: Queue<String> = Queue::new("large");
    let ignore = async |_, _| -> Result<()> { Ok(()) };
    let app = move || empty_app().worker(JOBS, 300, commit).worker(LARGE, 16, ignore);
    let cluster = start(1, app, &[]).await;
    let (store, large) = (cluster.store(0), "x".repeat(255 << 10));
    write(&store, |tx| (0..4).for_each(|_| _ = tx.enqueue(LARGE, &large))).await.unwrap();
    enqueue(&store, 0..400).await;
    enqueue(&store, 400..600).await;
    let all = || store.list(Table::<()>::new("hearth/queues/")).count();
    wait_until("all jobs are complete", async || all().await.unwrap() == 0).await;
    assert_eq!(commits(&store).await, [1; 600]);
    let metric = async |name| api(&cluster, 0).metric(name).await.unwrap();
    assert_eq!(metric("hearth_transaction_retries_total").await, 0);
    assert!(metric("hearth_revision").await < 1000);
}

#[tokio::test]
async fn a_shutdown_lets_jobs_finish_and_costs_no_attempt() {
    let (app, mut attempts) = controlled(JOBS.attempts(1), 2);
    let mut cluster = start(1, app, &["--shutdown-timeout=8s"]).await;
    let store = cluster.store(0);
    enqueue(&store, 0..3).await;
    let (slow, fast) = (attempts.next().await, attempts.next().await);
    let mut stopping = store.watch(COMMITS).await.unwrap();
    let finish = async {
        stopping.try_next().await.unwrap_err();
        commit(fast.job, fast.payload).await.unwrap();
        drop(fast.result);
    };
    tokio::join!(cluster.stop(0), finish).0.unwrap();
    assert!(attempts.0.is_empty());

    cluster.restart(0).await.unwrap();
    let next = [attempts.next().await, attempts.next().await];
    let next = BTreeSet::from(next.map(|it| (it.payload, it.job.attempt())));
    assert_eq!(next, [(slow.payload, 1), (2, 1)].into());
}

#[tokio::test]
async fn a_job_commits_once_although_its_nodes_pause_and_crash() {
    let (app, mut attempts) = controlled(JOBS.backoff(HOUR), 2);
    let mut cluster = Cluster::start_with(3, app, config(["--request-timeout=50s"])).await.unwrap();
    enqueue(&cluster.store(0), 0..2).await;
    let paused = [attempts.next().await, attempts.next().await];
    let node = worker_node(&cluster).await;
    cluster.pause(node);
    wait_for_rows(&cluster.store((node + 1) % 3), "retrying/", 2).await;
    assert!(attempts.0.is_empty());
    cluster.resume(node);
    let (survivor, _crashing) = (attempts.next().await, attempts.next().await);
    for Attempt { job, payload, .. } in paused {
        assert_eq!(commit(job, payload).await.unwrap_err().code(), Code::LockLost);
    }
    assert_eq!(survivor.job.attempt(), 2);
    commit(survivor.job, survivor.payload).await.unwrap();

    // One handler has committed but not returned, and the other is in its last attempt.
    enqueue(&cluster.store(0), 2..3).await;
    let node = worker_node(&cluster).await;
    cluster.kill(node);
    cluster.restart(node).await.unwrap();
    let (last, store) = (attempts.expect(2, 1).await, cluster.store((node + 1) % 3));
    commit(last.job, 2).await.unwrap();
    assert!(errors(&store, 1).await[0].contains("its node died"));
    assert_eq!((commits(&store).await, store.list(ROWS).count().await.unwrap()), (vec![1, 1], 1));
}

#[tokio::test]
async fn a_retry_does_not_depend_on_the_clock_of_the_operator() {
    let (cluster, id) = (start(1, empty_app, &[]).await, Id::new());
    let put = format!("PUT /v1/kv/{ROWS}failed/{id}");
    api(&cluster, 0).request_ok(&put, r#"{"failed_at_ms":7,"payload":0}"#).await.unwrap();
    let store = remote(&cluster, 0);
    assert!(store.retry_job("q", JobLocation::failed(id)).await.unwrap());
    assert_eq!(store.list(ROWS).names().await.unwrap(), [format!("waiting/{:020}/{id}", 7)]);
}

#[tokio::test]
async fn a_job_for_a_time_starts_by_the_wall_clock() {
    let (app, mut attempts) = controlled(JOBS, 1);
    let cluster = start(2, app, &[]).await;
    for store in [cluster.store(0), remote(&cluster, 1)] {
        let soon = SystemTime::now() + Duration::from_millis(300);
        let enqueued = write(&store, |tx| {
            tx.enqueue(JOBS, &3).at(soon + HOUR);
            tx.enqueue(JOBS, &2).at(soon);
            tx.enqueue(JOBS, &1).at(UNIX_EPOCH - HOUR);
        });
        enqueued.await.unwrap();
        attempts.expect(1, 1).await;
        let scheduled_at = attempts.expect(2, 1).await.job.scheduled_at().unwrap();
        assert!(soon <= scheduled_at && scheduled_at <= SystemTime::now());
    }
    wait_for_rows(&cluster.store(0), "scheduled/", 2).await;
}

#[tokio::test]
async fn a_paused_queue_starts_no_job() {
    let (app, mut attempts) = controlled(JOBS, 2);
    let cluster = start(1, app, &[]).await;
    let store = cluster.store(0);
    for pause in [ROWS.key("paused"), Key::new(QUEUES_PAUSED_KEY)] {
        enqueue(&store, 0..1).await;
        let running = attempts.expect(0, 1).await;
        store.put(&pause, &()).await.unwrap();
        enqueue(&store, 1..2).await;
        drop(running);
        wait_for_rows(&store, "running/", 0).await;
        let status = api(&cluster, 0).get_json("v1/cluster").await.unwrap();
        assert!(status["queues"][0]["paused"] == true && status["queues"][0]["waiting"] == 1);
        assert!(attempts.0.is_empty());
        store.delete(&pause).await.unwrap();
        attempts.expect(1, 1).await;
    }
}

#[tokio::test]
async fn an_operator_can_retry_and_delete_jobs_in_any_state() {
    let (app, mut attempts) = controlled(JOBS.backoff(HOUR), 1);
    let cluster = start(1, app, &[]).await;
    let store = remote(&cluster, 0);
    let first = async |state| {
        wait_for_rows(&store, &format!("{}/", JobState::name(state)), 1).await;
        store.jobs("q", state).try_next().await.unwrap().unwrap().0
    };
    write(&store, |tx| tx.enqueue(JOBS, &0).key("k").at(SystemTime::now() + HOUR)).await.unwrap();
    assert!(store.retry_job("q", first(JobState::Scheduled).await).await.unwrap());
    attempts.expect(0, 1).await.result.send(Err("first")).unwrap();
    let retrying = first(JobState::Retrying).await;
    api(&cluster, 0).wait_metric("hearth_queue_retrying_jobs", |jobs| jobs == 1).await;
    assert!(store.retry_job("q", retrying).await.unwrap());
    let second = attempts.expect(0, 2).await;
    assert!(store.delete_job("q", first(JobState::Running).await).await.unwrap());
    assert_fails(commit(second.job, 0).await, Code::LockLost, "was deleted");

    write(&store, |tx| tx.enqueue(JOBS, &1).key("k").delay(HOUR)).await.unwrap();
    assert!(store.delete_job("q", first(JobState::Waiting).await).await.unwrap());
    wait_for_rows(&store, "", 0).await;
}
