//! Nodes are restarted one after the other while clients go on: not one request fails.

use std::time::Duration;

use hearth_testing::cluster::options::STEADY;
use hearth_testing::load::balanced::Balanced;
use hearth_testing::{Cluster, Options};

/// How long a node that stops still takes requests: several looks of the clients.
const STOP_DELAY: Duration = Duration::from_secs(2);
const CLIENTS: usize = 8;
const ROUNDS: usize = 2;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rolling_restart_fails_no_request() {
    let mut flags = STEADY.map(str::to_owned).to_vec();
    // A request may come while a slow disk holds up the next leader: it waits, and is not refused.
    flags.extend([format!("--stop-delay={}s", STOP_DELAY.as_secs()), "--request-timeout=60s".to_owned()]);
    let mut cluster = Cluster::start(Options { flags, ..Options::default() }).await.unwrap();
    let clients = Balanced::start(&cluster, CLIENTS);
    let mut meanwhile = Vec::new();
    for round in 0..ROUNDS {
        // The leader goes first, then whoever leads next: each stop hands over.
        for _ in 0..cluster.nodes().len() {
            let leader = cluster.leader().await.unwrap();
            let before = clients.answered();
            assert!(cluster.terminate(leader).await.unwrap().success());
            cluster.restart(leader).await.unwrap();
            meanwhile.push(clients.answered() - before);
            println!("round {round}: restarted node {leader}, requests answered meanwhile: {meanwhile:?}");
        }
    }
    let closed = clients.closed();
    let answered = clients.stop().await.unwrap();
    println!("{answered} requests, none failed; {closed} connections ended with their last answer");
    assert!(meanwhile.iter().all(|answered| *answered > 0), "{meanwhile:?}");
    assert!(closed > 0, "no node said that it closes a connection");
}
