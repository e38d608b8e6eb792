//! A chaos test that injects overlapping faults of all kinds and verifies the cluster's consistency
//! guarantees.
//!
//! Each [`Nemesis::run_round`] runs the clients and the checker of `hearth check` against the same
//! cluster, while the faults of a [`FaultSet`] start and end on random nodes, several at a time.
//! All faults are then healed. Every node must become ready again, either on its own or after the
//! steps that an operator would take. All nodes must have the same state, and every response must
//! be correct, through both the HTTP and the etcd API. Additional clients contend for a lock and a
//! semaphore, which must never have too many holders. The clients in [`crate::misbehaving`] run
//! alongside them, and so do those of [`crate::ledger`] if the cluster runs that application.
//!
//! A fault that has no effect proves nothing. The nemesis records whether each fault took effect,
//! and [`Nemesis::ineffective_kinds`] lists the kinds that never did.
//!
//! Known limitations: disk faults require root and `/dev/fuse`, like [`crate::power_loss`]. The
//! seed determines the faults and their timing, but not process scheduling.

mod bit_rot;
mod kind;
mod reconfiguration;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use hearth_client::client::Client;
use hearth_client::kv::Consistency;
use hearth_client::membership::MembershipChange;
use hearth_client::options::Options as ClientOptions;
use hearthdb_workload::check::record::History;
use hearthdb_workload::check::{Api, clients};
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use tokio::task::JoinHandle;
use tokio::time::{sleep, sleep_until, timeout};

use self::bit_rot::FlippedBit;
pub use self::kind::{FaultKind, FaultSet};
use crate::cluster::READY_TIMEOUT;
use crate::contention::{check_holds, contend};
use crate::data_files::FileType;
use crate::ledger::Customers;
use crate::membership::{change_membership, leaders_by_term, wait_for_members};
use crate::misbehaving::{self, Invariant, MisbehavingClients};
use crate::power_loss::Disk;
use crate::power_loss::rules::{DirectorySemantics, Loss};
use crate::process::log_tail;
use crate::{Cluster, Options, data_files};

const CLIENTS_PER_NODE: u32 = 4;
/// Default number of contenders for the lock, and also for the semaphore.
pub const CONTENDERS: usize = 4;
/// Maximum number of concurrent semaphore holders.
const PERMITS: u32 = 2;
/// Maximum time for the contenders to finish after all faults are healed.
const CONTENDERS_TIMEOUT: Duration = Duration::from_secs(60);
const _: () =
    assert!(FaultSet::Composed.duration_ms().end <= misbehaving::LONG_PARTITION.as_secs() * 1000);
/// Range of the delay per 64 KiB on a slow link, and per fsync on a slow disk.
const DELAY_MS: std::ops::Range<u64> = 5..300;
/// Maximum wall clock skew.
const CLOCK_SKEW_SECONDS_MAX: i64 = 86_400;
/// Timeout for a leadership transfer, which cannot complete without a quorum.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(2);
/// Server flags for frequent checkpoints and scrubs. No client uses the compute endpoints.
const FLAGS: [&str; 5] = [
    "--compute-cpu-pool=0",
    "--compute-local-program-pool=0",
    misbehaving::HEARTBEAT_FLAG,
    "--storage-checkpoint-interval=3s",
    "--storage-scrub-interval=2s",
];

/// A cluster under continuous random fault injection.
pub struct Nemesis {
    cluster: Cluster,
    faults: FaultSet,
    random: StdRng,
    active_faults: Vec<Fault>,
    fault_counts: BTreeMap<FaultKind, FaultCounts>,
    operations: usize,
    rounds: usize,
    contenders: usize,
    /// The damage of the active [`FaultKind::BitRot`].
    flipped_bit: Option<FlippedBit>,
    flip_counts: BTreeMap<FileType, usize>,
    /// A node that keeps its addresses and stays a member during this round, because the clients
    /// know only the nodes with which the round began.
    fixed_node: usize,
    /// The names of the learners after the last membership change.
    learners: BTreeSet<String>,
    /// The request of the active membership change, if it needs one.
    change_request: Option<JoinHandle<Result<(), hearth_client::error::Error>>>,
}

/// An active fault.
#[derive(Debug)]
struct Fault {
    kind: FaultKind,
    node: usize,
    ends_at: Instant,
    /// Value of the effect counter when the fault started.
    effects_at_start: u64,
}

/// Injection statistics for one kind of fault.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct FaultCounts {
    /// Number of times the fault was injected.
    pub injected: usize,
    /// Number of times the fault took effect.
    pub effective: usize,
}

/// The results of one round.
#[derive(Debug)]
pub struct RoundReport {
    /// Number of times the lock or the semaphore was acquired.
    pub acquisitions: usize,
    /// Number of times the misbehaving clients checked each invariant.
    pub checks: BTreeMap<Invariant, usize>,
    /// Number of checked requests to the ledger.
    pub orders: usize,
    /// Number of operations checked.
    pub operations: usize,
    /// Number of checked operations that definitely took effect.
    pub succeeded: usize,
    /// The log index at which all nodes had the same state, and the hash of that state.
    pub state: (u64, String),
}

impl fmt::Display for RoundReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { acquisitions, checks, orders, operations, succeeded, state } = self;
        write!(
            f,
            "{succeeded} of {operations} operations succeeded, with no violations; {acquisitions} \
             lock acquisitions, none over the holder limit; checked {checks:?} and {orders} orders; \
             all states equal at log index {}",
            state.0
        )
    }
}

impl Nemesis {
    /// Starts a cluster and waits until it is ready. Each lock gets `contenders`
    /// contenders. `random` determines all faults.
    ///
    /// # Errors
    /// The cluster fails to start, or its disks cannot be mounted.
    pub async fn start(
        faults: FaultSet,
        options: Options,
        contenders: usize,
        random: StdRng,
    ) -> Result<Self> {
        let options = Options {
            power_loss: (faults == FaultSet::Composed).then_some(DirectorySemantics::Ext4),
            authentication: true,
            etcd_api: true,
            ..options.flags(FLAGS).flags(faults.flags()).simulated_network()
        };
        let cluster = Cluster::start(options).await?;
        Ok(Self {
            cluster,
            faults,
            random,
            active_faults: Vec::new(),
            fault_counts: BTreeMap::new(),
            operations: 0,
            rounds: 0,
            contenders,
            flipped_bit: None,
            flip_counts: BTreeMap::new(),
            fixed_node: 0,
            learners: BTreeSet::new(),
            change_request: None,
        })
    }

    /// Runs clients and injects faults for `duration`, then checks the results.
    ///
    /// # Errors
    /// A node does not recover, the states differ, or a response was incorrect.
    pub async fn run_round(&mut self, duration: Duration) -> Result<RoundReport> {
        let mut etcd_clients = Vec::new();
        for node in self.cluster.running_nodes() {
            let token = node.client.token().context("no admin token")?;
            etcd_clients.push(node.etcd_client().await?.with_token(token)?);
        }
        self.fixed_node = self.sample_node();
        let endpoints = self.cluster.endpoints();
        let options = clients::Options {
            clients: CLIENTS_PER_NODE * u32::try_from(endpoints.len())?,
            etcd_clients,
            duration,
            consistency: Consistency::Linearizable,
            compute: false,
            seed: self.random.random(),
            prefix: format!("nemesis/{}/", self.rounds),
        };
        self.rounds += 1;
        let (client, started) = (new_client(&self.cluster)?, Instant::now());
        let done = Arc::new(AtomicBool::new(false));
        let contender_task = self.spawn_contenders(&client, &done);
        let misbehaving = MisbehavingClients::start(
            &self.cluster,
            &format!("misbehaving-{}", self.rounds),
            &mut self.random,
        );
        let customers = Customers::start(&self.cluster, &self.rounds.to_string());
        let mut injection_result = Ok(());
        let injection = async {
            injection_result = self.inject_faults(started + duration).await;
            done.store(true, Ordering::Relaxed);
        };
        let recorded =
            History::record(&client, &endpoints, &options, started, Arc::default(), injection)
                .await;
        // Check this first, because it explains any missing responses.
        self.cluster.with_log_tails(injection_result)?;
        let checks = self.cluster.with_log_tails(misbehaving.finish().await)?;
        let acquisitions = timeout(CONTENDERS_TIMEOUT, contender_task)
            .await
            .context("a contender is still waiting for a lock")??;
        let acquisitions = self.cluster.with_log_tails(acquisitions)?;
        let (history, ()) = self.cluster.with_log_tails(recorded.context("record the history"))?;
        let violations = history.violations();
        if let Some(first) = violations.first() {
            let offending: Vec<_> =
                first.operations.iter().map(|i| &history.operations[*i]).collect();
            bail!(
                "{} consistency violations; the first: {}\n{}",
                violations.len(),
                first.description,
                hearthdb_workload::check::timeline::render_text(&offending)
            );
        }
        let orders = match customers {
            Some(customers) => {
                self.cluster.with_log_tails(customers.finish(&self.cluster).await)?
            }
            None => 0,
        };
        let state = self.cluster.wait_replicas_equal().await?;
        leaders_by_term(&self.cluster)?;
        let succeeded =
            history.operations.iter().filter(|operation| operation.revision().is_some());
        for api in [Api::Http, Api::Etcd] {
            ensure!(
                succeeded.clone().any(|operation| operation.api == api),
                "no operation succeeded through the {api:?} API, so the round is inconclusive"
            );
        }
        self.operations += history.operations.len();
        Ok(RoundReport {
            acquisitions,
            checks,
            orders,
            operations: history.operations.len(),
            succeeded: succeeded.count(),
            state,
        })
    }

    /// Spawns contenders for a lock and a semaphore, which run until `done` is set. The task
    /// returns the number of acquisitions.
    fn spawn_contenders(
        &self,
        client: &Client,
        done: &Arc<AtomicBool>,
    ) -> JoinHandle<Result<usize>> {
        let (client, contenders, done) = (client.clone(), self.contenders, Arc::clone(done));
        let name = |kind: &str| format!("nemesis/{}/{kind}", self.rounds);
        let (lock, semaphore) = (name("lock"), name("semaphore"));
        tokio::spawn(async move {
            let (lock_holds, semaphore_holds) = tokio::try_join!(
                contend(&client, &lock, 1, contenders, Arc::clone(&done)),
                contend(&client, &semaphore, PERMITS, contenders, Arc::clone(&done)),
            )?;
            Ok(check_holds(&lock_holds, 1)?.0 + check_holds(&semaphore_holds, PERMITS)?.0)
        })
    }

    /// Returns how often each kind of fault has been injected and has taken effect.
    pub fn fault_counts(&self) -> &BTreeMap<FaultKind, FaultCounts> {
        &self.fault_counts
    }

    /// Returns the number of bits that have been flipped in each type of file.
    pub fn flip_counts(&self) -> &BTreeMap<FileType, usize> {
        &self.flip_counts
    }

    /// Returns the number of operations across all rounds.
    pub fn operations(&self) -> usize {
        self.operations
    }

    /// Returns the fault kinds that never took effect and therefore remain untested.
    pub fn ineffective_kinds(&self) -> Vec<FaultKind> {
        let took_effect = |kind: &FaultKind| {
            self.fault_counts.get(kind).is_some_and(|counts| counts.effective > 0)
        };
        self.faults.kinds().iter().copied().filter(|kind| !took_effect(kind)).collect()
    }

    /// Preserves the data and logs, and returns their directory.
    pub fn preserve_data_dir(&mut self) -> &Path {
        self.cluster.preserve_data_dir()
    }

    /// Starts and ends faults until `until`, then waits until every node is ready.
    async fn inject_faults(&mut self, until: Instant) -> Result<()> {
        let mut next_start = Instant::now() + self.sample_duration(self.faults.interval_ms());
        while next_start < until {
            let earliest_end = self.active_faults.iter().map(|fault| fault.ends_at).min();
            match earliest_end.filter(|earliest_end| *earliest_end < next_start) {
                Some(earliest_end) => {
                    sleep_until(earliest_end.into()).await;
                    self.end_due_faults(earliest_end).await?;
                }
                None => {
                    sleep_until(next_start.into()).await;
                    self.start_random_fault().await?;
                    next_start = Instant::now() + self.sample_duration(self.faults.interval_ms());
                }
            }
        }
        // Also end faults that started late because another fault was slow to end.
        self.end_due_faults(Instant::now() + misbehaving::LONG_PARTITION).await?;
        self.cluster.restart_all().await
    }

    fn sample_duration(&mut self, range_ms: std::ops::Range<u64>) -> Duration {
        Duration::from_millis(self.random.random_range(range_ms))
    }

    fn sample_node(&mut self) -> usize {
        let nodes = self.cluster.active_indexes();
        nodes[self.random.random_range(0..nodes.len())]
    }

    /// Starts a random fault on a random node, unless it conflicts with an active fault.
    async fn start_random_fault(&mut self) -> Result<()> {
        let kinds = self.faults.kinds();
        let (kind, node) = (kinds[self.random.random_range(0..kinds.len())], self.sample_node());
        let is_long = kind == FaultKind::Partition && self.random.random_ratio(1, 3);
        let until = Instant::now()
            + if is_long {
                misbehaving::LONG_PARTITION
            } else {
                self.sample_duration(self.faults.duration_ms())
            };
        let is_exclusive = |fault: &Fault| fault.kind.is_exclusive();
        let conflicts = |fault: &Fault| {
            let is_same = fault.node == node
                && (fault.kind == kind || kind.is_exclusive() && is_exclusive(fault));
            is_same
                || kind.stops_all_nodes() && is_exclusive(fault)
                || kind.is_exclusive() && fault.kind.stops_all_nodes()
                || kind.loses_data() && fault.kind.loses_data()
                || kind.is_reconfiguration() && fault.kind.is_reconfiguration()
        };
        if self.active_faults.iter().any(conflicts) || !self.membership_allows(kind, node) {
            return Ok(());
        }
        let effects_at_start = self.effect_count(kind, node);
        let fault = Fault { kind, node, ends_at: until, effects_at_start };
        self.apply_fault(&fault).await.with_context(|| format!("{kind}, node {}", node + 1))?;
        self.active_faults.push(fault);
        self.sync_network_faults();
        Ok(())
    }

    /// Applies the part of `fault` that is independent of faults on other nodes.
    async fn apply_fault(&mut self, fault: &Fault) -> Result<()> {
        let node = fault.node;
        match fault.kind {
            FaultKind::Kill => self.cluster.kill(node)?,
            FaultKind::ClusterKill => self.cluster.kill_all()?,
            FaultKind::Pause => self.cluster.pause(node)?,
            FaultKind::PowerLoss | FaultKind::ClusterPowerLoss => {
                let losses = [Loss::All, Loss::Pages, Loss::Sectors, Loss::Dirents];
                let loss = losses[self.random.random_range(0..losses.len())];
                let all: Vec<usize> = (0..self.cluster.nodes().len()).collect();
                let nodes =
                    if fault.kind == FaultKind::PowerLoss { &all[node..=node] } else { &all[..] };
                self.cluster.lose_power(nodes, loss, &mut self.random)?;
            }
            FaultKind::SlowSync => {
                let delay = self.sample_duration(DELAY_MS);
                self.disk(node)?.set_sync_delay(delay);
            }
            FaultKind::HungDisk => self.disk(node)?.cut_power(),
            FaultKind::FailedSync => {
                // Always target a log segment, since no other file is synced continuously.
                let log = self.cluster.node(node).data_dir.join("log");
                let newest = data_files::list_files(&log)?.into_keys().max();
                let name = newest.and_then(|path| path.file_name()?.to_str().map(str::to_owned));
                self.disk(node)?.fail_next_sync(&name.context("no log segment found")?);
            }
            FaultKind::ClockSkew => {
                self.cluster.kill(node)?;
                let seconds =
                    self.random.random_range(-CLOCK_SKEW_SECONDS_MAX..CLOCK_SKEW_SECONDS_MAX);
                self.cluster.set_wall_clock_ahead(node, seconds)?;
                self.cluster.spawn(node)?;
            }
            FaultKind::BitRot => self.flip_bit(node)?,
            FaultKind::Wipe => {
                self.cluster.kill(node)?;
                self.cluster.wipe_data_dir(node)?;
                self.cluster.spawn(node)?;
            }
            FaultKind::LeadershipTransfer => {
                let running = self.cluster.running_nodes();
                let transfer_result = timeout(
                    TRANSFER_TIMEOUT,
                    change_membership(&running, &MembershipChange::TransferLeadership(None), None),
                )
                .await;
                self.record_fault(
                    FaultKind::LeadershipTransfer,
                    matches!(transfer_result, Ok(Ok(_))),
                );
            }
            FaultKind::Join
            | FaultKind::Replacement
            | FaultKind::Removal
            | FaultKind::Demotion
            | FaultKind::Promotion
            | FaultKind::AddressChange => self.start_reconfiguration(fault.kind, node)?,
            FaultKind::Partition
            | FaultKind::OneWayPartition
            | FaultKind::BlockedReplication
            | FaultKind::SlowLink
            | FaultKind::ConnectionResets => {}
        }
        Ok(())
    }

    /// Ends all faults that are due to end by `until`.
    async fn end_due_faults(&mut self, until: Instant) -> Result<()> {
        while let Some(due) = self.active_faults.iter().position(|fault| fault.ends_at <= until) {
            let fault = self.active_faults.remove(due);
            self.end_and_record(fault).await?;
        }
        self.sync_network_faults();
        Ok(())
    }

    async fn end_all_faults(&mut self) -> Result<()> {
        while let Some(fault) = self.active_faults.pop() {
            Box::pin(self.end_and_record(fault)).await?;
        }
        self.sync_network_faults();
        Ok(())
    }

    async fn end_and_record(&mut self, fault: Fault) -> Result<()> {
        let kind = fault.kind;
        let took_effect = self
            .end_fault(&fault)
            .await
            .with_context(|| format!("end fault ({kind}) on node {}", fault.node + 1))?;
        // A leadership transfer is recorded when it starts.
        if kind != FaultKind::LeadershipTransfer {
            self.record_fault(kind, took_effect);
        }
        Ok(())
    }

    /// Ends `fault` and returns whether it took effect.
    async fn end_fault(&mut self, fault: &Fault) -> Result<bool> {
        let node = fault.node;
        match fault.kind {
            FaultKind::Kill | FaultKind::PowerLoss => self.cluster.spawn(node)?,
            kind if kind.is_reconfiguration() => return self.finish_reconfiguration().await,
            FaultKind::ClusterKill | FaultKind::ClusterPowerLoss => {
                (0..self.cluster.nodes().len()).try_for_each(|i| self.cluster.spawn(i))?
            }
            FaultKind::Pause => self.cluster.resume(node)?,
            FaultKind::SlowSync => self.disk(node)?.set_sync_delay(Duration::ZERO),
            FaultKind::HungDisk => self.disk(node)?.resume(),
            FaultKind::FailedSync => {
                let has_failed = self.disk(node)?.clear_sync_failure();
                if has_failed {
                    // The node can no longer trust its on-disk state, so it reports the error and
                    // exits.
                    self.cluster.wait_stopped(node).await?;
                    self.cluster.spawn(node)?;
                }
                return Ok(has_failed);
            }
            FaultKind::BitRot | FaultKind::Wipe => {
                let flipped = self.flipped_bit.take();
                let took_effect = flipped.is_some() || fault.kind == FaultKind::Wipe;
                let recovered = self.recover_node(node, flipped.as_ref()).await;
                recovered.with_context(|| format!("flipped bit: {flipped:?}"))?;
                return Ok(took_effect);
            }
            _ => {}
        }
        Ok(match fault.kind {
            FaultKind::Kill
            | FaultKind::ClusterKill
            | FaultKind::Pause
            | FaultKind::PowerLoss
            | FaultKind::ClusterPowerLoss
            | FaultKind::ClockSkew => true,
            _ => self.effect_count(fault.kind, node) > fault.effects_at_start,
        })
    }

    /// Waits until a node has repaired `flipped` and is ready.
    async fn recover_node(&mut self, node: usize, flipped: Option<&FlippedBit>) -> Result<()> {
        // A rejoin needs the other nodes and a working disk, so end all other faults.
        self.end_all_faults().await?;
        let started = Instant::now();
        while started.elapsed() < READY_TIMEOUT {
            let readiness = self.cluster.node(node).client.get("readyz").await;
            if let Some(exit_status) = self.cluster.exit_status(node) {
                let output = log_tail(&self.cluster.node(node).log);
                bail!("the node ended with {exit_status} instead of recovering: {output}");
            }
            let is_repaired = flipped.is_none_or(|bit| !bit.awaits_repair());
            if is_repaired && readiness.is_ok_and(|reply| reply.status == 200) {
                // Until the node is a voter again, quorum depends on the other nodes.
                let names: Vec<&str> =
                    self.cluster.nodes().iter().map(|node| node.name.as_str()).collect();
                return wait_for_members(&self.cluster, &names, &[]).await;
            }
            sleep(Duration::from_millis(50)).await;
        }
        bail!(
            "not repaired and ready after {READY_TIMEOUT:?}: {}",
            log_tail(&self.cluster.node(node).log)
        )
    }

    /// Configures the network to match the active faults.
    fn sync_network_faults(&self) {
        let nodes_with = |kind| {
            let matching = self.active_faults.iter().filter(move |fault| fault.kind == kind);
            matching.map(|fault| self.cluster.node(fault.node).name.clone())
        };
        let Some(network) = self.cluster.network() else {
            return;
        };
        network.partition(nodes_with(FaultKind::Partition));
        network.block_outbound(nodes_with(FaultKind::OneWayPartition));
        network.block_replication(nodes_with(FaultKind::BlockedReplication));
        network.set_delays(
            nodes_with(FaultKind::SlowLink)
                .map(|name| (name, Duration::from_millis(DELAY_MS.end / 4))),
        );
        // Reset the connections again whenever the set of faults changes.
        nodes_with(FaultKind::ConnectionResets).for_each(|name| network.reset_connections(&name));
    }

    /// Returns the current value of the counter that tracks the effects of this kind of fault.
    fn effect_count(&self, kind: FaultKind, node: usize) -> u64 {
        match kind {
            FaultKind::SlowSync | FaultKind::HungDisk => {
                self.disk(node).map_or(0, Disk::delayed_requests)
            }
            _ => self.cluster.network().map_or(0, crate::network::Network::disruptions),
        }
    }

    fn record_fault(&mut self, kind: FaultKind, took_effect: bool) {
        let counts = self.fault_counts.entry(kind).or_default();
        counts.injected += 1;
        counts.effective += usize::from(took_effect);
    }

    fn disk(&self, node: usize) -> Result<&Disk> {
        self.cluster.node(node).simulated_disk()
    }

    /// Flips one bit in the type of file that has had the fewest flips.
    fn flip_bit(&mut self, node: usize) -> Result<()> {
        let data_dir = self.cluster.node(node).data_dir.clone();
        let mut types = Vec::new();
        for file_type in FileType::ALL {
            if !data_files::files_of_type(&data_dir, file_type)?.is_empty() {
                types.push(file_type);
            }
        }
        types.shuffle(&mut self.random);
        let flips = |file_type: &FileType| self.flip_counts.get(file_type).copied();
        let file_type = types.into_iter().min_by_key(flips);
        let file_type = file_type.context("the data directory has no files to corrupt")?;
        let needs_restart = self.random.random() || !bit_rot::is_in_checkpoint(file_type);
        if needs_restart {
            self.cluster.kill(node)?;
            self.cluster.wait_data_dir_unlocked(node)?;
        }
        self.flipped_bit = FlippedBit::create(&data_dir, file_type, &mut self.random)?;
        if self.flipped_bit.is_some() {
            *self.flip_counts.entry(file_type).or_default() += 1;
        }
        if needs_restart {
            self.cluster.spawn(node)?;
        }
        Ok(())
    }
}

/// Returns a client for the current nodes.
fn new_client(cluster: &Cluster) -> Result<Client> {
    cluster.typed_client(ClientOptions { discovery_interval: None, ..ClientOptions::default() })
}
