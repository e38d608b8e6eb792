//! End-to-end group commit: queued commands are proposed to Raft in batches.
//!
//! A *batch* results in one log append, one message to each follower, one fsync on each node, and
//! one apply. Its commands share these fixed costs, mainly three fsyncs and the wakeups of a dozen
//! tasks. At most [`BATCHES_IN_FLIGHT_MAX`] batches are therefore in flight, and the second starts
//! only once it has as many commands as the first. Otherwise the few clients that were served first
//! would repeatedly get a batch to themselves. If no batch is in flight, a command waits only for
//! others that are ready at the same moment. No timer is involved: the slower the disks, the larger
//! the batches.
//!
//! A queued command has not been proposed yet. Its caller receives a "not proposed" error if this
//! node loses leadership, if the command waits too long, or if the caller withdraws it
//! ([`ProposalClaim`](crate::consensus::proposal::ProposalClaim)).

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use openraft::ServerState;
use openraft::async_runtime::WatchReceiver;
use tokio::sync::{Notify, mpsc};
use tokio::time::MissedTickBehavior;

use crate::clock::cluster_clock::Clock;
use crate::consensus::proposal::Proposal;
use crate::consensus::state_machine::Raft;

/// Maximum number of batches in flight. With one, the disks would idle while responses are in
/// transit. With more, batches get smaller and cost more CPU time per command.
const BATCHES_IN_FLIGHT_MAX: usize = 2;
/// Maximum number of commands in a batch.
const BATCH_COMMANDS_MAX: usize = 4096;
/// Interval at which queued commands are checked for timeouts and loss of leadership.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Proposes commands in batches.
pub(crate) struct ProposalBatcher {
    /// The channel is unbounded, but each proposal holds one of a limited number of permits.
    sender: mpsc::UnboundedSender<Proposal>,
}

/// Counts of the batches and commands that are proposed but not yet completed.
#[derive(Default)]
struct InFlightBatches {
    batches: AtomicUsize,
    commands: AtomicUsize,
    /// Notified when a batch completes.
    completed: Notify,
}

impl InFlightBatches {
    /// Returns whether a batch of `commands` commands may start.
    fn can_start(&self, commands: usize) -> bool {
        match self.batches.load(Ordering::Acquire) {
            0 => true,
            batches => {
                batches < BATCHES_IN_FLIGHT_MAX
                    && commands
                        >= self
                            .commands
                            .load(Ordering::Acquire)
                            .min(BATCH_COMMANDS_MAX)
            }
        }
    }

    fn start(self: &Arc<Self>, commands: usize) -> Arc<BatchGuard> {
        debug_assert!((1..=BATCH_COMMANDS_MAX).contains(&commands));
        let batches_before = self.batches.fetch_add(1, Ordering::AcqRel);
        debug_assert!(batches_before < BATCHES_IN_FLIGHT_MAX);
        self.commands.fetch_add(commands, Ordering::AcqRel);
        Arc::new(BatchGuard {
            in_flight: Arc::clone(self),
            commands,
        })
    }
}

/// Guard shared by all commands of a batch. The batch completes when the last command drops it.
struct BatchGuard {
    in_flight: Arc<InFlightBatches>,
    commands: usize,
}

impl Drop for BatchGuard {
    fn drop(&mut self) {
        let commands_before = self
            .in_flight
            .commands
            .fetch_sub(self.commands, Ordering::AcqRel);
        let batches_before = self.in_flight.batches.fetch_sub(1, Ordering::AcqRel);
        debug_assert!(commands_before >= self.commands && batches_before > 0);
        self.in_flight.completed.notify_one();
    }
}

impl ProposalBatcher {
    /// Starts the batching task, which stops when this handle is dropped. A command waits at most
    /// `queue_timeout` for its batch.
    pub(crate) fn new(raft: Raft, clock: Arc<Clock>, queue_timeout: Duration) -> Self {
        let (sender, mut queue) = mpsc::unbounded_channel::<Proposal>();
        let in_flight = Arc::new(InFlightBatches::default());
        tokio::spawn(async move {
            let mut pending = Vec::new();
            let mut ticker = tokio::time::interval(CHECK_INTERVAL);
            ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
            while let Some(first) = queue.recv().await {
                debug_assert!(pending.is_empty(), "the previous batch left proposals");
                pending.push(first);
                // A peer frame carries many commands, and connections are read one after another.
                // Yield so that all commands that are ready join this batch.
                tokio::task::yield_now().await;
                loop {
                    while pending.len() < BATCH_COMMANDS_MAX {
                        let Ok(next) = queue.try_recv() else { break };
                        pending.push(next);
                    }
                    if pending.is_empty() || in_flight.can_start(pending.len()) {
                        break;
                    }
                    tokio::select! {
                        () = in_flight.completed.notified() => {}
                        Some(next) = queue.recv(), if pending.len() < BATCH_COMMANDS_MAX => {
                            pending.push(next)
                        },
                        _ = ticker.tick() => {
                            // In-flight batches may have to wait for the next leader to resolve
                            // them, but queued commands can be retried there immediately. Dropping
                            // a proposal reports that it was not proposed.
                            let is_leader =
                                raft.server_metrics().borrow_watched().state == ServerState::Leader;
                            pending.retain(|proposal: &Proposal| {
                                is_leader && proposal.age() < queue_timeout
                            });
                        }
                    }
                }
                if pending.is_empty() {
                    continue;
                }
                let Some(clock_ms) = clock.now_ms() else {
                    // A leader that has just started must first determine the cluster clock.
                    // Dropping the proposals reports that they were not proposed.
                    pending.clear();
                    continue;
                };
                let batch = in_flight.start(pending.len());
                for proposal in pending.drain(..) {
                    submit(&raft, clock_ms, proposal, Arc::clone(&batch)).await;
                }
            }
        });
        Self { sender }
    }

    /// Queues `proposal` for the next batch.
    pub(crate) fn propose(&self, proposal: Proposal) {
        // The task ends only with the runtime, and a dropped proposal still responds.
        drop(self.sender.send(proposal));
    }
}

/// Passes `proposal` to openraft. It holds `batch` until it completes.
async fn submit(raft: &Raft, clock_ms: u64, proposal: Proposal, batch: Arc<BatchGuard>) {
    if let Some((command, responder)) = proposal.propose(batch) {
        // If the Raft core is down, it drops the responder, which reports the error.
        drop(
            raft.client_write_ff(command.with_clock(clock_ms), Some(responder))
                .await,
        );
    }
}
