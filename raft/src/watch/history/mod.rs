//! The watch history: a bounded list of recent key changes that each watcher reads at its own pace.
//!
//! The history is derived from the log alone, so every node that has applied an entry has the same
//! events with the same IDs. Only the amount retained differs. Values are shared with the state.
//! The history covers entries applied since the node started or last installed a snapshot.
//!
//! **Invariants.**
//! - All events of revisions after `floor` are present, and no events of other revisions are. The
//!   events of a log entry are evicted together.
//! - The newest entry is retained regardless of its size.
//! - An event that an open watcher has yet to read is retained beyond the limits, up to
//!   [`HistoryLimits::backlog_bytes_max`]. One large write therefore does not overflow a watcher
//!   that keeps up.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, VecDeque};

use smol_str::SmolStr;

use crate::command::op::INTERNAL_KEY_PREFIX;
use crate::state::event::{Change, Event, EventId, KeyChange};
use crate::state::record::Record;

/// Maximum number of events scanned per lock acquisition, which takes about 20 µs.
const SCAN_EVENTS_MAX: usize = 1024;
/// A read stops once the values it returns reach this many bytes. Those values stay in memory until
/// the watcher has sent them, even if the history evicts them.
const READ_BYTES_MAX: usize = 64 * 1024;

/// Retention limits of the history.
#[derive(Debug, Clone, Copy)]
pub(crate) struct HistoryLimits {
    /// Maximum number of events.
    pub(crate) events_max: usize,
    /// Maximum total size of the events in bytes, counted as if no value were shared with the
    /// state.
    pub(crate) bytes_max: u64,
    /// Maximum additional size, for events that open watchers have yet to read.
    pub(crate) backlog_bytes_max: u64,
}

/// The current size of the history.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct HistoryStats {
    pub(crate) events: usize,
    /// Total size, counted as for [`HistoryLimits::bytes_max`].
    pub(crate) bytes: u64,
    /// The oldest revision that a watcher can resume after.
    pub(crate) oldest_resumable_revision: u64,
}

/// An event as stored in the history.
#[derive(Debug, Clone)]
struct StoredEvent {
    revision: u64,
    /// Position of the event within its revision, starting at 1.
    position: u32,
    key: SmolStr,
    change: Change,
}

impl StoredEvent {
    fn id(&self) -> EventId {
        EventId::within_revision(self.revision, self.position)
    }

    /// Converts the event for a watcher that will receive more events of the same revision.
    fn into_intermediate(self) -> Event {
        Event {
            id: self.id(),
            key: self.key,
            change: self.change,
        }
    }

    /// Converts the event for a watcher that will receive no more events of the same revision.
    fn into_last(self) -> Event {
        Event {
            id: EventId::end_of(self.revision),
            key: self.key,
            change: self.change,
        }
    }

    /// Returns the size that the event counts towards [`HistoryLimits::bytes_max`].
    fn bytes(&self) -> u64 {
        event_bytes(&self.key, &self.change)
    }
}

fn event_bytes(key: &str, change: &Change) -> u64 {
    let value = match change {
        Change::Put { record, .. } => record.memory_bytes() + record.content_type.len(),
        Change::Deleted | Change::Expired => 0,
    };
    (size_of::<StoredEvent>() + key.len() + value) as u64
}

/// The most recent key changes.
///
/// Events get consecutive sequence numbers from startup, and `first_sequence` is that of the oldest
/// retained event. Sequence numbers are local to this node, whereas event IDs are cluster-wide.
#[derive(Debug)]
pub(crate) struct History {
    limits: HistoryLimits,
    events: VecDeque<StoredEvent>,
    /// Number of watchers, keyed by the sequence number of the next event they need.
    pins: BTreeMap<u64, usize>,
    bytes: u64,
    first_sequence: u64,
    /// The oldest revision that a watcher can resume after. This is the newest evicted revision, or
    /// the revision at which the history started.
    floor: u64,
    /// Log index up to which the history is complete.
    revision: u64,
}

/// A watcher's read position in the history.
#[derive(Debug)]
pub(crate) struct Cursor {
    /// Sequence number of the next event to scan.
    next_sequence: u64,
    /// The position up to which all matching events have been delivered.
    delivered: EventId,
    /// A matching event that has not been delivered yet, because its ID depends on whether it is
    /// the last match in its revision.
    pending: Option<StoredEvent>,
    /// Total size of the values delivered by the current read.
    delivered_bytes: usize,
}

impl Cursor {
    /// Returns the position up to which all matching events have been delivered.
    pub(crate) fn delivered(&self) -> EventId {
        self.delivered
    }

    /// Advances to sequence number `sequence`. No earlier unread event may match the watcher.
    pub(crate) fn skip_to(&mut self, sequence: u64) {
        debug_assert!(
            self.pending.is_none(),
            "a waiting watcher must have no pending event"
        );
        self.next_sequence = self.next_sequence.max(sequence);
    }

    fn deliver(&mut self, event: Event, events: &mut VecDeque<Event>) {
        debug_assert!(
            event.id > self.delivered,
            "events must be delivered once, in order"
        );
        self.delivered = event.id;
        if let Change::Put { record, .. } = &event.change {
            self.delivered_bytes += record.value().len();
        }
        events.push_back(event);
    }
}

/// The outcome of reading from the history.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum ReadOutcome {
    /// The watcher has caught up.
    CaughtUp,
    /// More events may be available.
    More,
    /// Events were evicted before the watcher received them.
    Overflowed,
}

impl History {
    /// Creates an empty history that starts after log index `revision`.
    pub(crate) fn new(limits: HistoryLimits, revision: u64) -> Self {
        Self {
            limits,
            events: VecDeque::new(),
            pins: BTreeMap::new(),
            bytes: 0,
            first_sequence: 0,
            floor: revision,
            revision,
        }
    }

    /// Returns the current size of the history.
    pub(crate) fn stats(&self) -> HistoryStats {
        HistoryStats {
            events: self.events.len(),
            bytes: self.bytes,
            oldest_resumable_revision: self.floor,
        }
    }

    /// Returns the newest revision that was recorded.
    pub(crate) fn revision(&self) -> u64 {
        self.revision
    }

    /// Returns the sequence number of the next event.
    pub(crate) fn next_sequence(&self) -> u64 {
        self.first_sequence + self.events.len() as u64
    }

    /// Clears the history and restarts it after log index `revision`. All existing cursors become
    /// invalid.
    pub(crate) fn restart(&mut self, revision: u64) {
        // Skip a sequence number so that watchers that have caught up also detect the gap.
        self.first_sequence = self.next_sequence() + 1;
        self.events = VecDeque::new();
        (self.bytes, self.floor, self.revision) = (0, revision, revision);
    }

    /// Appends the changes of one or more entries in log order. `revision` is the index of the last
    /// entry.
    pub(crate) fn record(&mut self, revision: u64, changes: impl IntoIterator<Item = KeyChange>) {
        for KeyChange {
            revision,
            key,
            change,
        } in changes
        {
            debug_assert!(
                revision > self.floor,
                "revision {revision} is not after the history floor {}",
                self.floor
            );
            debug_assert!(
                self.events
                    .back()
                    .is_none_or(|newest| newest.revision <= revision),
                "events must be recorded in revision order"
            );
            let position = match self.events.back() {
                Some(newest) if newest.revision == revision => newest.position + 1,
                _ => 1,
            };
            self.evict_to_fit(revision, event_bytes(&key, &change));
            self.bytes += event_bytes(&key, &change);
            self.events.push_back(StoredEvent {
                revision,
                position,
                key,
                change,
            });
        }
        self.revision = revision;
        // Release the memory of a backlog that has been read.
        let needed = self.events.len().max(self.limits.events_max);
        if self.events.capacity() / 4 >= needed {
            self.events.shrink_to(needed);
        }
    }

    /// Retains the events from sequence number `sequence` onwards for a watcher, until the matching
    /// [`History::unpin`].
    pub(crate) fn pin(&mut self, sequence: u64) {
        *self.pins.entry(sequence).or_default() += 1;
    }

    pub(crate) fn unpin(&mut self, sequence: u64) {
        if let Entry::Occupied(mut watchers) = self.pins.entry(sequence) {
            *watchers.get_mut() -= 1;
            if *watchers.get() == 0 {
                watchers.remove();
            }
        }
    }

    /// Returns the oldest revision that a watcher needs. Watchers that have overflowed do not
    /// count.
    fn pinned_revision(&self) -> Option<u64> {
        let (sequence, _) = self.pins.range(self.first_sequence..).next()?;
        Some(
            self.events
                .get(usize::try_from(sequence - self.first_sequence).ok()?)?
                .revision,
        )
    }

    /// Evicts the oldest entries until one more event of revision `newest` fits. Never evicts
    /// `newest` itself.
    fn evict_to_fit(&mut self, newest: u64, bytes: u64) {
        let HistoryLimits {
            events_max,
            bytes_max,
            backlog_bytes_max,
        } = self.limits;
        while self.events.len() >= events_max || self.bytes + bytes > bytes_max {
            let Some(oldest) = self.events.front().map(|event| event.revision) else {
                return;
            };
            let backlog_fits = backlog_bytes_max > (self.bytes + bytes).saturating_sub(bytes_max);
            if oldest == newest || backlog_fits && self.pinned_revision() == Some(oldest) {
                return;
            }
            while let Some(event) = self.events.pop_front_if(|event| event.revision == oldest) {
                self.first_sequence += 1;
                self.bytes -= event.bytes();
            }
            debug_assert!(oldest > self.floor, "the floor must only rise");
            debug_assert_eq!(self.events.is_empty(), self.bytes == 0);
            self.floor = oldest;
        }
    }

    /// Returns a cursor positioned after `after`. If the history no longer reaches back that far,
    /// the error holds the oldest revision that a watcher can resume after.
    pub(crate) fn cursor(&self, after: EventId) -> Result<Cursor, u64> {
        if after.last_complete_revision() < self.floor {
            return Err(self.floor);
        }
        let before = self.events.partition_point(|event| event.id() <= after);
        Ok(Cursor {
            next_sequence: self.first_sequence + before as u64,
            delivered: after,
            pending: None,
            delivered_bytes: 0,
        })
    }

    /// Appends up to `events_max` events whose keys start with `prefix` to `events`, which must be
    /// empty. May return fewer even if more are available.
    pub(crate) fn read(
        &self,
        cursor: &mut Cursor,
        prefix: &str,
        events_max: usize,
        events: &mut VecDeque<Event>,
    ) -> ReadOutcome {
        cursor.delivered_bytes = 0;
        let Some(start) = cursor.next_sequence.checked_sub(self.first_sequence) else {
            // It is no longer known whether the pending event was the last of its revision. The
            // intermediate ID is correct either way.
            if let Some(pending) = cursor.pending.take() {
                cursor.deliver(pending.into_intermediate(), events);
            }
            return ReadOutcome::Overflowed;
        };
        let start = usize::try_from(start)
            .unwrap_or(usize::MAX)
            .min(self.events.len());
        for event in self.events.range(start..).take(SCAN_EVENTS_MAX) {
            if events.len() >= events_max || cursor.delivered_bytes >= READ_BYTES_MAX {
                return ReadOutcome::More;
            }
            cursor.next_sequence += 1;
            if let Some(pending) = cursor
                .pending
                .take_if(|pending| pending.revision != event.revision)
            {
                cursor.deliver(pending.into_last(), events);
            }
            // The cursor may briefly be ahead of the history. See `Watches::record`.
            let is_match = event.key.starts_with(prefix)
                // A watch on all keys excludes internal keys.
                && (prefix.starts_with(INTERNAL_KEY_PREFIX)
                    || !event.key.starts_with(INTERNAL_KEY_PREFIX));
            if !is_match || event.id() <= cursor.delivered {
                continue;
            }
            if let Some(pending) = cursor.pending.replace(event.clone()) {
                cursor.deliver(pending.into_intermediate(), events);
            }
        }
        if cursor.next_sequence < self.next_sequence()
            || events.len() >= events_max
            || cursor.delivered_bytes >= READ_BYTES_MAX
        {
            return ReadOutcome::More;
        }
        // Entries are recorded atomically, so the pending event is the last match in its revision.
        if let Some(pending) = cursor.pending.take() {
            cursor.deliver(pending.into_last(), events);
        }
        ReadOutcome::CaughtUp
    }

    /// Ends a read that returned `events`, and returns the sequence number of the oldest event that
    /// the watcher still needs.
    pub(crate) fn finish_read(&self, cursor: &mut Cursor, events: &VecDeque<Event>) -> u64 {
        // The watcher may now stall, so its cursor must not retain a large value. Rewind the cursor
        // so that the next read fetches that event again.
        if let Some(pending) = cursor
            .pending
            .take_if(|pending| !events.is_empty() && pending.change.is_large())
        {
            cursor.next_sequence = self.sequence_of(pending.id());
        }
        match events.iter().find(|event| event.change.is_large()) {
            Some(large) => self.sequence_of(EventId::within_revision(large.id.revision(), 1)),
            None => cursor
                .pending
                .as_ref()
                .map_or(cursor.next_sequence, |pending| {
                    self.sequence_of(pending.id())
                }),
        }
    }

    fn sequence_of(&self, id: EventId) -> u64 {
        self.first_sequence + self.events.partition_point(|event| event.id() < id) as u64
    }

    /// Returns the record that the event `id` put under `key`, unless the event was evicted.
    pub(crate) fn record_of(&self, id: EventId, key: &str) -> Option<&Record> {
        let earlier = self
            .events
            .range(..self.events.partition_point(|event| event.id() <= id))
            .rev();
        match &earlier
            .take_while(|event| event.revision == id.revision())
            .find(|event| event.key == key)?
            .change
        {
            Change::Put { record, .. } => Some(record),
            Change::Deleted | Change::Expired => None,
        }
    }

    /// Advances the delivered position to the end of the history. No undelivered event may match
    /// the watcher.
    pub(crate) fn mark_caught_up(&self, cursor: &mut Cursor) {
        debug_assert!(
            cursor.pending.is_none(),
            "the pending event would be skipped"
        );
        cursor.delivered = cursor.delivered.max(EventId::end_of(self.revision));
    }
}

#[cfg(test)]
mod tests;
