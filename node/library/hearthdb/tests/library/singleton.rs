//! Jobs that run on one node at a time.

use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use hearth::testing::Cluster;
use hearth::{App, Code, Error, Key, Result, Store, Table};
use hearthdb_model::keys::QUEUES_PAUSED_KEY;
use hearthdb_testkit::address::free_address;
use hearthdb_testkit::http::Client;
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

use crate::backends::write;
use crate::{client, config, empty_app, start, wait_until, within_timeout};

const COUNT: Key<i64> = Key::new("count");

/// A running instance of the job: its store, and a channel that closes when it is dropped.
type Instance = (Store, oneshot::Sender<()>);

/// Returns an application whose job only reports that it runs.
fn reporting_app() -> (impl Fn() -> App + Send + Sync, mpsc::UnboundedReceiver<Instance>) {
    let (sender, instances) = mpsc::unbounded_channel();
    let job = move |store| {
        let (alive, dropped) = oneshot::channel();
        drop(sender.send((store, alive)));
        async { dropped.await.map_err(Error::internal) }
    };
    (move || empty_app().singleton("job", job.clone()), instances)
}

/// Returns the node that holds the lock.
async fn holder(cluster: &Cluster) -> usize {
    let lock = client(cluster, 0).get_json("v1/locks/test/job").await.unwrap();
    lock["holders"][0]["value"].as_str().unwrap()[1..].parse::<usize>().unwrap() - 1
}

async fn holder_token(cluster: &Cluster) -> Option<u64> {
    client(cluster, 0).get_json("v1/locks/test/job").await.unwrap()["holders"][0]["token"].as_u64()
}

async fn wait_for_interruptions(store: &Store, count: u64) {
    let record = Key::<serde_json::Value>::new("hearth/jobs/test/job");
    let check = async || store.get(&record).await.unwrap().unwrap().value["interruptions"] == count;
    wait_until("the interruption is recorded", check).await;
}

/// A paused instance is one that uses its store after another has started.
#[tokio::test]
async fn former_instance_cannot_commit() {
    let (app, mut instances) = reporting_app();
    let cluster = start(3, app, &[]).await;
    let (old, alive) = within_timeout(instances.recv()).await.unwrap();
    old.add(COUNT, 1).await.unwrap();
    let (alive, first) = (Cell::new(Some(alive)), holder_token(&cluster).await);
    let overtaken = old.transact(async |tx| {
        tx.delete_range(Table::<i64>::new("c"), ..).await?;
        drop(alive.take());
        wait_until("the job has moved", async || holder_token(&cluster).await != first).await;
        Ok(())
    });
    let overtaken = overtaken.await;

    let (new, _alive) = within_timeout(instances.recv()).await.unwrap();
    for result in [
        old.add(COUNT, 1).await.map(drop),
        old.put(COUNT, &0).await.map(drop),
        old.delete(COUNT).await.map(drop),
        old.update(COUNT, |_| Ok(0)).await.map(drop),
        write(&old, |tx| tx.delete(COUNT)).await,
        old.transact(async |tx| tx.get(COUNT).await.map(drop)).await,
        overtaken,
    ] {
        assert_eq!(result.unwrap_err().code(), Code::LockLost);
    }
    assert_eq!(new.add(COUNT, 1).await.unwrap(), 2);
}

#[tokio::test]
#[ignore = "slow: waits for sessions to expire"]
async fn moves_after_a_stop_a_crash_and_a_partition_and_ends_without_a_quorum() {
    let (app, mut instances) = reporting_app();
    let mut cluster = Cluster::start_with(3, app, config(["--request-timeout=50s"])).await.unwrap();
    let mut instance = within_timeout(instances.recv()).await.unwrap();
    for is_crash in [false, true] {
        let node = holder(&cluster).await;
        if is_crash {
            cluster.kill(node)
        } else {
            cluster.stop(node).await.unwrap()
        }
        within_timeout(instance.1.closed()).await;
        if is_crash {
            // The job waits for a spare voter, but not for ever.
            wait_for_interruptions(&cluster.store((node + 1) % 3), 1).await;
            assert!(instances.is_empty());
            cluster.advance_clock(Duration::from_secs(30)).await.unwrap();
        }
        instance = within_timeout(instances.recv()).await.unwrap();
        cluster.restart(node).await.unwrap();
    }
    let node = holder(&cluster).await;
    cluster.partition(&[node]);
    wait_for_interruptions(&cluster.store((node + 1) % 3), 2).await;
    cluster.heal();
    // Every voter is healthy, but the job backs off.
    timeout(Duration::from_secs(2), instances.recv()).await.unwrap_err();
    cluster.advance_clock(Duration::from_secs(15)).await.unwrap();
    instance = within_timeout(instances.recv()).await.unwrap();
    let node = holder(&cluster).await;
    let others = [(node + 1) % 3, (node + 2) % 3];
    others.into_iter().for_each(|other| cluster.kill(other));
    within_timeout(instance.1.closed()).await;
    cluster.restart(others[0]).await.unwrap();
    cluster.advance_clock(Duration::from_secs(3600)).await.unwrap();
    cluster.restart(others[1]).await.unwrap();
    let (store, _alive) = within_timeout(instances.recv()).await.unwrap();
    assert_eq!(store.add(COUNT, 1).await.unwrap(), 1);
}

#[tokio::test]
async fn starts_again_after_an_error_or_a_panic() {
    async fn job(start: usize, store: Store) -> Result<()> {
        match start {
            0 => Err(Error::not_found()),
            1 => panic!("a panic that this test expects"),
            _ => store.add(COUNT, 1).await.map(drop),
        }
    }
    let app = || {
        let starts = Arc::new(AtomicUsize::new(0));
        empty_app()
            .singleton("job", move |store| job(starts.fetch_add(1, Ordering::Relaxed), store))
    };
    let cluster = start(1, app, &[]).await;
    wait_until("the job has run", async || cluster.store(0).get(COUNT).await.unwrap().is_some())
        .await;
}

#[tokio::test]
async fn waits_after_a_restore_until_the_queues_are_resumed() {
    let directory = tempfile::tempdir().unwrap();
    let backup = directory.path().join("backup");
    let (app, mut instances) = reporting_app();
    let start = async |name: &str, flags: &[&str]| {
        let http = free_address().unwrap();
        let config = config(flags.iter().copied().chain(["--no-auth", "--request-timeout=50s"]))
            .set("data_dir", directory.path().join(name).display())
            .set("peer_listen", free_address().unwrap())
            .set("http_listen", http);
        let node = app().start(config).await.unwrap();
        within_timeout(node.ready()).await.unwrap();
        (node, Client::new(http).patient())
    };
    let (original, api) = start("original", &["--no-jobs"]).await;
    original.store().put(Key::<()>::new(QUEUES_PAUSED_KEY), &()).await.unwrap();
    std::fs::write(&backup, api.get("v1/backup").await.unwrap().body).unwrap();
    original.shutdown().await.unwrap();

    // An operator's pause does not concern singletons.
    let (original, _) = start("original", &[]).await;
    let _instance = within_timeout(instances.recv()).await.unwrap();
    original.shutdown().await.unwrap();

    let source = format!("--bootstrap-backup={}", backup.display());
    let (unpaused, _) = start("unpaused", &[&source, "--bootstrap-pause-queues=false"]).await;
    let _instance = within_timeout(instances.recv()).await.unwrap();
    unpaused.shutdown().await.unwrap();

    let (copy, _) = start("copy", &[&source]).await;
    assert!(timeout(Duration::from_secs(2), instances.recv()).await.is_err());
    copy.store().delete(Key::<()>::new(QUEUES_PAUSED_KEY)).await.unwrap();
    let _instance = within_timeout(instances.recv()).await.unwrap();
    copy.shutdown().await.unwrap();
}
