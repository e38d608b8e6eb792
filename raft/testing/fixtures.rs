//! Operations, and states that result from them.

use std::collections::BTreeMap;
use std::io;
use std::num::NonZeroU64;
use std::time::Duration;

use bytes::Bytes;
use hearthdb_io::codec::{decode_v2, encode_v2};
use hearthdb_state::command::Command;
use hearthdb_state::command::context::WriteContext;
use hearthdb_state::command::key::{Key, KeyRange};
use hearthdb_state::command::op::{Condition, Expiry, Op, Precondition, Predicate, Txn, TxnOp};
use hearthdb_state::command::principal::Submitter;
use hearthdb_state::command::reply::{Reply, TxnError};
use hearthdb_state::snapshot::items::{self, ItemSink, ItemV2};
use hearthdb_state::snapshot::restore::StateBuilder;
use hearthdb_state::state::contents::State;
use hearthdb_state::state::event::Event;
use hearthdb_state::state::history::Changes;
use hearthdb_state::state::record::Metadata;
use hearthdb_state::types::member::Member;
use hearthdb_state::types::raft::{LogId, Membership};
use hearthdb_state::types::write_outcome::CommittedWrite;

pub(crate) const CREATED: Reply = Reply::Written { created: true };
pub(crate) const UPDATED: Reply = Reply::Written { created: false };

/// Applies `ops` as entries of term 1, starting at log index 1.
pub(crate) fn state_after(ops: impl IntoIterator<Item = Op>) -> State {
    let mut state = State::default();
    for (index, op) in (1..).zip(ops) {
        apply(&mut state, index, op);
    }
    state
}

pub(crate) fn apply(state: &mut State, index: u64, op: Op) -> Reply {
    apply_at(state, index, 1000 + index, plain(&op)).reply
}

/// Applies `op` at the next log index.
pub(crate) fn apply_next(state: &mut State, op: Op) -> Reply {
    apply(state, state.applied_index() + 1, op)
}

/// Applies `command` at `index` with the leader's clock at `clock_ms`.
pub(crate) fn apply_at(
    state: &mut State,
    index: u64,
    clock_ms: u64,
    command: Command,
) -> CommittedWrite {
    let (log_id, command) = (LogId::new_term_index(1, index), command.with_clock(clock_ms));
    let outcome = state.apply_command(log_id, command.decode().unwrap(), &mut Changes::default());
    outcome.unwrap()
}

/// Applies `command` at the next log index with the leader's clock at `clock_ms`.
pub(crate) fn apply_when(state: &mut State, clock_ms: u64, command: Command) -> CommittedWrite {
    apply_at(state, state.applied_index() + 1, clock_ms, command)
}

pub(crate) fn plain(op: &Op) -> Command {
    Command::encode(op).unwrap()
}

/// Encodes `op` with an idempotency key and no principal.
pub(crate) fn idempotent(op: &Op, key: &str, window_ms: u64) -> Command {
    let (key, window) = (key.parse().unwrap(), Duration::from_millis(window_ms));
    Command::encode_idempotent(&WriteContext::default(), op, &key, window).unwrap()
}

pub(crate) fn sequenced_key(sequence: u128, number: u64) -> String {
    format!("~{sequence:032x}~{number:016x}")
}

/// Applies a membership with this feature level at the next log index.
pub(crate) fn set_level(state: &mut State, level: u16) {
    let members = BTreeMap::from([(1, Member { level, ..Member::new("n1", "localhost:1") })]);
    let membership = Membership::new(vec![[1].into()], members).unwrap();
    state.apply_membership(LogId::new_term_index(1, state.applied_index() + 1), membership);
}

/// Applies `command` at the next log index and returns its events.
pub(crate) fn try_apply(state: &mut State, command: &Command) -> io::Result<Vec<Event>> {
    changes_of(state, command).map(|changes| changes.events)
}

/// Applies `command` at the next log index and returns its changes.
pub(crate) fn changes_of(state: &mut State, command: &Command) -> io::Result<Changes> {
    let log_id = LogId::new_term_index(1, state.applied_index() + 1);
    let mut changes = Changes::default();
    state.apply_command(log_id, command.decode()?, &mut changes)?;
    Ok(changes)
}

/// Applies `op` at the next log index and returns its events.
pub(crate) fn events_of(state: &mut State, op: &Op) -> Vec<Event> {
    try_apply(state, &plain(op)).unwrap()
}

/// Sets or removes one term of `key`, as if an index with `id` were being built or dropped.
pub(crate) fn set_term(state: &mut State, key: &str, id: u16, term: Option<&str>) {
    let terms = state.get(key).unwrap().terms_with(id, term.map(str::as_bytes));
    state.set_terms(key.as_bytes(), &terms);
}

/// Returns the current value of `key`, without using the cache.
pub(crate) fn value_of(state: &State, key: impl AsRef<[u8]>) -> Bytes {
    state.pin(key).unwrap().read_uncached().unwrap()
}

/// Returns the context of a restricted principal whose token has `name` as both its name and its
/// ID.
pub(crate) fn principal_context(name: &str) -> WriteContext {
    let submitter =
        Submitter::Checked { name: name.into(), token_id: Some(name.into()), restricted: true };
    WriteContext { submitter, ..WriteContext::default() }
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
        expiry: Expiry::Never,
        only_if: vec![],
    }
}

/// Returns a put of the value `v` without a media type.
pub(crate) fn put_with(key: &str, expiry: Expiry, only_if: Vec<Precondition>) -> Op {
    Op::Put { key: key.into(), value: "v".into(), content_type: String::new(), expiry, only_if }
}

pub(crate) fn put_with_ttl(key: &str, ttl_ms: u64) -> Op {
    put_with(key, Expiry::new(None, NonZeroU64::new(ttl_ms)), vec![])
}

pub(crate) fn attach(key: &str, session: u64) -> Op {
    put_with(key, Expiry::Session(session), vec![])
}

/// Returns a request that waits for the lock.
pub(crate) fn acquire(lock: &str, session: u64, permits: u32) -> Op {
    Op::AcquireLock { lock: lock.into(), session, permits, value: Bytes::new(), wait: true }
}

pub(crate) fn condition(key: &str, predicate: Predicate) -> Condition {
    Condition { key: key.into(), predicate }
}

pub(crate) fn unchanged(range: KeyRange, revision: u64, count: u64) -> Condition {
    let predicate = Predicate::Unchanged { end: range.end, revision, count };
    Condition { key: range.start, predicate }
}

pub(crate) fn txn_put_keeping_expiry(key: &str, value: impl AsRef<[u8]>) -> TxnOp {
    let value = Bytes::copy_from_slice(value.as_ref());
    TxnOp::PutKeepingExpiry { key: key.into(), value, content_type: "t".into() }
}

pub(crate) fn txn_get(key: &str) -> TxnOp {
    TxnOp::Get { key: key.into() }
}

pub(crate) fn txn_delete(key: &str) -> TxnOp {
    TxnOp::Delete { key: key.into() }
}

pub(crate) fn txn_add(key: &str, by: i64) -> TxnOp {
    TxnOp::Add { key: key.into(), by, options: Default::default() }
}

pub(crate) fn txn(conditions: Vec<Condition>, then: Vec<TxnOp>, or_else: Vec<TxnOp>) -> Op {
    Op::Txn(Txn { conditions, then, or_else })
}

/// Returns the reply to a transaction that fails at this operation of `then`.
pub(crate) fn txn_failed(operation: u32, reason: TxnError) -> Reply {
    Reply::TxnFailed { succeeded: true, operation, reason }
}

pub(crate) fn txn_put(key: impl Into<Key>, value: impl AsRef<[u8]>) -> TxnOp {
    TxnOp::Put {
        key: key.into(),
        value: Bytes::copy_from_slice(value.as_ref()),
        content_type: String::new(),
        ttl_ms: None,
        session: None,
    }
}

/// Returns a transaction without conditions.
pub(crate) fn txn_of(then: impl IntoIterator<Item = TxnOp>) -> Op {
    txn(vec![], then.into_iter().collect(), vec![])
}

pub(crate) fn age(name: &str, age: u8) -> Op {
    Op::AgeAppend { name: name.into(), age }
}

/// Returns a small state with every kind of content, at log index 7 and revision 6. The value of
/// `large` is in the value log.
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
    let membership = Membership::new(vec![[1].into()], BTreeMap::from(members)).unwrap();
    state.apply_membership(LogId::new_term_index(1, 7), membership);
    state
}

/// Dumps `state` for comparison, one line per item. Values are represented by length and checksum.
pub(crate) fn dump_state(state: &State) -> Vec<String> {
    let mut lines = vec![format!(
        "{:?} revisions {}..={} clock {} bytes {} stored {} hash {:x}",
        state.snapshot_meta(),
        state.compacted_revision(),
        state.revision(),
        state.clock_ms,
        state.data_bytes,
        state.stored_bytes,
        state.hash
    )];
    for record in state.keys.iter() {
        let key = Key::from(record.key());
        let Metadata { revision, created_revision, version, expires_at_ms, .. } =
            &record.metadata();
        let (value, content_type) = (value_of(state, &key), record.content_type());
        let (len, checksum) = (value.len(), crc32fast::hash(&value));
        lines.push(format!(
            "{key:?}: {len} bytes {checksum:08x} {content_type} {revision} {created_revision} \
             {version} {expires_at_ms:?}"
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
        state.sessions, state.cached_responses.key_usage, state.cached_responses.byte_usage
    ));
    lines.extend(state.index_trees.entry_hashes().map(|hash| format!("index entry {hash:x}")));
    lines
        .extend(state.index_trees.expiries().map(|it| format!("{:?} {:?}", it.expiry(), it.key())));
    lines.extend(state.cached_responses.iter().map(|entry| format!("{entry:?}")));
    lines
}

/// Rebuilds `state` from its encoded items. The result shares the value log.
pub(crate) fn rebuild(state: &State) -> State {
    struct Rebuilder(StateBuilder);

    impl ItemSink for Rebuilder {
        fn put(&mut self, item: &ItemV2<'_>) -> io::Result<()> {
            let bytes = encode_v2("item", item)?;
            self.0.apply_change(decode_v2("item", &bytes)?)
        }
    }

    let mut sink = Rebuilder(StateBuilder::default());
    items::entries(state, items::START).for_each(|entry| entry.write_to(&mut sink).unwrap());
    sink.0.finish(&state.into(), state.history.clone()).unwrap()
}
