//! Faults at chosen moments of a cluster's life, and the proof that they lost nothing.
//!
//! One [`Trial`] is one cluster, from its first start on, with each node's data on a [`crate::power_loss::Disk`]. After
//! each [`Injection`] every node has to start by itself, every acknowledged write since the first start has to be there on
//! every node, and the nodes' states have to be equal.

use std::collections::BTreeMap;
use std::fmt;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result, ensure};
use clap::ValueEnum;
use rand::RngExt;
use rand::rngs::StdRng;

use crate::http::{Client, Outcome};
use crate::power_loss::rules::Loss;
use crate::workload::{Ledger, Workload, Writes};
use crate::{Cluster, Options, wait};

/// Injections in one trial: each round of writes begins with another letter.
pub const INJECTIONS_MAX: usize = 20;
/// Flags with which a cluster writes checkpoints and purges its log all the time: otherwise few moments would hit one.
pub const BUSY_CHECKPOINTS: [&str; 3] =
    ["--storage-checkpoint-entries=100", "--storage-checkpoint-interval=1s", "--raft-log-keep-entries=20"];

const WRITERS_PER_NODE: usize = 2;
/// How long anything that is waited for may take on a busy machine.
const BOUND: Duration = Duration::from_secs(60);

/// What is going on when the fault comes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum Moment {
    /// During cluster bootstrap.
    Founding,
    /// While clients write through every node.
    Load,
    /// Under load, just after a node starts writing a checkpoint.
    Checkpoint,
    /// Under load, while a lagging node receives or installs a snapshot.
    Snapshot,
    /// While idle, a few seconds after the last write.
    Rest,
    /// While nodes restart after a previous fault.
    Start,
}

/// What happens to the nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// `kill -9`: what was written stays in the page cache, and is durable later or never.
    Kill,
    /// A power loss.
    Power(Loss),
}

/// Which nodes have the fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Target {
    /// All nodes at once.
    All,
    /// The node that is writing a checkpoint or receiving a snapshot, otherwise a random node.
    One,
}

/// A fault at a moment.
#[derive(Clone, Copy, Debug)]
pub struct Injection {
    /// When.
    pub moment: Moment,
    /// What.
    pub fault: Fault,
    /// Where.
    pub target: Target,
}

impl fmt::Display for Injection {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { moment, fault, target } = self;
        write!(out, "{moment:?}, {fault}, {target:?}")
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Fault::Kill => out.pad("kill"),
            Fault::Power(loss) => loss.fmt(out),
        }
    }
}

/// A cluster, and all that it ever acknowledged.
#[derive(Debug)]
pub struct Trial {
    cluster: Cluster,
    clients: Vec<Client>,
    ledgers: Vec<Ledger>,
    random: StdRng,
}

impl Trial {
    /// A cluster that was never started. `random` decides the exact moments, and what a power loss leaves.
    ///
    /// # Errors
    /// When the server cannot be built, or the disks cannot be mounted.
    pub fn new(options: Options, random: StdRng) -> Result<Self> {
        let cluster = Cluster::prepare(options)?;
        let clients = cluster.nodes().iter().map(|node| node.client.clone()).collect();
        Ok(Self { cluster, clients, ledgers: Vec::new(), random })
    }

    /// Has the cluster come to the moment, injects the fault, starts it again, and checks everything. Gives the number of
    /// writes that were acknowledged meanwhile. Nodes that do not run are started before.
    ///
    /// # Errors
    /// When a node does not start, a write is lost, the states differ, or the moment does not come.
    pub async fn inject(&mut self, injection: Injection) -> Result<usize> {
        ensure!(
            self.ledgers.len() < INJECTIONS_MAX,
            "{INJECTIONS_MAX} injections are enough for one cluster"
        );
        let round = self.ledgers.len();
        if injection.moment != Moment::Founding {
            self.cluster.restart_all().await?;
        }
        let name = char::from(b'a' + u8::try_from(round)?).to_string();
        let writes = Workload::start_with(Writes::Varied, &self.clients, WRITERS_PER_NODE, &name);
        let reached = self.reach(injection, writes).await;
        let (writes, busy) = reached.with_context(|| format!("reach {injection}"))?;
        self.hit(injection, busy)?;

        self.cluster.restart_all().await.context("start again")?;
        let writes = match writes {
            Some(writes) => {
                writes.wait_acknowledged(&[0, 1, 2], 3, BOUND).await.context("writes after the start")?;
                writes.stop().await?
            }
            None => Ledger::default(),
        };
        self.ledgers.push(writes);
        self.check().await?;
        Ok(self.ledgers[round..].iter().map(|ledger| ledger.count(Outcome::Acknowledged)).sum())
    }

    /// Keeps the logs, and what the last power loss of each node left, and gives the directory that holds them.
    ///
    /// # Errors
    /// When that cannot be written.
    pub fn keep(&mut self) -> Result<PathBuf> {
        let directory = self.cluster.keep().to_owned();
        for node in self.cluster.nodes() {
            if let Some(disk) = &node.disk {
                disk.save(&directory.join(format!("{}-left", node.name)))?;
            }
        }
        Ok(directory)
    }

    /// Waits for the moment. Gives the writers, unless it is one without, and the node that the moment is about.
    async fn reach(&mut self, injection: Injection, writes: Workload) -> Result<(Option<Workload>, usize)> {
        let node = self.random.random_range(0..self.clients.len());
        let written = self.random.random_range(1..30);
        match injection.moment {
            Moment::Founding => {
                (0..self.clients.len()).try_for_each(|i| self.cluster.spawn(i))?;
                self.sleep(0..2000).await;
            }
            Moment::Load => {
                writes.wait_acknowledged(&[0, 1, 2], written, BOUND).await?;
                self.sleep(0..100).await;
            }
            Moment::Checkpoint => {
                writes.wait_acknowledged(&[0, 1, 2], written, BOUND).await?;
                wait_state_changes(&self.state_dir(node)).await?;
                self.sleep(0..50).await;
            }
            Moment::Snapshot => {
                writes.wait_acknowledged(&[0, 1, 2], written, BOUND).await?;
                self.cluster.kill(node)?;
                self.wait_purged_without(node).await?;
                self.cluster.spawn(node)?;
                wait_state_changes(&self.state_dir(node)).await?;
                self.sleep(0..300).await;
            }
            Moment::Rest => {
                writes.wait_acknowledged(&[0, 1, 2], written, BOUND).await?;
                self.ledgers.push(writes.stop().await?);
                self.sleep(1000..7000).await;
                return Ok((None, node));
            }
            Moment::Start => {
                writes.wait_acknowledged(&[0, 1, 2], written, BOUND).await?;
                self.hit(injection, node)?;
                for i in (0..self.clients.len())
                    .filter(|i| !self.cluster.node(*i).is_started())
                    .collect::<Vec<_>>()
                {
                    self.cluster.spawn(i)?;
                }
                self.sleep(0..1500).await;
            }
        }
        Ok((Some(writes), node))
    }

    fn hit(&mut self, injection: Injection, node: usize) -> Result<()> {
        let nodes = match injection.target {
            Target::All => (0..self.clients.len()).collect(),
            Target::One => vec![node],
        };
        match (injection.fault, injection.target) {
            (Fault::Power(loss), _) => self.cluster.lose_power(&nodes, loss, &mut self.random),
            (Fault::Kill, Target::All) => self.cluster.kill_all(),
            (Fault::Kill, Target::One) => self.cluster.kill(node),
        }
    }

    async fn check(&mut self) -> Result<()> {
        self.cluster.wait_equal().await?;
        for (client, node) in self.clients.iter().zip(self.cluster.nodes()) {
            for ledger in &self.ledgers {
                ledger.check(client).await.with_context(|| format!("read from {}", node.name))?;
            }
        }
        Ok(())
    }

    /// Waits until the logs of the others no longer hold what `away` may lack.
    async fn wait_purged_without(&self, away: usize) -> Result<()> {
        let others = || self.clients.iter().enumerate().filter(|(i, _)| *i != away).map(|(_, client)| client);
        let mut last = 0;
        for client in others() {
            last = last.max(client.metric("hearth_raft_last_log_index").await?);
        }
        wait::until(BOUND, "the logs purged past what a dead node has", async || {
            for client in others() {
                match client.metric("hearth_raft_purged_index").await {
                    Ok(purged) if purged > last => {}
                    other => return Err(format!("{other:?}, wanted more than {last}")),
                }
            }
            Ok(())
        })
        .await
    }

    fn state_dir(&self, node: usize) -> PathBuf {
        self.cluster.node(node).data_dir.join("state")
    }

    /// To the exact moment, which nobody can know to be the worst one.
    async fn sleep(&mut self, range_ms: std::ops::Range<u64>) {
        tokio::time::sleep(Duration::from_millis(self.random.random_range(range_ms))).await;
    }
}

/// Waits until something is written below `state_dir`.
async fn wait_state_changes(state_dir: &Path) -> Result<()> {
    let before = files(state_dir)?;
    wait::until(BOUND, "the state at rest changes", async || match files(state_dir) {
        Ok(now) if now != before => Ok(()),
        Ok(_) => Err(format!("{before:?}")),
        Err(error) => Err(error.to_string()),
    })
    .await
}

/// The files below `directory`, with length and time of the last change.
fn files(directory: &Path) -> io::Result<BTreeMap<PathBuf, (u64, SystemTime)>> {
    let mut files = BTreeMap::new();
    let mut directories = vec![directory.to_owned()];
    while let Some(directory) = directories.pop() {
        let entries = match fs::read_dir(&directory) {
            // It may be removed meanwhile.
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            entries => entries?,
        };
        for entry in entries {
            let path = entry?.path();
            match fs::metadata(&path) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => return Err(error),
                Ok(found) if found.is_dir() => directories.push(path),
                Ok(found) => _ = files.insert(path, (found.len(), found.modified()?)),
            }
        }
    }
    Ok(files)
}
