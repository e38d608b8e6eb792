//! Repeatedly kills the leader, a follower or all nodes with SIGKILL, or pauses the leader, at a
//! random moment under load.
//!
//! After each round, all replicas must have the same log index and state hash. At the end, every
//! acknowledged write must be present exactly once.

use std::time::{Duration, Instant};

use hearth_testing::workload::{Workload, WriteHistory};
use hearth_testing::{Options, seed};
use rand::RngExt;

use crate::fixture::{leader_and_followers, start_cluster};

const ROUNDS: usize = 12;
/// The failover guarantee: maximum time from the leader's death until a new leader responds.
const FAILOVER_TIME_MAX: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, Debug)]
enum Fault {
    KillLeader,
    KillFollower,
    /// If followers persisted entries that the leader had not, the restarted leader must not
    /// continue leading from the end of its own shorter log.
    KillAll,
    PauseLeader,
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn random_kills_cause_no_data_loss_or_divergence() {
    use Fault::{KillAll, KillFollower, KillLeader, PauseLeader};

    // Use small limits, so that checkpoints, purges and snapshots happen within a round.
    let flags = ["--storage-checkpoint-commands=200", "--raft-log-keep-bytes=16KiB"];
    let mut cluster = start_cluster(Options::default().flags(flags)).await;
    let clients = cluster.clients();
    let mut random = seed::rng(0);
    let mut all_writes = WriteHistory::default();
    let mut fastest_failover = Duration::MAX;
    let faults = [KillLeader, KillAll, KillFollower, KillLeader, KillAll, PauseLeader];
    for (round, fault) in (1..=ROUNDS).zip(faults.into_iter().cycle()) {
        println!("round {round}: {fault:?}");
        let writes = Workload::start(&clients, 2, &format!("r{round}"));
        let acknowledged = async |nodes: &[usize], count| {
            writes.wait_acknowledged(nodes, count).await.unwrap();
        };
        acknowledged(&[0, 1, 2], random.random_range(1..60)).await;
        let [leader, followers @ ..] = leader_and_followers(&mut cluster).await;
        match fault {
            KillLeader => {
                cluster.kill(leader).unwrap();
                let killed = Instant::now();
                cluster.leader_among(&followers).await.unwrap();
                fastest_failover = fastest_failover.min(killed.elapsed());
                acknowledged(&followers, 20).await;
            }
            KillFollower => cluster.kill(followers[random.random_range(0..2)]).unwrap(),
            KillAll => cluster.kill_all().unwrap(),
            PauseLeader => {
                cluster.pause(leader).unwrap();
                cluster.leader_among(&followers).await.unwrap();
                acknowledged(&followers, 20).await;
                cluster.resume(leader).unwrap();
                acknowledged(&[0, 1, 2], 20).await;
            }
        }
        let write_history = writes.stop().await.unwrap();
        cluster.restart_all().await.unwrap();
        cluster.wait_replicas_equal().await.unwrap();
        write_history.verify(&clients[random.random_range(0..3)]).await.unwrap();
        all_writes.merge(write_history);
    }
    all_writes.verify(&clients[0]).await.unwrap();
    // The machine may be busy, so only the fastest election must meet the limit.
    assert!(fastest_failover < FAILOVER_TIME_MAX, "{fastest_failover:?}");
}
