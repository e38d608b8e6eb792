//! Injects faults in chosen phases of a cluster's lifecycle and verifies that no data is lost.
//!
//! A [`Trial`] runs one cluster from its first start, with each node's data on a
//! [`crate::power_loss::Disk`]. After each [`Injection`], every node must restart without manual
//! repair, every write acknowledged since the first start must be present on every node, all nodes
//! must have the same state, and their retained history must be exact.

use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use clap::ValueEnum;
use rand::RngExt;
use rand::rngs::StdRng;
use rustix::process::Signal;

use crate::data_files::{VALUE_FILE_PREFIX, damage_values};
use crate::http::{Client, Outcome};
use crate::ledger::Customers;
use crate::overwrites::Overwrites;
use crate::power_loss::Disk;
use crate::power_loss::rules::Loss;
use crate::power_loss::trigger::Trigger;
use crate::workload::{Workload, WriteHistory, WriteMix};
use crate::{Cluster, Options, wait};

/// The number of orders that precede a fault, if the cluster runs [`crate::ledger`].
const ORDERS_MIN: usize = 20;
/// Maximum number of injections per trial. Each round of writes uses a different letter as its key
/// prefix.
pub const INJECTIONS_MAX: usize = 20;
/// Flags that make a cluster write checkpoints, compact its history, collect garbage and purge its
/// log constantly, so that faults can interrupt these operations.
pub const FREQUENT_CHECKPOINT_FLAGS: [&str; 4] = [
    "--storage-checkpoint-commands=100",
    "--storage-checkpoint-interval=1s",
    "--raft-log-keep-bytes=0",
    "--history-bytes-max=4MiB",
];

/// Makes a node unload its state before it loads another, as a large one does.
pub const ONE_STATE_FLAG: &str = "--storage-second-state-bytes-max=0";

/// Times within which a change is usually in a checkpoint, and a repair has usually begun.
const CHECKPOINT_WAIT: Duration = Duration::from_millis(500);
const REPAIR_WAIT: Duration = Duration::from_secs(3);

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
    /// Under load, while a node syncs the value files, journal or manifest of a checkpoint.
    Checkpoint,
    /// Under load, while a node replaces value files whose history has been compacted.
    Collection,
    /// Under load, while a node merges its journals into a new base.
    Compaction,
    /// Under load, while a lagging node receives or installs a snapshot.
    Snapshot,
    /// Under load, while a node replaces its damaged history. A second node is killed at that moment.
    Repair,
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
    /// The node that is in the chosen phase, or else a random node.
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
        let Self { phase, fault, target } = self;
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
    write_history: WriteHistory,
    rounds: usize,
    overwrites: Overwrites,
    interrupted_step: Option<String>,
    rng: StdRng,
}

impl Trial {
    /// Prepares a cluster without starting it. `random` determines the exact timing of faults and
    /// which data survives a power loss.
    ///
    /// # Errors
    /// The server cannot be built, or the disks cannot be mounted.
    pub fn new(options: Options, random: StdRng) -> Result<Self> {
        let mut cluster = Cluster::prepare(options)?;
        cluster.forbids_corruption = true;
        let clients = cluster.clients();
        Ok(Self {
            cluster,
            overwrites: Overwrites::new(&clients),
            interrupted_step: None,
            clients,
            write_history: WriteHistory::default(),
            rounds: 0,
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
            self.rounds < INJECTIONS_MAX,
            "a trial supports at most {INJECTIONS_MAX} injections"
        );
        let acknowledged_before = self.write_history.count(Outcome::Acknowledged);
        if injection.phase != Phase::Bootstrap {
            self.cluster.restart_all().await?;
        }
        let name = char::from(b'a' + u8::try_from(self.rounds)?).to_string();
        self.rounds += 1;
        // Large values would have the damage compacted before it is repaired.
        let mix = if injection.phase == Phase::Repair { WriteMix::Small } else { WriteMix::Varied };
        let writes = Workload::start_with_mix(mix, &self.clients, WRITERS_PER_NODE, &name);
        if injection.phase != Phase::Repair {
            self.overwrites.start();
        }
        let has_orders = injection.phase != Phase::Idle;
        let customers = has_orders.then(|| Customers::start(&self.cluster, &name)).flatten();
        if let Some(customers) = &customers
            && injection.phase != Phase::Bootstrap
        {
            customers.wait_acknowledged(ORDERS_MIN).await?;
        }
        self.interrupted_step = None;
        let reached = self.reach_phase(injection, writes).await;
        let (writes, target_node) = reached.with_context(|| format!("reach {injection}"))?;
        self.apply_fault(injection, target_node)?;
        if let (Phase::Repair, FaultTarget::One, Some(writes)) =
            (injection.phase, injection.target, &writes)
        {
            let [second, third] = [1, 2].map(|step| (target_node + step) % self.clients.len());
            self.cluster.kill(second)?;
            self.cluster.restart(target_node).await.context("restart the repairing node")?;
            let served = writes.wait_acknowledged(&[target_node, third], 3).await;
            served.context("write without the second node")?;
        }

        self.cluster.restart_all().await.context("restart the cluster")?;
        if let Some(writes) = writes {
            writes.wait_acknowledged(&[0, 1, 2], 3).await.context("write after the restart")?;
            self.write_history.merge(writes.stop().await?);
        }
        self.overwrites.stop().await?;
        if let Some(customers) = customers {
            customers.finish(&self.cluster).await?;
        }
        self.check().await?;
        Ok(self.write_history.count(Outcome::Acknowledged) - acknowledged_before)
    }

    /// Returns the step that the last fault interrupted, if its phase is one of the storage
    /// operations. See [`Disk::take_interrupted_step`].
    pub fn interrupted_step(&self) -> Option<&str> {
        self.interrupted_step.as_deref()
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
        if injection.phase != Phase::Bootstrap {
            writes.wait_acknowledged(&[0, 1, 2], min_writes).await?;
        }
        match injection.phase {
            Phase::Bootstrap => {
                (0..self.clients.len()).try_for_each(|i| self.cluster.spawn(i))?;
                self.sleep_random(0..2000).await;
            }
            Phase::Load => self.sleep_random(0..100).await,
            Phase::Checkpoint | Phase::Collection | Phase::Compaction | Phase::Repair => {
                self.stall_in_phase(node, injection.phase).await?;
            }
            Phase::Snapshot => {
                self.cluster.kill(node)?;
                self.wait_logs_purged_past(node).await?;
                self.stall_in_phase(node, injection.phase).await?;
            }
            Phase::Idle => {
                self.write_history.merge(writes.stop().await?);
                self.overwrites.stop().await?;
                self.sleep_random(1000..7000).await;
                return Ok((None, node));
            }
            Phase::Start => {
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
        if let Fault::Power(loss) = injection.fault {
            return self.cluster.lose_power(&nodes, loss, &mut self.rng);
        }
        for i in &nodes {
            self.cluster.signal(*i, Signal::KILL)?;
        }
        // A process cannot exit while it waits for a stalled disk.
        self.disk(node)?.resume();
        nodes.iter().try_for_each(|i| self.cluster.kill(*i))
    }

    async fn check(&mut self) -> Result<()> {
        self.write_history.verify_on_all(&mut self.cluster).await?;
        for node in self.cluster.nodes() {
            let verified = self.overwrites.verify(&node.client).await;
            verified.with_context(|| format!("read the history from {}", node.name))?;
        }
        Ok(())
    }

    /// Waits until the other nodes have purged log entries that `stopped_node` is missing.
    async fn wait_logs_purged_past(&self, stopped_node: usize) -> Result<()> {
        let others = Vec::from_iter((0..self.clients.len()).filter(|i| *i != stopped_node));
        let mut last_index = 0;
        for client in others.iter().map(|i| &self.clients[*i]) {
            last_index = last_index.max(client.metric("hearth_raft_last_log_index").await?);
        }
        self.cluster.wait_purged_past(&others, last_index).await
    }

    fn disk(&self, node: usize) -> Result<&Disk> {
        self.cluster.node(node).simulated_disk()
    }

    /// Stalls the disk of `node` at a random step of `phase`. Starts the node if it is stopped.
    async fn stall_in_phase(&mut self, node: usize, phase: Phase) -> Result<()> {
        // The step counts reach slightly beyond the end of each operation.
        let (thread, first_file, steps) = match phase {
            Phase::Collection => ("collect", VALUE_FILE_PREFIX, 7),
            Phase::Compaction => ("compaction", "", 12),
            Phase::Snapshot => ("", ".part", 40),
            Phase::Repair => ("repair", "", 16),
            _ => ("checkpoint", "", 8),
        };
        let trigger = Trigger { thread, first_file, steps: self.rng.random_range(0..steps) };
        self.disk(node)?.set_trigger(Some(trigger));
        if !self.cluster.node(node).is_started() {
            self.cluster.spawn(node)?;
        }
        let disk = self.disk(node)?;
        let step = wait::until(WAIT_TIMEOUT, "the disk stalls", async || {
            disk.take_interrupted_step().ok_or_else(|| format!("{trigger:?} has not fired"))
        });
        let step = tokio::select! {
            step = step => step,
            never = self.damage_history(node), if phase == Phase::Repair => never,
        };
        disk.set_trigger(None);
        self.interrupted_step = Some(step?);
        Ok(())
    }

    /// Damages changes on `node` and has it read them, until one is found before it is compacted.
    async fn damage_history(&self, node: usize) -> ! {
        let (client, data_dir) = (&self.clients[node], &self.cluster.node(node).data_dir);
        let key = format!("damaged-{}", self.rounds);
        let attempt = async || {
            let marker = format!("marker-{:016x}", rand::random::<u64>());
            for value in [marker.clone(), String::new()] {
                client.request_ok(&format!("PUT /v1/kv/{key}"), value).await?;
            }
            // A file is complete once the checkpoint after its last change has been written.
            tokio::time::sleep(CHECKPOINT_WAIT).await;
            let directory = data_dir.clone();
            // The thread stays blocked if the disk stalls meanwhile.
            tokio::task::spawn_blocking(move || damage_values(&directory, &marker)).await??;
            client.get(&format!("v1/changes?prefix={key}")).await
        };
        loop {
            // A node refuses requests while it repairs earlier damage.
            let pause = if attempt().await.is_ok() { REPAIR_WAIT } else { CHECKPOINT_WAIT };
            tokio::time::sleep(pause).await;
        }
    }

    /// Sleeps for a random duration to vary the timing of the fault, since the worst case is
    /// unknown.
    async fn sleep_random(&mut self, range_ms: std::ops::Range<u64>) {
        tokio::time::sleep(Duration::from_millis(self.rng.random_range(range_ms))).await;
    }
}
