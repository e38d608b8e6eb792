//! Validates commands and proposes them to Raft on the leader.

use std::sync::Arc;
use std::time::Duration;

use hearth_monitoring::traces::{self, TraceContext};
use openraft::async_runtime::WatchReceiver;
use tokio::sync::Semaphore;
use tokio::time::Instant;

use crate::clock::cluster_clock::Clock;
use crate::command::check::InvalidCommand;
use crate::command::level::LEVEL_OLDEST;
use crate::command::{Command, DecodedCommand};
use crate::consensus::batcher::ProposalBatcher;
use crate::consensus::idempotency_quota::{IdempotencyLimits, IdempotencyQuota};
use crate::consensus::metrics::ConsensusMetrics;
use crate::consensus::proposal::{Proposal, ProposalClaim};
use crate::consensus::state_machine::{Raft, StateHandle};
use crate::storage::disk::space::DiskMonitor;
use crate::storage::log::in_flight_sync::StallDetector;
use crate::telemetry::stages::{StageTracker, TracedWrite};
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

/// Validates commands and proposes them while this node is the leader.
pub(crate) struct Proposer {
    raft: Raft,
    state: StateHandle,
    limits: ProposalLimits,
    proposal_permits: Arc<Semaphore>,
    idempotency_quota: IdempotencyQuota,
    batcher: ProposalBatcher,
    clock: Arc<Clock>,
    metrics: Arc<ConsensusMetrics>,
    disk: Arc<DiskMonitor>,
    stall_detector: StallDetector,
    /// Tracing of write stages, if enabled.
    stages: Option<Arc<StageTracker>>,
}

impl Proposer {
    #[allow(
        clippy::too_many_arguments,
        reason = "called once, with the node's singleton components"
    )]
    pub(crate) fn new(
        raft: Raft,
        state: StateHandle,
        limits: ProposalLimits,
        metrics: Arc<ConsensusMetrics>,
        disk: Arc<DiskMonitor>,
        stall: StallDetector,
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
        Arc::new(Self {
            raft,
            state,
            idempotency_quota: IdempotencyQuota::new(limits.idempotency),
            limits,
            proposal_permits,
            batcher,
            clock,
            metrics,
            disk,
            stall_detector: stall,
            stages,
        })
    }

    /// Calls [`Proposer::propose_until`] with a deadline of one request timeout.
    ///
    /// # Errors
    /// See [`Proposer::propose_until`].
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
        let claim = ProposalClaim::default();
        // The caller may have stopped waiting.
        let respond = move |outcome| drop(sender.send(outcome));
        self.enqueue(command, Some(claim.clone()), traces::current(), respond);
        match tokio::time::timeout_at(deadline, outcome).await {
            Ok(Ok(outcome)) => outcome,
            // A proposal always responds before it is dropped.
            Ok(Err(_)) => Err(ProposeError::OutcomeUnknown("the node stopped".to_owned())),
            // Claiming the proposal before the batcher does withdraws it.
            Err(_) if claim.try_claim() => Err(ProposeError::NotLeader(None)),
            Err(_) => {
                let timeout = self.limits.request_timeout;
                Err(ProposeError::OutcomeUnknown(format!(
                    "not applied within {timeout:?}"
                )))
            }
        }
    }

    /// Proposes `command` and calls `respond` exactly once with the result. `trace_context` is set
    /// if the request is traced.
    pub(crate) fn propose_with<A>(
        &self,
        command: Command,
        trace_context: Option<TraceContext>,
        respond: A,
    ) where
        A: FnOnce(ProposeResult) + Send + 'static,
    {
        self.enqueue(command, None, trace_context, respond);
    }

    fn enqueue<A>(
        &self,
        command: Command,
        claim: Option<ProposalClaim>,
        trace_context: Option<TraceContext>,
        respond: A,
    ) where
        A: FnOnce(ProposeResult) + Send + 'static,
    {
        let permit = match self
            .validate(&command)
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
        let traced = self.stages.as_ref().zip(trace_context);
        let traced = traced.map(|(stages, trace_context)| {
            Box::new(TracedWrite::new(stages, trace_context, claim.is_none()))
        });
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

    /// Rejects a command that some member could not apply, because the entry would halt that member
    /// permanently.
    fn validate(&self, command: &Command) -> Result<(), ProposeError> {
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
    /// - a command that would exceed the quota, or that increases the data size while disk space is
    ///   low. Deletes are always allowed. So are overwrites that do not grow the data, until half
    ///   of the disk reserve is used.
    ///
    /// The quota check only avoids useless log entries. The state machine enforces the quota.
    fn check_capacity(&self, command: &Command) -> Result<(), ProposeError> {
        // This node is transferring leadership. The caller retries with the next leader.
        if self.stall_detector.stalled_for().is_some() || self.state.quarantine().cause().is_some()
        {
            return Err(ProposeError::NotLeader(None));
        }
        self.idempotency_quota
            .check(&self.state, &self.clock, command)?;
        let data_bytes_max = self.limits.data_bytes_max;
        let disk_low = self.disk.is_low();
        if !disk_low && self.state.data_bytes() + command.bytes().len() as u64 <= data_bytes_max {
            return Ok(());
        }
        let view = self.state.view();
        let (growth, writes_value) = match command.decode() {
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
        if disk_low && (growth > 0 || writes_value && self.disk.is_critical()) {
            let (free_bytes, free_min) = (self.disk.free_bytes(), self.disk.free_min());
            return Err(ProposeError::LowDiskSpace {
                free_bytes,
                free_min,
            });
        }
        if growth > 0 && view.data_bytes.saturating_add_signed(growth) > data_bytes_max {
            return Err(ProposeError::StorageFull { data_bytes_max });
        }
        Ok(())
    }
}
