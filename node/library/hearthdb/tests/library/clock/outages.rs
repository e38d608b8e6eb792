//! Keys whose TTL ends while the cluster is down.

use std::time::Duration;

use futures_util::future::join_all;
use hearth::testing::Cluster;
use hearth::{App, Index, Key, Store, Table};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use crate::backends::write;
use crate::{PATIENT, api, config, empty_app, start};

#[derive(Serialize, Deserialize)]
struct Code {
    user: u64,
}

const HOUR: Duration = Duration::from_secs(3600);
const CODES: Table<Code, u64> = Table::new("codes/");
const BY_USER: Index<Code, u64, u64> = CODES.unique(&["user"]);
const TRIES: Key<i64> = Key::new("tries");
const KEPT: Key<i64> = Key::new("kept");
/// Their removal takes many commands.
const ROWS: u64 = 8000;
/// The keys in the middle of the order of expiry are removed last.
const MIDDLE: u64 = ROWS / 2;

fn app() -> App {
    empty_app().index(BY_USER)
}

async fn fill(store: &Store, ttl: Duration) {
    store.put(KEPT, &1).ttl(100 * HOUR).await.unwrap();
    for first in (0..ROWS).step_by(2000) {
        let put = write(store, |tx| {
            (first..first + 2000).for_each(|user| tx.put(CODES.key(user), &Code { user }).ttl(ttl));
            if first == MIDDLE {
                tx.put(TRIES, &5).ttl(ttl);
            }
        });
        put.await.unwrap();
    }
}

/// Sends requests of each kind at once. The first to get a response must find no expired key.
async fn assert_expired(store: &Store) {
    let get = async { assert!(store.get(CODES.key(MIDDLE)).await.unwrap().is_none()) };
    let list =
        async { assert_eq!(store.list(CODES).range(MIDDLE + 10..).count().await.unwrap(), 0) };
    let transaction = async {
        let read = store.transact(async |tx| tx.get(CODES.key(MIDDLE + 1)).await);
        assert!(read.await.unwrap().is_none());
    };
    tokio::join!(get, list, transaction);
    assert!(store.get(KEPT).await.unwrap().is_some());
}

async fn assert_free_for_writes(store: &Store) {
    let counter = async { assert_eq!(store.add(TRIES, 1).await.unwrap(), 1) };
    let insert = async {
        store.insert(CODES.key(MIDDLE + 2), &Code { user: MIDDLE + 3 }).await.unwrap();
    };
    tokio::join!(counter, insert);
}

async fn assert_expired_on_all(cluster: &Cluster, nodes: usize) {
    let reads = join_all((0..nodes).map(async |node| assert_expired(&cluster.store(node)).await));
    let store = cluster.store(0);
    tokio::join!(reads, assert_free_for_writes(&store));
}

#[tokio::test]
async fn no_request_finds_an_expired_key_after_a_full_stop() {
    let mut cluster = start(3, app, &[]).await;
    fill(&cluster.store(0), HOUR).await;
    (0..3).for_each(|node| cluster.kill(node));
    cluster.advance_clock(2 * HOUR).await.unwrap();
    cluster.restart(0).await.unwrap();
    let store = cluster.store(0);
    let client = api(&cluster, 0);
    let local_read = async {
        let path = format!("GET v1/kv/{}?consistency=local", CODES.key(MIDDLE).as_str());
        assert_eq!(client.request(&path, &[], String::new()).await.unwrap().status, 404);
    };
    let restart = async { cluster.restart(1).await.unwrap() };
    tokio::join!(restart, assert_expired(&store), assert_free_for_writes(&store), local_read);
    assert_expired(&cluster.store(1)).await;
}

#[tokio::test]
async fn no_request_finds_an_expired_key_after_a_pause_of_all_nodes() {
    let mut cluster = start(3, app, &[]).await;
    fill(&cluster.store(0), HOUR).await;
    (0..3).for_each(|node| cluster.pause(node));
    cluster.advance_clock(2 * HOUR).await.unwrap();
    // The outage is longer than a local copy counts as recent, and too short for an election.
    sleep(Duration::from_millis(2100)).await;
    (0..3).for_each(|node| cluster.resume(node));
    assert_expired_on_all(&cluster, 3).await;
}

#[tokio::test]
async fn a_full_store_removes_its_expired_keys_and_serves() {
    const TTL: Duration = Duration::from_secs(5);
    let directory = tempfile::tempdir().unwrap();
    let data_dir = format!("--data-dir={}/data", directory.path().display());
    let own = [&*data_dir, "--http-listen=127.0.0.1:0", "--peer-listen=127.0.0.1:0"];
    let node = app().start(config([&own[..], &PATIENT].concat())).await.unwrap();
    fill(&node.store(), TTL).await;
    node.shutdown().await.unwrap();
    sleep(TTL).await;
    let full = ["--storage-disk-free-min=1EiB", "--storage-data-bytes-max=8KiB"];
    let node = app().start(config([&own[..], &PATIENT, &full].concat())).await.unwrap();
    assert_expired(&node.store()).await;
    node.shutdown().await.unwrap();
}
