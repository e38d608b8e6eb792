use std::time::Duration;

use bytes::Bytes;

use super::*;
use crate::command::Command;
use crate::command::accounts::{Permission, User};
use crate::command::op::{Txn, TxnOp};
use crate::command::principal::Grant;
use crate::testing::fixtures::*;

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
    assert_eq!(state.check_token("7"), Err(Rejection::TokenExpired));
}

#[test]
fn write_is_refused_if_its_client_has_lost_access() {
    let mut state = state_with_tokens();
    let set = |revision, is_enabled, generation| {
        let users = [("u".to_owned(), User { generation, ..Default::default() })].into();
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
                Some(it) => apply_as(&mut state, &format!("{USER_MARKER}{it}:u"), &put("k", b"")),
            };
            reply != Reply::Rejected(Rejection::AccessChanged)
        });
        assert_eq!(applied, expected, "{:?}", state.policy);
    }
}

const ROOT: &Principal = &Principal::Node;

fn user(name: &str) -> Principal {
    Principal::User { name: name.into(), password_id: None, is_admitted: false }
}

fn submit(state: &mut State, principal: &Principal, op: &Op) -> Result<(), Rejection> {
    let submitter = Submitter::Principal(principal.clone());
    let context = WriteContext { submitter, ..WriteContext::default() };
    match apply_when(state, 0, Command::encode_with_context(&context, op).unwrap()).reply {
        Reply::Rejected(rejection) => Err(rejection),
        _ => Ok(()),
    }
}

/// Enables users who may read and write their prefixes. `hash` is the password hash of them all.
fn set_users(state: &mut State, hash: &str, users: &[(&str, &[&str])]) {
    let revision = state.policy.accounts.revision + 1;
    let mut accounts = Accounts { is_enabled: true, revision, ..Accounts::default() };
    let permit = |it| Permission { range: KeyRange::prefix(it), can_read: true, can_write: true };
    for &(name, prefixes) in users {
        let user =
            User { password_hash: Some(hash.into()), roles: [name.into()].into(), generation: 0 };
        accounts.users.insert(name.into(), user);
        accounts.roles.insert(name.into(), prefixes.iter().map(permit).collect());
    }
    submit(state, ROOT, &Op::SetAccounts(accounts.encode().unwrap())).unwrap();
}

#[test]
fn roles_cover_whole_ranges() {
    let (mut state, prefixes) = (State::default(), ["app/", "lib/", "y", "z"]);
    // A role of a user is not the built-in one of that name, and an empty start key matches nothing.
    set_users(&mut state, "h", &[("u", &prefixes), ("admin", &[""])]);
    let prefixes = prefixes.map(String::from).into();
    let reader = Principal::Configured(Grant { name: "r".into(), role: "read".into(), prefixes });
    for (start, end, is_covered) in [
        ("app/", Some("app0"), true),
        ("ya", Some("zb"), true),
        ("app/", Some("app0\0"), false),
        ("app", Some("app/b"), false),
        ("app/a", Some("lib/b"), false),
        ("lib/a", None, false),
        ("", None, false),
    ] {
        let range = KeyRange { start: start.into(), end: end.map(Into::into) };
        let may = |principal: &_, action| state.policy.allowed(principal, action, Some(&range));
        assert_eq!(may(&user("u"), Action::Write), is_covered, "{range:?}");
        assert_eq!(may(&reader, Action::Read), is_covered, "{range:?}");
        let txn = Txn { conditions: vec![unchanged(range.clone(), 1, 0)], ..Txn::default() };
        assert_eq!(state.policy.allows_txn(&reader, &txn), is_covered, "{range:?}");
        assert!(!may(&reader, Action::Write) && !may(&user("admin"), Action::Read), "{range:?}");
    }
}

#[test]
fn no_operation_is_applied_without_a_role() {
    let mut state = State::default();
    set_users(&mut state, "h", &[("u", &["other/"])]);
    for (name, op) in crate::state::tests::golden::sample_ops() {
        let is_lease = matches!(op, Op::OpenSession { .. } | Op::EndSession { .. });
        assert_eq!(submit(&mut state, &user("u"), &op).is_ok(), is_lease, "{name}");
        for stranger in [user("unknown"), Principal::Anonymous { is_admitted: true }] {
            assert_eq!(submit(&mut state, &stranger, &op), Err(Rejection::Forbidden), "{name}");
        }
    }
}

#[test]
fn session_is_protected_like_its_contents() {
    let mut state = State::default();
    set_users(
        &mut state,
        "h",
        &[("owner", &["a"]), ("ac", &["a", "c"]), ("abc", &["a", "b", "c"])],
    );
    submit(&mut state, &user("owner"), &OPEN_SESSION).unwrap();
    let id = state.revision();
    for (addition, expected) in [
        (put("unrelated", b""), [true, false, false]),
        (attach("a1", id), [true, true, true]),
        (attach("c1", id), [false, true, true]),
        (attach("b1", id), [false, false, true]),
        (acquire("d", id, 1), [false, false, false]),
    ] {
        submit(&mut state, ROOT, &addition).unwrap();
        for op in [attach("a2", id), acquire("a", id, 1), Op::end_session(id)] {
            let context = |name| WriteContext {
                submitter: Submitter::Principal(user(name)),
                ..WriteContext::default()
            };
            let allowed =
                ["owner", "ac", "abc"].map(|it| state.authorize(&context(it), &op).is_ok());
            assert_eq!(allowed, expected, "{op:?} after {addition:?}");
        }
    }
}

#[test]
fn unowned_session_needs_a_write_permission() {
    let mut state = State::default();
    set_users(&mut state, "h", &[("writer", &["a"]), ("nobody", &[])]);
    submit(&mut state, ROOT, &OPEN_SESSION).unwrap();
    let end = Op::end_session(state.revision());
    assert!(submit(&mut state, &user("nobody"), &end).is_err());
    submit(&mut state, &user("writer"), &end).unwrap();
}

#[test]
fn counter_needs_a_read_permission() {
    let mut state = State::default();
    set_users(&mut state, "h", &[("writer", &["a"])]);
    let mut accounts = Accounts::clone(&state.policy.accounts);
    accounts.roles.get_mut("writer").unwrap()[0].can_read = false;
    accounts.revision += 1;
    submit(&mut state, ROOT, &Op::SetAccounts(accounts.encode().unwrap())).unwrap();
    submit(&mut state, &user("writer"), &put("a", b"1")).unwrap();
    let add = Op::Add { key: "a".into(), by: 0, only_if: Vec::new() };
    assert_eq!(submit(&mut state, &user("writer"), &add), Err(Rejection::Forbidden));
}

#[test]
fn waiter_is_dropped_only_if_it_loses_its_lock() {
    let mut state = State::default();
    set_users(&mut state, "h", &[("a", &["l", "x"]), ("b", &["l", "x"])]);
    let sessions = [Principal::Node, user("a"), user("b")].map(|principal| {
        submit(&mut state, &principal, &OPEN_SESSION).unwrap();
        let session = state.revision();
        submit(&mut state, &principal, &acquire("l", session, 1)).unwrap();
        session
    });
    set_users(&mut state, "h", &[("a", &["x"]), ("b", &["l"])]);
    submit(&mut state, ROOT, &Op::end_session(sessions[0])).unwrap();
    assert!(state.lock_entries("l").map(|it| it.request.session).eq([sessions[2]]));
}

#[test]
fn login_lasts_as_long_as_its_password() {
    let mut state = State::default();
    set_users(&mut state, "old", &[("u", &["a", "b"])]);
    let password_id = state.policy.accounts.users["u"].password_id().unwrap();
    let client =
        Principal::User { name: "u".into(), password_id: Some(password_id), is_admitted: true };
    for (hash, data, expected) in
        [("old", "1", Some("1")), ("old", "2", Some("1")), ("new", "3", None)]
    {
        set_users(&mut state, hash, &[("u", &["a"])]);
        let login = Op::CreateLogin { user: "u".into(), password_id, data: data.into() };
        submit(&mut state, ROOT, &login).unwrap();
        assert_eq!(state.login("u", password_id), expected.map(str::as_bytes));
        assert_eq!(submit(&mut state, &client, &Op::delete("a")).is_ok(), expected.is_some());
        assert_eq!((state.revision(), state.key_count()), (0, 0));
    }
}

#[test]
fn reading_every_key_does_not_allow_writing_one() {
    let mut state = State::default();
    set_users(&mut state, "h", &[("u", &["a"])]);
    let mut accounts = Accounts::clone(&state.policy.accounts);
    accounts.revision += 1;
    let read_all =
        Permission { range: KeyRange::all().after(""), can_read: true, can_write: false };
    accounts.roles.get_mut("u").unwrap().push(read_all);
    submit(&mut state, ROOT, &Op::SetAccounts(accounts.encode().unwrap())).unwrap();
    let grant = Grant { name: "r".into(), role: "read".into(), prefixes: Vec::new() };
    for principal in [user("u"), Principal::Configured(grant)] {
        assert!(state.policy.allowed(&principal, Action::Read, Some(&KeyRange::all())));
        for op in [put("b", b""), Op::delete("b")] {
            assert_eq!(submit(&mut state, &principal, &op), Err(Rejection::Forbidden), "{op:?}");
        }
    }
}
