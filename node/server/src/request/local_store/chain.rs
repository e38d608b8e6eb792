//! Runs a node's contended transactions in order, so that many of them commit with one sync.
//!
//! A transaction joins the chain after a conflict, or if it writes a
//! [busy](super::contention) key. In a *round*, the members get a [`Slot`] one after another, oldest
//! first. Each reads the round's view and the pending writes of its predecessors. Their commands are
//! then sent together, in the same order.
//!
//! Safety does not depend on any of this. Every command validates its own reads, those of pending
//! writes by their values. If a predecessor fails or is overtaken, its dependants have a conflict.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use futures_util::future::{BoxFuture, join_all};
use hearth_raft::{KeyRange, RaftStore, View};
use hearth_store::backend::Written;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::task::unconstrained;
use tokio::time::timeout;

use crate::request::local_store::contention::{announce_busy, end_turn, wait_for_turn};
use crate::request::local_store::effect::{Effect, PendingWrites};
use crate::request::local_store::{is_setting_up, stopped};
use crate::request::node_state::NodeState;
use crate::request::problem::{Code, Problem};

/// Time after which a round continues without a member, which then commits alone.
pub(super) const SLOT_TIME_MAX: Duration = Duration::from_millis(50);
/// Maximum time of a long slot, which must end within the node's turn.
const LONG_SLOT_TIME_MAX: Duration = Duration::from_millis(800);
/// The interval between long slots, as a multiple of their time.
const LONG_SLOT_INTERVAL_FACTOR: u32 = 5;
/// A round takes no further member after this time, this many commands, or this many bytes.
const ROUND_TIME_MAX: Duration = Duration::from_millis(100);
const ROUND_COMMANDS_MAX: usize = 128;
const ROUND_BYTES_MAX: usize = 1 << 20;
/// Maximum number of members that wait for a slot.
const WAITING_MAX: usize = 8192;

struct Member {
    /// The start of its transaction.
    started: Instant,
    slot_time: Duration,
    sender: oneshot::Sender<Result<Slot, Problem>>,
}

/// The transactions of one node that wait for a round.
#[derive(Default)]
pub(crate) struct Chain(Mutex<Queue>);

#[derive(Default)]
struct Queue {
    /// In the order in which their transactions started.
    members: VecDeque<Member>,
    next_long_slot: Option<Instant>,
    has_driver: bool,
}

impl Chain {
    /// Returns the time of a slot for a closure that is too slow for an ordinary one. All members
    /// wait for it, so such closures together get only a tenth of the time.
    pub(super) fn reserve_long_slot(&self, run_time: Duration) -> Option<Duration> {
        let (mut queue, now, time) = (self.0.lock(), Instant::now(), 2 * run_time);
        (time <= LONG_SLOT_TIME_MAX && queue.next_long_slot <= Some(now)).then(|| {
            queue.next_long_slot = Some(now + LONG_SLOT_INTERVAL_FACTOR * time);
            time
        })
    }

    /// Waits for a slot, for a transaction that began at `started`. Returns `None` if the chain makes
    /// no progress, so that the caller proceeds alone and learns why.
    pub(super) async fn join(
        &self,
        node: &Arc<NodeState>,
        started: Instant,
        slot_time: Duration,
    ) -> Result<Option<Slot>, Problem> {
        let (sender, slot) = oneshot::channel();
        let had_driver = {
            let mut queue = self.0.lock();
            if queue.members.len() >= WAITING_MAX {
                let detail = format!("{WAITING_MAX} writes are waiting for busy keys. Retry later");
                return Err(Problem::new(Code::Overloaded, detail));
            }
            let index = queue.members.partition_point(|other| other.started <= started);
            queue.members.insert(index, Member { started, slot_time, sender });
            std::mem::replace(&mut queue.has_driver, true)
        };
        if !had_driver {
            // From another runtime, the first command of a round would get a log entry to itself.
            node.runtime.spawn(Driver { node: Arc::clone(node), is_done: false }.run());
        }
        match timeout(2 * node.timeouts.request_timeout, slot).await {
            Ok(Ok(Ok(slot))) => Ok(Some(slot)),
            Ok(Ok(Err(problem))) if !is_setting_up(node) => Err(problem),
            _ => Ok(None),
        }
    }

    /// Removes the oldest member, if its transaction began by `time`.
    fn pop(&self, time: Instant) -> Option<Member> {
        self.0.lock().members.pop_front_if(|member| member.started <= time)
    }
}

/// The place of a member in a round, which continues when the slot is submitted or dropped.
pub(super) struct Slot {
    /// A linearizable view, from after the start of the transaction.
    pub(super) view: View,
    pub(super) pending: Arc<PendingWrites>,
    is_round_over: Arc<AtomicBool>,
    submission: oneshot::Sender<Submission>,
}

struct Submission {
    reads: Vec<KeyRange>,
    effects: Vec<Effect>,
    send: BoxFuture<'static, Result<Written, Problem>>,
    result: oneshot::Sender<Result<Written, Problem>>,
}

impl Slot {
    /// Ends the round for a read that must wait for the pending writes, as those of the next members
    /// probably would. Returns the error that restarts the transaction.
    pub(super) fn defer(&self) -> Problem {
        self.is_round_over.store(true, Ordering::Relaxed);
        Problem::new(Code::PreconditionFailed, "the keys have pending writes")
    }

    /// Runs `send` with the other commands of the round, even if this future is dropped.
    pub(super) async fn submit(
        self,
        reads: Vec<KeyRange>,
        effects: Vec<Effect>,
        send: BoxFuture<'static, Result<Written, Problem>>,
    ) -> Result<Written, Problem> {
        drop((self.view, self.pending));
        let (result, written) = oneshot::channel();
        match self.submission.send(Submission { reads, effects, send, result }) {
            Ok(()) => written.await.unwrap_or_else(|_| Err(stopped().with_unknown_outcome())),
            Err(late) => late.send.await,
        }
    }
}

/// The task that runs rounds until no member waits.
struct Driver {
    node: Arc<NodeState>,
    is_done: bool,
}

impl Driver {
    async fn run(mut self) {
        let Some(store) = self.node.store.get() else { return };
        while !self.is_done {
            while !self.node.chain.0.lock().members.is_empty() {
                wait_for_turn(store).await;
                run_round(&self.node, store).await;
            }
            end_turn(store).await;
            let mut queue = self.node.chain.0.lock();
            self.is_done = queue.members.is_empty();
            queue.has_driver = !self.is_done;
        }
    }
}

/// Releases the members if the runtime has stopped.
impl Drop for Driver {
    fn drop(&mut self) {
        if !self.is_done {
            *self.node.chain.0.lock() = Queue::default();
        }
    }
}

async fn run_round(node: &Arc<NodeState>, store: &RaftStore) {
    let requested = Instant::now();
    let view = match store.linearizable_view().await.map_err(Problem::from) {
        Ok(view) => view,
        Err(problem) => {
            while let Some(member) = node.chain.pop(requested) {
                // It may have been cancelled.
                drop(member.sender.send(Err(problem.clone())));
            }
            return;
        }
    };
    // On the handlers' runtime, a slot is passed on without waking another thread.
    let collected = node.application_runtime.spawn(collect(Arc::clone(node), view, requested));
    let Ok(submissions) = collected.await else {
        // That runtime has stopped. Any other members proceed alone.
        return node.chain.0.lock().members.clear();
    };
    let sends = submissions.into_iter().map(|Submission { reads, send, result, .. }| async move {
        // A command that had to yield would be overtaken.
        let written = unconstrained(send).await;
        let is_conflict = written.as_ref().is_ok_and(|written| written.is_conflict);
        // The member may have been cancelled.
        drop(result.send(written));
        (is_conflict && !reads.is_empty()).then_some(reads)
    });
    // A writer outside the chains has won, and one that always wins would never join by itself.
    // Protecting the oldest loser is enough for progress.
    if let Some(reads) = join_all(sends).await.into_iter().flatten().next() {
        tokio::spawn(announce_busy(Arc::clone(node), reads));
    }
}

/// Runs the members that began before `view` was `requested`, and returns their commands.
async fn collect(node: Arc<NodeState>, view: View, requested: Instant) -> Vec<Submission> {
    let (mut submissions, mut pending) = (Vec::new(), Arc::new(PendingWrites::default()));
    let (started, is_round_over) = (Instant::now(), Arc::new(AtomicBool::new(false)));
    while submissions.len() < ROUND_COMMANDS_MAX
        && pending.bytes < ROUND_BYTES_MAX
        && started.elapsed() < ROUND_TIME_MAX
        && !is_round_over.load(Ordering::Relaxed)
        && let Some(member) = node.chain.pop(requested)
    {
        let (submission, mut submitted) = oneshot::channel();
        let is_round_over = Arc::clone(&is_round_over);
        // If the member was cancelled, this drops the slot.
        drop(member.sender.send(Ok(Slot {
            view: view.clone(),
            pending: pending.clone(),
            is_round_over,
            submission,
        })));
        let in_time = timeout(member.slot_time, &mut submitted).await;
        // A submission must be either received here or returned to its member.
        submitted.close();
        if let Some(mut submission) = in_time.map_or_else(|_| submitted.try_recv().ok(), Result::ok)
        {
            for effect in submission.effects.drain(..) {
                Arc::make_mut(&mut pending).push(&view, effect);
            }
            submissions.push(submission);
        }
    }
    submissions
}
