use bytes::Bytes;

use super::*;
use crate::command::op::{Condition, Op, Precondition, Predicate, Txn, TxnOp};
use crate::state::event::KeyChange;
use crate::state::tests::{apply, put};

fn open_session(state: &mut State, index: u64) -> u64 {
    let metadata = Bytes::from_static(b"{}");
    assert_eq!(
        apply(
            state,
            index,
            Op::OpenSession {
                ttl_ms: 5000,
                metadata
            }
        ),
        Reply::Written { created: true }
    );
    index
}

/// Returns a state with sessions 1 to `last`.
fn state_with_sessions(last: u64) -> State {
    let mut state = State::default();
    for index in 1..=last {
        open_session(&mut state, index);
    }
    state
}

fn acquire(lock: &str, session: u64, permits: u32) -> Op {
    Op::AcquireLock {
        lock: lock.into(),
        session,
        permits,
        value: Bytes::new(),
        wait: true,
    }
}

fn attach(key: &str, session: u64) -> Op {
    let (value, content_type) = (Bytes::from_static(b"v"), String::new());
    Op::PutInSession {
        key: key.into(),
        value,
        content_type,
        session,
        only_if: vec![],
    }
}

fn expire_session(session: u64) -> Op {
    Op::EndSession {
        session,
        expired: true,
    }
}

fn rejected(rejection: SessionError) -> Reply {
    Reply::SessionFailed(rejection)
}

#[test]
fn attached_keys_are_removed_with_session() {
    let mut state = State::default();
    assert_eq!(
        apply(&mut state, 1, attach("a", 1)),
        rejected(SessionError::NoSession)
    );
    let (first, second) = (open_session(&mut state, 2), open_session(&mut state, 3));
    for (index, key, session) in [
        (4, "a", first),
        (5, "b", first),
        (6, "c", second),
        (7, "d", first),
    ] {
        assert_eq!(
            apply(&mut state, index, attach(key, session)),
            Reply::Written { created: true }
        );
    }
    // A put without a session detaches the key.
    apply(&mut state, 8, put("d", b"stays"));
    let record = &state.keys["a"];
    assert_eq!(
        (
            record.session(),
            record.expires_at_ms(),
            record.expires_in_ms(0)
        ),
        (Some(first), None, None)
    );
    assert_eq!(
        state.expired_keys(u64::MAX >> 1).count(),
        0,
        "attached keys must not expire by time"
    );
    assert_eq!(
        state.session(first),
        Some(Session {
            id: first,
            ttl_ms: 5000,
            owner: "",
            metadata: b"{}"
        })
    );

    let mut changes = Changes::default();
    changes.begin_revision(9);
    state.apply_op(&mut changes, expire_session(first), &Default::default());
    let removed: Vec<&str> = changes
        .list
        .iter()
        .map(|KeyChange { key, .. }| key.as_str())
        .collect();
    assert_eq!(removed, ["a", "b"]);
    assert!(
        changes
            .list
            .iter()
            .all(|changed| changed.revision == 9 && changed.change == Change::Expired)
    );
    assert!(state.keys.contains_key("c") && state.keys.contains_key("d"));
    assert_eq!(
        state
            .sessions_after(0)
            .map(|session| session.id)
            .collect::<Vec<_>>(),
        [second]
    );
    assert_eq!(
        apply(&mut state, 10, expire_session(first)),
        Reply::Deleted { existed: false }
    );
    apply(&mut state, 11, expire_session(second));
    apply(&mut state, 12, Op::Delete { key: "d".into() });
    assert_eq!(
        (
            state.keys.len(),
            state.expiries.len(),
            state.data_bytes,
            state.hash
        ),
        (0, 0, 0, 0)
    );
}

#[test]
fn limits_keys_per_session() {
    let mut state = State::default();
    let session = open_session(&mut state, 1);
    for number in 0..SESSION_KEYS_MAX as u64 {
        assert_eq!(
            apply(&mut state, number + 2, attach(&number.to_string(), session)),
            Reply::Written { created: true }
        );
    }
    let full = rejected(SessionError::SessionFull { keys_max: 1000 });
    assert_eq!(apply(&mut state, 2000, attach("one more", session)), full);
    assert_eq!(apply(&mut state, 2001, acquire("l", session, 1)), full);
    assert_eq!(
        apply(&mut state, 2002, attach("7", session)),
        Reply::Written { created: false }
    );
}

#[test]
fn grants_lock_in_fifo_order() {
    let mut state = State::default();
    let sessions: Vec<u64> = (1..=4)
        .map(|index| open_session(&mut state, index))
        .collect();
    let queued = |token, ahead| Reply::Lock {
        token,
        granted: ahead == 0,
    };
    for (ahead, session) in (0..).zip(&sessions) {
        assert_eq!(
            apply(&mut state, 10 + ahead, acquire("l", *session, 1)),
            queued(10 + ahead, ahead)
        );
    }
    // A different lock whose name has the same prefix.
    assert_eq!(apply(&mut state, 20, acquire("l2", 1, 1)), queued(20, 0));
    assert_eq!(
        apply(&mut state, 21, acquire("l", 3, 1)),
        queued(12, 2),
        "a repeated request keeps its queue position"
    );
    assert_eq!(
        [10, 11, 12, 13].map(|token| state.holds_lock("l", token) == Some(true)),
        [true, false, false, false]
    );
    let cancel = |revision| Op::CancelWait {
        lock: "l".into(),
        session: 2,
        revision,
    };
    assert_eq!(apply(&mut state, 22, acquire("l", 2, 1)), queued(11, 1));
    assert_eq!(
        apply(&mut state, 23, cancel(11)),
        queued(11, 1),
        "a newer request supersedes the cancellation"
    );
    assert_eq!(
        apply(&mut state, 24, cancel(22)),
        Reply::Deleted { existed: true }
    );
    assert_eq!(
        apply(&mut state, 25, cancel(22)),
        Reply::Deleted { existed: false }
    );
    apply(&mut state, 26, expire_session(1));
    assert_eq!(
        [10, 11, 12, 13].map(|token| state.holds_lock("l", token) == Some(true)),
        [false, false, true, false]
    );
    assert_eq!(
        apply(&mut state, 27, acquire("l", 2, 1)),
        queued(27, 2),
        "a waiter that cancelled rejoins at the back"
    );
    assert_eq!(
        state
            .lock_entries("l")
            .map(|entry| entry.request.session)
            .collect::<Vec<_>>(),
        [3, 4, 2]
    );
    assert_eq!(state.lock_entries("l2").count(), 0);
}

#[test]
fn semaphore_allows_several_holders() {
    let mut state = state_with_sessions(4);
    for session in 1..=3 {
        apply(&mut state, 10 + session, acquire("s", session, 2));
    }
    assert_eq!(
        [11, 12, 13, 14].map(|token| state.holds_lock("s", token) == Some(true)),
        [true, true, false, false]
    );
    let permits_mismatch = rejected(SessionError::PermitsMismatch { permits: 2 });
    assert_eq!(apply(&mut state, 20, acquire("s", 4, 3)), permits_mismatch);
    let try_acquire = |lock: &str, permits| Op::AcquireLock {
        lock: lock.into(),
        session: 4,
        permits,
        value: Bytes::new(),
        wait: false,
    };
    assert_eq!(
        apply(&mut state, 21, try_acquire("s", 2)),
        rejected(SessionError::LockTaken)
    );
    assert_eq!(
        apply(&mut state, 22, try_acquire("free", 1)),
        Reply::Lock {
            token: 22,
            granted: true
        }
    );
    apply(&mut state, 23, expire_session(1));
    assert_eq!(state.holds_lock("s", 13), Some(true));
}

#[test]
fn holder_can_update_value() {
    let mut state = State::default();
    let session = open_session(&mut state, 1);
    let announce = |value: &'static [u8]| Op::AcquireLock {
        lock: "leader".into(),
        session,
        permits: 1,
        value: Bytes::from_static(value),
        wait: true,
    };
    assert_eq!(
        apply(&mut state, 2, announce(b"n1")),
        Reply::Lock {
            token: 2,
            granted: true
        }
    );
    assert_eq!(
        apply(&mut state, 3, announce(b"n1:8080")),
        Reply::Lock {
            token: 2,
            granted: true
        }
    );
    assert_eq!(
        state
            .lock_entries("leader")
            .map(|entry| entry.request.value)
            .collect::<Vec<_>>(),
        [b"n1:8080"]
    );
}

#[test]
fn rejects_write_with_stale_fencing_token() {
    let mut state = state_with_sessions(2);
    apply(&mut state, 3, acquire("l", 1, 1));
    apply(&mut state, 4, acquire("l", 2, 1));
    let held = |token| Precondition::LockHeld {
        lock: "l".into(),
        token,
    };
    let fenced = |token| Op::PutWithOptions {
        key: "k".into(),
        value: Bytes::new(),
        content_type: String::new(),
        ttl_ms: None,
        only_if: vec![held(token)],
    };
    assert_eq!(
        apply(&mut state, 5, fenced(3)),
        Reply::Written { created: true }
    );
    assert_eq!(
        apply(&mut state, 6, fenced(4)),
        rejected(SessionError::NotHeld),
        "the session is still waiting for the lock"
    );
    apply(&mut state, 7, expire_session(1));
    assert_eq!(
        apply(&mut state, 8, fenced(3)),
        rejected(SessionError::NotHeld)
    );
    assert_eq!(
        apply(&mut state, 9, fenced(4)),
        Reply::Written { created: false }
    );
    let txn = |token| {
        let conditions = vec![Condition {
            key: "l".into(),
            predicate: Predicate::Precondition(held(token)),
        }];
        Op::Txn(Txn {
            conditions,
            then: vec![TxnOp::Delete { key: "k".into() }],
            or_else: vec![],
        })
    };
    let succeeded = |reply| matches!(reply, Reply::Txn(txn) if txn.succeeded);
    assert!(!succeeded(apply(&mut state, 10, txn(3))) && succeeded(apply(&mut state, 11, txn(4))));
}

#[test]
fn locks_are_listed_by_name() {
    let mut state = state_with_sessions(3);
    let names = ["a", "a/1", "a/2", "a\u{1}", "b"];
    for (index, (lock, session)) in (10..).zip(names.iter().flat_map(|lock| [(lock, 1), (lock, 2)]))
    {
        apply(&mut state, index, acquire(lock, session, 1));
    }
    let listed = |prefix: &str, after: Option<&str>| -> Vec<String> {
        state.lock_names(prefix, after).map(str::to_owned).collect()
    };
    assert_eq!(listed("", None), ["a", "a\u{1}", "a/1", "a/2", "b"]);
    assert_eq!(listed("a/", None), ["a/1", "a/2"]);
    assert_eq!(listed("a", Some("a/1")), ["a/2"]);
    assert_eq!(listed("a/", Some("a")), ["a/1", "a/2"]);
    assert_eq!(listed("", Some("b")), Vec::<String>::new());
    assert_eq!(listed("c", None), Vec::<String>::new());
}

#[test]
fn cancellation_never_releases_granted_lock() {
    let mut state = state_with_sessions(2);
    apply(&mut state, 3, acquire("l", 1, 1));
    apply(&mut state, 4, acquire("l", 2, 1));
    apply(
        &mut state,
        5,
        Op::ReleaseLock {
            lock: "l".into(),
            session: 1,
        },
    );
    // A duplicate of the request arrives after the grant.
    apply(&mut state, 6, acquire("l", 2, 1));
    for revision in 4..=6 {
        let cancel = Op::CancelWait {
            lock: "l".into(),
            session: 2,
            revision,
        };
        assert_eq!(
            apply(&mut state, revision + 3, cancel),
            Reply::Lock {
                token: 4,
                granted: true
            }
        );
    }
}
