//! The rules for an application's singletons and queues, from feature level 10.
//!
//! **Locks.** A job runs under an ordinary lock, which nodes of earlier releases also queue for. Its
//! session is one that the application owns. No other principal can use such a session, or a lock
//! that such a session holds. If a client was first, the job's request removes the client's entries.
//!
//! **Quotas.** A job may be what frees space, so its [`Bookkeeping`] passes on a full store.

use std::collections::{BTreeMap, BTreeSet};

use hearthdb_model::keys::{JOB_RECORD_PREFIX, QUEUE_PREFIX};

use crate::command::context::WriteContext;
use crate::command::key::Key;
use crate::command::level::{LEVEL_10, LEVEL_11};
use crate::command::op::{Op, Precondition, Predicate, SESSIONS_MAX, Txn, TxnOp};
use crate::command::principal::{APPLICATION_PRINCIPAL, Submitter};
use crate::command::reply::Rejection;
use crate::state::contents::State;
use crate::state::history::{Changes, Removal};
use crate::state::locks::{LockEntry, lock_entry_key};

/// Maximum size of a record under [`JOB_RECORD_PREFIX`] in [`Bookkeeping`].
const JOB_RECORD_BYTES_MAX: usize = 16 << 10;
/// Number of sessions beyond [`SESSIONS_MAX`] that only jobs can open. A node needs one per job.
const RESERVED_SESSIONS: u64 = 10_000;
/// Maximum growth of a row in [`Bookkeeping::Progress`].
const PROGRESS_BYTES_MAX: usize = 64;
/// Maximum length of a key in [`Bookkeeping`], so that repeated moves cannot keep growing a row.
const ROW_KEY_BYTES_MAX: usize = 512;
/// The reserve for failure records is a quota divided by this.
const RESERVE_DIVISOR: u64 = 16;

/// A write that keeps jobs running, and adds neither jobs nor other data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Bookkeeping {
    /// A session, a lock, a job's record or a claim. The numbers of nodes and of jobs bound them.
    Progress,
    /// A worker adds an error message to a row.
    Failure,
    /// A client replaces rows with values that are no longer.
    Retry,
}

impl Bookkeeping {
    /// Returns the quota for this write if that of others is `bytes_max`.
    pub fn quota(self, bytes_max: u64) -> u64 {
        let reserve = bytes_max / RESERVE_DIVISOR;
        match self {
            Self::Progress => u64::MAX,
            Self::Failure => bytes_max.saturating_add(reserve),
            // Failures may have used up their reserve.
            Self::Retry => bytes_max.saturating_add(2 * reserve),
        }
    }
}

impl State {
    /// Returns the entry of the job that holds `lock`. Its value is the name of the node.
    pub fn job_holding(&self, lock: &str) -> Option<LockEntry<'_>> {
        self.lock_entries(lock).next().filter(|entry| self.is_job_entry(entry))
    }

    /// Returns the due times of the jobs that have not failed, in no order. That of a claimed job is 0.
    /// `hearthdb_store::queue::layout` defines these keys.
    pub fn runnable_job_times_ms(&self) -> impl Iterator<Item = u64> {
        self.scan_prefix(QUEUE_PREFIX).filter_map(|record| {
            let mut segments =
                str::from_utf8(record.key()).ok()?.strip_prefix(QUEUE_PREFIX)?.split('/');
            match segments.nth(1)? {
                "running" => Some(0),
                "waiting" | "scheduled" | "retrying" => segments.next()?.parse().ok(),
                _ => None,
            }
        })
    }

    fn is_job_entry(&self, entry: &LockEntry<'_>) -> bool {
        entry.request.permits == 1 && self.is_job_session(entry.request.session)
    }

    /// Returns whether the session with this ID belongs to a singleton or a queue.
    pub fn is_job_session(&self, id: u64) -> bool {
        self.session(id).is_some_and(|session| session.owner == APPLICATION_PRINCIPAL)
    }

    /// Refuses a client's command that involves the session, the lock or the name of a job.
    pub(super) fn protect_jobs(&self, context: &WriteContext, op: &Op) -> Result<(), Rejection> {
        if context.submitter.is_application() {
            return Ok(());
        }
        let is_reserved = match op {
            // A user can have any name.
            Op::OpenSession { .. } => context.submitter.name() == Some(APPLICATION_PRINCIPAL),
            Op::AcquireLock { lock, .. } => {
                lock.starts_with(QUEUE_PREFIX) || self.job_holding(lock).is_some()
            }
            Op::Put { only_if, .. }
            | Op::Delete { only_if, .. }
            | Op::Add { only_if, .. }
            | Op::AgeDelete { only_if, .. } => only_if.iter().any(|it| self.is_job_fence(it)),
            Op::Txn(txn) => self.has_job_fence(txn),
            _ => false,
        };
        let is_reserved = is_reserved
            || context.fences.iter().any(|fence| self.is_job_token(&fence.lock, fence.token))
            || op.session_ids().into_iter().any(|id| self.is_job_session(id));
        if is_reserved && self.feature_level() >= LEVEL_10 {
            return Err(Rejection::ReservedForJob);
        }
        Ok(())
    }

    fn is_job_token(&self, lock: &str, token: u64) -> bool {
        self.job_holding(lock).is_some_and(|entry| entry.token == token)
    }

    fn is_job_fence(&self, condition: &Precondition) -> bool {
        matches!(condition, Precondition::LockHeld { lock, token } if self.is_job_token(lock, *token))
    }

    fn has_job_fence(&self, txn: &Txn) -> bool {
        let mut predicates = txn.conditions.iter().map(|condition| &condition.predicate);
        let mut ops = txn.then.iter().chain(&txn.or_else);
        predicates.any(|it| matches!(it, Predicate::Precondition(it) if self.is_job_fence(it)))
            || ops.any(|op| matches!(op, TxnOp::Txn(nested) if self.has_job_fence(nested)))
    }

    /// Removes the entries of clients from `lock`, if a job's `session` requests it.
    pub(super) fn evict_clients(&mut self, changes: &mut Changes, lock: &str, session: u64) {
        if !self.is_job_session(session) || self.feature_level() < LEVEL_10 {
            return;
        }
        let clients = self.lock_entries(lock).filter(|entry| !self.is_job_entry(entry));
        let keys = Vec::from_iter(clients.map(|entry| lock_entry_key(lock, entry.token)));
        // The waiters go first, so that none of them is granted the lock.
        for key in keys.iter().rev() {
            self.remove_attached_key(changes, key.as_bytes(), Removal::Deleted);
        }
    }

    /// Returns the capacity of the session table for `owner`.
    pub(super) fn sessions_max(&self, owner: &str) -> u64 {
        let is_job = owner == APPLICATION_PRINCIPAL && self.feature_level() >= LEVEL_10;
        SESSIONS_MAX + if is_job { RESERVED_SESSIONS } else { 0 }
    }

    /// Returns the kind of bookkeeping that `op` is, if any.
    pub fn bookkeeping(&self, submitter: &Submitter, op: &Op) -> Option<Bookkeeping> {
        match op {
            Op::OpenSession { .. } | Op::AcquireLock { .. } if submitter.is_application() => {
                Some(Bookkeeping::Progress)
            }
            Op::Put { key, value, .. } if submitter.is_application() => {
                let lock = str::from_utf8(key).ok()?.strip_prefix(JOB_RECORD_PREFIX)?;
                let is_record = self.feature_level() >= LEVEL_11
                    && value.len() <= JOB_RECORD_BYTES_MAX
                    && self.job_holding(lock).is_some();
                is_record.then_some(Bookkeeping::Progress)
            }
            Op::Txn(txn) if txn.or_else.is_empty() => self.row_bookkeeping(submitter, txn),
            _ => None,
        }
    }

    /// Classifies a transaction in which every put overwrites or moves the row of a job.
    fn row_bookkeeping(&self, submitter: &Submitter, txn: &Txn) -> Option<Bookkeeping> {
        let (mut deleted, mut puts) = (BTreeMap::new(), BTreeMap::new());
        for op in &txn.then {
            match op {
                TxnOp::Delete { key } if self.get(key).is_none() => {}
                TxnOp::Delete { key } => deleted.extend(job_id(key).map(|id| (id, key))),
                TxnOp::Put { key, value, ttl_ms: None, session: None, .. }
                | TxnOp::PutKeepingExpiry { key, value, .. } => {
                    if puts.insert(job_id(key)?, (key, value.len())).is_some() {
                        return None;
                    }
                }
                _ => return None,
            }
        }
        let (unchanged, mut kind) = (self.keys_required_unchanged(txn), None);
        for (id, (key, value_bytes)) in puts {
            let old_key = deleted.get(id).copied().unwrap_or(key);
            let old_bytes = self.get(old_key)?.value_bytes();
            if !submitter.is_application() {
                // Without the condition, concurrent moves of one row would each add a copy.
                let is_retry = value_bytes <= old_bytes && unchanged.contains(old_key);
                kind = Some(is_retry.then_some(Bookkeeping::Retry)?);
            } else if key.len() + value_bytes > old_key.len() + old_bytes + PROGRESS_BYTES_MAX {
                kind = Some(Bookkeeping::Failure);
            } else {
                kind = kind.or(Some(Bookkeeping::Progress));
            }
        }
        kind
    }

    /// Returns the part of a [`Submitter::Enqueuer`]'s operation that needs the principal's own rights.
    pub(super) fn without_enqueues(&self, op: &Op) -> Op {
        let mut op = op.clone();
        if let Op::Txn(txn) = &mut op {
            // A job with a key replaces an earlier one, which the transaction reads and deletes.
            let has_keys = self.feature_level() >= LEVEL_11;
            txn.then.retain(|op| match op {
                TxnOp::Put { key, .. } => job_id(key).is_none(),
                TxnOp::Delete { key } if has_keys => job_id(key).is_none(),
                _ => true,
            });
            txn.conditions.retain(|condition| {
                !(has_keys && condition.range().is_single() && job_id(&condition.key).is_some())
            });
        }
        op
    }

    /// Returns the keys whose current revision is a condition of `txn`.
    fn keys_required_unchanged<'a>(&self, txn: &'a Txn) -> BTreeSet<&'a Key> {
        let conditions = txn.conditions.iter().filter(|it| match &it.predicate {
            Predicate::Precondition(Precondition::Revisions(revisions)) => {
                self.get(&it.key).is_some_and(|record| *revisions == [record.revision])
            }
            Predicate::Unchanged { revision, count: 1, .. } => {
                it.range().is_single() && self.is_unchanged(&it.range(), *revision, 1)
            }
            _ => false,
        });
        conditions.map(|condition| &condition.key).collect()
    }
}

/// Returns the ID of the job whose row is `key`.
fn job_id(key: &[u8]) -> Option<&[u8]> {
    let name = key.strip_prefix(QUEUE_PREFIX.as_bytes())?;
    name.rsplit(|byte| *byte == b'/').next().filter(|_| key.len() <= ROW_KEY_BYTES_MAX)
}

#[cfg(test)]
mod tests;
