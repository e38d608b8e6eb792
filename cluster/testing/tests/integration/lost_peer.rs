//! What the person on call reads when a node goes away: a line when it is lost, and a line when it is back.

use std::time::Duration;

use anyhow::{Result, ensure};
use hearth_testing::workload::Workload;
use hearth_testing::{Cluster, Options, wait};

const BOUND: Duration = Duration::from_secs(60);
/// Writes at each node that stays, after the line: a few seconds in which nothing else may be said.
const MORE_WRITES: u64 = 1500;

#[derive(Clone, Copy, Debug)]
enum Away {
    Killed,
    Hangs,
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_leader_says_once_that_a_node_is_lost_and_once_that_it_is_back() {
    // A busy machine may take long for a request, and that is a warning too.
    let flags = vec!["--log-slow-request=1h".to_owned()];
    let mut cluster = Cluster::start(Options { flags, ..Options::default() }).await.unwrap();
    for away in [Away::Killed, Away::Hangs] {
        // When the machine stands still for a second, another node leads, and the log says more.
        wait::retry(wait::ROUNDS, async |round| lose_one(&mut cluster, away, round).await).await.unwrap();
    }
}

/// A node goes while the others write, and comes back: the leader's log has one line for each.
async fn lose_one(cluster: &mut Cluster, away: Away, round: usize) -> Result<()> {
    let leader = cluster.leader().await?;
    cluster.wait_converged().await?;
    let (node, other) = ((leader + 1) % 3, (leader + 2) % 3);
    let clients = [leader, other].map(|node| cluster.node(node).client.clone());
    let log = Log::from_here(cluster, leader, node)?;
    match away {
        Away::Killed => cluster.kill(node)?,
        Away::Hangs => cluster.pause(node)?,
    }
    let writes = Workload::start(&clients, 4, &format!("{away:?}-{round}"));
    let lost = async {
        log.wait_for("a peer is lost").await?;
        writes.wait_acknowledged(&[0, 1], MORE_WRITES, BOUND).await?;
        log.lines()
    };
    let lost = lost.await;
    // Whatever came of it: the next round begins with three nodes, and without these writes.
    match away {
        Away::Killed => cluster.restart(node).await?,
        Away::Hangs => cluster.resume(node)?,
    }
    let back = log.wait_for("a peer is back").await;
    cluster.wait_ready().await?;
    writes.stop().await?;
    cluster.wait_converged().await?;
    let (lost, ()) = (lost?, back?);
    ensure!(lost.len() == 1, "{away:?}:\n{}", lost.join("\n"));
    let lines = log.lines()?;
    println!("{away:?}:\n{}", lines.join("\n"));
    ensure!(lines.len() == 2, "{away:?}:\n{}", lines.join("\n"));
    ensure!(cluster.leader().await? == leader, "{away:?}: another node leads");
    Ok(())
}

/// What a node has logged of another one since a moment.
struct Log {
    path: std::path::PathBuf,
    skipped: usize,
    peer: String,
}

impl Log {
    fn from_here(cluster: &Cluster, node: usize, peer: usize) -> Result<Self> {
        let path = cluster.node(node).log.clone();
        let skipped = std::fs::read_to_string(&path)?.lines().count();
        Ok(Self { path, skipped, peer: cluster.node(peer).peer.to_string() })
    }

    /// All warnings, and whatever names the peer.
    fn lines(&self) -> Result<Vec<String>> {
        let text = std::fs::read_to_string(&self.path)?;
        let told = |line: &&str| line.contains(" WARN ") || line.contains(&self.peer);
        Ok(text.lines().skip(self.skipped).filter(told).map(str::to_owned).collect())
    }

    async fn wait_for(&self, text: &str) -> Result<()> {
        wait::until(BOUND, text, async || {
            let lines = self.lines().map_err(|error| format!("{error:#}"))?;
            if lines.iter().any(|line| line.contains(text)) { Ok(()) } else { Err(lines.join("\n")) }
        })
        .await
    }
}
