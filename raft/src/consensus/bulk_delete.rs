//! The leader's check that a delete of ranges is applied quickly, and fits in memory.
//!
//! A command is applied in one piece, and all later ones wait for it. Until then, each key that it deletes
//! also takes more memory than before: about three times as much for a small row. Every member applies the
//! command, so all would stall or run out at once.
//!
//! The leader counts the ranges in its own state, which lacks the writes that are ahead of the delete. The
//! [batcher](crate::consensus::batcher) therefore refuses it if those could add too much, wherever they write.
//!
//! Named keys and the keys of a session have their own limits, so their deletion is never refused.

use std::sync::Arc;

use hearthdb_io::threads::blocking::in_place;
use hearthdb_state::command::check::InvalidCommand;
use hearthdb_state::command::key::KeyRange;
use hearthdb_state::command::op::{Op, PREFIX_KEYS_MAX, Txn, TxnOp};
use hearthdb_state::state::contents::State;
use hearthdb_state::state::memory::deletion_memory_bytes;
use tokio::sync::{Mutex, OwnedMutexGuard};

use crate::consensus::write_cost;

/// Maximum number of rows and index entries that the ranges of one command delete. Each takes up to 2 µs.
const ENTRIES_MAX: u64 = 300_000;
/// The same, together with all that the command itself and the writes ahead of it add. The difference holds
/// the largest transaction on a table with eight indexes. One that adds more may still run alone.
const APPLIED_ENTRIES_MAX: u64 = 400_000;
/// The memory that a delete may always take. It holds [`PREFIX_KEYS_MAX`] typical rows.
const SPARE_BYTES_MIN: u64 = 64 << 20;
/// A delete that needs more memory is *large*. Only one of those is in progress at a time.
pub(super) const SMALL_BYTES_MAX: u64 = SPARE_BYTES_MIN / 4;
/// Maximum number of keys that are measured while the apply loop waits, which takes under a millisecond.
pub(super) const PEEKED_KEYS_MAX: u64 = 10_000;

/// Held by a large delete from its admission until it has been applied.
pub(super) type LargeDeleteLock = Arc<Mutex<()>>;
pub(super) type LargeDeleteGuard = OwnedMutexGuard<()>;

/// The size of a delete that is within the limits.
#[derive(Debug)]
pub(super) struct DeleteSize {
    /// The memory that it needs.
    pub(super) bytes: u64,
    /// The number of rows and index entries that other writes may still add to its ranges.
    pub(super) spare_entries: u64,
}

/// Returns the ranges of several keys that `op` may delete, in order and without their overlaps.
pub(super) fn ranges(op: &Op) -> Vec<KeyRange> {
    let mut ranges = match op {
        Op::DeletePrefix { prefix } => return vec![KeyRange::prefix(prefix)],
        Op::Txn(txn) => Vec::from_iter(txn.all_ops().into_iter().filter_map(deleted_range)),
        _ => return Vec::new(),
    };
    ranges.sort_by_key(|range| &range.start);
    let mut merged = Vec::<KeyRange>::new();
    for range in ranges {
        match merged.last_mut().filter(|last| last.contains(&range.start)) {
            Some(last) => last.end = last.end.take().zip(range.end.clone()).map(|(a, b)| a.max(b)),
            None => merged.push(range.clone()),
        }
    }
    merged
}

fn deleted_range(op: &TxnOp) -> Option<&KeyRange> {
    match op {
        TxnOp::DeleteRange { range, .. } if !range.is_single() && !range.is_empty() => Some(range),
        _ => None,
    }
}

pub(super) fn count_keys(state: &State, ranges: &[KeyRange]) -> u64 {
    ranges.iter().map(|range| state.count_client_keys(range)).sum()
}

/// Returns the size of deleting the [`ranges`] of `op` from `state`. Fails if that needs
/// more than `spare_bytes`, or if `op` may delete more than [`ENTRIES_MAX`] rows and index entries.
pub(super) fn check(
    state: &State,
    op: &Op,
    ranges: &[KeyRange],
    spare_bytes: u64,
) -> Result<DeleteSize, InvalidCommand> {
    let keys = count_keys(state, ranges);
    let is_large = keys > PREFIX_KEYS_MAX as u64;
    let spare_bytes = spare_bytes.max(SPARE_BYTES_MIN);
    let count_fitting = |entries_max: u64| {
        let (mut bytes, mut entries) = (0, 0);
        let records = ranges.iter().flat_map(|range| state.client_keys(range));
        let fitting = records.take_while(|record| {
            bytes += deletion_memory_bytes(record);
            entries += 1 + record.terms().count() as u64;
            bytes <= spare_bytes && entries <= entries_max
        });
        (fitting.count() as u64, bytes, entries)
    };
    let count = || match (count_fitting(ENTRIES_MAX), op) {
        // The ranges are those of all branches, and only one branch runs.
        ((fitting, ..), Op::Txn(txn))
            if fitting < keys && entries_bound(state, txn) <= ENTRIES_MAX =>
        {
            count_fitting(u64::MAX)
        }
        (counted, _) => counted,
    };
    let (fitting, bytes, entries) = if is_large { in_place(count) } else { count() };
    if fitting == keys {
        let spare_entries = APPLIED_ENTRIES_MAX - entries.min(ENTRIES_MAX);
        let spare_entries = spare_entries.max(write_cost::added_entries(op, &state.indexes));
        return Ok(DeleteSize { bytes, spare_entries });
    }
    let cause = match bytes > spare_bytes {
        true => format!("needs more than the {} MiB of memory that are free", spare_bytes >> 20),
        false => format!("exceeds the limit of {ENTRIES_MAX} rows and index entries together"),
    };
    let reason = format!(
        "deleting {keys} keys at once {cause}. Delete at most {fitting} at a time, as \
         `hearth kv delete --prefix PREFIX --paged` does"
    );
    Err(InvalidCommand::new("range", reason))
}

/// Returns an upper bound on the rows and index entries in the ranges that one run of `txn` deletes.
fn entries_bound(state: &State, txn: &Txn) -> u64 {
    let of_range = |range: &KeyRange| {
        let tables = state.indexes.iter().map(|index| KeyRange::prefix(index.definition.prefix()));
        let parts = tables.map(|table| table.intersect(range)).filter(|part| !part.is_empty());
        parts.chain([range.clone()]).map(|part| state.count_client_keys(&part)).sum()
    };
    let of_op = |op: &TxnOp| match op {
        TxnOp::Txn(nested) => entries_bound(state, nested),
        _ => deleted_range(op).map_or(0, of_range),
    };
    let of_branch = |ops: &[TxnOp]| ops.iter().map(of_op).sum::<u64>();
    of_branch(&txn.then).max(of_branch(&txn.or_else))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::fixtures::{apply_next, put, state_after, txn_of, txn_put};

    #[test]
    fn rows_and_index_entries_are_limited_together() {
        // With seven indexes, 37,500 rows reach the limit.
        let key = |number: u64| format!("t/{number:05}");
        let create = |field| Op::CreateIndex { name: format!("t/:by:{field}") };
        let mut state = state_after("abcdefg".chars().map(create));
        let row = br#"{"a":1,"b":1,"c":1,"d":1,"e":1,"f":1,"g":1}"#;
        for first in (0..38_000).step_by(1000) {
            apply_next(&mut state, txn_of((first..first + 1000).map(|it| txn_put(key(it), row))));
        }
        let delete = |start, end| TxnOp::DeleteRange {
            range: KeyRange { start: key(start).into(), end: Some(key(end).into()) },
            return_previous: false,
        };
        let either = |then, or_else| Txn { conditions: Vec::new(), then, or_else };
        let (low, high) = (|| delete(0, 19_000), || delete(19_000, 38_000));
        let named = (0..38_000).map(|number| TxnOp::Delete { key: key(number).into() });
        let cases = [
            (txn_of([delete(0, 37_500)]), true),
            (txn_of([delete(0, 37_501)]), false),
            (Op::DeletePrefix { prefix: "t/".into() }, false),
            (txn_of([high(), low()]), false),
            (txn_of([delete(9, 37_500), low(), delete(5, 9), delete(99_999, 0)]), true),
            (txn_of([delete(0, 30_000), delete(5, 9), high()]), false),
            (Op::Txn(either(vec![low()], vec![high()])), true),
            (Op::Txn(either(vec![low()], vec![low(), high()])), false),
            (txn_of([TxnOp::Txn(either(vec![low()], vec![high()]))]), true),
            (txn_of([low(), TxnOp::Txn(either(Vec::new(), vec![high()]))]), false),
            (txn_of(named), true),
            (Op::end_session(1), true),
        ];
        for (case, (op, is_accepted)) in cases.into_iter().enumerate() {
            let refusal = check(&state, &op, &ranges(&op), u64::MAX).err().map(|it| it.to_string());
            assert_eq!(refusal.is_none(), is_accepted, "case {case}: {refusal:?}");
            for text in ["limit of 300000", "at most 37500 at a time", "--paged"] {
                assert!(refusal.as_ref().is_none_or(|it| it.contains(text)), "{refusal:?}");
            }
        }
    }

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
        assert!(delete(fitting, 0).unwrap().bytes <= SPARE_BYTES_MIN);
        assert!(delete(fitting + 1, 0).is_err());
        assert!(delete(40_000, 2 * SPARE_BYTES_MIN).unwrap().bytes > SPARE_BYTES_MIN);
    }
}
