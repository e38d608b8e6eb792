//! Turns the reads of an attempt into the conditions of its commit.
//!
//! | Read | Condition |
//! |---|---|
//! | A key | It has the same revision, or is still absent. |
//! | A range of keys or of an index | It has as many entries, and none is newer than the view. |
//! | A [pending write](super::scheduler::pending_writes) | The key has that value. |
//!
//! The state machine evaluates them in `raft/state/src/state/txn_path.rs`.

use std::collections::BTreeMap;

use hearthdb_state::command::key::{Key, KeyRange};
use hearthdb_state::command::op::{Condition, Predicate};
use hearthdb_state::state::contents::State;
use hearthdb_store::backend::ReadSet;

use crate::request::problem::Problem;
use crate::transactions::convert::{has_revision, to_range};
use crate::transactions::scheduler::pending_writes::PendingWrites;

/// Returns the conditions under which `reads` of `view` and the `pending` writes are still valid.
pub(super) fn to_conditions(
    reads: ReadSet,
    view: &State,
    pending: Option<&PendingWrites>,
) -> Vec<Condition> {
    let mut conditions = Vec::new();
    let mut pending_reads = BTreeMap::new();
    for (key, revision) in reads.keys {
        if let Some(value) = pending.and_then(|pending| pending.get(&key)) {
            pending_reads.insert(Key::from(key), value);
        } else {
            conditions.push(Condition { key: key.into(), predicate: has_revision(revision) });
        }
    }
    for (read, count) in reads.ranges {
        let range = to_range(&read);
        // The read would have been deferred if a pending write affected it.
        if let Some(index) = read.index {
            let revision = view.revision();
            let predicate = Predicate::IndexUnchanged { index, end: range.end, revision, count };
            conditions.push(Condition { key: range.start, predicate });
            continue;
        }
        let mut rest = range.clone();
        for (key, value) in pending.iter().flat_map(|pending| pending.range(&range)) {
            conditions.push(is_unchanged(view, rest.before(key)));
            pending_reads.insert(key.clone(), value.clone());
            rest = rest.after(key);
        }
        conditions.push(is_unchanged(view, rest));
    }
    // Their revisions are not known yet, and the closure has seen nothing but their values.
    conditions.extend(pending_reads.into_iter().map(|(key, value)| Condition {
        key,
        predicate: value.map_or(has_revision(None), Predicate::Value),
    }));
    conditions
}

fn is_unchanged(view: &State, range: KeyRange) -> Condition {
    let revision = view.revision();
    let count = view.count_client_keys(&range);
    let predicate = Predicate::Unchanged { end: range.end, revision, count };
    Condition { key: range.start, predicate }
}

/// Returns whether `reads` of the view at `revision` have the same results in the later `view`.
pub(super) fn is_unchanged_in(view: &State, reads: &ReadSet, revision: u64) -> bool {
    reads.keys.iter().all(|(key, read)| view.get(key).map(|it| it.revision) == *read)
        && reads.ranges.iter().all(|(read, count)| match &read.index {
            Some(index) => view.is_index_unchanged(index, &to_range(read), revision, *count),
            None => view.is_unchanged(&to_range(read), revision, *count),
        })
}

/// Returns the keys whose writers can cause a conflict. For an index, that is its whole table.
pub(super) fn read_keys_of(reads: &ReadSet) -> Result<Vec<KeyRange>, Problem> {
    let keys = reads.keys.iter().map(|(key, _)| Ok(KeyRange::single(key)));
    let ranges = reads.ranges.iter().map(|(range, _)| match range.definition()? {
        Some(index) => Ok(KeyRange::prefix(index.prefix())),
        None => Ok(to_range(range)),
    });
    keys.chain(ranges).collect()
}
