//! A peer outage produces exactly two log lines: one when the peer is lost, and one when it
//! recovers.

use anyhow::{Result, ensure};
use hearthdb_testkit::workload::Workload;
use hearthdb_testkit::{Cluster, Options, wait};

use crate::fixture::{WAIT_TIMEOUT, other_nodes, retry, start_cluster};

/// Number of writes per surviving node after the loss is logged. They take a few seconds, during
/// which nothing else may be logged.
const MORE_WRITES: u64 = 1500;

#[derive(Clone, Copy, Debug)]
enum Outage {
    Killed,
    Paused,
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_logs_peer_loss_and_recovery_once_each() {
    // Suppress slow request warnings, which a busy machine could trigger.
    let mut cluster = start_cluster(Options::default().flags(["--log-slow-request=1h"])).await;
    for outage in [Outage::Killed, Outage::Paused] {
        // Retry, because a one-second machine stall causes an election and additional log lines.
        retry(async |round| check_outage_logging(&mut cluster, outage, round).await).await;
    }
}

/// Takes a follower down while the others write, then restores it. The leader must log one line for
/// each event.
async fn check_outage_logging(cluster: &mut Cluster, outage: Outage, round: usize) -> Result<()> {
    let leader = cluster.leader().await?;
    cluster.wait_converged().await?;
    let [node, other] = other_nodes(leader);
    let clients = [leader, other].map(|node| cluster.client(node));
    let log = PeerLog::starting_now(cluster, leader, node)?;
    match outage {
        Outage::Killed => cluster.kill(node)?,
        Outage::Paused => cluster.pause(node)?,
    }
    let writes = Workload::start(&clients, 4, &format!("{outage:?}-{round}"));
    let lost = async {
        log.wait_for("a peer is unreachable").await?;
        writes.wait_acknowledged(&[0, 1], MORE_WRITES).await?;
        log.lines()
    };
    let lost = lost.await;
    // Clean up regardless of the result, so that the next round starts with three nodes and no
    // running writers.
    match outage {
        Outage::Killed => cluster.restart(node).await?,
        Outage::Paused => cluster.resume(node)?,
    }
    let recovered = log.wait_for("a peer is reachable again").await;
    cluster.wait_ready().await?;
    writes.stop().await?;
    cluster.wait_converged().await?;
    let (lost, ()) = (lost?, recovered?);
    ensure!(lost.len() == 1, "{outage:?}:\n{}", lost.join("\n"));
    let lines = log.lines()?;
    ensure!(lines.len() == 2, "{outage:?}:\n{}", lines.join("\n"));
    ensure!(cluster.leader().await? == leader, "{outage:?}: the leader changed");
    Ok(())
}

/// The lines that a node has logged about a peer since a given point.
struct PeerLog {
    path: std::path::PathBuf,
    skipped_lines: usize,
    peer: String,
}

impl PeerLog {
    fn starting_now(cluster: &Cluster, node: usize, peer: usize) -> Result<Self> {
        let path = cluster.node(node).log.clone();
        let skipped = std::fs::read_to_string(&path)?.lines().count();
        Ok(Self { path, skipped_lines: skipped, peer: cluster.node(peer).peer.to_string() })
    }

    /// Returns all warnings, and all lines that mention the peer.
    fn lines(&self) -> Result<Vec<String>> {
        let text = std::fs::read_to_string(&self.path)?;
        let is_relevant = |line: &&str| line.contains(" WARN ") || line.contains(&self.peer);
        Ok(text.lines().skip(self.skipped_lines).filter(is_relevant).map(str::to_owned).collect())
    }

    async fn wait_for(&self, text: &str) -> Result<()> {
        wait::until(WAIT_TIMEOUT, text, async || {
            let lines = self.lines()?;
            ensure!(lines.iter().any(|line| line.contains(text)), lines.join("\n"));
            Ok(())
        })
        .await
    }
}
