use bytes::Bytes;

use super::*;
use crate::command::op::{Condition, Expect, Op, Test, Txn, TxnOp};
use crate::state::event::Changed;
use crate::state::tests::{apply, put};

fn open(state: &mut State, index: u64) -> u64 {
    let about = Bytes::from_static(b"{}");
    assert_eq!(
        apply(state, index, Op::OpenSession { ttl_ms: 5000, about }),
        Reply::Written { created: true }
    );
    index
}

/// A state with the sessions 1 to `last`.
fn with_sessions(last: u64) -> State {
    let mut state = State::default();
    for index in 1..=last {
        open(&mut state, index);
    }
    state
}

fn take(lock: &str, session: u64, permits: u32) -> Op {
    Op::AcquireLock { lock: lock.into(), session, permits, value: Bytes::new(), wait: true }
}

fn bind(key: &str, session: u64) -> Op {
    let (value, content_type) = (Bytes::from_static(b"v"), String::new());
    Op::PutInSession { key: key.into(), value, content_type, session, only_if: vec![] }
}

fn end(session: u64) -> Op {
    Op::EndSession { session, expired: true }
}

fn refused(refusal: SessionRefusal) -> Reply {
    Reply::SessionRefused(refusal)
}

#[test]
fn keys_leave_with_their_session() {
    let mut state = State::default();
    assert_eq!(apply(&mut state, 1, bind("a", 1)), refused(SessionRefusal::NoSession));
    let (one, other) = (open(&mut state, 2), open(&mut state, 3));
    for (index, key, session) in [(4, "a", one), (5, "b", one), (6, "c", other), (7, "d", one)] {
        assert_eq!(apply(&mut state, index, bind(key, session)), Reply::Written { created: true });
    }
    // What is put without a session stays.
    apply(&mut state, 8, put("d", b"stays"));
    let record = &state.keys["a"];
    assert_eq!((record.session(), record.expires_at_ms(), record.expires_in_ms(0)), (Some(one), None, None));
    assert_eq!(state.due(u64::MAX >> 1).count(), 0, "no clock ends them");
    assert_eq!(state.session(one), Some(Session { id: one, ttl_ms: 5000, owner: "", about: b"{}" }));

    let mut changes = Changes::default();
    changes.begin(9);
    state.apply_op(&mut changes, end(one), &Default::default());
    let gone: Vec<&str> = changes.list.iter().map(|Changed { key, .. }| key.as_str()).collect();
    assert_eq!(gone, ["a", "b"]);
    assert!(changes.list.iter().all(|changed| changed.revision == 9 && changed.change == Change::Expired));
    assert!(state.keys.contains_key("c") && state.keys.contains_key("d"));
    assert_eq!(state.sessions_after(0).map(|session| session.id).collect::<Vec<_>>(), [other]);
    assert_eq!(apply(&mut state, 10, end(one)), Reply::Deleted { existed: false });
    apply(&mut state, 11, end(other));
    apply(&mut state, 12, Op::Delete { key: "d".into() });
    assert_eq!((state.keys.len(), state.expiries.len(), state.data_bytes, state.hash), (0, 0, 0, 0));
}

#[test]
fn a_session_has_so_many_keys() {
    let mut state = State::default();
    let session = open(&mut state, 1);
    for number in 0..SESSION_KEYS_MAX as u64 {
        assert_eq!(
            apply(&mut state, number + 2, bind(&number.to_string(), session)),
            Reply::Written { created: true }
        );
    }
    let full = refused(SessionRefusal::SessionFull { keys_max: 1000 });
    assert_eq!(apply(&mut state, 2000, bind("one more", session)), full);
    assert_eq!(apply(&mut state, 2001, take("l", session, 1)), full);
    assert_eq!(apply(&mut state, 2002, bind("7", session)), Reply::Written { created: false });
}

#[test]
fn a_lock_goes_to_those_who_came_first() {
    let mut state = State::default();
    let sessions: Vec<u64> = (1..=4).map(|index| open(&mut state, index)).collect();
    let place = |token, ahead| Reply::Lock { token, granted: ahead == 0 };
    for (ahead, session) in (0..).zip(&sessions) {
        assert_eq!(apply(&mut state, 10 + ahead, take("l", *session, 1)), place(10 + ahead, ahead));
    }
    // Another lock, whose name begins with the same.
    assert_eq!(apply(&mut state, 20, take("l2", 1, 1)), place(20, 0));
    assert_eq!(apply(&mut state, 21, take("l", 3, 1)), place(12, 2), "a place is kept");
    assert_eq!(
        [10, 11, 12, 13].map(|token| state.holds_lock("l", token) == Some(true)),
        [true, false, false, false]
    );
    let leave = |revision| Op::CancelWait { lock: "l".into(), session: 2, revision };
    assert_eq!(apply(&mut state, 22, take("l", 2, 1)), place(11, 1));
    assert_eq!(apply(&mut state, 23, leave(11)), place(11, 1), "it is wanted again");
    assert_eq!(apply(&mut state, 24, leave(22)), Reply::Deleted { existed: true });
    assert_eq!(apply(&mut state, 25, leave(22)), Reply::Deleted { existed: false });
    apply(&mut state, 26, end(1));
    assert_eq!(
        [10, 11, 12, 13].map(|token| state.holds_lock("l", token) == Some(true)),
        [false, false, true, false]
    );
    assert_eq!(apply(&mut state, 27, take("l", 2, 1)), place(27, 2), "who left is the last");
    assert_eq!(state.lock_entries("l").map(|entry| entry.request.session).collect::<Vec<_>>(), [3, 4, 2]);
    assert_eq!(state.lock_entries("l2").count(), 0);
}

#[test]
fn a_semaphore_has_several_holders() {
    let mut state = with_sessions(4);
    for session in 1..=3 {
        apply(&mut state, 10 + session, take("s", session, 2));
    }
    assert_eq!(
        [11, 12, 13, 14].map(|token| state.holds_lock("s", token) == Some(true)),
        [true, true, false, false]
    );
    let others = refused(SessionRefusal::OtherPermits { permits: 2 });
    assert_eq!(apply(&mut state, 20, take("s", 4, 3)), others);
    let now = |lock: &str, permits| Op::AcquireLock {
        lock: lock.into(),
        session: 4,
        permits,
        value: Bytes::new(),
        wait: false,
    };
    assert_eq!(apply(&mut state, 21, now("s", 2)), refused(SessionRefusal::LockTaken));
    assert_eq!(apply(&mut state, 22, now("free", 1)), Reply::Lock { token: 22, granted: true });
    apply(&mut state, 23, end(1));
    assert_eq!(state.holds_lock("s", 13), Some(true));
}

#[test]
fn the_holder_announces_a_value() {
    let mut state = State::default();
    let session = open(&mut state, 1);
    let announce = |value: &'static [u8]| Op::AcquireLock {
        lock: "leader".into(),
        session,
        permits: 1,
        value: Bytes::from_static(value),
        wait: true,
    };
    assert_eq!(apply(&mut state, 2, announce(b"n1")), Reply::Lock { token: 2, granted: true });
    assert_eq!(apply(&mut state, 3, announce(b"n1:8080")), Reply::Lock { token: 2, granted: true });
    assert_eq!(
        state.lock_entries("leader").map(|entry| entry.request.value).collect::<Vec<_>>(),
        [b"n1:8080"]
    );
}

#[test]
fn a_write_is_refused_when_the_lock_has_moved_on() {
    let mut state = with_sessions(2);
    apply(&mut state, 3, take("l", 1, 1));
    apply(&mut state, 4, take("l", 2, 1));
    let held = |token| Expect::Held { lock: "l".into(), token };
    let fenced = |token| Op::PutWith {
        key: "k".into(),
        value: Bytes::new(),
        content_type: String::new(),
        ttl_ms: None,
        only_if: vec![held(token)],
    };
    assert_eq!(apply(&mut state, 5, fenced(3)), Reply::Written { created: true });
    assert_eq!(apply(&mut state, 6, fenced(4)), refused(SessionRefusal::NotHeld), "it waits");
    apply(&mut state, 7, end(1));
    assert_eq!(apply(&mut state, 8, fenced(3)), refused(SessionRefusal::NotHeld));
    assert_eq!(apply(&mut state, 9, fenced(4)), Reply::Written { created: false });
    let txn = |token| {
        let conditions = vec![Condition { key: "l".into(), test: Test::Expect(held(token)) }];
        Op::Txn(Txn { conditions, then: vec![TxnOp::Delete { key: "k".into() }], or_else: vec![] })
    };
    let succeeded = |reply| matches!(reply, Reply::Txn(txn) if txn.succeeded);
    assert!(!succeeded(apply(&mut state, 10, txn(3))) && succeeded(apply(&mut state, 11, txn(4))));
}

#[test]
fn locks_are_listed_by_name() {
    let mut state = with_sessions(3);
    let names = ["a", "a/1", "a/2", "a\u{1}", "b"];
    for (index, (lock, session)) in (10..).zip(names.iter().flat_map(|lock| [(lock, 1), (lock, 2)])) {
        apply(&mut state, index, take(lock, session, 1));
    }
    let listed = |prefix: &str, after: Option<&str>| -> Vec<String> {
        state.locks(prefix, after).map(str::to_owned).collect()
    };
    assert_eq!(listed("", None), ["a", "a\u{1}", "a/1", "a/2", "b"]);
    assert_eq!(listed("a/", None), ["a/1", "a/2"]);
    assert_eq!(listed("a", Some("a/1")), ["a/2"]);
    assert_eq!(listed("a/", Some("a")), ["a/1", "a/2"]);
    assert_eq!(listed("", Some("b")), Vec::<String>::new());
    assert_eq!(listed("c", None), Vec::<String>::new());
}

#[test]
fn a_cancellation_never_releases_a_granted_lock() {
    let mut state = with_sessions(2);
    apply(&mut state, 3, take("l", 1, 1));
    apply(&mut state, 4, take("l", 2, 1));
    apply(&mut state, 5, Op::ReleaseLock { lock: "l".into(), session: 1 });
    // A duplicate of the request arrives after the grant.
    apply(&mut state, 6, take("l", 2, 1));
    for revision in 4..=6 {
        let cancel = Op::CancelWait { lock: "l".into(), session: 2, revision };
        assert_eq!(apply(&mut state, revision + 3, cancel), Reply::Lock { token: 4, granted: true });
    }
}
