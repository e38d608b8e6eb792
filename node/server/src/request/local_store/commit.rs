//! Builds the command that commits a transaction: its reads become conditions.

use std::collections::BTreeMap;

use hearth_raft::{Condition, Key, KeyRange, Predicate, QUEUE_PREFIX, State, Txn};
use hearth_store::backend::{Commit, Operation};

use crate::request::local_store::convert::{has_revision, to_range, to_txn_op};
use crate::request::local_store::effect::PendingWrites;
use crate::request::pacer::Cost;
use crate::request::problem::Problem;

/// Converts the commit of an attempt that has read `view` and the `pending` writes.
pub(super) fn to_txn(
    Commit { keys, ranges, operations, .. }: Commit,
    view: &State,
    pending: Option<&PendingWrites>,
) -> Txn {
    let (mut conditions, mut pending_reads) = (Vec::new(), BTreeMap::new());
    for (key, revision) in keys {
        match pending.and_then(|pending| pending.get(&key)) {
            Some(value) => drop(pending_reads.insert(Key::from(key), value)),
            // An import may give a key another value with the same revision. A condition on any
            // range detects that.
            None if conditions.is_empty() => {
                conditions.push(is_unchanged(view, KeyRange::single(key)));
            }
            None => {
                conditions.push(Condition { key: key.into(), predicate: has_revision(revision) })
            }
        }
    }
    for (range, count) in ranges {
        let (range, index) = (to_range(&range), range.index);
        // The read would have been deferred if a pending write affected it.
        if let Some(index) = index {
            let (end, revision) = (range.end, view.revision());
            let predicate = Predicate::IndexUnchanged { index, end, revision, count };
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
    let then = operations.into_iter().map(to_txn_op).collect();
    Txn { conditions, then, or_else: Vec::new() }
}

fn is_unchanged(view: &State, range: KeyRange) -> Condition {
    let (revision, count) = (view.revision(), view.count_client_keys(&range));
    Condition {
        key: range.start,
        predicate: Predicate::Unchanged { end: range.end, revision, count },
    }
}

/// Returns the keys whose writers can cause a conflict. For an index, that is its whole table.
pub(super) fn keys_read(commit: &Commit) -> Result<Vec<KeyRange>, Problem> {
    let ranges = commit.ranges.iter().map(|(range, _)| {
        Ok(range.definition()?.map_or_else(|| to_range(range), |it| KeyRange::prefix(it.prefix())))
    });
    commit.keys.iter().map(|(key, _)| Ok(KeyRange::single(key))).chain(ranges).collect()
}

/// A worker's batch is never bulk for its number of rows. Ordinary writes add the jobs, so a worker
/// that gave way to them would fall behind for as long as they last.
pub(super) fn cost(commit: &Commit) -> Cost {
    let is_move = |key: &String| key.starts_with(QUEUE_PREFIX) && !commit.enqueued.contains(key);
    let costs = commit.operations.iter().map(|operation| match operation {
        Operation::Put { key, value, .. } if is_move(key) => {
            Cost::of_bytes(value.len()).0.saturating_sub(1)
        }
        Operation::Delete { key } if is_move(key) => 0,
        Operation::Put { value, .. } => Cost::of_bytes(value.len()).0,
        _ => 1,
    });
    Cost(costs.sum())
}

#[cfg(test)]
mod tests {
    use hearth_store::backend::Expiry;

    use super::*;

    #[test]
    fn claims_of_small_jobs_are_not_paced() {
        for (prefix, is_new, value_bytes, is_bulk) in [
            (QUEUE_PREFIX, false, 100, false),
            (QUEUE_PREFIX, false, 5000, true),
            (QUEUE_PREFIX, true, 100, true),
            ("rows/", false, 100, true),
        ] {
            let mut commit = Commit::default();
            for job in 0..256 {
                let (key, value) = (format!("{prefix}new/{job}"), vec![0; value_bytes].into());
                commit.enqueued.extend(is_new.then(|| key.clone()));
                commit.operations.push(Operation::Delete { key: format!("{prefix}old/{job}") });
                commit.operations.push(Operation::Put { key, value, expiry: Expiry::Never });
            }
            assert_eq!(
                cost(&commit) > Cost::ORDINARY_MAX,
                is_bulk,
                "{prefix} {is_new} {value_bytes}"
            );
        }
    }
}
