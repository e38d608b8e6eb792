mod model;

use std::collections::BTreeMap;
use std::num::NonZeroU64;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use openraft::EntryPayload;

use crate::command::Command;
use crate::command::context::{Fence, Principal, WriteContext};
use crate::command::op::{Condition, Op, Precondition, Predicate, Txn, TxnOp};
use crate::command::reply::{ApplyResult, Reply};
use crate::consensus::state_machine::apply_entry;
use crate::state::contents::{State, View};
use crate::state::event::Changes;
use crate::state::record::Metadata;
use crate::storage::snapshot::{items, transfer};
use crate::types::member::{Member, Role};
use crate::types::raft::{Entry, LogId, Membership, StoredMembership};

/// Applies `ops` as entries of term 1, starting at log index 1.
pub(crate) fn state_after(ops: impl IntoIterator<Item = Op>) -> State {
    let mut state = State::default();
    for (index, op) in (1..).zip(ops) {
        apply(&mut state, index, op);
    }
    state
}

pub(crate) fn apply(state: &mut State, index: u64, op: Op) -> Reply {
    apply_at(state, index, 1000 + index, Command::encode(&op).unwrap()).reply
}

/// Applies `command` at `index` with the leader's clock at `clock_ms`.
pub(crate) fn apply_at(
    state: &mut State,
    index: u64,
    clock_ms: u64,
    command: Command,
) -> ApplyResult {
    let payload = EntryPayload::Normal(command.with_clock(clock_ms));
    let entry = Entry {
        log_id: LogId::new_term_index(1, index),
        payload,
    };
    apply_entry(state, entry, &mut Changes::default()).unwrap()
}

/// Returns the context of a restricted principal whose token has `name` as both its name and its
/// ID.
pub(crate) fn principal_context(name: &str) -> WriteContext {
    let principal = Principal {
        name: name.into(),
        token_id: Some(name.into()),
        restricted: true,
    };
    WriteContext {
        principal: Some(principal),
        ..WriteContext::default()
    }
}

/// Returns an operation that creates the token used by [`principal_context`]. If `ttl_ms` is 0, the
/// token never expires.
pub(crate) fn create_token(name: &str, ttl_ms: u64) -> Op {
    Op::CreateToken {
        id: name.into(),
        name: name.into(),
        ttl_ms: NonZeroU64::new(ttl_ms),
        data: Bytes::new(),
    }
}

pub(crate) fn put(key: &str, value: &[u8]) -> Op {
    Op::Put {
        key: key.into(),
        value: Bytes::copy_from_slice(value),
        content_type: "text/plain".into(),
    }
}

pub(crate) fn age(name: &str, age: u8) -> Op {
    Op::AgeAppend {
        name: name.into(),
        age,
    }
}

/// Returns a small state with every kind of content.
pub(crate) fn sample_state() -> State {
    let mut state = state_after([
        put("a", b"1"),
        put("a/b", b""),
        put("large", &[7; 9000]),
        age("Lukas", 31),
        age("Lukas", 32),
        age("Zoë 🔥", 0),
    ]);
    let members = [(1, Member::new("n1", "localhost:1"))];
    let membership = crate::types::raft::Membership::new(
        vec![[1].into()],
        std::collections::BTreeMap::from(members),
    )
    .unwrap();
    let entry = Entry {
        log_id: LogId::new_term_index(1, 7),
        payload: EntryPayload::Membership(membership),
    };
    apply_entry(&mut state, entry, &mut Changes::default()).unwrap();
    state
}

/// Dumps `state` for comparison, one line per item. Values are represented by length and checksum.
pub(crate) fn dump_state(state: &State) -> Vec<String> {
    let mut lines = vec![format!(
        "{:?} clock {} bytes {} hash {:x}",
        state.snapshot_meta(),
        state.clock_ms,
        state.data_bytes,
        state.hash
    )];
    for (key, record) in &state.keys {
        let Metadata {
            content_type,
            revision,
            created_revision,
            expires_at_ms,
            hash: _,
        } = &**record;
        let (len, checksum) = (record.value().len(), crc32fast::hash(record.value()));
        lines.push(format!(
            "{key}: {len} bytes {checksum:08x} {content_type} {revision} {created_revision} \
             {expires_at_ms:?}"
        ));
    }
    for (name, list) in &state.ages {
        let ages: Vec<u8> = list.iter().collect();
        lines.push(format!(
            "{name}: {} ages {:08x} {:?}",
            ages.len(),
            crc32fast::hash(&ages),
            list.revision()
        ));
    }
    lines.push(format!(
        "{:?} {:?} {:?}",
        state.session_usage, state.cached_responses.key_usage, state.cached_responses.byte_usage
    ));
    lines.extend(state.expiries.iter().map(|expiry| format!("{expiry:?}")));
    lines.extend(
        state
            .cached_responses
            .iter()
            .map(|entry| format!("{entry:?}")),
    );
    lines
}

#[test]
fn puts_and_deletes() {
    let mut state = State::default();
    assert_eq!(
        apply(&mut state, 1, put("k", b"one")),
        Reply::Written { created: true }
    );
    assert_eq!(state.data_bytes, 1 + 3 + 10);
    assert_eq!(
        apply(&mut state, 2, put("k", b"three")),
        Reply::Written { created: false }
    );
    let record = state.keys.get("k").unwrap();
    assert_eq!((record.revision, record.created_revision), (2, 1));
    assert_eq!(state.data_bytes, 1 + 5 + 10);
    assert_eq!(
        apply(&mut state, 3, Op::Delete { key: "k".into() }),
        Reply::Deleted { existed: true }
    );
    assert_eq!(
        apply(&mut state, 4, Op::Delete { key: "k".into() }),
        Reply::Deleted { existed: false }
    );
    assert_eq!((state.data_bytes, state.revision()), (0, 4));
}

#[test]
fn ages_keep_their_order() {
    let mut state = state_after([age("n", 3), age("m", 9), age("n", 1), age("n", 2)]);
    assert_eq!(
        state.ages.get("n").unwrap().iter().collect::<Vec<_>>(),
        [3, 1, 2]
    );
    assert_eq!(state.data_bytes, 2 + 4);
    let delete = Op::AgeDelete { name: "n".into() };
    assert_eq!(
        apply(&mut state, 5, delete.clone()),
        Reply::Deleted { existed: true }
    );
    assert_eq!(
        apply(&mut state, 6, delete),
        Reply::Deleted { existed: false }
    );
    assert_eq!(state.data_bytes, 2);
}

#[test]
fn view_is_unaffected_by_later_writes() {
    let mut state = state_after([put("k", b"old"), age("n", 1)]);
    let view: View = Arc::new(state.clone());
    apply(&mut state, 3, put("k", b"new"));
    apply(&mut state, 4, age("n", 2));
    assert_eq!(view.keys.get("k").unwrap().value(), b"old");
    assert_eq!(view.ages.get("n").unwrap().len(), 1);
    assert_eq!(view.revision(), 2);
}

#[test]
fn cluster_clock_is_monotonic() {
    let mut state = State::default();
    for (index, clock_ms, expected) in [(1, 50, 50), (2, 20, 50), (3, 51, 51)] {
        let command = Command::encode(&age("n", 1)).unwrap().with_clock(clock_ms);
        let entry = Entry {
            log_id: LogId::new_term_index(1, index),
            payload: EntryPayload::Normal(command),
        };
        apply_entry(&mut state, entry, &mut Changes::default()).unwrap();
        assert_eq!(state.clock_ms, expected);
    }
}

/// The hash reflects every change, regardless of how the state was reached, and deleted data leaves
/// no trace in it.
#[test]
fn hash_depends_only_on_contents() {
    let mut state = sample_state();
    let recomputed = |state: &State| {
        let mut bytes = Vec::new();
        transfer::write(state, &mut bytes).unwrap();
        let (fresh, _) = transfer::read(&bytes[..], |_| NullSink).unwrap();
        (fresh.hash, fresh.data_bytes)
    };
    let mut seen = vec![state.hash];
    let ops = [
        put("a", b"2"),
        put("a", b"2"),
        put("z", &[9; 5000]),
        age("Lukas", 1),
        Op::Delete { key: "a/b".into() },
        Op::AgeDelete {
            name: "Lukas".into(),
        },
    ];
    for (index, op) in (8..).zip(ops) {
        apply(&mut state, index, op);
        assert_eq!((state.hash, state.data_bytes), recomputed(&state));
        assert!(!seen.contains(&state.hash), "the hash did not change");
        seen.push(state.hash);
    }
    for (index, key) in (20..).zip(["a", "large", "z"]) {
        apply(&mut state, index, Op::Delete { key: key.into() });
    }
    apply(
        &mut state,
        30,
        Op::AgeDelete {
            name: "Zo\u{eb} \u{1f525}".into(),
        },
    );
    assert_eq!((state.hash, state.data_bytes), (0, 0));
}

/// An item sink that discards everything.
pub(crate) struct NullSink;

impl items::ItemSink for NullSink {
    fn put(&mut self, _: &items::ItemV1<'_>) -> std::io::Result<()> {
        Ok(())
    }
}

/// Returns one precondition of each kind.
fn all_preconditions() -> Vec<Precondition> {
    vec![
        Precondition::Exists,
        Precondition::Absent,
        Precondition::Revisions(vec![258]),
        Precondition::NotRevisions(vec![1, 2]),
    ]
}

/// Returns a transaction with every kind of condition and operation.
fn full_txn() -> Txn {
    let (key, value) = ("a".to_owned(), Bytes::from_static(b"v"));
    let test = |test| Condition {
        key: "a".into(),
        predicate: test,
    };
    Txn {
        conditions: vec![
            test(Predicate::Precondition(Precondition::Exists)),
            test(Predicate::Value(value.clone())),
        ],
        then: vec![
            TxnOp::Put {
                key: key.clone(),
                value,
                content_type: "t".into(),
                ttl_ms: NonZeroU64::new(258),
                session: None,
            },
            TxnOp::Delete { key: key.clone() },
        ],
        or_else: vec![
            TxnOp::Get { key: key.clone() },
            TxnOp::Add { key, by: -258 },
        ],
    }
}

/// Returns a membership in which every field is set.
fn full_membership() -> Membership {
    let member = Member {
        http: "h:2".into(),
        role: Role::Learner,
        replaces: Some(258),
        reserved: true,
        public_key: vec![1],
        ..Member::new("n1", "h:1")
    };
    Membership::new(vec![[1].into()], BTreeMap::from([(1, member)])).unwrap()
}

/// Covers every on-disk format of this crate, except those that have golden bytes next to their own
/// code.
#[test]
fn golden_bytes_on_disk() {
    use crate::codec::encode_v2;
    use crate::state::idempotency_table::CachedResponse;
    use crate::storage::snapshot::items::{CachedResponseV1, MetaV2};
    use crate::testing::golden;
    use crate::types::membership_codec;

    let state = sample_state();
    let mut written: Vec<(String, Vec<u8>)> = Vec::new();
    let mut add_case = |name: &str, bytes: Vec<u8>| written.push((name.to_owned(), bytes));
    let ops = [
        ("put", put("a/b", b"\0\xff")),
        ("delete", Op::Delete { key: "a".into() }),
        ("age append", age("n", 9)),
        ("age delete", Op::AgeDelete { name: "n".into() }),
        (
            "put with",
            Op::PutWithOptions {
                key: "a".into(),
                value: Bytes::from_static(b"v"),
                content_type: "t".into(),
                ttl_ms: NonZeroU64::new(258),
                only_if: all_preconditions(),
            },
        ),
        (
            "delete if",
            Op::DeleteIf {
                key: "a".into(),
                only_if: all_preconditions(),
            },
        ),
        ("delete prefix", Op::DeletePrefix { prefix: "a".into() }),
        ("txn", Op::Txn(full_txn())),
        ("expire", Op::Expire { keys_max: 258 }),
        (
            "age delete if",
            Op::AgeDeleteIf {
                name: "n".into(),
                only_if: all_preconditions(),
            },
        ),
        (
            "put in session",
            Op::PutInSession {
                key: "a".into(),
                value: Bytes::from_static(b"v"),
                content_type: "t".into(),
                session: 258,
                only_if: vec![Precondition::LockHeld {
                    lock: "l".into(),
                    token: 258,
                }],
            },
        ),
        (
            "open session",
            Op::OpenSession {
                ttl_ms: 1000,
                metadata: Bytes::from_static(b"{}"),
            },
        ),
        (
            "end session",
            Op::EndSession {
                session: 258,
                expired: true,
            },
        ),
        (
            "acquire lock",
            Op::AcquireLock {
                lock: "l".into(),
                session: 258,
                permits: 1,
                value: Bytes::from_static(b"v"),
                wait: true,
            },
        ),
        (
            "release lock",
            Op::ReleaseLock {
                lock: "l".into(),
                session: 258,
            },
        ),
        (
            "cancel wait",
            Op::CancelWait {
                lock: "l".into(),
                session: 258,
                revision: 259,
            },
        ),
        (
            "add",
            Op::Add {
                key: "a".into(),
                by: -258,
                only_if: all_preconditions(),
            },
        ),
        ("create token", create_token("t", 258)),
        (
            "revoke token",
            Op::RevokeToken {
                name_or_id: "t".into(),
            },
        ),
    ];
    let key = "k".parse().unwrap();
    let context = WriteContext {
        fences: vec![Fence {
            lock: "l".into(),
            token: 258,
        }],
        ..principal_context("t")
    };
    let idempotent =
        Command::encode_idempotent(&context, &put("a", b"v"), &key, Duration::from_millis(258))
            .unwrap();
    add_case(
        "command idempotent",
        idempotent.with_clock(258).bytes().to_vec(),
    );
    for (name, op) in ops {
        // No wildcard arm: a new operation fails to compile here, as a reminder to add it to the
        // list above.
        match op {
            Op::Put { .. } | Op::Delete { .. } | Op::AgeAppend { .. } | Op::AgeDelete { .. } => {}
            Op::PutWithOptions { .. } | Op::DeleteIf { .. } | Op::DeletePrefix { .. } => {}
            Op::Txn(_) | Op::Expire { .. } | Op::AgeDeleteIf { .. } => {}
            Op::PutInSession { .. } | Op::OpenSession { .. } | Op::EndSession { .. } => {}
            Op::AcquireLock { .. } | Op::ReleaseLock { .. } | Op::CancelWait { .. } => {}
            Op::Add { .. } | Op::CreateToken { .. } | Op::RevokeToken { .. } => {}
        }
        add_case(
            &format!("command {name}"),
            Command::encode(&op)
                .unwrap()
                .with_clock(258)
                .bytes()
                .to_vec(),
        );
    }
    let mut later = state.clone();
    later.membership = Arc::new(StoredMembership::new(state.last_applied, full_membership()));
    add_case(
        "membership",
        membership_codec::encode(later.membership.membership()).unwrap(),
    );
    add_case(
        "meta row",
        encode_v2("meta row", &MetaV2::from(&later)).unwrap(),
    );
    let reply = Reply::Written { created: true };
    let response = CachedResponse {
        fingerprint: 1,
        revision: 2,
        expires_at_ms: 3,
        reply,
    };
    add_case(
        "cached response row",
        encode_v2("cached response row", &CachedResponseV1::from(&response)).unwrap(),
    );
    let mut stream = Vec::new();
    let small = state_after([put("a", b"1"), age("n", 9)]);
    transfer::write(&small, &mut stream).unwrap();
    add_case("snapshot", stream);
    golden::check(golden::ON_DISK, "", &written);
    let golden_snapshot = golden::expected_bytes(golden::ON_DISK, "snapshot").unwrap();
    assert_eq!(
        dump_state(
            &transfer::read(&golden_snapshot[..], |_| NullSink)
                .unwrap()
                .0
        ),
        dump_state(&small)
    );
}
