//! Transactions: conditions select a branch, whose operations are applied atomically.

use std::collections::HashSet;
use std::io;

use bytes::Bytes;
use smol_str::SmolStr;

use crate::command::key::{Key, KeyRange};
use crate::command::level::LEVEL_8;
use crate::command::op::{AddOptions, Attachment, Txn, TxnOp};
use crate::command::query::{KeyValue, RangeQuery, RangeResult};
use crate::command::reply::{Reply, SessionError, TxnError, TxnResult, TxnValue};
use crate::state::contents::State;
use crate::state::history::{Changes, Removal};
use crate::state::index_trees::BATCH_ROWS_MAX;
use crate::state::query::{Selection, entry_bytes};
use crate::state::record::Record;
use crate::state::txn_budget::{Failure, TxnBudget};
use crate::state::txn_path::Path;
use crate::state::value_reads::ReadMode;

/// Maximum length of a 64-bit integer in decimal, including the sign.
const INTEGER_BYTES_MAX: usize = 20;
/// The media type of a counter created by an add operation.
const COUNTER_CONTENT_TYPE: &str = "text/plain";

impl State {
    /// Atomically applies the selected branches of `txn`. If a value cannot be read, sets
    /// [`Changes::error`].
    pub(super) fn apply_txn(
        &mut self,
        changes: &mut Changes,
        txn: &Txn,
        mut budget: TxnBudget,
    ) -> Reply {
        let mut path = Path::default();
        changes.reads.returned.clear();
        let checked = self
            .extend_path(changes, &mut path, txn, None, &mut budget)
            .map_err(|failure| (0, failure))
            .and_then(|()| self.check_path(&path));
        let failed = |changes: &mut Changes, (operation, failure): (u32, Failure)| match failure {
            Failure::Rejected(reason) => {
                Reply::TxnFailed { succeeded: path.succeeded(), operation, reason }
            }
            Failure::Io(error) => {
                changes.error = Some(error);
                Reply::Nothing
            }
        };
        if let Err(failure) = checked {
            return failed(changes, failure);
        }
        let mut results = Vec::with_capacity(path.ops.len());
        for batch in path.ops.chunks(BATCH_ROWS_MAX) {
            let applied = self.write_in_batch(changes, batch.len(), |state, changes| {
                batch.iter().try_for_each(|&(index, op)| {
                    let result = state.apply_txn_op(changes, op, &mut budget);
                    result.map(|result| results.push(result)).map_err(|failure| (index, failure))
                })
            });
            if let Err(failure) = applied {
                self.revert(changes);
                return failed(changes, failure);
            }
        }
        Reply::Txn(Box::new(path.reply(txn, results)))
    }

    /// Returns the reply to a read-only transaction. Blocks on disk and network I/O if `budget`
    /// allows it.
    ///
    /// # Errors
    /// Fails if a value cannot be read.
    pub fn read_txn(&self, txn: &Txn, budget: TxnBudget) -> io::Result<Reply> {
        debug_assert!(txn.is_read_only(), "the changes would be discarded");
        let mut changes = Changes::default();
        changes.reads.mode = ReadMode::Replicated;
        let reply = self.clone().apply_txn(&mut changes, txn, budget);
        changes.error.map_or(Ok(reply), Err)
    }

    /// Checks what the operations require of the state before the transaction. As in etcd, an error
    /// of a set takes precedence over that of a query.
    fn check_path(&self, path: &Path<'_>) -> Result<(), (u32, Failure)> {
        for check in [Self::check_set, Self::check_query_revision] {
            for &(index, op) in &path.ops {
                check(self, op).map_err(|reason| (index, Failure::Rejected(reason)))?;
            }
        }
        Ok(())
    }

    fn check_set(&self, op: &TxnOp) -> Result<(), TxnError> {
        let TxnOp::Set { key, value, session, .. } = op else {
            return Ok(());
        };
        // This is etcd's rule. An operation that sets a TTL may follow one that creates the key.
        let keeps_part = value.is_none() || *session == Attachment::Unchanged;
        if keeps_part && !matches!(session, Attachment::Ttl(_)) && self.get(key).is_none() {
            return Err(TxnError::KeyNotFound);
        }
        match *session {
            Attachment::Session(id) if self.session(id).is_none() => {
                Err(TxnError::Session(id, SessionError::NoSession))
            }
            _ => Ok(()),
        }
    }

    fn check_query_revision(&self, op: &TxnOp) -> Result<(), TxnError> {
        let TxnOp::Range(query) = op else {
            return Ok(());
        };
        match query.revision {
            Some(revision) if revision > self.revision => Err(TxnError::FutureRevision),
            Some(revision) if revision < self.oldest_complete_revision() => {
                Err(TxnError::Compacted)
            }
            _ => Ok(()),
        }
    }

    /// Applies one operation of a [`Path`]. If it fails, it has changed nothing.
    fn apply_txn_op(
        &mut self,
        changes: &mut Changes,
        op: &TxnOp,
        budget: &mut TxnBudget,
    ) -> Result<TxnResult, Failure> {
        Ok(match op {
            TxnOp::Put { key, value, content_type, session: Some(session), .. } => {
                let created =
                    self.put_in_session(changes, key.clone(), value, content_type, *session);
                TxnResult::Put {
                    created: created.map_err(|rejection| TxnError::Session(*session, rejection))?,
                }
            }
            TxnOp::Put { key, value, content_type, ttl_ms, session: None } => TxnResult::Put {
                created: self.put(changes, key.clone(), value, content_type, *ttl_ms),
            },
            TxnOp::PutKeepingExpiry { key, value, content_type } => TxnResult::Put {
                created: self.put_keeping_expiry(changes, key.clone(), value, content_type),
            },
            TxnOp::Delete { key } => {
                TxnResult::Deleted { existed: self.remove(changes, key, Removal::Deleted) }
            }
            TxnOp::Get { key } => TxnResult::Get(match self.get(key) {
                None => None,
                Some(record) => {
                    budget.return_bytes(record.value_bytes())?;
                    Some(TxnValue {
                        value: self.return_value(changes, Some(record), budget)?,
                        content_type: record.content_type().to_string(),
                        revision: record.revision,
                        created_revision: record.created_revision(),
                        expires_in_ms: record.expires_in_ms(self.clock_ms),
                        version: record.version(),
                    })
                }
            }),
            TxnOp::Add { key, by, options } => {
                TxnResult::Added(self.add_to_counter(changes, key, *by, *options)?)
            }
            TxnOp::Set { key, value, session, return_previous } => {
                let previous = return_previous.then(|| self.get(key)).flatten();
                let previous = previous.map(|old| self.read_entry(changes, old, false, budget));
                let previous = previous.transpose()?;
                self.set(changes, key, value.as_ref(), *session, budget)?;
                TxnResult::Set { previous }
            }
            TxnOp::DeleteRange { range, return_previous } => {
                self.delete_range(changes, range, *return_previous, budget)?
            }
            TxnOp::Range(query) if query.revision.is_some() => TxnResult::PastRange,
            TxnOp::Range(query) => TxnResult::Range(self.read_range(changes, query, budget)?),
            TxnOp::Txn(_) => unreachable!("a path contains no transactions"),
        })
    }

    fn set(
        &mut self,
        changes: &mut Changes,
        key: &Key,
        value: Option<&Bytes>,
        session: Attachment,
        budget: &mut TxnBudget,
    ) -> Result<(), Failure> {
        let old = || self.get(key).ok_or(TxnError::KeyNotFound);
        let expiry = match session {
            Attachment::Unchanged => old()?.expiry(),
            Attachment::Ttl(ttl_ms) => self.expiry_after(Some(ttl_ms)),
            Attachment::Detached | Attachment::Session(_) => None,
        };
        // Recovery substitutes zeros for a lost value, whose duplicates must still be refused.
        let may_be_lost = value.is_none() && changes.reads.trusts_digests;
        let kept_terms = if may_be_lost { Some(old()?.terms().collect()) } else { None };
        let (value, content_type) = match value {
            Some(value) => (value.clone(), SmolStr::default()),
            None => {
                let old = old()?;
                (self.read_value(changes, old, budget)?, old.content_type().into())
            }
        };
        match session {
            Attachment::Session(id) => self
                .put_in_session(changes, key.clone(), &value, &content_type, id)
                .map_err(|rejection| TxnError::Session(id, rejection))?,
            Attachment::Detached | Attachment::Unchanged | Attachment::Ttl(_) => {
                self.upsert(changes, key.clone(), &value, |_| (content_type, expiry))
            }
        };
        if let Some(terms) = kept_terms {
            self.set_terms(key, &terms);
        }
        Ok(())
    }

    fn delete_range(
        &mut self,
        changes: &mut Changes,
        range: &KeyRange,
        return_previous: bool,
        budget: &mut TxnBudget,
    ) -> Result<TxnResult, Failure> {
        let (mut records, mut previous) = (Vec::new(), Vec::new());
        let is_count_limited = self.feature_level() < LEVEL_8;
        for record in self.client_keys(range) {
            if is_count_limited {
                budget.visit_key()?;
            }
            budget.delete_key(record.key().len(), records.len())?;
            records.push(record.clone());
            if return_previous {
                previous.push(self.read_entry(changes, record, false, budget)?);
            }
        }
        self.delete_all(changes, &records);
        let keys = records.len() as u64;
        Ok(TxnResult::RangeDeleted { keys, previous })
    }

    fn read_range(
        &self,
        changes: &mut Changes,
        query: &RangeQuery,
        budget: &mut TxnBudget,
    ) -> Result<RangeResult, Failure> {
        // A selection that is cut off by its size exceeds the budget, so it is never returned.
        let mut selection = Selection::new(query, budget.excessive_result_bytes());
        let (mut keys, mut count) = (self.client_keys(&query.range), 0);
        while let Some(record) =
            if selection.is_descending() { keys.next_back() } else { keys.next() }
        {
            budget.visit_key()?;
            count += 1;
            if !selection.is_complete() {
                selection.offer(record);
            }
        }
        let has_more = selection.has_more();
        let entries = selection
            .into_entries()
            .map(|record| self.read_entry(changes, &record, query.keys_only, budget))
            .collect::<Result<_, _>>()?;
        Ok(RangeResult { entries, has_more, count })
    }

    fn read_entry(
        &self,
        changes: &mut Changes,
        record: &Record,
        keys_only: bool,
        budget: &mut TxnBudget,
    ) -> Result<KeyValue, Failure> {
        budget.return_bytes(entry_bytes(record, keys_only))?;
        Ok(KeyValue {
            key: record.key().into(),
            value: self.return_value(changes, (!keys_only).then_some(record), budget)?,
            revision: record.revision,
            created_revision: record.created_revision(),
            version: record.version(),
            session: record.session(),
        })
    }

    /// Returns the next value of the reply: that of `record`, or an empty one if there is none or
    /// the read is deferred.
    fn return_value(
        &self,
        changes: &mut Changes,
        record: Option<&Record>,
        budget: &mut TxnBudget,
    ) -> Result<Bytes, Failure> {
        let is_in_log = |record: &&Record| {
            let stored = record.stored_value();
            stored.is_some_and(|stored| stored.address < self.history.log.end())
        };
        if changes.reads.defers() {
            let deferred = record.filter(is_in_log);
            let pinned = deferred.map(|record| self.pin_record(record));
            changes.reads.returned.push(pinned);
            if let Some(record) = deferred {
                budget.read_stored_bytes(record.value_bytes())?;
                return Ok(Bytes::new());
            }
        }
        record.map_or(Ok(Bytes::new()), |record| self.read_value(changes, record, budget))
    }

    /// Returns the value of `record`, and counts it towards `budget`.
    fn read_value(
        &self,
        changes: &Changes,
        record: &Record,
        budget: &mut TxnBudget,
    ) -> Result<Bytes, Failure> {
        if record.stored_value().is_some() {
            budget.read_stored_bytes(record.value_bytes())?;
        }
        self.value_of(changes, record)
    }

    /// Returns the value of `record`, which the transaction itself may have written.
    pub(super) fn value_of(&self, changes: &Changes, record: &Record) -> Result<Bytes, Failure> {
        let log = &self.history.log;
        if let Some(stored) = record.stored_value() {
            if let Some(value) = changes.pending_value(log, stored) {
                return Ok(Bytes::copy_from_slice(value));
            }
            if let Some(value) = changes.reads.prefetched.get(&stored.address) {
                return Ok(value.clone());
            }
        }
        let record = self.pin_record(record);
        let read = record.read_blocking();
        match changes.reads.mode {
            ReadMode::Replicated => read.or_else(|_| record.read_or_fetch(log)),
            ReadMode::Local | ReadMode::Deferred => read,
        }
        .map_err(Failure::Io)
    }

    pub(super) fn add_to_counter(
        &mut self,
        changes: &mut Changes,
        key: &Key,
        by: i64,
        options: AddOptions,
    ) -> Result<i64, TxnError> {
        let old = self.get(key);
        let number = match old {
            // A stored value is too long to be an integer.
            Some(old) => {
                old.inline_value().and_then(parse_integer).ok_or(TxnError::NotAnInteger)?
            }
            None => 0,
        };
        let sum = number.checked_add(by).ok_or(TxnError::Overflow)?;
        let min = options.min.filter(|min| by < 0 && sum < *min);
        if let Some(bound) = min.or(options.max.filter(|max| by > 0 && sum > *max)) {
            let expires_in_ms = old.and_then(|old| old.expires_in_ms(self.clock_ms));
            return Err(TxnError::OutOfBounds { value: number, bound, expires_in_ms });
        }
        let expiry = self.expiry_after(options.ttl_ms);
        self.upsert(changes, key.clone(), sum.to_string().as_bytes(), |old| match old {
            Some(old) => (old.content_type().into(), old.expiry()),
            None => (COUNTER_CONTENT_TYPE.into(), expiry),
        });
        Ok(sum)
    }

    /// Estimates the growth caused by `txn`, ignoring its deletes.
    pub(super) fn txn_size_delta(&self, txn: &Txn) -> i64 {
        // If a key is put several times, count only the last put, so that the existing value is
        // subtracted only once.
        let mut keys = HashSet::new();
        let deltas = self.expected_ops(txn).into_iter().rev().map(|op| match op {
            TxnOp::Put { key, value, content_type, .. }
            | TxnOp::PutKeepingExpiry { key, value, content_type }
                if keys.insert(key) =>
            {
                self.put_size_delta(key, value.len(), content_type)
            }
            TxnOp::Set { key, value: Some(value), .. } if keys.insert(key) => {
                self.put_size_delta(key, value.len(), "")
            }
            TxnOp::Add { key, .. } => self.add_size_delta(key),
            _ => 0,
        });
        deltas.sum()
    }

    pub(super) fn add_size_delta(&self, key: &[u8]) -> i64 {
        if self.get(key).is_some() {
            0
        } else {
            self.put_size_delta(key, INTEGER_BYTES_MAX, COUNTER_CONTENT_TYPE)
        }
    }
}

fn parse_integer(value: &[u8]) -> Option<i64> {
    if value.len() > INTEGER_BYTES_MAX {
        return None;
    }
    std::str::from_utf8(value).ok()?.parse().ok()
}
