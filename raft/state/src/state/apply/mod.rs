//! Applies log entries to the state: checks each command, and dispatches its operation to the module
//! that implements it.

use std::io;
use std::sync::Arc;

use crate::command::DecodedCommand;
use crate::command::context::WriteContext;
use crate::command::level::{LEVEL_9, LEVEL_10};
use crate::command::op::{CACHED_READ_BYTES_MAX, Op, Precondition};
use crate::command::reply::{Rejection, Reply, SessionError};
use crate::state::ages::AgeList;
use crate::state::contents::{APPLICATION_KEY, HOLD_KEY, SUMMARY_KEY, State};
use crate::state::history::{Changes, Removal};
use crate::state::locks::LockRequest;
use crate::state::txn_budget::TxnBudget;
use crate::types::raft::{LogId, Membership, StoredMembership};
use crate::types::write_outcome::CommittedWrite;

/// Maximum number of bytes by which a command can grow the data beyond its own size. Covers the
/// digits and content types of a transaction's counters, or the key and row header of an internal
/// record.
const GROWTH_SLACK_BYTES: u64 = 256 * 1024;

impl State {
    /// Applies a command of the entry at `log_id`, adds the resulting events to `changes`, and
    /// returns the outcome.
    ///
    /// # Errors
    /// Fails if the command needs a value that cannot be read. The state is
    /// then unusable and the node must stop, because skipping the command would make the replicas
    /// diverge.
    pub fn apply_command(
        &mut self,
        log_id: LogId,
        command: DecodedCommand,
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
        command: DecodedCommand,
    ) -> io::Result<CommittedWrite> {
        let DecodedCommand { clock_ms, data_bytes_max, mut context, idempotency, op, .. } = command;
        self.clock_ms = self.clock_ms.max(clock_ms);
        let begins_bulk_work = matches!(op, Op::CreateIndex { .. } | Op::DropIndex { .. });
        changes.ordinary_writes += u64::from(!context.bulk && !begins_bulk_work);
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
        let growth_bytes_max = command.encoded_bytes as u64 + GROWTH_SLACK_BYTES;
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
        if let Err(violation) = self.check_indexes(changes) {
            self.revert(changes);
            reply = Reply::IndexViolated(Box::new(violation));
        }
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
        let allowed_bytes = self.data_bytes.max(match self.bookkeeping(&context.submitter, &op) {
            Some(kind) if self.feature_level() >= LEVEL_10 => kind.quota(data_bytes_max),
            _ => data_bytes_max,
        });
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
            Op::CreateIndex { name } => self.create_index(changes, &name),
            Op::DropIndex { name } => self.drop_index(changes, &name),
            Op::AdvanceIndex { name, step } => self.advance_index(changes, &name, step),
            Op::SetAccounts(data) => self.set_accounts(&data),
            Op::CreateLogin { user, password_id, data } => {
                self.create_login(&user, password_id, &data)
            }
            Op::Compact { revision, deletions } => self.compact(revision, &deletions),
            Op::HoldHistory { ttl_ms } => {
                let deadline = (ttl_ms > 0).then(|| (self.clock_ms + ttl_ms).to_le_bytes());
                self.set_internal(HOLD_KEY.into(), deadline.as_ref().map(|it| &it[..]));
                Reply::Compacted { revision: self.compacted_revision() }
            }
            Op::SetWallClock { offset_ms, jumped_after_ms } => {
                self.set_wall_clock(offset_ms, jumped_after_ms);
                Reply::Written { created: false }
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
        // A summary may follow an `Op::Import`, which has compacted the revision already.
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

    /// Checks the preconditions on a key. An unconditional write does not pay for a lookup.
    fn check_key(&self, key: &[u8], only_if: &[Precondition]) -> Result<(), Reply> {
        if only_if.is_empty() {
            return Ok(());
        }
        self.check_preconditions(self.keys.get(key).map(|record| record.revision), only_if)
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

#[cfg(test)]
mod tests;
