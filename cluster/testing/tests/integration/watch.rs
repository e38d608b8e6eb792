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
use hearth_testing::{Cluster, Options, seed, wait};
use hyper::Method;
use rand::RngExt;
use rand::rngs::StdRng;
use serde_json::json;
use tokio::task::JoinSet;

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
    let mut cluster = Cluster::start(Options::default()).await.unwrap();
    let clients: Vec<Client> = cluster
        .nodes()
        .iter()
        .map(|node| node.client.clone())
        .collect();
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
            if done >= target {
                Ok(())
            } else {
                Err(format!("{done} of {target}"))
            }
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
                ensure!(
                    reply.status < 300 || reply.status == 404,
                    "{path}: {}",
                    reply.text()
                );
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

/// A node's watch history begins when it starts. Older revisions return 410 on that node, but are
/// still available on others.
#[tokio::test]
async fn restarted_node_reports_oldest_revision() {
    let mut cluster = Cluster::start(Options::stable_leader()).await.unwrap();
    let clients: Vec<Client> = cluster
        .nodes()
        .iter()
        .map(|node| node.client.clone())
        .collect();
    let mut random = seed::rng(97);
    // Apply each put exactly once, even across leader changes, because a duplicate would produce
    // another event.
    let mut put = async |number: usize| {
        let path = format!("v1/kv/k{number}");
        let reply = send_with_retries(&clients, &mut random, Method::PUT, &path, "v", "")
            .await
            .unwrap();
        assert_eq!(reply.status, 201, "{}", reply.text());
        reply
    };
    for number in 0..3 {
        put(number).await;
    }
    // A graceful shutdown writes a checkpoint, so no entries are replayed on restart.
    cluster.wait_converged().await.unwrap();
    assert!(cluster.terminate(0).await.unwrap().success());
    cluster.restart(0).await.unwrap();
    let compacted = clients[0].get("v1/watch?prefix=k&after=0").await.unwrap();
    let problem = compacted.json().unwrap();
    assert_eq!(
        (compacted.status, &problem["code"]),
        (410, &json!("compacted")),
        "{}",
        compacted.text()
    );
    let oldest: u64 = compacted.header("hearth-oldest-revision").parse().unwrap();
    assert!(
        problem["detail"]
            .as_str()
            .unwrap()
            .ends_with(&format!(" is {oldest}")),
        "{problem}"
    );
    let mut other_node_watch = clients[1].watch("k", "0").await.unwrap();
    let mut restarted_node_watch = clients[0].watch("k", &oldest.to_string()).await.unwrap();
    for number in 0..3 {
        let event = other_node_watch.next_event().await.unwrap().unwrap();
        assert_eq!(event.data["key"], json!(format!("k{number}")));
        assert!(event.data["revision"].as_u64().unwrap() <= oldest);
    }
    let put = put(3).await;
    for events in [&mut restarted_node_watch, &mut other_node_watch] {
        let event = events.next_event().await.unwrap().unwrap();
        assert_eq!(
            (event.id.as_str(), &event.data["key"]),
            (put.header("hearth-revision"), &json!("k3"))
        );
    }
}

/// A node that catches up by snapshot has a gap in its history. It notifies its watchers, which
/// resume on another node without missing events.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn installing_snapshot_closes_watch_streams() {
    const WRITES_PER_WRITER: usize = 400;
    let flags = [
        "--raft-log-keep-entries=20",
        "--storage-checkpoint-entries=50",
    ];
    // With long election timeouts, the snapshot ends the streams before the node counts as stale.
    let options = Options {
        flags: flags
            .into_iter()
            .chain(hearth_testing::cluster::options::STABLE_LEADER_FLAGS)
            .map(String::from)
            .collect(),
        ..Options::default()
    };
    let mut cluster = Cluster::start(options).await.unwrap();
    let clients: Vec<Client> = cluster
        .nodes()
        .iter()
        .map(|node| node.client.clone())
        .collect();
    let leader = cluster.leader().await.unwrap();
    let (lagging, other) = ((leader + 1) % 3, (leader + 2) % 3);
    let mut busy = clients[lagging].watch("k", "").await.unwrap();
    let mut quiet = clients[lagging].watch("quiet", "").await.unwrap();
    let (healthy, mut random) = (
        [leader, other].map(|node| clients[node].clone()),
        seed::rng(98),
    );
    let mut put = async |number: usize| {
        let path = format!("v1/kv/k{number}");
        let reply = send_with_retries(&healthy, &mut random, Method::PUT, &path, "v", "")
            .await
            .unwrap();
        assert_eq!(reply.status, 201, "{}", reply.text());
    };
    put(0).await;
    assert_eq!(busy.next_event().await.unwrap().unwrap().data["key"], "k0");

    cluster.pause(lagging).unwrap();
    let last_index = clients[leader]
        .metric("hearth_raft_last_log_index")
        .await
        .unwrap();
    for number in 1..WRITES_PER_WRITER {
        put(number).await;
    }
    wait::until(
        WAIT_TIMEOUT,
        "the logs are purged past the paused node's last entry",
        async || {
            for node in [leader, other] {
                let purged = clients[node].metric("hearth_raft_purged_index").await;
                let purged = purged.map_err(|error| format!("{error:#}"))?;
                if purged <= last_index + 20 {
                    return Err(format!(
                        "purged up to {purged}, expected more than {last_index} plus in-flight \
                         entries"
                    ));
                }
            }
            Ok(())
        },
    )
    .await
    .unwrap();
    cluster.resume(lagging).unwrap();

    let mut received = 1;
    let overflow = loop {
        let event = busy.next_event().await.unwrap().unwrap();
        if event.kind == "overflow" {
            break event;
        }
        assert_eq!(event.data["key"], json!(format!("k{received}")));
        received += 1;
    };
    assert!(
        received < WRITES_PER_WRITER,
        "the watcher received every event despite the snapshot"
    );
    assert_eq!(overflow.data["resume_after"], json!(busy.last_id()));
    assert_eq!(busy.next_event().await.unwrap(), None);
    assert_eq!(quiet.next_event().await.unwrap().unwrap().kind, "overflow");

    let mut other_node_watch = clients[other].watch("k", busy.last_id()).await.unwrap();
    for number in received..WRITES_PER_WRITER {
        assert_eq!(
            other_node_watch.next_event().await.unwrap().unwrap().data["key"],
            json!(format!("k{number}"))
        );
    }
    println!(
        "{received} events before the snapshot, {} from another node",
        WRITES_PER_WRITER - received
    );
}
