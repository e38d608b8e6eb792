//! Connects the components that handle requests to a running Raft node.

use std::sync::Arc;

use hearthdb_io::threads::blocking::BlockingPool;
use hearthdb_storage::log::in_flight_sync::StallDetector;
use tokio::sync::watch;
use tokio::task::JoinHandle;

use crate::consensus::history_check::HistoryCheck;
use crate::consensus::idempotency_quota::IdempotencyLimits;
use crate::consensus::proposer::{ProposalLimits, Proposer, ProposerParts};
use crate::consensus::read_index::ReadIndex;
use crate::membership::reconfiguration::MembershipManager;
use crate::store::api::read::SCANS_MAX;
use crate::store::idle::IdleDetector;
use crate::store::leader_router::LeaderRouter;
use crate::store::options::StoreOptions;
use crate::store::read_barrier::ReadBarrier;
use crate::store::sessions::RenewalBatcher;
use crate::store::sessions::manager::SessionManager;
use crate::store::startup::identity::LocalNode;
use crate::store::startup::metrics::Metrics;
use crate::store::startup::replica::Replica;
use crate::store::startup::tasks::TaskContext;
use crate::store::status::StatusReporter;
use crate::store::{RaftStore, leader_router, verification};

impl RaftStore {
    /// Creates a store whose background tasks have yet to be spawned.
    pub(super) fn assemble(
        options: StoreOptions,
        node: LocalNode,
        replica: Replica,
        metrics: Metrics,
        context: &TaskContext,
    ) -> Self {
        let stall = StallDetector::new(replica.log.in_flight_sync(), options.stall_timeout);
        let (router, leadership_task) =
            create_router(&options, &replica, &metrics, context, &stall);
        let Replica { raft, state, log, clock, .. } = replica;
        let sessions = Arc::new(SessionManager::new(
            raft.clone(),
            state.clone(),
            Arc::clone(&router.proposer),
            Arc::clone(&router.read_index),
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
            checkpoints: Arc::clone(&replica.checkpoints),
            http_advertise: options.http_advertise.clone(),
            aside_directories: node.aside_directories,
            application: options.application.clone(),
        });
        let membership = MembershipManager::new(
            raft.clone(),
            Arc::clone(&router.peers),
            Arc::clone(&replica.elections),
            options.members.clone(),
            (options.election_timeout_min, options.election_timeout_max),
        );
        let verifier = verification::new_verifier(
            Arc::clone(&router),
            state.clone(),
            metrics.verify,
            options.request_timeout,
        );
        Self {
            read_barrier: Arc::new(ReadBarrier::new(Arc::clone(&router), state.clone())),
            idle: Arc::new(IdleDetector::new(Arc::clone(&router), state.clone())),
            renewals: RenewalBatcher::new(
                Arc::clone(&router),
                Arc::clone(&sessions),
                metrics.supervisor,
            ),
            has_stopped_writes: false.into(),
            started_after_crash: false,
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

/// Creates the path of reads and writes to the leader, and the task that tracks the leader.
fn create_router(
    options: &StoreOptions,
    replica: &Replica,
    metrics: &Metrics,
    context: &TaskContext,
    stall: &StallDetector,
) -> (Arc<LeaderRouter>, JoinHandle<()>) {
    let Replica { raft, state, log, peers, .. } = replica;
    let proposer = Proposer::new(ProposerParts {
        raft: raft.clone(),
        log: log.clone(),
        state: state.clone(),
        values: Arc::clone(replica.checkpoints.value_directory()),
        limits: proposal_limits(options),
        metrics: Arc::clone(&metrics.consensus),
        capacity: Arc::clone(&context.capacity),
        stall: stall.clone(),
        clock: Arc::clone(&replica.clock),
        tracer: options.tracer.clone(),
        failure: context.failure.clone(),
    });
    let read_index = ReadIndex::new(
        raft.clone(),
        log.current_vote(),
        Arc::clone(peers),
        state.clone(),
        Arc::clone(&proposer.expiry_gate),
    );
    let failure = context.failure.clone();
    let (leadership, task) =
        leader_router::watch_leadership(raft, &metrics.gauges, replica.last_term, failure);
    let history = HistoryCheck::new(raft.clone(), log.clone(), state.clone(), Arc::clone(peers));
    let router = LeaderRouter {
        history: Arc::new(history),
        leadership,
        raft: raft.clone(),
        proposer,
        read_index: Arc::new(read_index),
        metrics: Arc::clone(&metrics.consensus),
        peers: Arc::clone(peers),
    };
    (Arc::new(router), task)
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
