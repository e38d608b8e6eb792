//! Adds the rows that existed before an index.
//!
//! Most values are on disk, and applying a command must not depend on reading them. The leader
//! therefore reads a [`RowBatch`] and proposes its terms. A row that has been written since then
//! has its term already, and is skipped.

use std::sync::Arc;

use bytes::Bytes;

use crate::command::index::Backfill;
use crate::command::key::{Key, KeyRange};
use crate::state::contents::State;
use crate::state::indexes::writes::Conflict;
use crate::state::indexes::{Index, Phase, is_row, step_rows_max};
use crate::state::memory::indexed_bytes;
use crate::state::record::PinnedRecord;

/// A batch ends with the row at which its keys and values reach this size.
const BATCH_BYTES_MAX: usize = 1 << 20;

/// The next rows of a build.
pub struct RowBatch {
    index: Arc<Index>,
    /// The rows.
    pub records: Vec<PinnedRecord>,
    /// The number of rows that the build has yet to index, including these.
    rows_remaining: u64,
    /// The step, without its rows.
    backfill: Backfill,
}

impl RowBatch {
    /// Derives the terms from the `values` of [`RowBatch::records`]. Also returns the memory in
    /// bytes that the rest of the build needs if these rows are typical.
    pub fn into_backfill(self, values: &[Bytes]) -> (Backfill, u64) {
        let Self { index, records, rows_remaining, mut backfill } = self;
        let mut growth_bytes = 0;
        for (old, value) in records.iter().zip(values) {
            let Some(term) = index.definition.term(value).transpose() else { continue };
            if let (Ok(term), None) = (&term, old.term(index.id)) {
                growth_bytes += indexed_bytes(old.key().len(), term.len());
            }
            backfill.rows.push((old.key().into(), term.map_err(|error| error.to_string())));
        }
        (backfill, growth_bytes * rows_remaining / records.len().max(1) as u64)
    }
}

impl State {
    /// Returns the rows at the cursor of the index `name`, if it is being built.
    pub fn next_row_batch(&self, name: &str) -> Option<RowBatch> {
        let index = Arc::clone(self.indexes.get(name)?);
        let Phase::Building { cursor, .. } = &index.phase else { return None };
        let range = KeyRange { start: cursor.clone(), ..index.table() };
        let mut rest = self.keys.range(&range);
        let rows_remaining = rest.len() as u64;
        let (mut records, mut bytes) = (Vec::new(), 0);
        for record in rest.by_ref().take(step_rows_max()).filter(|it| is_row(it.key())) {
            records.push(self.pin_record(record));
            bytes += record.key().len() + record.value_bytes();
            if bytes >= BATCH_BYTES_MAX {
                break;
            }
        }
        let (start, end) = (range.start, rest.next().map(|record| Key::from(record.key())));
        let backfill = Backfill { revision: self.revision, start, end, rows: Vec::new() };
        Some(RowBatch { index, records, rows_remaining, backfill })
    }

    /// Sets the terms of the rows that are unchanged, and returns the next phase of `index`.
    pub(super) fn apply_backfill(
        &mut self,
        index: &Index,
        since_revision: u64,
        backfill: Backfill,
    ) -> Phase {
        for (key, term) in backfill.rows {
            let unchanged = self.get(&key).filter(|record| record.revision <= backfill.revision);
            let Some(record) = unchanged else { continue };
            let conflict = match term {
                Ok(term) => {
                    let terms = record.terms_with(index.id, Some(term.as_bytes()));
                    self.set_terms(&key, &terms);
                    self.find_duplicate(index, &key)
                }
                Err(reason) => Some(Conflict::InvalidValue(reason)),
            };
            if let Some(conflict) = conflict {
                return conflict.into_failure(key, self.revision);
            }
        }
        backfill.end.map_or(Phase::Ready, |cursor| Phase::Building { since_revision, cursor })
    }
}
