//! The store's interface to the rest of the node: open, write, read, status and close.
//!
//! | Module | Purpose |
//! |---|---|
//! | `startup`, `options` | opens the store and connects its components |
//! | `api` | the public methods, one feature per file |
//! | `leader_router` | sends requests to the leader |
//! | `read_barrier` | linearizable reads |
//! | `idle` | whether whole-table work may take large steps |
//! | `replicas` | exchanges values and history with the other members |
//! | `rpc_server` | handles requests from peers |
//! | `sessions` | session renewal and expiry |
//! | `verification` | compares the replicas' states |
//! | `leadership_transfer` | transfers leadership to another voter |
//! | `failover` | tasks that replace a failed leader |
//! | `repair` | tasks that find and repair damaged files |
//! | `maintenance` | tasks for checkpoints, compaction, key expiry and index builds |

pub(crate) mod api;
pub(crate) mod errors;
pub(crate) mod failover;
pub(crate) mod idle;
mod leader_router;
pub(crate) mod leadership_transfer;
pub(crate) mod maintenance;
mod metrics;
pub(crate) mod options;
mod read_barrier;
pub(crate) mod repair;
mod replicas;
mod rpc_server;
mod sessions;
mod snapshot_stream;
pub(crate) mod startup;
pub(crate) mod status;
pub(crate) mod verification;

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use futures_util::future::BoxFuture;
use hearthdb_io::threads::blocking::BlockingPool;
use hearthdb_state::state::contents::View;
use hearthdb_state::watch::Watches;
use hearthdb_storage::backup::Backup;
use hearthdb_storage::checkpoint::Checkpoints;
use hearthdb_storage::disk::data_dir::{DataDir, Identity};
use hearthdb_storage::disk::space::DiskMonitor;
use hearthdb_storage::held_views::HeldView;
use hearthdb_storage::log::LogStore;
use hearthdb_storage::log::in_flight_sync::StallDetector;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use crate::clock::cluster_clock::Clock;
use crate::clock::shift::ClockShift;
use crate::consensus::state_machine::{Raft, StateHandle};
use crate::membership::bootstrap::policy::assign_ids;
use crate::membership::reconfiguration::MembershipManager;
use crate::messages::member_change::{ChangeOutcome, ChangeRequest};
use crate::messages::member_change_error::ChangeError;
use crate::store::errors::OpenError;
use crate::store::idle::IdleDetector;
use crate::store::leader_router::LeaderRouter;
use crate::store::metrics::{RaftGauges, RepairMetrics};
use crate::store::options::StoreOptions;
use crate::store::read_barrier::ReadBarrier;
use crate::store::sessions::RenewalBatcher;
use crate::store::sessions::manager::SessionManager;
use crate::store::status::StatusReporter;
use crate::store::verification::Verifier;
use crate::transport::rpc::admin::AdminDispatcher;

/// The replicated store of one node.
pub struct RaftStore {
    identity: Identity,
    options: StoreOptions,
    raft: Raft,
    state: StateHandle,
    watches: Arc<Watches>,
    checkpoints: Arc<Checkpoints>,
    collection_requests: maintenance::history::CollectionRequests,
    scans: BlockingPool,
    router: Arc<LeaderRouter>,
    membership: Arc<MembershipManager>,
    read_barrier: Arc<ReadBarrier>,
    idle: Arc<IdleDetector>,
    renewals: RenewalBatcher,
    sessions: Arc<SessionManager>,
    clock: Arc<Clock>,
    disk: Arc<DiskMonitor>,
    stall_detector: StallDetector,
    reporter: Arc<StatusReporter>,
    admin_dispatcher: Arc<AdminDispatcher>,
    /// Signals shutdown to the tasks that handle forwarded writes.
    stopping: watch::Sender<bool>,
    verifier: Arc<Verifier>,
    log: LogStore,
    gauges: RaftGauges,
    repair_metrics: RepairMetrics,
    caught_up: watch::Receiver<bool>,
    /// Whether the cluster is known to accept this node's application. Writes wait for it.
    is_application_checked: Arc<AtomicBool>,
    /// Set by [`RaftStore::stop_writes`].
    has_stopped_writes: AtomicBool,
    started_after_crash: bool,
    failure: watch::Receiver<Option<String>>,
    tasks: Vec<JoinHandle<()>>,
    /// Declared last, so that the directory lock is released after everything else is closed.
    data_dir: Arc<DataDir>,
}

impl Drop for RaftStore {
    fn drop(&mut self) {
        self.data_dir.stop_waiting();
        for task in &self.tasks {
            task.abort();
        }
    }
}

impl RaftStore {
    /// Runs the initial checks of [`RaftStore::open`] without changing anything. A data directory that
    /// is in use is not an error.
    ///
    /// # Errors
    /// See [`RaftStore::open`].
    pub fn validate_options(options: &StoreOptions) -> Result<(), OpenError> {
        options::raft_config(options)?;
        if DataDir::inspect(&options.data_dir, &options.name)?.is_none() && options.join.is_empty()
        {
            assign_ids(&options.name, &options.initial_cluster)?;
        }
        Ok(hearthdb_storage::disk::upgrade::check_level_and_log(&options.data_dir)?)
    }

    /// Returns this node's identity and cluster ID.
    pub fn identity(&self) -> &Identity {
        &self.identity
    }

    /// Returns whether the previous process on this data directory ended without closing its store.
    pub fn started_after_crash(&self) -> bool {
        self.started_after_crash
    }

    /// Returns whether the name of another application is recorded, as during a rename.
    pub fn has_other_application(&self) -> bool {
        self.reporter.application().is_some_and(|it| it.required_name() != it.name)
    }

    /// Prepares a backup of `view`, without writing it yet.
    pub fn backup(&self, view: View) -> Backup {
        let clock_ms = self.clock_ms(&view);
        let activity = Arc::clone(self.state.activity());
        let time = self.history_clock(&view).map(|clock| clock.time_of(clock_ms));
        let time = time.and_then(|time| time.duration_since(std::time::UNIX_EPOCH).ok());
        let recorded_ms = view.wall_clock().time_ms(clock_ms);
        let Identity { cluster_id, name, .. } = &self.identity;
        let mut backup =
            Backup::new(view, *cluster_id, name, clock_ms, activity, self.state.held_views());
        backup.header.time_ms =
            time.and_then(|it| it.as_millis().try_into().ok()).or(Some(recorded_ms));
        backup
    }

    /// Holds `view` for work that a client may slow down.
    pub fn hold_view(&self, view: View) -> HeldView {
        self.state.held_views().hold(Arc::unwrap_or_clone(view))
    }

    /// Returns this node's estimate of the cluster clock, which governs TTLs, in milliseconds since
    /// the Unix epoch. It is never earlier than the clock of `view`.
    pub fn clock_ms(&self, view: &View) -> u64 {
        self.clock_ms_at_least(view.clock_ms)
    }

    /// Returns the time that a test has skipped. The cluster clock includes it, and a reader of the wall
    /// clock must add it.
    pub fn clock_shift(&self) -> &ClockShift {
        &self.options.clock_shift
    }

    fn clock_ms_at_least(&self, floor_ms: u64) -> u64 {
        self.clock.now_ms().map_or(floor_ms, |now_ms| now_ms.max(floor_ms))
    }

    /// Returns the revision that this node has reached.
    pub fn revision(&self) -> u64 {
        self.state.revision()
    }

    /// Returns the log index of the last entry that this node applied.
    pub fn applied_index(&self) -> u64 {
        self.state.applied_index()
    }

    /// Performs a membership change through the leader, or a dry run of one. Takes up to the
    /// request timeout, or twice that if leadership must be transferred first.
    ///
    /// # Errors
    /// Every [`ChangeError`] except [`ChangeError::OutcomeUnknown`] means that nothing was changed.
    pub fn change_membership<'a>(
        &'a self,
        request: &'a ChangeRequest,
    ) -> BoxFuture<'a, Result<ChangeOutcome, ChangeError>> {
        Box::pin(async move {
            let deadline = Instant::now() + 2 * self.options.request_timeout;
            loop {
                match self.router.try_change_membership(&self.membership, request, deadline).await {
                    Err(ChangeError::NotLeader(_))
                        if tokio::time::timeout_at(deadline, self.router.wait_before_retry())
                            .await
                            .is_ok() => {}
                    result => return result,
                }
            }
        })
    }
}

#[cfg(test)]
pub(crate) mod test_options;
#[cfg(test)]
mod tests;
