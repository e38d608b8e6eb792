//! Watches on three nodes. Watchers receive exactly the changes that were written, even if the node
//! that serves them fails.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use hearth_testing::events::Event;
use hearth_testing::http::{Client, Reply};
use hearth_testing::{Options, seed, wait};
use hyper::Method;
use rand::RngExt;
use rand::rngs::StdRng;
use serde_json::json;
use tokio::task::JoinSet;

use crate::fixture::{retry, start_cluster};

const WRITERS: usize = 4;
/// Number of writes per writer.
const WRITES_PER_WRITER: usize = 250;
/// The key of the final write. A watcher that sees it has seen every change.
const END_KEY: &str = "w/end";
const WAIT_TIMEOUT: Duration = Duration::from_secs(180);
const RETRY_DELAY: Duration = Duration::from_millis(20);

/// A change, as recorded by a writer or received by a watcher.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Change {
    revision: u64,
    /// Zero-based position within the revision.
    position: usize,
    kind: String,
    key: String,
    /// Empty except for puts.
    value: String,
    created: bool,
}

/// Leaders are killed and stopped under write load. Two watchers switch nodes only when their node
/// fails. A third reconnects every few events, even in the middle of a transaction.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watchers_receive_exactly_written_changes_across_failovers() {
    let mut cluster = start_cluster(Options::default()).await;
    let clients = cluster.clients();
    let leader = cluster.leader().await.unwrap();
    let mut watchers = JoinSet::new();
    for (number, prefix, events_max) in
        [(0, "w/", usize::MAX), (1, "w/", 7), (2, "w/1/", usize::MAX)]
    {
        // Every watcher starts before the first write, on the leader, which is the first node to
        // fail.
        let nodes: Vec<Client> = (0..3)
            .map(|node| clients[(leader + node) % 3].clone())
            .collect();
        watchers
            .spawn(async move { (prefix, watch(nodes, number, prefix, "0", events_max).await) });
    }
    let mut random = seed::rng(99);
    let ttl = send_with_retries(
        &clients,
        &mut random,
        Method::PUT,
        "v1/kv/w/ttl?ttl=1s",
        "t",
        "",
    )
    .await;
    assert_eq!(ttl.unwrap().status, 201);

    let done = Arc::new(AtomicUsize::new(0));
    let mut writers = JoinSet::new();
    for writer in 0..WRITERS {
        writers.spawn(write(clients.clone(), writer, Arc::clone(&done)));
    }
    for (part, graceful) in [(1, false), (2, true), (3, false)] {
        let target = WRITERS * WRITES_PER_WRITER * part / 4;
        wait::until(WAIT_TIMEOUT, "writes", async || {
            let done = done.load(Ordering::Relaxed);
            ensure!(done >= target, "{done} of {target}");
            Ok(())
        })
        .await
        .unwrap();
        // First stop the node that serves all watchers, even if it is no longer leader.
        let victim = if part == 1 {
            leader
        } else {
            cluster.leader().await.unwrap()
        };
        if graceful {
            assert!(cluster.terminate(victim).await.unwrap().success());
        } else {
            cluster.kill(victim).unwrap();
        }
        // Meanwhile the other nodes elect a new leader, and the writers and watchers fail over to
        // them.
        cluster.restart(victim).await.unwrap();
    }
    let mut written: Vec<Change> = Vec::new();
    while let Some(writer) = writers.join_next().await {
        written.extend(writer.unwrap().unwrap());
    }
    written.sort();
    // Only a leader expires keys, and it may have just been elected.
    wait::until(
        WAIT_TIMEOUT,
        "the key with a TTL expires",
        async || match clients[0].get_key("w/ttl").await {
            Ok(None) => Ok(()),
            other => Err(format!("{other:?}")),
        },
    )
    .await
    .unwrap();
    // The watcher of the narrower prefix stops at the second key.
    for end in [END_KEY, "w/1/end"] {
        let path = format!("v1/kv/{end}");
        let end = send_with_retries(&clients, &mut random, Method::PUT, &path, "end", "").await;
        assert_eq!(end.unwrap().status, 201);
    }

    while let Some(watcher) = watchers.join_next().await {
        let (prefix, received) = watcher.unwrap();
        let (received, resumed) = received.unwrap();
        let expected: Vec<&Change> = written
            .iter()
            .filter(|change| change.key.starts_with(prefix))
            .collect();
        println!(
            "watcher of {prefix:?}: {} events, resumed {resumed} times",
            received.len()
        );
        assert!(
            resumed >= 1,
            "the watcher never resumed, although its first node failed"
        );
        let (writer_changes, ttl_changes): (Vec<&Change>, Vec<&Change>) = received
            .iter()
            .filter(|change| !change.key.ends_with("end"))
            .partition(|change| change.key != "w/ttl");
        for (index, (received, expected)) in writer_changes.iter().zip(&expected).enumerate() {
            let without_position = |change: &Change| Change {
                position: 0,
                ..change.clone()
            };
            assert_eq!(
                without_position(received),
                without_position(expected),
                "event {index}"
            );
        }
        assert_eq!(writer_changes.len(), expected.len());
        if prefix == "w/" {
            let kinds: Vec<&str> = ttl_changes
                .iter()
                .map(|change| change.kind.as_str())
                .collect();
            assert_eq!(kinds, ["put", "expire"]);
        }
    }
}

/// Watches until the final write, reconnecting to a random node whenever the stream ends or after
/// at most `events_max` events. Returns the changes and the number of reconnects.
async fn watch(
    nodes: Vec<Client>,
    number: u64,
    prefix: &str,
    start_id: &str,
    events_max: usize,
) -> Result<(Vec<Change>, usize)> {
    let end = if prefix == "w/" { END_KEY } else { "w/1/end" };
    let mut random = seed::rng(1000 + number);
    let (mut received, mut last_id, mut resumed) = (Vec::new(), start_id.to_owned(), 0);
    let started = Instant::now();
    for attempt in 0.. {
        ensure!(
            started.elapsed() < WAIT_TIMEOUT,
            "the final write did not arrive within {WAIT_TIMEOUT:?}; received {} events",
            received.len()
        );
        let node = if attempt == 0 {
            0
        } else {
            random.random_range(0..nodes.len())
        };
        let Ok(mut events) = nodes[node].watch(prefix, &last_id).await else {
            tokio::time::sleep(RETRY_DELAY).await;
            continue;
        };
        resumed += usize::from(attempt > 0);
        let events_max = if events_max == usize::MAX {
            events_max
        } else {
            random.random_range(1..=events_max)
        };
        for _ in 0..events_max {
            // A killed node breaks the connection, and a node that shuts down ends the stream.
            let Ok(Some(event)) = events.next_event().await else {
                break;
            };
            if event.kind == "error" {
                break;
            }
            let change = parse_change(&event)?;
            let is_end = change.key == end;
            received.push(change);
            if is_end {
                return Ok((received, resumed));
            }
        }
        // The last ID may come from a heartbeat.
        last_id = events.last_id().to_owned();
    }
    unreachable!("the loop never terminates normally")
}

fn parse_change(event: &Event) -> Result<Change> {
    let text = |name: &str| event.data[name].as_str().unwrap_or_default().to_owned();
    let revision = event.data["revision"].as_u64().context("no revision")?;
    let id = event.id.split('.').next().unwrap_or_default();
    ensure!(id == revision.to_string(), "{event:?}");
    Ok(Change {
        revision,
        position: 0,
        kind: event.kind.clone(),
        key: text("key"),
        value: String::from_utf8(BASE64_STANDARD.decode(text("value"))?)?,
        created: event.data["created"] == true,
    })
}

/// Sends writes sequentially, retrying each with an idempotency key until its outcome is known.
/// Returns all resulting changes.
async fn write(clients: Vec<Client>, writer: usize, done: Arc<AtomicUsize>) -> Result<Vec<Change>> {
    let mut random = seed::rng(writer as u64);
    let mut keys: BTreeMap<String, String> = BTreeMap::new();
    let mut changes = Vec::new();
    for number in 0..WRITES_PER_WRITER {
        let idempotency_key = format!("watch-{writer}-{number}");
        let key = |n: u32| format!("w/{writer}/{n}");
        let (first, second) = (
            key(random.random_range(0..6)),
            key(random.random_range(6..9)),
        );
        let value = format!("{writer}:{number}");
        // The request, and the changes that it makes. `None` is a delete.
        let (method, path, body, steps): (_, _, _, Vec<(String, Option<String>)>) =
            match random.random_range(0..10) {
                0..5 => (
                    Method::PUT,
                    format!("v1/kv/{first}"),
                    value.clone(),
                    vec![(first, Some(value))],
                ),
                5..7 => (
                    Method::DELETE,
                    format!("v1/kv/{first}"),
                    String::new(),
                    vec![(first, None)],
                ),
                7..9 => {
                    let body = json!({"then": [
                        {"op": "put", "key": first, "text": value},
                        {"op": "put", "key": format!("other/{writer}"), "text": value},
                        {"op": "delete", "key": second},
                        {"op": "put", "key": second, "text": value},
                    ]});
                    let steps = vec![
                        (first, Some(value.clone())),
                        (second.clone(), None),
                        (second, Some(value)),
                    ];
                    (Method::POST, "v1/txn".to_owned(), body.to_string(), steps)
                }
                _ => {
                    let all = keys.keys().map(|key| (key.clone(), None)).collect();
                    (
                        Method::DELETE,
                        format!("v1/kv?prefix=w%2F{writer}%2F"),
                        String::new(),
                        all,
                    )
                }
            };
        let reply = send_with_retries(
            &clients,
            &mut random,
            method,
            &path,
            &body,
            &idempotency_key,
        )
        .await?;
        let revision = reply
            .header("hearth-revision")
            .parse()
            .context("hearth-revision")?;
        for (key, value) in steps {
            let position = changes.len();
            let make_change = |kind: &str, value: String, created| Change {
                revision,
                position,
                kind: kind.to_owned(),
                key: key.clone(),
                value,
                created,
            };
            match value {
                Some(value) => {
                    let created = keys.insert(key.clone(), value.clone()).is_none();
                    changes.push(make_change("put", value, created));
                }
                None if keys.remove(&key).is_some() => {
                    changes.push(make_change("delete", String::new(), false))
                }
                None => {}
            }
        }
        done.fetch_add(1, Ordering::Relaxed);
    }
    Ok(changes)
}

/// Retries the same request on random nodes until it gets a definite response.
async fn send_with_retries(
    clients: &[Client],
    random: &mut StdRng,
    method: Method,
    path: &str,
    body: &str,
    idempotency_key: &str,
) -> Result<Reply> {
    let started = Instant::now();
    let idempotency_key = if idempotency_key.is_empty() {
        format!("once-{}", random.random::<u64>())
    } else {
        idempotency_key.to_owned()
    };
    loop {
        let client = &clients[random.random_range(0..clients.len())];
        let headers = [
            ("content-type", "application/json"),
            ("idempotency-key", &*idempotency_key),
        ];
        let last_error = match client
            .request(method.clone(), path, &headers, body.to_owned())
            .await
        {
            Ok(reply) if reply.status < 500 && reply.status != 429 => {
                ensure!(reply.status < 300 || reply.status == 404, "{path}: {reply}");
                return Ok(reply);
            }
            Ok(reply) => reply.text(),
            Err(error) => format!("{error:#}"),
        };
        ensure!(
            started.elapsed() < WAIT_TIMEOUT,
            "{path}: no definite response within {WAIT_TIMEOUT:?}: {last_error}"
        );
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// A snapshot includes the history, so the watchers of a node that installs one miss nothing.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watch_streams_survive_snapshot_install() {
    const WRITES: usize = 200;
    // With long election timeouts, the node never counts as stale.
    let mut cluster = start_cluster(Options::stable_leader().simulated_network().flags([
        "--storage-checkpoint-commands=50",
        "--raft-log-keep-bytes=0",
        "--raft-log-catch-up-bytes=64KiB",
    ]))
    .await;
    let clients = cluster.clients();
    let leader = cluster.leader().await.unwrap();
    let lagging = (leader + 1) % 3;
    let mut busy = clients[lagging].watch("k", "").await.unwrap();
    let mut quiet = clients[lagging].watch("quiet", "").await.unwrap();
    let value = |number: usize| format!("{number:04}").repeat(500);
    let put = async |key: &str, value: &str| {
        let reply = clients[leader].put_key_reply(key, value).await.unwrap();
        assert!(reply.status < 300, "{reply}");
    };

    // Resetting the connections discards the entries that the leader has already sent.
    let mut written = 0;
    let installs = async || {
        let metric = "hearth_raft_snapshot_installs_total";
        clients[lagging].metric(metric).await.unwrap()
    };
    retry(async |round| {
        cluster.block_replication(&[lagging])?;
        let (index, _) = clients[leader].applied_index_and_hash().await?;
        for _ in 0..WRITES * round {
            put("k", &value(written)).await;
            written += 1;
        }
        cluster.wait_purged_past(&[leader], index + 100).await?;
        let network = cluster.network().unwrap();
        network.reset_connections(&cluster.node(lagging).name);
        cluster.block_replication(&[])?;
        cluster.wait_converged().await?;
        ensure!(installs().await > 0, "caught up without a snapshot");
        Ok(())
    })
    .await;

    for number in 0..written {
        let event = busy.next_event().await.unwrap().unwrap();
        assert_eq!(event.kind, "put", "{event:?}");
        assert!(
            parse_change(&event).unwrap().value == value(number),
            "event {number}"
        );
    }
    for (key, stream) in [("k", &mut busy), ("quiet", &mut quiet)] {
        put(key, "last").await;
        let event = stream.next_event().await.unwrap().unwrap();
        assert_eq!(parse_change(&event).unwrap().value, "last");
    }
}
