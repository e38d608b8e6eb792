//! End-to-end group commit: queued commands are proposed to Raft in batches.
//!
//! A *batch* is one log entry. It results in one log append, one message to each follower, one
//! fsync on each node, and one apply. Its commands share these fixed costs, mainly three fsyncs and
//! the wakeups of a dozen tasks. The time at which a batch starts depends on the bottleneck:
//!
//! - **The CPU.** At most [`BATCHES_IN_FLIGHT_MAX`] batches are in flight, and the second starts only
//!   once it has as many commands as the first. Otherwise the few clients that were served first
//!   would repeatedly get a batch to themselves. If no batch is in flight, a command waits only for
//!   others that are ready at the same moment. A batch that has reached [`BATCH_BYTES_MAX`] gains
//!   nothing by waiting, so more of those may be in flight.
//! - **The distance.** Further batches start as a [`Pipeline`] allows, so that a command does not
//!   wait for its predecessor's round trip.
//! - **The sync.** Clients that write again after each response would split into two groups, of
//!   which each waits for the other's sync. A *commit delay*, as in PostgreSQL, therefore holds a
//!   batch for up to half a sync until the clients of its predecessor have written again. If most
//!   do not, the next [`DELAY_BACKOFF_BATCHES`] batches have no delay.
//!
//! A queued command has not been proposed yet. It is withdrawn, and its caller receives a "not
//! proposed" error, if this node loses leadership or the command's deadline passes.
//!
//! One task proposes the batches, delivers their results and enforces all deadlines, so a command
//! needs no timer, permit or wakeup of its own.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use futures_util::future::OptionFuture;
use hearthdb_io::threads::pipeline::Pipeline;
use hearthdb_io::threads::yielding::yield_to_others;
use hearthdb_monitoring::supervisor::essential;
use hearthdb_state::command::batch::CommandBatch;
use hearthdb_state::types::raft::{Responder, TypeConfig};
use hearthdb_state::types::write_outcome::ProposeError;
use hearthdb_storage::log::in_flight_sync::StallDetector;
use openraft::ServerState;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::ClientWriteError;
use openraft::raft::ClientWriteResult;
use parking_lot::Mutex;
use prometheus::local::LocalHistogram;
use tokio::sync::{Notify, oneshot, watch};
use tokio::task::AbortHandle;
use tokio::time::{Instant, MissedTickBehavior};

use crate::clock::cluster_clock::Clock;
use crate::consensus::capacity::ClusterCapacity;
use crate::consensus::metrics::ConsensusMetrics;
use crate::consensus::proposal::{Caller, Proposal, node_stopped};
use crate::consensus::proposer::ProposalLimits;
use crate::consensus::state_machine::Raft;
use crate::consensus::write_cost::{BATCH_CHANGE_BYTES_MAX, WriteCost};

/// Maximum number of batches in flight between nearby members. With one, the disks would idle while
/// responses are in transit. With more, batches get smaller and cost more CPU time per command.
const BATCHES_IN_FLIGHT_MAX: usize = 2;
/// The same limit for starting a batch that has reached [`BATCH_BYTES_MAX`].
const FULL_BATCHES_IN_FLIGHT_MAX: usize = 8;
/// Maximum number of commands in a batch.
const BATCH_COMMANDS_MAX: usize = 4096;
/// Maximum size of a batch. A larger command gets a batch to itself.
const BATCH_BYTES_MAX: usize = 1 << 20;
/// Shortest and longest commit delay. A shorter one is not worth a timer of 1 ms resolution.
const DELAY_RANGE: (Duration, Duration) = (Duration::from_millis(2), Duration::from_millis(50));
/// Number of batches without a commit delay after one that was in vain.
const DELAY_BACKOFF_BATCHES: u32 = 32;
/// Interval at which commands are checked for timeouts and loss of leadership.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Proposes commands in batches.
pub(crate) struct ProposalBatcher {
    shared: Arc<Shared>,
    proposals_max: usize,
    task: AbortHandle,
}

struct Shared {
    queue: Mutex<Queue>,
    /// Notified when a new command allows a batch to start, now or at a known time.
    ready: Notify,
    metrics: Arc<ConsensusMetrics>,
}

impl Shared {
    fn fail(&self, caller: &mut Caller, error: ProposeError) {
        if caller.is_waiting() {
            self.metrics.count_failed_proposal(&error);
            caller.respond(Err(error));
        }
    }
}

/// The commands that are waiting for a batch, and counts of those that are in flight.
#[derive(Default)]
struct Queue {
    proposals: VecDeque<Proposal>,
    /// Total size of `proposals` in a batch.
    bytes: usize,
    batches_in_flight: usize,
    commands_in_flight: usize,
    /// The memory that is reserved for the commands that are queued or in flight.
    reserved_memory_bytes: u64,
    /// The rows and index entries of all commands that were ever queued, and of those among them that are
    /// no longer queued or in flight.
    queued_entries: u64,
    finished_entries: u64,
    pipeline: Pipeline,
    /// The estimated duration of a sync on the quorum.
    sync_duration: Duration,
    /// Set while batches have a commit delay.
    delay: Option<CommitDelay>,
    /// Number of batches to complete before a commit delay is tried again.
    delay_backoff: u32,
    /// Whether the task has ended, so that nothing would respond to a queued command.
    is_closed: bool,
}

/// The wait for the clients of the batches that have completed since the last one started.
#[derive(Clone, Copy)]
struct CommitDelay {
    responses: usize,
    /// The commands that have arrived after those responses.
    arrivals: usize,
    deadline: Instant,
}

/// The part of some commands' costs that the queue counts until they have finished.
#[derive(Clone, Copy, Default)]
struct Reserved {
    memory_bytes: u64,
    entries: u64,
}

impl Reserved {
    fn of(proposals: &[Proposal]) -> Self {
        Self {
            memory_bytes: proposals.iter().map(|it| it.cost.memory_bytes).sum(),
            entries: proposals.iter().map(|it| it.cost.entries).sum(),
        }
    }
}

impl Queue {
    /// Returns whether `cost` is that of a delete to whose ranges too much may have been added.
    fn is_overtaken(&self, cost: &WriteCost) -> bool {
        cost.queued_entries_max.is_some_and(|max| self.queued_entries + cost.entries > max)
    }

    fn release(&mut self, reserved: Reserved) {
        self.reserved_memory_bytes -= reserved.memory_bytes;
        self.finished_entries += reserved.entries;
    }

    fn push(&mut self, proposal: Proposal) {
        self.reserved_memory_bytes += proposal.cost.memory_bytes;
        self.queued_entries += proposal.cost.entries;
        self.bytes += CommandBatch::framed_bytes(&proposal.command);
        self.proposals.push_back(proposal);
        if let Some(delay) = &mut self.delay {
            delay.arrivals += 1;
        }
    }

    /// Returns whether a batch may start regardless of the time.
    fn can_start(&self) -> bool {
        if self.bytes >= BATCH_BYTES_MAX {
            return self.batches_in_flight < FULL_BATCHES_IN_FLIGHT_MAX;
        }
        if let Some(CommitDelay { responses, arrivals, .. }) = self.delay {
            return self.batches_in_flight == 0
                && !self.proposals.is_empty()
                && arrivals >= responses;
        }
        self.batches_in_flight < BATCHES_IN_FLIGHT_MAX
            && self.proposals.len() >= self.commands_in_flight.clamp(1, BATCH_COMMANDS_MAX)
    }

    /// Returns the time at which a batch may start even if nothing else happens.
    fn start_at(&self) -> Option<Instant> {
        match self.delay {
            _ if self.proposals.is_empty() => None,
            Some(delay) => (self.batches_in_flight == 0).then_some(delay.deadline),
            // All batches that arrive during a sync share the next one.
            None => self.pipeline.overlap_at(self.batches_in_flight, self.sync_duration),
        }
    }

    /// Removes the commands of the next batch, if it may start.
    fn take_batch(&mut self) -> Option<Vec<Proposal>> {
        if !self.can_start() && self.start_at().is_none_or(|at| at > Instant::now()) {
            return None;
        }
        match &mut self.delay {
            // The delay continues if at least half of the clients have returned.
            Some(it) if 2 * it.arrivals >= it.responses => (it.responses, it.arrivals) = (0, 0),
            Some(_) => (self.delay, self.delay_backoff) = (None, DELAY_BACKOFF_BATCHES),
            None => {}
        }
        let (mut count, mut bytes, mut change_bytes) = (0, 0, 0);
        for proposal in self.proposals.iter().take(BATCH_COMMANDS_MAX) {
            let with_next = bytes + CommandBatch::framed_bytes(&proposal.command);
            change_bytes += proposal.cost.change_bytes;
            if count > 0 && (with_next > BATCH_BYTES_MAX || change_bytes > BATCH_CHANGE_BYTES_MAX) {
                break;
            }
            (count, bytes) = (count + 1, with_next);
        }
        self.bytes -= bytes;
        self.batches_in_flight += 1;
        self.commands_in_flight += count;
        Some(self.proposals.drain(..count).collect())
    }

    /// Records that a batch of `commands` commands is no longer in flight, and releases its memory.
    fn finish_batch(&mut self, commands: usize, reserved: Reserved) {
        self.release(reserved);
        self.batches_in_flight -= 1;
        self.commands_in_flight -= commands;
    }

    /// Records the success of a batch, after this node's last sync took `sync_duration`.
    fn record_success(&mut self, started: Instant, commands: usize, sync_duration: Duration) {
        self.pipeline.finish(started);
        self.delay_backoff = self.delay_backoff.saturating_sub(1);
        // The followers can commit without a leader whose disk is slower.
        let latency = self.pipeline.lowest_latency();
        self.sync_duration = sync_duration.min(latency);
        // A commit delay empties the pipeline, which pays only if the sync is most of the latency.
        let delay = self.sync_duration / 2;
        let is_useful = self.delay_backoff == 0 && delay >= DELAY_RANGE.0.max(latency / 4);
        let outstanding = self.delay.map_or(0, |it| it.responses.saturating_sub(it.arrivals));
        self.delay = is_useful.then(|| CommitDelay {
            responses: outstanding + commands,
            arrivals: 0,
            deadline: Instant::now() + delay.min(DELAY_RANGE.1),
        });
    }

    /// Removes and returns the commands whose callers match `should_withdraw`.
    fn withdraw(&mut self, should_withdraw: impl Fn(&Caller) -> bool) -> Vec<Proposal> {
        let (withdrawn, kept): (Vec<_>, _) =
            self.proposals.drain(..).partition(|it| should_withdraw(&it.caller));
        self.proposals = kept.into();
        self.bytes = self.proposals.iter().map(|it| CommandBatch::framed_bytes(&it.command)).sum();
        self.release(Reserved::of(&withdrawn));
        withdrawn
    }
}

impl ProposalBatcher {
    /// Starts the batching task, which stops when this handle is dropped. Every command is stamped
    /// with the quota of `capacity`. At most `proposals_max` are queued or in flight.
    /// `request_timeout` appears only in error messages, because each command has its own deadline.
    pub(crate) fn new(
        raft: Raft,
        clock: Arc<Clock>,
        metrics: Arc<ConsensusMetrics>,
        capacity: Arc<ClusterCapacity>,
        stall: StallDetector,
        limits: &ProposalLimits,
        failure: watch::Sender<Option<String>>,
    ) -> Self {
        let ProposalLimits { proposals_max, request_timeout, .. } = *limits;
        let durations = metrics.propose_duration_seconds.local();
        let shared = Arc::new(Shared { queue: Mutex::default(), ready: Notify::new(), metrics });
        let task = BatchTask {
            shared: Arc::clone(&shared),
            raft,
            clock,
            capacity,
            stall,
            request_timeout,
            in_flight: Vec::new(),
            durations,
        };
        let task = tokio::spawn(essential("proposal batcher", failure, task.run()));
        Self { shared, proposals_max, task: task.abort_handle() }
    }

    /// Returns the memory that is reserved for the commands that are not applied yet, in bytes.
    pub(crate) fn reserved_memory_bytes(&self) -> u64 {
        self.shared.queue.lock().reserved_memory_bytes
    }

    /// Returns the sum of [`WriteCost::entries`] over all commands that were queued, and have since been
    /// applied or have failed.
    pub(crate) fn finished_entries(&self) -> u64 {
        self.shared.queue.lock().finished_entries
    }

    /// Queues `proposal` for a batch, or responds with `Overloaded`.
    pub(crate) fn propose(&self, mut proposal: Proposal) {
        let mut queue = self.shared.queue.lock();
        if queue.is_closed {
            drop(queue);
            return self.shared.fail(&mut proposal.caller, ProposeError::NotLeader(None));
        }
        if queue.proposals.len() + queue.commands_in_flight >= self.proposals_max
            || queue.is_overtaken(&proposal.cost)
        {
            drop(queue);
            return self.shared.fail(&mut proposal.caller, ProposeError::Overloaded);
        }
        // If a batch could already start, the task has been notified or is about to check.
        let could_start = queue.can_start();
        queue.push(proposal);
        let needs_timer = queue.proposals.len() == 1 && queue.start_at().is_some();
        if !could_start && queue.can_start() || needs_timer {
            drop(queue);
            self.shared.ready.notify_one();
        }
    }
}

impl Drop for ProposalBatcher {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// A batch that was passed to openraft.
struct InFlightBatch {
    /// The caller of each command, in order.
    callers: Vec<Caller>,
    /// Number of commands that the queue counts for this batch, including withdrawn ones.
    commands: usize,
    /// The reservation of those commands.
    reserved: Reserved,
    started: Instant,
    result: oneshot::Receiver<ClientWriteResult<TypeConfig>>,
}

struct BatchTask {
    shared: Arc<Shared>,
    raft: Raft,
    clock: Arc<Clock>,
    capacity: Arc<ClusterCapacity>,
    stall: StallDetector,
    request_timeout: Duration,
    in_flight: Vec<InFlightBatch>,
    /// Collects the latencies of a batch, so that the shared histogram is updated once.
    durations: LocalHistogram,
}

/// The task ends with its runtime, which callers on another runtime may outlive.
impl Drop for BatchTask {
    fn drop(&mut self) {
        self.shared.queue.lock().is_closed = true;
        let withdrawn = self.shared.queue.lock().withdraw(|_| true);
        // Each caller responds when it is dropped.
        drop(withdrawn);
    }
}

impl BatchTask {
    async fn run(mut self) {
        let mut ticker = tokio::time::interval(CHECK_INTERVAL);
        ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let is_busy = !self.in_flight.is_empty() || self.stall.is_backlog_full();
            let start_at = self.shared.queue.lock().start_at();
            let start_at = start_at.filter(|_| !self.stall.is_backlog_full());
            tokio::select! {
                biased;
                (batch, result) = next_completed(&mut self.in_flight) => {
                    let is_shared = batch.commands > 1;
                    self.deliver(batch, result);
                    if is_shared {
                        // Send the responses first, and let the commands that arrive meanwhile join
                        // the next batch.
                        tokio::task::yield_now().await;
                        yield_to_others();
                        tokio::task::yield_now().await;
                    }
                }
                // Commands wait in the queue only behind a batch in flight or a slow disk.
                _ = ticker.tick(), if is_busy => self.enforce_deadlines(),
                // A peer frame carries many commands, and connections are read one after another.
                // Yield so that all commands that are ready join this batch.
                () = self.shared.ready.notified() => tokio::task::yield_now().await,
                () = self.stall.backlog_drained() => {}
                Some(()) = OptionFuture::from(start_at.map(tokio::time::sleep_until)) => {}
            }
            while !self.stall.is_backlog_full() {
                let Some(proposals) = self.shared.queue.lock().take_batch() else {
                    break;
                };
                self.propose(proposals).await;
            }
        }
    }

    /// Passes `proposals` to openraft as one entry.
    async fn propose(&mut self, proposals: Vec<Proposal>) {
        let (count, reserved) = (proposals.len(), Reserved::of(&proposals));
        // A leader that has just started must first determine the cluster clock.
        let (clock_ms, now) = (self.clock.now_ms(), Instant::now());
        let (mut commands, mut callers) = (Vec::with_capacity(count), Vec::with_capacity(count));
        let mut decoded = Vec::with_capacity(count);
        for mut proposal in proposals {
            if clock_ms.is_some() && now < proposal.caller.deadline {
                proposal.caller.mark_proposed();
                commands.push(proposal.command);
                decoded.push(proposal.decoded);
                callers.push(proposal.caller);
            } else {
                self.shared.fail(&mut proposal.caller, ProposeError::NotLeader(None));
            }
        }
        let Some(clock_ms) = clock_ms.filter(|_| !commands.is_empty()) else {
            return self.shared.queue.lock().finish_batch(count, reserved);
        };
        let batch =
            CommandBatch::stamped(&commands, decoded, clock_ms, self.capacity.data_bytes_max());
        drop(commands);
        let (sender, result) = oneshot::channel();
        let started = self.shared.queue.lock().pipeline.start(self.in_flight.len());
        self.in_flight.push(InFlightBatch { callers, commands: count, reserved, started, result });
        let responder = Responder(Box::new(move |result| drop(sender.send(result))));
        // If the Raft core is down or its queue stays full, the responder is dropped, which
        // completes the batch. Waiting longer would delay the deadlines of other commands.
        let submitted = self.raft.client_write_ff(batch, Some(responder));
        drop(tokio::time::timeout(CHECK_INTERVAL, submitted).await);
    }

    /// Responds to the callers of a completed batch. `result` is `None` if Raft has stopped.
    fn deliver(&mut self, mut batch: InFlightBatch, result: Option<ClientWriteResult<TypeConfig>>) {
        // Release the capacity first, because a caller may submit its next command immediately.
        self.shared.queue.lock().finish_batch(batch.commands, batch.reserved);
        let error = match result {
            Some(Ok(written)) => {
                assert_eq!(written.data.len(), batch.callers.len());
                let sync = self.stall.previous_sync();
                self.shared.queue.lock().record_success(batch.started, batch.commands, sync);
                let now = Instant::now();
                for caller in &batch.callers {
                    self.durations.observe((now - caller.submitted_at).as_secs_f64());
                }
                self.durations.flush();
                let waiting = batch.callers.iter().filter(|caller| caller.is_waiting());
                self.shared.metrics.count_applied_proposals(waiting.count());
                for (caller, write) in batch.callers.iter_mut().zip(written.data) {
                    caller.mark_applied(written.log_id.index);
                    caller.respond(write);
                }
                return;
            }
            // In openraft 0.10.2, this means that nothing was appended. An entry that was
            // appended and later truncated gets `LogEntryDiscarded` instead.
            Some(Err(ClientWriteError::ForwardToLeader(forward))) => {
                ProposeError::NotLeader(forward.leader_id)
            }
            Some(Err(other)) => ProposeError::OutcomeUnknown(other.to_string()),
            None => node_stopped(),
        };
        for caller in &mut batch.callers {
            self.shared.fail(caller, error.clone());
        }
    }

    /// Withdraws the queued commands that must not wait any longer, and reports an unknown outcome
    /// for overdue commands in flight.
    fn enforce_deadlines(&mut self) {
        let now = Instant::now();
        // In-flight batches may have to wait for the next leader to resolve them, but queued
        // commands can be retried there immediately.
        let is_leader = self.raft.server_metrics().borrow_watched().state == ServerState::Leader;
        let withdrawn =
            self.shared.queue.lock().withdraw(|caller| !is_leader || caller.deadline <= now);
        for mut proposal in withdrawn {
            self.shared.fail(&mut proposal.caller, ProposeError::NotLeader(None));
        }
        let callers = self.in_flight.iter_mut().flat_map(|batch| &mut batch.callers);
        for caller in callers.filter(|caller| caller.is_local() && caller.deadline <= now) {
            let reason = format!("not applied within {:?}", self.request_timeout);
            self.shared.fail(caller, ProposeError::OutcomeUnknown(reason));
        }
    }
}

/// Waits until any of `batches` completes, and removes it. The result is `None` if openraft dropped
/// the responder. Cancel safe.
async fn next_completed(
    batches: &mut Vec<InFlightBatch>,
) -> (InFlightBatch, Option<ClientWriteResult<TypeConfig>>) {
    poll_fn(|cx| {
        for at in 0..batches.len() {
            if let Poll::Ready(result) = Pin::new(&mut batches[at].result).poll(cx) {
                return Poll::Ready((batches.remove(at), result.ok()));
            }
        }
        Poll::Pending
    })
    .await
}

#[cfg(test)]
mod tests {
    use hearthdb_state::command::Command;
    use hearthdb_state::command::op::Op;
    #[cfg(feature = "simulation")]
    use tokio::time::advance;

    use super::*;
    use crate::consensus::proposal::Recipient;

    fn push(queue: &mut Queue, count: usize, value_bytes: usize) {
        let command = Command::encode(&Op::put("k", vec![0; value_bytes]));
        let (command, now) = (command.unwrap(), Instant::now());
        for _ in 0..count {
            queue.push(Proposal {
                command: command.clone(),
                decoded: command.decode().unwrap(),
                cost: WriteCost::default(),
                caller: Caller::new(Recipient::Peer(Box::new(drop)), now, now, None),
            });
        }
    }

    /// Starts every batch that may start, and returns their numbers of commands.
    fn start(queue: &mut Queue) -> Vec<usize> {
        std::iter::from_fn(|| Some(queue.take_batch()?.len())).collect()
    }

    #[test]
    fn second_batch_waits_until_it_matches_the_first() {
        let mut queue = Queue::default();
        push(&mut queue, 3, 10);
        assert_eq!(start(&mut queue), [3]);
        push(&mut queue, 2, 10);
        assert!(!queue.can_start());
        push(&mut queue, 1, 10);
        assert_eq!(start(&mut queue), [3]);
        push(&mut queue, BATCH_COMMANDS_MAX + 1, 10);
        assert!(!queue.can_start());
        queue.finish_batch(3, Reserved::default());
        assert_eq!(start(&mut queue), [BATCH_COMMANDS_MAX]);
    }

    /// Completes a batch of `commands` that took `latency_ms`, of which `sync_ms` was the sync.
    #[cfg(feature = "simulation")]
    fn complete(queue: &mut Queue, commands: usize, latency_ms: u64, sync_ms: u64) {
        let [latency, sync] = [latency_ms, sync_ms].map(Duration::from_millis);
        queue.finish_batch(commands, Reserved::default());
        queue.record_success(Instant::now() - latency, commands, sync);
    }

    #[cfg(feature = "simulation")]
    #[tokio::test(start_paused = true)]
    async fn simulated_batches_overlap_between_distant_members_until_one_is_overdue() {
        for (latency_ms, batches) in [(1, 2), (40, 21)] {
            let mut queue = Queue::default();
            push(&mut queue, 1, 10);
            start(&mut queue);
            complete(&mut queue, 1, latency_ms, 0);
            for _ in 0..100 {
                advance(Duration::from_millis(2)).await;
                push(&mut queue, 1, 10);
                if !start(&mut queue).is_empty() {
                    queue.pipeline.start(1);
                }
            }
            assert_eq!(queue.batches_in_flight, batches);
        }
    }

    #[cfg(feature = "simulation")]
    #[tokio::test(start_paused = true)]
    async fn simulated_slow_sync_waits_for_clients_only_while_they_return() {
        let mut queue = Queue::default();
        push(&mut queue, 8, 10);
        assert_eq!(start(&mut queue), [8]);
        complete(&mut queue, 8, 12, 10);
        push(&mut queue, 7, 10);
        assert!(start(&mut queue).is_empty());
        push(&mut queue, 1, 10);
        assert_eq!(start(&mut queue), [8]);

        complete(&mut queue, 8, 12, 10);
        push(&mut queue, 3, 10);
        assert!(start(&mut queue).is_empty());
        advance(Duration::from_millis(5)).await;
        assert_eq!(start(&mut queue), [3]);
        complete(&mut queue, 3, 12, 10);
        push(&mut queue, 1, 10);
        assert_eq!(start(&mut queue), [1]);
    }

    #[test]
    fn limits_the_changes_of_a_batch() {
        let mut queue = Queue::default();
        push(&mut queue, 10, 10);
        for proposal in &mut queue.proposals {
            proposal.cost.change_bytes = BATCH_CHANGE_BYTES_MAX / 3;
        }
        queue.proposals[3].cost.change_bytes = 2 * BATCH_CHANGE_BYTES_MAX;
        assert_eq!(start(&mut queue), [3, 1]);
    }

    #[test]
    fn limits_batch_size_and_proposes_larger_command_alone() {
        let mut queue = Queue::default();
        push(&mut queue, 4, BATCH_BYTES_MAX / 4);
        push(&mut queue, 20, BATCH_BYTES_MAX + 1);
        assert_eq!(start(&mut queue), [3, 1, 1, 1, 1, 1, 1, 1]);
        assert_eq!(queue.withdraw(|_| true).len(), 14);
        assert_eq!(queue.bytes, 0);
    }
}
