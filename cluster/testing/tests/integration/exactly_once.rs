//! Exactly-once writes. Clients retry with an idempotency key on any available node while leaders
//! are killed. Each age must appear in its list exactly once, regardless of the outcome of
//! individual attempts.
//!
//! The typed client performs the retries. `HEARTH_ONCE_AGES` sets the number of ages.

use std::io::Write;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use hearth_client::client::Client;
use hearth_client::idempotency::IdempotencyKey;
use hearth_client::kv::Consistency;
use hearth_client::options::Options as ClientOptions;
use hearth_testing::http::{Outcome, raw};
use hearth_testing::{Cluster, Options, seed, wait};
use rand::RngExt;
use tokio::task::JoinSet;

use crate::fixture::{assert_contains, other_nodes, retry, start_cluster};

const AGES_DEFAULT: usize = 1000;
const WRITERS: usize = 8;
/// Maximum age. Each list holds the ages from 0 to this value.
const AGE_MAX: usize = 150;
const WAIT_TIMEOUT: Duration = Duration::from_secs(300);

fn age_count() -> Result<usize> {
    match std::env::var("HEARTH_ONCE_AGES") {
        Ok(ages) => ages.parse().context("HEARTH_ONCE_AGES"),
        Err(_) => Ok(AGES_DEFAULT),
    }
}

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
    let flags = [
        "--storage-checkpoint-commands=200",
        "--raft-log-keep-bytes=0",
    ];
    let mut cluster = start_cluster(Options::default().flags(flags)).await;
    let clients = clients(&cluster).unwrap();
    let (total, appended) = (age_count().unwrap(), Arc::new(AtomicUsize::new(0)));
    let mut writers = JoinSet::new();
    for writer in 0..WRITERS {
        let count = total / WRITERS + usize::from(writer < total % WRITERS);
        writers.spawn(append(
            clients.clone(),
            writer,
            count,
            Arc::clone(&appended),
        ));
    }
    let mut kills = 0;
    for part in 1..=4 {
        let target = total * part / 5;
        wait::until(WAIT_TIMEOUT, "ages appended", async || {
            let appended = appended.load(Ordering::Relaxed);
            ensure!(appended >= target, "{appended} of {target}");
            Ok(())
        })
        .await
        .unwrap();
        let leader = cluster.leader().await.unwrap();
        cluster.kill(leader).unwrap();
        kills += 1;
        cluster.restart(leader).await.unwrap();
    }
    let (mut resent, mut replayed) = (0, 0);
    while let Some(writer) = writers.join_next().await {
        let (writer_resent, writer_replayed) = writer.unwrap().unwrap();
        resent += writer_resent;
        replayed += writer_replayed;
    }
    println!(
        "{total} ages, {kills} leaders killed, {resent} sent twice; {replayed} replayed \
         responses, {} of them caused by the client's automatic retries",
        replayed - resent
    );
    cluster.wait_converged().await.unwrap();
    for writer in 0..WRITERS {
        let count = total / WRITERS + usize::from(writer < total % WRITERS);
        verify_age_lists(&clients[writer % clients.len()], writer, count)
            .await
            .unwrap();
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
        open_connection
            .write_all(put_age_request(&name, 2).as_bytes())
            .unwrap();
        let mut queued_connection =
            raw::send(cluster.node(paused).http, put_age_request(&name, 3)).unwrap();
        let client = cluster.node(other).client.clone();
        let mut outcomes = Vec::new();
        for age in [2, 3] {
            outcomes.push(
                client
                    .put_age_idempotent(&name, age, &idempotency_key(&name, age))
                    .await,
            );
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
        let ages = wait::until(WAIT_TIMEOUT, "the ages", async || {
            client.get_ages(&name).await
        });
        assert_eq!(ages.await.unwrap(), [1, 2, 3]);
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
    let (key, body) = (
        idempotency_key(name, age),
        format!(r#"{{"name":"{name}","age":{age}}}"#),
    );
    let length = body.len();
    format!(
        "PUT /age HTTP/1.1\r\n\
         Host: x\r\n\
         Idempotency-Key: {key}\r\n\
         Content-Length: {length}\r\n\
         \r\n\
         {body}"
    )
}

/// Appends `count` ages sequentially. Returns the number of requests that were deliberately resent
/// after succeeding, and the number of replayed responses.
async fn append(
    clients: Vec<Client>,
    writer: usize,
    count: usize,
    appended: Arc<AtomicUsize>,
) -> Result<(usize, usize)> {
    let mut random = seed::rng(writer as u64);
    let (mut resent, mut replayed) = (0, 0);
    for number in 0..count {
        let key: IdempotencyKey = format!("w{writer}-{number}").parse()?;
        let (name, age) = (
            list_name(writer, number / (AGE_MAX + 1)),
            u8::try_from(number % (AGE_MAX + 1))?,
        );
        let mut append = async || {
            let client = &clients[random.random_range(0..clients.len())];
            let written = client.append_age(&name, age, Some(&key)).await;
            (
                written.with_context(|| format!("{key}")),
                random.random_ratio(1, 10),
            )
        };
        let (first, should_resend) = append().await;
        let first = first?;
        replayed += usize::from(first.replayed);
        // Simulate a client that crashed before it saw the response.
        if should_resend {
            let second = append().await.0?;
            let same = (&second.name, second.age, second.revision)
                == (&first.name, first.age, first.revision);
            ensure!(same && second.replayed, "{key}: {first:?}, then {second:?}");
            (resent, replayed) = (resent + 1, replayed + 1);
        }
        appended.fetch_add(1, Ordering::Relaxed);
    }
    Ok((resent, replayed))
}

fn list_name(writer: usize, list: usize) -> String {
    format!("once-{writer}-{list}")
}

async fn verify_age_lists(client: &Client, writer: usize, count: usize) -> Result<()> {
    for list in 0..=count / (AGE_MAX + 1) {
        let expected: Vec<usize> =
            (0..count.saturating_sub(list * (AGE_MAX + 1)).min(AGE_MAX + 1)).collect();
        let name = list_name(writer, list);
        let found = client.list_ages(&name, Consistency::Linearizable).await?;
        let found: Vec<usize> = found.into_iter().map(|(_, age)| usize::from(age)).collect();
        ensure!(found == expected, "{name}: {found:?}");
    }
    Ok(())
}
