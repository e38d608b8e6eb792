//! A watcher: one reader's position in the history.

use std::collections::VecDeque;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use tokio::sync::oneshot;

use crate::command::key::KeyRange;
use crate::mvcc::changes::{EventBatch, EventCursor};
use crate::state::event::{Event, EventId};
use crate::watch::range_index::{KEYS, to_points};
use crate::watch::{WatcherState, Watches};

/// Maximum number of events that a watcher reads at once. A stalled watcher keeps them in memory.
const BATCH_EVENTS_MAX: usize = 256;

/// The outcome of polling a watcher.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WatchOutcome {
    /// Events were delivered.
    Events,
    /// The watcher was too slow, and its next events were compacted.
    Overflow,
    /// No more events: the store is closing or quarantined, or cannot read its history.
    Stopped,
    /// No more events: this node could not confirm that its state is up to date.
    Stale,
}

/// A reader of the changes to the keys in a range.
pub struct Watcher {
    watches: Arc<Watches>,
    id: u64,
    range: KeyRange,
    /// The position up to which all matching events were delivered or are in `queue`.
    scanned: EventId,
    /// Events that were read but not delivered. The last event of a revision gets the ID of the
    /// whole revision, so an event stays here until it is known whether another one follows.
    queue: VecDeque<Event>,
    /// The position up to which all matching events were delivered.
    delivered: EventId,
    ends_if_stale: bool,
    disk_read: Option<oneshot::Receiver<io::Result<EventBatch>>>,
}

impl Watches {
    /// Watches the keys in `range`, after the event `after` or from now on.
    ///
    /// # Errors
    /// If `after` was compacted, returns the oldest revision that a watch can resume after.
    pub fn watch(
        self: &Arc<Self>,
        range: KeyRange,
        after: Option<EventId>,
    ) -> Result<Watcher, u64> {
        let mut registry = self.lock();
        let after = after.unwrap_or(EventId::end_of(registry.revision));
        if after.last_complete_revision() < registry.compacted_revision {
            return Err(registry.compacted_revision);
        }
        let id = registry.next_watcher_id;
        registry.next_watcher_id += 1;
        registry.watchers.insert(id, WatcherState::Reading);
        Ok(Watcher {
            watches: Arc::clone(self),
            id,
            range,
            scanned: after,
            queue: VecDeque::new(),
            delivered: after,
            ends_if_stale: true,
            disk_read: None,
        })
    }
}

impl Watcher {
    /// Returns the keys that are watched.
    pub fn range(&self) -> &KeyRange {
        &self.range
    }

    /// Makes the watcher wait through an outage, instead of ending with [`WatchOutcome::Stale`].
    pub fn outlive_outages(&mut self) {
        self.ends_if_stale = false;
    }

    /// Polls for the next events and appends at most `events_max` of them to `events`, which must
    /// be empty. Stays pending until there is at least one.
    ///
    /// After any outcome other than [`WatchOutcome::Events`], the watcher is finished and should be
    /// dropped.
    pub fn poll_events(
        &mut self,
        cx: &mut Context<'_>,
        events_max: usize,
        events: &mut VecDeque<Event>,
    ) -> Poll<WatchOutcome> {
        let events_max = events_max.clamp(1, BATCH_EVENTS_MAX);
        loop {
            self.deliver(events_max, events);
            if !events.is_empty() {
                return Poll::Ready(WatchOutcome::Events);
            }
            match ready!(self.poll_batch(cx, events_max)) {
                Ok(batch) => {
                    if self.queue.is_empty() {
                        self.queue = batch.events.into();
                    } else {
                        self.queue.extend(batch.events);
                    }
                    self.scanned = batch.scanned;
                }
                Err(outcome) => return Poll::Ready(outcome),
            }
        }
    }

    /// Moves the events whose ID is known from the queue to `events`.
    fn deliver(&mut self, events_max: usize, events: &mut VecDeque<Event>) {
        while events.len() < events_max
            && let Some(mut event) = self.queue.pop_front()
        {
            let revision = event.id.revision();
            match self.queue.front() {
                Some(next) if next.id.revision() == revision => {}
                None if self.scanned.last_complete_revision() < revision => {
                    return self.queue.push_front(event);
                }
                Some(_) | None => event.id = EventId::end_of(revision),
            }
            debug_assert!(event.id > self.delivered, "events must be delivered once");
            self.delivered = event.id;
            events.push_back(event);
        }
    }

    /// Reads on from `scanned`. Stays pending while there is nothing to read.
    fn poll_batch(
        &mut self,
        cx: &mut Context<'_>,
        events_max: usize,
    ) -> Poll<Result<EventBatch, WatchOutcome>> {
        let mut registry = self.watches.lock();
        if registry.stopped {
            return Poll::Ready(Err(WatchOutcome::Stopped));
        }
        if self.ends_if_stale && self.id < registry.first_active_watcher_id {
            return Poll::Ready(Err(WatchOutcome::Stale));
        }
        if let Some(disk_read) = &mut self.disk_read {
            drop(registry);
            let batch = ready!(Pin::new(disk_read).poll(cx)).map_err(io::Error::other);
            self.disk_read = None;
            return Poll::Ready(batch.flatten().map_err(|error| {
                tracing::warn!(%error, "failed to read the history for a watch");
                WatchOutcome::Stopped
            }));
        }
        match registry.watchers.get_mut(&self.id) {
            Some(WatcherState::Waiting(waker)) => {
                waker.clone_from(cx.waker());
                return Poll::Pending;
            }
            Some(state @ &mut WatcherState::Woken(skip_to)) => {
                self.scanned = self.scanned.max(skip_to);
                *state = WatcherState::Reading;
            }
            Some(WatcherState::Reading) | None => {}
        }
        let end = EventId::end_of(registry.revision);
        match registry.recent_events(&self.range, self.scanned, events_max) {
            Some(batch) if !batch.events.is_empty() || !self.queue.is_empty() => {
                return Poll::Ready(Ok(batch));
            }
            Some(EventBatch { scanned, .. }) if scanned >= end => {
                (self.scanned, self.queue) = (scanned, VecDeque::new());
                registry.waiting.add(&to_points(KEYS, self.range.clone()), self.id);
                registry.watchers.insert(self.id, WatcherState::Waiting(cx.waker().clone()));
                return Poll::Pending;
            }
            Some(EventBatch { scanned, .. }) => self.scanned = scanned,
            None if self.scanned.last_complete_revision() < registry.compacted_revision => {
                return Poll::Ready(Err(WatchOutcome::Overflow));
            }
            None => {
                let cursor = EventCursor::new(self.range.clone(), self.scanned, events_max);
                self.disk_read = Some(registry.request_scan(&self.watches, cursor));
            }
        }
        // Yield, so that other tasks can take the lock.
        cx.waker().wake_by_ref();
        Poll::Pending
    }

    /// Waits for events and discards them, for callers that read the state instead.
    pub async fn changed(&mut self) -> WatchOutcome {
        let mut events = VecDeque::new();
        std::future::poll_fn(|cx| self.poll_events(cx, usize::MAX, &mut events)).await
    }

    /// Returns the position to resume after: the last delivered event, or a later position if no
    /// matching key has changed since.
    pub fn position(&mut self) -> EventId {
        if self.queue.is_empty() {
            let registry = self.watches.lock();
            self.scanned = self.scanned.max(match registry.watchers.get(&self.id) {
                Some(WatcherState::Waiting(_)) => EventId::end_of(registry.revision),
                Some(WatcherState::Woken(skip_to)) => *skip_to,
                Some(WatcherState::Reading) | None => self.scanned,
            });
            self.delivered = self.delivered.max(self.scanned);
        }
        self.delivered
    }
}

impl Drop for Watcher {
    fn drop(&mut self) {
        let registry = &mut *self.watches.lock();
        if let Some(WatcherState::Waiting(_)) = registry.watchers.remove(&self.id) {
            registry.waiting.remove(&to_points(KEYS, self.range.clone()), self.id);
        }
    }
}
