//! Watchers receive exactly the changes that were written, in order, while the nodes that serve
//! them are killed, stopped or paused.

use std::collections::BTreeSet;
use std::time::Duration;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use hearth_client::client::Client;
use hearth_client::endpoint::Endpoint;
use hearth_client::idempotency::IdempotencyKey;
use hearth_client::kv::PutOptions;
use hearth_client::options::Options as ClientOptions;
use hearth_client::txn::{Op, Txn};
use hearth_client::watch::{self, WatchOptions, WatchUpdate};
use hearthdb_testkit::{Cluster, Options, events, http, seed};
use rand::RngExt;
use tokio::sync::watch::{Sender, channel};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::fixture::{WAIT_TIMEOUT, start_cluster, wait_for, wait_until};

const WRITERS: usize = 3;
/// Number of writes per writer in each round.
const WRITES: usize = 60;
/// The sequence of faults applied to the node that serves the typed client's watch.
const OUTAGES: [Outage; 6] = [
    Outage::Killed,
    Outage::Paused,
    Outage::Stopped,
    Outage::Killed,
    Outage::Paused,
    Outage::Killed,
];
/// The key of the final write. A watcher that sees it has seen every change.
const END_KEY: &str = "w/1/end";
const EXPIRING_KEY: &str = "w/1/ttl";

#[derive(Debug, Clone, Copy)]
enum Outage {
    Killed,
    Stopped,
    Paused,
}

/// A change, as acknowledged to a writer or delivered to a watcher.
#[derive(Debug, PartialEq)]
struct Change {
    revision: u64,
    key: String,
    effect: Effect,
}

#[derive(Debug, PartialEq)]
enum Effect {
    Put { value: Vec<u8>, created: bool },
    Delete,
    Expire,
}

/// One watcher is the typed client. The other two resume their streams by hand, and one of them
/// does so every few events, even in the middle of a transaction.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watchers_receive_exactly_written_changes_across_node_failures() {
    let mut cluster =
        start_cluster(Options::default().flags(["--watch-heartbeat-interval=200ms"])).await;
    let (sender, serving_node) = channel(None);
    let wait_for_serving_node =
        async || wait_for("a stream", async || serving_node.borrow().ok_or("none")).await;
    let typed = tokio::spawn(watch_with_client(client(&cluster), cluster.endpoints(), sender));
    let mut nodes = cluster.clients();
    nodes.rotate_left(wait_for_serving_node().await);
    let hopping = tokio::spawn(watch_by_hand(nodes.clone(), "w/", 7));
    let narrow = tokio::spawn(watch_by_hand(nodes, "w/1/", usize::MAX));

    let ttl = Some(Duration::from_secs(1));
    let mut written = vec![create(&client(&cluster), EXPIRING_KEY, ttl).await];
    for (round, outage) in OUTAGES.into_iter().enumerate() {
        let writers: JoinSet<_> = (0..WRITERS)
            .map(|writer| write(client(&cluster), format!("w/{writer}/{round}/")))
            .collect();
        let node = wait_for_serving_node().await;
        match outage {
            Outage::Killed => cluster.kill(node).unwrap(),
            Outage::Stopped => assert!(cluster.terminate(node).await.unwrap().success()),
            Outage::Paused => cluster.pause(node).unwrap(),
        }
        written.extend(writers.join_all().await.into_iter().flatten());
        match outage {
            Outage::Paused => {
                let has_moved = async || *serving_node.borrow() != Some(node);
                wait_until("the watch leaves the paused node", has_moved).await;
                cluster.resume(node).unwrap();
            }
            Outage::Killed | Outage::Stopped => cluster.restart(node).await.unwrap(),
        }
    }
    // Only a leader expires keys, and it may have just been elected.
    wait_until("the key expires", async || {
        matches!(cluster.node(0).client.get_key(EXPIRING_KEY).await, Ok(None))
    })
    .await;
    written.push(create(&client(&cluster), END_KEY, None).await);
    written.sort_by_key(|change| change.revision);

    for (watcher, prefix, disconnects_min) in
        [(typed, "w/", OUTAGES.len()), (hopping, "w/", 1), (narrow, "w/1/", 1)]
    {
        let (received, disconnects) = timeout(3 * WAIT_TIMEOUT, watcher).await.unwrap().unwrap();
        assert!(disconnects >= disconnects_min, "{disconnects} disconnects");
        let (expired, received): (Vec<_>, Vec<_>) =
            received.iter().partition(|change| change.effect == Effect::Expire);
        assert!(matches!(expired[..], [only] if only.key == EXPIRING_KEY), "{expired:?}");
        let mut expected = written.iter().filter(|change| change.key.starts_with(prefix));
        for change in received {
            assert_eq!(Some(change), expected.next());
        }
        assert_eq!(expected.next(), None);
    }
}

/// Returns a client whose request timeout outlasts the failure of a node.
fn client(cluster: &Cluster) -> Client {
    let options =
        ClientOptions { request_timeout: Duration::from_secs(30), ..ClientOptions::default() };
    Client::new(cluster.endpoints(), options).unwrap()
}

/// Watches until [`END_KEY`], and publishes the index of the node that serves the stream. Returns
/// the changes and the number of disconnects.
async fn watch_with_client(
    client: Client,
    endpoints: Vec<Endpoint>,
    serving_node: Sender<Option<usize>>,
) -> (Vec<Change>, usize) {
    let mut watch = client.watch(WatchOptions {
        prefix: "w/".into(),
        idle_timeout: Duration::from_secs(1),
        ..WatchOptions::default()
    });
    let (mut received, mut disconnects) = (Vec::new(), 0);
    while !is_complete(&received) {
        match watch.next().await.unwrap() {
            WatchUpdate::Opened { endpoint, .. } => {
                serving_node.send_replace(endpoints.iter().position(|node| *node == endpoint));
            }
            WatchUpdate::Disconnected { .. } => {
                serving_node.send_replace(None);
                disconnects += 1;
            }
            WatchUpdate::Event(event) => received.push(Change {
                revision: event.revision,
                key: event.key,
                effect: match event.change {
                    watch::Change::Put(put) => {
                        Effect::Put { value: put.value.unwrap().into(), created: put.created }
                    }
                    watch::Change::Delete => Effect::Delete,
                    watch::Change::Expire => Effect::Expire,
                },
            }),
        }
    }
    (received, disconnects)
}

/// Watches until [`END_KEY`], starting on the first of `nodes`. Reconnects to a random node
/// whenever the stream ends, or after at most `events_max` events. Returns the changes and the
/// number of reconnects.
async fn watch_by_hand(
    nodes: Vec<http::Client>,
    prefix: &str,
    events_max: usize,
) -> (Vec<Change>, usize) {
    let (mut received, mut last_id, mut reconnects) = (Vec::new(), "0".to_owned(), 0);
    let (mut node, mut random) = (&nodes[0], seed::rng(events_max as u64));
    loop {
        if let Ok(mut events) = node.watch(prefix, &last_id).await {
            for _ in 0..random.random_range(1..=events_max) {
                // A killed node breaks the connection, and a node that shuts down ends the stream.
                match events.next_event().await {
                    Ok(Some(event)) if event.kind != "error" => received.push(parse_change(&event)),
                    _ => break,
                }
                if is_complete(&received) {
                    return (received, reconnects);
                }
            }
            // The last ID may come from a heartbeat. It is empty if the stream broke at once.
            if !events.last_id().is_empty() {
                last_id = events.last_id().to_owned();
            }
        } else {
            sleep(Duration::from_millis(20)).await;
        }
        node = &nodes[random.random_range(0..nodes.len())];
        reconnects += 1;
    }
}

fn is_complete(received: &[Change]) -> bool {
    received.last().is_some_and(|last| last.key == END_KEY)
}

fn parse_change(event: &events::Event) -> Change {
    let text = |name: &str| event.data[name].as_str().unwrap();
    let revision = event.data["revision"].as_u64().unwrap();
    assert_eq!(event.id.split('.').next(), Some(&*revision.to_string()));
    Change {
        revision,
        key: text("key").to_owned(),
        effect: match &*event.kind {
            "put" => Effect::Put {
                value: BASE64_STANDARD.decode(text("value")).unwrap(),
                created: event.data["created"] == true,
            },
            "delete" => Effect::Delete,
            "expire" => Effect::Expire,
            _ => panic!("{event:?}"),
        },
    }
}

/// Puts `value` with an idempotency key, and returns the revision.
async fn put(client: &Client, key: &str, value: &str, ttl: Option<Duration>) -> u64 {
    let options = PutOptions {
        ttl,
        idempotency_key: Some(IdempotencyKey::random()),
        ..PutOptions::default()
    };
    client.kv_put(key, value.to_owned(), &options).await.unwrap().revision
}

async fn create(client: &Client, key: &str, ttl: Option<Duration>) -> Change {
    Change {
        revision: put(client, key, "v", ttl).await,
        key: key.to_owned(),
        effect: Effect::Put { value: "v".into(), created: true },
    }
}

/// Sends puts, transactions and prefix deletes on the keys under `prefix`, and returns the
/// resulting changes. Each write has an idempotency key, so its response reflects exactly what was
/// applied.
async fn write(client: Client, prefix: String) -> Vec<Change> {
    let (mut keys, mut changes) = (BTreeSet::<String>::new(), Vec::new());
    for number in 0..WRITES {
        let (key, value) = (format!("{prefix}{}", number % 4), number.to_string());
        let once = IdempotencyKey::random();
        // Each step is a key, and whether it is put rather than deleted.
        let (revision, steps) = match number % 10 {
            9 => {
                let deleted = client.kv_delete_prefix(&prefix, Some(&once)).await.unwrap();
                (deleted.revision, keys.iter().map(|key| (key.clone(), false)).collect())
            }
            3 | 7 => {
                let second = format!("{prefix}t");
                let put = |key: &str| Op::put(key.into(), value.clone().into(), None, None, None);
                let txn = Txn::unconditional([
                    put(&key),
                    put("unwatched"),
                    Op::Delete { key: second.clone() },
                    put(&second),
                ]);
                let revision = client.txn(&txn, Some(&once)).await.unwrap().revision;
                (revision, vec![(key, true), (second.clone(), false), (second, true)])
            }
            _ => (put(&client, &key, &value, None).await, vec![(key, true)]),
        };
        for (key, is_put) in steps {
            let effect = if is_put {
                Effect::Put { value: value.clone().into(), created: keys.insert(key.clone()) }
            } else if keys.remove(&key) {
                Effect::Delete
            } else {
                continue;
            };
            changes.push(Change { revision, key, effect });
        }
    }
    changes
}
