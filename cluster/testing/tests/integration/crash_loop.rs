//! Repeatedly kills the leader, a follower or all nodes with SIGKILL, at a random moment under
//! load.
//!
//! After each round, all replicas must have the same log index and state hash. At the end, every
//! acknowledged write must be present exactly once. `HEARTH_CRASH_ROUNDS` sets the number of
//! rounds.

use std::time::Duration;

use anyhow::{Context, Result};
use hearth_testing::http::Outcome;
use hearth_testing::workload::Workload;
use hearth_testing::{Cluster, Options, seed};
use rand::RngExt;

const ROUNDS_DEFAULT: usize = 8;
const WRITES_TIMEOUT: Duration = Duration::from_secs(60);

fn rounds() -> Result<usize> {
    match std::env::var("HEARTH_CRASH_ROUNDS") {
        Ok(rounds) => rounds.parse().context("HEARTH_CRASH_ROUNDS"),
        Err(_) => Ok(ROUNDS_DEFAULT),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn random_kills_cause_no_data_loss_or_divergence() {
    // Use small limits, so that checkpoints, purges and snapshots happen within a round.
    let flags = [
        "--storage-checkpoint-commands=200",
        "--raft-log-keep-bytes=16KiB",
    ];
    let options = Options {
        flags: flags.map(String::from).to_vec(),
        ..Options::default()
    };
    let mut cluster = Cluster::start(options).await.unwrap();
    let clients = cluster.clients();
    let mut random = seed::rng(0);
    let mut write_histories = Vec::new();
    for round in 1..=rounds().unwrap() {
        let writes = Workload::start(&clients, 2, &format!("r{round}"));
        writes
            .wait_acknowledged(&[0, 1, 2], random.random_range(1..60), WRITES_TIMEOUT)
            .await
            .unwrap();
        let leader = cluster.leader().await.unwrap();
        let victim = match random.random_range(0..3) {
            0 => {
                cluster.kill(leader).unwrap();
                "the leader"
            }
            1 => {
                cluster
                    .kill((leader + random.random_range(1..3)) % 3)
                    .unwrap();
                "a follower"
            }
            _ => {
                cluster.kill_all().unwrap();
                "all nodes"
            }
        };
        let write_history = writes.stop().await.unwrap();
        cluster.restart_all().await.unwrap();
        let (index, hash) = cluster.wait_replicas_equal().await.unwrap();
        let acknowledged = write_history.count(Outcome::Acknowledged);
        println!(
            "round {round}: killed {victim}, {acknowledged} acknowledged; all nodes at index \
             {index}, hash {hash}"
        );
        write_history
            .verify(&clients[random.random_range(0..3)])
            .await
            .unwrap();
        write_histories.push(write_history);
    }
    for write_history in &write_histories {
        write_history.verify(&clients[0]).await.unwrap();
    }
}
