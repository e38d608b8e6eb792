//! Lists the changes of one key, across its deletions.

use std::cmp::Reverse;
use std::io;

use crate::command::key::{Key, KeyRange};
use crate::mvcc::changes::ChangeReader;
use crate::state::contents::State;
use crate::state::history::Removal;
use crate::value_log::deletions::DeletionQuery;

/// The last change of a key in one revision.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct KeyChange {
    /// The revision of the change.
    pub revision: u64,
    /// The cluster clock at the change or up to a second earlier, if it is still known.
    pub clock_ms: Option<u64>,
    /// The state of the key after the change.
    pub outcome: KeyOutcome,
}

/// The state of a key after a change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KeyOutcome {
    /// The key has this version, and a value of this size.
    Put { version: u64, bytes: usize },
    /// The key no longer exists.
    Removed(Removal),
}

/// Returns up to `limit` changes of `key` before the revision `before`, newest first. The last of all
/// is the put that is current at the compacted revision, if there is one.
///
/// # Errors
/// See [`ChangeReader`]. Damaged changes are not requested from other members.
pub fn key_history(
    state: &State,
    key: &Key,
    before: u64,
    limit: usize,
) -> io::Result<Vec<KeyChange>> {
    let (log, oldest) = (&state.history.log, state.compacted_revision());
    let mut deletions = Vec::new();
    // A key that has existed throughout was not deleted, and reading that may take many files.
    if state.get(key).is_none_or(|record| record.created_revision() > oldest) {
        let query = DeletionQuery::new(KeyRange::single(key), before, oldest + 1..=u64::MAX);
        // A lock's key may have been deleted millions of times. Up to two of these deletions follow `before`.
        let needed = limit.saturating_add(2);
        state.history.visit_deletions(query, |deletion, _| {
            deletions.push(deletion);
            if deletions.len() / 2 > needed {
                deletions.sort_unstable_by_key(|deletion| Reverse(deletion.revision));
                deletions.truncate(needed);
            }
        })?;
    }
    deletions.sort_unstable_by_key(|deletion| deletion.revision);
    let (mut reader, mut changes) = (ChangeReader::new(log), Vec::new());
    let mut before = before.min(state.revision() + 1);
    // The created revision and the address of the put that was listed last.
    let mut listed = None;
    while before > oldest && changes.len() < limit {
        let at = before - 1;
        let current = state.get(key);
        let (earlier, later) =
            deletions.split_at(deletions.partition_point(|it| it.revision <= at));
        let later_changes = [
            listed,
            later.first().map(|it| (it.created_revision, it.address)),
            current.map(|it| (it.created_revision(), it.address())),
        ];
        let later = later_changes.into_iter().flatten().find(|(created, _)| *created <= at);
        let record = match (current, later) {
            (Some(current), _) if current.revision <= at => Some(current.clone()),
            (_, Some((_, address))) => {
                // Only the first record can be far away, and so needs the shortcuts.
                let boundary =
                    if changes.is_empty() { reader.address_after(at)? } else { u64::MAX };
                Some(reader.record_at(key, at, boundary, address)?)
            }
            (_, None) => None,
        };
        let (revision, address, outcome) = match (record, earlier.last()) {
            (Some(record), _) => {
                listed = Some((record.created_revision(), record.address()));
                let (version, bytes) = (record.version(), record.value_bytes());
                (record.revision, record.address(), KeyOutcome::Put { version, bytes })
            }
            (None, Some(deletion)) => {
                let removal = reader.removal_at(deletion.address)?;
                (deletion.revision, deletion.address, KeyOutcome::Removed(removal))
            }
            (None, None) => break,
        };
        changes.push(KeyChange {
            revision,
            clock_ms: log.time_of_change(revision, address),
            outcome,
        });
        before = revision;
    }
    Ok(changes)
}
