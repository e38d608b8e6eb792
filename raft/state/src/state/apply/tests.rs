use std::assert_matches;
use std::num::NonZeroU64;

use super::*;
use crate::command::Command;
use crate::command::op::{Expiry, PREFIX_KEYS_MAX, Predicate, TxnOp};
use crate::command::reply::{TxnError, TxnReply, TxnResult};
use crate::state::event::{Change, EventId};
use crate::state::expiry::RESPONSE_EXPIRY_GRACE_MS;
use crate::testing::fixtures::*;

fn expire(state: &mut State, clock_ms: u64, keys_max: u32) -> Reply {
    apply_when(state, clock_ms, plain(&Op::Expire { keys_max })).reply
}

/// Appends an age under an idempotency key with a window of one second.
fn append_once(state: &mut State, clock_ms: u64, key: &str) -> CommittedWrite {
    apply_when(state, clock_ms, idempotent(&age("n", 1), key, 1000))
}

#[test]
#[ignore = "slow: needs over 100,000 keys"]
fn oversized_prefix_delete_removes_nothing() {
    let delete_prefix = |prefix: &str| Op::DeletePrefix { prefix: prefix.into() };

    let mut state = State::default();
    let count = PREFIX_KEYS_MAX as u64;
    for index in 1..=count + 1 {
        apply(&mut state, index, put(&format!("many/{index}"), b""));
    }
    let too_large = Reply::PrefixTooLarge { keys_max: count };
    assert_eq!(apply(&mut state, count + 2, delete_prefix("many/")), too_large);
    assert_eq!(state.keys.len(), PREFIX_KEYS_MAX + 1);
    apply(&mut state, count + 3, Op::delete("many/1"));
    assert_eq!(
        apply(&mut state, count + 4, delete_prefix("many/")),
        Reply::PrefixDeleted { keys: count }
    );
    assert_eq!((state.keys.len(), state.hash, state.data_bytes), (0, 0, 0));
}

/// If repeated puts were all counted, a series of transactions could exceed the data quota.
#[test]
fn growth_estimate_counts_only_last_put_of_key() {
    let state = state_after([put("large", &[0; 1000])]);
    let growth = |then| state.growth_bytes(&txn_of(then));
    let (smaller, new) = (growth(vec![txn_put("large", "v")]), growth(vec![txn_put("new", "v")]));
    assert!(smaller < -900 && new > 0, "{smaller} and {new}");
    let several = vec![
        txn_put("large", "1"),
        txn_put("large", "2"),
        txn_put("new", "v"),
        txn_put("large", "v"),
    ];
    assert_eq!(growth(several), smaller + new);
}

#[test]
fn deletes_do_not_count_as_value_writes() {
    let state = state_after([put("k", b"1")]);
    let absent = || vec![condition("k", Predicate::Precondition(Precondition::Absent))];
    let delete = || vec![txn_delete("k"), txn_get("k")];
    for (op, expected) in [
        (put("k", b""), true),
        (age("n", 1), true),
        (Op::delete("k"), false),
        (txn(vec![], delete(), vec![txn_add("k", 1)]), false),
        (txn(absent(), delete(), vec![txn_add("k", 1)]), true),
        (txn_of([txn_put("k", "")]), true),
    ] {
        assert_eq!(state.writes_value(&op), expected, "{op:?}");
    }
}

#[test]
fn failed_operation_rolls_back_transaction() {
    let cases = [
        ("9223372036854775807", 1, TxnError::Overflow),
        ("-9223372036854775808", -1, TxnError::Overflow),
        ("1.5", 1, TxnError::NotAnInteger),
        ("", 1, TxnError::NotAnInteger),
        (" 1", 1, TxnError::NotAnInteger),
        ("9223372036854775808", 1, TxnError::NotAnInteger),
        ("000000000000000000001", 1, TxnError::NotAnInteger),
    ];
    for (number, by, reason) in cases {
        let mut state = state_after([put("n", number.as_bytes()), put("b", b"x")]);
        let before = state.clone();
        let then = vec![txn_put("a", "1"), txn_delete("b"), txn_add("n", by), txn_put("z", "1")];
        let rejected = txn_failed(2, reason);
        assert_eq!(apply(&mut state, 3, txn_of(then)), rejected, "{number:?}");
        assert_eq!((state.hash, state.data_bytes), (before.hash, before.data_bytes));
        assert!(state.keys.iter().eq(before.keys.iter()));
        assert_eq!(state.revision(), before.revision());
    }
    for (number, by, sum) in [("-5", 5, 0), ("9223372036854775806", 1, i64::MAX), ("+07", 1, 8)] {
        let mut state = state_after([put("n", number.as_bytes())]);
        let expected = TxnReply { succeeded: true, results: vec![TxnResult::Added(sum)] };
        let reply = apply(&mut state, 2, txn_of([txn_add("n", by)]));
        assert_eq!(reply, Reply::Txn(Box::new(expected)));
    }
}

#[test]
fn limits_transaction_read_size() {
    let big = vec![b'x'; 1 << 20];
    let mut state = state_after([put("k", &big)]);
    let reads = |count| txn(vec![], vec![txn_get("k"); count], vec![]);
    assert_matches!(apply(&mut state, 2, reads(4)), Reply::Txn(_));
    let reason = TxnError::ResultTooLarge { bytes_max: 4 << 20 };
    let rejected = txn_failed(4, reason);
    assert_eq!(apply(&mut state, 3, reads(5)), rejected);
    // A response that is cached for retries has a separate limit.
    let reason = TxnError::ResultTooLarge { bytes_max: 16 << 10 };
    let cached = apply_when(&mut state, 0, idempotent(&reads(1), "key", 1000)).reply;
    assert_eq!(cached, txn_failed(0, reason));
}

#[test]
fn keys_expire_by_command_timestamp() {
    let mut state = State::default();

    for (key, ttl_ms) in [("b", 100), ("a", 100), ("c", 300), ("d", 100), ("e", 100)] {
        apply_when(&mut state, 1000, plain(&put_with_ttl(key, ttl_ms)));
    }
    // A put without a TTL clears the TTL, an add preserves it, and a put with a TTL replaces it.
    apply_when(&mut state, 1000, plain(&put("d", b"for good")));
    apply_when(&mut state, 1000, plain(&put_with_ttl("e", 400)));
    assert_eq!(
        expire(&mut state, 1100, 10),
        Reply::Expired { keys: 0 },
        "keys must not expire early"
    );
    assert_eq!(expire(&mut state, 1101, 1), Reply::Expired { keys: 1 });
    assert_eq!(state.keys.iter().map(|it| it.key()).collect::<Vec<_>>(), [b"b", b"c", b"d", b"e"]);
    assert_eq!(expire(&mut state, 1101, 10), Reply::Expired { keys: 1 });
    // A leader with a lagging clock expires nothing and does not move the cluster clock backwards.
    assert_eq!(expire(&mut state, 50, 10), Reply::Expired { keys: 0 });
    assert_eq!(state.clock_ms, 1101);
    assert_eq!(expire(&mut state, 9999, 10), Reply::Expired { keys: 2 });
    assert_eq!(state.keys.iter().map(|it| it.key()).collect::<Vec<_>>(), [b"d"]);
    assert_eq!(state.index_trees.expiries().count(), 0);

    apply_when(&mut state, 10_000, plain(&put_with_ttl("n", 100)));
    apply_when(&mut state, 10_000, plain(&Op::delete("n")));
    let counter = TxnOp::Put {
        key: "n".into(),
        value: "1".into(),
        content_type: String::new(),
        ttl_ms: NonZeroU64::new(50),
        session: None,
    };
    apply_when(&mut state, 10_000, plain(&txn_of([counter, txn_add("n", 1)])));
    assert_eq!(state.get("n").unwrap().expiry(), NonZeroU64::new(10_051));
    assert_eq!(state.index_trees.expiries().count(), 1);
}

/// The state machine never evicts early. The leader is responsible for limiting the number of
/// cached responses.
#[test]
fn responses_stay_cached_for_full_window() {
    let mut state = State::default();

    // All timestamps fall within the one-second window of the first write.
    for number in 1..=2000 {
        assert!(!append_once(&mut state, 1000 + number / 3, &format!("key-{number}")).replayed);
    }
    for number in 1..=2000 {
        let retried = append_once(&mut state, 1999, &format!("key-{number}"));
        assert_eq!((retried.replayed, retried.revision), (true, number));
    }
    assert_eq!((state.ages.get("n").unwrap().len(), state.cached_responses.len()), (2000, 2000));
    let bytes = state.cached_responses.memory_bytes();
    assert!((2000 * 100..2000 * 120).contains(&bytes), "{bytes}");
    expire(&mut state, 20_000, 1);
    expire(&mut state, 20_000, 1);
    assert_eq!((state.cached_responses.len(), state.cached_responses.memory_bytes()), (0, 0));
}

#[test]
fn cached_responses_expire_in_insertion_order() {
    let mut state = State::default();
    let cached_keys = |state: &State| {
        state.cached_responses.iter().map(|entry| entry.key().to_owned()).collect::<Vec<_>>()
    };
    for (index, key) in (1..).zip(["c", "a", "d", "b"]) {
        append_once(&mut state, 1000 + index, key);
    }
    append_once(&mut state, 2001, "e");
    assert_eq!(cached_keys(&state), ["a", "b", "d", "e"]);
    append_once(&mut state, 2003, "f");
    assert_eq!(cached_keys(&state), ["b", "e", "f"]);
    expire(&mut state, 5000, 1);
    assert_eq!(cached_keys(&state), [""; 0]);
    apply_next(&mut state, Op::age_delete("n"));
    assert_eq!(state.hash, 0, "the state should be empty");
}

/// Writes that change nothing share a revision, and their keys are in no particular order.
#[test]
fn cached_responses_of_one_revision_expire_in_insertion_order() {
    let mut state = State::default();
    let delete = Op::delete("k");
    for index in 1..=100 {
        let command = idempotent(&delete, &(999 - index).to_string(), 1000);
        apply_when(&mut state, 100 * index, command);
    }
    assert_eq!((state.revision(), state.cached_responses.len()), (0, 10));
}

#[test]
fn oversized_idempotency_table_shrinks_gradually() {
    let mut state = State::default();
    for index in 1..=200 {
        append_once(&mut state, 1000, &format!("key-{index}"));
    }
    append_once(&mut state, 2000, "small");
    assert_eq!(state.cached_responses.len(), 201 - 64);
    for index in 0..3 {
        append_once(&mut state, 2000, &format!("small-{index}"));
    }
    assert_eq!(state.cached_responses.len(), 4);
}

/// Checks the events that watchers receive for each operation, in order. An operation that changes
/// no key produces no event.
#[test]
fn records_each_key_change_once() {
    let mut state = State::default();
    let mut changes_of = |clock_ms: u64, command: Command| {
        let revision = state.revision() + 1;
        let events = try_apply(&mut state, &command.with_clock(clock_ms)).unwrap();
        let descriptions = (1..).zip(events).map(|(position, event)| {
            assert_eq!(event.id, EventId::within_revision(revision, position));
            let description = match event.change {
                Change::Put(record) => {
                    assert_eq!(record.revision, revision);
                    format!(
                        "{}{}",
                        String::from_utf8_lossy(record.inline_value().unwrap()),
                        if event.previous.is_none() { " new" } else { "" }
                    )
                }
                other => format!("{other:?}"),
            };
            format!("{}: {description}", event.key)
        });
        descriptions.collect::<Vec<String>>()
    };
    let put_if = |precondition| put_with("k", Expiry::Never, vec![precondition]);
    let repeated = txn_of([
        txn_put("a", "t"),
        txn_put("a", "t"),
        txn_delete("a"),
        txn_delete("a"),
        txn_add("c", 1),
        txn_add("c", 1),
    ]);
    // The last operation is rejected, so the entire transaction is rolled back.
    let failing = txn_of([txn_put("a", "t"), txn_delete("c"), txn_add("k", 1)]);
    let delete_prefix = Op::DeletePrefix { prefix: "c".into() };
    for (clock_ms, op, expected) in [
        (1, put("k", b"1"), &["k: 1 new"][..]),
        (1, put("k", b"2"), &["k: 2"]),
        (1, put_if(Precondition::Absent), &[]),
        (1, put_if(Precondition::Exists), &["k: v"]),
        (1, age("n", 3), &[]),
        (1, Op::delete("gone"), &[]),
        (1, repeated, &["a: t new", "a: t", "a: Deleted", "c: 1 new", "c: 2"]),
        (1, failing, &[]),
        (1, put_with_ttl("e2", 20), &["e2: v new"]),
        (1, put_with_ttl("e1", 10), &["e1: v new"]),
        // Keys are removed in order of expiry time.
        (100, Op::Expire { keys_max: 9 }, &["e1: Expired", "e2: Expired"]),
        (100, put("c/1", b"1"), &["c/1: 1 new"]),
        (100, delete_prefix.clone(), &["c: Deleted", "c/1: Deleted"]),
        (100, delete_prefix, &[]),
        (100, Op::delete("k"), &["k: Deleted"]),
    ] {
        assert_eq!(changes_of(clock_ms, plain(&op)), expected, "{op:?}");
    }
    // A retried write gets the cached response and is not applied again.
    let write = idempotent(&put("o", b"1"), "key", 1000);
    assert_eq!(changes_of(100, write.clone()), ["o: 1 new"]);
    assert!(changes_of(100, write).is_empty());
}

#[test]
fn tracks_next_expiry_time() {
    let mut state = State::default();
    assert_eq!(state.next_expiry_ms(), u64::MAX);
    apply_when(&mut state, 1000, plain(&put_with_ttl("later", 500)));
    apply_when(&mut state, 1000, plain(&put_with_ttl("sooner", 200)));
    // Includes the extra millisecond that prevents early expiry.
    assert_eq!(state.next_expiry_ms(), 1201);
    expire(&mut state, 1201, 10);
    assert_eq!(state.next_expiry_ms(), 1501);
    apply_when(&mut state, 1300, plain(&Op::delete("later")));
    assert_eq!(state.next_expiry_ms(), u64::MAX);
    // The response is cached for one second.
    apply_when(&mut state, 2000, idempotent(&put_with("k", Expiry::Never, vec![]), "key", 1000));
    assert_eq!(state.next_expiry_ms(), 3000 + RESPONSE_EXPIRY_GRACE_MS);
    expire(&mut state, 3000 + RESPONSE_EXPIRY_GRACE_MS, 10);
    assert_eq!(state.next_expiry_ms(), u64::MAX);
}

#[test]
fn expiry_backlog_does_not_delay_later_key() {
    let mut state = state_after(
        (0..100)
            .map(|number| put_with_ttl(&number.to_string(), 1))
            .chain([put_with_ttl("later", 500)]),
    );
    expire(&mut state, 2000, 10);
    assert!(state.keys.len() == 91 && state.get("later").is_none() && state.get("0").is_none());
}

#[test]
fn commands_cannot_exceed_quota() {
    let state =
        state_after([put("n", b"9"), put("old", b"0123456789"), Op::open_session(None, 1000)]);

    for (op, fits) in [
        (put("old", b"01234567890"), false),
        (age("n", 1), false),
        (acquire("l", 3, 1), false),
        (Op::Add { key: "n".into(), by: 1, only_if: vec![] }, false),
        (
            txn_of([txn_put("old", ""), txn_put("new", "longer than the space that was freed")]),
            false,
        ),
        (txn_of([txn_put("new", "x"), txn_delete("old")]), true),
        (put("old", b"9876543210"), true),
        (Op::delete("n"), true),
    ] {
        // The second quota was lowered below the size of the data.
        for quota in [state.data_bytes, 1] {
            let mut after = state.clone();
            let reply =
                apply_when(&mut after, 0, idempotent(&op, "key", 1000).with_quota(quota)).reply;
            assert_eq!(reply != Reply::Rejected(Rejection::QuotaExceeded(quota)), fits, "{op:?}");
            assert_eq!(after.hash != state.hash, fits, "a rejection is not cached: {op:?}");
            assert!(after.data_bytes <= state.data_bytes);
        }
    }
}
