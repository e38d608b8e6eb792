//! Filters, sorts and limits the keys of a range, for transactions and for reads of a view.

use std::collections::BTreeMap;

use crate::command::query::{ENTRY_OVERHEAD_BYTES, RangeQuery, SortKey};
use crate::state::record::Record;

/// The position of an entry in the result: the sorted field, then the order of arrival.
type Rank = (u64, u64);

/// The first entries of a query's result, among the keys offered so far. It never holds more than
/// it would return.
pub(crate) struct Selection<'a> {
    query: &'a RangeQuery,
    bytes_max: usize,
    /// The result if it is sorted by key, and therefore arrives in order.
    in_order: Vec<Record>,
    /// The result otherwise.
    entries: BTreeMap<Rank, Record>,
    bytes: usize,
    offered: u64,
    /// The lowest rank that did not fit.
    first_excluded: Option<Rank>,
}

impl<'a> Selection<'a> {
    /// Creates a selection that ends with the entry at which its size reaches `bytes_max`.
    pub fn new(query: &'a RangeQuery, bytes_max: usize) -> Self {
        Self {
            query,
            bytes_max,
            in_order: Vec::new(),
            entries: BTreeMap::new(),
            bytes: 0,
            offered: 0,
            first_excluded: None,
        }
    }

    /// Returns whether keys must be offered in descending instead of ascending order.
    pub(crate) fn is_descending(&self) -> bool {
        self.query.reverse && self.query.sort_by == SortKey::Key
    }

    /// Returns whether the remaining keys cannot affect the result.
    pub fn is_complete(&self) -> bool {
        self.query.limit == 0 || self.query.sort_by == SortKey::Key && self.has_more()
    }

    /// Returns whether an entry that passes the filters was excluded.
    pub(crate) fn has_more(&self) -> bool {
        self.first_excluded.is_some()
    }

    /// Considers the next key of the range.
    pub fn offer(&mut self, record: &Record) {
        let query = self.query;
        let field = match query.sort_by {
            SortKey::Key => 0,
            SortKey::Version => record.version(),
            SortKey::CreatedRevision => record.created_revision(),
            SortKey::Revision => record.revision,
        };
        let rank = (if query.reverse { !field } else { field }, self.offered);
        self.offered += 1;
        if !query.revisions.contains(&record.revision)
            || !query.created_revisions.contains(&record.created_revision())
            || self.first_excluded.is_some_and(|excluded| rank > excluded)
        {
            return;
        }
        let has_room = self.in_order.len() < query.limit && self.bytes < self.bytes_max.max(1);
        self.bytes += entry_bytes(record, query.keys_only);
        if query.sort_by == SortKey::Key {
            if has_room {
                self.in_order.push(record.clone());
            } else {
                self.first_excluded = Some(rank);
            }
            return;
        }
        self.entries.insert(rank, record.clone());
        while let Some((&last, record)) = self.entries.last_key_value() {
            let preceding_bytes = self.bytes - entry_bytes(record, query.keys_only);
            if self.entries.len() <= query.limit && preceding_bytes < self.bytes_max.max(1) {
                break;
            }
            self.entries.pop_last();
            (self.bytes, self.first_excluded) = (preceding_bytes, Some(last));
        }
    }

    /// Returns the entries in the order of the query.
    pub(crate) fn into_entries(self) -> impl Iterator<Item = Record> + use<> {
        self.in_order.into_iter().chain(self.entries.into_values())
    }
}

/// Returns the number of bytes that an entry counts towards the size of a result.
pub(super) fn entry_bytes(record: &Record, keys_only: bool) -> usize {
    let value_bytes = if keys_only { 0 } else { record.value_bytes() };
    ENTRY_OVERHEAD_BYTES + record.key().len() + value_bytes
}
