//! Spawns the tasks that run for as long as the store is open. After a panic, each is either
//! restarted or stops the node: see [`hearthdb_monitoring::supervisor`].

use std::future::ready;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use hearthdb_io::threads::blocking::BlockingPool;
use hearthdb_monitoring::supervisor::{Supervisor, essential};
use hearthdb_state::state::memory::history_allowance_bytes;
use hearthdb_state::value_log::replicas::ReplicaCall;
use hearthdb_storage::disk::data_dir::{DataDir, QUARANTINE_FILE};
use hearthdb_storage::spare::SpareFiles;
use parking_lot::Mutex;
use prometheus::IntGauge;
use tokio::sync::{Notify, mpsc, watch};

use crate::consensus::capacity::ClusterCapacity;
use crate::consensus::election_gate::ElectionGate;
use crate::consensus::state_machine::replacement::Replacer;
use crate::membership::bootstrap::admission::BootstrapAdmission;
use crate::store::failover::capacity::CapacityMonitor;
use crate::store::failover::failure_detector::FailureDetector;
use crate::store::failover::leader_placement::LeaderPlacement;
use crate::store::failover::{disk_stall, election_backoff, raft_failure};
use crate::store::leadership_transfer::LeadershipTransfer;
use crate::store::maintenance::application::ApplicationMonitor;
use crate::store::maintenance::defragmenter::Defragmenter;
use crate::store::maintenance::held_views;
use crate::store::maintenance::history::{self, GarbageCollector};
use crate::store::maintenance::history_size::{self, HistoryLimits, SizeLimiter};
use crate::store::maintenance::index_builder::IndexBuilder;
use crate::store::maintenance::{
    catch_up, checkpoint_schedule, clock_sync, key_expiry, peer_port, purge_log, staleness,
    wall_time,
};
use crate::store::options::StoreOptions;
use crate::store::repair::history::{self as history_repair, StateRepairer, verify_values};
use crate::store::repair::superseded::ClusterPrecedence;
use crate::store::repair::value_files::Repairer;
use crate::store::repair::{file_scrub, log_recovery, refusal, scrub};
use crate::store::rpc_server::RpcServer;
use crate::store::rpc_server::snapshot_slot::SnapshotSlot;
use crate::store::startup::checkpoint_repair::VERIFY_TOPIC;
use crate::store::startup::identity::LocalNode;
use crate::store::startup::metrics::Metrics;
use crate::store::startup::replica::Replica;
use crate::store::verification::metrics::VerifyMetrics;
use crate::store::verification::quarantine::{QuarantineContext, enforce_quarantine};
use crate::store::{RaftStore, idle, replicas, rpc_server, verification};
use crate::transport::metrics::PeerMetrics;
use crate::transport::socket::tcp::TcpListener;

/// The components that the tasks need and the store does not keep.
pub(super) struct TaskContext {
    pub(super) data_dir: Arc<DataDir>,
    pub(super) elections: Arc<ElectionGate>,
    pub(super) capacity: Arc<ClusterCapacity>,
    pub(super) peer_metrics: PeerMetrics,
    pub(super) verify_metrics: VerifyMetrics,
    /// A task sends a reason to stop the node.
    pub(super) failure: watch::Sender<Option<String>>,
    pub(super) caught_up: watch::Sender<bool>,
    supervisor: Supervisor,
    memory_short: IntGauge,
    /// Starts the next scrub early.
    scrub_request: Arc<Notify>,
}

impl TaskContext {
    pub(super) fn new(
        options: &StoreOptions,
        node: &LocalNode,
        replica: &Replica,
        metrics: &Metrics,
    ) -> Self {
        Self {
            data_dir: Arc::clone(&node.data_dir),
            elections: Arc::clone(&replica.elections),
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
            supervisor: metrics.supervisor.clone(),
            memory_short: metrics.state.memory_short.clone(),
            scrub_request: Arc::default(),
        }
    }
}

impl RaftStore {
    pub(super) fn spawn_tasks(
        &mut self,
        context: &TaskContext,
        listener: TcpListener,
        replica_calls: mpsc::Receiver<ReplicaCall>,
    ) {
        self.spawn_leadership_guards(context);
        let backoff = (Arc::clone(&self.router), Arc::clone(&context.elections));
        self.spawn_restarting(context, "election backoff", backoff, |(router, elections)| {
            election_backoff::run(router, elections)
        });
        self.spawn_restarting(context, "disk monitor", Arc::clone(&self.disk), |disk| disk.run());
        let membership = Arc::clone(&self.membership);
        self.spawn_restarting(context, "membership", membership, |it| it.run_maintenance());
        let replacer = self.spawn_state_repair(context);
        let port = (Arc::clone(&self.router), self.state.clone(), self.identity.node_id);
        self.spawn_restarting(context, "peer port", port, |(router, state, node_id)| {
            peer_port::close(router, state, node_id)
        });
        self.spawn_rpc_server(context, listener, replacer);
        self.spawn_checkpointing(context);
        let collector = Arc::new(GarbageCollector {
            state: self.state.clone(),
            checkpoints: Arc::clone(&self.checkpoints),
            watches: Arc::clone(&self.watches),
            disk: Arc::clone(&self.disk),
            // The other half is for the deletions until the next eviction.
            resident_bytes_max: history_allowance_bytes(self.options.memory_bytes_max) / 2,
            last_collection: Mutex::default(),
        });
        self.spawn_peer_queries(context, Arc::clone(&collector), replica_calls);
        self.spawn_cluster_checks(context);
        self.spawn_storage_maintenance(context, collector);
        self.spawn_progress_monitors(context);
        self.spawn_timers(context);
        self.spawn_restarting(context, "idle detector", Arc::clone(&self.idle), |idle| idle.run());
        let index_builder = IndexBuilder {
            router: Arc::clone(&self.router),
            state: self.state.clone(),
            values: Arc::clone(self.checkpoints.value_directory()),
            capacity: Arc::clone(&context.capacity),
            idle: Arc::clone(&self.idle),
        };
        self.spawn_restarting(context, "index builder", index_builder, IndexBuilder::run);
        let defragmenter =
            Defragmenter::new(self.state.clone(), &self.options, context.memory_short.clone());
        self.spawn_restarting(context, "defragmenter", defragmenter, Defragmenter::run);
    }

    /// Spawns `start(input)`, and again after each panic.
    fn spawn_restarting<T: Clone + Send + 'static, F: Future<Output = ()> + Send + 'static>(
        &mut self,
        context: &TaskContext,
        name: &'static str,
        input: T,
        start: impl Fn(T) -> F + Send + 'static,
    ) {
        self.spawn(context.supervisor.restarting(name, input, start));
    }

    /// Spawns a task whose panic stops the node.
    fn spawn_essential(
        &mut self,
        context: &TaskContext,
        name: &'static str,
        task: impl Future<Output = ()> + Send + 'static,
    ) {
        self.spawn(essential(name, context.failure.clone(), task));
    }

    fn spawn(&mut self, task: impl Future<Output = ()> + Send + 'static) {
        // Boxed, so that all tasks share one instance of tokio's task code.
        self.tasks.push(tokio::spawn(Box::pin(task) as BoxFuture<'static, ()>));
    }

    /// Keeps a stalled, full, badly connected or quarantined node from leading.
    fn spawn_leadership_guards(&mut self, context: &TaskContext) {
        let router = Arc::clone(&self.router);
        let new_transfer = || {
            let peers = Arc::clone(&router.peers);
            LeadershipTransfer::new(router.raft.clone(), peers, router.leadership.clone())
        };
        self.spawn_essential(
            context,
            "disk stall guard",
            disk_stall::run(
                self.stall_detector.clone(),
                self.raft.clone(),
                Arc::clone(&context.elections),
                new_transfer(),
                self.gauges.clone(),
            ),
        );
        let capacity_monitor = CapacityMonitor {
            reporter: Arc::clone(&self.reporter),
            capacity: Arc::clone(&context.capacity),
            peers: Arc::clone(&router.peers),
            elections: Arc::clone(&context.elections),
            transfer: new_transfer(),
            stall_transfers: self.gauges.stall_transfers.clone(),
        };
        self.spawn_essential(context, "capacity monitor", capacity_monitor.run());
        let placement =
            (Arc::clone(&self.reporter), Arc::clone(&router.peers), Arc::clone(&context.elections));
        self.spawn_restarting(
            context,
            "leader placement",
            placement,
            |(reporter, peers, elections)| LeaderPlacement { reporter, peers, elections }.run(),
        );
        self.spawn_essential(
            context,
            "quarantine",
            enforce_quarantine(QuarantineContext {
                state: self.state.clone(),
                watches: Arc::clone(&self.watches),
                raft: self.raft.clone(),
                elections: Arc::clone(&context.elections),
                transfer: new_transfer(),
                metrics: context.verify_metrics.clone(),
                marker_path: context.data_dir.path().join(QUARANTINE_FILE),
                // One timeout for leader stickiness to lapse, one for another node to campaign, and one
                // for it to win.
                leaderless_timeout: 3 * self.options.election_timeout_max,
            }),
        );
    }

    /// Returns the [`Replacer`], which a repair shares with the receiver of snapshots.
    fn spawn_state_repair(&mut self, context: &TaskContext) -> Arc<Replacer> {
        let replacer = Arc::new(Replacer {
            live: self.state.clone(),
            log: self.log.clone(),
            checkpoints: Arc::clone(&self.checkpoints),
            watches: Arc::clone(&self.watches),
            spares: SpareFiles::new(&self.options.data_dir),
            second_state_bytes_max: self.options.second_state_bytes_max,
            scrub_request: Arc::clone(&context.scrub_request),
            failure: context.failure.clone(),
            turn: tokio::sync::Mutex::default(),
            snapshot_offered: tokio::sync::Notify::new(),
        });
        let (peers, leadership) = (Arc::clone(&self.router.peers), self.router.leadership.clone());
        let repairer = StateRepairer {
            replacer: Arc::clone(&replacer),
            router: Arc::clone(&self.router),
            transfer: LeadershipTransfer::new(self.raft.clone(), peers, leadership),
            disk: Arc::clone(&self.disk),
            repairs: self.repair_metrics.checkpoints.clone(),
        };
        self.spawn_essential(context, "state repair", repairer.run());
        replacer
    }

    fn spawn_rpc_server(
        &mut self,
        context: &TaskContext,
        listener: TcpListener,
        replacer: Arc<Replacer>,
    ) {
        let admission =
            Arc::new(BootstrapAdmission::new(Arc::clone(&context.data_dir), self.identity.clone()));
        let registry = &self.router.peers.registry;
        let precedence = Arc::new(ClusterPrecedence::new(&self.options, &self.identity, registry));
        let (calls, failure) =
            (context.peer_metrics.foreign_calls.clone(), context.failure.clone());
        self.spawn_essential(
            context,
            "cluster precedence",
            Arc::clone(&precedence).run(self.raft.clone(), calls, failure),
        );
        let server = Arc::new(RpcServer {
            precedence,
            history: Arc::clone(&self.router.history),
            membership: Arc::clone(&self.membership),
            change_timeout: self.options.request_timeout.mul_f32(1.8),
            identity: self.identity.clone(),
            admission: Arc::clone(&admission),
            raft: self.raft.clone(),
            state: self.state.clone(),
            proposer: Arc::clone(&self.router.proposer),
            read_index: Arc::clone(&self.router.read_index),
            reads: Arc::clone(&self.read_barrier),
            sessions: Arc::clone(&self.sessions),
            clock: Arc::clone(&self.clock),
            status: Arc::clone(&self.reporter),
            peers: Arc::clone(&self.router.peers),
            checkpoints: Arc::clone(&self.checkpoints),
            watches: Arc::clone(&self.watches),
            snapshot_slot: SnapshotSlot::new(),
            replacer,
            admin: Arc::clone(&self.admin_dispatcher),
            stopping: self.stopping.clone(),
            metrics: context.peer_metrics.clone(),
        });
        self.spawn_essential(
            context,
            "peer listener",
            rpc_server::listener::serve(listener, server),
        );
        self.spawn_essential(
            context,
            "bootstrap admission",
            admission.finish_bootstrap(self.raft.clone(), self.state.clone()),
        );
    }

    fn spawn_checkpointing(&mut self, context: &TaskContext) {
        let shared = (
            self.raft.clone(),
            Arc::clone(&self.checkpoints),
            Arc::clone(&self.disk),
            Arc::clone(&context.capacity),
            self.options.clone(),
        );
        let state = self.state.clone();
        self.spawn_restarting(
            context,
            "checkpoint schedule",
            shared.clone(),
            move |(raft, checkpoints, disk, capacity, options)| {
                checkpoint_schedule::run(raft, state.clone(), checkpoints, disk, capacity, options)
            },
        );
        let log = self.log.clone();
        let peers = Arc::clone(&self.router.peers);
        self.spawn_restarting(
            context,
            "log purge",
            shared,
            move |(raft, checkpoints, disk, capacity, options)| {
                let peers = Arc::clone(&peers);
                purge_log::run(raft, log.clone(), checkpoints, disk, capacity, peers, options)
            },
        );
    }

    /// Starts both sides of the admin channel's topics: failure detection and replica reads.
    fn spawn_peer_queries(
        &mut self,
        context: &TaskContext,
        collector: Arc<GarbageCollector>,
        replica_calls: mpsc::Receiver<ReplicaCall>,
    ) {
        let detector = FailureDetector::new(
            self.raft.clone(),
            Arc::clone(&self.router),
            Arc::clone(&context.elections),
        );
        self.spawn_restarting(
            context,
            "failure detector",
            Arc::clone(&detector),
            FailureDetector::run,
        );
        let peers = Arc::clone(&self.router.peers);
        self.spawn_essential(
            context,
            "replica reads",
            replicas::deliver(replica_calls, peers, self.state.clone()),
        );
        detector.serve(&self.admin_dispatcher);
        self.serve_reports();
        self.serve_reads(collector);
    }

    /// Serves the topics whose response is in memory.
    fn serve_reports(&self) {
        let repairs = self.repair_metrics.clone();
        self.serve_topic(replicas::REPORT_TOPIC, move |()| ready(Ok(repairs.report())));
        let detector = Arc::clone(&self.idle);
        self.serve_topic(idle::TOPIC, move |()| ready(Ok(detector.is_node_idle())));
        let state = self.state.clone();
        self.serve_topic(history_repair::TOPIC, move |()| {
            ready(Ok(history_repair::damaged_revision(&state)))
        });
        let clock = Arc::clone(&self.clock);
        self.serve_topic(wall_time::TOPIC, move |()| {
            let unknown = "the node has not learned the cluster clock yet";
            ready(clock.wall_offset_ms().ok_or_else(|| unknown.to_owned()))
        });
    }

    /// Serves the topics that read files.
    fn serve_reads(&self, collector: Arc<GarbageCollector>) {
        let pool = BlockingPool::new(replicas::CONCURRENCY_MAX);
        let (state, reads) = (self.state.clone(), pool.clone());
        self.serve_topic(replicas::TOPIC, move |request| {
            let (state, reads) = (state.clone(), reads.clone());
            async move { replicas::respond(&state, &reads, request).await }
        });
        let (state, reads) = (self.state.clone(), pool.clone());
        self.serve_topic(VERIFY_TOPIC, move |()| {
            let (state, reads) = (state.clone(), reads.clone());
            async move { reads.run(move || verify_values(&state)).await.map_err(|it| it.to_string()) }
        });
        self.serve_topic(history_size::TOPIC, move |()| {
            let (collector, reads) = (Arc::clone(&collector), pool.clone());
            async move {
                reads.run(move || collector.measure_space()).await.map_err(|it| it.to_string())
            }
        });
    }

    /// Stops the node if its log lost acknowledged entries, or if the cluster is another application's.
    fn spawn_cluster_checks(&mut self, context: &TaskContext) {
        if let Some(own) = self.options.application.clone() {
            let monitor = ApplicationMonitor {
                own,
                node_id: self.identity.node_id,
                router: Arc::clone(&self.router),
                reads: Arc::clone(&self.read_barrier),
                is_checked: Arc::clone(&self.is_application_checked),
            };
            self.spawn_essential(
                context,
                "application check",
                monitor.run(context.failure.clone()),
            );
        }
        self.spawn_essential(
            context,
            "refusal monitor",
            refusal::run(
                Arc::clone(&self.router.peers.registry),
                self.options.data_dir.clone(),
                context.failure.clone(),
            ),
        );
    }

    /// Starts garbage collection, compaction, repair and the scrub.
    fn spawn_storage_maintenance(
        &mut self,
        context: &TaskContext,
        collector: Arc<GarbageCollector>,
    ) {
        self.spawn_essential(
            context,
            "garbage collection",
            Arc::clone(&collector)
                .run(Arc::clone(&self.collection_requests), context.failure.clone()),
        );
        let memory_bytes_max = self.options.memory_bytes_max;
        self.spawn_restarting(context, "held views", self.state.clone(), move |state| {
            held_views::limit(state, memory_bytes_max)
        });
        let limits = HistoryLimits {
            retention: self.options.history_retention,
            bytes_max: self.options.history_bytes_max,
        };
        let sizes =
            (Arc::clone(&context.capacity), Arc::clone(&self.router), Arc::clone(&collector));
        let clock = Arc::clone(&self.clock);
        let failure = context.failure.clone();
        self.spawn_restarting(
            context,
            "history compaction",
            sizes,
            move |(capacity, router, collector)| {
                let limiter = SizeLimiter { limits, capacity, router, collector, live_bytes: None };
                history::compact(limiter, Arc::clone(&clock), failure.clone())
            },
        );
        self.spawn_essential(
            context,
            "log metadata",
            log_recovery::sync_metadata(self.log.clone()),
        );
        self.spawn_essential(
            context,
            "log refill",
            log_recovery::await_refill(
                self.log.clone(),
                Arc::clone(&context.elections),
                self.state.clone(),
                Arc::clone(&self.checkpoints),
                self.options.data_dir.clone(),
            ),
        );
        let files = file_scrub::FileScrubber {
            raft: self.raft.clone(),
            log: self.log.clone(),
            state: self.state.clone(),
            checkpoints: Arc::clone(&self.checkpoints),
            spares: SpareFiles::new(&self.options.data_dir),
        };
        self.spawn_restarting(context, "log scrub", files.clone(), |files| {
            files.scrub_after_failed_reads()
        });
        let scrub_request = Arc::clone(&context.scrub_request);
        let repairer = Arc::new(Repairer {
            collector: Arc::clone(&collector),
            metrics: self.repair_metrics.clone(),
            scrub_request: Arc::clone(&scrub_request),
            lost_keys: Mutex::default(),
            log: self.log.clone(),
            spares: SpareFiles::new(&self.options.data_dir),
            searched: Mutex::default(),
            caught_up: context.caught_up.subscribe(),
        });
        self.spawn_essential(context, "value repair", repairer.run(context.failure.clone()));
        let interval = self.options.scrub_interval;
        let scrubbed = (collector, files, scrub_request);
        self.spawn_restarting(context, "scrub", scrubbed, move |(collector, files, request)| {
            scrub::run(collector, files, interval, request)
        });
    }

    /// Reports when Raft has failed or the directory is displaced, and when the node has caught up.
    fn spawn_progress_monitors(&mut self, context: &TaskContext) {
        let (dir, failure) = (Arc::clone(&context.data_dir), context.failure.clone());
        let cluster_id = Some(self.identity.cluster_id);
        self.spawn_essential(context, "directory monitor", async move {
            failure.send_replace(Some(dir.wait_until_displaced(cluster_id).await.to_string()));
        });
        let log = self.log.clone();
        self.spawn_essential(
            context,
            "Raft monitor",
            raft_failure::run(self.raft.metrics(), move || log.failure(), context.failure.clone()),
        );
        let (raft, state) = (self.raft.clone(), self.state.clone());
        let caught_up = context.caught_up.clone();
        self.spawn_essential(context, "catch-up", async move {
            catch_up::run(&raft, &state, &caught_up).await
        });
    }

    /// Starts expiry, the staleness monitor, clock synchronization and periodic hash checks.
    fn spawn_timers(&mut self, context: &TaskContext) {
        let leadership = self.router.leadership.clone();
        let expiry = (
            Arc::clone(&self.router.proposer),
            self.state.clone(),
            Arc::clone(&self.clock),
            leadership.clone(),
        );
        self.spawn_restarting(
            context,
            "key expiry",
            expiry,
            |(proposer, state, clock, leadership)| {
                key_expiry::run(proposer, state, clock, leadership)
            },
        );
        let sessions = (Arc::clone(&self.sessions), leadership.clone());
        self.spawn_restarting(context, "session expiry", sessions, |(sessions, leadership)| {
            sessions.run_expiry(leadership)
        });
        let reads = Arc::clone(&self.read_barrier);
        self.spawn_restarting(context, "read freshness", Arc::clone(&reads), |it| it.keep_fresh());
        let monitored = (
            Arc::clone(&self.watches),
            reads,
            Arc::clone(&self.router),
            Arc::clone(&self.membership),
        );
        let timeout = self.options.election_timeout_max;
        self.spawn_restarting(
            context,
            "staleness monitor",
            monitored,
            move |(watches, reads, router, membership)| {
                staleness::monitor(watches, reads, router, membership, timeout)
            },
        );
        self.spawn_essential(
            context,
            "clock synchronization",
            clock_sync::run(
                Arc::clone(&self.router),
                self.state.clone(),
                Arc::clone(&self.clock),
                context.data_dir.path().to_owned(),
            ),
        );
        let verified = (Arc::clone(&self.verifier), leadership);
        let interval = self.options.verify_interval;
        self.spawn_restarting(context, "hash checks", verified, move |(verifier, leadership)| {
            verification::verify_periodically(verifier, leadership, interval)
        });
    }
}
