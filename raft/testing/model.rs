//! A model of the state. Random operation sequences must produce the same replies, revisions and
//! contents as a simple model, including across restores and checkpoints.

use std::collections::BTreeMap;
use std::num::NonZeroU64;

use bytes::Bytes;
use hearthdb_state::command::key::Key;
use hearthdb_state::command::op::{
    AddOptions, Condition, Expiry, Op, Precondition, Predicate, Txn, TxnOp,
};
use hearthdb_state::command::reply::{Rejection, Reply, TxnError};
use hearthdb_state::command::reply::{SessionError, TxnReply, TxnResult, TxnValue};
use hearthdb_state::state::contents::State;
use hearthdb_state::state::locks::{LockEntry, LockRequest};
use hearthdb_state::state::record::INLINE_VALUE_BYTES_MAX;
use hearthdb_state::types::write_outcome::CommittedWrite;
use proptest::collection::vec;
use proptest::prelude::*;

use crate::testing::fixtures::*;

const WINDOW_MS: u64 = 1000;

#[derive(Debug, Clone, PartialEq)]
struct Value {
    bytes: Vec<u8>,
    content_type: String,
    revision: u64,
    created_revision: u64,
    version: u64,
    expires_at_ms: Option<u64>,
    /// The session that the key is attached to.
    session: Option<u64>,
}

#[derive(Debug, Clone, PartialEq)]
struct QueueEntry {
    token: u64,
    session: u64,
    permits: u32,
    value: Vec<u8>,
    revision: u64,
}

#[derive(Debug, Clone)]
struct CachedReply {
    idempotency_key: String,
    op: Op,
    revision: u64,
    expires_at_ms: u64,
    reply: Reply,
}

/// A naive reference implementation of the store.
#[derive(Debug, Clone, Default)]
struct Model {
    revision: u64,
    compacted_revision: u64,
    /// Number of puts, including those that the same transaction undid with a delete.
    puts: u64,
    clock_ms: u64,
    keys: BTreeMap<Key, Value>,
    ages: BTreeMap<String, Vec<u8>>,
    /// The revision of the last append to each list.
    age_revisions: BTreeMap<String, u64>,
    /// The TTL of each session.
    sessions: BTreeMap<u64, u64>,
    /// The queue of each lock, in arrival order.
    locks: BTreeMap<String, Vec<QueueEntry>>,
    /// Cached replies, oldest first.
    cached_replies: Vec<CachedReply>,
    /// Whether the feature level is 10.
    has_sequences: bool,
}

impl Model {
    fn apply(&mut self, clock: u64, idempotency_key: Option<&str>, op: &Op) -> CommittedWrite {
        self.clock_ms = self.clock_ms.max(clock);
        let cached = self.cached_replies.iter().find(|cached| {
            Some(&*cached.idempotency_key) == idempotency_key
                && cached.expires_at_ms > self.clock_ms
        });
        // The steps use only one sequence.
        let sequenced = idempotency_key.filter(|key| self.has_sequences && key.starts_with('~'));
        let is_later = |it: &CachedReply| sequenced.is_some_and(|key| *it.idempotency_key > *key);
        let reply = match (cached, idempotency_key) {
            (Some(cached), _) if cached.op == *op => {
                return CommittedWrite {
                    revision: cached.revision,
                    reply: cached.reply.clone(),
                    replayed: true,
                };
            }
            (Some(_), _) => Reply::KeyReused,
            (None, _) if self.cached_replies.iter().any(is_later) => Reply::KeyReused,
            (None, None) => self.apply_and_count(op, 4 << 20),
            (None, Some(idempotency_key)) => {
                let reply = self.apply_and_count(op, 16 << 10);
                if !matches!(reply, Reply::Rejected(_)) {
                    self.evict_expired();
                    if sequenced.is_some() {
                        self.cached_replies.retain(|it| !it.idempotency_key.starts_with('~'));
                    }
                    self.cached_replies.push(CachedReply {
                        idempotency_key: idempotency_key.into(),
                        op: op.clone(),
                        revision: self.revision,
                        expires_at_ms: self.clock_ms + WINDOW_MS,
                        reply: reply.clone(),
                    });
                }
                reply
            }
        };
        CommittedWrite { revision: self.revision, reply, replayed: false }
    }

    /// Applies `op`, and advances the revision if it changed any data.
    fn apply_and_count(&mut self, op: &Op, bytes_max: u64) -> Reply {
        let before = self.clone();
        let reply = self.apply_op(self.revision + 1, op, bytes_max);
        let is_unchanged = (self.puts, &self.keys, &self.ages, &self.sessions)
            == (before.puts, &before.keys, &before.ages, &before.sessions)
            && (self.locks.values().flatten()).eq(before.locks.values().flatten());
        self.revision += u64::from(!is_unchanged);
        reply
    }

    fn evict_expired(&mut self) {
        self.cached_replies.retain(|entry| entry.expires_at_ms > self.clock_ms);
    }

    fn apply_op(&mut self, revision: u64, op: &Op, bytes_max: u64) -> Reply {
        if let Some(rejection) = self.failed_precondition(op) {
            return rejection;
        }
        match op {
            Op::Put { key, value, content_type, expiry, .. } => {
                let old = self.keys.get(key).cloned();

                if matches!(expiry, Expiry::Session(id) if !self.sessions.contains_key(id)) {
                    return Reply::SessionFailed(SessionError::NoSession);
                }
                let created = self.put(revision, key, value, content_type, expiry.ttl_ms());
                let new = self.keys.get_mut(key).unwrap();
                match (expiry, old) {
                    (Expiry::Session(id), _) => new.session = Some(*id),
                    (Expiry::Keep, Some(old)) => {
                        (new.expires_at_ms, new.session) = (old.expires_at_ms, old.session);
                    }
                    _ => {}
                }
                Reply::Written { created }
            }
            Op::Delete { key, .. } => Reply::Deleted { existed: self.keys.remove(key).is_some() },
            Op::DeletePrefix { prefix } => {
                let before = self.keys.len();
                self.keys.retain(|key, _| !key.starts_with(prefix));
                Reply::PrefixDeleted { keys: (before - self.keys.len()) as u64 }
            }
            Op::AgeAppend { name, age } => {
                self.age_revisions.insert(name.clone(), revision);
                let list = self.ages.entry(name.clone()).or_default();
                list.push(*age);
                Reply::Written { created: list.len() == 1 }
            }
            Op::AgeDelete { name, .. } => {
                Reply::Deleted { existed: self.ages.remove(name).is_some() }
            }
            Op::Txn(txn) => self.apply_txn(revision, txn, bytes_max),
            Op::Expire { keys_max } => self.expire(*keys_max as usize),
            Op::OpenSession { id: None, ttl_ms, .. } => {
                self.sessions.insert(revision, *ttl_ms);
                Reply::Written { created: true }
            }
            Op::EndSession { session, .. } => {
                self.keys.retain(|_, value| value.session != Some(*session));
                self.locks
                    .values_mut()
                    .for_each(|queue| queue.retain(|entry| entry.session != *session));
                Reply::Deleted { existed: self.sessions.remove(session).is_some() }
            }
            Op::AcquireLock { lock, session, permits, value, wait } => {
                self.acquire_lock(revision, lock, *session, *permits, value, *wait)
            }
            Op::ReleaseLock { lock, session } | Op::CancelWait { lock, session, .. } => {
                let queue = self.locks.entry(lock.clone()).or_default();
                let Some(index) = queue.iter().position(|entry| entry.session == *session) else {
                    return Reply::Deleted { existed: false };
                };
                let granted = index < queue[index].permits as usize;
                if matches!(op, Op::CancelWait { revision, .. }
                    if granted || *revision != queue[index].revision)
                {
                    return Reply::Lock { token: queue[index].token, granted };
                }
                queue.remove(index);
                Reply::Deleted { existed: true }
            }
            Op::Add { key, by, .. } => self
                .add(revision, key, *by, AddOptions::default())
                .map_or_else(|reason| txn_failed(0, reason), Reply::Added),
            &Op::Compact { revision: requested, .. } if requested > self.revision => {
                let current = self.revision;
                Reply::Rejected(Rejection::FutureRevision { requested, current })
            }
            Op::Compact { revision, .. } => {
                self.compacted_revision = self.compacted_revision.max(*revision);
                Reply::Compacted { revision: self.compacted_revision }
            }
            Op::OpenSession { .. }
            | Op::ExpireSession { .. }
            | Op::HashCheck
            | Op::CreateToken { .. }
            | Op::RevokeToken { .. }
            | Op::SetAccounts(_)
            | Op::CreateLogin { .. }
            | Op::CreateIndex { .. }
            | Op::DropIndex { .. }
            | Op::AdvanceIndex { .. }
            | Op::SetApplication { .. }
            | Op::HoldHistory { .. }
            | Op::SetWallClock { .. }
            | Op::Import { .. } => {
                unreachable!("not generated")
            }
        }
    }

    fn expire(&mut self, keys_max: usize) -> Reply {
        let mut expired: Vec<(u64, Key)> = self
            .keys
            .iter()
            .filter_map(|(key, v)| Some((v.expires_at_ms?, key.clone())))
            .filter(|(at_ms, _)| *at_ms <= self.clock_ms)
            .collect();
        expired.sort();
        while expired.len() > keys_max {
            expired.remove(keys_max.div_ceil(2));
        }
        for (_, key) in &expired {
            self.keys.remove(key);
        }
        self.evict_expired();
        Reply::Expired { keys: expired.len() as u64 }
    }

    /// Returns the reply for the first failed precondition, if any.
    fn failed_precondition(&self, op: &Op) -> Option<Reply> {
        let (only_if, current) = match op {
            Op::Put { key, only_if, .. }
            | Op::Delete { key, only_if }
            | Op::Add { key, only_if, .. } => (only_if, self.keys.get(key).map(|v| v.revision)),
            Op::AgeDelete { name, only_if } => {
                (only_if, self.ages.get(name).map(|_| self.age_revisions[name]))
            }
            _ => return None,
        };
        only_if.iter().find(|precondition| !self.precondition_holds(precondition, current)).map(
            |failed| match failed {
                Precondition::LockHeld { .. } => Reply::SessionFailed(SessionError::NotHeld),
                _ => Reply::PreconditionFailed { current },
            },
        )
    }

    fn precondition_holds(&self, precondition: &Precondition, current: Option<u64>) -> bool {
        match (precondition, current) {
            (Precondition::Exists, current) => current.is_some(),
            (Precondition::Absent, current) => current.is_none(),
            (Precondition::Revisions(_), None) => false,
            (Precondition::Revisions(revisions), Some(revision)) => revisions.contains(&revision),
            (Precondition::NotRevisions(_), None) => true,
            (Precondition::NotRevisions(revisions), Some(revision)) => {
                !revisions.contains(&revision)
            }
            (Precondition::LockHeld { lock, token }, _) => {
                let queue = self.locks.get(lock).map_or(&[][..], Vec::as_slice);
                let holders =
                    queue.iter().take(queue.first().map_or(0, |first| first.permits as usize));
                holders.into_iter().any(|entry| entry.token == *token)
            }
        }
    }

    fn acquire_lock(
        &mut self,
        revision: u64,
        lock: &str,
        session: u64,
        permits: u32,
        value: &[u8],
        wait: bool,
    ) -> Reply {
        let rejected = Reply::SessionFailed;
        if !self.sessions.contains_key(&session) {
            return rejected(SessionError::NoSession);
        }
        let queue = self.locks.entry(lock.to_owned()).or_default();
        if let Some(first) = queue.first().filter(|first| first.permits != permits) {
            return rejected(SessionError::PermitsMismatch { permits: first.permits });
        }
        let position = queue.iter().position(|entry| entry.session == session);
        let entry = |token| QueueEntry { token, session, permits, value: value.to_vec(), revision };
        match position {
            Some(position) => {
                let token = queue[position].token;
                let granted = position < permits as usize;
                if granted || wait {
                    queue[position] = entry(token);
                }
                Reply::Lock { token, granted }
            }
            None if queue.len() >= permits as usize && !wait => rejected(SessionError::LockTaken),
            None => {
                queue.push(entry(revision));
                Reply::Lock { token: revision, granted: queue.len() <= permits as usize }
            }
        }
    }

    fn put(
        &mut self,
        revision: u64,
        key: &Key,
        value: &[u8],
        content_type: &str,
        ttl: Option<NonZeroU64>,
    ) -> bool {
        self.puts += 1;
        let old = self.keys.get(key);
        let value = Value {
            bytes: value.to_vec(),
            content_type: content_type.to_owned(),
            revision,
            created_revision: old.map_or(revision, |v| v.created_revision),
            version: old.map_or(1, |v| v.version + 1),
            expires_at_ms: ttl.map(|ttl| self.clock_ms + ttl.get() + 1),
            session: None,
        };
        self.keys.insert(key.clone(), value).is_none()
    }

    fn apply_txn(&mut self, revision: u64, txn: &Txn, bytes_max: u64) -> Reply {
        let succeeded = txn.conditions.iter().all(|Condition { key, predicate }| {
            let value = self.keys.get(key);
            match predicate {
                Predicate::Precondition(precondition) => {
                    self.precondition_holds(precondition, value.map(|v| v.revision))
                }
                Predicate::Value(expected) => value.is_some_and(|v| v.bytes == *expected),
                Predicate::Version(expected) => value.map_or(0, |v| v.version) == *expected,
                Predicate::Compare(_)
                | Predicate::Unchanged { .. }
                | Predicate::IndexUnchanged { .. } => {
                    unreachable!("not generated")
                }
            }
        });
        let before = self.clone();
        let mut read_bytes = 0;
        let mut results = Vec::new();
        for (operation, op) in (0..).zip(if succeeded { &txn.then } else { &txn.or_else }) {
            let mut result = self.apply_txn_op(revision, op);
            if let Ok(TxnResult::Get(Some(read))) = &result {
                read_bytes += read.value.len() as u64;
                if read_bytes > bytes_max {
                    result = Err(TxnError::ResultTooLarge { bytes_max });
                }
            }
            match result {
                Ok(result) => results.push(result),
                Err(reason) => {
                    *self = before;
                    return Reply::TxnFailed { succeeded, operation, reason };
                }
            }
        }
        Reply::Txn(Box::new(TxnReply { succeeded, results }))
    }

    fn apply_txn_op(&mut self, revision: u64, op: &TxnOp) -> Result<TxnResult, TxnError> {
        Ok(match op {
            TxnOp::Put { key, value, content_type, ttl_ms, session } => {
                if let Some(id) = session.filter(|id| !self.sessions.contains_key(id)) {
                    return Err(TxnError::Session(id, SessionError::NoSession));
                }
                let created = self.put(revision, key, value, content_type, *ttl_ms);
                self.keys.get_mut(key).unwrap().session = *session;
                TxnResult::Put { created }
            }
            TxnOp::PutKeepingExpiry { key, value, content_type } => {
                let kept = self.keys.get(key).map(|old| (old.expires_at_ms, old.session));
                let created = self.put(revision, key, value, content_type, None);
                let new = self.keys.get_mut(key).unwrap();
                (new.expires_at_ms, new.session) = kept.unwrap_or_default();
                TxnResult::Put { created }
            }
            TxnOp::Delete { key } => {
                TxnResult::Deleted { existed: self.keys.remove(key).is_some() }
            }
            TxnOp::Get { key } => TxnResult::Get(self.keys.get(key).map(|v| TxnValue {
                value: v.bytes.clone().into(),
                content_type: v.content_type.clone(),
                revision: v.revision,
                created_revision: v.created_revision,
                version: v.version,
                expires_in_ms: v.expires_at_ms.map(|at| at.saturating_sub(self.clock_ms)),
            })),
            TxnOp::Add { key, by, options } => {
                TxnResult::Added(self.add(revision, key, *by, *options)?)
            }
            _ => unreachable!("not generated"),
        })
    }

    fn add(
        &mut self,
        revision: u64,
        key: &Key,
        by: i64,
        options: AddOptions,
    ) -> Result<i64, TxnError> {
        let old = self.keys.get(key).cloned();
        let text = old.as_ref().map_or("0", |v| str::from_utf8(&v.bytes).unwrap());
        let number: i64 = text.parse().map_err(|_| TxnError::NotAnInteger)?;
        let sum = number.checked_add(by).ok_or(TxnError::Overflow)?;
        let bound = match by.signum() {
            1 => options.max.filter(|max| sum > *max),
            -1 => options.min.filter(|min| sum < *min),
            _ => None,
        };
        if let Some(bound) = bound {
            let expires_in_ms =
                old.and_then(|v| Some(v.expires_at_ms?.saturating_sub(self.clock_ms)));
            return Err(TxnError::OutOfBounds { value: number, bound, expires_in_ms });
        }
        let content_type = old.as_ref().map_or("text/plain", |v| &v.content_type);
        self.put(revision, key, sum.to_string().as_bytes(), content_type, options.ttl_ms);
        if let Some(old) = old {
            let new = self.keys.get_mut(key).unwrap();
            (new.expires_at_ms, new.session) = (old.expires_at_ms, old.session);
        }
        Ok(sum)
    }

    fn assert_matches(&self, state: &State) {
        let keys: BTreeMap<Key, Value> = state
            .keys
            .iter()
            .map(|record| (Key::from(record.key()), record))
            .filter(|(key, _)| !key.is_internal())
            .map(|(key, r)| {
                let value = Value {
                    bytes: value_of(state, &key).to_vec(),
                    content_type: r.content_type().to_string(),
                    revision: r.revision,
                    created_revision: r.created_revision(),
                    version: r.version(),
                    expires_at_ms: r.expires_at_ms(),
                    session: r.session(),
                };
                (key.clone(), value)
            })
            .collect();
        assert_eq!(keys, self.keys);
        let ages: BTreeMap<String, Vec<u8>> = state
            .ages
            .iter()
            .map(|(name, list)| (name.to_string(), list.iter().collect()))
            .collect();
        assert_eq!(ages, self.ages);
        let sessions: BTreeMap<u64, u64> =
            state.sessions_after(0).map(|session| (session.id, session.ttl_ms)).collect();
        assert_eq!(sessions, self.sessions);
        for (lock, expected) in &self.locks {
            let queue = state.lock_entries(lock).enumerate().map(|(index, entry)| {
                let LockEntry {
                    token,
                    granted,
                    request: LockRequest { session, permits, value, .. },
                    ..
                } = entry;
                assert_eq!(granted, index < permits as usize);
                // The revision matters only while the entry waits.
                let revision = if granted { expected[index].revision } else { entry.revision };
                QueueEntry { token, session, permits, value: value.to_vec(), revision }
            });
            assert_eq!(&queue.collect::<Vec<_>>(), expected, "{lock}");
        }
        assert_eq!(state.clock_ms, self.clock_ms);
        assert_eq!(state.revision(), self.revision);
        assert_eq!(state.compacted_revision(), self.compacted_revision);
        let sizes = self.keys.values().map(|value| value.bytes.len());
        let stored_bytes: usize = sizes.filter(|bytes| *bytes > INLINE_VALUE_BYTES_MAX).sum();
        assert_eq!(state.stored_bytes, stored_bytes as u64);
        let cached: BTreeMap<&str, u64> = state
            .cached_responses
            .iter()
            .map(|cached_entry| (cached_entry.key(), cached_entry.revision()))
            .collect();
        let expected: BTreeMap<&str, u64> = self
            .cached_replies
            .iter()
            .map(|reply| (reply.idempotency_key.as_str(), reply.revision))
            .collect();
        assert_eq!(cached, expected);
    }
}

/// Maps the random numbers in `op` to existing session IDs and fencing tokens. Otherwise, almost
/// none of them would be valid.
fn with_valid_ids(mut op: Op, model: &Model) -> Op {
    let index_of = |number: u64, len: usize| usize::try_from(number).unwrap() % len;
    let pick_session = |number: &mut u64| {
        let known = model.sessions.len().max(1);
        *number = model.sessions.keys().nth(index_of(*number, known)).copied().unwrap_or(*number);
    };
    match &mut op {
        Op::Put { expiry: Expiry::Session(session), only_if, .. } => {
            pick_session(session);
            for precondition in only_if {
                if let Precondition::LockHeld { lock, token } = precondition
                    && let Some(entry) =
                        model.locks.get(lock).and_then(|queue| queue.get(index_of(*token, 3)))
                {
                    *token = entry.token;
                }
            }
        }
        Op::EndSession { session, .. }
        | Op::AcquireLock { session, .. }
        | Op::ReleaseLock { session, .. } => {
            pick_session(session);
        }
        Op::CancelWait { lock, session, revision } => {
            pick_session(session);
            let entry =
                model.locks.get(lock).into_iter().flatten().find(|entry| entry.session == *session);
            *revision += entry.map_or(0, |entry| entry.revision);
        }
        Op::Txn(txn) => {
            for op in &mut txn.then {
                if let TxnOp::Put { session: Some(session), .. } = op {
                    pick_session(session);
                }
            }
        }
        _ => {}
    }
    op
}

/// One test step: an operation with an offset to the leader's clock, a round trip of the state
/// through its items or a checkpoint, or an upgrade.
#[derive(Debug, Clone)]
pub(crate) enum Step {
    Apply { op: Op, idempotency_key: Option<String>, clock_ms: i64 },
    Rebuild,
    Checkpoint,
    RaiseLevel,
}

fn key() -> impl Strategy<Value = Key> {
    prop::sample::select(vec![&b"a"[..], b"a/1", b"a/\xff", b"b", b"n"]).prop_map(Key::from)
}

fn value() -> impl Strategy<Value = Bytes> {
    let small_values =
        ["", "1", "-7", "9223372036854775807", "x"].map(|text| Bytes::from_static(text.as_bytes()));
    let large_values = [
        (b'y', INLINE_VALUE_BYTES_MAX),
        (b'y', INLINE_VALUE_BYTES_MAX + 1),
        (b'y', 9000),
        (b'z', 9000),
    ];
    let large_values = large_values.map(|(byte, bytes)| Bytes::from(vec![byte; bytes]));
    prop_oneof![
        3 => prop::sample::select(small_values.to_vec()),
        2 => prop::sample::select(large_values.to_vec()),
    ]
}

fn content_type() -> impl Strategy<Value = String> {
    prop::sample::select(vec!["", "text/plain", "x/y"]).prop_map(String::from)
}

fn ttl() -> impl Strategy<Value = Option<NonZeroU64>> {
    prop_oneof![Just(None), (1..2000u64).prop_map(NonZeroU64::new)]
}

/// Uses small revisions, to match the number of steps.
fn precondition() -> impl Strategy<Value = Precondition> {
    prop_oneof![
        Just(Precondition::Exists),
        Just(Precondition::Absent),
        vec(1..40u64, 0..20).prop_map(Precondition::Revisions),
        vec(1..40u64, 0..20).prop_map(Precondition::NotRevisions),
        (lock(), 1..40u64).prop_map(|(lock, token)| Precondition::LockHeld { lock, token }),
    ]
}

fn lock() -> impl Strategy<Value = String> {
    prop::sample::select(vec!["l", "l2"]).prop_map(String::from)
}

fn txn_op() -> impl Strategy<Value = TxnOp> {
    prop_oneof![
        (key(), value(), content_type(), ttl(), prop::option::weighted(0.3, 0..40u64)).prop_map(
            |(key, value, content_type, ttl_ms, session)| TxnOp::Put {
                key,
                value,
                content_type,
                ttl_ms,
                session: session.filter(|_| ttl_ms.is_none())
            }
        ),
        (key(), value(), content_type()).prop_map(|(key, value, content_type)| {
            TxnOp::PutKeepingExpiry { key, value, content_type }
        }),
        key().prop_map(|key| TxnOp::Delete { key }),
        key().prop_map(|key| TxnOp::Get { key }),
        (key(), -9..9i64, ttl(), prop::option::of(-9..0i64), prop::option::of(0..9i64)).prop_map(
            |(key, by, ttl_ms, min, max)| TxnOp::Add {
                key,
                by,
                options: AddOptions { ttl_ms, min, max }
            }
        ),
    ]
}

fn condition() -> impl Strategy<Value = Condition> {
    let test = prop_oneof![
        precondition().prop_map(Predicate::Precondition),
        value().prop_map(Predicate::Value),
        (0..3u64).prop_map(Predicate::Version),
    ];
    (key(), test).prop_map(|(key, test)| Condition { key, predicate: test })
}

fn put_op(
    expiry: impl Strategy<Value = Expiry>,
    preconditions_max: usize,
) -> impl Strategy<Value = Op> {
    let only_if = vec(precondition(), 0..=preconditions_max);
    (key(), value(), content_type(), expiry, only_if).prop_map(
        |(key, value, content_type, expiry, only_if)| Op::Put {
            key,
            value,
            content_type,
            expiry,
            only_if,
        },
    )
}

fn op() -> impl Strategy<Value = Op> {
    let name = || prop::sample::select(vec!["p", "q"]).prop_map(String::from);
    prop_oneof![
        4 => put_op(Just(Expiry::Never), 0),
        4 => put_op(ttl().prop_map(|ttl_ms| Expiry::new(None, ttl_ms)), 1),
        2 => put_op(Just(Expiry::Keep), 1),
        2 => key().prop_map(Op::delete),
        2 => (key(), vec(precondition(), 1..3))
            .prop_map(|(key, only_if)| Op::Delete { key, only_if }),
        1 => prop::sample::select(vec!["a", "a/", "b", "zz"])
            .prop_map(|prefix| Op::DeletePrefix { prefix: prefix.into() }),
        2 => (name(), 0..=150u8).prop_map(|(name, age)| Op::AgeAppend { name, age }),
        1 => name().prop_map(Op::age_delete),
        1 => (name(), vec(precondition(), 1..3))
            .prop_map(|(name, only_if)| Op::AgeDelete { name, only_if }),
        4 => (vec(condition(), 0..3), vec(txn_op(), 0..6), vec(txn_op(), 0..6))
            .prop_map(|(conditions, then, or_else)| Op::Txn(Txn { conditions, then, or_else })),
        2 => (1..3u32).prop_map(|keys_max| Op::Expire { keys_max }),
        1 => (key(), -9..9i64, vec(precondition(), 0..2))
            .prop_map(|(key, by, only_if)| Op::Add { key, by, only_if }),
        1 => (0..20u64).prop_map(Op::compact),
        8 => session_op(),
    ]
}

/// Sessions are identified by random numbers, which [`with_valid_ids`] maps to real IDs.
fn session_op() -> impl Strategy<Value = Op> {
    let session = || 0..40u64;
    prop_oneof![
        3 => (1000..5000u64).prop_map(|ttl_ms| Op::open_session(None, ttl_ms)),
        1 => (session(), any::<bool>())
            .prop_map(|(session, expired)| Op::EndSession { session, expired }),
        3 => put_op(session().prop_map(Expiry::Session), 1),
        5 => (lock(), session(), 1..3u32, any::<bool>()).prop_map(|(lock, session, permits, wait)| {
            Op::AcquireLock { lock, session, permits, value: Bytes::from_static(b"v"), wait }
        }),
        2 => (lock(), session()).prop_map(|(lock, session)| Op::ReleaseLock { lock, session }),
        2 => (lock(), session(), 0..2u64)
            .prop_map(|(lock, session, revision)| Op::CancelWait { lock, session, revision }),
    ]
}

fn apply_step() -> impl Strategy<Value = Step> {
    let keys = (1..5).flat_map(|number| [format!("k{number}"), sequenced_key(1, number)]);
    let idempotency_key = prop::option::weighted(0.5, prop::sample::select(Vec::from_iter(keys)));
    (op(), idempotency_key, -200..500i64).prop_map(|(op, idempotency_key, clock_ms)| Step::Apply {
        op,
        idempotency_key,
        clock_ms,
    })
}

pub(crate) fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        20 => apply_step(),
        1 => Just(Step::Rebuild),
        2 => Just(Step::Checkpoint),
        2 => Just(Step::RaiseLevel),
    ]
}

/// Runs `steps`. `checkpoint` writes a checkpoint and returns the state to continue with.
pub(crate) fn run_steps(steps: Vec<Step>, mut checkpoint: impl FnMut(State) -> State) {
    let (mut model, mut state) = (Model::default(), State::default());
    let (mut index, mut clock_ms) = (0, 1_000_000_u64);
    // Operations by idempotency key, so that some later steps retry the same request.
    let mut sent: BTreeMap<String, Op> = BTreeMap::new();
    for step in steps {
        match step {
            Step::Apply { op, idempotency_key: key, clock_ms: clock_offset_ms } => {
                index += 1;
                clock_ms = u64::try_from(clock_ms.cast_signed() + clock_offset_ms).unwrap();
                let op = with_valid_ids(op, &model);
                let op = match &key {
                    Some(key) if clock_offset_ms % 3 != 0 => {
                        sent.entry(key.clone()).or_insert(op).clone()
                    }
                    _ => op,
                };
                let command = match &key {
                    None => plain(&op),
                    Some(key) => idempotent(&op, key, WINDOW_MS),
                };
                assert_eq!(
                    apply_at(&mut state, index, clock_ms, command),
                    model.apply(clock_ms, key.as_deref(), &op),
                    "{op:?} with idempotency key {key:?}"
                );
                model.assert_matches(&state);
            }
            Step::RaiseLevel => {
                index += 1;
                set_level(&mut state, 10);
                (model.has_sequences, model.revision) = (true, model.revision.max(1));
            }
            Step::Rebuild => {
                let restored = rebuild(&state);
                assert_eq!(dump_state(&restored), dump_state(&state));
                // The checkpoint is unchanged, so keep the dirty set.
                state = State { dirty: std::mem::take(&mut state.dirty), ..restored };
            }
            Step::Checkpoint => {
                let expected = dump_state(&state);
                state = checkpoint(state);
                assert_eq!(dump_state(&state), expected);
            }
        }
    }
}

pub(crate) fn config(cases: u32) -> ProptestConfig {
    let cases =
        std::env::var("PROPTEST_CASES").ok().and_then(|text| text.parse().ok()).unwrap_or(cases);
    ProptestConfig { cases, failure_persistence: None, ..ProptestConfig::default() }
}
