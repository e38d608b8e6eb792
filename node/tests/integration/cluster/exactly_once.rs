//! Exactly-once writes. Clients retry with an idempotency key on any available node while leaders
//! are killed. Each age must appear in its list exactly once, regardless of the outcome of
//! individual attempts.
//!
//! The typed client performs the retries.

use std::io::Write as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Result, ensure};
use hearth_client::client::Client;
use hearth_client::idempotency::IdempotencyKey;
use hearth_client::kv::Consistency;
use hearth_client::options::Options as ClientOptions;
use hearthdb_testkit::http::{Outcome, Write, raw};
use hearthdb_testkit::{Cluster, Options, seed};
use rand::RngExt;
use tokio::task::JoinSet;

use crate::fixture::{
    assert_contains, other_nodes, retry, start_cluster, wait_for, wait_for_count,
};

const WRITERS: usize = 8;
/// Each writer appends the ages below this to its own list.
const AGES: u8 = 125;

/// Returns clients with long retry timeouts. Each knows all nodes and starts with a different one.
fn clients(cluster: &Cluster) -> Result<Vec<Client>> {
    let mut endpoints = cluster.endpoints();
    let options = ClientOptions {
        request_timeout: Duration::from_secs(60),
        unreachable_timeout: Duration::from_secs(60),
        ..ClientOptions::default()
    };
    let mut clients = Vec::new();
    for _ in 0..endpoints.len() {
        clients.push(Client::new(endpoints.clone(), options.clone())?);
        endpoints.rotate_left(1);
    }
    Ok(clients)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_append_is_applied_once_while_leaders_are_killed() {
    // Use small limits, so that cached responses are also restored from checkpoints and snapshots.
    let flags = ["--storage-checkpoint-commands=200", "--raft-log-keep-bytes=0"];
    let mut cluster = start_cluster(Options::default().flags(flags)).await;
    let clients = clients(&cluster).unwrap();
    let appended = Arc::new(AtomicUsize::new(0));
    let writers: JoinSet<_> =
        (0..WRITERS).map(|writer| append(clients.clone(), writer, Arc::clone(&appended))).collect();
    for part in 1..=4 {
        let target = WRITERS * usize::from(AGES) * part / 5;
        wait_for_count("appended ages", target, || appended.load(Ordering::Relaxed)).await;
        let leader = cluster.leader().await.unwrap();
        cluster.kill_and_restart(leader).await.unwrap();
    }
    writers.join_all().await;
    cluster.wait_converged().await.unwrap();
    for (writer, client) in (0..WRITERS).zip(clients.iter().cycle()) {
        let found =
            client.list_ages(&format!("w{writer}"), Consistency::Linearizable).await.unwrap();
        assert!(found.iter().map(|(_, age)| *age).eq(0..AGES), "{found:?}");
    }
}

/// A client that gets no response retries its write on another node. If the first node was paused,
/// the original request is still in its socket buffer, either on an open connection or on one in
/// the accept queue. That request must not be applied after the cached response to the retry has
/// expired.
#[tokio::test]
async fn resumed_node_does_not_reapply_requests_buffered_in_sockets() {
    // Half of the idempotency window covers the time for which a leader may delay a write.
    const WINDOW: Duration = Duration::from_secs(6);
    let window = format!("--idempotency-window={}s", WINDOW.as_secs());
    let mut cluster =
        start_cluster(Options::stable_leader().flags([window.as_str(), "--request-timeout=3s"]))
            .await;
    // Unless the retries succeed promptly, there is no cached response to expire and the round is
    // inconclusive.
    retry(async |round| {
        let name = format!("stopped-{round}");
        let leader = cluster.leader().await?;
        let [paused, other] = other_nodes(leader);
        let mut open_connection = raw::send(cluster.node(paused).http, put_age_request(&name, 1))?;
        let response = raw::read_until(&mut open_connection, "}")?;
        ensure!(response.starts_with("HTTP/1.1 200"), "{response}");

        cluster.pause(paused).unwrap();
        open_connection.write_all(put_age_request(&name, 2).as_bytes()).unwrap();
        let mut queued_connection =
            raw::send(cluster.node(paused).http, put_age_request(&name, 3)).unwrap();
        let client = cluster.client(other);
        let mut outcomes = Vec::new();
        for age in [2, 3] {
            let key = idempotency_key(&name, age);
            outcomes.push(client.write(Write::Age { name: &name, age }, Some(&key)).await);
        }
        // Let the window pass on the cluster clock, which keeps advancing.
        tokio::time::sleep(WINDOW + Duration::from_secs(2)).await;
        cluster.resume(paused).unwrap();
        ensure!(outcomes == [Outcome::Acknowledged; 2], "{outcomes:?}");
        for connection in [&mut open_connection, &mut queued_connection] {
            let response = raw::read_until(connection, "}").unwrap();
            assert_contains(&response, ["outcome_unknown", "was first sent"]);
            assert_contains(&response, [r#""retryable":false"#]);
        }
        let ages = wait_for("the ages", async || client.get_ages(&name).await).await;
        assert_eq!(ages, [1, 2, 3]);
        // Requests that arrive after the pause are fresh, and are applied normally.
        open_connection.write_all(put_age_request(&name, 4).as_bytes())?;
        let response = raw::read_until(&mut open_connection, "}")?;
        ensure!(response.starts_with("HTTP/1.1 200"), "{response}");
        Ok(())
    })
    .await;
}

fn idempotency_key(name: &str, age: u8) -> String {
    format!("{name}-{age}")
}

fn put_age_request(name: &str, age: u8) -> String {
    let (key, body) = (idempotency_key(name, age), format!(r#"{{"name":"{name}","age":{age}}}"#));
    let request = raw::format_request("PUT /age", &[&format!("Idempotency-Key: {key}")], &body);
    request.replace("connection: close\r\n", "")
}

/// Appends the ages of one writer sequentially, each through a random client.
async fn append(clients: Vec<Client>, writer: usize, appended: Arc<AtomicUsize>) {
    let (name, mut random) = (format!("w{writer}"), seed::rng(writer as u64));
    for age in 0..AGES {
        let key: IdempotencyKey = idempotency_key(&name, age).parse().unwrap();
        let mut client = || &clients[random.random_range(0..clients.len())];
        let first = client().append_age(&name, age, Some(&key)).await.unwrap();
        // Simulate a client that crashed before it saw the response.
        if age % 10 == 0 {
            let second = client().append_age(&name, age, Some(&key)).await.unwrap();
            let is_same = (&second.name, second.age, second.revision)
                == (&first.name, first.age, first.revision);
            assert!(is_same && second.replayed, "{first:?}, then {second:?}");
        }
        appended.fetch_add(1, Ordering::Relaxed);
    }
}
