//! Store startup: establishes the node's identity, loads its data and spawns the background tasks.

mod checkpoint_repair;
mod cluster_id_check;
pub(crate) mod storage;
mod tasks;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use futures_util::future::BoxFuture;
use hearth_state::command::level::LEVEL_LATEST;
use hearth_state::fs;
use hearth_state::state::contents::View;
use hearth_state::storage_error::is_corruption;
use hearth_state::threads::blocking::BlockingPool;
use hearth_state::types::join_message::JoinRequest;
use hearth_state::types::member::Member;
use hearth_state::watch::Watches;
use hearth_storage::checkpoint::Checkpoints;
use hearth_storage::disk::data_dir::{
    BOOT_CLOCK_FILE, BOOTSTRAP_FILE, CLOCK_FILE, DataDir, DataDirError, IDENTITY_FILE, Identity,
    LOG_DIR, QUARANTINE_FILE,
};
use hearth_storage::disk::space::DiskMonitor;
use hearth_storage::disk::staging_dir;
use hearth_storage::log::LogStore;
use hearth_storage::log::in_flight_sync::StallDetector;
use hearth_storage::quarantine;
use parking_lot::Mutex;
use prometheus::Registry;
use tokio::sync::watch;

use crate::clock::anchor::ClockAnchor;
use crate::clock::cluster_clock::Clock;
use crate::consensus::capacity::ClusterCapacity;
use crate::consensus::election_gate::{ElectionBlocker, ElectionGate};
use crate::consensus::history_check::HistoryCheck;
use crate::consensus::idempotency_quota::IdempotencyLimits;
use crate::consensus::metrics::ConsensusMetrics;
use crate::consensus::network::NetworkFactory;
use crate::consensus::proposer::{ProposalLimits, Proposer};
use crate::consensus::read_index::ReadIndex;
use crate::consensus::state_machine::metrics::StateMetrics;
use crate::consensus::state_machine::{Raft, StateHandle, StateMachine, latest_membership};
use crate::membership::bootstrap::admission::rewrite_first_entry;
use crate::membership::bootstrap::policy::{BootstrapError, BootstrapPolicy, assign_ids};
use crate::membership::bootstrap::{self, Discovery, EmptyNode};
use crate::membership::join::client::JoinClient;
use crate::membership::reconfiguration::MembershipManager;
use crate::store::api::read::SCANS_MAX;
use crate::store::background::log_regression;
use crate::store::errors::{OpenError, to_open_error};
use crate::store::leader_router::LeaderRouter;
use crate::store::metrics::{RaftGauges, RepairMetrics};
use crate::store::options::{self, StoreOptions};
use crate::store::read_barrier::ReadBarrier;
use crate::store::sessions::RenewalBatcher;
use crate::store::sessions::manager::SessionManager;
use crate::store::sessions::metrics::SessionMetrics;
use crate::store::startup::checkpoint_repair::CheckpointLoader;
use crate::store::startup::tasks::TaskContext;
use crate::store::status::StatusReporter;
use crate::store::verification::metrics::VerifyMetrics;
use crate::store::{RaftStore, leader_router, verification};
use crate::transport::handshake::registry::{NodeAddresses, PeerRegistry};
use crate::transport::metrics::PeerMetrics;
use crate::transport::peers::Peers;
use crate::transport::socket::tcp::TcpListener;

impl RaftStore {
    /// Opens the data directory, bootstraps or joins a cluster if the directory is empty, loads the
    /// state and starts Raft. Peers connect to `listener`. Metrics are registered in `registry`.
    ///
    /// Returns once Raft is running, which may be before there is a leader. With an empty
    /// directory, the cluster must be formed first, which can take as long as the other nodes need
    /// to start. With a corrupt checkpoint, waits until another member has supplied its own.
    ///
    /// # Errors
    /// Returns an [`OpenError`]. Nothing on disk is changed until the directory is confirmed to
    /// belong to this node.
    pub fn open(
        options: StoreOptions,
        listener: TcpListener,
        registry: &Registry,
    ) -> BoxFuture<'_, Result<Self, OpenError>> {
        Box::pin(async move {
            let config = options::raft_config(&options)?;
            staging_dir::recover_interrupted_replacement(&options.data_dir)?;
            let (dir, identity) = DataDir::open(&options.data_dir, &options.name)?;
            let dir = Arc::new(dir);
            storage::check_single_cluster(dir.path()).await?;
            let cluster_id = identity.as_ref().filter(|it| it.has_joined()).map(|it| it.cluster_id);
            let start = Self::load_and_start(
                options,
                config,
                Arc::clone(&dir),
                identity,
                listener,
                registry,
            );
            storage::while_in_place(&dir, cluster_id, Box::pin(start)).await
        })
    }

    /// Waits until this node could bootstrap a cluster, so that the caller can restore a backup
    /// instead.
    ///
    /// Returns `false` if the node already belongs to a cluster, is configured to join one, has
    /// found one, or is not the bootstrap node. A manual bootstrap policy is ignored.
    ///
    /// # Errors
    /// See [`RaftStore::open`].
    pub fn wait_until_ready_to_bootstrap<'a>(
        options: &'a StoreOptions,
        listener: &'a TcpListener,
    ) -> BoxFuture<'a, Result<bool, OpenError>> {
        Box::pin(async move {
            match staging_dir::recover_interrupted_replacement(&options.data_dir) {
                // The caller repeats the interrupted restore.
                Err(DataDirError::IncompleteRestore { .. }) => {}
                result => result?,
            }
            let (dir, identity) = DataDir::open(&options.data_dir, &options.name)?;
            let first_name = options.initial_cluster.iter().map(|member| &member.name).min();
            if identity.is_some() || !options.join.is_empty() || first_name != Some(&options.name) {
                return Ok(false);
            }
            let dir = Arc::new(dir);
            let client = options.join_client(Arc::clone(&dir), &options.new_peer_registry());
            let policy = BootstrapPolicy { is_manual: false, ..options.bootstrap };
            let node = EmptyNode { policy, ..empty_node(options, client, None)? };
            let discover = Box::pin(async { Ok(bootstrap::discover(node, listener).await?) });
            Ok(matches!(
                storage::while_in_place(&dir, None, discover).await?,
                Discovery::NoCluster { .. }
            ))
        })
    }

    async fn load_and_start(
        options: StoreOptions,
        config: openraft::Config,
        data_dir: Arc<DataDir>,
        identity: Option<Identity>,
        listener: TcpListener,
        registry: &Registry,
    ) -> Result<Self, OpenError> {
        let node = establish_identity(&options, data_dir, identity, &listener).await?;
        let (mut log, is_salvaged) = storage::load_log(node.data_dir.path(), registry).await?;
        // The election gate, which takes over this setting, exists only once Raft is running.
        let config =
            Arc::new(openraft::Config { enable_elect: log.lost_entries().is_none(), ..config });
        let metrics = Metrics::register(registry)?;
        let (checkpoints, view) =
            load_checkpoint(&options, &node, &log, &listener, &metrics).await?;
        if is_salvaged && log.lost_entries().is_none() {
            checkpoints.record_repair("log");
        }
        if view.last_applied.is_none() {
            rewrite_first_entry(&node.identity, &mut log).await.map_err(OpenError::Storage)?;
        }
        let clock = load_clock(node.data_dir.path(), &checkpoints)?;
        let marker = node.data_dir.path().join(QUARANTINE_FILE);
        let divergence = quarantine::read_marker(&marker).map_err(to_open_error)?;
        let checkpoints = Arc::new(checkpoints);
        // A start that is refused must delete nothing; see `check_log_can_be_refilled`.
        if log.lost_entries().is_none() || view.membership.nodes().count() > 1 {
            storage::remove_leftovers(node.data_dir.path(), Arc::clone(&checkpoints)).await?;
        }
        let replica = start_raft(config, &node, log, checkpoints, view, &metrics).await?;
        check_application(&options, &replica).await?;
        let replica_calls = replica.checkpoints.value_directory().replicas.connect();
        let elections = create_election_gate(&replica, divergence);
        replica.state.mark_started();
        let context = TaskContext {
            data_dir: Arc::clone(&node.data_dir),
            elections,
            capacity: Arc::new(ClusterCapacity::new(
                node.identity.node_id,
                options.data_bytes_max,
                options.memory_bytes_max,
                Arc::clone(&node.disk),
            )),
            peer_metrics: metrics.peers.clone(),
            verify_metrics: metrics.verify.clone(),
            failure: watch::Sender::new(None),
            caught_up: watch::Sender::new(false),
        };
        let mut store = Self::assemble(options, node, replica, Arc::new(clock), metrics, &context);
        store.spawn_tasks(&context, listener, replica_calls);
        store.check_log_can_be_refilled().await?;
        Ok(store)
    }

    /// Fails if the log of the only member has lost entries. Those may have added members, so a
    /// leader first gets the time to be elected and to connect.
    async fn check_log_can_be_refilled(&self) -> Result<(), OpenError> {
        if self.log.lost_entries().is_none()
            || self.identity.initial_members.len() > 1
            || latest_membership(&self.raft).nodes().count() > 1
        {
            return Ok(());
        }
        let vote = self.log.current_vote().get();
        tokio::time::sleep(8 * self.options.election_timeout_max).await;
        match self.log.lost_entries() {
            Some(lost) if self.log.current_vote().get() == vote => {
                self.raft.shutdown().await.map_err(|error| OpenError::Raft(error.to_string()))?;
                let path = self.options.data_dir.display().to_string();
                Err(OpenError::LostEntries { path, lost })
            }
            _ => Ok(()),
        }
    }

    /// Creates the components that handle requests.
    fn assemble(
        options: StoreOptions,
        node: LocalNode,
        replica: Replica,
        clock: Arc<Clock>,
        metrics: Metrics,
        context: &TaskContext,
    ) -> Self {
        let Replica { raft, state, log, peers, .. } = replica;
        let stall = StallDetector::new(log.in_flight_sync(), options.stall_timeout);
        let read_index = Arc::new(ReadIndex::new(
            raft.clone(),
            log.current_vote(),
            Arc::clone(&peers),
            state.clone(),
        ));
        let proposer = Proposer::new(
            raft.clone(),
            state.clone(),
            Arc::clone(replica.checkpoints.value_directory()),
            proposal_limits(&options),
            Arc::clone(&metrics.consensus),
            Arc::clone(&context.capacity),
            stall.clone(),
            Arc::clone(&clock),
            options.tracer.clone(),
        );
        let sessions = Arc::new(SessionManager::new(
            raft.clone(),
            state.clone(),
            Arc::clone(&proposer),
            Arc::clone(&read_index),
            stall.clone(),
            metrics.sessions,
        ));
        let reporter = Arc::new(StatusReporter {
            raft: raft.clone(),
            state: state.clone(),
            disk: Arc::clone(&node.disk),
            log: log.clone(),
            stall: stall.clone(),
            data_bytes_max: options.data_bytes_max,
            memory_bytes_max: options.memory_bytes_max,
            http_advertise: options.http_advertise.clone(),
            aside_directories: node.aside_directories,
            application: options.application.clone(),
        });
        let (leadership, leadership_task) =
            leader_router::watch_leadership(&raft, &metrics.gauges, replica.last_term);
        let membership = MembershipManager::new(
            raft.clone(),
            Arc::clone(&peers),
            Arc::clone(&context.elections),
            options.members.clone(),
            (options.election_timeout_min, options.election_timeout_max),
        );
        let history =
            HistoryCheck::new(raft.clone(), log.clone(), state.clone(), Arc::clone(&peers));
        let router = Arc::new(LeaderRouter {
            history: Arc::new(history),
            leadership,
            raft: raft.clone(),
            proposer,
            read_index,
            metrics: metrics.consensus,
            peers,
            tracer: options.tracer.clone(),
        });
        let verifier = verification::new_verifier(
            Arc::clone(&router),
            state.clone(),
            metrics.verify,
            options.request_timeout,
        );
        Self {
            read_barrier: Arc::new(ReadBarrier::new(Arc::clone(&router), state.clone())),
            renewals: RenewalBatcher::new(Arc::clone(&router), Arc::clone(&sessions)),
            is_application_checked: Arc::new(options.application.is_none().into()),
            identity: node.identity,
            options,
            raft,
            state,
            watches: replica.watches,
            checkpoints: replica.checkpoints,
            scans: BlockingPool::new(SCANS_MAX),
            router,
            membership,
            sessions,
            clock,
            disk: node.disk,
            stall_detector: stall,
            reporter,
            admin_dispatcher: Arc::default(),
            collection_requests: Arc::default(),
            stopping: watch::Sender::new(false),
            verifier: Arc::new(verifier),
            log,
            gauges: metrics.gauges,
            repair_metrics: metrics.repair,
            caught_up: context.caught_up.subscribe(),
            failure: context.failure.subscribe(),
            tasks: vec![leadership_task],
            data_dir: node.data_dir,
        }
    }
}

/// A node that belongs to a cluster, and its locked data directory.
struct LocalNode {
    identity: Identity,
    peer_registry: Arc<PeerRegistry>,
    disk: Arc<DiskMonitor>,
    data_dir: Arc<DataDir>,
    aside_directories: Vec<PathBuf>,
}

/// A running Raft node and its storage.
struct Replica {
    raft: Raft,
    state: StateHandle,
    log: LogStore,
    peers: Arc<Peers>,
    watches: Arc<Watches>,
    checkpoints: Arc<Checkpoints>,
    /// The term of the stored vote before Raft started.
    last_term: u64,
}

struct Metrics {
    state: StateMetrics,
    consensus: Arc<ConsensusMetrics>,
    sessions: SessionMetrics,
    gauges: RaftGauges,
    repair: RepairMetrics,
    peers: PeerMetrics,
    verify: VerifyMetrics,
}

impl Metrics {
    fn register(registry: &Registry) -> Result<Self, OpenError> {
        Ok(Self {
            state: StateMetrics::register(registry)?,
            consensus: Arc::new(ConsensusMetrics::register(registry)?),
            sessions: SessionMetrics::register(registry)?,
            gauges: RaftGauges::register(registry)?,
            repair: RepairMetrics::register(registry)?,
            peers: PeerMetrics::register(registry)?,
            verify: VerifyMetrics::register(registry)?,
        })
    }
}

/// Verifies the stored identity, or joins or bootstraps a cluster.
async fn establish_identity(
    options: &StoreOptions,
    data_dir: Arc<DataDir>,
    identity: Option<Identity>,
    listener: &TcpListener,
) -> Result<LocalNode, OpenError> {
    let (identity, pending_identity) = match identity {
        Some(pending_identity) if !pending_identity.has_joined() => (None, Some(pending_identity)),
        identity => (identity, None),
    };
    let peer_registry = options.new_peer_registry();
    if let Some(identity) = &identity {
        log_regression::check_marker(data_dir.path())?;
        cluster_id_check::check(options, identity, &data_dir, &peer_registry, listener).await?;
    }
    // Do this before opening any storage, which may need the space reserved by the ballast
    // file.
    let disk =
        DiskMonitor::new(&options.data_dir, options.disk_free_min).map_err(OpenError::Storage)?;
    let identity = match identity {
        Some(identity) => identity,
        None => {
            // Validate the configuration first, so that nothing is created for a node whose
            // start is refused.
            if options.may_bootstrap()
                && pending_identity.is_none()
                && !data_dir.path().join(LOG_DIR).exists()
            {
                assign_ids(&options.name, &options.initial_cluster)?;
            }
            storage::create(Arc::clone(&data_dir)).await?;
            let dir = Arc::clone(&data_dir);
            join_or_bootstrap(options, dir, pending_identity, &peer_registry, listener).await?
        }
    };
    match fs::remove_file(data_dir.path().join(BOOTSTRAP_FILE)) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
        removed => removed.map_err(OpenError::Storage)?,
    }
    let aside_directories =
        staging_dir::aside_directories(data_dir.path()).map_err(OpenError::Storage)?;
    for path in &aside_directories {
        tracing::warn!(
            "data from before a rejoin or recovery takes disk space. When you no longer need it, \
             run `rm -r '{}'`",
            path.display().to_string().replace('\'', r"'\''")
        );
    }
    Ok(LocalNode { identity, peer_registry, disk, data_dir, aside_directories })
}

/// Loads the checkpoint, and repairs it and the identity files if necessary.
async fn load_checkpoint(
    options: &StoreOptions,
    node: &LocalNode,
    log: &LogStore,
    listener: &TcpListener,
    metrics: &Metrics,
) -> Result<(Checkpoints, View), OpenError> {
    let loader = CheckpointLoader {
        options,
        identity: &node.identity,
        log,
        registry: &node.peer_registry,
        listener,
    };
    let (checkpoints, view) = loader.load(&metrics.state, &metrics.repair.checkpoints).await?;
    checkpoints.set_repair_counter(&metrics.repair.checkpoints);
    match node.data_dir.repair_identity(&node.identity).await {
        Ok(true) => checkpoints.record_repair(IDENTITY_FILE),
        Ok(false) => {}
        // One of the two files is intact, and the next start tries again.
        Err(error) => tracing::warn!(%error, "failed to rewrite identity.json or its copy"),
    }
    Ok((checkpoints, view))
}

/// Starts Raft, which replays the committed entries of `log` onto `view`.
async fn start_raft(
    config: Arc<openraft::Config>,
    node: &LocalNode,
    log: LogStore,
    checkpoints: Arc<Checkpoints>,
    view: View,
    metrics: &Metrics,
) -> Result<Replica, OpenError> {
    let watches = Watches::new(&view);
    let state = StateHandle::new(view);
    let peers = Peers::new(
        node.identity.cluster_id,
        node.identity.node_id,
        node.identity.name.clone(),
        Arc::clone(&node.peer_registry),
        metrics.peers.clone(),
    );
    let last_term = log.current_vote().get().term;
    let start = || {
        let machine = StateMachine::new(
            state.clone(),
            log.clone(),
            Arc::clone(&checkpoints),
            Arc::clone(&watches),
            metrics.state.clone(),
        );
        let (config, network) = (Arc::clone(&config), NetworkFactory(Arc::clone(&peers)));
        Raft::new(node.identity.node_id, config, network, log.clone(), machine)
    };
    let has_suspect_file = || {
        let log = state.with_state(|state| state.history.log.clone());
        log.files().iter().any(|file| file.is_suspect())
    };
    let raft = match start().await {
        // Replaying the log needs a value from another member, which may be starting too and need
        // one from this node. The rest is therefore replayed once requests are served.
        Err(error) if has_suspect_file() => {
            tracing::warn!(%error, "postponing the replay of the log");
            log.forget_committed();
            start().await
        }
        started => started,
    };
    let raft = raft.map_err(|error| OpenError::Raft(error.to_string()))?;
    Ok(Replica { raft, state, log, peers, watches, checkpoints, last_term })
}

/// Stops Raft if the data belongs to another application. The checkpoint alone may predate the name.
async fn check_application(options: &StoreOptions, replica: &Replica) -> Result<(), OpenError> {
    if let Some(own) = &options.application
        && let Err(reason) = replica.state.with_state(|state| own.check(state.application()))
    {
        replica.raft.shutdown().await.map_err(|error| OpenError::Raft(error.to_string()))?;
        let path = options.data_dir.display().to_string();
        return Err(OpenError::ApplicationMismatch { path, reason });
    }
    Ok(())
}

/// Creates the election gate, and quarantines the node if it was quarantined before the restart.
fn create_election_gate(
    replica: &Replica,
    divergence: Option<quarantine::Divergence>,
) -> Arc<ElectionGate> {
    let elections = Arc::new(ElectionGate::for_raft(replica.raft.clone()));
    // Raft starts without elections only if the log has lost entries.
    if !replica.raft.config().enable_elect {
        elections.block(ElectionBlocker::LostEntries);
    }
    if let Some(cause) = divergence {
        // This must happen before the first election, which starts a few hundred milliseconds
        // after startup.
        elections.block(ElectionBlocker::Quarantine);
        replica.state.quarantine().enter(cause);
    }
    elections
}

fn load_clock(data_dir: &Path, checkpoints: &Checkpoints) -> Result<Clock, OpenError> {
    let clock_anchor_path = data_dir.join(CLOCK_FILE);
    let clock_anchor = match ClockAnchor::read(&clock_anchor_path) {
        // The clock is then estimated as after a restore, and the file is written again.
        Err(error) if is_corruption(&error) => {
            tracing::warn!(%error, "ignoring the clock file");
            checkpoints.record_repair(CLOCK_FILE);
            None
        }
        read => read.map_err(OpenError::Storage)?,
    };
    let boot_anchor = ClockAnchor::read_for_boot(&data_dir.join(BOOT_CLOCK_FILE));
    Ok(Clock::new(clock_anchor).with_boot_anchor(boot_anchor))
}

fn proposal_limits(options: &StoreOptions) -> ProposalLimits {
    ProposalLimits {
        proposals_max: options.proposals_max,
        request_timeout: options.request_timeout,
        idempotency: IdempotencyLimits {
            bytes_max: options.idempotency_bytes_max,
            keys_max: options.idempotency_keys_max,
        },
    }
}

/// Joins or bootstraps a cluster for a node with an empty data directory.
async fn join_or_bootstrap(
    options: &StoreOptions,
    dir: Arc<DataDir>,
    pending_identity: Option<Identity>,
    peer_registry: &Arc<PeerRegistry>,
    listener: &TcpListener,
) -> Result<Identity, OpenError> {
    let (reservation, invited_to) = match pending_identity {
        Some(pending_identity) if pending_identity.joined_after_bootstrap() => {
            (Some(pending_identity), None)
        }
        pending_identity => {
            (None, pending_identity.map(|pending_identity| pending_identity.cluster_id))
        }
    };
    let mut client = JoinClient { reservation, ..options.join_client(dir, peer_registry) };
    if options.may_bootstrap() && client.reservation.is_none() {
        let node = empty_node(options, client, invited_to)?;
        let identity = bootstrap::form_or_join(&node, listener).await?;
        if identity.has_joined() {
            return Ok(identity);
        }
        client = JoinClient { reservation: Some(identity), ..node.client };
    }
    Ok(client.run(listener).await?)
}

fn empty_node(
    options: &StoreOptions,
    client: JoinClient,
    invited_to: Option<u128>,
) -> Result<EmptyNode, BootstrapError> {
    let members = assign_ids(&options.name, &options.initial_cluster)?;
    let (fence, policy) = (Mutex::default(), options.bootstrap);
    Ok(EmptyNode { client, members, invited_to, fence, policy })
}

impl StoreOptions {
    /// Returns whether an empty node takes part in a bootstrap, as opposed to only joining.
    pub(crate) fn may_bootstrap(&self) -> bool {
        let list = &self.initial_cluster;
        self.join.is_empty() && (list.is_empty() || list.iter().any(|it| it.name == self.name))
    }

    /// Returns the nodes through which an empty node joins. Those from `join` have no name.
    fn seeds(&self) -> Vec<Member> {
        if self.join.is_empty() {
            return self
                .initial_cluster
                .iter()
                .filter(|it| it.name != self.name)
                .cloned()
                .collect();
        }
        self.join.iter().map(|address| Member::new("", address)).collect()
    }

    pub(crate) fn new_peer_registry(&self) -> Arc<PeerRegistry> {
        let (peer, http) = (self.peer_advertise.clone(), self.http_advertise.clone());
        PeerRegistry::new(NodeAddresses { peer, http }, self.peer_security.clone())
    }

    pub(crate) fn join_client(
        &self,
        dir: Arc<DataDir>,
        registry: &Arc<PeerRegistry>,
    ) -> JoinClient {
        let request = JoinRequest {
            name: self.name.clone(),
            peer: self.peer_advertise.clone(),
            http: self.http_advertise.clone(),
            role: self.members.role,
            replaces: self.replace.clone(),
            reserved_id: None,
            level: LEVEL_LATEST,
        };
        let (seeds, registry) = (self.seeds(), Arc::clone(registry));
        JoinClient {
            dir,
            request,
            seeds,
            reservation: None,
            registry,
            application: self.application.clone(),
        }
    }
}
