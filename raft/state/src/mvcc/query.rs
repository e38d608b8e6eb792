//! Runs a [`RangeQuery`] on a view, within the memory that its caller has reserved.
//!
//! The result is a list of pointers to records. A list that does not fit is only measured, so that the
//! caller can reserve its memory and run the query again.

use std::io;

use crate::command::query::{ENTRY_OVERHEAD_BYTES, RangeQuery, SortKey};
use crate::mvcc::range::{Snapshot, Source, count_at, record_reader};
use crate::state::contents::State;
use crate::state::query::Selection;
use crate::state::record::{PinnedRecord, Record};

/// The memory of an entry in a list whose length is known in advance.
const ENTRY_BYTES: usize = size_of::<PinnedRecord>();
/// The same in a list that doubles as it grows.
const FILTERED_ENTRY_BYTES: usize = 2 * ENTRY_BYTES;
/// The same in the half-empty nodes of a [`Selection`], and in the list that it becomes.
const SORTED_ENTRY_BYTES: usize = 56 + ENTRY_BYTES;
/// The memory of a record from the history, besides its key, its content type and an inline value.
const PAST_RECORD_BYTES: usize = 80;

/// The limits on the result of a query, in bytes.
#[derive(Debug, Clone, Copy)]
pub struct QueryLimits {
    /// The page ends with the entry at which it reaches this size, counting keys, values unless
    /// `keys_only` is set, and [`ENTRY_OVERHEAD_BYTES`].
    pub result_bytes: usize,
    /// The most that [`QueryPage::records`] may take.
    pub memory_bytes: usize,
}

impl QueryLimits {
    /// Returns the limits for a result of up to `result_bytes`, whose memory is reserved.
    pub fn of_result(result_bytes: usize) -> Self {
        Self { result_bytes, memory_bytes: usize::MAX }
    }
}

/// The first page of a query.
#[derive(Debug)]
pub struct QueryPage {
    /// The selected records. Empty if `memory_bytes` exceeds [`QueryLimits::memory_bytes`].
    pub records: Vec<PinnedRecord>,
    /// Whether a record that passes the filters was left out.
    pub has_more: bool,
    /// The number of keys in the whole range.
    pub count: u64,
    /// The memory that the selected records take, or would take, without what they share with the state.
    pub memory_bytes: usize,
}

/// Reads the first page of `query`, and counts its range. Its revision must lie between the compacted
/// and the current revision.
///
/// # Errors
/// See [`read_page`](crate::mvcc::range::read_page).
pub fn read_query(state: &State, query: &RangeQuery, limits: QueryLimits) -> io::Result<QueryPage> {
    let revision = query.revision.unwrap_or(state.revision());
    assert!((state.compacted_revision()..=state.revision()).contains(&revision));
    let count = count_at(state, &query.range, revision)?;
    let entries_max = usize::try_from(count).unwrap_or(usize::MAX).min(query.limit);
    let entries_max = entries_max.min(limits.result_bytes / ENTRY_OVERHEAD_BYTES + 1);
    let mut page = QueryPage { records: Vec::new(), has_more: false, count, memory_bytes: 0 };
    if entries_max == 0 {
        return Ok(page);
    }
    let is_in_order = query.sort_by == SortKey::Key;
    let (entry_bytes, keys_max) = match query.is_plain() {
        true => (ENTRY_BYTES, entries_max + 1),
        false if is_in_order => (FILTERED_ENTRY_BYTES, usize::MAX),
        false => (SORTED_ENTRY_BYTES, usize::MAX),
    };
    if query.is_plain() {
        let memory_bytes = entries_max * ENTRY_BYTES;
        if memory_bytes <= limits.memory_bytes {
            page.records.reserve_exact(entries_max);
        } else if revision == state.revision() {
            return Ok(QueryPage { has_more: true, memory_bytes, ..page });
        }
    }

    let pin = |record: Record| PinnedRecord::new(record, &state.history.log);
    let mut record_of = record_reader(state, revision);
    let mut sorted = Selection::new(query, limits.result_bytes);
    let is_descending = sorted.is_descending();
    let (mut entries, mut result_bytes, mut total_bytes, mut largest_bytes) = (0, 0, 0, 0);
    'parts: for part in
        Snapshot::parts(state, query.range.clone(), revision, keys_max, is_descending)
    {
        for (key, source) in part?.keys(is_descending) {
            let is_full = is_in_order
                && (entries == entries_max || result_bytes >= limits.result_bytes.max(1));
            let is_past = matches!(source, Source::History(_));
            let record = record_of(key, source)?;
            if !query.revisions.contains(&record.revision)
                || !query.created_revisions.contains(&record.created_revision())
            {
                continue;
            }
            if is_full {
                page.has_more = true;
                break 'parts;
            }
            entries += 1;
            result_bytes += ENTRY_OVERHEAD_BYTES + key.len();
            result_bytes += if query.keys_only { 0 } else { record.value_bytes() };
            let bytes = entry_bytes + if is_past { past_record_bytes(&record) } else { 0 };
            total_bytes += bytes;
            largest_bytes = bytes.max(largest_bytes);
            // A sorted selection drops the entries beyond its limit.
            page.memory_bytes = total_bytes.min(entries_max.saturating_mul(largest_bytes));
            match page.memory_bytes <= limits.memory_bytes {
                true if is_in_order => page.records.push(pin(record)),
                true => sorted.offer(&record),
                false => {}
            }
        }
    }
    if page.memory_bytes > limits.memory_bytes {
        return Ok(QueryPage { records: Vec::new(), has_more: true, ..page });
    }
    if !is_in_order {
        page.has_more = sorted.has_more();
        page.records = sorted.into_entries().map(pin).collect();
    }
    Ok(page)
}

fn past_record_bytes(record: &Record) -> usize {
    let value_bytes = record.inline_value().map_or(0, <[u8]>::len);
    PAST_RECORD_BYTES + record.key().len() + record.content_type().len() + value_bytes
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::key::KeyRange;
    use crate::testing::fixtures::{apply_next, put, state_after};

    #[test]
    fn a_list_that_does_not_fit_is_only_measured() {
        let puts = || (0..100).map(|number| put(&format!("{number:02}"), &[7; 50]));
        let mut state = state_after(puts());
        let past = Some(state.revision());
        puts().for_each(|op| drop(apply_next(&mut state, op)));
        let all = || RangeQuery::new(KeyRange::all());
        let sorted = || RangeQuery { sort_by: SortKey::Revision, reverse: true, ..all() };
        let past_bytes = PAST_RECORD_BYTES + 2 + state.get("00").unwrap().content_type().len() + 50;
        for (query, entries, entry_bytes) in [
            (all(), 100, ENTRY_BYTES),
            (RangeQuery { limit: 7, reverse: true, ..all() }, 7, ENTRY_BYTES),
            (RangeQuery { revisions: 191..=u64::MAX, ..all() }, 10, FILTERED_ENTRY_BYTES),
            (sorted(), 100, SORTED_ENTRY_BYTES),
            (RangeQuery { limit: 7, ..sorted() }, 7, SORTED_ENTRY_BYTES),
            (RangeQuery { revision: past, ..all() }, 100, ENTRY_BYTES + past_bytes),
            (
                RangeQuery { revision: past, limit: 7, ..sorted() },
                7,
                SORTED_ENTRY_BYTES + past_bytes,
            ),
        ] {
            let needed = entries * entry_bytes;
            for (memory_bytes, listed) in [(0, 0), (needed - 1, 0), (needed, entries)] {
                let limits = QueryLimits { result_bytes: usize::MAX, memory_bytes };
                let page = read_query(&state, &query, limits).unwrap();
                assert_eq!((page.records.len(), page.memory_bytes), (listed, needed), "{query:?}");
            }
        }
    }
}
