use std::time::Duration;

use bytes::Bytes;

use super::*;
use crate::command::Command;
use crate::command::op::{Condition, Test, Txn, TxnOp};
use crate::command::reply::{Applied, TxnRefusal, TxnReply, TxnResult};
use crate::consensus::types::{Entry, LogId};
use crate::state::tests::{age, apply, apply_at, put, state_after};
use openraft::EntryPayload;

fn plain(op: &Op) -> Command {
    Command::encode(op).unwrap()
}

fn once(op: &Op, key: &str) -> Command {
    Command::encode_once(&Default::default(), op, &key.parse().unwrap(), Duration::from_secs(1)).unwrap()
}

fn put_if(only_if: Vec<Expect>) -> Op {
    Op::PutWith {
        key: "k".into(),
        value: Bytes::from_static(b"new"),
        content_type: String::new(),
        ttl_ms: None,
        only_if,
    }
}

fn put_for(key: &str, ttl_ms: u64) -> Op {
    Op::PutWith {
        key: key.into(),
        value: Bytes::from_static(b"v"),
        content_type: String::new(),
        ttl_ms: NonZeroU64::new(ttl_ms),
        only_if: vec![],
    }
}

#[test]
fn a_condition_that_fails_changes_nothing() {
    let holds = [
        vec![],
        vec![Expect::Exists],
        vec![Expect::Revisions(vec![1, 2])],
        vec![Expect::Exists, Expect::NotRevisions(vec![1])],
    ];
    let fails = [
        vec![Expect::Absent],
        vec![Expect::Revisions(vec![1])],
        vec![Expect::Exists, Expect::Revisions(vec![])],
        vec![Expect::NotRevisions(vec![2])],
    ];
    for only_if in holds {
        let mut state = state_after([put("k", b"1"), put("k", b"2")]);
        assert_eq!(apply(&mut state, 3, put_if(only_if.clone())), Reply::Written { created: false });
        let gone = Op::DeleteIf { key: "k".into(), only_if: vec![Expect::Revisions(vec![3])] };
        assert_eq!(apply(&mut state, 4, gone), Reply::Deleted { existed: true }, "{only_if:?}");
    }
    for only_if in fails {
        let mut state = state_after([put("k", b"1"), put("k", b"2")]);
        let before = (state.hash, state.data_bytes);
        let failed = Reply::PreconditionFailed { current: Some(2) };
        assert_eq!(apply(&mut state, 3, put_if(only_if.clone())), failed, "{only_if:?}");
        assert_eq!(apply(&mut state, 4, Op::DeleteIf { key: "k".into(), only_if }), failed);
        assert_eq!((state.hash, state.data_bytes), before);
    }
    let mut state = State::default();
    let failed = Reply::PreconditionFailed { current: None };
    assert_eq!(apply(&mut state, 1, put_if(vec![Expect::Exists])), failed);
    assert_eq!(apply(&mut state, 2, put_if(vec![Expect::Absent])), Reply::Written { created: true });
}

#[test]
fn a_prefix_goes_as_a_whole_or_not_at_all() {
    let mut state = state_after(["a", "a/1", "a/2", "a0", "b"].map(|key| put(key, b"v")));
    let gone = |prefix: &str| Op::DeletePrefix { prefix: prefix.into() };
    assert_eq!(apply(&mut state, 6, gone("a/")), Reply::PrefixDeleted { keys: 2 });
    assert_eq!(apply(&mut state, 7, gone("a/")), Reply::PrefixDeleted { keys: 0 });
    assert_eq!(state.keys.keys().collect::<Vec<_>>(), ["a", "a0", "b"]);

    let mut state = State::default();
    let count = PREFIX_KEYS_MAX as u64;
    for index in 1..=count + 1 {
        apply(&mut state, index, put(&format!("many/{index}"), b""));
    }
    let too_large = Reply::PrefixTooLarge { keys_max: count };
    assert_eq!(apply(&mut state, count + 2, gone("many/")), too_large);
    assert_eq!(state.keys.len(), PREFIX_KEYS_MAX + 1);
    apply(&mut state, count + 3, Op::Delete { key: "many/1".into() });
    assert_eq!(apply(&mut state, count + 4, gone("many/")), Reply::PrefixDeleted { keys: count });
    assert_eq!((state.keys.len(), state.hash, state.data_bytes), (0, 0, 0));
}

fn txn(conditions: Vec<Condition>, then: Vec<TxnOp>, or_else: Vec<TxnOp>) -> Op {
    Op::Txn(Txn { conditions, then, or_else })
}

fn add(key: &str, by: i64) -> TxnOp {
    TxnOp::Add { key: key.into(), by }
}

fn txn_put(key: &str, value: &'static str) -> TxnOp {
    TxnOp::Put {
        key: key.into(),
        value: value.into(),
        content_type: String::new(),
        ttl_ms: None,
        session: None,
    }
}

fn get(key: &str) -> TxnOp {
    TxnOp::Get { key: key.into() }
}

/// Else one transaction after the other could pass the data limit.
#[test]
fn of_several_puts_of_a_key_only_one_takes_the_place_of_what_is_there() {
    let state = state_after([put("large", &[0; 1000])]);
    let growth = |then| state.growth_bytes(&txn(vec![], then, vec![]));
    let (smaller, new) = (growth(vec![txn_put("large", "v")]), growth(vec![txn_put("new", "v")]));
    assert!(smaller < -900 && new > 0, "{smaller} and {new}");
    let several =
        vec![txn_put("large", "1"), txn_put("large", "2"), txn_put("new", "v"), txn_put("large", "v")];
    assert_eq!(growth(several), smaller + new);
}

#[test]
fn what_only_takes_away_puts_nothing() {
    let state = state_after([put("k", b"1")]);
    let absent = || vec![Condition { key: "k".into(), test: Test::Expect(Expect::Absent) }];
    let delete = || vec![TxnOp::Delete { key: "k".into() }, get("k")];
    for (op, puts) in [
        (put("k", b""), true),
        (age("n", 1), true),
        (Op::Delete { key: "k".into() }, false),
        (txn(vec![], delete(), vec![add("k", 1)]), false),
        (txn(absent(), delete(), vec![add("k", 1)]), true),
        (txn(vec![], vec![txn_put("k", "")], vec![]), true),
    ] {
        assert_eq!(state.puts(&op), puts, "{op:?}");
    }
}

#[test]
fn later_operations_see_earlier_ones() {
    let mut state = state_after([put("a", b"1"), put("gone", b"x")]);
    let value = Condition { key: "a".into(), test: Test::Value("1".into()) };
    let absent = Condition { key: "n".into(), test: Test::Expect(Expect::Absent) };
    let then = vec![
        TxnOp::Delete { key: "gone".into() },
        get("gone"),
        txn_put("gone", "back"),
        add("n", 5),
        add("n", -7),
        get("n"),
    ];
    let Reply::Txn(reply) = apply(&mut state, 3, txn(vec![value, absent], then, vec![])) else { panic!() };
    let TxnReply { succeeded, results } = *reply;
    assert!(succeeded);
    let (got, rest) = results.split_last().unwrap();
    let expected = [
        TxnResult::Deleted { existed: true },
        TxnResult::Got(None),
        TxnResult::Put { created: true },
        TxnResult::Added(5),
        TxnResult::Added(-2),
    ];
    assert_eq!(rest, expected);
    let TxnResult::Got(Some(got)) = got else { panic!("{got:?}") };
    assert_eq!((&*got.value, got.revision, got.created_revision), (&b"-2"[..], 3, 3));
    assert_eq!(state.keys.get("gone").unwrap().created_revision, 3, "it is another key now");

    // The condition on `n` does not hold any more.
    let absent = Condition { key: "n".into(), test: Test::Expect(Expect::Absent) };
    let reply = apply(&mut state, 4, txn(vec![absent], vec![txn_put("n", "x")], vec![add("n", 1)]));
    let expected = TxnReply { succeeded: false, results: vec![TxnResult::Added(-1)] };
    assert_eq!(reply, Reply::Txn(Box::new(expected)));
}

#[test]
fn one_operation_that_cannot_be_done_undoes_all() {
    let cases = [
        ("9223372036854775807", 1, TxnRefusal::Overflow),
        ("-9223372036854775808", -1, TxnRefusal::Overflow),
        ("1.5", 1, TxnRefusal::NotAnInteger),
        ("", 1, TxnRefusal::NotAnInteger),
        (" 1", 1, TxnRefusal::NotAnInteger),
        ("9223372036854775808", 1, TxnRefusal::NotAnInteger),
        ("000000000000000000001", 1, TxnRefusal::NotAnInteger),
    ];
    for (number, by, reason) in cases {
        let mut state = state_after([put("n", number.as_bytes()), put("b", b"x")]);
        let before = state.clone();
        let then =
            vec![txn_put("a", "1"), TxnOp::Delete { key: "b".into() }, add("n", by), txn_put("z", "1")];
        let refused = Reply::TxnRefused { succeeded: true, operation: 2, reason };
        assert_eq!(apply(&mut state, 3, txn(vec![], then, vec![])), refused, "{number:?}");
        assert_eq!((state.hash, state.data_bytes), (before.hash, before.data_bytes));
        assert!(state.keys.iter().eq(before.keys.iter()));
        assert_eq!(state.revision(), 3);
    }
    for (number, by, sum) in [("-5", 5, 0), ("9223372036854775806", 1, i64::MAX), ("+07", 1, 8)] {
        let mut state = state_after([put("n", number.as_bytes())]);
        let expected = TxnReply { succeeded: true, results: vec![TxnResult::Added(sum)] };
        let reply = apply(&mut state, 2, txn(vec![], vec![add("n", by)], vec![]));
        assert_eq!(reply, Reply::Txn(Box::new(expected)));
    }
}

#[test]
fn what_a_transaction_reads_is_bounded() {
    let big = vec![b'x'; 1 << 20];
    let mut state = state_after([put("k", &big)]);
    let reads = |count| txn(vec![], vec![get("k"); count], vec![]);
    assert!(matches!(apply(&mut state, 2, reads(4)), Reply::Txn(_)));
    let reason = TxnRefusal::ResultTooLarge { bytes_max: 4 << 20 };
    let refused = Reply::TxnRefused { succeeded: true, operation: 4, reason };
    assert_eq!(apply(&mut state, 3, reads(5)), refused);
    // What is kept for a repetition has a bound of its own.
    let reason = TxnRefusal::ResultTooLarge { bytes_max: 16 << 10 };
    let kept = apply_at(&mut state, 4, 0, once(&reads(1), "key")).reply;
    assert_eq!(kept, Reply::TxnRefused { succeeded: true, operation: 0, reason });
}

#[test]
fn keys_expire_by_the_clock_of_the_commands() {
    let mut state = State::default();
    let expire = |state: &mut State, index, clock_ms, keys_max| {
        apply_at(state, index, clock_ms, plain(&Op::Expire { keys_max })).reply
    };
    for (index, (key, ttl_ms)) in (1..).zip([("b", 100), ("a", 100), ("c", 300), ("d", 100), ("e", 100)]) {
        apply_at(&mut state, index, 1000, plain(&put_for(key, ttl_ms)));
    }
    // A put without a time to live clears it; an addition keeps it; another one replaces it.
    apply_at(&mut state, 6, 1000, plain(&put("d", b"for good")));
    apply_at(&mut state, 7, 1000, plain(&put_for("e", 400)));
    assert_eq!(expire(&mut state, 8, 1100, 10), Reply::Expired { keys: 0 }, "never early");
    assert_eq!(expire(&mut state, 9, 1101, 1), Reply::Expired { keys: 1 });
    assert_eq!(state.keys.keys().collect::<Vec<_>>(), ["b", "c", "d", "e"]);
    assert_eq!(expire(&mut state, 10, 1101, 10), Reply::Expired { keys: 1 });
    // A leader whose clock is behind ends nothing, and sets nothing back.
    assert_eq!(expire(&mut state, 11, 50, 10), Reply::Expired { keys: 0 });
    assert_eq!(state.clock_ms, 1101);
    assert_eq!(expire(&mut state, 12, 9999, 10), Reply::Expired { keys: 2 });
    assert_eq!(state.keys.keys().collect::<Vec<_>>(), ["d"]);
    assert!(state.expiries.is_empty());

    apply_at(&mut state, 13, 10_000, plain(&put_for("n", 100)));
    apply_at(&mut state, 14, 10_000, plain(&Op::Delete { key: "n".into() }));
    let counter = TxnOp::Put {
        key: "n".into(),
        value: "1".into(),
        content_type: String::new(),
        ttl_ms: NonZeroU64::new(50),
        session: None,
    };
    apply_at(&mut state, 15, 10_000, plain(&txn(vec![], vec![counter, add("n", 1)], vec![])));
    assert_eq!(state.keys.get("n").unwrap().expires_at_ms, NonZeroU64::new(10_051));
    assert_eq!(state.expiries.len(), 1);
}

#[test]
fn an_idempotency_key_is_applied_once() {
    let mut state = State::default();
    let (first, other) = (age("n", 1), age("n", 2));
    let applied = apply_at(&mut state, 1, 1000, once(&first, "key"));
    assert_eq!(applied, Reply::Written { created: true }.into());
    // Again, also when its revision and its `created` would be others now.
    let again = apply_at(&mut state, 2, 1500, once(&first, "key"));
    assert_eq!(again, Applied { reply: Reply::Written { created: true }, replay_of: Some(1) });
    assert_eq!(apply_at(&mut state, 3, 1500, once(&other, "key")), Reply::KeyReused.into());
    assert_eq!(state.ages.get("n").unwrap().iter().collect::<Vec<_>>(), [1]);
    // What was refused is refused again, though it would be possible now.
    let absent = put_if(vec![Expect::Exists]);
    let refused = Reply::PreconditionFailed { current: None };
    assert_eq!(apply_at(&mut state, 4, 1500, once(&absent, "refused")).reply, refused);
    apply(&mut state, 5, put("k", b""));
    assert_eq!(apply_at(&mut state, 6, 1500, once(&absent, "refused")).reply, refused);
    // The window is over.
    assert_eq!(apply_at(&mut state, 7, 2500, once(&first, "key")).replay_of, None);
    assert_eq!(state.ages.get("n").unwrap().len(), 2);
}

/// However many come: the leader sees to it that they are not too many.
#[test]
fn every_answer_is_kept_for_its_whole_window() {
    let mut state = State::default();
    let write = |number: u64| once(&age("n", 1), &format!("key-{number}"));
    // A window of a second, in which the clock of the last one is still.
    for number in 1..=2000 {
        assert_eq!(apply_at(&mut state, number, 1000 + number / 3, write(number)).replay_of, None);
    }
    for number in 1..=2000 {
        assert_eq!(apply_at(&mut state, 2000 + number, 1999, write(number)).replay_of, Some(number));
    }
    assert_eq!((state.ages.get("n").unwrap().len(), state.answers.len()), (2000, 2000));
    let bytes = state.answers.memory_bytes();
    assert!((2000 * 100..2000 * 120).contains(&bytes), "{bytes}");
    apply_at(&mut state, 4001, 20_000, plain(&Op::Expire { keys_max: 1 }));
    apply_at(&mut state, 4002, 20_000, plain(&Op::Expire { keys_max: 1 }));
    assert_eq!((state.answers.len(), state.answers.memory_bytes()), (0, 0));
}

#[test]
fn answers_leave_in_the_order_they_came() {
    let mut state = State::default();
    let known =
        |state: &State| state.answers.iter().map(|answer| answer.key().to_owned()).collect::<Vec<_>>();
    for (index, key) in (1..).zip(["c", "a", "d", "b"]) {
        apply_at(&mut state, index, 1000 + index, once(&age("n", 1), key));
    }
    apply_at(&mut state, 5, 2001, once(&age("n", 1), "e"));
    assert_eq!(known(&state), ["a", "b", "d", "e"]);
    apply_at(&mut state, 6, 2003, once(&age("n", 1), "f"));
    assert_eq!(known(&state), ["b", "e", "f"]);
    apply_at(&mut state, 7, 5000, plain(&Op::Expire { keys_max: 1 }));
    assert_eq!(known(&state), [""; 0]);
    for (index, gone) in (8..).zip([Op::AgeDelete { name: "n".into() }]) {
        apply(&mut state, index, gone);
    }
    assert_eq!(state.hash, 0, "nothing is left behind");
}

#[test]
fn a_table_that_became_too_large_shrinks_step_by_step() {
    let mut state = State::default();
    for index in 1..=200 {
        apply_at(&mut state, index, 1000, once(&age("n", 1), &format!("key-{index}")));
    }
    apply_at(&mut state, 201, 2000, once(&age("n", 1), "small"));
    assert_eq!(state.answers.len(), 201 - 64);
    for index in 202..205 {
        apply_at(&mut state, index, 2000, once(&age("n", 1), &format!("small-{index}")));
    }
    assert_eq!(state.answers.len(), 4);
}

/// What watchers are told of each operation, in this order; nothing of what changed no key.
#[test]
fn changes_of_keys_are_noted_once_each() {
    let mut state = State::default();
    let mut index = 0;
    let mut noted = |clock_ms: u64, command: Command| {
        index += 1;
        let payload = EntryPayload::Normal(command.stamped(clock_ms));
        let mut changes = Changes::default();
        state.apply(Entry { log_id: LogId::new_term_index(1, index), payload }, &mut changes).unwrap();
        let told = changes.list.into_iter().map(|changed| {
            assert_eq!(changed.revision, index);
            let what = match changed.change {
                Change::Put { record, created } => {
                    assert_eq!(record.revision, index);
                    format!(
                        "{}{}",
                        String::from_utf8_lossy(record.value()),
                        if created { " new" } else { "" }
                    )
                }
                other => format!("{other:?}"),
            };
            format!("{}: {what}", changed.key)
        });
        told.collect::<Vec<String>>()
    };
    let none: [&str; 0] = [];
    let all = |then: Vec<TxnOp>| plain(&txn(vec![], then, vec![]));
    let delete = |key: &str| TxnOp::Delete { key: key.into() };

    assert_eq!(noted(1, plain(&put("k", b"1"))), ["k: 1 new"]);
    assert_eq!(noted(1, plain(&put("k", b"2"))), ["k: 2"]);
    assert_eq!(noted(1, plain(&put_if(vec![Expect::Absent]))), none);
    assert_eq!(noted(1, plain(&put_if(vec![Expect::Exists]))), ["k: new"]);
    assert_eq!(noted(1, plain(&age("n", 3))), none);
    assert_eq!(noted(1, plain(&Op::Delete { key: "gone".into() })), none);
    let ops = vec![txn_put("a", "t"), txn_put("a", "t"), delete("a"), delete("a"), add("c", 1), add("c", 1)];
    assert_eq!(noted(1, all(ops)), ["a: t new", "a: t", "a: Deleted", "c: 1 new", "c: 2"]);
    // The last operation is refused, and nothing of it was.
    assert_eq!(noted(1, all(vec![txn_put("a", "t"), delete("c"), add("k", 1)])), none);
    // The same write again is answered and not applied.
    assert_eq!(noted(1, once(&put("o", b"1"), "key")), ["o: 1 new"]);
    assert_eq!(noted(1, once(&put("o", b"1"), "key")), none);
    assert_eq!(noted(1, plain(&put_for("e2", 20))), ["e2: v new"]);
    assert_eq!(noted(1, plain(&put_for("e1", 10))), ["e1: v new"]);
    // The longest overdue first.
    assert_eq!(noted(100, plain(&Op::Expire { keys_max: 9 })), ["e1: Expired", "e2: Expired"]);
    let prefix = |prefix: &str| Op::DeletePrefix { prefix: prefix.into() };
    assert_eq!(noted(100, plain(&put("c/1", b"1"))), ["c/1: 1 new"]);
    assert_eq!(noted(100, plain(&prefix("c"))), ["c: Deleted", "c/1: Deleted"]);
    assert_eq!(noted(100, plain(&prefix("c"))), none);
    assert_eq!(noted(100, plain(&Op::Delete { key: "k".into() })), ["k: Deleted"]);
}

#[test]
fn what_is_due_next_is_known_without_looking() {
    let mut state = State::default();
    assert_eq!(state.due_ms(), u64::MAX);
    apply_at(&mut state, 1, 1000, plain(&put_for("later", 500)));
    apply_at(&mut state, 2, 1000, plain(&put_for("sooner", 200)));
    // With the millisecond by which nothing is ever early.
    assert_eq!(state.due_ms(), 1201);
    apply_at(&mut state, 3, 1201, plain(&Op::Expire { keys_max: 10 }));
    assert_eq!(state.due_ms(), 1501);
    apply_at(&mut state, 4, 1300, plain(&Op::Delete { key: "later".into() }));
    assert_eq!(state.due_ms(), u64::MAX);
    // Kept for a second.
    apply_at(&mut state, 5, 2000, once(&put_if(vec![]), "key"));
    assert_eq!(state.due_ms(), 3000 + ANSWERS_OVERDUE_MS);
    apply_at(&mut state, 6, 3000 + ANSWERS_OVERDUE_MS, plain(&Op::Expire { keys_max: 10 }));
    assert_eq!(state.due_ms(), u64::MAX);
}

#[test]
fn a_backlog_of_expired_keys_does_not_delay_a_later_key() {
    let mut state =
        state_after((0..100).map(|number| put_for(&number.to_string(), 1)).chain([put_for("later", 500)]));
    apply_at(&mut state, 102, 2000, plain(&Op::Expire { keys_max: 10 }));
    assert!(state.keys.len() == 91 && !state.keys.contains_key("later") && !state.keys.contains_key("0"));
}

#[test]
fn no_command_grows_the_data_beyond_the_quota() {
    let state = state_after([
        put("n", b"9"),
        put("old", b"0123456789"),
        Op::OpenSession { ttl_ms: 1000, about: Bytes::new() },
    ]);
    let txn = |then| Op::Txn(Txn { then, ..Txn::default() });
    let lock = Op::AcquireLock { lock: "l".into(), session: 3, permits: 1, value: Bytes::new(), wait: true };
    for (op, fits) in [
        (put("old", b"01234567890"), false),
        (age("n", 1), false),
        (lock, false),
        (Op::Add { key: "n".into(), by: 1, only_if: vec![] }, false),
        (txn(vec![txn_put("old", ""), txn_put("new", "longer than the space that was freed")]), false),
        (txn(vec![txn_put("new", "x"), TxnOp::Delete { key: "old".into() }]), true),
        (put("old", b"9876543210"), true),
        (Op::Delete { key: "n".into() }, true),
    ] {
        // The second quota was lowered below the size of the data.
        for quota in [state.data_bytes, 1] {
            let mut after = state.clone();
            let reply = apply_at(&mut after, 4, 0, once(&op, "key").with_quota(quota)).reply;
            assert_eq!(reply != Reply::Rejected(Rejection::QuotaExceeded(quota)), fits, "{op:?}");
            assert_eq!(after.hash != state.hash, fits, "a rejection is not cached: {op:?}");
            assert!(after.data_bytes <= state.data_bytes);
        }
    }
}
