//! The leader's check that a delete fits in memory.
//!
//! Until a command has been applied, each key that it deletes takes more memory than before: about three
//! times as much for a small row. Every member applies the command, so all would run out at once.

use std::sync::Arc;

use hearthdb_io::threads::blocking::in_place;
use hearthdb_state::command::check::InvalidCommand;
use hearthdb_state::command::key::KeyRange;
use hearthdb_state::command::op::{Op, PREFIX_KEYS_MAX, TxnOp};
use hearthdb_state::state::contents::State;
use hearthdb_state::state::memory::deletion_memory_bytes;
use tokio::sync::{Mutex, OwnedMutexGuard};

/// The memory that a delete may always take. It holds [`PREFIX_KEYS_MAX`] typical rows.
const SPARE_BYTES_MIN: u64 = 64 << 20;
/// A delete that needs more memory is *large*. Only one of those is in progress at a time.
pub(super) const SMALL_BYTES_MAX: u64 = SPARE_BYTES_MIN / 4;

/// Held by a large delete from its admission until it has been applied.
pub(super) type LargeDeleteLock = Arc<Mutex<()>>;
pub(super) type LargeDeleteGuard = OwnedMutexGuard<()>;

/// Returns the ranges of several keys that `op` may delete.
pub(super) fn ranges(op: &Op) -> Vec<KeyRange> {
    match op {
        Op::DeletePrefix { prefix } => vec![KeyRange::prefix(prefix)],
        Op::Txn(txn) => Vec::from_iter(txn.all_ops().into_iter().filter_map(|op| match op {
            TxnOp::DeleteRange { range, .. } if !range.is_single() => Some(range.clone()),
            _ => None,
        })),
        _ => Vec::new(),
    }
}

/// Returns the memory that deleting the [`ranges`] of `op` from `state` needs, in bytes. Fails if that is
/// more than `spare_bytes`.
pub(super) fn check(
    state: &State,
    op: &Op,
    ranges: &[KeyRange],
    spare_bytes: u64,
) -> Result<u64, InvalidCommand> {
    let keys: u64 = ranges.iter().map(|range| state.count_client_keys(range)).sum();
    let is_large = keys > PREFIX_KEYS_MAX as u64;
    if is_large && matches!(op, Op::DeletePrefix { .. }) {
        // It deletes nothing, and has its own error.
        return Ok(0);
    }
    let spare_bytes = spare_bytes.max(SPARE_BYTES_MIN);
    let count_fitting = || {
        let mut bytes = 0;
        let records = ranges.iter().flat_map(|range| state.client_keys(range));
        let fitting = records.take_while(|record| {
            bytes += deletion_memory_bytes(record);
            bytes <= spare_bytes
        });
        (fitting.count() as u64, bytes)
    };
    let (fitting, bytes) = if is_large { in_place(count_fitting) } else { count_fitting() };
    if fitting == keys {
        return Ok(bytes);
    }
    let reason = format!(
        "deleting {keys} keys at once needs more than the {} MiB of memory that are free. Delete at \
         most {fitting} at a time, as `hearth kv delete --prefix --paged` does",
        spare_bytes >> 20
    );
    Err(InvalidCommand::new("range", reason))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::fixtures::{put, state_after, txn_of};

    #[test]
    fn refusal_names_a_number_of_keys_that_fits() {
        let key = |number: u64| format!("{number:01000}");
        let state = state_after((0..40_000).map(|number| put(&key(number), b"")));
        let delete = |keys, spare_bytes| {
            let range = KeyRange::all().before(key(keys));
            let op = txn_of([TxnOp::DeleteRange { range, return_previous: false }]);
            check(&state, &op, &ranges(&op), spare_bytes).map_err(|error| error.to_string())
        };
        let refusal = delete(40_000, 0).unwrap_err();
        let (_, advice) = refusal.split_once("Delete at most ").unwrap();
        let fitting = advice.split(' ').next().unwrap().parse().unwrap();
        assert!((20_000..40_000).contains(&fitting), "{refusal}");
        assert!(delete(fitting, 0).unwrap() <= SPARE_BYTES_MIN);
        assert!(delete(fitting + 1, 0).is_err());
        assert!(delete(40_000, 2 * SPARE_BYTES_MIN).unwrap() > SPARE_BYTES_MIN);
    }
}
