//! The newest changes of keys, for watchers: a bounded list that all of them read at their own pace.
//!
//! It follows from the log alone, so every node that has applied an entry holds the same events under the
//! same ids; only how far back it goes differs. Values are shared with the state. It begins with what was
//! applied since the node started or installed a snapshot.
//!
//! **Invariants.**
//! - Of a revision that is behind `floor` every event is here, and of the others none is: entries leave
//!   as a whole.
//! - The newest entry stays whatever its size.
//! - An event that an open watcher has yet to read stays beyond the limits, within
//!   [`HistoryLimits::backlog_bytes_max`]. One large write therefore does not overflow a watcher that keeps up.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, VecDeque};

use smol_str::SmolStr;

use crate::command::op::OWN_KEYS;
use crate::state::event::{Change, Changed, Event, EventId};
use crate::state::record::Record;

/// Events that are looked at in one go, under the lock: some 20 µs.
const SCAN_EVENTS: usize = 1024;
/// A watcher is given no more at once when the values of what it was given have so many bytes: until it
/// has passed them on they stay in memory, also when the history has let go of them.
const GIVEN_BYTES: usize = 64 * 1024;

/// How much of the past is kept.
#[derive(Debug, Clone, Copy)]
pub(crate) struct HistoryLimits {
    /// Events.
    pub(crate) events_max: usize,
    /// Bytes of them, as if no value were shared with the state.
    pub(crate) bytes_max: u64,
    /// Maximum additional size, for events that open watchers have yet to read.
    pub(crate) backlog_bytes_max: u64,
}

/// How much of the past there is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Depth {
    pub(crate) events: usize,
    /// As [`HistoryLimits::bytes_max`] counts them.
    pub(crate) bytes: u64,
    /// The oldest revision that can be resumed after.
    pub(crate) oldest: u64,
}

/// An event as it is kept.
#[derive(Debug, Clone)]
struct Kept {
    revision: u64,
    /// Which event of its revision it is, from 1.
    position: u32,
    key: SmolStr,
    change: Change,
}

impl Kept {
    fn id(&self) -> EventId {
        EventId::within(self.revision, self.position)
    }

    /// For a watcher that gets further events of the same revision.
    fn into_one_of_more(self) -> Event {
        Event { id: self.id(), key: self.key, change: self.change }
    }

    /// For a watcher that gets no further event of the same revision.
    fn into_last(self) -> Event {
        Event { id: EventId::whole(self.revision), key: self.key, change: self.change }
    }

    /// What it counts towards [`HistoryLimits::bytes_max`].
    fn bytes(&self) -> u64 {
        bytes(&self.key, &self.change)
    }
}

fn bytes(key: &str, change: &Change) -> u64 {
    let value = match change {
        Change::Put { record, .. } => record.memory_bytes() + record.content_type.len(),
        Change::Deleted | Change::Expired => 0,
    };
    (size_of::<Kept>() + key.len() + value) as u64
}

/// The newest changes of keys.
///
/// Events are counted from the start on; `first` is the number of the oldest that is here. Numbers are
/// this node's own, ids are the cluster's.
#[derive(Debug)]
pub(crate) struct History {
    limits: HistoryLimits,
    events: VecDeque<Kept>,
    /// Number of watchers by the number of the next event that they need.
    pins: BTreeMap<u64, usize>,
    bytes: u64,
    first: u64,
    /// The newest revision of which something has left, or with which this began: the oldest that can be
    /// resumed after.
    floor: u64,
    /// Log index up to which this is complete.
    revision: u64,
}

/// How far a watcher has read.
#[derive(Debug)]
pub(crate) struct Cursor {
    /// The number of the next event to look at.
    next: u64,
    /// What the watcher was given so far: everything up to here that concerns it.
    given: EventId,
    /// An event that concerns it and is not given yet: whether it is the last of its revision decides
    /// its id.
    held: Option<Kept>,
    /// Bytes of the values that are given at once.
    given_bytes: usize,
}

impl Cursor {
    /// What the watcher was given so far.
    pub(crate) fn given(&self) -> EventId {
        self.given
    }

    /// Nothing up to event `number` concerns the watcher.
    pub(crate) fn skip_to(&mut self, number: u64) {
        debug_assert!(self.held.is_none(), "a watcher that waits has been given everything");
        self.next = self.next.max(number);
    }

    fn give(&mut self, event: Event, events: &mut VecDeque<Event>) {
        self.given = event.id;
        if let Change::Put { record, .. } = &event.change {
            self.given_bytes += record.value().len();
        }
        events.push_back(event);
    }
}

/// Where reading ended.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Read {
    /// At the end: the watcher has all there is.
    End,
    /// Before it.
    More,
    /// Something that the watcher was not given is not here any more.
    Lost,
}

impl History {
    /// Begins behind log index `revision`.
    pub(crate) fn new(limits: HistoryLimits, revision: u64) -> Self {
        Self {
            limits,
            events: VecDeque::new(),
            pins: BTreeMap::new(),
            bytes: 0,
            first: 0,
            floor: revision,
            revision,
        }
    }

    /// How much of the past there is.
    pub(crate) fn depth(&self) -> Depth {
        Depth { events: self.events.len(), bytes: self.bytes, oldest: self.floor }
    }

    /// Returns the newest revision that was recorded.
    pub(crate) fn revision(&self) -> u64 {
        self.revision
    }

    /// The number that the next event will have.
    pub(crate) fn end(&self) -> u64 {
        self.first + self.events.len() as u64
    }

    /// Begins anew behind log index `revision`; whoever reads has lost something.
    pub(crate) fn restart(&mut self, revision: u64) {
        // A number that nobody has yet, so that also those who have read everything notice.
        self.first = self.end() + 1;
        self.events = VecDeque::new();
        (self.bytes, self.floor, self.revision) = (0, revision, revision);
    }

    /// Adds the changes of one entry or of several, in their order; `revision` is the last one's.
    pub(crate) fn record(&mut self, revision: u64, changes: impl IntoIterator<Item = Changed>) {
        for Changed { revision, key, change } in changes {
            debug_assert!(revision > self.floor, "{revision} is not behind {}", self.floor);
            let position = match self.events.back() {
                Some(newest) if newest.revision == revision => newest.position + 1,
                _ => 1,
            };
            self.make_room(revision, bytes(&key, &change));
            self.bytes += bytes(&key, &change);
            self.events.push_back(Kept { revision, position, key, change });
        }
        self.revision = revision;
        // Return the memory of a backlog that was read.
        let needed = self.events.len().max(self.limits.events_max);
        if self.events.capacity() / 4 >= needed {
            self.events.shrink_to(needed);
        }
    }

    /// Retains the events from `number` on for a watcher, until the matching [`History::unpin`].
    pub(crate) fn pin(&mut self, number: u64) {
        *self.pins.entry(number).or_default() += 1;
    }

    pub(crate) fn unpin(&mut self, number: u64) {
        if let Entry::Occupied(mut watchers) = self.pins.entry(number) {
            *watchers.get_mut() -= 1;
            if *watchers.get() == 0 {
                watchers.remove();
            }
        }
    }

    /// Returns the oldest revision that a watcher needs. Watchers that have overflowed do not count.
    fn pinned_revision(&self) -> Option<u64> {
        let (number, _) = self.pins.range(self.first..).next()?;
        Some(self.events.get(usize::try_from(number - self.first).ok()?)?.revision)
    }

    /// Removes the oldest entries until there is room for one more event of `newest`, and never that entry.
    fn make_room(&mut self, newest: u64, bytes: u64) {
        let HistoryLimits { events_max, bytes_max, backlog_bytes_max } = self.limits;
        while self.events.len() >= events_max || self.bytes + bytes > bytes_max {
            let Some(oldest) = self.events.front().map(|event| event.revision) else { return };
            let backlog_fits = backlog_bytes_max > (self.bytes + bytes).saturating_sub(bytes_max);
            if oldest == newest || backlog_fits && self.pinned_revision() == Some(oldest) {
                return;
            }
            while let Some(event) = self.events.pop_front_if(|event| event.revision == oldest) {
                self.first += 1;
                self.bytes -= event.bytes();
            }
            self.floor = oldest;
        }
    }

    /// The place behind `after`, or the oldest revision that can be resumed after.
    pub(crate) fn cursor(&self, after: EventId) -> Result<Cursor, u64> {
        if after.whole_revision() < self.floor {
            return Err(self.floor);
        }
        let before = self.events.partition_point(|event| event.id() <= after);
        Ok(Cursor { next: self.first + before as u64, given: after, held: None, given_bytes: 0 })
    }

    /// Gives the next events whose keys begin with `prefix`, until there are `events_max`; perhaps fewer.
    /// `events` has none before.
    pub(crate) fn read(
        &self,
        cursor: &mut Cursor,
        prefix: &str,
        events_max: usize,
        events: &mut VecDeque<Event>,
    ) -> Read {
        cursor.given_bytes = 0;
        let Some(start) = cursor.next.checked_sub(self.first) else {
            // Whether it was the last of its revision is not known any more: this id is right in any case.
            if let Some(held) = cursor.held.take() {
                cursor.give(held.into_one_of_more(), events);
            }
            return Read::Lost;
        };
        let start = usize::try_from(start).unwrap_or(usize::MAX).min(self.events.len());
        for event in self.events.range(start..).take(SCAN_EVENTS) {
            if events.len() >= events_max || cursor.given_bytes >= GIVEN_BYTES {
                return Read::More;
            }
            cursor.next += 1;
            if let Some(held) = cursor.held.take_if(|held| held.revision != event.revision) {
                cursor.give(held.into_last(), events);
            }
            // What was given may be ahead of what is here, for a moment: see `Watches::record`.
            let is_meant = event.key.starts_with(prefix)
                // Who watches all keys does not mean the store's own.
                && (prefix.starts_with(OWN_KEYS) || !event.key.starts_with(OWN_KEYS));
            if !is_meant || event.id() <= cursor.given {
                continue;
            }
            if let Some(held) = cursor.held.replace(event.clone()) {
                cursor.give(held.into_one_of_more(), events);
            }
        }
        if cursor.next < self.end() || events.len() >= events_max || cursor.given_bytes >= GIVEN_BYTES {
            return Read::More;
        }
        // Entries come here whole.
        if let Some(held) = cursor.held.take() {
            cursor.give(held.into_last(), events);
        }
        Read::End
    }

    /// Ends a read that returned `events`, and returns the number of the oldest event that the watcher still needs.
    pub(crate) fn suspend(&self, cursor: &mut Cursor, events: &VecDeque<Event>) -> u64 {
        // The reader may now stall, so its cursor must not retain a large value. It reads that event again.
        if let Some(held) = cursor.held.take_if(|held| !events.is_empty() && held.change.is_large()) {
            cursor.next = self.number_of(held.id());
        }
        match events.iter().find(|event| event.change.is_large()) {
            Some(large) => self.number_of(EventId::within(large.id.revision(), 1)),
            None => cursor.held.as_ref().map_or(cursor.next, |held| self.number_of(held.id())),
        }
    }

    fn number_of(&self, id: EventId) -> u64 {
        self.first + self.events.partition_point(|event| event.id() < id) as u64
    }

    /// Returns the record that the event `id` put under `key`, unless the event was evicted.
    pub(crate) fn record_of(&self, id: EventId, key: &str) -> Option<&Record> {
        let earlier = self.events.range(..self.events.partition_point(|event| event.id() <= id)).rev();
        match &earlier
            .take_while(|event| event.revision == id.revision())
            .find(|event| event.key == key)?
            .change
        {
            Change::Put { record, .. } => Some(record),
            Change::Deleted | Change::Expired => None,
        }
    }

    /// Nothing from what the watcher was given up to the end of the history concerns it.
    pub(crate) fn note_quiet(&self, cursor: &mut Cursor) {
        cursor.given = cursor.given.max(EventId::whole(self.revision));
    }
}

#[cfg(test)]
mod tests;
