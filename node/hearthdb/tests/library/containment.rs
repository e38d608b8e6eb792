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

use crate::{api, client, config, empty_app, logs, serving, start, wait_until, within_timeout};

const LIMIT: Key<u32> = Key::new("limit");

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
    }
    api(&cluster, 0).request_ok("PUT /v1/kv/limit", "10").await.unwrap();
    for node in 0..3 {
        cluster.restart(node).await.unwrap();
    }
    assert_eq!(client(&cluster, 0).get("/").await.unwrap().text(), "ok");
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
    }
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

#[tokio::test]
async fn a_job_that_blocks_its_node_stays_off_the_others() {
    const JOBS: Queue<()> = Queue::new("blocking");
    logs::collect();
    let gate = Gate::default();
    let closed = gate.close();
    let (sender, mut attempts) = mpsc::unbounded_channel();
    let handler = move |job: Job, ()| {
        sender.send(job.attempt()).unwrap();
        gate.block_runtime();
        gate.wait();
        async { Result::<()>::Ok(()) }
    };
    let cluster = start(3, move || empty_app().worker(JOBS, 1, handler.clone()), &[]).await;
    cluster
        .store(0)
        .transact(async |tx| -> Result<_> { Ok(_ = tx.enqueue(JOBS, &())) })
        .await
        .unwrap();
    assert_eq!(within_timeout(attempts.recv()).await, Some(1));
    let waits = async || !logs::lines_with("delete hearth/jobs/hearth/queues/blocking").is_empty();
    wait_until("another node has the lock, and waits", waits).await;
    assert!(attempts.is_empty());
    drop(closed);
    assert_eq!(within_timeout(attempts.recv()).await, Some(2));
}

#[tokio::test]
#[ignore = "slow: waits for the watchdog"]
async fn a_job_that_spawns_what_blocks_its_node_spares_the_last_one() {
    logs::collect();
    let gate = Gate::default();
    let _closed = gate.close();
    let (sender, starts) = mpsc::unbounded_channel();
    let job = move |_| {
        sender.send(()).unwrap();
        gate.block_runtime();
        std::future::pending()
    };
    let _cluster = start(3, move || empty_app().singleton("spawner", job.clone()), &[]).await;
    let waits = async || !logs::lines_with("delete hearth/jobs/test/spawner").is_empty();
    wait_until("the job waits", waits).await;
    assert!(starts.len() <= 2, "the job has blocked every node");
}

#[tokio::test]
#[ignore = "slow: waits for a crash to be noticed"]
async fn after_a_crash_no_queue_starts_a_job_even_on_a_full_store() {
    const JOBS: Queue<()> = Queue::new("bystander");
    logs::collect();
    let (sender, mut attempts) = mpsc::unbounded_channel();
    let app = move || {
        let sender = sender.clone();
        let handler = move |_, ()| std::future::ready(sender.send(()));
        empty_app().singleton("suspect", |_| std::future::pending()).worker(JOBS, 1, handler)
    };
    let flags = ["--request-timeout=50s", "--storage-data-bytes-max=1MiB"];
    let mut cluster = Cluster::start_with(3, app, config(flags)).await.unwrap();
    let store = cluster.store(0);
    let holder = async |cluster: &Cluster, node| {
        let record = Key::<serde_json::Value>::new("hearth/jobs/test/suspect");
        let record = cluster.store(node).get(record).await.unwrap()?.value;
        Some(record["running"]["node"].as_str()?[1..].parse::<usize>().unwrap() - 1)
    };
    let rows = Table::<String>::new("filler/");
    store.put(rows.key("first"), &"x".repeat(1000)).await.unwrap();
    let mut names = 0..;
    for bytes in [100_000, 10_000, 1000, 100, 1] {
        while store.put(rows.key(names.next().unwrap()), &"x".repeat(bytes)).await.is_ok() {}
    }
    store.delete(Key::<()>::new("hearth/jobs/test/suspect")).await.unwrap();
    while store.put(rows.key(names.next().unwrap()), "x").await.is_ok() {}
    // Each job starts again, and so must record itself on the full store.
    for node in 0..3 {
        cluster.restart(node).await.unwrap();
    }
    wait_until("the job runs", async || holder(&cluster, 0).await.is_some()).await;

    let crashed = holder(&cluster, 0).await.unwrap();
    cluster.kill(crashed);
    let warnings = async || logs::lines_with("delete hearth/jobs/test/suspect").len() >= 2;
    wait_until("both other nodes withhold the job", warnings).await;
    let store = cluster.store((crashed + 1) % 3);
    store.delete(rows.key("first")).await.unwrap();
    store.transact(async |tx| -> Result<_> { Ok(_ = tx.enqueue(JOBS, &())) }).await.unwrap();
    let survivor = api(&cluster, (crashed + 1) % 3);
    let is_overdue = async || survivor.metric("hearth_queue_overdue_seconds").await.unwrap() >= 1;
    wait_until("the job is overdue", is_overdue).await;
    assert!(attempts.is_empty());
    cluster.restart(crashed).await.unwrap();
    within_timeout(attempts.recv()).await;
}

#[tokio::test]
#[ignore = "slow: waits for three crashes"]
async fn a_job_fails_after_three_crashes() {
    const JOBS: Queue<()> = Queue::new("crashing").backoff(Duration::from_millis(1));
    let (sender, mut attempts) = mpsc::unbounded_channel();
    let handler = move |job: Job, ()| {
        sender.send(job.attempt()).unwrap();
        std::future::pending::<Result<()>>()
    };
    let mut cluster = start(1, move || empty_app().worker(JOBS, 1, handler.clone()), &[]).await;
    cluster
        .store(0)
        .transact(async |tx| -> Result<_> { Ok(_ = tx.enqueue(JOBS, &())) })
        .await
        .unwrap();
    for attempt in 1..=3 {
        assert_eq!(within_timeout(attempts.recv()).await, Some(attempt));
        cluster.kill(0);
        cluster.restart(0).await.unwrap();
    }
    let failed = Table::<()>::new("hearth/queues/crashing/failed/");
    wait_until("it fails", async || cluster.store(0).list(&failed).count().await.unwrap() == 1)
        .await;
    assert!(attempts.is_empty());
}

#[tokio::test]
async fn a_response_names_no_key_and_the_log_does() {
    const SESSIONS: Table<u8> = Table::new("sessions/");
    const BY_NUMBER: Table<String, u64> = Table::new("sessions/");
    const TEXT: Key<String> = Key::new("sessions/s3cret");
    let too_large = async |store: Store| {
        let write = async |tx: &hearth::Transaction| {
            (0..3).for_each(|name| _ = tx.put(BY_NUMBER.key(name), &"x".repeat(1 << 20)));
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
