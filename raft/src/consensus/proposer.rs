//! Validates commands and proposes them to Raft on the leader.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use hearthdb_io::threads::blocking::in_place;
use hearthdb_monitoring::traces::{self, TraceContext, Tracer};
use hearthdb_state::command::check::InvalidCommand;
use hearthdb_state::command::level::LEVEL_OLDEST;
use hearthdb_state::command::op::Op;
use hearthdb_state::command::{Command, DecodedCommand};
use hearthdb_state::mvcc::values::read_values;
use hearthdb_state::state::contents::{State, View};
use hearthdb_state::state::jobs::Bookkeeping;
use hearthdb_state::state::{memory, memory_growth};
use hearthdb_state::types::id_codec::LogIdV1;
use hearthdb_state::types::member::cluster_feature_level;
use hearthdb_state::types::write_outcome::{ProposeError, ProposeResult};
use hearthdb_state::value_log::ValueDirectory;
use hearthdb_storage::log::LogStore;
use hearthdb_storage::log::in_flight_sync::StallDetector;
use openraft::async_runtime::WatchReceiver;
use tokio::sync::{oneshot, watch};
use tokio::time::Instant;
use tracing::Span;
use tracing::field::Empty;

use crate::clock::cluster_clock::Clock;
use crate::consensus::batcher::ProposalBatcher;
use crate::consensus::bulk_delete::{self, DeleteSize, LargeDeleteLock};
use crate::consensus::capacity::ClusterCapacity;
use crate::consensus::expiry_gate::ExpiryGate;
use crate::consensus::hold_gate::HoldGate;
use crate::consensus::idempotency_quota::{IdempotencyLimits, IdempotencyQuota};
use crate::consensus::metrics::ConsensusMetrics;
use crate::consensus::proposal::{Caller, Proposal, Recipient, node_stopped};
use crate::consensus::state_machine::{
    Raft, StateHandle, latest_membership, quick_command_bytes_max,
};
use crate::consensus::write_cost::{self, WriteCost};

/// Limits on the writes that a leader accepts.
#[derive(Debug, Clone)]
pub(crate) struct ProposalLimits {
    /// Maximum number of commands that are proposed but not yet applied.
    pub(crate) proposals_max: usize,
    /// Time after which the outcome of a proposal is reported as unknown.
    pub(crate) request_timeout: Duration,
    /// Limits of the idempotency table.
    pub(crate) idempotency: IdempotencyLimits,
}

/// Validates commands and proposes them while this node is the leader.
pub(crate) struct Proposer {
    pub(crate) expiry_gate: Arc<ExpiryGate>,
    pub(crate) log: LogStore,
    raft: Raft,
    state: StateHandle,
    values: Arc<ValueDirectory>,
    limits: ProposalLimits,
    idempotency_quota: IdempotencyQuota,
    large_delete: LargeDeleteLock,
    hold_gate: HoldGate,
    batcher: Arc<ProposalBatcher>,
    clock: Arc<Clock>,
    metrics: Arc<ConsensusMetrics>,
    pub(crate) capacity: Arc<ClusterCapacity>,
    stall_detector: StallDetector,
    tracer: Option<Arc<Tracer>>,
}

/// The components that a [`Proposer`] shares with the rest of the node, and its limits.
pub(crate) struct ProposerParts {
    pub(crate) raft: Raft,
    pub(crate) log: LogStore,
    pub(crate) state: StateHandle,
    pub(crate) values: Arc<ValueDirectory>,
    pub(crate) limits: ProposalLimits,
    pub(crate) metrics: Arc<ConsensusMetrics>,
    pub(crate) capacity: Arc<ClusterCapacity>,
    pub(crate) stall: StallDetector,
    pub(crate) clock: Arc<Clock>,
    pub(crate) tracer: Option<Arc<Tracer>>,
    /// Takes a reason to stop the node.
    pub(crate) failure: watch::Sender<Option<String>>,
}

impl Proposer {
    pub(crate) fn new(parts: ProposerParts) -> Arc<Self> {
        let ProposerParts {
            raft,
            log,
            state,
            values,
            limits,
            metrics,
            capacity,
            stall,
            clock,
            tracer,
            failure,
        } = parts;
        let batcher = ProposalBatcher::new(
            raft.clone(),
            Arc::clone(&clock),
            Arc::clone(&metrics),
            Arc::clone(&capacity),
            stall.clone(),
            &limits,
            failure,
        );
        Arc::new(Self {
            expiry_gate: Arc::new(ExpiryGate::new()),
            log,
            raft,
            state,
            values,
            idempotency_quota: IdempotencyQuota::new(limits.idempotency),
            large_delete: LargeDeleteLock::default(),
            hold_gate: HoldGate::default(),
            limits,
            batcher: Arc::new(batcher),
            clock,
            metrics,
            capacity,
            stall_detector: stall,
            tracer,
        })
    }

    /// Like [`Proposer::propose_until`] with a deadline of one request timeout, for the leader's own
    /// maintenance. That does not wait for the [`ExpiryGate`], because it may have to open it.
    ///
    /// # Errors
    /// See [`Proposer::propose_until`].
    pub(crate) async fn propose(&self, command: Command) -> ProposeResult {
        let deadline = Instant::now() + self.limits.request_timeout;
        Self::await_outcome(deadline, |caller| self.enqueue(command, caller)).await
    }

    /// Proposes `command` and waits until it is applied locally, which happens after a majority has
    /// persisted it. The command is withdrawn if it is still waiting for its batch at `deadline`.
    ///
    /// # Errors
    /// Every error except `OutcomeUnknown` means that the command was not proposed.
    pub(crate) async fn propose_until(
        self: &Arc<Self>,
        command: Command,
        deadline: Instant,
    ) -> ProposeResult {
        Self::await_outcome(deadline, |caller| self.enqueue_after_expiry(command, caller)).await
    }

    async fn await_outcome(deadline: Instant, enqueue: impl FnOnce(Caller)) -> ProposeResult {
        let (sender, outcome) = oneshot::channel();
        let span = traces::is_sampled().then(|| Self::new_span("internal"));
        enqueue(Caller::new(Recipient::Local(sender), Instant::now(), deadline, span));
        // A caller always responds before it is dropped.
        outcome.await.unwrap_or_else(|_| Err(node_stopped()))
    }

    /// Proposes a forwarded `command` and calls `respond` exactly once with the result.
    /// `trace_context` is set if the request is traced.
    pub(crate) fn propose_with(
        self: &Arc<Self>,
        command: Command,
        trace_context: Option<TraceContext>,
        respond: impl FnOnce(ProposeResult) + Send + 'static,
    ) {
        // The peer waits at most `request_timeout`, so it must learn before then if the command was
        // not proposed.
        let now = Instant::now();
        let deadline = now + self.limits.request_timeout * 3 / 4;
        let span = trace_context.and_then(|parent| {
            self.tracer.as_ref()?.continue_trace(parent, Self::new_span("server"))
        });
        let caller = Caller::new(Recipient::Peer(Box::new(respond)), now, deadline, span);
        self.enqueue_after_expiry(command, caller);
    }

    fn enqueue_after_expiry(self: &Arc<Self>, command: Command, caller: Caller) {
        if self.expiry_gate.is_open() {
            return self.enqueue(command, caller);
        }
        let gate = Arc::clone(&self.expiry_gate);
        let proposer = Arc::downgrade(self);
        // A caller that is dropped learns that its command was not proposed, and retries.
        tokio::spawn(async move {
            if gate.wait().await
                && let Some(proposer) = proposer.upgrade()
            {
                proposer.enqueue(command, caller);
            }
        });
    }

    fn new_span(kind: &'static str) -> Span {
        tracing::info_span!(
            target: traces::TARGET,
            "propose",
            otel.kind = kind,
            otel.status_description = Empty,
            "error.type" = Empty,
            hearth.log_index = Empty,
        )
    }

    fn enqueue(&self, command: Command, caller: Caller) {
        if command.bytes().len() > quick_command_bytes_max(&self.state.indexes()) {
            in_place(|| self.admit(command, caller));
        } else {
            self.admit(command, caller);
        }
    }

    fn admit(&self, command: Command, mut caller: Caller) {
        let admitted = self.validate(&command).and_then(|decoded| {
            self.check_capacity(&command, &decoded)?;
            let memory_bytes = self.check_memory(&decoded)?;
            if self.state.memory_pressure().is_paused(&decoded.op) {
                return Err(ProposeError::Overloaded);
            }
            let queued_entries_max = self.check_deletes(&decoded.op, &mut caller)?;
            let change_bytes = write_cost::change_bytes(&decoded.op, &self.state);
            let entries = write_cost::added_entries(&decoded.op, &self.state.indexes());
            Ok((decoded, WriteCost { memory_bytes, change_bytes, entries, queued_entries_max }))
        });
        match admitted {
            Ok((decoded, cost)) => {
                let proposal = Proposal { command, decoded, cost, caller };
                if HoldGate::applies_to(&proposal.decoded.op) {
                    let view = || self.view_of_own_term();
                    self.hold_gate.propose(proposal, &self.batcher, self.clock.now_ms(), view);
                } else {
                    self.propose_if_readable(proposal);
                }
            }
            Err(error) => {
                self.metrics.count_failed_proposal(&error);
                caller.respond(Err(error));
            }
        }
    }

    /// Proposes a command once the stored values that decide it have been read. If one of them were
    /// lost, no member could apply the entry, or any later one.
    fn propose_if_readable(&self, mut proposal: Proposal) {
        let records = self.state.deciding_values(&proposal.decoded);
        if records.iter().all(|record| record.try_read().is_some()) {
            return self.batcher.propose(proposal);
        }
        let (values, metrics) = (Arc::clone(&self.values), Arc::clone(&self.metrics));
        let batcher = Arc::downgrade(&self.batcher);
        let mut propose = Box::pin(async move {
            let read = read_values(&values, &records, false);
            let error = match tokio::time::timeout_at(proposal.caller.deadline, read).await {
                Ok(Ok(_)) => return batcher.upgrade().map_or((), |it| it.propose(proposal)),
                Ok(Err(error)) => ProposeError::Unreadable(error.to_string()),
                Err(_) => ProposeError::Unreadable("the disk did not respond in time".to_owned()),
            };
            metrics.count_failed_proposal(&error);
            proposal.caller.respond(Err(error));
        });
        // The page cache usually has the values. Commands that build on each other then keep their
        // order, which tasks would not.
        if (&mut propose).now_or_never().is_none() {
            tokio::spawn(propose);
        }
    }

    /// A leader without a state transfers its leadership, and the caller retries with the next one.
    fn view(&self) -> Result<View, ProposeError> {
        self.state.view().ok_or(ProposeError::NotLeader(None))
    }

    /// Like [`Proposer::view`], but fails until a new leader has applied the entries of its predecessors.
    fn view_of_own_term(&self) -> Result<View, ProposeError> {
        let view = self.view()?;
        if self.has_applied_own_term(&view) { Ok(view) } else { Err(ProposeError::NotLeader(None)) }
    }

    fn has_applied_own_term(&self, state: &State) -> bool {
        let term = self.raft.server_metrics().borrow_watched().vote.leader_id.term;
        state.last_applied.is_some_and(|id| LogIdV1::from(id).term >= term)
    }

    /// Rejects a command that some member could not apply, because the entry would halt that member
    /// permanently. Returns the contents of any other.
    fn validate(&self, command: &Command) -> Result<DecodedCommand, ProposeError> {
        let (required, decoded) = command.check()?;
        if required > self.state.feature_level() {
            let membership = latest_membership(&self.raft);
            let level = cluster_feature_level(membership.nodes().map(|(_, member)| member));
            // This node is either still catching up, or about to raise the level.
            if level < LEVEL_OLDEST {
                return Err(ProposeError::NotLeader(None));
            }
            if required > level {
                let reason = format!(
                    "requires feature level {required}, but the cluster is at level {level}. \
                     Upgrade every member, then run hearth cluster upgrade --commit"
                );
                return Err(InvalidCommand::new("operation", reason).into());
            }
        }
        Ok(decoded)
    }

    /// Rejects a command that would exceed the memory quota, together with those that are not
    /// applied yet. Returns the memory to reserve for any other, in bytes. While a majority is short of
    /// memory, the store counts as full.
    ///
    /// A full store accepts a value that moves into memory because it has become shorter. In a shortage, that
    /// ends at the quota and its allowance: up to there, the members have at least as much memory to return.
    ///
    /// Only the leader enforces this quota, because it differs between machines and versions.
    fn check_memory(&self, command: &DecodedCommand) -> Result<u64, ProposeError> {
        let op = &command.op;
        let growth_max = memory_growth::growth_bytes(op, &self.state.indexes(), None);
        if growth_max == 0 {
            return Ok(0);
        }
        let memory_bytes_max = self.capacity.memory_bytes_max();
        // In this order, a batch that is applied meanwhile counts twice instead of not at all.
        let reserved = self.batcher.reserved_memory_bytes();
        let (used, tombstones) = self.state.memory_usage();
        // Eviction lags behind the deletes.
        let excess = tombstones.saturating_sub(memory::history_allowance_bytes(memory_bytes_max));
        let is_short = self.capacity.is_majority_short(self.state.memory_pressure().is_short());
        let allowance_bytes = memory::work_allowance_bytes(memory_bytes_max);
        let movable =
            memory_bytes_max.saturating_add(allowance_bytes).saturating_sub(used + reserved);
        let used = if is_short { used.max(memory_bytes_max) } else { used };
        let free = memory_bytes_max.saturating_sub(used + excess + reserved);
        if growth_max <= free {
            return Ok(growth_max);
        }
        let view = self.view()?;
        if is_retry(command, &view) {
            return Ok(0);
        }
        let quota = bookkeeping(command, &view)
            .map_or(memory_bytes_max, |kind| kind.quota(memory_bytes_max));
        let free = quota.saturating_sub(used + excess + reserved);
        let growth = memory_growth::growth_bytes(op, &view.indexes, Some(&view));
        let may_move = !is_short || growth <= movable;
        let fits = growth <= free || may_move && memory_growth::charged_bytes(op, &view) <= free;
        if fits { Ok(growth) } else { Err(ProposeError::MemoryFull { memory_bytes_max }) }
    }

    /// Rejects a command that deletes more keys at once than the members have memory or time for.
    /// Returns [`WriteCost::queued_entries_max`], and gives the `caller` of a large delete its guard.
    fn check_deletes(&self, op: &Op, caller: &mut Caller) -> Result<Option<u64>, ProposeError> {
        let ranges = bulk_delete::ranges(op);
        if ranges.is_empty() {
            return Ok(None);
        }
        let memory_bytes_max = self.capacity.memory_bytes_max();
        let (used, _) = self.state.memory_usage();
        let spare_bytes = memory::spare_bytes(memory_bytes_max, used);
        // In this order, a batch that is applied meanwhile counts twice instead of not at all.
        let finished_entries = self.batcher.finished_entries();
        let check = |state: &State| bulk_delete::check(state, op, &ranges, spare_bytes);
        // A page of a paged delete needs no view. A larger count must not hold up the apply loop.
        let small = self.state.peek(|state| {
            let is_small = bulk_delete::count_keys(state, &ranges) <= bulk_delete::PEEKED_KEYS_MAX;
            (is_small && self.has_applied_own_term(state)).then(|| check(state))
        });
        let DeleteSize { bytes, spare_entries } = match small.flatten() {
            Some(size) => size?,
            None => check(&*self.view_of_own_term()?)?,
        };
        let queued_entries_max = Some(finished_entries + spare_entries);
        if bytes <= bulk_delete::SMALL_BYTES_MAX {
            return Ok(queued_entries_max);
        }
        let guard = Arc::clone(&self.large_delete).try_lock_owned();
        let guard = guard.map_err(|_| ProposeError::Overloaded)?;
        // The tombstones of the previous one may not have been evicted yet.
        let (_, tombstones) = self.state.memory_usage();
        let excess = tombstones.saturating_sub(memory::history_allowance_bytes(memory_bytes_max));
        if excess > bulk_delete::SMALL_BYTES_MAX && bytes + excess > spare_bytes {
            return Err(ProposeError::Overloaded);
        }
        caller.large_delete = Some(guard);
        Ok(queued_entries_max)
    }

    /// Rejects a command for which there is no capacity:
    ///
    /// - any command while the log or the apply loop is stalled, or the state is quarantined;
    /// - a command whose response must be cached while the idempotency table is full;
    /// - a command that would exceed the quota, or that increases the data size while no quorum has
    ///   enough disk space. Deletes are allowed, and so are overwrites that do not grow the data,
    ///   until half of the disk reserve is used. The [`Bookkeeping`] of jobs has higher limits.
    ///
    /// The quota check only avoids useless log entries. The state machine enforces the quota.
    fn check_capacity(
        &self,
        command: &Command,
        decoded: &DecodedCommand,
    ) -> Result<(), ProposeError> {
        // This node is transferring leadership. The caller retries with the next leader.
        if self.stall_detector.is_stalled()
            || !self.state.has_state()
            || self.state.quarantine().cause().is_some()
        {
            return Err(ProposeError::NotLeader(None));
        }
        self.idempotency_quota.check(&self.state, &self.clock, command)?;
        let data_bytes_max = self.capacity.data_bytes_max();
        let shortage = self.capacity.quorum_shortage();
        if shortage.is_none()
            && self.state.data_bytes() + command.bytes().len() as u64 <= data_bytes_max
        {
            return Ok(());
        }
        let view = self.view()?;
        let op = &decoded.op;
        let (growth, writes_value) = match op {
            _ if is_retry(decoded, &view) => (0, false),
            Op::Compact { .. } | Op::HoldHistory { .. } => return Ok(()),
            _ => (view.growth_bytes(op), view.writes_value(op)),
        };
        let bookkeeping = bookkeeping(decoded, &view);
        if let Some(disk) = shortage
            && match bookkeeping {
                Some(kind) => kind == Bookkeeping::Failure && disk.is_critical(),
                None => growth > 0 || writes_value && disk.is_critical(),
            }
        {
            return Err(ProposeError::LowDiskSpace {
                free_bytes: disk.free_bytes,
                free_min: disk.free_min,
            });
        }
        let quota = bookkeeping.map_or(data_bytes_max, |kind| kind.quota(data_bytes_max));
        if growth > 0 && view.data_bytes.saturating_add_signed(growth) > quota {
            return Err(ProposeError::StorageFull { data_bytes_max });
        }
        // Deletes add to the history, and must not fill the disk faster than it is compacted. The
        // caller retries, and the next compaction is at most half a second away.
        if shortage.is_some()
            && let Some(growth) =
                self.capacity.track_low_disk_growth(&view.history, view.revision())
            && growth.bytes > 2 * growth.bytes_max
        {
            return Err(ProposeError::NotLeader(None));
        }
        Ok(())
    }
}

/// Returns whether `command` was already applied, so that it only returns the cached response.
fn is_retry(command: &DecodedCommand, state: &State) -> bool {
    let is_cached = |key| state.cached_responses.contains_unexpired(key, state.clock_ms);
    command.idempotency.as_ref().is_some_and(|idempotency| is_cached(&idempotency.key))
}

fn bookkeeping(command: &DecodedCommand, state: &State) -> Option<Bookkeeping> {
    state.bookkeeping(&command.context.submitter, &command.op)
}
