//! Applies log entries and their operations to the state.

use std::collections::BTreeSet;
use std::io;
use std::num::NonZeroU64;
use std::sync::Arc;

use crate::command::context::WriteContext;
use crate::command::key::Key;
use crate::command::level::LEVEL_9;
use crate::command::op::{
    CACHED_READ_BYTES_MAX, EXPIRY_TIME_MS_MAX, Expiry, Op, PREFIX_KEYS_MAX, Precondition, TxnOp,
};
use crate::command::reply::{Rejection, Reply, SessionError};
use crate::command::{Command, DecodedCommand};
use crate::state::ages::AgeList;
use crate::state::contents::{APPLICATION_KEY, SUMMARY_KEY, State};
use crate::state::history::{Changes, Removal};
use crate::state::locks::LockRequest;
use crate::state::memory_growth::internal_value_bytes;
use crate::state::record::{ContentType, Metadata, Record};
use crate::state::txn_budget::TxnBudget;
use crate::state::{hash, memory};
use crate::types::raft::{LogId, Membership, StoredMembership};
use crate::types::write_outcome::CommittedWrite;

/// Maximum number of expired cached responses that one `Expire` operation removes.
const EXPIRED_RESPONSES_MAX: usize = 1024;
/// Approximate size in bytes of the internal key of a session or lock queue entry.
const INTERNAL_ROW_BYTES: usize = 64;
/// Maximum number of bytes by which a command can grow the data beyond its own size. Covers the
/// digits and content types of a transaction's counters, or the key and row header of an internal
/// record.
const GROWTH_SLACK_BYTES: u64 = 256 * 1024;
/// Grace period before an expired cached response triggers an `Expire` operation. Normally, later
/// idempotent writes remove expired responses first.
const RESPONSE_EXPIRY_GRACE_MS: u64 = 10_000;

impl State {
    /// Applies a command of the entry at `log_id`, adds the resulting events to `changes`, and
    /// returns the outcome.
    ///
    /// # Errors
    /// Fails if the command cannot be decoded, or needs a value that cannot be read. The state is
    /// then unusable and the node must stop, because skipping the command would make the replicas
    /// diverge.
    pub fn apply_command(
        &mut self,
        log_id: LogId,
        command: &Command,
        changes: &mut Changes,
    ) -> io::Result<CommittedWrite> {
        changes.begin_revision(self.revision + 1);
        let clock_before_ms = self.clock_ms;
        let result = self.execute(log_id.index, changes, command)?;
        debug_assert!(self.clock_ms >= clock_before_ms, "the clock went backwards");
        debug_assert!(self.compacted_revision() <= self.revision);
        self.mark_applied(log_id);
        Ok(result)
    }

    /// Applies the membership entry at `log_id`.
    pub fn apply_membership(&mut self, log_id: LogId, membership: Membership) {
        self.membership = Arc::new(StoredMembership::new(Some(log_id), membership));
        // As in etcd, an empty cluster is at revision 1, so that 0 can mean "none".
        self.revision = self.revision.max(1);
        self.mark_applied(log_id);
    }

    /// Applies the empty entry at `log_id`, which only advances the log index.
    pub fn apply_empty(&mut self, log_id: LogId) {
        self.mark_applied(log_id);
    }

    fn mark_applied(&mut self, log_id: LogId) {
        self.last_applied = Some(log_id);
        self.dirty.enforce_limit(self.keys.len() + self.ages.len() + self.cached_responses.len());
    }

    /// Checks a command's principal, idempotency key, fences and quota, in this order, and applies
    /// it.
    fn execute(
        &mut self,
        log_index: u64,
        changes: &mut Changes,
        command: &Command,
    ) -> io::Result<CommittedWrite> {
        let DecodedCommand { clock_ms, data_bytes_max, mut context, idempotency, op } =
            command.decode()?;
        self.clock_ms = self.clock_ms.max(clock_ms);
        changes.ordinary_writes += u64::from(!context.bulk);
        if let Err(rejection) = self.authorize(&context, &op) {
            return Ok(self.outcome(Reply::Rejected(rejection)));
        }
        if let Some(idempotency) = &idempotency {
            if let Some(replayed) = self.replay_cached_reply(idempotency)? {
                return Ok(replayed);
            }
            context.read_bytes_max = context.read_bytes_max.min(CACHED_READ_BYTES_MAX);
        }
        changes.reads.is_reply_cached = idempotency.is_some();
        let is_import = matches!(op, Op::Import { .. });
        let is_hash_check = matches!(op, Op::HashCheck);
        // The branch of a transaction is only estimated until it is applied.
        let may_grow = || matches!(op, Op::Txn(_)) || self.writes_value(&op);
        let growth_bytes_max = command.bytes().len() as u64 + GROWTH_SLACK_BYTES;
        let mut reply = if context
            .fences
            .iter()
            .any(|fence| self.holds_lock(&fence.lock, fence.token) != Some(true))
        {
            Reply::SessionFailed(SessionError::NotHeld)
        } else if self.data_bytes + growth_bytes_max > data_bytes_max && may_grow() {
            self.apply_within_quota(changes, op, &context, data_bytes_max)
        } else {
            self.apply_op(changes, op, &context)
        };
        if changes.is_modified {
            self.revision = changes.revision();
        }
        self.history.commit(changes, self.clock_ms)?;
        if is_import && changes.is_modified {
            self.finish_import();
        }
        if let Some(idempotency) = &idempotency
            && !matches!(reply, Reply::Rejected(_))
        {
            reply = self.cache_reply(idempotency, reply)?;
        }
        if is_hash_check {
            reply = Reply::HashCheck { log_index };
        }
        Ok(self.outcome(reply))
    }

    /// Returns the outcome of the command that was just applied.
    pub(super) fn outcome(&self, reply: Reply) -> CommittedWrite {
        CommittedWrite { revision: self.revision, reply, replayed: false }
    }

    /// Applies `op` unless it grows the data beyond the quota.
    fn apply_within_quota(
        &mut self,
        changes: &mut Changes,
        op: Op,
        context: &WriteContext,
        data_bytes_max: u64,
    ) -> Reply {
        // After the quota was lowered, a write that does not grow the data still succeeds.
        let allowed_bytes = self.data_bytes.max(data_bytes_max);
        self.atomically(changes, |state, changes| {
            let reply = state.apply_op(changes, op, context);
            if state.data_bytes > allowed_bytes {
                return Err(Reply::Rejected(Rejection::QuotaExceeded(data_bytes_max)));
            }
            Ok(reply)
        })
    }

    /// Runs `apply`, and rolls its changes back if it fails. They must be the command's first
    /// changes.
    pub(super) fn atomically(
        &mut self,
        changes: &mut Changes,
        apply: impl FnOnce(&mut Self, &mut Changes) -> Result<Reply, Reply>,
    ) -> Reply {
        // The maps are persistent data structures, so only the tree nodes that change are copied.
        let before = self.clone();
        debug_assert!(!changes.is_modified);
        match apply(self, changes) {
            Ok(reply) => reply,
            Err(reply) => {
                // The touched keys stay dirty: checkpointing an unchanged key is harmless.
                *self = Self { dirty: std::mem::take(&mut self.dirty), ..before };
                changes.roll_back();
                reply
            }
        }
    }

    /// Applies `op` at the revision of `changes`.
    pub(super) fn apply_op(
        &mut self,
        changes: &mut Changes,
        op: Op,
        context: &WriteContext,
    ) -> Reply {
        match op {
            Op::Put { key, value, content_type, expiry, only_if } => {
                if let Err(failed) = self.check_key(&key, &only_if) {
                    return failed;
                }
                let created = self.apply_put(changes, key, &value, &content_type, expiry);
                created.map_or_else(Reply::SessionFailed, |created| Reply::Written { created })
            }
            Op::Delete { key, only_if } => match self.check_key(&key, &only_if) {
                Ok(()) => Reply::Deleted { existed: self.remove(changes, &key, Removal::Deleted) },
                Err(failed) => failed,
            },
            Op::DeletePrefix { prefix } => self.delete_prefix(changes, &prefix),
            Op::AgeAppend { name, age } => self.append_age(changes, name, age),
            Op::AgeDelete { name, only_if } => {
                let current = self.ages.get(name.as_str()).map(AgeList::revision);
                match self.check_preconditions(current, &only_if) {
                    Ok(()) => self.delete_age_list(changes, &name),
                    Err(failed) => failed,
                }
            }
            Op::Txn(txn) => self.apply_txn(changes, &txn, TxnBudget::new(context.read_bytes_max)),
            Op::Import { revision_min, revision_max, puts, deletes } => {
                self.import(changes, revision_min, revision_max, puts, &deletes)
            }
            Op::Expire { keys_max } => self.expire(changes, keys_max),
            Op::HashCheck => self.expire(changes, 0),
            // The ID may be that of another principal's ended session, which would seem alive again.
            Op::OpenSession { id: Some(id), .. }
                if id <= self.revision && !self.may_reuse_session_ids(&context.submitter) =>
            {
                Reply::SessionFailed(SessionError::IdTaken)
            }
            Op::OpenSession { id, ttl_ms, metadata } => {
                let owner = context.submitter.name().unwrap_or_default();
                self.open_session(changes, id, owner, ttl_ms, &metadata)
            }
            Op::ExpireSession { created_revision } => {
                self.expire_session(changes, created_revision)
            }
            Op::EndSession { session, expired } => self.end_session(changes, session, expired),
            Op::AcquireLock { lock, session, permits, value, wait } => {
                let waiter = &context.submitter.waiter_label();
                let request = LockRequest { session, permits, value: &value, waiter };
                self.acquire_lock(changes, &lock, request, wait)
                    .unwrap_or_else(Reply::SessionFailed)
            }
            Op::ReleaseLock { lock, session } => self.release_lock(changes, &lock, session),
            Op::CancelWait { lock, session, revision } => {
                self.cancel_wait(changes, &lock, session, revision)
            }
            Op::Add { key, by, only_if } => {
                if let Err(failed) = self.check_key(&key, &only_if) {
                    return failed;
                }
                let rejected = |reason| Reply::TxnFailed { succeeded: true, operation: 0, reason };
                self.add_to_counter(changes, &key, by, Default::default())
                    .map_or_else(rejected, Reply::Added)
            }
            Op::CreateToken { id, name, ttl_ms, data } => {
                self.create_token(changes, &id, &name, ttl_ms, &data)
            }
            Op::RevokeToken { name_or_id } => self.revoke_token(changes, &name_or_id),
            Op::SetApplication { name, previous } => {
                self.set_application(&name, previous.as_deref())
            }
            Op::SetAccounts(data) => self.set_accounts(&data),
            Op::CreateLogin { user, password_id, data } => {
                self.create_login(&user, password_id, &data)
            }
            Op::Compact { revision, deletions } => self.compact(revision, &deletions),
        }
    }

    /// Sets a key and returns whether it was created.
    fn apply_put(
        &mut self,
        changes: &mut Changes,
        key: Key,
        value: &[u8],
        content_type: &str,
        expiry: Expiry,
    ) -> Result<bool, SessionError> {
        match expiry {
            Expiry::Never | Expiry::Ttl(_) => {
                Ok(self.put(changes, key, value, content_type, expiry.ttl_ms()))
            }
            Expiry::Session(session) => {
                self.put_in_session(changes, key, value, content_type, session)
            }
            Expiry::Keep => {
                // The field encodes either the expiry time or the session.
                let kept = self.keys.get(&key).and_then(|old| old.expires_at_ms);
                Ok(self.put_with_expiry(changes, key, value, content_type, kept))
            }
        }
    }

    /// Raises the compacted revision. Each node frees the memory and disk space in the background.
    fn compact(&mut self, revision: u64, deletions: &[u8]) -> Reply {
        if revision > self.revision {
            return Reply::Rejected(Rejection::FutureRevision {
                requested: revision,
                current: self.revision,
            });
        }
        // An import has compacted the revision already, see `Op::keep_watches`.
        let adds_summary = revision == self.compacted_revision()
            && !deletions.is_empty()
            && self.feature_level() >= LEVEL_9;
        if revision > self.compacted_revision() || adds_summary {
            self.set_internal(SUMMARY_KEY.into(), Some(deletions).filter(|it| !it.is_empty()));
        }
        let revision = revision.max(self.compacted_revision());
        self.history.compacted_revision = revision;
        Reply::Compacted { revision }
    }

    fn set_application(&mut self, name: &str, previous: Option<&str>) -> Reply {
        if self.application() != previous {
            return Reply::PreconditionFailed { current: None };
        }
        self.set_internal(APPLICATION_KEY.into(), Some(name.as_bytes()));
        Reply::Written { created: previous.is_none() }
    }

    /// Sets or removes an internal key without advancing the revision.
    pub(super) fn set_internal(&mut self, key: Key, value: Option<&[u8]>) {
        // The key has no history, so the changes can be dropped. It stays at the first revision,
        // which makes the dirty set record every change.
        let changes = &mut Changes::default();
        let metadata = |_: Option<&Record>| Metadata::new("".into(), 1, 1, 1, None);
        match value {
            Some(value) => self.write_record(changes, key, value, metadata),
            None => self.remove(changes, &key, Removal::Deleted),
        };
    }

    /// Checks the preconditions on a key. An unconditional write does not pay for a lookup.
    fn check_key(&self, key: &[u8], only_if: &[Precondition]) -> Result<(), Reply> {
        if only_if.is_empty() {
            return Ok(());
        }
        self.check_preconditions(self.keys.get(key).map(|record| record.revision), only_if)
    }

    fn delete_age_list(&mut self, changes: &mut Changes, name: &str) -> Reply {
        let existed = self.ages.contains_key(name);
        changes.is_modified |= existed;
        self.remove_age_list(name);
        Reply::Deleted { existed }
    }

    /// Removes an age list.
    pub fn remove_age_list(&mut self, name: &str) {
        if let Some(old) = self.ages.remove(name) {
            let bytes = (name.len() + old.len()) as u64;
            assert!(self.data_bytes >= bytes, "the age list was not counted");
            self.data_bytes -= bytes;
            self.memory_bytes -= memory::age_list_bytes(name, old.len());
            self.hash = self.hash.wrapping_sub(old.hash);
            self.dirty.mark_age_list(name, Some(&old));
        }
    }

    /// Sets a key and returns whether it was created.
    pub fn put(
        &mut self,
        changes: &mut Changes,
        key: Key,
        value: &[u8],
        content_type: &str,
        ttl_ms: Option<NonZeroU64>,
    ) -> bool {
        self.put_with_expiry(changes, key, value, content_type, self.expiry_after(ttl_ms))
    }

    /// Returns the time at which a TTL that starts now ends.
    pub(super) fn expiry_after(&self, ttl_ms: Option<NonZeroU64>) -> Option<NonZeroU64> {
        // Add one millisecond, because both clock readings may have been rounded down and a key
        // must never expire early.
        Some(ttl_ms?.saturating_add(self.clock_ms).saturating_add(1).min(EXPIRY_TIME_MS_MAX))
    }

    /// Sets a key with an absolute expiry time and returns whether it was created.
    pub(super) fn put_with_expiry(
        &mut self,
        changes: &mut Changes,
        key: Key,
        value: &[u8],
        content_type: &str,
        expires_at_ms: Option<NonZeroU64>,
    ) -> bool {
        self.upsert(changes, key, value, |_| (content_type.into(), expires_at_ms))
    }

    /// Stores `value` under `key` and returns whether the key was created. `attributes` derives the
    /// content type and the expiry from the previous record, if any.
    pub(super) fn upsert(
        &mut self,
        changes: &mut Changes,
        key: Key,
        value: &[u8],
        attributes: impl FnOnce(Option<&Record>) -> (ContentType, Option<NonZeroU64>),
    ) -> bool {
        let revision = changes.revision();
        self.write_record(changes, key, value, |old| {
            let (content_type, expiry) = attributes(old);
            let (created, version) =
                old.map_or((revision, 1), |old| (old.created_revision, old.version + 1));
            Metadata::new(content_type, revision, created, version, expiry)
        })
    }

    /// Like [`State::upsert`], but the caller derives all of the metadata.
    pub(super) fn write_record(
        &mut self,
        changes: &mut Changes,
        key: Key,
        value: &[u8],
        metadata: impl FnOnce(Option<&Record>) -> Metadata,
    ) -> bool {
        let (log, inline_bytes_max) = (&self.history.log, self.inline_bytes_max());
        let (record, old) = self.keys.upsert(&key, |old| {
            changes.put(log, &key, metadata(old), value, inline_bytes_max, old)
        });
        // Untrack the old record first. If both records have the same expiry time, the opposite
        // order would remove the new record's entry from the expiry index.
        if let Some(old) = &old {
            self.untrack_record(&key, old);
        }
        self.track_record(&key, &record);
        self.dirty.mark_key(&key, old.as_ref());
        old.is_none()
    }

    /// Removes `key`, and returns whether it existed.
    pub fn remove(&mut self, changes: &mut Changes, key: &[u8], removal: Removal) -> bool {
        let Some((key, old)) = self.keys.remove(key) else {
            return false;
        };
        self.untrack_record(&key, &old);
        self.dirty.mark_key(&key, Some(&old));
        changes.remove(&self.history.log, key, old, removal);
        true
    }

    /// Adds a record to the data and memory sizes, state hash, session index and expiry index.
    pub fn track_record(&mut self, key: &[u8], record: &Record) {
        self.data_bytes += record_bytes(key, record);
        self.stored_bytes += stored_bytes(record);
        self.memory_bytes += memory::record_bytes(key, record);
        self.hash = self.hash.wrapping_add(record.hash(key));
        self.sessions.track(key, record);
        self.track_policy(key, Some(record));
        if let Some(expires_at_ms) = record.expires_at_ms {
            self.expiries.insert((expires_at_ms, key.into()));
        }
    }

    /// Reverses [`State::track_record`].
    pub(crate) fn untrack_record(&mut self, key: &[u8], record: &Record) {
        let bytes = record_bytes(key, record);
        assert!(self.data_bytes >= bytes, "the record was not counted");
        self.data_bytes -= bytes;
        self.stored_bytes -= stored_bytes(record);
        self.memory_bytes -= memory::record_bytes(key, record);
        self.hash = self.hash.wrapping_sub(record.hash(key));
        self.sessions.untrack(key, record);
        self.track_policy(key, None);
        if let Some(expires_at_ms) = record.expires_at_ms {
            let removed = self.expiries.remove(&(expires_at_ms, Key::from(key)));
            debug_assert!(removed.is_some(), "{key:?} is not in the expiry index");
        }
    }

    fn delete_prefix(&mut self, changes: &mut Changes, prefix: &[u8]) -> Reply {
        if self.count_prefix(prefix) > PREFIX_KEYS_MAX {
            return Reply::PrefixTooLarge { keys_max: PREFIX_KEYS_MAX as u64 };
        }
        let keys: Vec<Key> = self.scan_prefix(prefix).map(|(key, _)| key.clone()).collect();
        for key in &keys {
            self.remove(changes, key, Removal::Deleted);
        }
        Reply::PrefixDeleted { keys: keys.len() as u64 }
    }

    fn append_age(&mut self, changes: &mut Changes, name: String, age: u8) -> Reply {
        let revision = changes.revision();
        changes.is_modified = true;
        self.data_bytes += 1;
        if let Some(list) = self.ages.get_mut(name.as_str()) {
            let name_hash = hash::list_seed(&name, list.created_revision());
            let hash = hash::of_age(name_hash, list.len(), age);
            self.hash = self.hash.wrapping_add(hash);
            list.hash = list.hash.wrapping_add(hash);
            self.dirty.mark_age_list(&name, Some(list));
            self.memory_bytes -= memory::age_list_bytes(&name, list.len());
            list.push(age, revision);
            self.memory_bytes += memory::age_list_bytes(&name, list.len());
            return Reply::Written { created: false };
        }
        self.data_bytes += name.len() as u64;
        self.memory_bytes += memory::age_list_bytes(&name, 1);
        let hash = hash::of_age(hash::list_seed(&name, revision), 0, age);
        self.hash = self.hash.wrapping_add(hash);
        self.dirty.mark_age_list(&name, None);
        self.ages.insert(name.into(), AgeList::new(age, revision, hash));
        Reply::Written { created: true }
    }

    /// Removes up to `keys_max` expired keys, half from each end of the expiry order, so that a
    /// backlog of old expired keys does not delay a key that has just expired.
    fn expire(&mut self, changes: &mut Changes, keys_max: u32) -> Reply {
        let oldest = self.expired_keys(self.clock_ms).take(keys_max.div_ceil(2) as usize);
        let newest = self.expired_keys(self.clock_ms).rev().take(keys_max as usize / 2);
        let expired: BTreeSet<_> = oldest.chain(newest).collect();
        let keys: Vec<Key> = expired.into_iter().map(|(_, key)| key.clone()).collect();
        for key in &keys {
            self.remove(changes, key, Removal::Expired);
        }
        debug_assert!(keys.len() <= keys_max as usize);
        self.evict_expired_responses(EXPIRED_RESPONSES_MAX);
        Reply::Expired { keys: keys.len() as u64 }
    }

    /// Returns the keys that have expired at `clock_ms`, earliest expiry first.
    pub(crate) fn expired_keys(
        &self,
        clock_ms: u64,
    ) -> impl DoubleEndedIterator<Item = &(NonZeroU64, Key)> {
        let clock_ms = clock_ms.min(EXPIRY_TIME_MS_MAX.get());
        self.expiries.range(..(NonZeroU64::MIN.saturating_add(clock_ms), Key::default()))
    }

    /// Returns the next time at which [`Op::Expire`] has work to do, measured by
    /// [`State::clock_ms`], or `u64::MAX` if nothing expires.
    pub fn next_expiry_ms(&self) -> u64 {
        let key_expiry = self
            .expiries
            .get_min()
            .filter(|(expiry, _)| *expiry <= EXPIRY_TIME_MS_MAX)
            .map(|(expires_at_ms, _)| expires_at_ms.get());
        let response_expiry = self
            .cached_responses
            .oldest_expires_at_ms()
            .map(|at| at.saturating_add(RESPONSE_EXPIRY_GRACE_MS));
        key_expiry.into_iter().chain(response_expiry).min().unwrap_or(u64::MAX)
    }

    /// Returns the number of bytes by which `op` would change [`State::data_bytes`]. For a
    /// transaction, this is an estimate.
    pub fn growth_bytes(&self, op: &Op) -> i64 {
        match op {
            Op::Put { key, value, content_type, .. } => {
                self.put_size_delta(key, value.len(), content_type)
            }
            Op::Add { key, .. } => self.add_size_delta(key),
            Op::AgeAppend { name, .. } if self.ages.contains_key(name.as_str()) => 1,
            Op::AgeAppend { name, .. } => saturating_i64(name.len() + 1),
            Op::Txn(txn) => self.txn_size_delta(txn),
            Op::Import { puts, deletes, .. } => {
                let puts =
                    puts.iter().map(|put| self.put_size_delta(&put.key, put.value.len(), ""));
                let deleted =
                    deletes.iter().filter_map(|key| Some(record_bytes(key, self.get(key)?)));
                puts.sum::<i64>().saturating_sub_unsigned(deleted.sum())
            }
            _ => internal_value_bytes(op, Some(self))
                .map_or(0, |bytes| saturating_i64(INTERNAL_ROW_BYTES + bytes)),
        }
    }

    /// Returns whether `op` writes a value of any size.
    pub fn writes_value(&self, op: &Op) -> bool {
        match op {
            Op::Put { .. } | Op::Add { .. } | Op::AgeAppend { .. } => true,
            Op::Txn(txn) => self
                .expected_ops(txn)
                .into_iter()
                .any(|op| matches!(op, TxnOp::Put { .. } | TxnOp::Set { .. } | TxnOp::Add { .. })),
            Op::Import { puts, .. } => !puts.is_empty(),
            _ => internal_value_bytes(op, None).is_some(),
        }
    }

    pub(crate) fn put_size_delta(&self, key: &[u8], value_bytes: usize, content_type: &str) -> i64 {
        let old = self.keys.get(key).map_or(0, |old| record_bytes(key, old));
        saturating_i64(key.len() + value_bytes + content_type.len())
            - i64::try_from(old).unwrap_or(i64::MAX)
    }

    /// Checks all preconditions against a key or age list whose revision is `current`.
    fn check_preconditions(
        &self,
        current: Option<u64>,
        only_if: &[Precondition],
    ) -> Result<(), Reply> {
        let failed =
            only_if.iter().find(|precondition| !self.precondition_holds(precondition, current));
        match failed {
            None => Ok(()),
            Some(Precondition::LockHeld { .. }) => Err(Reply::SessionFailed(SessionError::NotHeld)),
            Some(_) => Err(Reply::PreconditionFailed { current }),
        }
    }

    /// Returns whether a precondition holds for a key or age list whose revision is `current`.
    pub(super) fn precondition_holds(
        &self,
        precondition: &Precondition,
        current: Option<u64>,
    ) -> bool {
        precondition.holds(current, |lock, token| self.holds_lock(lock, token) == Some(true))
    }
}

/// Returns the number of bytes that a key counts towards the data quota.
fn record_bytes(key: &[u8], record: &Record) -> u64 {
    (key.len() + record.value_bytes() + record.content_type.len()) as u64
}

fn stored_bytes(record: &Record) -> u64 {
    record.stored_value().map_or(0, |value| value.bytes.into())
}

fn saturating_i64(bytes: usize) -> i64 {
    i64::try_from(bytes).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests;
