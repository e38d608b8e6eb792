//! Transactions on values that are only in the value log.

use hearthdb_io::storage_error::is_corruption;

use super::*;
use crate::command::reply::TxnResult;
use crate::testing::disk::{Disk, has_suspect_file, overwrite};

/// Returns a transaction that sets `equal` if `k` has `value`, and `different` otherwise.
fn compare(value: &[u8]) -> Op {
    let is_equal = condition("k", Predicate::Value(Bytes::copy_from_slice(value)));
    txn(vec![is_equal], vec![txn_put("equal", "")], vec![txn_put("different", "")])
}

/// Returns two values with the same length and XXH3 hash. XXH3 multiplies the halves of each word,
/// after an XOR with its secret. Where one half equals the secret, it merely sums the words.
fn colliding_values() -> [Vec<u8>; 2] {
    [4, 68].map(|offset| {
        let mut value = vec![0; 600];
        value[..4].copy_from_slice(&[0xb8, 0xfe, 0x6c, 0x39]);
        value[64..68].copy_from_slice(&[0x7c, 0x01, 0x81, 0x2c]);
        value[offset] = 1;
        value
    })
}

#[test]
fn condition_compares_bytes_despite_equal_digest() {
    let ([value, forged], disk) = (colliding_values(), Disk::new());
    let mut state = state_after([put("k", &value)]);
    let reference = state.get("k").unwrap().stored_value().unwrap();
    assert!(reference.matches(&forged) && forged != value);
    // First in memory, then on disk.
    for _ in 0..2 {
        assert_eq!(events_of(&mut state, &compare(&forged))[0].key, "different");
        assert_eq!(events_of(&mut state, &compare(&value))[0].key, "equal");
        disk.persist(&mut state);
    }
}

#[test]
fn corrupt_value_fails_apply_instead_of_changing_result() {
    for op in [compare(&[7; 600]), txn_of([txn_get("k")])] {
        let (mut state, disk) = (state_after([put("k", &[7; 600])]), Disk::new());
        disk.persist(&mut state);
        let reference = state.get("k").unwrap().stored_value().unwrap();
        overwrite(&state.history.log, reference.address + 300, &[8]);
        // A different digest decides a condition without a read, as on a healthy replica.
        let events = events_of(&mut state, &compare(&[8; 600]));
        assert_eq!(events[0].key, "different");
        let error = try_apply(&mut state, &plain(&op)).unwrap_err();
        assert!(is_corruption(&error), "{error}");
        assert!(has_suspect_file(&state.history.log));
    }
}

#[test]
fn transaction_reads_each_value_that_it_wrote() {
    let (mut state, disk) = (state_after([put("k", &[1; 600])]), Disk::new());
    disk.persist(&mut state);
    let ops = [
        txn_get("k"),
        txn_put("k", [2; 700]),
        txn_get("k"),
        txn_put("k", [3; 800]),
        txn_get("k"),
        txn_delete("k"),
    ];
    let Reply::Txn(reply) = apply_next(&mut state, txn_of(ops)) else {
        panic!("the transaction failed")
    };
    let reads = reply.results.into_iter().filter_map(|result| match result {
        TxnResult::Get(read) => read.map(|read| (read.version, read.value.to_vec())),
        _ => None,
    });
    let expected = [(1, vec![1; 600]), (2, vec![2; 700]), (3, vec![3; 800])];
    assert_eq!(reads.collect::<Vec<_>>(), expected);
}

#[test]
fn rollback_leaves_nothing_in_value_log() {
    let mut state = state_after([put("k", &[1; 600]), put("gone", b"")]);
    let before = (state.history.log.end(), state.hash, state.stored_bytes);
    let writes = || vec![txn_put("k", [2; 9000]), txn_get("k"), txn_delete("gone")];

    let failing = txn_of([writes(), vec![txn_add("k", 1)]].concat());
    let failed = txn_failed(3, TxnError::NotAnInteger);
    let over_quota = plain(&txn_of(writes())).with_quota(1000);
    // The state machine uses the same buffers for all commands.
    let mut changes = Changes::default();
    let mut apply = |state: &mut State, command: &Command| {
        let log_id = LogId::new_term_index(1, state.applied_index() + 1);
        let outcome = state.apply_command(log_id, command.decode().unwrap(), &mut changes).unwrap();
        (outcome.revision, outcome.reply, changes.events.len())
    };
    for (command, reply) in
        [(plain(&failing), failed), (over_quota, Reply::Rejected(Rejection::QuotaExceeded(1000)))]
    {
        assert_eq!(apply(&mut state, &command), (2, reply, 0));
        let after = (state.history.log.end(), state.hash, state.stored_bytes);
        assert_eq!((after, state.history.deletions.len()), (before, 0));
    }
    let command = plain(&put("next", &[3; 600]));

    assert_eq!(apply(&mut state, &command), (3, CREATED, 1));
    assert_eq!(value_of(&state, "k"), vec![1; 600]);
    assert_eq!(value_of(&state, "next"), vec![3; 600]);
}
