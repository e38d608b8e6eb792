//! The writes of an attempt, with one change for each key.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fmt::Display;
use std::sync::Arc;

use bytes::Bytes;
use hearthdb_model::limits::{
    TRANSACTION_BYTES_MAX, TRANSACTION_DELETED_KEYS_MAX, TRANSACTION_WRITES_MAX,
};

use crate::backend::{Expiry, KeyRange, Operation};
use crate::transaction::change::Change;
use crate::transaction::job_request::JobRequest;
use crate::transaction::overlay::Overlay;
use crate::transaction::range_set::RangeSet;
use crate::value::loss::DroppedFields;
use crate::value::update::DetachedRow;
use crate::{Code, Entry, Error, Result};

/// The range deletes of an attempt, and the changes that follow them.
#[derive(Default)]
pub(super) struct WriteSet {
    deleted_ranges: Vec<KeyRange>,
    /// Their union.
    deleted: RangeSet,
    deleted_keys: u64,
    changes: BTreeMap<String, Change>,
    /// By the name of an index, or `None` for the tables. Only a list or a count adds one.
    overlays: BTreeMap<Option<String>, Overlay>,
    pub(super) value_bytes: usize,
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
    /// What the updates drop although their types do not know it.
    pub(super) losses: Vec<DroppedFields>,
    /// The first invalid write, which fails the transaction.
    error: Option<Error>,
}

impl WriteSet {
    /// Returns a set in which reads have the same results. It lacks the range deletes and the jobs, so it
    /// must not be committed.
    pub(super) fn copy_for_reads(&self) -> Self {
        Self {
            deleted: self.deleted.clone(),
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
        let is_deleted = || self.deleted.contains(key);
        self.changes.get(key).cloned().or_else(|| is_deleted().then_some(Change::Delete))
    }

    /// Returns the changes of the keys in `range`, in their order.
    pub(super) fn changes_in(&self, range: &KeyRange) -> impl Iterator<Item = (&String, &Change)> {
        let changes = self.changes.range::<String, _>(&range.start..);
        changes.take_while(move |(key, _)| range.contains(key))
    }

    /// Returns a copy of the overlay for a read of `range`, unless no write can affect that.
    pub(super) fn overlay(&mut self, range: &KeyRange) -> Result<Option<Overlay>> {
        self.check()?;
        if self.changes.is_empty() && self.deleted.is_empty() {
            return Ok(None);
        }
        let index = range.definition()?;
        let table = index.as_ref().map(|index| KeyRange::prefix(index.prefix().to_owned()));
        let keys = table.as_ref().unwrap_or(range);
        if self.changes_in(keys).next().is_none() && !self.deleted.overlaps(keys) {
            return Ok(None);
        }
        let overlay = self.overlays.entry(range.index.clone()).or_insert_with(|| {
            let mut overlay = Overlay::new(index, self.deleted.clone());
            self.changes.iter().for_each(|(key, change)| overlay.write(key, change));
            overlay
        });
        Ok(Some(overlay.clone()))
    }

    /// Keeps what a read of `range` has added to its `copy`, unless there has been a write since.
    pub(super) fn keep_overlay(&mut self, range: &KeyRange, copy: &Overlay) {
        if let Some(overlay) = self.overlays.get_mut(&range.index)
            && overlay.version == copy.version
        {
            overlay.clone_from(copy);
        }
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
        self.check()?;
        let change = match self.change(&key) {
            Some(earlier) => earlier.then(&key, change)?,
            None => change,
        };
        self.count += 1;
        self.has_called_write = true;
        self.has_merges |= matches!(change, Change::Merge(..));
        self.enqueued.remove(&key);
        self.overlays.values_mut().for_each(|overlay| overlay.write(&key, &change));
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
        let has_incomplete_puts = self.has_merges || !self.losses.is_empty();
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
            self.overlays.values_mut().for_each(|overlay| overlay.write(key, change));
        }
    }

    /// Deletes a range that has `count` keys.
    pub(super) fn delete_range(&mut self, range: KeyRange, count: u64) -> Result<()> {
        let keys = Vec::from_iter(self.changes_in(&range).map(|(key, _)| key.clone()));
        for key in &keys {
            self.value_bytes -= self.changes.remove(key).map_or(0, |change| change.value_bytes());
        }
        self.overlays.values_mut().for_each(|overlay| overlay.delete_range(&range, &keys));
        self.deleted.insert(&range);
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

pub(super) fn check_limit<N: Ord + Display>(unit: &str, count: N, max: N) -> Result<()> {
    if count <= max {
        return Ok(());
    }
    let detail = format!(
        "the transaction reached {count} {unit}; the limit is {max}. Divide it into smaller ones"
    );
    Err(Error::new(Code::BodyTooLarge, detail).misuse())
}
