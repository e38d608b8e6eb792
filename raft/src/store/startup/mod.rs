//! Store startup: establishes the node's identity, loads its data and spawns the background tasks.

mod checkpoint_repair;
mod cluster_id_check;
pub(crate) mod storage;

use std::sync::{Arc, Mutex};

use futures_util::future::BoxFuture;
use prometheus::Registry;
use tokio::sync::{Notify, watch};

use crate::clock::anchor::ClockAnchor;
use crate::clock::cluster_clock::Clock;
use crate::command::level::LEVEL_LATEST;
use crate::consensus::capacity::ClusterCapacity;
use crate::consensus::election_gate::{ElectionBlocker, ElectionGate};
use crate::consensus::idempotency_quota::IdempotencyLimits;
use crate::consensus::metrics::ConsensusMetrics;
use crate::consensus::network::NetworkFactory;
use crate::consensus::proposer::{ProposalLimits, Proposer};
use crate::consensus::read_index::ReadIndex;
use crate::consensus::state_machine::metrics::StateMetrics;
use crate::consensus::state_machine::{Raft, StateHandle, StateMachine};
use crate::membership::bootstrap::admission::BootstrapAdmission;
use crate::membership::bootstrap::policy::{BootstrapError, BootstrapPolicy, assign_ids};
use crate::membership::bootstrap::{self, EmptyNode};
use crate::membership::join::JoinClient;
use crate::membership::reconfiguration::MembershipManager;
use crate::storage::disk::data_dir::{
    BOOT_CLOCK_FILE, BOOTSTRAP_FILE, CLOCK_FILE, CORRUPT_LOG_DIR, DataDir, DataDirError,
    IDENTITY_FILE, Identity, LOG_DIR, QUARANTINE_FILE,
};
use crate::storage::disk::space::DiskMonitor;
use crate::storage::disk::staging_dir;
use crate::storage::log::in_flight_sync::StallDetector;
use crate::storage::quarantine;
use crate::store::api::read::SCANS_MAX;
use crate::store::background::capacity::CapacityMonitor;
use crate::store::background::failure_detector::FailureDetector;
use crate::store::background::history::{self, GarbageCollector, HistoryLimits};
use crate::store::background::repair::Repairer;
use crate::store::background::{
    clock_sync, disk_stall, key_expiry, log_regression, scrub, staleness, superseded,
};
use crate::store::errors::{OpenError, marker_read_error};
use crate::store::leader_router::LeaderRouter;
use crate::store::leadership_transfer::LeadershipTransfer;
use crate::store::metrics::{RaftGauges, RepairMetrics};
use crate::store::options::{self, StoreOptions};
use crate::store::read_barrier::ReadBarrier;
use crate::store::rpc_server::RpcServer;
use crate::store::rpc_server::snapshot_slot::SnapshotSlot;
use crate::store::sessions::RenewalBatcher;
use crate::store::sessions::manager::SessionManager;
use crate::store::sessions::metrics::SessionMetrics;
use crate::store::startup::checkpoint_repair::CheckpointLoader;
use crate::store::status::StatusReporter;
use crate::store::verification::metrics::VerifyMetrics;
use crate::store::verification::quarantine::{QuarantineContext, enforce_quarantine};
use crate::store::{Store, background, leader_router, replicas, rpc_server, verification};
use crate::threads::blocking::BlockingPool;
use crate::transport::handshake::registry::{NodeAddresses, PeerRegistry};
use crate::transport::handshake::server::serve_handshakes;
use crate::transport::metrics::PeerMetrics;
use crate::transport::peers::Peers;
use crate::transport::rpc::admin::AdminDispatcher;
use crate::transport::socket::tcp::TcpListener;
use crate::types::join_message::JoinRequest;
use crate::watch::Watches;

impl Store {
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
        // The body of an `async fn` is compiled in every crate that awaits it, and this one
        // instantiates all of openraft. Boxing it compiles it once, here.
        Box::pin(Self::load_and_start(options, listener, registry))
    }

    /// Waits until this node could bootstrap a cluster, so that the caller can restore a backup
    /// instead.
    ///
    /// Returns `false` if the node already belongs to a cluster, is configured to join one, or is
    /// not the bootstrap node. A manual bootstrap policy is ignored.
    ///
    /// # Errors
    /// See [`Store::open`]. In particular, fails if this node was a member of an existing cluster.
    pub async fn wait_until_ready_to_bootstrap(
        options: &StoreOptions,
        listener: &TcpListener,
    ) -> Result<bool, OpenError> {
        match staging_dir::recover_interrupted_replacement(&options.data_dir) {
            // The caller repeats the interrupted restore.
            Err(DataDirError::IncompleteRestore { .. }) => {}
            result => result?,
        }
        let (dir, identity) = DataDir::open(&options.data_dir, &options.name)?;
        if identity.is_some() || !options.join.is_empty() {
            return Ok(false);
        }
        let advertised = NodeAddresses {
            peer: options.peer_advertise.clone(),
            http: options.http_advertise.clone(),
        };
        let node = empty_node(
            options,
            Arc::new(dir),
            None,
            &PeerRegistry::new(advertised, options.peer_security.clone()),
        )?;
        if node
            .members
            .first()
            .is_none_or(|(_, bootstrap_node)| bootstrap_node.name != options.name)
        {
            return Ok(false);
        }
        let policy = BootstrapPolicy {
            is_manual: false,
            ..options.bootstrap
        };
        match bootstrap::wait_until_bootstrap_allowed(EmptyNode { policy, ..node }, listener).await
        {
            Ok(()) => Ok(true),
            Err(BootstrapError::PeerRestored(_)) => Ok(false),
            Err(error) => Err(error.into()),
        }
    }

    async fn load_and_start(
        options: StoreOptions,
        listener: TcpListener,
        registry: &Registry,
    ) -> Result<Self, OpenError> {
        let config = Arc::new(options::raft_config(&options)?);
        staging_dir::recover_interrupted_replacement(&options.data_dir)?;
        let (data_dir, identity) = DataDir::open(&options.data_dir, &options.name)?;
        let data_dir = Arc::new(data_dir);
        let (identity, pending_identity) = match identity {
            Some(pending_identity) if !pending_identity.has_joined() => {
                (None, Some(pending_identity))
            }
            identity => (identity, None),
        };
        let is_replacing_log =
            pending_identity.is_some() && data_dir.path().join(CORRUPT_LOG_DIR).exists();
        let advertised = NodeAddresses {
            peer: options.peer_advertise.clone(),
            http: options.http_advertise.clone(),
        };
        let peer_registry = PeerRegistry::new(advertised, options.peer_security.clone());
        if let Some(identity) = &identity {
            log_regression::check_marker(data_dir.path())?;
            superseded::check_marker(data_dir.path())?;
            let own = identity.handshake_identity();
            // Serve handshakes meanwhile, because the other nodes may be starting too and running
            // the same check.
            let check = cluster_id_check::check(&options, identity, &data_dir, &peer_registry);
            tokio::select! {
                checked = check => checked?,
                never = serve_handshakes(&listener, &own, &peer_registry) => match never {},
            }
        }
        // Do this before opening any storage, which may need the space reserved by the ballast
        // file.
        let disk = DiskMonitor::new(&options.data_dir, options.disk_free_min)
            .map_err(OpenError::Storage)?;
        let identity = match identity {
            Some(identity) => identity,
            None => {
                // Validate the configuration first, so that nothing is created for a node whose
                // start is refused.
                if options.join.is_empty()
                    && pending_identity.is_none()
                    && !data_dir.path().join(LOG_DIR).exists()
                {
                    assign_ids(&options.name, &options.initial_cluster)?;
                }
                storage::create(Arc::clone(&data_dir)).await?;
                let dir = Arc::clone(&data_dir);
                join_or_bootstrap(&options, dir, pending_identity, &peer_registry, &listener)
                    .await?
            }
        };
        match std::fs::remove_file(data_dir.path().join(BOOTSTRAP_FILE)) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
            removed => removed.map_err(OpenError::Storage)?,
        }

        // This comes before any metric is registered, so that the caller can rejoin and try again.
        let log = match storage::load_log(data_dir.path(), registry).await {
            Err(OpenError::Corrupt(error)) => return Err(OpenError::CorruptLog(error)),
            opened => opened?,
        };
        let state_metrics = StateMetrics::register(registry)?;
        let metrics = Arc::new(ConsensusMetrics::register(registry)?);
        let session_metrics = SessionMetrics::register(registry)?;
        let gauges = RaftGauges::register(registry)?;
        let repair_metrics = RepairMetrics::register(registry)?;
        let peer_metrics = PeerMetrics::register(registry)?;
        let loader = CheckpointLoader {
            options: &options,
            identity: &identity,
            log: &log,
            registry: &peer_registry,
            listener: &listener,
        };
        let (checkpoints, view) = loader
            .load(&state_metrics, &repair_metrics.checkpoints)
            .await?;
        checkpoints.set_repair_counter(&repair_metrics.checkpoints);
        if is_replacing_log {
            checkpoints.record_repair("log");
        }
        match data_dir.repair_identity(&identity).await {
            Ok(true) => checkpoints.record_repair(IDENTITY_FILE),
            Ok(false) => {}
            // One of the two files is intact, and the next start tries again.
            Err(error) => tracing::warn!(%error, "failed to rewrite identity.json or its copy"),
        }
        let checkpoints = Arc::new(checkpoints);
        let watches = Watches::new(&view);
        let state = StateHandle::new(view);
        let name = identity.name.clone();
        let peers = Peers::new(
            identity.cluster_id,
            identity.node_id,
            name,
            Arc::clone(&peer_registry),
            peer_metrics.clone(),
        );
        let last_term = log.current_vote().get().term;
        let start_raft = || {
            let machine = StateMachine::new(
                state.clone(),
                Arc::clone(&checkpoints),
                Arc::clone(&watches),
                state_metrics.clone(),
            );
            let (config, network) = (Arc::clone(&config), NetworkFactory(Arc::clone(&peers)));
            Raft::new(identity.node_id, config, network, log.clone(), machine)
        };
        let has_suspect_file = || {
            let log = state.with_state(|state| state.history.log.clone());
            log.files().iter().any(|file| file.is_suspect())
        };
        let raft = match start_raft().await {
            // Replaying the log needs a value from another member, which may be starting too and need
            // one from this node. The rest is therefore replayed once requests are served.
            Err(error) if has_suspect_file() => {
                tracing::warn!(%error, "postponing the replay of the log");
                log.forget_committed();
                start_raft().await
            }
            started => started,
        };
        let raft = raft.map_err(|error| OpenError::Raft(error.to_string()))?;
        let values = Arc::clone(checkpoints.value_directory());
        let replica_calls = values.replicas.connect();
        let elections = Arc::new(ElectionGate::for_raft(raft.clone()));
        let quarantine_marker = data_dir.path().join(QUARANTINE_FILE);
        if let Some(cause) =
            quarantine::read_marker(&quarantine_marker).map_err(marker_read_error)?
        {
            // This must happen before the first election, which starts a few hundred milliseconds
            // after startup.
            elections.block(ElectionBlocker::Quarantine);
            state.quarantine().enter(cause);
        }
        state.mark_started();
        let capacity = Arc::new(ClusterCapacity::new(
            identity.node_id,
            options.data_bytes_max,
            options.memory_bytes_max,
            Arc::clone(&disk),
        ));
        let limits = ProposalLimits {
            proposals_max: options.proposals_max,
            request_timeout: options.request_timeout,
            idempotency: IdempotencyLimits {
                bytes_max: options.idempotency_bytes_max,
                keys_max: options.idempotency_keys_max,
            },
        };
        let stall = StallDetector::new(log.in_flight_sync(), options.stall_timeout);
        let read_index = Arc::new(ReadIndex::new(
            raft.clone(),
            log.current_vote(),
            Arc::clone(&peers),
            state.clone(),
        ));
        let clock_anchor_path = data_dir.path().join(CLOCK_FILE);
        let clock_anchor = match ClockAnchor::read(&clock_anchor_path) {
            // The clock is then estimated as after a restore, and the file is written again.
            Err(error) if error.kind() == std::io::ErrorKind::InvalidData => {
                tracing::warn!(%error, "ignoring the clock file");
                checkpoints.record_repair(CLOCK_FILE);
                None
            }
            read => read.map_err(OpenError::Storage)?,
        };
        let boot_anchor = ClockAnchor::read_for_boot(&data_dir.path().join(BOOT_CLOCK_FILE));
        let clock = Arc::new(Clock::new(clock_anchor).with_boot_anchor(boot_anchor));
        let proposer = Proposer::new(
            raft.clone(),
            state.clone(),
            values,
            limits,
            Arc::clone(&metrics),
            Arc::clone(&capacity),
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
            session_metrics,
        ));
        let reporter = Arc::new(StatusReporter {
            raft: raft.clone(),
            state: state.clone(),
            disk: Arc::clone(&disk),
            log: log.clone(),
            stall: stall.clone(),
            data_bytes_max: options.data_bytes_max,
            memory_bytes_max: options.memory_bytes_max,
            http_advertise: options.http_advertise.clone(),
        });

        let mut tasks = Vec::new();
        let (leadership, leadership_task) =
            leader_router::watch_leadership(&raft, &gauges, last_term);
        tasks.push(leadership_task);
        let new_transfer =
            || LeadershipTransfer::new(raft.clone(), Arc::clone(&peers), leadership.clone());
        tasks.push(tokio::spawn(disk_stall::run(
            stall.clone(),
            raft.clone(),
            Arc::clone(&elections),
            new_transfer(),
            gauges.clone(),
        )));
        let capacity_monitor = CapacityMonitor {
            reporter: Arc::clone(&reporter),
            capacity: Arc::clone(&capacity),
            peers: Arc::clone(&peers),
            elections: Arc::clone(&elections),
            transfer: new_transfer(),
            stall_transfers: gauges.stall_transfers.clone(),
        };
        tasks.push(tokio::spawn(capacity_monitor.run()));
        let verify_metrics = VerifyMetrics::register(registry)?;
        tasks.push(tokio::spawn(enforce_quarantine(QuarantineContext {
            state: state.clone(),
            watches: Arc::clone(&watches),
            raft: raft.clone(),
            elections: Arc::clone(&elections),
            transfer: new_transfer(),
            metrics: verify_metrics.clone(),
            marker_path: quarantine_marker,
            // One timeout for leader stickiness to lapse, one for another node to campaign, and one
            // for it to win.
            leaderless_timeout: 3 * options.election_timeout_max,
        })));
        tasks.push(tokio::spawn(Arc::clone(&disk).run()));
        let admission = Arc::new(BootstrapAdmission::new(
            Arc::clone(&data_dir),
            identity.clone(),
        ));
        let membership = MembershipManager::new(
            raft.clone(),
            Arc::clone(&peers),
            Arc::clone(&elections),
            options.members.clone(),
            (options.election_timeout_min, options.election_timeout_max),
        );
        tasks.push(tokio::spawn(Arc::clone(&membership).run_maintenance()));
        let queries = Arc::new(AdminDispatcher::default());
        let stopping = watch::Sender::new(false);
        let service = Arc::new(RpcServer {
            membership: Arc::clone(&membership),
            identity: identity.clone(),
            admission: Arc::clone(&admission),
            raft: raft.clone(),
            state: state.clone(),
            proposer: Arc::clone(&proposer),
            read_index: Arc::clone(&read_index),
            sessions: Arc::clone(&sessions),
            clock: Arc::clone(&clock),
            status: Arc::clone(&reporter),
            registry: peer_registry,
            checkpoints: Arc::clone(&checkpoints),
            watches: Arc::clone(&watches),
            snapshot_slot: SnapshotSlot::new(),
            admin: Arc::clone(&queries),
            stopping: stopping.clone(),
            metrics: peer_metrics,
        });
        tasks.push(tokio::spawn(rpc_server::serve(listener, service)));
        tasks.push(tokio::spawn(
            admission.finish_bootstrap(raft.clone(), state.clone()),
        ));
        tasks.push(tokio::spawn(background::trigger_checkpoints(
            raft.clone(),
            state.clone(),
            Arc::clone(&checkpoints),
            Arc::clone(&disk),
            Arc::clone(&capacity),
            options.clone(),
        )));
        tasks.push(tokio::spawn(background::purge_log(
            raft.clone(),
            log.clone(),
            Arc::clone(&checkpoints),
            Arc::clone(&disk),
            Arc::clone(&capacity),
            Arc::clone(&peers),
            options.clone(),
        )));

        let router = Arc::new(LeaderRouter {
            leadership,
            raft: raft.clone(),
            proposer: Arc::clone(&proposer),
            read_index,
            metrics,
            peers,
            tracer: options.tracer.clone(),
        });
        let failure_detector = FailureDetector::new(raft.clone(), Arc::clone(&router), elections);
        tasks.push(tokio::spawn(Arc::clone(&failure_detector).run()));
        tasks.push(tokio::spawn(replicas::deliver(
            replica_calls,
            Arc::clone(&router.peers),
            state.clone(),
        )));
        let replica = (state.clone(), BlockingPool::new(replicas::CONCURRENCY_MAX));
        let repairs = repair_metrics.clone();
        queries.register_store_handler(Box::new(move |topic, request| {
            let report = repairs.report();
            let (failure_detector, (state, reads)) =
                (Arc::clone(&failure_detector), replica.clone());
            Box::pin(async move {
                match &*topic {
                    replicas::TOPIC => replicas::respond(&state, &reads, &request).await,
                    replicas::REPORT_TOPIC => replicas::encode_report(report),
                    _ => failure_detector.handle_request(&request).await,
                }
            })
        }));
        let reads = Arc::new(ReadBarrier::new(Arc::clone(&router), state.clone()));
        let (failure_sender, failure) = watch::channel(None);
        tasks.push(tokio::spawn(log_regression::run(
            Arc::clone(&router.peers.registry),
            options.data_dir.clone(),
            failure_sender.clone(),
        )));
        tasks.push(tokio::spawn(superseded::run(
            identity.clone(),
            options.bootstrap,
            Arc::clone(&router.peers.registry),
            state.clone(),
            options.data_dir.clone(),
            failure_sender.clone(),
        )));
        let collector = Arc::new(GarbageCollector {
            state: state.clone(),
            checkpoints: Arc::clone(&checkpoints),
            watches: Arc::clone(&watches),
            disk: Arc::clone(&disk),
        });
        tasks.push(tokio::spawn(
            Arc::clone(&collector).run(failure_sender.clone()),
        ));
        tasks.push(tokio::spawn(history::compact(
            Arc::clone(&proposer),
            state.clone(),
            Arc::clone(&clock),
            Arc::clone(&capacity),
            router.leadership.clone(),
            HistoryLimits {
                retention: options.history_retention,
                bytes_max: options.history_bytes_max,
            },
            failure_sender.clone(),
        )));
        tasks.push(tokio::spawn(replicas::replace_blocked_state(
            Arc::clone(&collector),
            Arc::clone(&router.peers),
        )));
        let scrub_request = Arc::new(Notify::new());
        let repairer = Arc::new(Repairer {
            collector: Arc::clone(&collector),
            metrics: repair_metrics.clone(),
            scrub_request: Arc::clone(&scrub_request),
            lost_keys: Mutex::default(),
        });
        tasks.push(tokio::spawn(repairer.run(failure_sender.clone())));
        tasks.push(tokio::spawn(scrub::run(
            collector,
            raft.clone(),
            log.clone(),
            options.scrub_interval,
            scrub_request,
        )));
        let monitored_log = log.clone();
        let log_failure = move || monitored_log.failure();
        tasks.push(tokio::spawn(background::monitor_raft_failure(
            raft.metrics(),
            log_failure,
            failure_sender,
        )));
        let (caught_up_sender, caught_up) = watch::channel(false);
        let (task_raft, task_state) = (raft.clone(), state.clone());
        tasks.push(tokio::spawn(async move {
            background::wait_for_catch_up(&task_raft, &task_state, &caught_up_sender).await
        }));
        tasks.push(tokio::spawn(key_expiry::run(
            proposer,
            state.clone(),
            Arc::clone(&clock),
            router.leadership.clone(),
        )));
        tasks.push(tokio::spawn(
            Arc::clone(&sessions).run_expiry(router.leadership.clone()),
        ));
        tasks.push(tokio::spawn(staleness::monitor(
            Arc::clone(&watches),
            Arc::clone(&reads),
            Arc::clone(&router),
            Arc::clone(&membership),
            options.election_timeout_max,
        )));
        tasks.push(tokio::spawn(clock_sync::run(
            Arc::clone(&router),
            state.clone(),
            Arc::clone(&clock),
            data_dir.path().to_owned(),
        )));
        let verifier = Arc::new(verification::new_verifier(
            Arc::clone(&router),
            state.clone(),
            verify_metrics,
            options.request_timeout,
        ));
        tasks.push(tokio::spawn(verification::verify_periodically(
            Arc::clone(&verifier),
            router.leadership.clone(),
            options.verify_interval,
        )));

        let renewals = RenewalBatcher::new(Arc::clone(&router), Arc::clone(&sessions));
        Ok(Self {
            identity,
            options,
            raft,
            state,
            watches,
            checkpoints,
            scans: BlockingPool::new(SCANS_MAX),
            router,
            membership,
            read_barrier: reads,
            renewals,
            sessions,
            clock,
            disk,
            stall_detector: stall,
            reporter,
            admin_dispatcher: queries,
            stopping,
            verifier,
            log,
            gauges,
            repair_metrics,
            caught_up,
            failure,
            tasks,
            _data_dir: data_dir,
        })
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
        pending_identity => (
            None,
            pending_identity.map(|pending_identity| pending_identity.cluster_id),
        ),
    };
    let mut addresses = options.join.clone();
    if addresses.is_empty() && reservation.is_none() {
        match bootstrap::form_or_join(
            empty_node(options, Arc::clone(&dir), invited_to, peer_registry)?,
            listener,
        )
        .await
        {
            Err(BootstrapError::PeerRestored(address)) => addresses.push(address),
            result => return Ok(result?),
        }
    }
    let join = JoinRequest {
        name: options.name.clone(),
        peer: options.peer_advertise.clone(),
        http: options.http_advertise.clone(),
        role: options.members.role,
        replaces: options.replace.clone(),
        reserved_id: None,
        level: LEVEL_LATEST,
    };
    Ok(JoinClient {
        dir,
        request: join,
        addresses,
        reservation,
        registry: Arc::clone(peer_registry),
    }
    .run(listener)
    .await?)
}

fn empty_node(
    options: &StoreOptions,
    dir: Arc<DataDir>,
    invited_to: Option<u128>,
    peer_registry: &Arc<PeerRegistry>,
) -> Result<EmptyNode, BootstrapError> {
    Ok(EmptyNode {
        dir,
        name: options.name.clone(),
        members: assign_ids(&options.name, &options.initial_cluster)?,
        invited_to,
        fence: Mutex::default(),
        registry: Arc::clone(peer_registry),
        policy: options.bootstrap,
    })
}
