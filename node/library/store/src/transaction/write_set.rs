//! The writes of an attempt, with one change for each key.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fmt::Display;
use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use hearthdb_model::limits::{
    TRANSACTION_BYTES_MAX, TRANSACTION_DELETED_KEYS_MAX, TRANSACTION_WRITES_MAX,
};

use crate::backend::{self, Expiry, KeyRange, Operation};
use crate::transaction::job_request::JobRequest;
use crate::value::loss::DroppedFields;
use crate::value::update::{DetachedRow, merge};
use crate::{Code, Entry, Error, Result};

/// The combined effect of the writes of one key.
#[derive(Clone)]
pub(super) enum Change {
    Put(Bytes, Expiry),
    /// Puts over a row that has not been read, with at most one for each type. It is never empty.
    Merge(Vec<Arc<DetachedRow>>, Expiry),
    Delete,
    Add(i64),
}

impl Change {
    /// Returns the entry that replaces `old`. It has no revision yet.
    pub(super) fn apply<K>(
        self,
        key: &str,
        old: Option<Entry<Bytes, K>>,
    ) -> Result<Option<Entry<Bytes>>> {
        let (value, expiry) = match self {
            Self::Put(value, expiry) => (value, expiry),
            Self::Merge(rows, expiry) => {
                (merge(key, old.as_ref().map(|old| old.value.clone()), &rows)?.json, expiry)
            }
            Self::Delete => return Ok(None),
            Self::Add(by) => (add(key, old.as_ref().map(|old| &old.value), by)?, Expiry::Keep),
        };
        let expires_in = match expiry {
            Expiry::Never => None,
            Expiry::TtlMs(ms) => Some(Duration::from_millis(ms)),
            Expiry::Keep => old.and_then(|old| old.expires_in),
        };
        Ok(Some(backend::entry(key.to_owned(), value, 0, expires_in)))
    }

    pub(super) fn set_expiry(&mut self, new: Expiry) {
        if let Self::Put(_, expiry) | Self::Merge(_, expiry) = self {
            *expiry = new;
        }
    }

    fn value_bytes(&self) -> usize {
        match self {
            Self::Put(value, _) => value.len(),
            Self::Merge(rows, _) => rows.last().map_or(0, |last| last.row.json.len()),
            Self::Delete | Self::Add(_) => 0,
        }
    }
}

/// The range deletes of an attempt, and the changes that follow them.
#[derive(Default)]
pub(super) struct WriteSet {
    deleted_ranges: Vec<KeyRange>,
    /// The same keys in disjoint parts, by their starts.
    deleted_parts: BTreeMap<String, KeyRange>,
    deleted_keys: u64,
    changes: BTreeMap<String, Change>,
    value_bytes: usize,
    /// The number of writes so far, including those that later ones have replaced.
    pub(super) count: usize,
    /// Whether the closure has called a method that writes, even one that found nothing to change.
    pub(super) has_called_write: bool,
    /// The inserted keys that must be absent from the snapshot, and have not been checked yet.
    inserted: Vec<String>,
    /// Whether `changes` may have a merge.
    has_merges: bool,
    /// The enqueues and cancellations that have no changes yet, in order.
    job_requests: Vec<JobRequest>,
    /// Their number of writes, and the size of their payloads.
    job_request_writes: usize,
    job_request_bytes: usize,
    /// The keys whose latest change comes from such a request.
    pub(super) enqueued: BTreeSet<String>,
    /// The keys that the closure has listed, or read after writing them, with their values.
    read_values: HashMap<String, Option<Bytes>>,
    /// The lists that are not in `read_values` yet. A closure that only reads never needs them there.
    listed: Vec<Vec<Entry<Bytes>>>,
    /// The first update that drops something which its type does not know.
    pub(super) loss: Option<DroppedFields>,
    /// The first invalid write, which fails the transaction.
    error: Option<Error>,
}

impl WriteSet {
    /// Returns a set in which reads have the same results. It lacks the range deletes and the jobs, so it
    /// must not be committed.
    pub(super) fn copy_for_reads(&self) -> Self {
        Self {
            deleted_parts: self.deleted_parts.clone(),
            changes: self.changes.clone(),
            value_bytes: self.value_bytes,
            ..Self::default()
        }
    }

    /// Makes the transaction fail with `error`, unless it has an earlier one.
    pub(super) fn fail(&mut self, error: Error) {
        self.error.get_or_insert(error);
    }

    /// Fails after an invalid write, whose effect a read could not show.
    pub(super) fn check(&self) -> Result<()> {
        self.error.clone().map_or(Ok(()), Err)
    }

    pub(super) fn change(&self, key: &str) -> Option<Change> {
        let is_deleted = || self.deleted_part_before(key).is_some_and(|part| part.contains(key));
        self.changes.get(key).cloned().or_else(|| is_deleted().then_some(Change::Delete))
    }

    /// Returns the only deleted part that may contain `key`.
    fn deleted_part_before(&self, key: &str) -> Option<&KeyRange> {
        let mut parts =
            self.deleted_parts.range::<str, _>((Bound::Unbounded, Bound::Included(key)));
        parts.next_back().map(|(_, part)| part)
    }

    pub(super) fn changes_in(&self, range: &KeyRange) -> Vec<(String, Change)> {
        let changes = self.changes.range(range.start.clone()..);
        let changes = changes.take_while(|(key, _)| range.contains(key));
        changes.map(|(key, change)| (key.clone(), change.clone())).collect()
    }

    /// Returns the parts of `range` outside the deleted ranges, in ascending order.
    pub(super) fn undeleted_parts(&self, range: &KeyRange) -> Vec<KeyRange> {
        let whole = Vec::from_iter((!range.is_empty()).then(|| range.clone()));
        let later = self.deleted_parts.range::<String, _>(&range.start..).map(|(_, part)| part);
        let later = later.take_while(|part| range.contains(&part.start));
        // These ascend, so each can overlap only the last part.
        self.deleted_part_before(&range.start).into_iter().chain(later).fold(
            whole,
            |mut parts, deleted| {
                let last = parts.pop();
                parts.extend(last.into_iter().flat_map(|part| part.without(deleted)));
                parts
            },
        )
    }

    pub(super) fn record_listed(&mut self, entries: Vec<Entry<Bytes>>) {
        self.listed.push(entries);
    }

    pub(super) fn record_read(&mut self, key: String, value: Option<Bytes>) {
        self.read_values.insert(key, value);
    }

    /// Returns the value that was recorded for `key`, if any. It is current unless the key has a change.
    pub(super) fn recorded_value(&mut self, key: &str) -> Option<Option<Bytes>> {
        let listed = self.listed.drain(..).flatten();
        self.read_values.extend(listed.map(|entry| (entry.name, Some(entry.value))));
        self.read_values.get(key).cloned()
    }

    /// Returns the expiry of `key` after the writes so far.
    pub(super) fn expiry(&self, key: &str) -> Expiry {
        match self.change(key) {
            Some(Change::Put(_, expiry) | Change::Merge(_, expiry)) => expiry,
            Some(Change::Delete) => Expiry::Never,
            Some(Change::Add(_)) | None => Expiry::Keep,
        }
    }

    /// Adds `change` after the earlier ones of its key.
    pub(super) fn push(&mut self, key: String, change: Change) -> Result<()> {
        use Change::{Add, Delete, Merge, Put};

        self.check()?;
        let change = match (self.change(&key), change) {
            (Some(Put(value, expiry)), Add(by)) => Put(add(&key, Some(&value), by)?, expiry),
            (Some(Merge(..)), Add(_)) => return Err(not_an_integer(&key)),
            (Some(Delete), Add(by)) => Put(add(&key, None, by)?, Expiry::Never),
            (Some(Add(earlier)), Add(by)) => Add(checked_sum(&key, earlier, by)?),
            (_, change) => change,
        };
        self.count += 1;
        self.has_called_write = true;
        self.has_merges |= matches!(change, Merge(..));
        self.enqueued.remove(&key);
        self.value_bytes += change.value_bytes();
        self.value_bytes -= self.changes.insert(key, change).map_or(0, |old| old.value_bytes());
        self.check_limits()
    }

    /// Adds a put, unless an earlier write has created its key.
    pub(super) fn insert(&mut self, key: String, value: Bytes) -> Result<()> {
        self.check()?;
        match self.change(&key) {
            Some(Change::Delete) => {}
            Some(_) => return Err(Error::duplicate_key(&key)),
            None => self.inserted.push(key.clone()),
        }
        self.push(key, Change::Put(value, Expiry::Never))
    }

    pub(super) fn take_inserted(&mut self) -> Vec<String> {
        std::mem::take(&mut self.inserted)
    }

    /// Returns the merges, each of which the caller must replace with a put.
    pub(super) fn take_merges(&mut self) -> Vec<(String, Vec<Arc<DetachedRow>>, Expiry)> {
        if !std::mem::take(&mut self.has_merges) {
            return Vec::new();
        }
        let merges = self.changes.iter().filter_map(|(key, change)| match change {
            Change::Merge(rows, expiry) => Some((key.clone(), rows.clone(), *expiry)),
            _ => None,
        });
        merges.collect()
    }

    /// Returns whether the writes are valid so far, but need reads before they can be committed.
    pub(super) fn is_incomplete(&self) -> bool {
        let has_incomplete_puts = self.has_merges || self.loss.is_some();
        self.error.is_none()
            && (!self.inserted.is_empty() || has_incomplete_puts || self.has_job_requests())
    }

    pub(super) fn push_job_request(&mut self, request: JobRequest) -> Result<()> {
        self.check()?;
        self.count += 1;
        self.has_called_write = true;
        self.job_request_writes += request.writes_max();
        self.job_request_bytes += request.payload_bytes();
        self.job_requests.push(request);
        self.check_limits()
    }

    pub(super) fn has_job_requests(&self) -> bool {
        !self.job_requests.is_empty()
    }

    pub(super) fn take_job_requests(&mut self) -> Vec<JobRequest> {
        self.job_request_writes = 0;
        self.job_request_bytes = 0;
        std::mem::take(&mut self.job_requests)
    }

    pub(super) fn set_expiry(&mut self, key: &str, new: Expiry) {
        if let Some(change) = self.changes.get_mut(key) {
            change.set_expiry(new);
        }
    }

    /// Deletes a range that has `count` keys.
    pub(super) fn delete_range(&mut self, range: KeyRange, count: u64) -> Result<()> {
        for (key, change) in self.changes_in(&range) {
            self.changes.remove(&key);
            self.value_bytes -= change.value_bytes();
        }
        for part in self.undeleted_parts(&range) {
            self.deleted_parts.insert(part.start.clone(), part);
        }
        self.count += 1;
        self.deleted_ranges.push(range);
        self.deleted_keys += count;
        self.check_limits()
    }

    fn check_limits(&self) -> Result<()> {
        let writes = self.changes.len() + self.deleted_ranges.len() + self.job_request_writes;
        check_limit("writes", writes, TRANSACTION_WRITES_MAX)?;
        let bytes = self.value_bytes + self.job_request_bytes;
        check_limit("bytes to commit", bytes, TRANSACTION_BYTES_MAX)?;
        check_limit("keys in deleted ranges", self.deleted_keys, TRANSACTION_DELETED_KEYS_MAX)
    }

    pub(super) fn into_operations(self) -> Result<Vec<Operation>> {
        self.check()?;
        let changes = self.changes.into_iter().filter_map(|(key, change)| match change {
            Change::Put(value, expiry) => Some(Operation::Put { key, value, expiry }),
            Change::Delete => Some(Operation::Delete { key }),
            Change::Add(by) => Some(Operation::Add { key, by }),
            // One remains only if the closure has failed, and then nothing is committed.
            Change::Merge(..) => None,
        });
        Ok(self.deleted_ranges.into_iter().map(Operation::DeleteRange).chain(changes).collect())
    }
}

/// Returns the value of a counter after an addition.
fn add(key: &str, value: Option<&Bytes>, by: i64) -> Result<Bytes> {
    let number = value.map_or(Some(0), |value| str::from_utf8(value).ok()?.parse().ok());
    let number = number.ok_or_else(|| not_an_integer(key))?;
    Ok(checked_sum(key, number, by)?.to_string().into())
}

fn not_an_integer(key: &str) -> Error {
    let detail = format!("add: the value of {key:?} is not a decimal 64-bit integer");
    Error::new(Code::NotAnInteger, detail).misuse()
}

fn checked_sum(key: &str, number: i64, by: i64) -> Result<i64> {
    number.checked_add(by).ok_or_else(|| {
        let detail = format!("add: the sum for {key:?} overflows a 64-bit integer");
        Error::new(Code::IntegerOverflow, detail).private()
    })
}

pub(super) fn check_limit<N: Ord + Display>(unit: &str, count: N, max: N) -> Result<()> {
    if count <= max {
        return Ok(());
    }
    let detail = format!(
        "the transaction reached {count} {unit}; the limit is {max}. Divide it into smaller ones"
    );
    Err(Error::new(Code::BodyTooLarge, detail).misuse())
}
