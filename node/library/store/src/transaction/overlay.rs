//! The effect of a transaction's writes on its tables, or on one index, in the order of a list.
//!
//! The first list that meets a write builds it. Each later write updates it in logarithmic time, and each
//! read leaves in it what it has found out. A closure that reads between its writes therefore does each
//! piece of work once.
//!
//! A *position* is a key, or for an index, a term followed by a key. The maps are persistent, so a read works
//! on a copy that later writes do not disturb.

use std::sync::Arc;

use hearthdb_model::index::IndexDefinition;
use imbl::{OrdMap, OrdSet};

use crate::backend::KeyRange;
use crate::transaction::change::Change;
use crate::transaction::range_set::RangeSet;
use crate::{Code, Error, Result};

/// The number of ranges whose counts a [`Positions`] keeps current.
const COUNTED_RANGES_MAX: usize = 8;

/// Returns the members of `set` in `range`, in ascending order.
pub(super) fn members<'a>(
    set: &'a OrdSet<String>,
    range: &KeyRange,
) -> impl DoubleEndedIterator<Item = &'a String> + use<'a> {
    set.range::<_, String>(range.bounds())
}

/// A set of positions.
#[derive(Clone, Default)]
pub(super) struct Positions {
    pub(super) set: OrdSet<String>,
    /// The ranges that were counted last, with their numbers of members.
    counts: Vec<(Arc<KeyRange>, u64)>,
}

impl Positions {
    pub(super) fn insert(&mut self, position: String) {
        if !self.set.contains(&position) {
            self.counts_with(&position).for_each(|count| *count += 1);
            self.set.insert(position);
        }
    }

    fn remove(&mut self, position: &str) {
        if self.set.remove(position).is_some() {
            self.counts_with(position).for_each(|count| *count -= 1);
        }
    }

    fn counts_with(&mut self, position: &str) -> impl Iterator<Item = &mut u64> {
        let counts = self.counts.iter_mut();
        counts.filter(move |(range, _)| range.contains(position)).map(|(_, count)| count)
    }

    pub(super) fn count(&mut self, range: &KeyRange) -> u64 {
        let entry = match self.counts.iter().position(|(counted, _)| **counted == *range) {
            Some(known) => self.counts.remove(known),
            None => (Arc::new(range.clone()), members(&self.set, range).count() as u64),
        };
        let count = entry.1;
        self.counts.insert(0, entry);
        self.counts.truncate(COUNTED_RANGES_MAX);
        count
    }
}

#[derive(Clone)]
struct WrittenRow {
    change: Change,
    /// Its member of [`Overlay::added`].
    position: Option<String>,
}

/// See the module documentation.
#[derive(Clone)]
pub(super) struct Overlay {
    /// `None` for the tables.
    pub(super) index: Option<Arc<IndexDefinition>>,
    /// Grows with each write. A copy that still has the same number may replace the original.
    pub(super) version: u64,
    rows: OrdMap<String, WrittenRow>,
    /// The positions of the rows that the writes leave, without those in `unplaced`.
    pub(super) added: Positions,
    /// The written keys whose positions in the index have yet to be computed.
    pub(super) unplaced: OrdSet<String>,
    /// The positions that the written keys have in the snapshot, without those in `unread`.
    pub(super) replaced: Positions,
    /// The written keys that no count has looked up in the snapshot yet.
    pub(super) unread: OrdSet<String>,
    /// The keys of the range deletes.
    pub(super) deleted: RangeSet,
    /// Positions at which the snapshot is known to have no row that a list needs. No write undoes that.
    pub(super) hidden: RangeSet,
}

impl Overlay {
    /// Returns the overlay of the range deletes alone.
    pub(super) fn new(index: Option<IndexDefinition>, deleted: RangeSet) -> Self {
        Self {
            hidden: if index.is_none() { deleted.clone() } else { RangeSet::default() },
            index: index.map(Arc::new),
            version: 0,
            rows: OrdMap::new(),
            added: Positions::default(),
            unplaced: OrdSet::new(),
            replaced: Positions::default(),
            unread: OrdSet::new(),
            deleted,
        }
    }

    pub(super) fn change(&self, key: &str) -> Option<&Change> {
        self.rows.get(key).map(|row| &row.change)
    }

    /// Makes `change` the combined effect of the writes of `key`.
    pub(super) fn write(&mut self, key: &str, change: &Change) {
        if self.index.as_ref().is_some_and(|index| !key.starts_with(index.prefix())) {
            return;
        }
        if !self.forget(key) && !self.deleted.contains(key) {
            self.unread.insert(key.to_owned());
        }
        self.rows.insert(key.to_owned(), WrittenRow { change: change.clone(), position: None });
        match (change, self.index.is_some()) {
            (Change::Delete, _) | (Change::Add(_), true) => {}
            (_, true) => _ = self.unplaced.insert(key.to_owned()),
            (_, false) => self.place(key, Some(key.to_owned())),
        }
    }

    /// Deletes `range`, in which `written_keys` have changes.
    pub(super) fn delete_range(&mut self, range: &KeyRange, written_keys: &[String]) {
        for key in written_keys {
            self.forget(key);
            self.unread.remove(key);
            self.replaced.remove(key);
        }
        self.version += 1;
        self.deleted.insert(range);
        if self.index.is_none() {
            self.hidden.insert(range);
        }
    }

    /// Removes the change of `key`, and returns whether it had one.
    fn forget(&mut self, key: &str) -> bool {
        self.version += 1;
        let Some(row) = self.rows.remove(key) else { return false };
        match row.position {
            Some(position) => self.added.remove(&position),
            None => _ = self.unplaced.remove(key),
        }
        true
    }

    /// Sets the position of a written row, which has none if the index leaves it out.
    pub(super) fn place(&mut self, key: &str, position: Option<String>) {
        self.unplaced.remove(key);
        if let Some((row, position)) = self.rows.get_mut(key).zip(position) {
            row.position = Some(position.clone());
            self.added.insert(position);
        }
    }

    pub(super) fn key_at<'a>(&self, position: &'a str) -> Result<&'a str> {
        self.index.as_ref().map_or(Ok(position), |index| row_key(index, position))
    }

    /// Returns whether a list has no use for the row that the snapshot has at `position`. In a table, an
    /// overwritten row stays in its place, and its change may need it.
    pub(super) fn hides(&self, position: &str) -> Result<bool> {
        let key = self.key_at(position)?;
        Ok(self.deleted.contains(key)
            || self
                .change(key)
                .is_some_and(|it| self.index.is_some() || matches!(it, Change::Delete)))
    }
}

/// Returns the key of the row at a `position` of `index`.
pub(super) fn row_key<'a>(index: &IndexDefinition, position: &'a str) -> Result<&'a str> {
    index.row_key(position).ok_or_else(|| {
        Error::new(Code::Internal, format!("the index {index} has an invalid entry"))
    })
}
