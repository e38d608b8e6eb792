//! Read watches, with which a live query waits until something that it has read may have changed.
//!
//! A [`Watcher`](super::watcher::Watcher) delivers every event of one range. A read watch covers many
//! ranges, of keys or of indexes, delivers no event, and completes only once. Its ranges are in a
//! [`RangeIndex`], so a write costs one search for its key and one for each of its positions,
//! however many watches there are.
//!
//! A watch may complete without a change, and misses those that were recorded before it was opened.
//! Its owner must therefore open it first, and then validate its reads.

use std::collections::BTreeMap;
use std::ops::Range;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use crate::command::key::{Key, KeyRange};
use crate::state::event::{Change, Event};
use crate::state::indexes::{Indexes, Phase};
use crate::state::terms::IndexId;
use crate::watch::range_index::{KEYS, Point, RangeIndex, to_points};
use crate::watch::{Wakeups, Watches};

fn key_space(index: IndexId) -> u32 {
    KEYS + 1 + u32::from(index)
}

/// The open read watches of a node.
#[derive(Default)]
pub(super) struct ReadWatches {
    /// The watches of each range, by ID. Completed ones may be missing.
    ranges: RangeIndex,
    /// The watches that have not completed.
    pending: BTreeMap<u64, Option<Waker>>,
    last_id: u64,
    /// The indexes as of the last recorded event.
    indexes: Arc<Indexes>,
}

impl ReadWatches {
    pub(super) fn new(indexes: &Arc<Indexes>) -> Self {
        Self { indexes: Arc::clone(indexes), ..Self::default() }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.pending.is_empty()
    }

    /// Completes the watches of the event's key, and of its old and new positions.
    pub(super) fn record(&mut self, event: &Event, wakeups: &mut Wakeups) {
        if self.is_empty() {
            return;
        }
        let mut ids = Vec::from_iter(self.ranges.take(&(KEYS, event.key.clone())));
        let current = match &event.change {
            Change::Put(record) => Some(record),
            Change::Deleted | Change::Expired => None,
        };
        for (index, term) in event.previous.iter().chain(current).flat_map(|it| it.terms()) {
            let position = (key_space(index), Key::concat(term, &event.key));
            ids.extend(self.ranges.take(&position));
        }
        wakeups.0.extend(ids.iter().filter_map(|id| self.pending.remove(id)?));
    }

    /// Completes all watches if an index has become ready or has ceased to be. The events do not show
    /// that, and lack the terms of an index that is not ready.
    pub(super) fn set_indexes(&mut self, indexes: &Arc<Indexes>, wakeups: &mut Wakeups) {
        if Arc::ptr_eq(&self.indexes, indexes) {
            return;
        }
        // An index that was dropped and built again is equal to the old one, but not the same.
        let [old, new] = [&self.indexes, indexes]
            .map(|all| all.iter().filter(|index| index.phase == Phase::Ready).map(Arc::as_ptr));
        if !old.eq(new) {
            self.complete_all(wakeups);
        }
        self.indexes = Arc::clone(indexes);
    }

    pub(super) fn complete_all(&mut self, wakeups: &mut Wakeups) {
        wakeups.0.extend(std::mem::take(&mut self.pending).into_values().flatten());
    }

    fn open(&mut self) -> u64 {
        self.last_id += 1;
        self.pending.insert(self.last_id, None);
        self.last_id
    }

    /// Returns `None` for an unknown index. The watch completes when that becomes ready.
    fn to_points(&self, index: Option<&str>, range: KeyRange) -> Option<Range<Point>> {
        let space = match index {
            Some(name) => key_space(self.indexes.get(name)?.id),
            None => KEYS,
        };
        Some(to_points(space, range))
    }
}

/// A future that completes when a key or an index entry in its ranges may have changed, or when the
/// node may be stale, or its watchers have been stopped.
pub struct ReadWatch {
    watches: Arc<Watches>,
    id: u64,
    ranges: Vec<Range<Point>>,
}

impl Watches {
    /// Opens a watch on ranges of keys or, where they have the name of an index, of its positions.
    pub fn watch_reads(self: &Arc<Self>, reads: Vec<(Option<&str>, KeyRange)>) -> ReadWatch {
        let id = self.lock().read_watches.open();
        let mut ranges = Vec::with_capacity(reads.len());
        for (index, range) in reads {
            // Locked for one range at a time, so that a large query does not delay writes.
            let watches = &mut self.lock().read_watches;
            let Some(range) = watches.to_points(index, range) else { continue };
            watches.ranges.add(&range, id);
            ranges.push(range);
        }
        ReadWatch { watches: Arc::clone(self), id, ranges }
    }
}

impl Future for ReadWatch {
    type Output = ();

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        let registry = &mut *self.watches.lock();
        match registry.read_watches.pending.get_mut(&self.id) {
            Some(waker) if !registry.stopped => {
                *waker = Some(cx.waker().clone());
                Poll::Pending
            }
            _ => Poll::Ready(()),
        }
    }
}

impl Drop for ReadWatch {
    fn drop(&mut self) {
        self.watches.lock().read_watches.pending.remove(&self.id);
        for range in &self.ranges {
            self.watches.lock().read_watches.ranges.remove(range, self.id);
        }
    }
}
