//! Watchers, and how they are notified of key changes.
//!
//! **Design.** All watchers on a node read the same history, each from its own position and without
//! a queue. The most recent events are in memory. A watcher that is further behind reads them from
//! the value log, so it can lag, or resume after a restart, as far back as the compacted revision.
//! Such watchers share their reads ([`scanner`]).
//!
//! A watcher that has caught up waits under its range, and a change wakes only the watchers whose range
//! contains its key. That takes one search of a tree, however many others there are. A woken watcher skips
//! to the event that woke it, so the compaction of unrelated events does not affect it.
//!
//! Live queries need no events, and have the cheaper [`read_watch`].
//!
//! **Invariants.**
//! - A watcher receives each matching event exactly once and in revision order, or is notified that
//!   this is no longer possible.
//! - Every delivered event is visible to reads, because changes are recorded only once views
//!   include them.
//! - A watcher is waiting, woken or reading. It is in the [`RangeIndex`] exactly while it waits.
//!
//! [`Watches`] is locked while a batch of changes is recorded, and for about 20 µs per read.

mod interval_tree;
mod range_index;
pub mod read_watch;
mod scanner;
pub mod watcher;

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::io;
use std::sync::Arc;
use std::task::Waker;

use hearthdb_io::threads::blocking::BlockingPool;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::oneshot;

use crate::command::key::KeyRange;
use crate::mvcc::changes::{EventBatch, EventCursor, is_watched};
use crate::state::contents::State;
use crate::state::event::{Event, EventId};
use crate::state::history::Changes;
use crate::value_log::ValueLog;
use crate::watch::range_index::{KEYS, RangeIndex};
use crate::watch::read_watch::ReadWatches;

/// Maximum number of watchers woken before yielding. Those of one batch and connection share a
/// write.
fn wake_batch_size() -> usize {
    if crate::has_small_sizes() { 64 } else { 1024 }
}

/// Maximum number of events in memory. With two inline values each, they take about 10 MiB.
fn recent_events_max() -> usize {
    if crate::has_small_sizes() { 64 } else { 8192 }
}

/// Maximum number of events scanned per lock acquisition, which takes about 20 µs.
const SCANNED_EVENTS_MAX: usize = 1024;
/// Maximum number of watchers that repeat a failed scan at the same time.
const RETRIES_MAX: usize = 4;

/// A watcher's cursor, and the recipient of its batch.
type ScanRequest = (EventCursor, oneshot::Sender<io::Result<EventBatch>>);

/// The watchers of a node, and their access to the history.
pub struct Watches {
    registry: Mutex<WatchRegistry>,
    retries: BlockingPool,
    /// The runtime of the scanner, which must not depend on that of the watcher that starts it.
    runtime: Option<tokio::runtime::Handle>,
}

struct WatchRegistry {
    /// The revision up to which events were recorded.
    revision: u64,
    /// The value log and the compacted revision as of `revision`.
    log: ValueLog,
    compacted_revision: u64,
    /// All events after `recent_after`. Every ID is within its revision.
    recent: VecDeque<Event>,
    recent_after: EventId,
    waiting: RangeIndex,
    /// The requests that the scanner has not seen yet.
    scan_requests: Vec<ScanRequest>,
    is_scanning: bool,
    /// The state of each watcher, by watcher ID.
    watchers: HashMap<u64, WatcherState>,
    next_watcher_id: u64,
    /// Watchers with a lower ID were interrupted because the node was stale.
    first_active_watcher_id: u64,
    read_watches: ReadWatches,
    stopped: bool,
}

enum WatcherState {
    Reading,
    /// The watcher has caught up, and is in the [`RangeIndex`].
    Waiting(Waker),
    /// The watcher was woken. No event up to this position matches it.
    Woken(EventId),
}

impl WatchRegistry {
    /// Adopts the revision, the value log and the indexes of `state`.
    fn advance_to(&mut self, state: &State, wakeups: &mut Wakeups) {
        self.read_watches.set_indexes(&state.indexes, wakeups);
        self.revision = state.revision();
        self.compacted_revision = state.compacted_revision();
        self.log = state.history.log.clone();
    }

    fn clear_recent(&mut self) {
        self.recent.clear();
        self.recent_after = EventId::end_of(self.revision);
    }

    /// Returns the next events in `range` after `after`, or `None` if they are not in memory.
    fn recent_events(
        &self,
        range: &KeyRange,
        after: EventId,
        events_max: usize,
    ) -> Option<EventBatch> {
        if after < self.recent_after {
            return None;
        }
        // Most watchers are at the end, and a binary search would miss the CPU cache at each step.
        let first = match self.recent.iter().rev().take(2).position(|event| event.id <= after) {
            Some(newer) => self.recent.len() - newer,
            None => self.recent.partition_point(|event| event.id <= after),
        };
        let mut events = Vec::new();
        for (count, event) in self.recent.range(first..).enumerate() {
            if events.len() >= events_max || count == SCANNED_EVENTS_MAX {
                let scanned = event.id.before_event();
                return Some(EventBatch { events, scanned });
            }
            if is_watched(range, &event.key) {
                events.push(event.clone());
            }
        }
        let scanned = after.max(EventId::end_of(self.revision));
        Some(EventBatch { events, scanned })
    }

    /// Collects the wakers of all waiting watchers.
    fn wake_all(&mut self) -> Wakeups {
        let mut wakeups = Wakeups::default();
        self.waiting = RangeIndex::default();
        let waiting = self.watchers.iter().filter(|(_, it)| matches!(it, WatcherState::Waiting(_)));
        // In order, which keeps the simulation deterministic.
        for watcher in BTreeSet::from_iter(waiting.map(|(id, _)| *id)) {
            wakeups.add(&mut self.watchers, watcher, EventId::end_of(self.revision));
        }
        self.read_watches.complete_all(&mut wakeups);
        wakeups
    }
}

/// Wakers to call after the locks are released and the write replies are sent.
#[derive(Default)]
#[must_use]
pub struct Wakeups(Vec<Waker>);

impl Wakeups {
    fn add(&mut self, watchers: &mut HashMap<u64, WatcherState>, watcher: u64, skip_to: EventId) {
        if let Some(WatcherState::Waiting(waker)) =
            watchers.insert(watcher, WatcherState::Woken(skip_to))
        {
            self.0.push(waker);
        }
    }

    /// Wakes the watchers. A large set is woken in batches on a separate task, so that the caller
    /// is not delayed.
    pub fn wake(mut self) {
        if self.0.len() <= wake_batch_size() {
            return self.0.into_iter().for_each(Waker::wake);
        }
        tokio::spawn(async move {
            while !self.0.is_empty() {
                let rest = self.0.len().saturating_sub(wake_batch_size());
                self.0.drain(rest..).for_each(Waker::wake);
                tokio::task::yield_now().await;
            }
        });
    }
}

impl Watches {
    /// Creates an instance for the history of `state`.
    pub fn new(state: &State) -> Arc<Self> {
        Arc::new(Self {
            runtime: tokio::runtime::Handle::try_current().ok(),
            registry: Mutex::new(WatchRegistry {
                revision: state.revision(),
                log: state.history.log.clone(),
                compacted_revision: state.compacted_revision(),
                recent: VecDeque::new(),
                recent_after: EventId::end_of(state.revision()),
                waiting: RangeIndex::default(),
                scan_requests: Vec::new(),
                is_scanning: false,
                watchers: HashMap::new(),
                next_watcher_id: 0,
                first_active_watcher_id: 0,
                read_watches: ReadWatches::new(&state.indexes),
                stopped: false,
            }),
            retries: BlockingPool::new(RETRIES_MAX),
        })
    }

    fn lock(&self) -> MutexGuard<'_, WatchRegistry> {
        // No external code runs under this lock. Even after a panic, the registry is consistent.
        self.registry.lock()
    }

    /// Records and drains the events that led to `state`. Call this only once every view includes
    /// them, because a watcher must not receive a change that it cannot read.
    pub fn record(&self, state: &State, changes: &mut Changes) -> Wakeups {
        let Changes { events, omitted_events, .. } = changes;
        let registry = &mut *self.lock();
        // An import compacts its own changes, so the watchers find that they have fallen behind.
        let has_import = state.history.imported_revision > registry.revision;
        let mut wakeups = if has_import { registry.wake_all() } else { Wakeups::default() };
        registry.advance_to(state, &mut wakeups);
        if !omitted_events.is_empty() {
            // Their positions in the indexes are not known.
            registry.read_watches.complete_all(&mut wakeups);
        }
        events.iter().for_each(|event| registry.read_watches.record(event, &mut wakeups));
        if has_import || registry.watchers.is_empty() {
            events.clear();
            omitted_events.clear();
            registry.clear_recent();
        }
        for omitted in omitted_events.drain(..) {
            registry.recent.clear();
            registry.recent_after = events[0].id.before_event();
            for key in omitted.keys {
                for watcher in registry.waiting.take(&(KEYS, key)) {
                    wakeups.add(&mut registry.watchers, watcher, omitted.after);
                }
            }
        }
        for event in events.drain(..) {
            debug_assert!(event.id > registry.recent_after, "events must be in order");
            for watcher in registry.waiting.take(&(KEYS, event.key.clone())) {
                wakeups.add(&mut registry.watchers, watcher, event.id.before_event());
            }
            if registry.recent.len() == recent_events_max() {
                registry.recent.pop_front();
                let oldest = registry.recent.front().unwrap_or(&event);
                registry.recent_after = oldest.id.before_event();
            }
            registry.recent.push_back(event);
        }
        events.shrink_to(recent_events_max());
        wakeups
    }

    /// Switches to the history of `state`, after a snapshot was installed or garbage was collected.
    /// This releases the files of the previous one. Watchers continue where they were.
    pub fn restart(&self, state: &State) -> Wakeups {
        let mut registry = self.lock();
        let mut wakeups = if state.revision() == registry.revision {
            Wakeups::default()
        } else {
            registry.wake_all()
        };
        registry.advance_to(state, &mut wakeups);
        registry.clear_recent();
        wakeups
    }

    /// Stops all current and future watchers.
    pub fn stop(&self) {
        let wakeups = {
            let mut registry = self.lock();
            registry.stopped = true;
            registry.wake_all()
        };
        // Not on another task, because the runtime may be shutting down.
        wakeups.0.into_iter().for_each(Waker::wake);
    }

    /// Returns whether [`Watches::stop`] has been called.
    pub fn is_stopped(&self) -> bool {
        self.lock().stopped
    }

    /// Ends all open watchers with [`WatchOutcome::Stale`](watcher::WatchOutcome::Stale). Watchers
    /// opened later are not affected. Also completes the read watches.
    pub fn interrupt_as_stale(&self) {
        let wakeups = {
            let mut registry = self.lock();
            registry.first_active_watcher_id = registry.next_watcher_id;
            registry.wake_all()
        };
        wakeups.wake();
    }

    /// Returns whether a watcher may be open that [`Watches::interrupt_as_stale`] would affect.
    pub fn has_watchers(&self) -> bool {
        let registry = self.lock();
        let has_active_id = registry.first_active_watcher_id < registry.next_watcher_id;
        has_active_id && !registry.watchers.is_empty() || !registry.read_watches.is_empty()
    }
}

#[cfg(test)]
mod tests;
