//! One round: its waiters run their closures on one view, and their commands are sent together.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::future::{BoxFuture, join_all};
use hearthdb_state::command::key::KeyRange;
use hearthdb_state::command::op::Op;
use hearthdb_state::state::contents::View;
use hearthdb_store::backend::Written;
use tokio::sync::oneshot;
use tokio::task::unconstrained;
use tokio::time::{Instant, timeout};

use crate::request::problem::{Code, Problem};
use crate::transactions::scheduler::pending_writes::{Change, PendingWrites};

/// Time after which a chain continues without a waiter.
const FAST_SLOT_TIME: Duration = Duration::from_millis(50);
/// The same for a slow round. A closure that takes longer is not queued.
pub(super) const SLOW_SLOT_TIME: Duration = Duration::from_secs(1);
/// A chain takes no further waiter after this time, or this many bytes.
const CHAIN_TIME_MAX: Duration = Duration::from_millis(100);
const CHAIN_BYTES_MAX: usize = 1 << 20;
/// Maximum number of waiters of a round.
pub(super) const ROUND_SIZE_MAX: usize = 128;

pub(super) type SlotSender = oneshot::Sender<Result<Slot, Problem>>;

/// The place of a waiter in a round, which continues when the slot is submitted or dropped.
pub(in crate::transactions) struct Slot {
    /// A view that is linearizable for the transaction.
    pub(in crate::transactions) view: View,
    pub(in crate::transactions) pending: Arc<PendingWrites>,
    is_chain_over: Arc<AtomicBool>,
    submission: oneshot::Sender<Submission>,
}

struct Submission {
    change: Change,
    /// Sends the command. After a conflict, it returns the keys that the waiter has read.
    send: BoxFuture<'static, Option<Vec<KeyRange>>>,
}

/// Keeps the next round from starting while a write through an API is in flight.
pub struct WritePermit {
    _in_flight: oneshot::Sender<()>,
}

impl Slot {
    /// Returns whether the round still waits for this waiter.
    pub(super) fn is_open(&self) -> bool {
        !self.submission.is_closed()
    }

    /// Ends the chain for a read that must wait for the pending writes, as those of the next waiters
    /// probably would. Returns the error that restarts the transaction.
    pub(in crate::transactions) fn defer(&self) -> Problem {
        self.is_chain_over.store(true, Ordering::Relaxed);
        Problem::new(Code::PreconditionFailed, "the keys have pending writes")
    }

    /// Runs `send`, which sends `op`, with the other commands of the round, even if this future is
    /// dropped. The waiter has read `read_keys`.
    pub(in crate::transactions) async fn submit(
        self,
        op: Arc<Op>,
        read_keys: Vec<KeyRange>,
        send: BoxFuture<'static, Result<Written, Problem>>,
    ) -> Result<Written, Problem> {
        drop((self.view, self.pending));
        let (respond, response) = oneshot::channel();
        let send = Box::pin(async move {
            // A command that had to yield would be overtaken.
            let written = unconstrained(send).await;
            let is_conflict = written.as_ref().is_ok_and(|written| written.is_conflict);
            // The waiter may have been cancelled.
            drop(respond.send(written));
            (is_conflict && !read_keys.is_empty()).then_some(read_keys)
        });
        if let Err(late) = self.submission.send(Submission { change: Change::Ordered(op), send }) {
            late.send.await;
        }
        response.await.unwrap_or_else(|_| Err(Problem::stopped().with_unknown_outcome()))
    }

    /// Waits until the earlier commands of the round are sent, for a waiter that sends `op` itself.
    pub(super) async fn into_permit(self, op: &Op) -> Option<WritePermit> {
        drop((self.view, self.pending));
        let (grant, permit) = oneshot::channel();
        let send = Box::pin(async move {
            let (in_flight, finished) = oneshot::channel();
            drop(grant.send(WritePermit { _in_flight: in_flight }));
            // The round continues either way.
            drop(timeout(SLOW_SLOT_TIME, finished).await);
            None
        });
        let change = Change::Unordered(op.written_keys());
        self.submission.send(Submission { change, send }).ok()?;
        permit.await.ok()
    }
}

/// The commands of a round, oldest waiter first.
pub(super) struct Round(Vec<BoxFuture<'static, Option<Vec<KeyRange>>>>);

impl Round {
    /// Runs the waiters that `next` returns, each on the pending writes of its predecessors.
    pub(super) async fn chain(view: View, next: impl Fn() -> Option<SlotSender>) -> Self {
        let started = Instant::now();
        let is_over = Arc::new(AtomicBool::new(false));
        let mut pending = Arc::new(PendingWrites::default());
        let mut commands = Vec::new();
        while commands.len() < ROUND_SIZE_MAX
            && pending.bytes < CHAIN_BYTES_MAX
            && started.elapsed() < CHAIN_TIME_MAX
            && !is_over.load(Ordering::Relaxed)
            && let Some(waiter) = next()
        {
            let submission = run(waiter, &view, &pending, &is_over, FAST_SLOT_TIME).await;
            if let Some(Submission { change, send }) = submission {
                Arc::make_mut(&mut pending).push(&view, change);
                commands.push(send);
            }
        }
        Self(commands)
    }

    /// Runs `waiters` at the same time.
    pub(super) async fn concurrent(view: View, waiters: Vec<SlotSender>) -> Self {
        let pending = Arc::default();
        let is_over = Arc::default();
        let runs = waiters
            .into_iter()
            .map(|waiter| run(waiter, &view, &pending, &is_over, SLOW_SLOT_TIME));
        let submissions = join_all(Vec::from_iter(runs)).await;
        Self(submissions.into_iter().flatten().map(|submission| submission.send).collect())
    }

    /// Sends the commands in order. Returns the keys that were read by the oldest waiter that had a
    /// conflict.
    pub(super) async fn send(self) -> Option<Vec<KeyRange>> {
        join_all(self.0).await.into_iter().flatten().next()
    }
}

/// Gives `waiter` a slot, and returns its submission if that arrives within `time_max`.
async fn run(
    waiter: SlotSender,
    view: &View,
    pending: &Arc<PendingWrites>,
    is_chain_over: &Arc<AtomicBool>,
    time_max: Duration,
) -> Option<Submission> {
    let (submission, mut submitted) = oneshot::channel();
    let slot = Slot {
        view: view.clone(),
        pending: Arc::clone(pending),
        is_chain_over: Arc::clone(is_chain_over),
        submission,
    };
    // If the waiter was cancelled, this drops the slot.
    drop(waiter.send(Ok(slot)));
    let in_time = timeout(time_max, &mut submitted).await;
    // A submission must be either received here or returned to its waiter.
    submitted.close();
    in_time.map_or_else(|_| submitted.try_recv().ok(), Result::ok)
}
