//! Queues the writers of busy keys, so that each gets its turn and many commit with one sync.
//!
//! A transaction joins a [`queue`] of its node if it writes a [busy key](busy_keys), or has had
//! conflicts. It first gets a read index, so that no turn is spent on that. A node has one queue for fast
//! closures, and one for slow ones. For each, a task repeats these steps until it is empty:
//!
//! 1. It waits for its [turn](turns), because only one queue of the cluster may run at a time.
//! 2. It runs a [`round`]: it takes a view, and gives the oldest waiters a [`Slot`] each, in which
//!    they run their closures. It then sends their commands together.
//!
//! | Waiters | Run | Read |
//! |---|---|---|
//! | Fast closures, and writes without one | one after another, as a *chain* | the [`pending_writes`] of their predecessors |
//! | Slow closures | concurrently, one for each busy key | only the view |
//!
//! Safety depends on none of this. Every command validates its own reads, those of pending writes
//! by their values. If a predecessor fails or is overtaken, its dependants have a conflict. They
//! keep their age, so they are first in the next round.

mod arbiter;
mod busy_keys;
pub(super) mod pending_writes;
mod queue;
pub(super) mod round;
mod turns;

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use hearthdb_monitoring::metrics::counter;
use hearthdb_raft::RaftStore;
use hearthdb_state::command::key::KeyRange;
use hearthdb_state::command::op::Op;
use hearthdb_store::backend::Progress;
use parking_lot::Mutex;
use prometheus::IntCounter;
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::time::timeout;

use crate::request::node_state::NodeState;
use crate::request::problem::{Code, Problem};
use crate::transactions::live::LiveQueries;
use crate::transactions::once::RecordsInFlight;
use crate::transactions::scheduler::arbiter::{Arbiter, Speed};
use crate::transactions::scheduler::busy_keys::BusyKeys;
use crate::transactions::scheduler::queue::{Queue, Waiter};
pub use crate::transactions::scheduler::round::WritePermit;
use crate::transactions::scheduler::round::{Round, SLOW_SLOT_TIME, Slot};
use crate::transactions::scheduler::turns::Turns;

/// Maximum run time of a fast closure.
const FAST_RUN_TIME_MAX: Duration = Duration::from_millis(5);
/// The number of conflicts after which a slow closure joins the queue, although it writes no busy
/// key. It delays every other waiter, so one conflict by chance is not enough.
const SLOW_CONFLICTS_MIN: u32 = 3;
/// Maximum time in the queue, unless twice `request_timeout` is longer.
const QUEUE_WAIT_MAX: Duration = Duration::from_secs(10);
/// Maximum time in the queue for a write through an API. It then proceeds alone, so that a blocked
/// application cannot keep an operator from writing.
const API_WAIT_MAX: Duration = Duration::from_secs(2);
/// Maximum number of waiters in a queue. Writes through an API may fill only half of it.
const WAITERS_MAX: usize = 8192;

/// The state that the transactions of one node share.
pub struct Scheduler {
    /// Weak, so that a store that outlives its node does not keep the data directory locked.
    pub(super) node: Weak<NodeState>,
    /// The runtime of consensus. From another one, the first command of a round would get a log
    /// entry to itself.
    runtime: Handle,
    fast_queue: Mutex<Queue>,
    slow_queue: Mutex<Queue>,
    busy_keys: BusyKeys,
    arbiter: Arbiter,
    pub(super) once_records: RecordsInFlight,
    pub(super) live_queries: LiveQueries,
    /// Whether the application has a `WebSessionStore`.
    pub(super) has_web_sessions: AtomicBool,
    retries: IntCounter,
    pub(super) local_reads: IntCounter,
    /// The newest revision in the responses to this node's writes.
    written_revision: AtomicU64,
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
            fast_queue: Mutex::default(),
            slow_queue: Mutex::default(),
            busy_keys: BusyKeys::default(),
            arbiter: Arbiter::default(),
            once_records: RecordsInFlight::default(),
            live_queries: LiveQueries::register(node)?,
            has_web_sessions: AtomicBool::new(false),
            retries: counter(&node.registry, "hearth_transaction_retries_total", help)?,
            local_reads: counter(
                &node.registry,
                "hearth_local_reads_total",
                "Number of reads and transactions behind LocalReads that began on this node's own \
                 copy, without asking the leader.",
            )?,
            written_revision: AtomicU64::new(0),
        }))
    }

    pub(super) fn record_write(&self, revision: u64) {
        self.written_revision.fetch_max(revision, Ordering::Relaxed);
    }

    pub(super) fn written_revision(&self) -> u64 {
        self.written_revision.load(Ordering::Relaxed)
    }

    /// Waits until an attempt should begin. Returns its slot, or `None` if it runs alone.
    pub(super) async fn schedule(
        self: &Arc<Self>,
        node: &Arc<NodeState>,
        progress: &Progress,
    ) -> Result<Option<Slot>, Problem> {
        let is_queued =
            progress.refusals > 0 || progress.key.as_deref().is_some_and(|key| self.is_busy(key));
        if progress.conflicts == 0 && !is_queued {
            return Ok(None);
        }
        self.retries.inc_by(u64::from(progress.conflicts > 0));
        // A second refusal means that it has missed its slot, perhaps because its runtime is busy.
        let speed = if progress.run_time <= FAST_RUN_TIME_MAX && progress.refusals < 2 {
            Speed::Fast
        } else if progress.run_time <= SLOW_SLOT_TIME
            && (is_queued || progress.conflicts >= SLOW_CONFLICTS_MIN)
        {
            Speed::Slow
        } else {
            progress.back_off().await;
            return Ok(None);
        };
        let store = node.store().await?;
        let read_index = RaftStore::linearizable_view(store).await?.applied_index();
        let busy_key = progress.busy_key.clone();
        self.join(node, speed, progress.started, read_index, busy_key).await.map(Some)
    }

    /// Returns whether an attempt must run again in the queue, instead of committing `writes`. Its
    /// commit would probably fail, or else overtake the waiters and make their round fail.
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
        // It reads nothing, so any view will do.
        let read_index = 0;
        // Boxed, so that it does not enlarge the future of every write.
        Box::pin(self.join(node, Speed::Fast, Instant::now(), read_index, None)).await.map(Some)
    }

    /// Waits until a write through the HTTP API or the etcd API may be sent. Hold the permit until
    /// its response arrives.
    pub async fn schedule_api_write(
        self: &Arc<Self>,
        node: &Arc<NodeState>,
        op: &Op,
    ) -> Option<WritePermit> {
        if !self.has_busy_keys() || self.fast_queue.lock().len() >= WAITERS_MAX / 2 {
            return None;
        }
        // If the queue fails, the write proceeds alone, and gets its own error.
        let permit = async { self.schedule_write(node, op).await.ok()??.into_permit(op).await };
        Box::pin(timeout(API_WAIT_MAX, permit)).await.ok()?
    }

    /// Returns whether any key is busy. This is cheap.
    pub fn has_busy_keys(&self) -> bool {
        !self.busy_keys.is_empty()
    }

    pub(super) fn is_busy(&self, key: &str) -> bool {
        self.busy_keys.overlaps(&KeyRange::single(key))
    }

    /// Records that an attempt has read a pending write of `key`.
    pub(super) fn mark_busy(&self, key: KeyRange) {
        self.busy_keys.insert(key);
    }

    /// Handles the members' requests for turns, and their busy keys.
    pub fn serve_members(self: Arc<Self>, store: &RaftStore) {
        store.serve_topic(turns::TOPIC, move |message| {
            let scheduler = Arc::clone(&self);
            async move {
                turns::handle(message, &scheduler.arbiter, &scheduler.busy_keys).await;
                let node = scheduler.node.upgrade().ok_or("the node is shutting down")?;
                Ok(node.store.get().ok_or("the node is starting")?.revision())
            }
        });
    }

    async fn join(
        self: &Arc<Self>,
        node: &Arc<NodeState>,
        speed: Speed,
        started: Instant,
        read_index: u64,
        busy_key: Option<String>,
    ) -> Result<Slot, Problem> {
        let (sender, slot) = oneshot::channel();
        let needs_driver = {
            let mut queue = self.queue(speed).lock();
            if queue.len() >= WAITERS_MAX {
                let detail = format!("{WAITERS_MAX} writes are waiting for busy keys. Retry later");
                return Err(Problem::new(Code::Overloaded, detail));
            }
            queue.push(Waiter { started, read_index, busy_key, sender })
        };
        if needs_driver {
            let driver = Driver { scheduler: Arc::clone(self), speed, is_done: false };
            self.runtime.spawn(driver.run(Arc::clone(node)));
        }
        let time_max = QUEUE_WAIT_MAX.max(2 * node.timeouts.request_timeout);
        match timeout(time_max, slot).await {
            Ok(slot) => slot.unwrap_or_else(|_| Err(Problem::stopped())),
            Err(_) => {
                let detail = format!(
                    "this write waited {time_max:?} for the other writers of busy keys, or for the \
                     leader. Nothing was changed. Retry later, or make those transactions shorter"
                );
                Err(Problem::new(Code::Overloaded, detail))
            }
        }
    }

    fn queue(&self, speed: Speed) -> &Mutex<Queue> {
        match speed {
            Speed::Fast => &self.fast_queue,
            Speed::Slow => &self.slow_queue,
        }
    }
}

/// The task that runs the rounds of one queue until it is empty.
struct Driver {
    scheduler: Arc<Scheduler>,
    speed: Speed,
    is_done: bool,
}

impl Driver {
    async fn run(mut self, node: Arc<NodeState>) {
        let Some(store) = node.store.get() else { return };
        let turns = Turns::new(store, self.speed);
        let queue = self.scheduler.queue(self.speed);
        let oldest = || queue.lock().oldest();
        while !self.is_done {
            while let Some(started) = oldest() {
                let round = async {
                    let leader_revision = turns.wait(started.elapsed()).await?;
                    turns.hold(self.run_round(&node, store, leader_revision)).await
                };
                match round.await {
                    Ok(None) => {}
                    Ok(Some(read_keys)) => self.protect(&node, read_keys),
                    Err(problem) => queue.lock().fail(&problem),
                }
            }
            turns.end().await;
            self.is_done = queue.lock().release_driver();
        }
    }

    /// Returns the keys that were read by the oldest transaction that had a conflict.
    async fn run_round(
        &self,
        node: &NodeState,
        store: &RaftStore,
        leader_revision: Option<u64>,
    ) -> Result<Option<Vec<KeyRange>>, Problem> {
        // Without the writes of the previous turn, the whole round would have conflicts.
        let recent_view = match leader_revision {
            Some(revision) => store.recent_view(revision).await?,
            None => None,
        };
        let view = match recent_view {
            Some(view) => view,
            None => store.linearizable_view().await?,
        };
        let applied_index = view.applied_index();
        let scheduler = Arc::clone(&self.scheduler);
        let speed = self.speed;
        let collect = async move {
            let queue = scheduler.queue(speed);
            match speed {
                Speed::Fast => Round::chain(view, || queue.lock().pop(applied_index)).await,
                Speed::Slow => {
                    let waiters = queue.lock().pop_one_per_key(applied_index, &scheduler.busy_keys);
                    Round::concurrent(view, waiters).await
                }
            }
        };
        // On the handlers' runtime, a slot is passed on without waking another thread.
        let round = node.hosted.runtime.spawn(collect).await;
        Ok(round.map_err(|_| Problem::stopped())?.send().await)
    }

    /// Makes the writers of `read_keys` use the queues. One that always wins would never join by
    /// itself. Protecting the oldest loser of a round is enough for progress.
    fn protect(&self, node: &Arc<NodeState>, read_keys: Vec<KeyRange>) {
        let node = Arc::clone(node);
        let speed = self.speed;
        tokio::spawn(async move {
            if let Some(store) = node.store.get() {
                Turns::new(store, speed).announce_busy(read_keys).await;
            }
        });
    }
}

/// Releases the waiters if the runtime has stopped.
impl Drop for Driver {
    fn drop(&mut self) {
        if !self.is_done {
            *self.scheduler.queue(self.speed).lock() = Queue::default();
        }
    }
}
