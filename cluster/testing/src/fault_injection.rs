//! Injects faults in chosen phases of a cluster's lifecycle and verifies that no data is lost.
//!
//! A [`Trial`] runs one cluster from its first start, with each node's data on a
//! [`crate::power_loss::Disk`]. After each [`Injection`], every node must restart without manual
//! repair, every write acknowledged since the first start must be present on every node, and all
//! nodes must have the same state.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};
use std::{fmt, fs, io};

use anyhow::{Context, Result, ensure};
use clap::ValueEnum;
use rand::RngExt;
use rand::rngs::StdRng;

use crate::http::{Client, Outcome};
use crate::power_loss::rules::Loss;
use crate::workload::{Ledger, Workload, WriteMix};
use crate::{Cluster, Options, wait};

/// Maximum number of injections per trial. Each round of writes uses a different letter as its key
/// prefix.
pub const INJECTIONS_MAX: usize = 20;
/// Flags that make a cluster write checkpoints and purge its log constantly, so that faults are
/// likely to interrupt these operations.
pub const FREQUENT_CHECKPOINT_FLAGS: [&str; 3] = [
    "--storage-checkpoint-entries=100",
    "--storage-checkpoint-interval=1s",
    "--raft-log-keep-entries=20",
];

const WRITERS_PER_NODE: usize = 2;
/// Timeout for each wait, long enough for a busy machine.
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// The activity that a fault interrupts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum Phase {
    /// During cluster bootstrap.
    Bootstrap,
    /// While clients write through every node.
    Load,
    /// Under load, just after a node starts writing a checkpoint.
    Checkpoint,
    /// Under load, while a lagging node receives or installs a snapshot.
    Snapshot,
    /// While idle, a few seconds after the last write.
    Idle,
    /// While nodes restart after a previous fault.
    Start,
}

/// The kind of fault to inject.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// `kill -9`. Written data stays in the page cache and may or may not become durable later.
    Kill,
    /// A power loss.
    Power(Loss),
}

/// The nodes that a fault affects.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum FaultTarget {
    /// All nodes at once.
    All,
    /// The node that is writing a checkpoint or receiving a snapshot, otherwise a random node.
    One,
}

/// A fault, with its timing and target.
#[derive(Clone, Copy, Debug)]
pub struct Injection {
    /// The activity to interrupt.
    pub phase: Phase,
    /// The kind of fault.
    pub fault: Fault,
    /// The affected nodes.
    pub target: FaultTarget,
}

impl fmt::Display for Injection {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            phase,
            fault,
            target,
        } = self;
        write!(out, "{phase:?}, {fault}, {target:?}")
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

/// A cluster under test, with a record of every write that it has acknowledged.
#[derive(Debug)]
pub struct Trial {
    cluster: Cluster,
    clients: Vec<Client>,
    ledgers: Vec<Ledger>,
    rng: StdRng,
}

impl Trial {
    /// Prepares a cluster without starting it. `random` determines the exact timing of faults and
    /// which data survives a power loss.
    ///
    /// # Errors
    /// The server cannot be built, or the disks cannot be mounted.
    pub fn new(options: Options, random: StdRng) -> Result<Self> {
        let cluster = Cluster::prepare(options)?;
        let clients = cluster
            .nodes()
            .iter()
            .map(|node| node.client.clone())
            .collect();
        Ok(Self {
            cluster,
            clients,
            ledgers: Vec::new(),
            rng: random,
        })
    }

    /// Drives the cluster to the given phase, injects the fault, restarts the cluster and verifies
    /// its state. Stopped nodes are started first. Returns the number of writes acknowledged during
    /// the call.
    ///
    /// # Errors
    /// A node fails to start, a write is lost, the states differ, or the phase is not reached.
    pub async fn inject(&mut self, injection: Injection) -> Result<usize> {
        ensure!(
            self.ledgers.len() < INJECTIONS_MAX,
            "a trial supports at most {INJECTIONS_MAX} injections"
        );
        let round = self.ledgers.len();
        if injection.phase != Phase::Bootstrap {
            self.cluster.restart_all().await?;
        }
        let name = char::from(b'a' + u8::try_from(round)?).to_string();
        let writes =
            Workload::start_with_mix(WriteMix::Varied, &self.clients, WRITERS_PER_NODE, &name);
        let reached = self.reach_phase(injection, writes).await;
        let (writes, target_node) = reached.with_context(|| format!("reach {injection}"))?;
        self.apply_fault(injection, target_node)?;

        self.cluster
            .restart_all()
            .await
            .context("restart the cluster")?;
        let writes = match writes {
            Some(writes) => {
                writes
                    .wait_acknowledged(&[0, 1, 2], 3, WAIT_TIMEOUT)
                    .await
                    .context("write after the restart")?;
                writes.stop().await?
            }
            None => Ledger::default(),
        };
        self.ledgers.push(writes);
        self.check().await?;
        Ok(self.ledgers[round..]
            .iter()
            .map(|ledger| ledger.count(Outcome::Acknowledged))
            .sum())
    }

    /// Preserves the logs and each node's disk contents after its last power loss. Returns the
    /// directory that contains them.
    ///
    /// # Errors
    /// The disk contents cannot be saved.
    pub fn preserve_data_dir(&mut self) -> Result<PathBuf> {
        let directory = self.cluster.preserve_data_dir().to_owned();
        for node in self.cluster.nodes() {
            if let Some(disk) = &node.disk {
                disk.save_crash_image(&directory.join(format!("{}-left", node.name)))?;
            }
        }
        Ok(directory)
    }

    /// Waits for the injection's phase. Returns the workload, if it is still running, and the
    /// target node.
    async fn reach_phase(
        &mut self,
        injection: Injection,
        writes: Workload,
    ) -> Result<(Option<Workload>, usize)> {
        let node = self.rng.random_range(0..self.clients.len());
        let min_writes = self.rng.random_range(1..30);
        match injection.phase {
            Phase::Bootstrap => {
                (0..self.clients.len()).try_for_each(|i| self.cluster.spawn(i))?;
                self.sleep_random(0..2000).await;
            }
            Phase::Load => {
                writes
                    .wait_acknowledged(&[0, 1, 2], min_writes, WAIT_TIMEOUT)
                    .await?;
                self.sleep_random(0..100).await;
            }
            Phase::Checkpoint => {
                writes
                    .wait_acknowledged(&[0, 1, 2], min_writes, WAIT_TIMEOUT)
                    .await?;
                wait_state_dir_modified(&self.state_dir(node)).await?;
                self.sleep_random(0..50).await;
            }
            Phase::Snapshot => {
                writes
                    .wait_acknowledged(&[0, 1, 2], min_writes, WAIT_TIMEOUT)
                    .await?;
                self.cluster.kill(node)?;
                self.wait_logs_purged_past(node).await?;
                self.cluster.spawn(node)?;
                wait_state_dir_modified(&self.state_dir(node)).await?;
                self.sleep_random(0..300).await;
            }
            Phase::Idle => {
                writes
                    .wait_acknowledged(&[0, 1, 2], min_writes, WAIT_TIMEOUT)
                    .await?;
                self.ledgers.push(writes.stop().await?);
                self.sleep_random(1000..7000).await;
                return Ok((None, node));
            }
            Phase::Start => {
                writes
                    .wait_acknowledged(&[0, 1, 2], min_writes, WAIT_TIMEOUT)
                    .await?;
                self.apply_fault(injection, node)?;
                for i in (0..self.clients.len())
                    .filter(|i| !self.cluster.node(*i).is_started())
                    .collect::<Vec<_>>()
                {
                    self.cluster.spawn(i)?;
                }
                self.sleep_random(0..1500).await;
            }
        }
        Ok((Some(writes), node))
    }

    fn apply_fault(&mut self, injection: Injection, node: usize) -> Result<()> {
        let nodes = match injection.target {
            FaultTarget::All => (0..self.clients.len()).collect(),
            FaultTarget::One => vec![node],
        };
        match (injection.fault, injection.target) {
            (Fault::Power(loss), _) => self.cluster.lose_power(&nodes, loss, &mut self.rng),
            (Fault::Kill, FaultTarget::All) => self.cluster.kill_all(),
            (Fault::Kill, FaultTarget::One) => self.cluster.kill(node),
        }
    }

    async fn check(&mut self) -> Result<()> {
        self.cluster.wait_replicas_equal().await?;
        for (client, node) in self.clients.iter().zip(self.cluster.nodes()) {
            for ledger in &self.ledgers {
                ledger
                    .verify(client)
                    .await
                    .with_context(|| format!("read from {}", node.name))?;
            }
        }
        Ok(())
    }

    /// Waits until the other nodes have purged log entries that `stopped_node` is missing.
    async fn wait_logs_purged_past(&self, stopped_node: usize) -> Result<()> {
        let others = || {
            self.clients
                .iter()
                .enumerate()
                .filter(|(i, _)| *i != stopped_node)
                .map(|(_, client)| client)
        };
        let mut last_index = 0;
        for client in others() {
            last_index = last_index.max(client.metric("hearth_raft_last_log_index").await?);
        }
        wait::until(
            WAIT_TIMEOUT,
            "the logs are purged past the stopped node's last entry",
            async || {
                for client in others() {
                    match client.metric("hearth_raft_purged_index").await {
                        Ok(purged) if purged > last_index => {}
                        other => return Err(format!("{other:?}, expected more than {last_index}")),
                    }
                }
                Ok(())
            },
        )
        .await
    }

    fn state_dir(&self, node: usize) -> PathBuf {
        self.cluster.node(node).data_dir.join("state")
    }

    /// Sleeps for a random duration to vary the timing of the fault, since the worst case is
    /// unknown.
    async fn sleep_random(&mut self, range_ms: std::ops::Range<u64>) {
        tokio::time::sleep(Duration::from_millis(self.rng.random_range(range_ms))).await;
    }
}

/// Waits until a file under `state_dir` changes.
async fn wait_state_dir_modified(state_dir: &Path) -> Result<()> {
    let before = list_files(state_dir)?;
    wait::until(
        WAIT_TIMEOUT,
        "the on-disk state changes",
        async || match list_files(state_dir) {
            Ok(now) if now != before => Ok(()),
            Ok(_) => Err(format!("{before:?}")),
            Err(error) => Err(error.to_string()),
        },
    )
    .await
}

/// Lists the files under `directory` recursively, with their sizes and modification times.
fn list_files(directory: &Path) -> io::Result<BTreeMap<PathBuf, (u64, SystemTime)>> {
    let mut files = BTreeMap::new();
    let mut directories = vec![directory.to_owned()];
    while let Some(directory) = directories.pop() {
        let entries = match fs::read_dir(&directory) {
            // The directory may be removed concurrently.
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            entries => entries?,
        };
        for entry in entries {
            let path = entry?.path();
            match fs::metadata(&path) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => return Err(error),
                Ok(metadata) if metadata.is_dir() => directories.push(path),
                Ok(metadata) => _ = files.insert(path, (metadata.len(), metadata.modified()?)),
            }
        }
    }
    Ok(files)
}
