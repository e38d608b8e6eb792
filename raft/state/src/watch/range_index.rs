//! The index from which a changed key, or its position in an index, finds the watches that wait for it.

use std::collections::BTreeSet;
use std::ops::Range;

use crate::command::key::{Key, KeyRange};
use crate::watch::interval_tree::IntervalTree;

/// A key or a position, after the number of its key space.
pub(super) type Point = (u32, Key);

/// The key space of the keys. Those of the indexes follow it.
pub(super) const KEYS: u32 = 0;

pub(super) fn to_points(space: u32, range: KeyRange) -> Range<Point> {
    let end = range.end.map_or((space + 1, Key::default()), |end| (space, end));
    (space, range.start)..end
}

/// The IDs of watches, by their ranges.
#[derive(Default)]
pub(super) struct RangeIndex(IntervalTree<Point, BTreeSet<u64>>);

impl RangeIndex {
    pub(super) fn add(&mut self, range: &Range<Point>, id: u64) {
        match self.0.get_mut(range) {
            Some(ids) => _ = ids.insert(id),
            None => self.0.insert(range.clone(), BTreeSet::from([id])),
        }
    }

    /// Does nothing if the range has been taken.
    pub(super) fn remove(&mut self, range: &Range<Point>, id: u64) {
        if let Some(ids) = self.0.get_mut(range)
            && ids.remove(&id)
            && ids.is_empty()
        {
            self.0.remove(range);
        }
    }

    /// Removes the ranges that contain `point`, so that the next events need not visit them.
    pub(super) fn take(&mut self, point: &Point) -> impl Iterator<Item = u64> + use<> {
        let mut ids = Vec::new();
        self.0.take_containing(point, &mut ids);
        ids.into_iter().flatten()
    }
}
