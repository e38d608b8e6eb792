use std::time::Duration;

use bytes::Bytes;

use super::*;
use crate::command::Command;
use crate::command::op::TxnOp;
use crate::state::tests::*;

const OPEN_SESSION: Op = Op::OpenSession { id: None, ttl_ms: 1000, metadata: Bytes::new() };

fn apply_as(state: &mut State, name: &str, op: &Op) -> Reply {
    apply_when(state, 0, Command::encode_with_context(&principal_context(name), op).unwrap()).reply
}

fn state_with_tokens() -> State {
    state_after([create_token("a", 0), create_token("b", 0), create_token("short", 5000)])
}

/// Revokes the token `b` and lets `short` expire.
fn invalidate_tokens(state: &mut State) {
    apply_as(state, "a", &Op::RevokeToken { name_or_id: "b".into() });
    apply_when(state, 10_000, plain(&Op::Expire { keys_max: 9 }));
}

#[test]
fn invalid_token_cannot_write_or_replay() {
    let mut state = state_with_tokens();
    let write = |state: &mut State, name| {
        let (key, window) = ("shared".parse().unwrap(), Duration::from_secs(60));
        let command =
            Command::encode_idempotent(&principal_context(name), &put(name, b""), &key, window)
                .unwrap();
        apply_when(state, 0, command).reply
    };
    for name in ["a", "b", "short"] {
        assert_eq!(write(&mut state, name), CREATED, "keys are scoped to principals");
    }
    invalidate_tokens(&mut state);
    let hash = state.hash;
    for (name, rejection) in [("b", Rejection::TokenRevoked), ("short", Rejection::TokenExpired)] {
        assert_eq!(write(&mut state, name), Reply::Rejected(rejection));
        assert_eq!(apply_as(&mut state, name, &create_token("new", 0)), Reply::Rejected(rejection));
    }
    assert_eq!(state.hash, hash);
}

#[test]
fn restricted_principal_can_use_only_own_sessions() {
    let mut state = state_with_tokens();
    apply_as(&mut state, "a", &OPEN_SESSION);
    let session = state.revision();
    let attach_in_txn = TxnOp::Put {
        key: "k".into(),
        value: Bytes::new(),
        content_type: String::new(),
        ttl_ms: None,
        session: Some(session),
    };
    for op in [
        attach("k", session),
        txn(vec![], vec![], vec![attach_in_txn]),
        acquire("l", session, 1),
        Op::ReleaseLock { lock: "l".into(), session },
        Op::end_session(session),
    ] {
        assert_eq!(
            apply_as(&mut state, "b", &op),
            Reply::Rejected(Rejection::ForeignSession(session))
        );
        assert!(!matches!(apply_as(&mut state, "a", &op), Reply::Rejected(_)), "{op:?}");
    }
}

#[test]
fn revocation_drops_lock_waiters_but_keeps_holders() {
    let mut state = state_with_tokens();
    let sessions = ["b", "b", "short", "a"].map(|name| {
        apply_as(&mut state, name, &OPEN_SESSION);
        let session = state.revision();
        apply_as(&mut state, name, &acquire("l", session, 1));
        session
    });
    let queue = |state: &State| -> Vec<_> {
        state.lock_entries("l").map(|entry| (entry.request.session, entry.granted)).collect()
    };
    invalidate_tokens(&mut state);
    assert_eq!(queue(&state)[0], (sessions[0], true));
    apply(&mut state, 99, Op::EndSession { session: sessions[0], expired: true });
    assert_eq!(queue(&state), [(sessions[3], true)]);
}

#[test]
fn one_principal_cannot_exhaust_session_limit() {
    let mut state = state_with_tokens();
    for (name, already_open, limit) in [("a", 74_999, 75_000), ("b", 24_999, 100_000)] {
        state.sessions.usage.add(name, already_open);
        assert_eq!(apply_as(&mut state, name, &OPEN_SESSION), CREATED);
        assert_eq!(
            apply_as(&mut state, name, &OPEN_SESSION),
            Reply::Rejected(Rejection::TooManySessions(limit))
        );
    }
    apply_as(&mut state, "a", &Op::end_session(4));
    assert_eq!(apply_as(&mut state, "a", &OPEN_SESSION), CREATED);
}

#[test]
fn expired_tokens_release_name_and_capacity() {
    let mut state =
        state_after((0..TOKENS_MAX).map(|number| create_token(&number.to_string(), 5000)));
    let create = |name: &str| Op::CreateToken {
        id: "new".into(),
        name: name.into(),
        ttl_ms: None,
        data: Bytes::new(),
    };
    assert_eq!(apply(&mut state, 2000, create("7")), Reply::Rejected(Rejection::TokenNameTaken));
    assert_eq!(
        apply(&mut state, 2001, create("x")),
        Reply::Rejected(Rejection::TooManyTokens(1000))
    );
    assert_eq!(apply(&mut state, 9000, create("7")), CREATED);
    assert!(state.tokens().count() == TOKENS_MAX && state.token("0").is_none());
    assert_eq!(state.check_token("7", state.clock_ms), Err(Rejection::TokenExpired));
}

#[test]
fn write_is_refused_if_its_client_has_lost_access() {
    let mut state = state_with_tokens();
    let set = |revision, is_enabled, generation| {
        let users = [("u".to_owned(), crate::User { generation, ..Default::default() })].into();
        let accounts = Accounts { is_enabled, revision, users, ..Accounts::default() };
        Op::SetAccounts(accounts.encode().unwrap())
    };
    // Anonymous, a certificate with full access, and two generations of the user.
    for (op, expected) in [
        (set(1, false, 1), [true, true, false, false]),
        (set(2, true, 1), [false, false, true, false]),
        (set(2, false, 1), [false, false, true, false]),
        (set(3, true, 3), [false, false, false, true]),
    ] {
        let revision = state.revision();
        apply_as(&mut state, "a", &op);
        assert_eq!(state.revision(), revision);
        let applied = [None, Some(0), Some(1), Some(3)].map(|generation| {
            let reply = match generation {
                None => apply_when(&mut state, 0, plain(&put("k", b""))).reply,
                Some(it) => apply_as(&mut state, &Accounts::credential_id("u", it), &put("k", b"")),
            };
            reply != Reply::Rejected(Rejection::AccessChanged)
        });
        assert_eq!(applied, expected, "{:?}", state.accounts);
    }
}
