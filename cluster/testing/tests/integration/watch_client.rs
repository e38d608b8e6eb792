//! The typed client's watch delivers each change exactly once and in order while nodes are killed,
//! stopped or paused.

use std::time::Duration;

use anyhow::{Context, Result};
use hearth_client::client::Client;
use hearth_client::endpoint::Endpoint;
use hearth_client::error::Error;
use hearth_client::idempotency::IdempotencyKey;
use hearth_client::kv::{DeleteOptions, PutOptions};
use hearth_client::options::Options as ClientOptions;
use hearth_client::txn::{Op, Txn};
use hearth_client::watch::{Change, Event, WatchOptions, WatchUpdate};
use hearth_testing::{Cluster, Options, wait};
use tokio::sync::watch::{Receiver, Sender, channel};
use tokio::task::{JoinHandle, JoinSet};

use crate::fixture::start_cluster;

const WRITERS: usize = 3;
/// Number of writes per writer in each round.
const WRITES: usize = 60;
/// The sequence of faults applied to the node that serves the watch.
const OUTAGES: [Outage; 6] = [
    Outage::Killed,
    Outage::Paused,
    Outage::Stopped,
    Outage::Killed,
    Outage::Paused,
    Outage::Killed,
];
/// The key of the final write. A watcher that sees it has seen every change.
const END_KEY: &str = "w/end";
const WAIT_TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Debug, Clone, Copy)]
enum Outage {
    Killed,
    Stopped,
    Paused,
}

/// A change, as acknowledged to a writer or delivered by the watch.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct ChangeRecord {
    revision: u64,
    /// Zero-based position within the revision.
    position: usize,
    key: String,
    /// `None` for a delete.
    value: Option<String>,
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watch_delivers_each_change_once_across_node_failures() {
    let mut cluster =
        start_cluster(Options::default().flags(["--watch-heartbeat-interval=200ms"])).await;
    let (endpoint_sender, serving_endpoint) = channel(None);
    let watcher = watch(client(&cluster), endpoint_sender);
    let node = wait_for_serving_node(&cluster, &serving_endpoint)
        .await
        .unwrap();
    println!("watching on {}", cluster.node(node).name);

    let (mut written, mut number) = (Vec::new(), 0);
    for outage in OUTAGES {
        let mut writers = JoinSet::new();
        for writer in 0..WRITERS {
            writers.spawn(write(client(&cluster), writer, number));
        }
        number += WRITES;
        let node = wait_for_serving_node(&cluster, &serving_endpoint)
            .await
            .unwrap();
        println!("{outage:?}: {}", cluster.node(node).name);
        match outage {
            Outage::Killed => cluster.kill(node).unwrap(),
            Outage::Stopped => assert!(cluster.terminate(node).await.unwrap().success()),
            Outage::Paused => cluster.pause(node).unwrap(),
        }
        while let Some(writes) = writers.join_next().await {
            written.extend(writes.unwrap().unwrap());
        }
        match outage {
            Outage::Paused => {
                let hung = Endpoint::from(cluster.node(node).http);
                let has_moved = async || match serving_endpoint.borrow().as_ref() {
                    Some(endpoint) if *endpoint == hung => {
                        Err("still on the paused node".to_owned())
                    }
                    _ => Ok(()),
                };
                wait::until(WAIT_TIMEOUT, "the watch leaves the paused node", has_moved)
                    .await
                    .unwrap();
                cluster.resume(node).unwrap();
            }
            Outage::Killed | Outage::Stopped => cluster.restart(node).await.unwrap(),
        }
    }
    let last = client(&cluster)
        .kv_put(END_KEY, "", &PutOptions::default())
        .await
        .unwrap();
    written.push(ChangeRecord {
        revision: last.revision,
        position: 0,
        key: END_KEY.into(),
        value: Some(String::new()),
    });
    written.sort();
    let (received, disconnects) = watcher.await.unwrap().unwrap();
    println!("{} changes, {disconnects} disconnects", received.len());
    if let Some(index) = (0..written.len().max(received.len()))
        .find(|index| written.get(*index) != received.get(*index))
    {
        panic!(
            "change {index}: written {:?}, received {:?}",
            written.get(index),
            received.get(index)
        );
    }
    assert!(
        disconnects >= OUTAGES.len(),
        "the watched node failed {} times, but the watch detected only {disconnects}",
        OUTAGES.len()
    );
}

/// Returns a client whose request timeout outlasts the failure of a node.
fn client(cluster: &Cluster) -> Client {
    let options = ClientOptions {
        request_timeout: Duration::from_secs(30),
        ..ClientOptions::default()
    };
    Client::new(cluster.endpoints(), options).unwrap()
}

/// Watches until [`END_KEY`], and publishes the endpoint that serves the stream. Returns the
/// changes and the number of disconnects.
fn watch(
    client: Client,
    serving_endpoint: Sender<Option<Endpoint>>,
) -> JoinHandle<Result<(Vec<ChangeRecord>, usize), Error>> {
    tokio::spawn(async move {
        let mut watch = client.watch(WatchOptions {
            prefix: "w/".into(),
            idle_timeout: Duration::from_secs(1),
            ..WatchOptions::default()
        });
        let (mut received, mut disconnects) = (Vec::new(), 0);
        loop {
            match watch.next().await? {
                WatchUpdate::Opened { endpoint, .. } => {
                    drop(serving_endpoint.send_replace(Some(endpoint)))
                }
                WatchUpdate::Disconnected { endpoint, reason } => {
                    println!("lost the connection to {endpoint}: {reason}");
                    serving_endpoint.send_replace(None);
                    disconnects += 1;
                }
                WatchUpdate::Event(event) => {
                    let change = record_from_event(event, received.last());
                    received.push(change);
                    if received.last().is_some_and(|last| last.key == END_KEY) {
                        return Ok((received, disconnects));
                    }
                }
            }
        }
    })
}

fn record_from_event(event: Event, previous: Option<&ChangeRecord>) -> ChangeRecord {
    let position = previous
        .filter(|record| record.revision == event.revision)
        .map_or(0, |record| record.position + 1);
    let value = match event.change {
        Change::Put(set) => set
            .value
            .map(|bytes| String::from_utf8_lossy(&bytes).into_owned()),
        Change::Delete | Change::Expire => None,
    };
    ChangeRecord {
        revision: event.revision,
        position,
        key: event.key,
        value,
    }
}

/// Waits until a node serves the stream, and returns its index.
async fn wait_for_serving_node(
    cluster: &Cluster,
    serving_endpoint: &Receiver<Option<Endpoint>>,
) -> Result<usize> {
    let endpoint = wait::until(WAIT_TIMEOUT, "a stream", async || {
        serving_endpoint
            .borrow()
            .clone()
            .ok_or_else(|| "none".to_owned())
    });
    let endpoint = endpoint.await?;
    cluster
        .endpoints()
        .iter()
        .position(|candidate| *candidate == endpoint)
        .context("no such node")
}

/// Sends puts, deletes and transactions on the writer's own keys, numbered from `first`, and
/// returns the resulting changes. Each write has an idempotency key, so its response reflects
/// exactly what was applied.
async fn write(client: Client, writer: usize, first: usize) -> Result<Vec<ChangeRecord>> {
    let mut written = Vec::new();
    let mut record = |revision, position, key: &str, value: Option<&String>| {
        written.push(ChangeRecord {
            revision,
            position,
            key: key.to_owned(),
            value: value.cloned(),
        });
    };
    for number in first..first + WRITES {
        let idempotency_key: IdempotencyKey = format!("{writer}-{number}").parse()?;
        let key = format!("w/{writer}/{}", number % 5);
        let value = number.to_string();
        if number % 10 == 9 {
            let second = format!("w/{writer}/t");
            let txn = Txn::new()
                .then(Op::put(&key, value.clone()))
                .then(Op::put(&second, value.clone()))
                .then(Op::put("other", "x"));
            let response = client.txn(&txn, Some(&idempotency_key)).await?;
            record(response.revision, 0, &key, Some(&value));
            record(response.revision, 1, &second, Some(&value));
            continue;
        }
        let put = PutOptions {
            idempotency_key: Some(idempotency_key),
            ..PutOptions::default()
        };
        let response = client.kv_put(&key, value.clone(), &put).await?;
        record(response.revision, 0, &key, Some(&value));
        if number % 10 == 8 {
            // Delete in a transaction, because a plain delete does not return its revision.
            let txn = Txn::new().then(Op::delete(&key));
            let idempotency_key = format!("{writer}-{number}-delete").parse()?;
            let response = client.txn(&txn, Some(&idempotency_key)).await?;
            record(response.revision, 0, &key, None);
        }
    }
    Ok(written)
}

#[tokio::test]
async fn watch_from_compacted_revision_fails() {
    let mut cluster = start_cluster(Options::stable_leader()).await;
    let client = client(&cluster);
    let options = PutOptions::default();
    let put = async |value| client.kv_put("k", value, &options).await.unwrap().revision;
    let first_revision = put("first").await;
    put("second").await;
    let compacted_revision = cluster.node(0).client.compact().await.unwrap();
    assert!(
        client
            .kv_delete("k", &DeleteOptions::default())
            .await
            .unwrap()
    );
    // A lagging node would still have the history.
    cluster.wait_converged().await.unwrap();
    let options = WatchOptions {
        after: Some(first_revision.to_string()),
        ..WatchOptions::default()
    };
    let error = client.watch(options).next().await.unwrap_err();
    let Error::Compacted {
        oldest_revision: Some(oldest),
        ..
    } = error
    else {
        panic!("{error:?}")
    };
    assert_eq!(oldest, compacted_revision);
    // Watching from the oldest revision succeeds.
    let options = WatchOptions {
        after: Some(oldest.to_string()),
        ..WatchOptions::default()
    };
    let event = client.watch(options).next_event().await.unwrap();
    assert!(event.revision > oldest, "{event:?}");
    assert_eq!(event.key, "k");
}
