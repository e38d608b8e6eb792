//! Watchers, and how they are notified of key changes.
//!
//! **Design.** All watchers on a node read the same [`History`], each with its own cursor and
//! without a queue. A watcher that has caught up waits under its prefix, and a change wakes the
//! watchers registered under any prefix of its key. This takes one lookup per distinct prefix
//! length, so ten thousand watchers of other keys cost nothing. A woken watcher records which event
//! woke it. It therefore misses nothing if unrelated events were evicted while it slept, and
//! overflows only if its own events were evicted.
//!
//! **Invariants.**
//! - A watcher receives each matching event exactly once and in log order, or is notified that this
//!   is no longer possible.
//! - Every delivered event is visible to reads, because changes are recorded only once views
//!   include them.
//! - A watcher is waiting, woken or reading. It is in [`WaiterIndex`] exactly while it waits.
//!
//! [`Watches`] is locked while a batch of changes is recorded, and for about 20 µs per read.

pub(crate) mod history;

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};

use smol_str::SmolStr;

use crate::state::event::{Changes, Event, EventId};
use crate::state::record::Record;
use crate::watch::history::{Cursor, History, HistoryLimits, HistoryStats, ReadOutcome};

/// Maximum number of watchers woken before yielding.
const WAKE_BATCH_SIZE: usize = 64;
/// Capacity of the change list that is retained between batches.
const RETAINED_CHANGES_CAPACITY: usize = 8192;

/// The watch history and the watchers that read it.
pub(crate) struct Watches(Mutex<WatchRegistry>);

struct WatchRegistry {
    history: History,
    waiting: WaiterIndex,
    /// The state of each watcher, by watcher ID.
    watchers: HashMap<u64, WatcherState>,
    next_watcher_id: u64,
    /// Watchers with a lower ID were interrupted because the node was stale.
    first_active_watcher_id: u64,
    stopped: bool,
}

enum WatcherState {
    /// The watcher needs the events from this sequence number on.
    Reading(u64),
    /// The watcher has caught up and is registered in the `WaiterIndex` at `slot`.
    Waiting { waker: Waker, slot: usize },
    /// The watcher was woken. Holds the sequence number of the first matching event since it
    /// started waiting.
    Woken(u64),
}

/// Waiting watchers, indexed by key prefix.
#[derive(Default)]
struct WaiterIndex {
    /// Contains no empty lists.
    by_prefix: HashMap<SmolStr, Vec<u64>>,
    /// Number of prefixes in `by_prefix` of each length.
    prefix_counts_by_length: BTreeMap<usize, usize>,
}

impl WaiterIndex {
    /// Adds a watcher and returns its slot under `prefix`.
    fn add(&mut self, prefix: &SmolStr, watcher: u64) -> usize {
        let watchers = match self.by_prefix.get_mut(prefix) {
            Some(watchers) => watchers,
            None => {
                *self
                    .prefix_counts_by_length
                    .entry(prefix.len())
                    .or_default() += 1;
                self.by_prefix.entry(prefix.clone()).or_default()
            }
        };
        watchers.push(watcher);
        watchers.len() - 1
    }

    /// Removes the watcher at `slot` and returns the watcher that moved into that slot, if any.
    fn remove(&mut self, prefix: &str, slot: usize) -> Option<u64> {
        let watchers = self.by_prefix.get_mut(prefix)?;
        watchers.swap_remove(slot);
        let moved = watchers.get(slot).copied();
        if watchers.is_empty() {
            self.take(prefix);
        }
        moved
    }

    /// Removes and returns all watchers registered under exactly this prefix.
    fn take(&mut self, prefix: &str) -> Option<Vec<u64>> {
        let watchers = self.by_prefix.remove(prefix)?;
        if let Some(prefixes) = self.prefix_counts_by_length.get_mut(&prefix.len()) {
            *prefixes -= 1;
            if *prefixes == 0 {
                self.prefix_counts_by_length.remove(&prefix.len());
            }
        }
        Some(watchers)
    }

    /// Removes all watchers whose prefix matches `key`, and passes each to `on_match`.
    fn take_matching(&mut self, key: &str, mut on_match: impl FnMut(u64)) {
        let mut from = 0;
        while let Some((&length, _)) = self.prefix_counts_by_length.range(from..).next()
            && length <= key.len()
        {
            from = length + 1;
            // A prefix always ends at a character boundary.
            let prefix = key.get(..length);
            prefix
                .and_then(|prefix| self.take(prefix))
                .into_iter()
                .flatten()
                .for_each(&mut on_match);
        }
    }
}

impl WatchRegistry {
    /// Replaces or removes the state of a watcher, moves its pin accordingly, and returns the old
    /// state.
    fn set_state(&mut self, watcher: u64, state: Option<WatcherState>) -> Option<WatcherState> {
        if let Some(WatcherState::Reading(sequence) | WatcherState::Woken(sequence)) = state {
            self.history.pin(sequence);
        }
        let old = match state {
            Some(state) => self.watchers.insert(watcher, state),
            None => self.watchers.remove(&watcher),
        };
        if let Some(WatcherState::Reading(sequence) | WatcherState::Woken(sequence)) = old {
            self.history.unpin(sequence);
        }
        old
    }

    /// Collects the wakers of all watchers that match `key`. `sequence` is the sequence number of
    /// the key's event.
    fn wake_matching(&mut self, key: &str, sequence: u64, wakeups: &mut Wakeups) {
        let Self {
            waiting,
            watchers,
            history,
            ..
        } = self;
        waiting.take_matching(key, |watcher| {
            wakeups.add(watchers, history, watcher, sequence)
        });
    }

    /// Collects the wakers of all waiting watchers.
    fn wake_all(&mut self) -> Wakeups {
        let (mut wakeups, sequence) = (Wakeups::default(), self.history.next_sequence());
        for watcher in std::mem::take(&mut self.waiting)
            .by_prefix
            .into_values()
            .flatten()
        {
            wakeups.add(&mut self.watchers, &mut self.history, watcher, sequence);
        }
        wakeups
    }
}

/// Wakers to call after the locks are released and the write replies are sent.
#[derive(Default)]
#[must_use]
pub(crate) struct Wakeups(Vec<Waker>);

impl Wakeups {
    fn add(
        &mut self,
        watchers: &mut HashMap<u64, WatcherState>,
        history: &mut History,
        watcher: u64,
        sequence: u64,
    ) {
        history.pin(sequence);
        if let Some(WatcherState::Waiting { waker, .. }) =
            watchers.insert(watcher, WatcherState::Woken(sequence))
        {
            self.0.push(waker);
        }
    }

    /// Wakes the watchers. A large set is woken in batches on a separate task, so that the caller
    /// is not delayed.
    pub(crate) fn wake(mut self) {
        if self.0.len() <= WAKE_BATCH_SIZE {
            return self.0.into_iter().for_each(Waker::wake);
        }
        tokio::spawn(async move {
            while !self.0.is_empty() {
                let rest = self.0.len().saturating_sub(WAKE_BATCH_SIZE);
                self.0.drain(rest..).for_each(Waker::wake);
                tokio::task::yield_now().await;
            }
        });
    }
}

impl Watches {
    /// Creates an instance whose history starts after log index `revision`.
    pub(crate) fn new(limits: HistoryLimits, revision: u64) -> Arc<Self> {
        Arc::new(Self(Mutex::new(WatchRegistry {
            history: History::new(limits, revision),
            waiting: WaiterIndex::default(),
            watchers: HashMap::new(),
            next_watcher_id: 0,
            first_active_watcher_id: 0,
            stopped: false,
        })))
    }

    fn lock(&self) -> MutexGuard<'_, WatchRegistry> {
        // No external code runs under this lock. Even after a panic, the history remains
        // consistent.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records the changes of the entries up to log index `revision`, and drains `changes`. Call
    /// this only once every view includes them, because a watcher must not receive a change that it
    /// cannot read.
    pub(crate) fn record(&self, revision: u64, changes: &mut Changes) -> Wakeups {
        let mut wakeups = Wakeups::default();
        {
            let mut shared = self.lock();
            for (sequence, changed) in (shared.history.next_sequence()..).zip(&changes.list) {
                shared.wake_matching(&changed.key, sequence, &mut wakeups);
            }
            shared.history.record(revision, changes.list.drain(..));
        }
        changes.list.shrink_to(RETAINED_CHANGES_CAPACITY);
        wakeups
    }

    /// Restarts the history after log index `revision`, because the state was replaced.
    pub(crate) fn restart(&self, revision: u64) -> Wakeups {
        let mut shared = self.lock();
        // Wake the watchers before the restart, so that their position is then outside the history
        // and they overflow.
        let wakeups = shared.wake_all();
        shared.history.restart(revision);
        wakeups
    }

    /// Returns the current size of the history.
    pub(crate) fn history_stats(&self) -> HistoryStats {
        self.lock().history.stats()
    }

    /// Stops all current and future watchers.
    pub(crate) fn stop(&self) {
        let wakeups = {
            let mut shared = self.lock();
            shared.stopped = true;
            shared.wake_all()
        };
        wakeups.wake();
    }

    /// Ends all open watchers with [`WatchOutcome::Stale`]. Watchers opened later are not affected.
    pub(crate) fn interrupt_as_stale(&self) {
        let wakeups = {
            let mut shared = self.lock();
            shared.first_active_watcher_id = shared.next_watcher_id;
            shared.wake_all()
        };
        wakeups.wake();
    }

    /// Returns whether a watcher may be open that [`Watches::interrupt_as_stale`] would affect.
    pub(crate) fn has_watchers(&self) -> bool {
        let shared = self.lock();
        !shared.watchers.is_empty() && shared.first_active_watcher_id < shared.next_watcher_id
    }

    /// Watches the keys that begin with `prefix`, after the event `after` or from now on.
    ///
    /// # Errors
    /// If `after` was evicted, returns the oldest revision that a watch can resume after.
    pub(crate) fn watch(
        self: &Arc<Self>,
        prefix: &str,
        after: Option<EventId>,
    ) -> Result<Watcher, u64> {
        let mut shared = self.lock();
        let mut cursor = shared
            .history
            .cursor(after.unwrap_or(EventId::end_of(shared.history.revision())))?;
        let id = shared.next_watcher_id;
        shared.next_watcher_id += 1;
        let state =
            WatcherState::Reading(shared.history.finish_read(&mut cursor, &VecDeque::new()));
        shared.set_state(id, Some(state));
        Ok(Watcher {
            watches: Arc::clone(self),
            id,
            prefix: prefix.into(),
            cursor,
        })
    }
}

/// The outcome of polling a watcher.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WatchOutcome {
    /// Events were delivered.
    Events,
    /// The watcher was too slow, and its next events were evicted. Any events that this poll
    /// returned are the last.
    Overflow,
    /// No more events: the store is closing or quarantined.
    Stopped,
    /// No more events: this node could not confirm that its state is up to date.
    Stale,
}

/// A reader of the changes to keys with a given prefix.
pub struct Watcher {
    watches: Arc<Watches>,
    id: u64,
    prefix: SmolStr,
    cursor: Cursor,
}

impl Watcher {
    /// Polls for the next events and appends them to `events`, which must be empty. Returns at most
    /// `events_max` events, or fewer if their values are large. Stays pending until there is at
    /// least one.
    ///
    /// After any outcome other than [`WatchOutcome::Events`], the watcher is finished and should be
    /// dropped.
    pub fn poll_events(
        &mut self,
        cx: &mut Context<'_>,
        events_max: usize,
        events: &mut VecDeque<Event>,
    ) -> Poll<WatchOutcome> {
        let mut shared = self.watches.lock();
        let shared = &mut *shared;
        if shared.stopped {
            return Poll::Ready(WatchOutcome::Stopped);
        }
        if self.id < shared.first_active_watcher_id {
            return Poll::Ready(WatchOutcome::Stale);
        }
        match shared.watchers.get_mut(&self.id) {
            Some(WatcherState::Waiting { waker, .. }) => {
                waker.clone_from(cx.waker());
                return Poll::Pending;
            }
            Some(WatcherState::Woken(sequence)) => self.cursor.skip_to(*sequence),
            Some(WatcherState::Reading(_)) | None => {}
        }
        let state = match shared
            .history
            .read(&mut self.cursor, &self.prefix, events_max, events)
        {
            ReadOutcome::Overflowed => return Poll::Ready(WatchOutcome::Overflow),
            ReadOutcome::More => {
                if events.is_empty() {
                    // Yield, so that other tasks can take the lock.
                    cx.waker().wake_by_ref();
                }
                WatcherState::Reading(shared.history.finish_read(&mut self.cursor, events))
            }
            ReadOutcome::CaughtUp if events.is_empty() => {
                let slot = shared.waiting.add(&self.prefix, self.id);
                WatcherState::Waiting {
                    waker: cx.waker().clone(),
                    slot,
                }
            }
            ReadOutcome::CaughtUp => {
                WatcherState::Reading(shared.history.finish_read(&mut self.cursor, events))
            }
        };
        shared.set_state(self.id, Some(state));
        if events.is_empty() {
            Poll::Pending
        } else {
            Poll::Ready(WatchOutcome::Events)
        }
    }

    /// Returns the record of a large put from the last [`Watcher::poll_events`], unless the watcher
    /// has overflowed.
    pub fn large_record(&self, id: EventId, key: &str) -> Option<Record> {
        self.watches.lock().history.record_of(id, key).cloned()
    }

    /// Waits for events and discards them, for callers that read the state instead.
    pub async fn changed(&mut self) -> WatchOutcome {
        let mut events = VecDeque::new();
        std::future::poll_fn(|cx| self.poll_events(cx, usize::MAX, &mut events)).await
    }

    /// Returns the position to resume after: the last delivered event, or the latest revision if no
    /// matching key has changed since.
    pub fn position(&mut self) -> EventId {
        let shared = self.watches.lock();
        if let Some(WatcherState::Waiting { .. }) = shared.watchers.get(&self.id) {
            shared.history.mark_caught_up(&mut self.cursor);
        }
        self.cursor.delivered()
    }
}

impl Drop for Watcher {
    fn drop(&mut self) {
        let mut shared = self.watches.lock();
        let shared = &mut *shared;
        let Some(WatcherState::Waiting { slot, .. }) = shared.set_state(self.id, None) else {
            return;
        };
        let moved = shared.waiting.remove(&self.prefix, slot);
        if let Some(moved) = moved
            && let Some(WatcherState::Waiting {
                slot: moved_slot, ..
            }) = shared.watchers.get_mut(&moved)
        {
            *moved_slot = slot;
        }
    }
}

#[cfg(test)]
mod tests;
