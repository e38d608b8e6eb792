//! Checks real-time order: an operation that starts after another has finished must be ordered
//! after it.

use std::collections::BTreeMap;

use super::{Operation, Violation};

/// Checks the revisions of operations against real time. `applied` holds the revisions of writes
/// that got no response but appeared in a watch stream.
///
/// A write that changes data has its own revision, which must be higher than every revision
/// observed before the write was sent. A read, or a write that changes nothing, must observe at
/// least those revisions. If this holds for all operations, revision order is a valid
/// linearization, with each observation placed directly after the write that has the same revision.
pub fn check(operations: &[Operation], applied: &BTreeMap<usize, u64>) -> Vec<Violation> {
    let revision = |i: usize| operations[i].revision().or_else(|| applied.get(&i).copied());
    let mut by_start: Vec<usize> =
        (0..operations.len()).filter(|i| revision(*i).is_some()).collect();
    let mut by_end: Vec<usize> =
        by_start.iter().copied().filter(|i| operations[*i].revision().is_some()).collect();
    by_start.sort_unstable_by_key(|i| operations[*i].begin);
    by_end.sort_unstable_by_key(|i| operations[*i].end);
    let (mut by_end, mut violations) = (by_end.into_iter().peekable(), Vec::new());
    // The finished operation with the highest revision so far.
    let mut highest: Option<(u64, usize)> = None;
    for i in by_start {
        let operation = &operations[i];
        while let Some(before) = by_end.next_if(|before| operations[*before].end < operation.begin)
        {
            highest = highest.max(revision(before).map(|revision| (revision, before)));
        }
        let (Some((highest_revision, before)), Some(revision)) = (highest, revision(i)) else {
            continue;
        };
        let is_write = !operation.is_observation();
        if revision < highest_revision || is_write && revision == highest_revision {
            let description = if is_write {
                format!(
                    "a write got revision {revision} after revision {highest_revision} had \
                     already been returned"
                )
            } else {
                format!(
                    "stale: a request saw revision {revision} after revision {highest_revision} \
                     had already been returned"
                )
            };
            violations.push(Violation { description, operations: vec![before, i] });
        }
    }
    violations
}
