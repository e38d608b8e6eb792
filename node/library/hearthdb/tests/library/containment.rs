//! The store outlives the bugs of its application, and visitors learn nothing from them.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use axum::Router;
use axum::routing::get;
use futures_util::future::join_all;
use hearth::testing::Cluster;
use hearth::{App, Error, Job, Key, Queue, Result, Store, Table};
use tokio::runtime::Handle;
use tokio::sync::mpsc;

use crate::backends::write;
use crate::roles::{TOKENS, token};
use crate::{
    api, client, empty_app, logs, serving, start, unready_reason, wait_until, within_timeout,
};

const LIMIT: Key<u32> = Key::new("limit");
const COMMITS: Key<i64> = Key::new("commits");

async fn readiness(cluster: &Cluster, node: usize) -> String {
    api(cluster, node).get("/readyz").await.unwrap().text()
}

async fn is_blocked(cluster: &Cluster, node: usize) -> bool {
    let metrics = api(cluster, node).get("/metrics").await.unwrap().text();
    metrics.lines().any(|line| line.contains(r#"state="blocked""#) && line.ends_with(" 1"))
}

/// Blocks threads from [`Gate::close`] until it is opened or dropped.
#[derive(Clone, Default)]
struct Gate(Arc<AtomicBool>);

/// Opens its gate, so that a failed test can end.
struct ClosedGate(Gate);

impl Drop for ClosedGate {
    fn drop(&mut self) {
        self.0.0.store(false, Ordering::Relaxed);
    }
}

impl Gate {
    fn close(&self) -> ClosedGate {
        self.0.store(true, Ordering::Relaxed);
        ClosedGate(self.clone())
    }

    fn wait(&self) {
        while self.0.load(Ordering::Relaxed) {
            std::thread::sleep(Duration::from_millis(10));
        }
    }

    /// Occupies every thread of the current runtime that is free.
    fn block_runtime(&self) {
        // The last task can only run on this thread.
        for _ in 0..=Handle::current().metrics().num_workers() {
            let gate = self.clone();
            tokio::spawn(async move { gate.wait() });
        }
    }
}

fn app_with_limit() -> App {
    empty_app().setup(async |app, (), node| {
        node.store().get(LIMIT).await?;
        Ok(app.serve(Router::new().route("/", get("ok"))))
    })
}

#[tokio::test]
async fn a_row_that_fails_every_setup_can_be_corrected() {
    let mut cluster = start(3, app_with_limit, &[]).await;
    api(&cluster, 0).request_ok("PUT /v1/kv/limit", "ten").await.unwrap();
    for node in 0..3 {
        cluster.restart(node).await.unwrap_err();
    }
    for node in 0..3 {
        let has_failed = async || readiness(&cluster, node).await.contains("setup failed. See");
        wait_until("the node reports the failure", has_failed).await;
        assert!(!readiness(&cluster, node).await.contains("limit"));
        let is_shown = async || unready_reason(&cluster, node).await.contains("the setup failed: ");
        wait_until("the status shows the failure", is_shown).await;
    }
    api(&cluster, 0).request_ok("PUT /v1/kv/limit", "10").await.unwrap();
    for node in 0..3 {
        cluster.restart(node).await.unwrap();
    }
    assert_eq!(client(&cluster, 0).get("/").await.unwrap().text(), "ok");
    assert_eq!(unready_reason(&cluster, 0).await, "");
}

#[tokio::test]
async fn only_an_administrator_sees_the_error_of_a_setup() {
    let mut cluster = start(1, empty_app, &[TOKENS]).await;
    let broken = || empty_app().setup(async |_, (), _| Err("users/ann is invalid".into()));
    cluster.upgrade(broken).await.unwrap_err();
    let get = async |digit, path| {
        api(&cluster, 0).with_token(Some(&token(digit))).get(path).await.unwrap().text()
    };
    let is_shown = async || get("3", "/v1/cluster").await.contains("failed: users/ann is invalid");
    wait_until("the status has the error", is_shown).await;
    for (digit, path) in [("1", "/v1/cluster"), ("3", "/readyz")] {
        let text = get(digit, path).await;
        assert!(text.contains("setup failed") && !text.contains("users/ann"), "{text}");
    }
}

#[tokio::test]
async fn the_status_shows_a_setup_that_is_running() {
    let mut cluster = start(1, empty_app, &[]).await;
    let api = api(&cluster, 0);
    let endless = || empty_app().setup(async |_, (), _| std::future::pending().await);
    let is_shown = async || {
        let status = api.get("/v1/cluster").await;
        status.is_ok_and(|it| it.text().contains(r#"the application's setup has not finished""#))
    };
    tokio::select! {
        result = cluster.upgrade(endless) => panic!("the setup ended: {result:?}"),
        () = wait_until("the status shows the setup", is_shown) => {}
    }
}

#[tokio::test]
async fn store_only_runs_no_code_of_the_application() {
    let app = || {
        empty_app()
            .index(Table::<u8>::new("rows/").index::<u8>(&["misspelt"]))
            .singleton("job", async |store| store.put(LIMIT, &1).await.map(drop))
            .setup(async |_, (), _| panic!("the setup ran"))
    };
    let cluster = start(1, app, &["--store-only"]).await;
    assert!(readiness(&cluster, 0).await.contains("store_only is set"));
    let is_shown = async || unready_reason(&cluster, 0).await.contains("store_only is set");
    wait_until("the status shows it", is_shown).await;
    assert_eq!(api(&cluster, 0).get("/v1/kv/limit").await.unwrap().status, 404);
    client(&cluster, 0).get("/").await.unwrap_err();
}

#[tokio::test]
#[ignore = "slow: waits for the watchdog"]
async fn a_blocked_node_gives_up_its_jobs_and_its_readiness_unless_it_is_the_last() {
    let gate = Gate::default();
    let _closed = gate.close();
    let (sender, mut starts) = mpsc::unbounded_channel();
    let app = move || {
        let (gate, sender) = (gate.clone(), sender.clone());
        let router = Router::new().route("/", get(async move || gate.block_runtime()));
        empty_app().serve(router).singleton("job", move |_| {
            sender.send(()).unwrap();
            std::future::pending()
        })
    };
    let cluster = start(2, app, &[]).await;
    within_timeout(starts.recv()).await;
    let lock = api(&cluster, 0).get_json("v1/locks/test/job").await.unwrap();
    let holder = usize::from(lock["holders"][0]["value"] == "n2");
    let block = |node| {
        let visitor = client(&cluster, node);
        tokio::spawn(async move { visitor.get("/").await });
    };

    block(holder);
    within_timeout(starts.recv()).await;
    wait_until("it is not ready", async || readiness(&cluster, holder).await.contains("blocked"))
        .await;
    // The quorum needs its vote.
    cluster.store(1 - holder).put(LIMIT, &1).await.unwrap();

    block(1 - holder);
    wait_until("both are blocked", async || is_blocked(&cluster, 1 - holder).await).await;
    for node in 0..2 {
        wait_until("it is ready", async || readiness(&cluster, node).await == "ok\n").await;
        let is_shown = async || unready_reason(&cluster, node).await.contains("blocked");
        wait_until("the status still shows it", is_shown).await;
    }
}

#[tokio::test]
#[ignore = "slow: waits for the watchdog"]
async fn tasks_that_were_spawned_behind_a_role_can_block_a_node() {
    let gate = Gate::default();
    let closed = gate.close();
    let block = get(async move || gate.block_runtime()).route_layer(hearth::Role::Read);
    let cluster = start(1, serving(Router::new().route("/", block)), &[]).await;
    client(&cluster, 0).get("/").await.unwrap();
    wait_until("it is blocked", async || is_blocked(&cluster, 0).await).await;
    drop(closed);
    wait_until("it recovers", async || !is_blocked(&cluster, 0).await).await;
}

#[tokio::test]
#[ignore = "slow: waits for the watchdog"]
async fn a_busy_node_is_not_blocked() {
    let work = async || std::thread::sleep(Duration::from_millis(400));
    let cluster = start(1, serving(Router::new().route("/", get(work))), &[]).await;
    let visits = 20 * std::thread::available_parallelism().unwrap().get().min(8);
    let load = join_all((0..visits).map(async |_| client(&cluster, 0).get("/").await.unwrap()));
    let watch = async {
        while !is_blocked(&cluster, 0).await {
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    };
    tokio::select! {
        _ = load => {}
        () = watch => panic!("the node counts as blocked"),
    }
}

/// Returns an application whose jobs report their payload and attempt, and then block their node if the
/// payload is true.
fn blocking_app(
    queue: Queue<bool>,
    gate: Gate,
) -> (impl Fn() -> App + Send + Sync, mpsc::UnboundedReceiver<(bool, u32)>) {
    let (sender, attempts) = mpsc::unbounded_channel();
    let handler = move |job: Job, blocks| {
        sender.send((blocks, job.attempt())).unwrap();
        if blocks {
            gate.block_runtime();
            gate.wait();
        }
        job.transact(async |tx| -> Result<()> {
            tx.add(COMMITS, 1);
            Ok(())
        })
    };
    (move || empty_app().worker(queue, 2, handler.clone()), attempts)
}

#[tokio::test]
async fn a_blocked_node_hands_over_its_queue_and_still_commits_its_job() {
    const JOBS: Queue<bool> = Queue::new("blocking");
    let gate = Gate::default();
    let closed = gate.close();
    let (app, mut attempts) = blocking_app(JOBS, gate);
    let cluster = start(2, app, &[]).await;
    let store = cluster.store(0);
    write(&store, |tx| _ = tx.enqueue(JOBS, &true)).await.unwrap();
    assert_eq!(within_timeout(attempts.recv()).await, Some((true, 1)));
    // Until all of its threads are taken, that node could claim the next job too.
    let is_any_blocked = async || is_blocked(&cluster, 0).await || is_blocked(&cluster, 1).await;
    wait_until("a node is blocked", is_any_blocked).await;
    write(&store, |tx| _ = tx.enqueue(JOBS, &false)).await.unwrap();
    assert_eq!(within_timeout(attempts.recv()).await, Some((false, 1)));
    drop(closed);
    let commits = async || store.get(COMMITS).await.unwrap().map(|entry| entry.value);
    wait_until("both jobs commit", async || commits().await == Some(2)).await;
    assert!(attempts.is_empty());
}

#[tokio::test]
#[ignore = "slow: waits for the watchdog"]
async fn a_job_that_blocks_beyond_its_timeout_is_interrupted_and_spares_the_last_node() {
    const JOBS: Queue<bool> = Queue::new("blocking").timeout(Duration::from_secs(1));
    let gate = Gate::default();
    let closed = gate.close();
    let (app, mut attempts) = blocking_app(JOBS, gate);
    let cluster = start(2, app, &[]).await;
    let store = cluster.store(0);
    write(&store, |tx| _ = tx.enqueue(JOBS, &true)).await.unwrap();
    assert_eq!(within_timeout(attempts.recv()).await, Some((true, 1)));
    api(&cluster, 0).wait_metric("hearth_queue_interrupted_jobs", |jobs| jobs == 1).await;
    cluster.advance_clock(Duration::from_secs(30)).await.unwrap();
    tokio::time::timeout(Duration::from_secs(2), attempts.recv()).await.unwrap_err();
    drop(closed);
    assert_eq!(within_timeout(attempts.recv()).await, Some((true, 2)));
    let jobs = || store.list(Table::<()>::new("hearth/queues/")).count();
    wait_until("the job is complete", async || jobs().await.unwrap() == 0).await;
    assert_eq!(store.get(COMMITS).await.unwrap().unwrap().value, 1);
}

#[tokio::test]
#[ignore = "slow: waits for the shutdown's timeout"]
async fn a_shutdown_does_not_interrupt_a_job_that_blocks() {
    const JOBS: Queue<bool> = Queue::new("blocking").attempts(1);
    let gate = Gate::default();
    let closed = gate.close();
    let (app, mut attempts) = blocking_app(JOBS, gate);
    let mut cluster = start(3, app, &["--shutdown-timeout=8s"]).await;
    write(&cluster.store(0), |tx| _ = tx.enqueue(JOBS, &true)).await.unwrap();
    assert_eq!(within_timeout(attempts.recv()).await, Some((true, 1)));
    let lock = api(&cluster, 0).get_json("v1/locks/hearth/queues/blocking").await.unwrap();
    let holder = lock["holders"][0]["value"].as_str().unwrap()[1..].parse::<usize>().unwrap() - 1;
    let again = async {
        assert_eq!(within_timeout(attempts.recv()).await, Some((true, 1)));
        drop(closed);
    };
    tokio::join!(cluster.stop(holder), again).0.unwrap();
}

#[tokio::test]
#[ignore = "slow: waits for the watchdog"]
async fn a_node_that_is_blocked_now_and_then_keeps_its_attempts() {
    const JOBS: Queue<()> = Queue::new("q").attempts(1).timeout(Duration::from_secs(5));
    let (sender, mut attempts) = mpsc::unbounded_channel();
    let gate = Gate::default();
    let closed = gate.close();
    let handler = move |_: Job, ()| {
        sender.send(()).unwrap();
        // The runtime is free meanwhile, but cannot cancel this.
        tokio::task::block_in_place(|| gate.wait());
        std::future::ready(Result::<()>::Ok(()))
    };
    let route_gate = Gate::default();
    let route_closed = route_gate.close();
    let router = Router::new().route("/", get(async move || route_gate.block_runtime()));
    let app = move || empty_app().serve(router.clone()).worker(JOBS, 1, handler.clone());
    let cluster = start(1, app, &[]).await;
    let store = cluster.store(0);
    write(&store, |tx| _ = tx.enqueue(JOBS, &())).await.unwrap();
    within_timeout(attempts.recv()).await;
    let visitor = client(&cluster, 0);
    tokio::spawn(async move { visitor.get("/").await });
    wait_until("the node is blocked", async || is_blocked(&cluster, 0).await).await;
    drop(route_closed);
    tokio::time::sleep(Duration::from_secs(11)).await;
    drop(closed);
    let jobs = || store.list(Table::<()>::new("hearth/queues/")).count();
    wait_until("the job is complete", async || jobs().await.unwrap() == 0).await;
}

#[tokio::test]
#[ignore = "slow: waits for a session to expire"]
async fn a_full_store_records_an_interruption() {
    const JOBS: Queue<()> = Queue::new("q");
    let (sender, mut attempts) = mpsc::unbounded_channel();
    let handler = move |job: Job, ()| {
        sender.send(job.attempt()).unwrap();
        std::future::pending::<Result<()>>()
    };
    let app = move || empty_app().worker(JOBS, 1, handler.clone());
    let mut cluster = start(1, app, &["--storage-data-bytes-max=1MiB"]).await;
    let store = cluster.store(0);
    write(&store, |tx| _ = tx.enqueue(JOBS, &()).key("k")).await.unwrap();
    assert_eq!(within_timeout(attempts.recv()).await, Some(1));
    let rows = Table::<String>::new("filler/");
    let mut names = 0..;
    for bytes in [100_000, 10_000, 1000, 100, 1] {
        while store.put(rows.key(names.next().unwrap()), &"x".repeat(bytes)).await.is_ok() {}
    }
    cluster.kill(0);
    cluster.restart(0).await.unwrap();
    assert_eq!(within_timeout(attempts.recv()).await, Some(2));
}

#[tokio::test]
async fn a_response_names_no_key_and_the_log_does() {
    const SESSIONS: Table<u8> = Table::new("sessions/");
    const BY_NUMBER: Table<String, u64> = Table::new("sessions/");
    const TEXT: Key<String> = Key::new("sessions/s3cret");
    let too_large = async |store: Store| {
        let write = async |tx: &hearth::Transaction| {
            (0..5).for_each(|name| _ = tx.put(BY_NUMBER.key(name), &"x".repeat(1 << 20)));
            Ok::<_, Error>(())
        };
        store.transact(write).await
    };
    let sum = async |store: Store| {
        store
            .transact(async |tx| -> Result<_> {
                tx.add(Key::new("sessions/s3cret"), 1);
                tx.get(TEXT).await.map(drop)
            })
            .await
    };
    let router = Router::new()
        .route("/value", get(async |store: Store| store.list(SESSIONS).await.map(drop)))
        .route("/name", get(async |store: Store| store.list(BY_NUMBER).await.map(drop)))
        .route("/absent", get(async |store: Store| store.insert(TEXT, "").await.map(drop)))
        .route("/sum", get(sum))
        .route("/limit", get(too_large));
    logs::collect();
    let cluster = start(1, serving(router), &[]).await;
    cluster.store(0).put(TEXT, "text").await.unwrap();
    for (path, status, logged) in [
        ("/value", 500, Some("s3cret")),
        ("/name", 500, Some("s3cret")),
        ("/sum", 500, Some("s3cret")),
        ("/limit", 500, Some("Divide it")),
        // This is below the level that the tests collect.
        ("/absent", 409, None),
    ] {
        let id = format!("visit{path}");
        let visitor = client(&cluster, 0);
        let headers = [("x-request-id", id.as_str())];
        let response = visitor.request(&format!("GET {path}"), &headers, "").await.unwrap();
        assert!(response.status == status && !response.text().contains("s3cret"), "{response}");
        let lines = logs::lines_with(&id);
        assert!(logged.is_none_or(|text| lines.concat().contains(text)), "{path}: {lines:?}");
    }
}
