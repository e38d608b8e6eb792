use std::time::Duration;

use bytes::Bytes;

use super::*;
use crate::command::Command;
use crate::command::op::{Condition, Expiry, Predicate, Txn, TxnOp};
use crate::command::reply::{TxnError, TxnReply, TxnResult};
use crate::state::event::{Change, EventId};
use crate::state::tests::{age, apply, apply_at, put, state_after, try_apply, txn_put};

fn plain_command(op: &Op) -> Command {
    Command::encode(op).unwrap()
}

fn idempotent_command(op: &Op, key: &str) -> Command {
    Command::encode_idempotent(
        &Default::default(),
        op,
        &key.parse().unwrap(),
        Duration::from_secs(1),
    )
    .unwrap()
}

fn put_if(only_if: Vec<Precondition>) -> Op {
    Op::Put {
        key: "k".into(),
        value: Bytes::from_static(b"new"),
        content_type: String::new(),
        expiry: Expiry::Never,
        only_if,
    }
}

fn put_with_ttl(key: &str, ttl_ms: u64) -> Op {
    Op::Put {
        key: key.into(),
        value: Bytes::from_static(b"v"),
        content_type: String::new(),
        expiry: Expiry::new(None, NonZeroU64::new(ttl_ms)),
        only_if: vec![],
    }
}

#[test]
fn failed_precondition_changes_nothing() {
    let satisfied = [
        vec![],
        vec![Precondition::Exists],
        vec![Precondition::Revisions(vec![1, 2])],
        vec![Precondition::Exists, Precondition::NotRevisions(vec![1])],
    ];
    let unsatisfied = [
        vec![Precondition::Absent],
        vec![Precondition::Revisions(vec![1])],
        vec![Precondition::Exists, Precondition::Revisions(vec![])],
        vec![Precondition::NotRevisions(vec![2])],
    ];
    for only_if in satisfied {
        let mut state = state_after([put("k", b"1"), put("k", b"2")]);
        assert_eq!(
            apply(&mut state, 3, put_if(only_if.clone())),
            Reply::Written { created: false }
        );
        let delete = Op::Delete {
            key: "k".into(),
            only_if: vec![Precondition::Revisions(vec![3])],
        };
        assert_eq!(
            apply(&mut state, 4, delete),
            Reply::Deleted { existed: true },
            "{only_if:?}"
        );
    }
    for only_if in unsatisfied {
        let mut state = state_after([put("k", b"1"), put("k", b"2")]);
        let before = (state.hash, state.data_bytes);
        let failed = Reply::PreconditionFailed { current: Some(2) };
        assert_eq!(
            apply(&mut state, 3, put_if(only_if.clone())),
            failed,
            "{only_if:?}"
        );
        assert_eq!(
            apply(
                &mut state,
                4,
                Op::Delete {
                    key: "k".into(),
                    only_if
                }
            ),
            failed
        );
        assert_eq!((state.hash, state.data_bytes), before);
    }
    let mut state = State::default();
    let failed = Reply::PreconditionFailed { current: None };
    assert_eq!(
        apply(&mut state, 1, put_if(vec![Precondition::Exists])),
        failed
    );
    assert_eq!(
        apply(&mut state, 2, put_if(vec![Precondition::Absent])),
        Reply::Written { created: true }
    );
}

#[test]
fn prefix_delete_is_atomic() {
    let mut state = state_after(["a", "a/1", "a/2", "a0", "b"].map(|key| put(key, b"v")));
    let delete_prefix = |prefix: &str| Op::DeletePrefix {
        prefix: prefix.into(),
    };
    assert_eq!(
        apply(&mut state, 6, delete_prefix("a/")),
        Reply::PrefixDeleted { keys: 2 }
    );
    assert_eq!(
        apply(&mut state, 7, delete_prefix("a/")),
        Reply::PrefixDeleted { keys: 0 }
    );
    assert_eq!(state.keys.keys().collect::<Vec<_>>(), ["a", "a0", "b"]);

    let mut state = State::default();
    let count = PREFIX_KEYS_MAX as u64;
    for index in 1..=count + 1 {
        apply(&mut state, index, put(&format!("many/{index}"), b""));
    }
    let too_large = Reply::PrefixTooLarge { keys_max: count };
    assert_eq!(
        apply(&mut state, count + 2, delete_prefix("many/")),
        too_large
    );
    assert_eq!(state.keys.len(), PREFIX_KEYS_MAX + 1);
    apply(&mut state, count + 3, Op::delete("many/1"));
    assert_eq!(
        apply(&mut state, count + 4, delete_prefix("many/")),
        Reply::PrefixDeleted { keys: count }
    );
    assert_eq!((state.keys.len(), state.hash, state.data_bytes), (0, 0, 0));
}

fn txn(conditions: Vec<Condition>, then: Vec<TxnOp>, or_else: Vec<TxnOp>) -> Op {
    Op::Txn(Txn {
        conditions,
        then,
        or_else,
    })
}

fn add(key: &str, by: i64) -> TxnOp {
    TxnOp::Add {
        key: key.into(),
        by,
    }
}

fn get(key: &str) -> TxnOp {
    TxnOp::Get { key: key.into() }
}

/// If repeated puts were all counted, a series of transactions could exceed the data quota.
#[test]
fn growth_estimate_counts_only_last_put_of_key() {
    let state = state_after([put("large", &[0; 1000])]);
    let growth = |then| state.growth_bytes(&txn(vec![], then, vec![]));
    let (smaller, new) = (
        growth(vec![txn_put("large", "v")]),
        growth(vec![txn_put("new", "v")]),
    );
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
    let absent = || {
        vec![Condition {
            key: "k".into(),
            predicate: Predicate::Precondition(Precondition::Absent),
        }]
    };
    let delete = || vec![TxnOp::Delete { key: "k".into() }, get("k")];
    for (op, expected) in [
        (put("k", b""), true),
        (age("n", 1), true),
        (Op::delete("k"), false),
        (txn(vec![], delete(), vec![add("k", 1)]), false),
        (txn(absent(), delete(), vec![add("k", 1)]), true),
        (txn(vec![], vec![txn_put("k", "")], vec![]), true),
    ] {
        assert_eq!(state.writes_value(&op), expected, "{op:?}");
    }
}

#[test]
fn later_operations_see_earlier_ones() {
    let mut state = state_after([put("a", b"1"), put("gone", b"x")]);
    let value = Condition {
        key: "a".into(),
        predicate: Predicate::Value("1".into()),
    };
    let absent = Condition {
        key: "n".into(),
        predicate: Predicate::Precondition(Precondition::Absent),
    };
    let then = vec![
        TxnOp::Delete { key: "gone".into() },
        get("gone"),
        txn_put("gone", "back"),
        add("n", 5),
        add("n", -7),
        get("n"),
    ];
    let Reply::Txn(reply) = apply(&mut state, 3, txn(vec![value, absent], then, vec![])) else {
        panic!()
    };
    let TxnReply { succeeded, results } = *reply;
    assert!(succeeded);
    let (read, rest) = results.split_last().unwrap();
    let expected = [
        TxnResult::Deleted { existed: true },
        TxnResult::Get(None),
        TxnResult::Put { created: true },
        TxnResult::Added(5),
        TxnResult::Added(-2),
    ];
    assert_eq!(rest, expected);
    let TxnResult::Get(Some(read)) = read else {
        panic!("{read:?}")
    };
    assert_eq!(
        (&*read.value, read.revision, read.created_revision),
        (&b"-2"[..], 3, 3)
    );
    assert_eq!(
        state.get("gone").unwrap().created_revision,
        3,
        "the key should have been recreated"
    );

    // The condition on `n` no longer holds.
    let absent = Condition {
        key: "n".into(),
        predicate: Predicate::Precondition(Precondition::Absent),
    };
    let reply = apply(
        &mut state,
        4,
        txn(vec![absent], vec![txn_put("n", "x")], vec![add("n", 1)]),
    );
    let expected = TxnReply {
        succeeded: false,
        results: vec![TxnResult::Added(-1)],
    };
    assert_eq!(reply, Reply::Txn(Box::new(expected)));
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
        let then = vec![
            txn_put("a", "1"),
            TxnOp::Delete { key: "b".into() },
            add("n", by),
            txn_put("z", "1"),
        ];
        let rejected = Reply::TxnFailed {
            succeeded: true,
            operation: 2,
            reason,
        };
        assert_eq!(
            apply(&mut state, 3, txn(vec![], then, vec![])),
            rejected,
            "{number:?}"
        );
        assert_eq!(
            (state.hash, state.data_bytes),
            (before.hash, before.data_bytes)
        );
        assert!(state.keys.iter().eq(before.keys.iter()));
        assert_eq!(state.revision(), before.revision());
    }
    for (number, by, sum) in [
        ("-5", 5, 0),
        ("9223372036854775806", 1, i64::MAX),
        ("+07", 1, 8),
    ] {
        let mut state = state_after([put("n", number.as_bytes())]);
        let expected = TxnReply {
            succeeded: true,
            results: vec![TxnResult::Added(sum)],
        };
        let reply = apply(&mut state, 2, txn(vec![], vec![add("n", by)], vec![]));
        assert_eq!(reply, Reply::Txn(Box::new(expected)));
    }
}

#[test]
fn limits_transaction_read_size() {
    let big = vec![b'x'; 1 << 20];
    let mut state = state_after([put("k", &big)]);
    let reads = |count| txn(vec![], vec![get("k"); count], vec![]);
    assert!(matches!(apply(&mut state, 2, reads(4)), Reply::Txn(_)));
    let reason = TxnError::ResultTooLarge { bytes_max: 4 << 20 };
    let rejected = Reply::TxnFailed {
        succeeded: true,
        operation: 4,
        reason,
    };
    assert_eq!(apply(&mut state, 3, reads(5)), rejected);
    // A response that is cached for retries has a separate limit.
    let reason = TxnError::ResultTooLarge {
        bytes_max: 16 << 10,
    };
    let cached = apply_at(&mut state, 4, 0, idempotent_command(&reads(1), "key")).reply;
    assert_eq!(
        cached,
        Reply::TxnFailed {
            succeeded: true,
            operation: 0,
            reason
        }
    );
}

#[test]
fn keys_expire_by_command_timestamp() {
    let mut state = State::default();
    let expire = |state: &mut State, index, clock_ms, keys_max| {
        apply_at(
            state,
            index,
            clock_ms,
            plain_command(&Op::Expire { keys_max }),
        )
        .reply
    };
    for (index, (key, ttl_ms)) in
        (1..).zip([("b", 100), ("a", 100), ("c", 300), ("d", 100), ("e", 100)])
    {
        apply_at(
            &mut state,
            index,
            1000,
            plain_command(&put_with_ttl(key, ttl_ms)),
        );
    }
    // A put without a TTL clears the TTL, an add preserves it, and a put with a TTL replaces it.
    apply_at(&mut state, 6, 1000, plain_command(&put("d", b"for good")));
    apply_at(&mut state, 7, 1000, plain_command(&put_with_ttl("e", 400)));
    assert_eq!(
        expire(&mut state, 8, 1100, 10),
        Reply::Expired { keys: 0 },
        "keys must not expire early"
    );
    assert_eq!(expire(&mut state, 9, 1101, 1), Reply::Expired { keys: 1 });
    assert_eq!(state.keys.keys().collect::<Vec<_>>(), ["b", "c", "d", "e"]);
    assert_eq!(expire(&mut state, 10, 1101, 10), Reply::Expired { keys: 1 });
    // A leader with a lagging clock expires nothing and does not move the cluster clock backwards.
    assert_eq!(expire(&mut state, 11, 50, 10), Reply::Expired { keys: 0 });
    assert_eq!(state.clock_ms, 1101);
    assert_eq!(expire(&mut state, 12, 9999, 10), Reply::Expired { keys: 2 });
    assert_eq!(state.keys.keys().collect::<Vec<_>>(), ["d"]);
    assert!(state.expiries.is_empty());

    apply_at(
        &mut state,
        13,
        10_000,
        plain_command(&put_with_ttl("n", 100)),
    );
    apply_at(&mut state, 14, 10_000, plain_command(&Op::delete("n")));
    let counter = TxnOp::Put {
        key: "n".into(),
        value: "1".into(),
        content_type: String::new(),
        ttl_ms: NonZeroU64::new(50),
        session: None,
    };
    apply_at(
        &mut state,
        15,
        10_000,
        plain_command(&txn(vec![], vec![counter, add("n", 1)], vec![])),
    );
    assert_eq!(
        state.get("n").unwrap().expires_at_ms,
        NonZeroU64::new(10_051)
    );
    assert_eq!(state.expiries.len(), 1);
}

#[test]
fn idempotent_write_is_applied_once() {
    let mut state = State::default();
    let (first, other) = (age("n", 1), age("n", 2));
    let applied = apply_at(&mut state, 1, 1000, idempotent_command(&first, "key"));
    let original = CommittedWrite {
        revision: 1,
        reply: Reply::Written { created: true },
        replayed: false,
    };
    assert_eq!(applied, original);
    // A retry returns the original response, even though the revision and `created` would now
    // differ.
    let retried = apply_at(&mut state, 2, 1500, idempotent_command(&first, "key"));
    assert_eq!(
        retried,
        CommittedWrite {
            replayed: true,
            ..original
        }
    );
    assert_eq!(
        apply_at(&mut state, 3, 1500, idempotent_command(&other, "key")).reply,
        Reply::KeyReused
    );
    assert_eq!(state.ages.get("n").unwrap().iter().collect::<Vec<_>>(), [1]);
    // A cached rejection is replayed, even though the write would now succeed.
    let put_if_exists = put_if(vec![Precondition::Exists]);
    let rejected = Reply::PreconditionFailed { current: None };
    assert_eq!(
        apply_at(
            &mut state,
            4,
            1500,
            idempotent_command(&put_if_exists, "refused")
        )
        .reply,
        rejected
    );
    apply(&mut state, 5, put("k", b""));
    assert_eq!(
        apply_at(
            &mut state,
            6,
            1500,
            idempotent_command(&put_if_exists, "refused")
        )
        .reply,
        rejected
    );
    // The idempotency window has elapsed.
    assert!(!apply_at(&mut state, 7, 2500, idempotent_command(&first, "key")).replayed);
    assert_eq!(state.ages.get("n").unwrap().len(), 2);
}

/// The state machine never evicts early. The leader is responsible for limiting the number of
/// cached responses.
#[test]
fn responses_stay_cached_for_full_window() {
    let mut state = State::default();
    let write = |number: u64| idempotent_command(&age("n", 1), &format!("key-{number}"));
    // All timestamps fall within the one-second window of the first write.
    for number in 1..=2000 {
        assert!(!apply_at(&mut state, number, 1000 + number / 3, write(number)).replayed);
    }
    for number in 1..=2000 {
        let retried = apply_at(&mut state, 2000 + number, 1999, write(number));
        assert_eq!((retried.replayed, retried.revision), (true, number));
    }
    assert_eq!(
        (
            state.ages.get("n").unwrap().len(),
            state.cached_responses.len()
        ),
        (2000, 2000)
    );
    let bytes = state.cached_responses.memory_bytes();
    assert!((2000 * 100..2000 * 120).contains(&bytes), "{bytes}");
    apply_at(
        &mut state,
        4001,
        20_000,
        plain_command(&Op::Expire { keys_max: 1 }),
    );
    apply_at(
        &mut state,
        4002,
        20_000,
        plain_command(&Op::Expire { keys_max: 1 }),
    );
    assert_eq!(
        (
            state.cached_responses.len(),
            state.cached_responses.memory_bytes()
        ),
        (0, 0)
    );
}

#[test]
fn cached_responses_expire_in_insertion_order() {
    let mut state = State::default();
    let cached_keys = |state: &State| {
        state
            .cached_responses
            .iter()
            .map(|entry| entry.key().to_owned())
            .collect::<Vec<_>>()
    };
    for (index, key) in (1..).zip(["c", "a", "d", "b"]) {
        apply_at(
            &mut state,
            index,
            1000 + index,
            idempotent_command(&age("n", 1), key),
        );
    }
    apply_at(&mut state, 5, 2001, idempotent_command(&age("n", 1), "e"));
    assert_eq!(cached_keys(&state), ["a", "b", "d", "e"]);
    apply_at(&mut state, 6, 2003, idempotent_command(&age("n", 1), "f"));
    assert_eq!(cached_keys(&state), ["b", "e", "f"]);
    apply_at(
        &mut state,
        7,
        5000,
        plain_command(&Op::Expire { keys_max: 1 }),
    );
    assert_eq!(cached_keys(&state), [""; 0]);
    for (index, delete) in (8..).zip([Op::age_delete("n")]) {
        apply(&mut state, index, delete);
    }
    assert_eq!(state.hash, 0, "the state should be empty");
}

/// Writes that change nothing share a revision, and their keys are in no particular order.
#[test]
fn cached_responses_of_one_revision_expire_in_insertion_order() {
    let mut state = State::default();
    let delete = Op::delete("k");
    for index in 1..=100 {
        let command = idempotent_command(&delete, &(999 - index).to_string());
        apply_at(&mut state, index, 100 * index, command);
    }
    assert_eq!((state.revision(), state.cached_responses.len()), (0, 10));
}

#[test]
fn oversized_idempotency_table_shrinks_gradually() {
    let mut state = State::default();
    for index in 1..=200 {
        apply_at(
            &mut state,
            index,
            1000,
            idempotent_command(&age("n", 1), &format!("key-{index}")),
        );
    }
    apply_at(
        &mut state,
        201,
        2000,
        idempotent_command(&age("n", 1), "small"),
    );
    assert_eq!(state.cached_responses.len(), 201 - 64);
    for index in 202..205 {
        apply_at(
            &mut state,
            index,
            2000,
            idempotent_command(&age("n", 1), &format!("small-{index}")),
        );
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
    let none: [&str; 0] = [];
    let txn_command = |then: Vec<TxnOp>| plain_command(&txn(vec![], then, vec![]));
    let delete = |key: &str| TxnOp::Delete { key: key.into() };

    assert_eq!(changes_of(1, plain_command(&put("k", b"1"))), ["k: 1 new"]);
    assert_eq!(changes_of(1, plain_command(&put("k", b"2"))), ["k: 2"]);
    assert_eq!(
        changes_of(1, plain_command(&put_if(vec![Precondition::Absent]))),
        none
    );
    assert_eq!(
        changes_of(1, plain_command(&put_if(vec![Precondition::Exists]))),
        ["k: new"]
    );
    assert_eq!(changes_of(1, plain_command(&age("n", 3))), none);
    assert_eq!(changes_of(1, plain_command(&Op::delete("gone"))), none);
    let ops = vec![
        txn_put("a", "t"),
        txn_put("a", "t"),
        delete("a"),
        delete("a"),
        add("c", 1),
        add("c", 1),
    ];
    assert_eq!(
        changes_of(1, txn_command(ops)),
        ["a: t new", "a: t", "a: Deleted", "c: 1 new", "c: 2"]
    );
    // The last operation is rejected, so the entire transaction is rolled back.
    assert_eq!(
        changes_of(
            1,
            txn_command(vec![txn_put("a", "t"), delete("c"), add("k", 1)])
        ),
        none
    );
    // A retried write gets the cached response and is not applied again.
    assert_eq!(
        changes_of(1, idempotent_command(&put("o", b"1"), "key")),
        ["o: 1 new"]
    );
    assert_eq!(
        changes_of(1, idempotent_command(&put("o", b"1"), "key")),
        none
    );
    assert_eq!(
        changes_of(1, plain_command(&put_with_ttl("e2", 20))),
        ["e2: v new"]
    );
    assert_eq!(
        changes_of(1, plain_command(&put_with_ttl("e1", 10))),
        ["e1: v new"]
    );
    // Keys are removed in order of expiry time.
    assert_eq!(
        changes_of(100, plain_command(&Op::Expire { keys_max: 9 })),
        ["e1: Expired", "e2: Expired"]
    );
    let prefix = |prefix: &str| Op::DeletePrefix {
        prefix: prefix.into(),
    };
    assert_eq!(
        changes_of(100, plain_command(&put("c/1", b"1"))),
        ["c/1: 1 new"]
    );
    assert_eq!(
        changes_of(100, plain_command(&prefix("c"))),
        ["c: Deleted", "c/1: Deleted"]
    );
    assert_eq!(changes_of(100, plain_command(&prefix("c"))), none);
    assert_eq!(
        changes_of(100, plain_command(&Op::delete("k"))),
        ["k: Deleted"]
    );
}

#[test]
fn tracks_next_expiry_time() {
    let mut state = State::default();
    assert_eq!(state.next_expiry_ms(), u64::MAX);
    apply_at(
        &mut state,
        1,
        1000,
        plain_command(&put_with_ttl("later", 500)),
    );
    apply_at(
        &mut state,
        2,
        1000,
        plain_command(&put_with_ttl("sooner", 200)),
    );
    // Includes the extra millisecond that prevents early expiry.
    assert_eq!(state.next_expiry_ms(), 1201);
    apply_at(
        &mut state,
        3,
        1201,
        plain_command(&Op::Expire { keys_max: 10 }),
    );
    assert_eq!(state.next_expiry_ms(), 1501);
    apply_at(&mut state, 4, 1300, plain_command(&Op::delete("later")));
    assert_eq!(state.next_expiry_ms(), u64::MAX);
    // The response is cached for one second.
    apply_at(
        &mut state,
        5,
        2000,
        idempotent_command(&put_if(vec![]), "key"),
    );
    assert_eq!(state.next_expiry_ms(), 3000 + RESPONSE_EXPIRY_GRACE_MS);
    apply_at(
        &mut state,
        6,
        3000 + RESPONSE_EXPIRY_GRACE_MS,
        plain_command(&Op::Expire { keys_max: 10 }),
    );
    assert_eq!(state.next_expiry_ms(), u64::MAX);
}

#[test]
fn expiry_backlog_does_not_delay_later_key() {
    let mut state = state_after(
        (0..100)
            .map(|number| put_with_ttl(&number.to_string(), 1))
            .chain([put_with_ttl("later", 500)]),
    );
    apply_at(
        &mut state,
        102,
        2000,
        plain_command(&Op::Expire { keys_max: 10 }),
    );
    assert!(state.keys.len() == 91 && state.get("later").is_none() && state.get("0").is_none());
}

#[test]
fn commands_cannot_exceed_quota() {
    let state = state_after([
        put("n", b"9"),
        put("old", b"0123456789"),
        Op::open_session(None, 1000),
    ]);
    let txn = |then| {
        Op::Txn(Txn {
            then,
            ..Txn::default()
        })
    };
    let lock = Op::AcquireLock {
        lock: "l".into(),
        session: 3,
        permits: 1,
        value: Bytes::new(),
        wait: true,
    };
    for (op, fits) in [
        (put("old", b"01234567890"), false),
        (age("n", 1), false),
        (lock, false),
        (
            Op::Add {
                key: "n".into(),
                by: 1,
                only_if: vec![],
            },
            false,
        ),
        (
            txn(vec![
                txn_put("old", ""),
                txn_put("new", "longer than the space that was freed"),
            ]),
            false,
        ),
        (
            txn(vec![
                txn_put("new", "x"),
                TxnOp::Delete { key: "old".into() },
            ]),
            true,
        ),
        (put("old", b"9876543210"), true),
        (Op::delete("n"), true),
    ] {
        // The second quota was lowered below the size of the data.
        for quota in [state.data_bytes, 1] {
            let mut after = state.clone();
            let reply = apply_at(
                &mut after,
                4,
                0,
                idempotent_command(&op, "key").with_quota(quota),
            )
            .reply;
            assert_eq!(
                reply != Reply::Rejected(Rejection::QuotaExceeded(quota)),
                fits,
                "{op:?}"
            );
            assert_eq!(
                after.hash != state.hash,
                fits,
                "a rejection is not cached: {op:?}"
            );
            assert!(after.data_bytes <= state.data_bytes);
        }
    }
}
