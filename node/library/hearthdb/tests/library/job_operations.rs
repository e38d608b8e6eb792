//! Singletons and queues among other clients, on a full store, and as an operator sees them.

use std::path::Path;

use axum::Router;
use axum::routing::get;
use futures_util::TryStreamExt;
use hearth::{App, Code, Error, Job, Node, Queue, Result, Role, Store, Table};
use hearth_client::options::Options;
use hearthdb_store::queue::layout::JobState;
use hearthdb_testkit::http::Client;
use serde_json::{Value, json};
use tokio::sync::mpsc;

use crate::backends::{remote_as, write};
use crate::roles::{TOKENS, token};
use crate::{
    PATIENT, TIMEOUT, api, client, config, empty_app, serving, start, wait_until, within_timeout,
};

/// The payload says whether the job succeeds.
const WORK: Queue<bool> = Queue::new("work").attempts(1);
const EVENTS: Table<String, u64> = Table::new("events/");
const JOB_ROWS: Table<Value> = Table::new("hearth/queues/");

/// Returns an application with a queue and a singleton of the same name. The latter sends its store.
fn app(stores: mpsc::UnboundedSender<Store>) -> App {
    async fn work(_: Job, succeeds: bool) -> Result<()> {
        succeeds.ok_or_else(|| Error::new(Code::Internal, "long ".repeat(99)))
    }
    empty_app().worker(WORK, 4, work).singleton("work", move |store| {
        drop(stores.send(store));
        std::future::pending()
    })
}

async fn start_in(directory: &Path, app: App, flags: &[&str]) -> (Node, Client) {
    let config =
        config([&PATIENT, flags].concat()).set("no_auth", true).name("n1").data_dir(directory);
    let any_port = ([127, 0, 0, 1], 0);
    let node = app.start(config.http_listen(any_port).peer_listen(any_port)).await.unwrap();
    let api = Client::new(node.http_address()).patient();
    (node, api)
}

async fn wait_for_failed_jobs(api: &Client, failed: u64) {
    let expected = json!({"name": "work", "node": "n1", "paused": false, "waiting": 0,
        "scheduled": 0, "running": 0, "interrupted": 0, "retrying": 0, "failed": failed,
        "overdue_ms": 0});
    let is_idle = async || api.get_json("v1/cluster").await.unwrap()["queues"][0] == expected;
    wait_until("only the failed jobs are left", is_idle).await;
}

#[tokio::test]
async fn clients_see_the_jobs_but_cannot_interfere() {
    let (sender, mut stores) = mpsc::unbounded_channel();
    let broken = async |_| Err(Error::not_found());
    let cluster = start(1, move || app(sender.clone()).singleton("broken", broken), &[]).await;
    let (store, api) = (within_timeout(stores.recv()).await.unwrap(), api(&cluster, 0));
    write(&store, |tx| drop(tx.enqueue(WORK, &false))).await.unwrap();
    wait_for_failed_jobs(&api, 1).await;

    let own = api.open_session().await;
    for lock in ["test/work", "hearth/queues/work"] {
        let holder = &api.get_json(&format!("v1/locks/{lock}")).await.unwrap()["holders"][0];
        let (session, fence) = (&holder["session"], format!("{lock}/{}", holder["token"]));
        for line in [
            format!("PUT /v1/locks/test/broken?session={own}"),
            format!("PUT /v1/locks/{lock}?session={own}&permits=2"),
            format!("PUT /v1/elections/{lock}?session={session}"),
            format!("DELETE /v1/locks/{lock}?session={session}"),
            format!("POST /v1/sessions/{session}/keepalive"),
            format!("DELETE /v1/sessions/{session}"),
        ] {
            assert_eq!(api.status(&line).await, 403, "{line}");
        }
        assert!(api.send("PUT /v1/kv/a", &[("if-fence", &fence)], "").await.has_code("forbidden"));
    }

    let overdue = format!("zombie/waiting/{:020}/{}", 1, hearth::Id::new());
    for name in ["junk", "not a name/", "zombie/waiting/", &overdue] {
        store.put(JOB_ROWS.key(name), &json!({})).await.unwrap();
    }
    let status = api.get_json("v1/cluster").await.unwrap();
    assert_eq!(status["singletons"][1], json!({"name": "test/work", "node": "n1"}));
    assert_eq!(status["queues"].as_array().unwrap().len(), 2);
    for (series, expected) in [
        (r#"hearth_job_active{lock="test/work",node="n1"}"#, 1..2),
        (r#"hearth_job_active{lock="hearth/queues/work",node="n1"}"#, 1..2),
        (r#"hearth_job_active{lock="hearth/queues/zombie",node="n1"}"#, 0..1),
        ("hearth_job_failures_total", 1..u64::MAX),
        ("hearth_queue_failed_jobs", 1..2),
        ("hearth_queue_waiting_jobs", 2..3),
        ("hearth_queue_overdue_seconds", 1..u64::MAX),
    ] {
        api.wait_metric(series, |value| expected.contains(&value)).await;
    }
}

#[tokio::test]
async fn jobs_start_and_finish_on_a_full_store() {
    let memory: &[&str] = &["--storage-memory-bytes-max=1MiB"];
    let data: &[&str] = &["--storage-data-bytes-max=1MiB", "--storage-memory-bytes-max=64MiB"];
    let disk: &[&str] = &["--storage-disk-free-min=1000000GiB"];
    for (before, after) in [(memory, memory), (data, data), (&[], disk)] {
        let directory = tempfile::tempdir().unwrap();
        let (node, _) = start_in(directory.path(), empty_app(), before).await;
        let store = node.store();
        for (key, succeeds) in [false, false, true].into_iter().enumerate() {
            write(&store, |tx| drop(tx.enqueue(WORK, &succeeds).key(key))).await.unwrap();
        }
        let mut next = 0;
        for rows in [500, 50, 5, 1] {
            while put_events(&store, next, rows).await.is_ok() && after != disk {
                next += rows;
            }
        }
        node.shutdown().await.unwrap();

        let (sender, mut stores) = mpsc::unbounded_channel();
        let (node, api) = start_in(directory.path(), app(sender), after).await;
        let job = within_timeout(stores.recv()).await.unwrap();
        wait_for_failed_jobs(&api, 2).await;
        let enqueued = write(&job, |tx| (0..9).for_each(|_| drop(tx.enqueue(WORK, &true)))).await;
        for result in [enqueued, put_events(&job, 1 << 32, 50).await] {
            assert_eq!(result.unwrap_err().code(), Code::StorageFull, "{after:?}");
        }

        let options = Options { request_timeout: TIMEOUT, ..Options::default() };
        let operator =
            hearth_client::client::Client::new(vec![node.http_address().into()], options);
        let operator = operator.unwrap().store();
        let failed: Vec<_> = operator.jobs("work", JobState::Failed).try_collect().await.unwrap();
        assert!(operator.retry_job("work", failed[0].0).await.unwrap());
        assert!(operator.delete_job("work", failed[1].0).await.unwrap());
        wait_for_failed_jobs(&api, 1).await;
        assert!(job.transact(async |tx| tx.delete_range(EVENTS, ..).await).await.unwrap() > 0);
        node.shutdown().await.unwrap();
    }
}

#[tokio::test]
async fn a_job_deletes_a_list_on_a_low_disk() {
    async fn purge(job: Job, _: bool) -> Result<()> {
        job.store().list(EVENTS).delete().await.map(drop)
    }
    let directory = tempfile::tempdir().unwrap();
    let (node, _) = start_in(directory.path(), empty_app(), &[]).await;
    put_events(&node.store(), 0, 50).await.unwrap();
    write(&node.store(), |tx| drop(tx.enqueue(WORK, &true))).await.unwrap();
    node.shutdown().await.unwrap();

    let app = empty_app().worker(WORK, 1, purge);
    let (node, api) =
        start_in(directory.path(), app, &["--storage-disk-free-min=1000000GiB"]).await;
    wait_for_failed_jobs(&api, 0).await;
    assert_eq!(node.store().list(EVENTS).count().await.unwrap(), 0);
    node.shutdown().await.unwrap();
}

/// Smaller batches have smaller values, which fill the last bytes.
async fn put_events(store: &Store, first: u64, rows: u64) -> Result<()> {
    let value = "x".repeat(rows.try_into().unwrap());
    write(store, |tx| (first..first + rows).for_each(|row| _ = tx.put(EVENTS.key(row), &value)))
        .await
}

#[tokio::test]
async fn handler_enqueues_for_a_writer_that_cannot_access_the_jobs() {
    let (sender, mut stores) = mpsc::unbounded_channel();
    let export = move |store: Store| async move { sender.send(store).unwrap() };
    let router = Router::new().route("/", get(export).route_layer(Role::Read));
    let cluster = start(1, serving(router), &[TOKENS]).await;
    let grant = json!({"name": "writer", "role": "write", "prefixes": ["events/"]});
    let writer = api(&cluster, 0).with_token(Some(&token("3"))).create_token(grant).await;
    for token in [writer.token(), Some(&token("1"))] {
        client(&cluster, 0).with_token(token).request_ok("GET /", "").await.unwrap();
    }
    let (handler, reader) = (stores.recv().await.unwrap(), stores.recv().await.unwrap());

    let enqueue = |tx: &hearth::Transaction| drop(tx.enqueue(WORK, &true));
    let enqueue_and_put = async |key: &str| {
        let put = |tx: &hearth::Transaction| _ = tx.put(Table::<u8>::new("").key(key), &0);
        write(&handler, |tx| _ = (enqueue(tx), put(tx))).await
    };
    enqueue_and_put("events/a").await.unwrap();
    for succeeds in [false, true] {
        write(&handler, |tx| drop(tx.enqueue(WORK, &succeeds).key("k"))).await.unwrap();
    }
    write(&handler, |tx| tx.cancel_job(WORK, "k")).await.unwrap();
    let rows = cluster.store(0).list(JOB_ROWS).await.unwrap();
    let row = JOB_ROWS.key(&rows[0].name);
    for result in [
        enqueue_and_put(row.as_str()).await,
        enqueue_and_put("other").await,
        handler.get(row.clone()).await.map(drop),
        handler.delete(row).await.map(drop),
        write(&reader, enqueue).await,
        write(&reader, |tx| tx.cancel_job(WORK, "absent")).await,
        write(&reader, |tx| drop(tx.enqueue(WORK, &true).key("k"))).await,
        write(&remote_as(&cluster, 0, writer.token()), enqueue).await,
    ] {
        assert_eq!(result.unwrap_err().code(), Code::Forbidden);
    }
    assert_eq!(cluster.store(0).list(JOB_ROWS).await.unwrap(), rows);
}
