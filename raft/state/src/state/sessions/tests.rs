use bytes::Bytes;

use super::*;
use crate::command::op::{Expiry, Op, Precondition, Predicate};
use crate::state::event::Change;
use crate::testing::fixtures::*;

fn open_session(state: &mut State) -> u64 {
    let metadata = Bytes::from_static(b"{}");
    assert_eq!(apply_next(state, Op::OpenSession { id: None, ttl_ms: 5000, metadata }), CREATED);
    state.revision()
}

/// Returns a state with sessions 1 to `last`.
fn state_with_sessions(last: u64) -> State {
    let mut state = State::default();
    for _ in 0..last {
        open_session(&mut state);
    }
    state
}

fn open_with_id(id: u64) -> Op {
    Op::open_session(Some(id), 5000)
}

fn expire_session(session: u64) -> Op {
    Op::EndSession { session, expired: true }
}

fn granted(token: u64) -> Reply {
    Reply::Lock { token, granted: true }
}

/// Returns whether each of the fencing tokens 5 to 8 holds the lock `l`.
fn holders(state: &State) -> [bool; 4] {
    [5, 6, 7, 8].map(|token| state.holds_lock("l", token) == Some(true))
}

#[test]
fn attached_keys_are_removed_with_session() {
    let mut state = State::default();
    assert_eq!(
        apply_next(&mut state, attach("a", 1)),
        Reply::SessionFailed(SessionError::NoSession)
    );
    let (first, second) = (open_session(&mut state), open_session(&mut state));
    for (key, session) in [("a", first), ("b", first), ("c", second), ("d", first)] {
        assert_eq!(apply_next(&mut state, attach(key, session)), CREATED);
    }
    // A put without a session detaches the key.
    apply_next(&mut state, put("d", b"stays"));
    let record = state.get("a").unwrap();
    assert_eq!(
        (record.session(), record.expires_at_ms(), record.expires_in_ms(0)),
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
            created_revision: first,
            ttl_ms: 5000,
            owner: "",
            metadata: b"{}"
        })
    );

    let events = events_of(&mut state, &expire_session(first));
    let removed: Vec<_> = events.iter().map(|event| &event.key).collect();
    assert_eq!(removed, ["a", "b"]);
    for event in &events {
        assert_eq!((event.id.revision(), &event.change), (8, &Change::Expired));
    }
    assert!(state.get("c").is_some() && state.get("d").is_some());
    assert_eq!(state.sessions_after(0).map(|session| session.id).collect::<Vec<_>>(), [second]);
    assert_eq!(apply_next(&mut state, expire_session(first)), Reply::Deleted { existed: false });
    apply_next(&mut state, expire_session(second));
    apply_next(&mut state, Op::delete("d"));
    assert_eq!(
        (state.keys.len(), state.index_trees.expiries().count(), state.data_bytes, state.hash),
        (0, 0, 0, 0)
    );
}

#[test]
fn limits_keys_per_session() {
    let mut state = State::default();
    let session = open_session(&mut state);
    apply_next(&mut state, attach("6", session));
    // Stand in for the other keys, which would make this test slow.
    let counts = &mut state.sessions.key_counts;
    counts.insert(session, SESSION_KEYS_MAX - 1);
    assert_eq!(apply_next(&mut state, attach("7", session)), CREATED);
    let full = Reply::SessionFailed(SessionError::SessionFull { keys_max: 100_000 });
    assert_eq!(apply_next(&mut state, attach("one more", session)), full);
    assert_eq!(apply_next(&mut state, acquire("l", session, 1)), full);
    assert_eq!(apply_next(&mut state, attach("7", session)), UPDATED);
}

#[test]
fn limits_locks_per_session() {
    let mut state = state_with_sessions(1);
    apply_next(&mut state, attach("key", 1));
    for number in 0..1000 {
        apply_next(&mut state, acquire(&number.to_string(), 1, 1));
    }
    assert_eq!(state.locks_of_session(1).count(), 1000);
    assert_eq!(
        apply_next(&mut state, acquire("one more", 1, 1)),
        Reply::SessionFailed(SessionError::SessionFull { keys_max: 1000 })
    );
}

#[test]
fn chosen_ids_work_like_generated_ones() {
    let lowest = i64::MIN.cast_unsigned() + (1 << 46);
    for id in [1, 77, i64::MAX.cast_unsigned(), lowest, u64::MAX] {
        assert!(is_valid_session_id(id));
        let mut state = State::default();
        assert_eq!(apply_next(&mut state, open_with_id(id)), CREATED);
        assert_eq!(
            apply_next(&mut state, open_with_id(id)),
            Reply::SessionFailed(SessionError::IdTaken)
        );
        for op in [attach("b", id), attach("a", id), attach("b", id)] {
            apply_next(&mut state, op);
        }
        assert_eq!(state.get("a").unwrap().session(), Some(id));
        assert_eq!(state.get("a").unwrap().expires_at_ms(), None);
        assert_eq!(state.attached_key_count(id), 2);
        assert_eq!(state.next_expiry_ms(), u64::MAX);
        assert_eq!(state.expired_keys(u64::MAX).count(), 0);
        let events = events_of(&mut state, &expire_session(id));
        let removed: Vec<_> = events.iter().map(|event| &event.key).collect();
        assert_eq!(removed, ["a", "b"], "session {id}");
        assert!(state.sessions.ids.is_empty() && state.sessions.key_counts.is_empty());
    }
}

#[test]
fn invalid_id_does_not_select_keys_with_a_ttl() {
    let mut state = State::default();
    apply_next(&mut state, put_with_ttl("k", 5000));
    let at_ms = state.get("k").unwrap().expires_at_ms().unwrap();
    for id in [0, 1 << 63, at_ms ^ (1 << 63)] {
        assert!(!is_valid_session_id(id));
        assert_eq!(events_of(&mut state, &expire_session(id)).len(), 0);
    }
}

#[test]
fn generated_id_skips_chosen_ids() {
    let mut state = State::default();
    apply_next(&mut state, open_with_id(4));
    apply_next(&mut state, open_with_id(3));
    assert_eq!(open_session(&mut state), 5);
    let ids = |revision| -> Vec<u64> {
        let sessions = state.sessions_created_after(revision);
        sessions.map(|session| session.id).collect()
    };
    assert_eq!((ids(0), ids(1), ids(5)), (vec![4, 3, 5], vec![3, 5], vec![]));
}

#[test]
fn stale_expiry_does_not_end_session_with_reused_id() {
    let mut state = State::default();
    for op in [open_with_id(9), expire_session(9), open_with_id(9)] {
        apply_next(&mut state, op);
    }
    apply_next(&mut state, attach("k", 9));
    for (created_revision, existed) in [(1, false), (3, true)] {
        assert_eq!(
            apply_next(&mut state, Op::ExpireSession { created_revision }),
            Reply::Deleted { existed }
        );
        assert_eq!(state.get("k").is_none(), existed);
    }
}

#[test]
fn grants_lock_in_fifo_order() {
    let mut state = state_with_sessions(4);
    let queued = |token, ahead| Reply::Lock { token, granted: ahead == 0 };
    for (ahead, session) in (0..).zip(1..=4) {
        assert_eq!(apply_next(&mut state, acquire("l", session, 1)), queued(5 + ahead, ahead));
    }
    // A different lock whose name has the same prefix.
    assert_eq!(apply_next(&mut state, acquire("l2", 1, 1)), queued(9, 0));
    assert_eq!(
        apply_next(&mut state, acquire("l", 3, 1)),
        queued(7, 2),
        "a repeated request keeps its queue position"
    );
    assert_eq!(holders(&state), [true, false, false, false]);
    let cancel = |revision| Op::CancelWait { lock: "l".into(), session: 2, revision };
    assert_eq!(apply_next(&mut state, acquire("l", 2, 1)), queued(6, 1));
    assert_eq!(
        apply_next(&mut state, cancel(6)),
        queued(6, 1),
        "a newer request supersedes the cancellation"
    );
    assert_eq!(apply_next(&mut state, cancel(11)), Reply::Deleted { existed: true });
    assert_eq!(apply_next(&mut state, cancel(11)), Reply::Deleted { existed: false });
    apply_next(&mut state, expire_session(1));
    assert_eq!(holders(&state), [false, false, true, false]);
    assert_eq!(
        apply_next(&mut state, acquire("l", 2, 1)),
        queued(14, 2),
        "a waiter that cancelled rejoins at the back"
    );
    assert_eq!(
        state.lock_entries("l").map(|entry| entry.request.session).collect::<Vec<_>>(),
        [3, 4, 2]
    );
    assert_eq!(state.lock_entries("l2").count(), 0);
}

#[test]
fn holder_can_update_value() {
    let mut state = State::default();
    let session = open_session(&mut state);
    let announce = |value: &'static [u8]| Op::AcquireLock {
        lock: "leader".into(),
        session,
        permits: 1,
        value: Bytes::from_static(value),
        wait: true,
    };
    assert_eq!(apply_next(&mut state, announce(b"n1")), granted(2));
    assert_eq!(apply_next(&mut state, announce(b"n1:8080")), granted(2));
    assert_eq!(
        state.lock_entries("leader").map(|entry| entry.request.value).collect::<Vec<_>>(),
        [b"n1:8080"]
    );
}

#[test]
fn rejects_write_with_stale_fencing_token() {
    let mut state = state_with_sessions(2);
    apply_next(&mut state, acquire("l", 1, 1));
    apply_next(&mut state, acquire("l", 2, 1));
    let held = |token| Precondition::LockHeld { lock: "l".into(), token };
    let fenced = |token| put_with("k", Expiry::Never, vec![held(token)]);
    assert_eq!(apply_next(&mut state, fenced(3)), CREATED);
    assert_eq!(
        apply_next(&mut state, fenced(4)),
        Reply::SessionFailed(SessionError::NotHeld),
        "the session is still waiting for the lock"
    );
    apply_next(&mut state, expire_session(1));
    assert_eq!(apply_next(&mut state, fenced(3)), Reply::SessionFailed(SessionError::NotHeld));
    assert_eq!(apply_next(&mut state, fenced(4)), UPDATED);
    let txn = |token| {
        let conditions = vec![condition("l", Predicate::Precondition(held(token)))];
        txn(conditions, vec![txn_delete("k")], vec![])
    };
    let succeeded = |reply| matches!(reply, Reply::Txn(txn) if txn.succeeded);
    assert!(
        !succeeded(apply_next(&mut state, txn(3))) && succeeded(apply_next(&mut state, txn(4)))
    );
}

#[test]
fn locks_are_listed_by_name() {
    let mut state = state_with_sessions(3);
    let names = ["a", "a/1", "a/2", "a\u{1}", "b"];
    for (lock, session) in names.iter().flat_map(|lock| [(lock, 1), (lock, 2)]) {
        apply_next(&mut state, acquire(lock, session, 1));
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
    apply_next(&mut state, acquire("l", 1, 1));
    apply_next(&mut state, acquire("l", 2, 1));
    apply_next(&mut state, Op::ReleaseLock { lock: "l".into(), session: 1 });
    // A duplicate of the request arrives after the grant.
    apply_next(&mut state, acquire("l", 2, 1));
    for revision in 4..=6 {
        let cancel = Op::CancelWait { lock: "l".into(), session: 2, revision };
        assert_eq!(apply_next(&mut state, cancel), granted(4));
    }
}
