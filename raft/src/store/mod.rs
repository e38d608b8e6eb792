//! The store's interface to the rest of the node: open, write, read, status and close.
//!
//! A write reaches the leader at most once. It is proposed locally if this node is the leader, and
//! forwarded over the peer connection otherwise. A write that was definitely not proposed is
//! retried against the current leader until the caller's deadline. A write that may have been
//! proposed is never retried unless it has an idempotency key.
//!
//! | Module | Purpose |
//! |---|---|
//! | `startup`, `options` | opens the store and connects its components |
//! | `api` | additional public methods |
//! | `leader_router` | sends requests to the leader |
//! | `read_barrier` | linearizable reads |
//! | `replicas` | exchanges values and history with the other members |
//! | `rpc_server` | handles requests from peers |
//! | `sessions` | session renewal and expiry |
//! | `verification` | compares the replicas' states |
//! | `leadership_transfer` | transfers leadership to another voter |
//! | `background` | checkpoints, compaction, scrub and repair, key expiry and failure detection |

pub(crate) mod api;
pub(crate) mod background;
pub(crate) mod errors;
mod leader_router;
pub(crate) mod leadership_transfer;
mod metrics;
pub(crate) mod options;
mod read_barrier;
mod replicas;
mod rpc_server;
mod sessions;
mod snapshot_stream;
pub(crate) mod startup;
pub(crate) mod status;
pub(crate) mod verification;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::future::BoxFuture;
use hearth_state::codec::CodecError;
use hearth_state::command::Command;
use hearth_state::command::context::WriteContext;
use hearth_state::command::level::LEVEL_LATEST;
use hearth_state::command::op::Op;
use hearth_state::command::reply::{Rejection, Reply};
use hearth_state::state::contents::View;
use hearth_state::threads::blocking::{BlockingPool, blocking};
use hearth_state::types::member::Member;
use hearth_state::types::member_change::{ChangeOutcome, ChangeRequest, cluster_feature_level};
use hearth_state::types::member_change_error::ChangeError;
use hearth_state::types::write_outcome::{CommittedWrite, ProposeError, ProposeResult};
use hearth_state::watch::Watches;
use hearth_storage::backup::Backup;
use hearth_storage::checkpoint::Checkpoints;
use hearth_storage::disk::data_dir::{DataDir, Identity};
use hearth_storage::disk::space::DiskMonitor;
use hearth_storage::log::LogStore;
use hearth_storage::log::in_flight_sync::StallDetector;
use openraft::async_runtime::WatchReceiver;
use openraft::{Instant as _, ServerState};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use crate::clock::cluster_clock::Clock;
use crate::consensus::election_gate::ElectionBlocker;
use crate::consensus::state_machine::{Raft, StateHandle};
use crate::membership::bootstrap::policy::assign_ids;
use crate::membership::join::has_taken_over;
use crate::membership::reconfiguration::MembershipManager;
use crate::store::errors::{CloseError, OpenError, ReadError, WriteError};
use crate::store::leader_router::{LeaderRouter, Leadership};
use crate::store::leadership_transfer::LeadershipTransfer;
use crate::store::metrics::{RaftGauges, RepairMetrics};
use crate::store::options::StoreOptions;
use crate::store::read_barrier::{FRESHNESS_REFRESH_AGE, ReadBarrier};
use crate::store::sessions::RenewalBatcher;
use crate::store::sessions::manager::SessionManager;
use crate::store::status::{ClusterStatus, MemberStatus, NodeStatus, StatusReporter};
use crate::store::verification::Verifier;
use crate::transport::rpc::admin::AdminDispatcher;

/// Maximum time that a closing store waits for forwarded writes to complete.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

/// The retry policy for a command whose outcome is unknown.
enum Delivery {
    AtMostOnce,
    Idempotent,
}

/// The result of sending a command to the leader once.
enum Attempt {
    Applied(CommittedWrite),
    /// The command had no effect, and a retry would be refused too.
    Refused(WriteError),
    /// The command did not reach a leader, so a retry is safe.
    NotProposed,
    /// The command may have been applied. Contains the reason why that is unknown.
    OutcomeUnknown(String),
}

impl From<ProposeResult> for Attempt {
    fn from(result: ProposeResult) -> Self {
        let error = match result {
            Ok(CommittedWrite { reply: Reply::Rejected(rejection), .. }) => {
                WriteError::Rejected(rejection)
            }
            Ok(written) => return Self::Applied(written),
            Err(ProposeError::NotLeader(_)) => return Self::NotProposed,
            Err(ProposeError::OutcomeUnknown(reason)) => return Self::OutcomeUnknown(reason),
            Err(ProposeError::Invalid { field, reason }) => {
                WriteError::Invalid(format!("{field}: {reason}"))
            }
            Err(ProposeError::Unreadable(reason)) => WriteError::Unreadable(reason),
            Err(ProposeError::Overloaded) => WriteError::Overloaded,
            Err(ProposeError::StorageFull { data_bytes_max }) => {
                WriteError::Rejected(Rejection::QuotaExceeded(data_bytes_max))
            }
            Err(ProposeError::MemoryFull { memory_bytes_max }) => {
                WriteError::MemoryFull { memory_bytes_max }
            }
            Err(ProposeError::LowDiskSpace { free_bytes, free_min }) => {
                WriteError::LowDiskSpace { free_bytes, disk_free_min: free_min }
            }
            Err(ProposeError::IdempotencyTableFull { cached_responses, expires_in_ms }) => {
                let retry_after = Duration::from_millis(expires_in_ms);
                WriteError::IdempotencyTableFull { cached_responses, retry_after }
            }
        };
        Self::Refused(error)
    }
}

/// The replicated store of one node.
pub struct RaftStore {
    identity: Identity,
    options: StoreOptions,
    raft: Raft,
    state: StateHandle,
    watches: Arc<Watches>,
    checkpoints: Arc<Checkpoints>,
    collection_requests: background::history::CollectionRequests,
    scans: BlockingPool,
    router: Arc<LeaderRouter>,
    membership: Arc<MembershipManager>,
    read_barrier: Arc<ReadBarrier>,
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
    failure: watch::Receiver<Option<String>>,
    tasks: Vec<JoinHandle<()>>,
    /// Declared last, so that the directory lock is released after everything else is closed.
    data_dir: Arc<DataDir>,
}

/// Returns `view` unless it is the placeholder of a discarded state.
fn readable(view: View) -> Result<View, ReadError> {
    if view.is_discarded { Err(ReadError::AwaitingSnapshot) } else { Ok(view) }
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
        Ok(())
    }

    /// Returns this node's identity and cluster ID.
    pub fn identity(&self) -> &Identity {
        &self.identity
    }

    /// Returns whether the name of another application is recorded, as during a rename.
    pub fn has_other_application(&self) -> bool {
        self.reporter.application().is_some_and(|it| it.required_name() != it.name)
    }

    /// Returns this node's latest view without waiting, together with an upper bound on its
    /// staleness. The view may lag the cluster. The bound is `None` if this node has not confirmed
    /// its freshness.
    ///
    /// If the last confirmation is old, a read index is requested in the background for future
    /// calls.
    ///
    /// # Errors
    /// [`ReadError::Quarantined`]; [`ReadError::AwaitingSnapshot`].
    pub fn local_view(&self) -> Result<(View, Option<Duration>), ReadError> {
        self.check_not_quarantined()?;
        let staleness_max = self.read_barrier.freshness.staleness_max();
        if staleness_max.is_none_or(|age| age > FRESHNESS_REFRESH_AGE) {
            self.read_barrier.refresh_in_background();
        }
        Ok((readable(self.state.view())?, staleness_max))
    }

    /// Returns this node's latest view even if the node is quarantined. Use it to authorize
    /// requests, not to serve data.
    pub fn unchecked_view(&self) -> View {
        self.state.view()
    }

    /// Rejects reads if the node is quarantined.
    fn check_not_quarantined(&self) -> Result<(), ReadError> {
        self.state.quarantine().cause().map_or(Ok(()), |cause| Err(ReadError::Quarantined(cause)))
    }

    /// Returns a view that is stale by at most `age_max`. Uses the local view if it is provably
    /// that fresh, and falls back to [`RaftStore::linearizable_view`] otherwise.
    ///
    /// # Errors
    /// See [`RaftStore::linearizable_view`].
    pub async fn bounded_staleness_view(&self, age_max: Duration) -> Result<View, ReadError> {
        self.check_not_quarantined()?;
        match self.read_barrier.freshness.staleness_max() {
            Some(age) if age <= age_max => readable(self.state.view()),
            _ => self.linearizable_view().await,
        }
    }

    /// Returns a view that includes every write acknowledged by any node before this call began.
    ///
    /// # Errors
    /// [`ReadError::NoLeader`] after the request timeout; [`ReadError::Removed`];
    /// [`ReadError::Quarantined`]; [`ReadError::AwaitingSnapshot`].
    pub async fn linearizable_view(&self) -> Result<View, ReadError> {
        self.check_not_quarantined()?;
        if self.state.is_discarded() {
            return Err(ReadError::AwaitingSnapshot);
        }
        let tracer = self.options.tracer.as_ref();
        let _span = tracer.and_then(|tracer| tracer.current_child_span("read index"));
        let started = Instant::now();
        let deadline = started + self.options.request_timeout;
        let no_leader = || match self.membership.removal_reason() {
            Some(reason) => ReadError::Removed(reason),
            None => ReadError::NoLeader { waited: started.elapsed() },
        };
        loop {
            match tokio::time::timeout_at(deadline, self.read_barrier.view())
                .await
                .map_err(|_| no_leader())?
            {
                Some(view) => return readable(view),
                None if self.membership.removal_reason().is_some() => return Err(no_leader()),
                None => {
                    self.check_not_quarantined()?;
                    let waited =
                        tokio::time::timeout_at(deadline, self.router.wait_before_retry()).await;
                    waited.map_err(|_| no_leader())?;
                }
            }
        }
    }

    /// Returns a view at or after `revision` that is no older than `view`, waiting if necessary.
    ///
    /// # Errors
    /// Returns [`ReadError::RevisionNotReached`] if this node has not applied `revision` within the
    /// request timeout.
    pub async fn view_at_least(&self, view: View, revision: u64) -> Result<View, ReadError> {
        if view.revision() >= revision {
            return Ok(view);
        }
        // Do not hold the view while waiting, because it keeps overwritten values in memory.
        drop(view);
        let reached = self.state.view_at_revision(revision);
        tokio::time::timeout(self.options.request_timeout, reached).await.map_err(|_| {
            ReadError::RevisionNotReached { requested: revision, applied: self.revision() }
        })
    }

    /// Waits until this node has applied `revision`. Fails like [`RaftStore::view_at_least`], but is
    /// cheaper because it takes no view.
    pub async fn wait_for_revision(&self, revision: u64) -> Result<(), ReadError> {
        if self.revision() >= revision {
            return Ok(());
        }
        let mut applied = self.state.subscribe();
        let reached = applied.wait_for(|_| self.revision() >= revision);
        tokio::time::timeout(self.options.request_timeout, reached).await.map(drop).map_err(|_| {
            ReadError::RevisionNotReached { requested: revision, applied: self.revision() }
        })
    }

    /// Waits, without a timeout, until a leader with a quorum responds.
    ///
    /// # Errors
    /// [`ReadError::Removed`].
    pub async fn wait_for_leader(&self) -> Result<(), ReadError> {
        while !matches!(self.read_barrier.read_index.request().await, Some(Ok(_))) {
            if let Some(reason) = self.membership.removal_reason() {
                return Err(ReadError::Removed(reason));
            }
            self.router.wait_before_retry().await;
        }
        Ok(())
    }

    /// Performs a write through the current leader.
    ///
    /// # Errors
    /// Every [`WriteError`] except [`WriteError::OutcomeUnknown`] means that the write was not
    /// applied.
    pub async fn write(&self, op: &Op) -> Result<CommittedWrite, WriteError> {
        self.write_with_context(&WriteContext::default(), op).await
    }

    /// Performs a write with a [`WriteContext`], which may carry a principal and fences.
    ///
    /// # Errors
    /// The errors of [`RaftStore::write`].
    pub async fn write_with_context(
        &self,
        context: &WriteContext,
        op: &Op,
    ) -> Result<CommittedWrite, WriteError> {
        self.submit(
            || Command::encode_with_context(context, op),
            Delivery::AtMostOnce,
            self.options.request_timeout,
        )
        .await
    }

    /// Returns the number of commands applied since startup that were not [`WriteContext::bulk`].
    pub fn non_bulk_write_count(&self) -> u64 {
        self.state.ordinary_writes()
    }

    /// Sends a command to the leader, with retries. The command is encoded again for each attempt,
    /// because the leader stamps it in place and a shared buffer would have to be copied.
    async fn submit(
        &self,
        encode: impl Fn() -> Result<Command, CodecError>,
        delivery: Delivery,
        timeout: Duration,
    ) -> Result<CommittedWrite, WriteError> {
        let started = Instant::now();
        let deadline = started + timeout;
        // Set once an attempt may have been applied. A later rejection does not make the outcome
        // known again.
        let mut unknown_outcome_reason = None;
        let error = loop {
            let command = encode().map_err(|error| WriteError::Invalid(error.to_string()))?;
            let attempt = if self.is_application_checked.load(Ordering::Relaxed) {
                Attempt::from(self.router.try_write(command, deadline).await)
            } else {
                Attempt::NotProposed
            };
            match attempt {
                Attempt::Applied(written) => return Ok(written),
                Attempt::Refused(error) => break error,
                Attempt::NotProposed => {}
                Attempt::OutcomeUnknown(reason) => match delivery {
                    Delivery::AtMostOnce => return Err(WriteError::OutcomeUnknown { reason }),
                    Delivery::Idempotent => unknown_outcome_reason = Some(reason),
                },
            }
            let waited = tokio::time::timeout_at(deadline, self.router.wait_before_retry()).await;
            if let Some(reason) = self.membership.removal_reason() {
                break WriteError::Removed(reason);
            }
            if waited.is_err() {
                break WriteError::NoLeader { waited: started.elapsed() };
            }
        };
        Err(unknown_outcome_reason.map_or(error, |reason| WriteError::OutcomeUnknown { reason }))
    }

    /// Prepares a backup of `view`, without writing it yet.
    pub fn backup(&self, view: View) -> Backup {
        let clock_ms = self.clock_ms(&view);
        let activity = Arc::clone(self.state.activity());
        Backup::new(view, self.identity.cluster_id, &self.identity.name, clock_ms, activity)
    }

    /// Returns this node's estimate of the cluster clock, which governs TTLs, in milliseconds since
    /// the Unix epoch. It is never earlier than the clock of `view`.
    pub fn clock_ms(&self, view: &View) -> u64 {
        self.clock_ms_at_least(view.clock_ms)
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

    /// Returns this node's status.
    pub fn status(&self) -> NodeStatus {
        let removed = self.membership.removal_reason();
        let mut leadership = self.router.leadership.borrow().clone();
        if removed.is_some() {
            leadership = Leadership::default();
        }
        let metrics = self.raft.metrics().borrow_watched().clone();
        let committed =
            metrics.cluster_committed.max(metrics.local_committed).map_or(0, |id| id.index);
        NodeStatus {
            term: metrics.current_term,
            leader: leadership.leader.map(|(id, member)| (id, member.name.clone())),
            is_leader: leadership.is_leader,
            is_running: metrics.running_state.is_ok(),
            is_caught_up: *self.caught_up.borrow()
                && self.is_application_checked.load(Ordering::Relaxed)
                && !self.state.is_discarded(),
            apply_lag: committed.saturating_sub(self.state.applied_index()),
            is_disk_low: self.disk.is_low(),
            fsync_stall: self.stall_detector.stalled_for(),
            apply_stall: self.stall_detector.apply_stalled_for(),
            is_learner: metrics.state == ServerState::Learner && removed.is_none(),
            is_replacing: self.identity.joined_after_bootstrap()
                && !has_taken_over(metrics.committed_membership_config.membership(), metrics.id),
            removal_reason: removed,
            lost_entries: self.log.lost_entries(),
            quarantine: self.state.quarantine().cause(),
        }
    }

    /// Returns the cluster status as seen by this node. All members are queried concurrently, and a
    /// member that does not respond within half a second is reported with the error. Everything
    /// else is captured before the queries, so that the member list and the change-in-progress flag
    /// refer to the same moment.
    pub fn cluster_status(&self) -> BoxFuture<'_, ClusterStatus> {
        Box::pin(async move {
            let node = self.status();
            let metrics = self.raft.metrics().borrow_watched().clone();
            let membership = metrics.membership_config.membership().clone();
            let voters: Vec<u64> = membership.voter_ids().collect();
            let reports = membership.nodes().map(|(id, member)| async {
                let (report, repairs, aside_directories, application) = if *id
                    == self.identity.node_id
                {
                    let repairs = self.repair_metrics.report();
                    (
                        Ok(self.reporter.report().into()),
                        Some(repairs),
                        self.reporter.aside_directories(),
                        self.reporter.application(),
                    )
                } else {
                    let repairs = replicas::fetch_report(&self.router.peers, *id, member);
                    let aside = self.router.fetch_aside_directories(*id, member);
                    let application = self.router.fetch_application(*id, member);
                    tokio::join!(self.router.fetch_report(*id, member), repairs, aside, application)
                };
                let last_contact = metrics
                    .heartbeat
                    .as_ref()
                    .and_then(|heartbeats| heartbeats.get(id).cloned().flatten())
                    .map(|instant| instant.into_inner().elapsed());
                // Read this after the report, which may have been the first contact with the member.
                let level_max = if *id == self.identity.node_id {
                    Some(LEVEL_LATEST)
                } else {
                    self.router.peers.registry.level_max(*id)
                };
                let voter = voters.contains(id);
                MemberStatus {
                    id: *id,
                    member: member.clone(),
                    is_voter: voter,
                    feature_level_max: level_max,
                    report,
                    repairs,
                    aside_directories,
                    application: application.map(|it| (it.name, it.version)),
                    last_contact,
                }
            });
            ClusterStatus {
                node,
                feature_level: cluster_feature_level(membership.nodes().map(|(_, member)| member)),
                is_change_in_progress: membership.get_joint_config().len() > 1
                    || !metrics.committed_membership_config.voter_ids().eq(membership.voter_ids()),
                members: futures_util::future::join_all(reports).await,
            }
        })
    }

    /// Returns only the members from [`RaftStore::cluster_status`].
    pub async fn members(&self) -> Vec<MemberStatus> {
        self.cluster_status().await.members
    }

    /// Waits until the local Raft instance fails, for example because of a disk failure, and
    /// returns the reason. The node must then stop. Never resolves after [`RaftStore::close`].
    pub async fn wait_for_failure(&self) -> String {
        match self.failure.clone().wait_for(Option::is_some).await {
            Ok(reason) => reason.clone().unwrap_or_default(),
            // The monitoring task observed a clean shutdown.
            Err(_) => std::future::pending().await,
        }
    }

    /// Returns the free space in bytes on the data directory's disk.
    pub fn disk_free_bytes(&self) -> u64 {
        self.disk.free_bytes()
    }

    /// Updates the gauges. Call this before reading them.
    pub fn refresh_metrics(&self) {
        let metrics = self.raft.metrics().borrow_watched().clone();
        let (applied_index, state_hash) =
            self.state.with_state(|state| (state.applied_index(), state.hash));
        self.gauges.observe(&metrics, applied_index, state_hash);
        let history = self.state.with_state(|state| state.history.clone());
        let directory = self.checkpoints.value_directory();
        self.gauges.history.observe(&history, directory);
        self.gauges.log.observe(self.log.disk_bytes());
        self.gauges.disk.observe(self.disk_free_bytes());
        self.sessions.refresh_metrics();
    }

    /// Returns the leader, if known.
    pub fn leader(&self) -> Option<Arc<Member>> {
        self.router.leadership.borrow().leader.as_ref().map(|(_, member)| Arc::clone(member))
    }

    /// Shuts the store down within `timeout`. Writes a final checkpoint, so that the next startup
    /// is fast and sled holds all of a small index, and closes everything. Call this after
    /// [`RaftStore::transfer_leadership`] and after the last request has completed.
    ///
    /// # Errors
    /// Returns [`CloseError`] if the disk is stalled or too slow. The process should then exit
    /// without dropping the store, because dropping it also waits for the disk.
    pub fn close(&self, timeout: Duration) -> BoxFuture<'_, Result<(), CloseError>> {
        Box::pin(async move {
            let deadline = Instant::now() + timeout;
            let timed_out = |waiting_for| move |_| CloseError { waiting_for, timeout };
            // Drain the writes that peers forwarded before they learned of the new leader. Otherwise,
            // their clients would never learn the outcome.
            self.stopping.send_replace(true);
            let drained = self.stopping.closed();
            if tokio::time::timeout(DRAIN_TIMEOUT.min(timeout / 2), drained).await.is_err() {
                tracing::warn!("forwarded writes are still in flight at shutdown; aborting them");
            }
            // Stop serving peers, so that they notice immediately. openraft also reports an error for
            // any request after its shutdown.
            self.tasks.iter().for_each(JoinHandle::abort);
            // Stop throttling checkpoints, including the one in progress, which Raft waits for.
            self.checkpoints.unthrottle_permanently();
            self.data_dir.stop_waiting();
            let stopped = tokio::time::timeout_at(deadline, self.raft.try_shutdown()).await;
            if let Err(error) = stopped.map_err(timed_out("Raft to stop"))? {
                tracing::warn!(%error, "Raft did not stop cleanly");
            }
            let final_checkpoint = async {
                self.data_dir.check_in_place(Some(self.identity.cluster_id)).await?;
                let frozen = self.state.freeze()?;
                self.checkpoints.write(frozen).await
            };
            let written = tokio::time::timeout_at(deadline, final_checkpoint).await;
            if let Err(error) = written.map_err(timed_out("the final checkpoint"))? {
                tracing::warn!(
                    %error,
                    "the final checkpoint failed; the missing changes remain in the log"
                );
            }
            // openraft's tasks can outlive its shutdown by seconds, and must not write anything then.
            let checkpoints = Arc::clone(&self.checkpoints);
            let log = self.log.clone();
            let closing = blocking(move || {
                checkpoints.close();
                if let Err(error) = log.mark_closed() {
                    tracing::warn!(%error, "failed to record that the log was closed");
                }
            });
            let closed = tokio::time::timeout_at(deadline, closing).await;
            if let Err(error) = closed.map_err(timed_out("the checkpoint storage to close"))? {
                tracing::warn!(%error, "failed to close the checkpoint storage");
            }
            Ok(())
        })
    }

    /// If this node is the leader, transfers leadership to the most up-to-date voter and waits for
    /// completion, with a timeout. This prepares for shutdown: the node never campaigns again.
    pub fn transfer_leadership(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let (peers, leadership) =
                (Arc::clone(&self.router.peers), self.router.leadership.clone());
            self.membership.election_gate().block(ElectionBlocker::Shutdown);
            LeadershipTransfer::new(self.raft.clone(), peers, leadership)
                .transfer_and_wait(&self.router)
                .await;
        })
    }
}

#[cfg(test)]
mod tests;
