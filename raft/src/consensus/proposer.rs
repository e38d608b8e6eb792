//! Operations that this node handles locally: leader duties and queries about its own state.

use std::sync::Arc;
use std::time::Duration;

use hearth_monitoring::traces::{self, TraceContext};
use openraft::async_runtime::WatchReceiver;
use tokio::sync::Semaphore;
use tokio::time::Instant;

use crate::clock::cluster_clock::{Clock, ClockV1};
use crate::command::check::InvalidCommand;
use crate::command::level::LEVEL_OLDEST;
use crate::command::{Command, DecodedCommand};
use crate::consensus::batcher::ProposalBatcher;
use crate::consensus::elections::ElectionGate;
use crate::consensus::idempotency_quota::{IdempotencyLimits, IdempotencyQuota};
use crate::consensus::metrics::StoreMetrics;
use crate::consensus::proposal::{Claim, Proposal};
use crate::consensus::read_index::ReadIndex;
use crate::consensus::state_machine::{Raft, StateHandle};
use crate::state::contents::State;
use crate::storage::disk::space::DiskMonitor;
use crate::storage::hash_check::{HashStatus, StateDigest};
use crate::storage::log::in_flight_sync::StallDetector;
use crate::storage::quarantine::Divergence;
use crate::store::sessions::table::SessionTracker;
use crate::telemetry::stages::{StageTracker, TracedWrite};
use crate::transport::rpc::message::{StateHashV1, StatusV1};
use crate::types::id_codec::VoteV1;
use crate::types::member_change::cluster_feature_level;
use crate::types::write_outcome::{ProposeError, ProposeResult};

/// Limits on the writes that a leader accepts.
#[derive(Debug, Clone)]
pub(crate) struct ProposalLimits {
    /// Maximum total size of keys, values and age lists.
    pub(crate) data_bytes_max: u64,
    /// Maximum number of commands that are proposed but not yet applied.
    pub(crate) proposals_max: usize,
    /// Time after which the outcome of a proposal is reported as unknown.
    pub(crate) request_timeout: Duration,
    /// Limits of the idempotency table.
    pub(crate) idempotency: IdempotencyLimits,
}

/// The local Raft instance and its supporting components.
pub(crate) struct LocalRaft {
    pub(crate) raft: Raft,
    pub(crate) published: StateHandle,
    limits: ProposalLimits,
    proposal_permits: Arc<Semaphore>,
    idempotency_quota: IdempotencyQuota,
    batcher: ProposalBatcher,
    pub(crate) clock: Arc<Clock>,
    metrics: Arc<StoreMetrics>,
    pub(crate) read_index: ReadIndex,
    pub(crate) disk: Arc<DiskMonitor>,
    pub(crate) stall: StallDetector,
    pub(crate) elections: Arc<ElectionGate>,
    http_advertise: String,
    pub(crate) sessions: SessionTracker,
    /// Tracing of write stages, if enabled.
    stages: Option<Arc<StageTracker>>,
}

impl LocalRaft {
    #[allow(
        clippy::too_many_arguments,
        reason = "called once, with the node's singleton components"
    )]
    pub(crate) fn new(
        raft: Raft,
        published: StateHandle,
        limits: ProposalLimits,
        metrics: StoreMetrics,
        read_index: ReadIndex,
        disk: Arc<DiskMonitor>,
        stall: StallDetector,
        elections: Arc<ElectionGate>,
        http_advertise: String,
        clock: Arc<Clock>,
        stages: Option<Arc<StageTracker>>,
    ) -> Arc<Self> {
        // A node that forwards a command waits at most `request_timeout`, so it must learn before
        // then if the command was not proposed.
        let batcher = ProposalBatcher::new(
            raft.clone(),
            Arc::clone(&clock),
            limits.request_timeout * 3 / 4,
        );
        let proposal_permits = Arc::new(Semaphore::new(limits.proposals_max));
        let metrics = Arc::new(metrics);
        Arc::new(Self {
            raft,
            published,
            idempotency_quota: IdempotencyQuota::new(limits.idempotency),
            limits,
            proposal_permits,
            batcher,
            clock,
            metrics,
            read_index,
            disk,
            stall,
            elections,
            http_advertise,
            sessions: SessionTracker::default(),
            stages,
        })
    }

    /// Calls [`LocalRaft::propose_until`] with a deadline of one request timeout.
    ///
    /// # Errors
    /// See [`LocalRaft::propose_until`].
    pub(crate) async fn propose(&self, command: Command) -> ProposeResult {
        self.propose_until(command, Instant::now() + self.limits.request_timeout)
            .await
    }

    /// Proposes `command` and waits until it is applied locally, which happens after a majority has
    /// persisted it. The command is withdrawn if it is still waiting for its batch at `deadline`.
    ///
    /// # Errors
    /// Every error except `OutcomeUnknown` means that the command was not proposed.
    pub(crate) async fn propose_until(&self, command: Command, deadline: Instant) -> ProposeResult {
        let (sender, outcome) = tokio::sync::oneshot::channel();
        let claim = Claim::default();
        // The caller may have stopped waiting.
        let respond = move |outcome| drop(sender.send(outcome));
        self.enqueue(command, Some(claim.clone()), traces::current(), respond);
        match tokio::time::timeout_at(deadline, outcome).await {
            Ok(Ok(outcome)) => outcome,
            // A proposal always responds before it is dropped.
            Ok(Err(_)) => Err(ProposeError::OutcomeUnknown("the node stopped".to_owned())),
            Err(_) if claim.take() => Err(ProposeError::NotLeader(None)),
            Err(_) => {
                let timeout = self.limits.request_timeout;
                Err(ProposeError::OutcomeUnknown(format!(
                    "not applied within {timeout:?}"
                )))
            }
        }
    }

    /// Proposes `command` and calls `respond` exactly once with the result. `request` is the trace
    /// context, if the request is traced.
    pub(crate) fn propose_with<A>(
        &self,
        command: Command,
        request: Option<TraceContext>,
        respond: A,
    ) where
        A: FnOnce(ProposeResult) + Send + 'static,
    {
        self.enqueue(command, None, request, respond);
    }

    fn enqueue<A>(
        &self,
        command: Command,
        claim: Option<Claim>,
        request: Option<TraceContext>,
        respond: A,
    ) where
        A: FnOnce(ProposeResult) + Send + 'static,
    {
        let permit = match self
            .check(&command)
            .and_then(|()| self.check_capacity(&command))
        {
            Ok(()) => Arc::clone(&self.proposal_permits)
                .try_acquire_owned()
                .map_err(|_| ProposeError::Overloaded),
            Err(error) => Err(error),
        };
        let permit = match permit {
            Ok(permit) => permit,
            Err(error) => {
                let outcome = Err(error);
                self.metrics.count_proposal(&outcome);
                return respond(outcome);
            }
        };
        let traced = self.stages.as_ref().zip(request);
        let traced = traced
            .map(|(stages, request)| Box::new(TracedWrite::new(stages, request, claim.is_none())));
        let command = command.with_quota(self.limits.data_bytes_max);
        let proposal = Proposal::new(
            command,
            respond,
            claim,
            Arc::clone(&self.metrics),
            traced,
            permit,
        );
        self.batcher.propose(proposal);
    }

    /// Rejects a command that some member could not apply, because it would stop that member
    /// permanently.
    fn check(&self, command: &Command) -> Result<(), ProposeError> {
        let required = command.check()?;
        if required > LEVEL_OLDEST {
            let membership = Arc::clone(
                &self
                    .raft
                    .server_metrics()
                    .borrow_watched()
                    .membership_config,
            );
            let level = cluster_feature_level(membership.nodes().map(|(_, member)| member));
            if required > level {
                let reason = format!(
                    "requires feature level {required}, but the cluster is at level {level}. \
                     Upgrade every member, then run hearth cluster upgrade --commit"
                );
                return Err(InvalidCommand::new("operation", reason).into());
            }
        }
        Ok(())
    }

    /// Rejects a command for which there is no capacity:
    ///
    /// - any command while the disk is stalled or the state is quarantined;
    /// - a command whose response must be cached while the idempotency table is full;
    /// - a command that grows the data beyond the quota, or at all while disk space is low. Deletes
    ///   are always allowed. So are overwrites that do not grow the data, until half of the disk
    ///   reserve is used.
    ///
    /// The quota check only avoids useless log entries. The state machine enforces the quota.
    fn check_capacity(&self, command: &Command) -> Result<(), ProposeError> {
        // This node is transferring leadership. The caller retries with the next leader.
        if self.stall.stalled_for().is_some() || self.published.quarantine().get().is_some() {
            return Err(ProposeError::NotLeader(None));
        }
        self.idempotency_quota
            .check(&self.published, &self.clock, command)?;
        let data_bytes_max = self.limits.data_bytes_max;
        let disk_low = self.disk.is_low();
        if !disk_low && self.published.data_bytes() + command.bytes().len() as u64 <= data_bytes_max
        {
            return Ok(());
        }
        let view = self.published.view();
        let (growth, puts) = match command.decode() {
            // A retry of a write that was already applied only returns the cached response.
            Ok(DecodedCommand {
                idempotency: Some(idempotency),
                ..
            }) if view
                .cached_responses
                .contains_unexpired(&idempotency.key, view.clock_ms) =>
            {
                (0, false)
            }
            Ok(DecodedCommand { op, .. }) => (view.growth_bytes(&op), view.writes_value(&op)),
            // Validation has just decoded the command successfully.
            Err(_) => (0, false),
        };
        if disk_low && (growth > 0 || puts && self.disk.is_critical()) {
            let (free_bytes, free_min) = (self.disk.free_bytes(), self.disk.free_min());
            return Err(ProposeError::DiskLow {
                free_bytes,
                free_min,
            });
        }
        if growth > 0 && view.data_bytes.saturating_add_signed(growth) > data_bytes_max {
            return Err(ProposeError::StorageFull { data_bytes_max });
        }
        Ok(())
    }

    /// Records a write that this node forwarded to the leader.
    pub(crate) fn record_forwarded(&self, result: &str) {
        self.metrics.count_forwarded(result);
    }

    /// Records the latency of a read index request.
    pub(crate) fn record_read_index(&self, elapsed: Duration) {
        self.metrics
            .read_index_duration_seconds
            .observe(elapsed.as_secs_f64());
    }

    /// Renews sessions if this node is the leader, and returns the IDs of those that no longer
    /// exist. `forwarder` is the node that forwarded the renewals, with the vote that it held after
    /// they started.
    pub(crate) async fn renew_sessions(
        &self,
        ids: &[u64],
        forwarder: Option<(u64, VoteV1)>,
    ) -> Option<Vec<u64>> {
        let ttl = |state: &State, id: &u64| Some(Duration::from_millis(state.session(*id)?.ttl_ms));
        let ttls = || {
            self.published
                .with_state(|state| ids.iter().map(|id| ttl(state, id)).collect())
        };
        let missing = self.sessions.renew(ids, ttls)?;
        // Confirm leadership, because a leader deposed before the renewals started must not
        // acknowledge them. Being deposed later is harmless: the next leader restarts every
        // session's full TTL.
        let is_confirmed = forwarder
            .is_some_and(|(node, held)| self.read_index.get_with_vote(node, held).is_some());
        if !is_confirmed {
            self.read_index.get().await.ok()?;
        }
        self.metrics
            .renewed_sessions
            .inc_by((ids.len() - missing.len()) as u64);
        Some(missing)
    }

    /// Records an expired session.
    pub(crate) fn record_expired_session(&self) {
        self.metrics.expired_sessions.inc();
    }

    /// Updates the session count gauge. Called before the metrics are read.
    pub(crate) fn refresh_sessions(&self) {
        let count = if self.sessions.is_active() {
            self.published.with_state(|state| state.session_count())
        } else {
            0
        };
        self.metrics
            .sessions
            .set(i64::try_from(count).unwrap_or(i64::MAX));
    }

    /// Returns this node's view of the cluster clock.
    pub(crate) fn clock(&self) -> ClockV1 {
        self.clock.report(self.published.clock_ms())
    }

    /// Returns this node's state hash, or its progress, for the hash-check entry at `index`.
    pub(crate) fn state_hash(&self, index: u64) -> StateHashV1 {
        if let Some(difference) = self.published.quarantine().get() {
            return StateHashV1::Quarantined {
                index: difference.index,
            };
        }
        // Read the applied index first: a hash check is registered before its index is published as
        // applied.
        let applied = self.published.applied_index();
        match self.published.hash_checks().status_at(index) {
            Some(HashStatus::Done(digest)) => StateHashV1::Hashed(digest.into()),
            Some(HashStatus::InProgress) => StateHashV1::Hashing,
            Some(HashStatus::Failed(reason)) => StateHashV1::Failed(reason),
            None if applied < index => StateHashV1::Behind { applied },
            None => StateHashV1::Missed,
        }
    }

    /// Quarantines this node if its state at the hash-check entry `index` differs from the
    /// majority's digest, `agreed`.
    ///
    /// # Errors
    /// Fails if the digests are equal, or if this node has no digest for `index`.
    pub(crate) fn quarantine_if_diverged(
        &self,
        index: u64,
        agreed: StateDigest,
    ) -> Result<(), String> {
        match self.published.hash_checks().status_at(index) {
            Some(HashStatus::Done(own)) if own != agreed => {
                // If the contents match, then the incrementally maintained hash is what differs.
                let own = if own.recomputed == agreed.recomputed {
                    own.incremental
                } else {
                    own.recomputed
                };
                let difference = Divergence {
                    index,
                    local_hash: own,
                    majority_hash: agreed.recomputed,
                };
                self.published.quarantine().enter(difference);
                Ok(())
            }
            known => Err(format!(
                "no mismatch with {agreed:?} at log index {index}: {known:?}"
            )),
        }
    }

    /// Returns this node's status.
    pub(crate) fn status(&self) -> StatusV1 {
        let metrics = self.raft.metrics().borrow_watched().clone();
        self.published.with_state(|state| StatusV1 {
            version: env!("CARGO_PKG_VERSION").to_owned(),
            http: self.http_advertise.clone(),
            state: format!("{:?}", metrics.state).to_lowercase(),
            term: metrics.current_term,
            last_log_index: metrics.last_log_index.unwrap_or(0),
            applied_index: state.revision(),
            keys: state.keys.len() as u64,
            data_bytes: state.data_bytes,
            disk_free_bytes: self.disk.free_bytes(),
            state_hash: state.hash,
        })
    }
}
