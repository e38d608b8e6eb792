//! Queues the writers of busy keys, so that each gets its turn and many commit with one sync.
//!
//! A transaction joins its node's [`queue`] if it writes a [busy key](busy_keys), or has had
//! conflicts. One task per node then repeats these steps until the queue is empty:
//!
//! 1. It waits for the node's [turn](turns), because the other nodes have queues too.
//! 2. It runs a [`round`]: it takes a view, and gives the oldest members a [`Slot`] each, in which
//!    they run their closures. It then sends their commands together.
//!
//! A round is either fast or slow, and each kind gets half of the time:
//!
//! | Members | Run | Read |
//! |---|---|---|
//! | Fast closures, and writes without one | one after another, as a *chain* | the [`pending_writes`] of their predecessors |
//! | Slow closures | concurrently, one for each busy key | only the view |
//!
//! Safety depends on none of this. Every command validates its own reads, those of pending writes
//! by their values. If a predecessor fails or is overtaken, its dependants have a conflict. They
//! keep their age, so they are first in the next round.

mod busy_keys;
pub(super) mod pending_writes;
mod queue;
pub(super) mod round;
pub mod turns;

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use bytes::Bytes;
use hearthdb_monitoring::metrics::counter;
use hearthdb_raft::{KeyRange, Op};
use hearthdb_store::backend::Progress;
use parking_lot::Mutex;
use prometheus::IntCounter;
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::time::timeout;

use crate::request::node_state::NodeState;
use crate::request::problem::{Code, Problem};
use crate::transactions::scheduler::busy_keys::BusyKeys;
use crate::transactions::scheduler::queue::{Member, Queue, Speed};
pub use crate::transactions::scheduler::round::WritePermit;
use crate::transactions::scheduler::round::{Round, SLOW_SLOT_TIME, Slot};
use crate::transactions::scheduler::turns::{TurnGrants, Turns};

/// Maximum run time of a fast closure.
const FAST_RUN_TIME_MAX: Duration = Duration::from_millis(5);
/// The number of conflicts after which a slow closure joins the queue, although it writes no busy
/// key. It delays every other member, so one conflict by chance is not enough.
const SLOW_CONFLICTS_MIN: u32 = 3;
/// Maximum time in the queue, unless twice `request_timeout` is longer.
const WAIT_TIME_MAX: Duration = Duration::from_secs(10);
/// Maximum time in the queue for a write through an API. It then proceeds alone, so that a blocked
/// application cannot keep an operator from writing.
const API_WAIT_TIME_MAX: Duration = Duration::from_secs(2);

/// The state that the transactions of one node share.
pub struct Scheduler {
    /// Weak, so that a store that outlives its node does not keep the data directory locked.
    pub(super) node: Weak<NodeState>,
    /// The runtime of consensus. From another one, the first command of a round would get a log
    /// entry to itself.
    runtime: Handle,
    queue: Mutex<Queue>,
    busy_keys: BusyKeys,
    turn_grants: TurnGrants,
    retries: IntCounter,
}

impl Scheduler {
    /// Creates the scheduler of `node`. Call it on the runtime of consensus.
    ///
    /// # Errors
    /// Fails if the node already has one.
    pub fn new(node: &Arc<NodeState>) -> prometheus::Result<Arc<Self>> {
        let help = "Times that the closure of an application's transaction ran again.";
        Ok(Arc::new(Self {
            node: Arc::downgrade(node),
            runtime: Handle::current(),
            queue: Mutex::default(),
            busy_keys: BusyKeys::default(),
            turn_grants: TurnGrants::default(),
            retries: counter(&node.registry, "hearth_transaction_retries_total", help)?,
        }))
    }

    /// Waits until an attempt should begin. Returns its slot, or `None` if it runs alone.
    pub(super) async fn schedule(
        self: &Arc<Self>,
        node: &Arc<NodeState>,
        progress: &Progress,
    ) -> Result<Option<Slot>, Problem> {
        let is_busy = |key: &str| self.busy_keys.overlaps(&KeyRange::single(key));
        let is_queued = progress.is_queued || progress.key.as_deref().is_some_and(is_busy);
        if progress.conflicts == 0 && !is_queued {
            return Ok(None);
        }
        self.retries.inc_by(u64::from(progress.conflicts > 0));
        let speed = if progress.run_time <= FAST_RUN_TIME_MAX {
            Speed::Fast
        } else if progress.run_time <= SLOW_SLOT_TIME
            && (is_queued || progress.conflicts >= SLOW_CONFLICTS_MIN)
        {
            Speed::Slow
        } else {
            progress.back_off().await;
            return Ok(None);
        };
        self.join(node, speed, progress.started, progress.busy_key.clone()).await.map(Some)
    }

    /// Returns whether an attempt must run again in the queue, instead of committing `writes`. Its
    /// commit would probably fail, or else overtake the members and make their round fail.
    pub(super) fn must_queue(
        &self,
        slot: Option<&Slot>,
        run_time: Duration,
        mut writes: impl Iterator<Item = KeyRange>,
    ) -> bool {
        self.has_busy_keys()
            && !slot.is_some_and(Slot::is_open)
            && run_time <= SLOW_SLOT_TIME
            && writes.any(|keys| self.busy_keys.overlaps(&keys))
    }

    /// Waits for a slot for a write without a closure, if it changes a busy key. A stream of such
    /// writes would otherwise starve the transactions that read the key.
    pub(super) async fn schedule_write(
        self: &Arc<Self>,
        node: &Arc<NodeState>,
        op: &Op,
    ) -> Result<Option<Slot>, Problem> {
        if !self.has_busy_keys()
            || !op.written_keys().iter().any(|keys| self.busy_keys.overlaps(keys))
        {
            return Ok(None);
        }
        // Boxed, so that it does not enlarge the future of every write.
        Box::pin(self.join(node, Speed::Fast, Instant::now(), None)).await.map(Some)
    }

    /// Waits until a write through the HTTP API or the etcd API may be sent. Hold the permit until
    /// its response arrives.
    pub async fn admit(self: &Arc<Self>, node: &Arc<NodeState>, op: &Op) -> Option<WritePermit> {
        if !self.has_busy_keys() {
            return None;
        }
        // If the queue fails, the write proceeds alone, and gets its own error.
        let permit = async { self.schedule_write(node, op).await.ok()??.into_permit(op).await };
        Box::pin(timeout(API_WAIT_TIME_MAX, permit)).await.ok()?
    }

    /// Returns whether any key is busy. This is cheap.
    pub fn has_busy_keys(&self) -> bool {
        !self.busy_keys.is_empty()
    }

    /// Records that a member has read a pending write of `key`.
    pub(super) fn mark_busy(&self, key: KeyRange) {
        self.busy_keys.insert(key);
    }

    /// Handles a member's request on [`turns::TOPIC`].
    ///
    /// # Errors
    /// Fails if the request is malformed.
    pub async fn handle_member_request(&self, request: &[u8]) -> Result<Bytes, String> {
        turns::handle(request, &self.turn_grants, &self.busy_keys).await.map(|()| Bytes::new())
    }

    async fn join(
        self: &Arc<Self>,
        node: &Arc<NodeState>,
        speed: Speed,
        started: Instant,
        busy_key: Option<String>,
    ) -> Result<Slot, Problem> {
        let (sender, slot) = oneshot::channel();
        let needs_driver = self.queue.lock().push(speed, Member { started, busy_key, sender })?;
        if needs_driver {
            let driver = Driver { scheduler: Arc::clone(self), is_done: false };
            self.runtime.spawn(driver.run(Arc::clone(node)));
        }
        let time_max = WAIT_TIME_MAX.max(2 * node.timeouts.request_timeout);
        match timeout(time_max, slot).await {
            Ok(slot) => slot.unwrap_or_else(|_| Err(Problem::stopped())),
            Err(_) => Err(wait_exceeded(node, time_max)),
        }
    }
}

fn wait_exceeded(node: &NodeState, time_max: Duration) -> Problem {
    if node.store.get().is_none_or(|store| store.leader_id().is_none()) {
        return Problem::new(Code::NoLeader, "the cluster has no leader. Retry later");
    }
    let detail = format!(
        "this write waited {time_max:?} for the other writers of busy keys. Nothing was changed. \
         Retry later, or make their transactions shorter"
    );
    Problem::new(Code::Overloaded, detail)
}

/// The task that runs rounds until the queue is empty.
struct Driver {
    scheduler: Arc<Scheduler>,
    is_done: bool,
}

impl Driver {
    async fn run(mut self, node: Arc<NodeState>) {
        let Some(store) = node.store.get() else { return };
        let turns = Turns::new(store);
        while !self.is_done {
            while !self.scheduler.queue.lock().is_empty() {
                turns.wait().await;
                let Some(conflict) = turns.hold(self.run_round(&node)).await else { continue };
                // A writer outside the queues has won. It would never join by itself if it always
                // wins. Protecting the oldest loser is enough for progress.
                let node = Arc::clone(&node);
                tokio::spawn(async move {
                    if let Some(store) = node.store.get() {
                        Turns::new(store).announce_busy(conflict).await;
                    }
                });
            }
            turns.end().await;
            self.is_done = self.scheduler.queue.lock().release_driver();
        }
    }

    /// Returns the keys that were read by the oldest member that had a conflict.
    async fn run_round(&self, node: &NodeState) -> Option<Vec<KeyRange>> {
        let store = node.store.get()?;
        let speed = self.scheduler.queue.lock().next_speed();
        // A view from before the start of a transaction would not be linearizable for it.
        let requested = Instant::now();
        let view = match hearthdb_raft::RaftStore::linearizable_view(store).await {
            Ok(view) => view,
            Err(error) => {
                self.scheduler.queue.lock().fail(requested, &error.into());
                return None;
            }
        };
        let scheduler = Arc::clone(&self.scheduler);
        let collect = async move {
            match speed {
                Speed::Fast => {
                    Round::chain(view, || scheduler.queue.lock().pop_fast(requested)).await
                }
                Speed::Slow => {
                    let members = scheduler.queue.lock().take_slow(requested, &scheduler.busy_keys);
                    Round::concurrent(view, members).await
                }
            }
        };
        // On the handlers' runtime, a slot is passed on without waking another thread.
        let Ok(round) = node.application_runtime.spawn(collect).await else {
            self.scheduler.queue.lock().fail(requested, &Problem::stopped());
            return None;
        };
        let conflict = round.send().await;
        self.scheduler.queue.lock().charge(speed, requested.elapsed());
        conflict
    }
}

/// Releases the members if the runtime has stopped.
impl Drop for Driver {
    fn drop(&mut self) {
        if !self.is_done {
            *self.scheduler.queue.lock() = Queue::default();
        }
    }
}
