//! Reads the snapshot of an attempt, and records what its commit must validate.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use futures_util::future::try_join_all;
use hearthdb_api::cluster::ClusterClock;
use hearthdb_model::limits::{
    BULK_PAGE_BYTES_MAX, TRANSACTION_BYTES_MAX, TRANSACTION_READ_BYTES_MAX, TRANSACTION_READS_MAX,
};
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use tokio::sync::Notify;
use tokio::task::coop::unconstrained;

use crate::backend::{
    Attempt, CONCURRENT_READS_MAX, Catalog, Commit, CommitOutcome, KeyRange, LaterReleases,
    ListMemory, OnceRequest, Operation, Page, PageRequest, ReadSet,
    UNCHECKED_TRANSACTION_BYTES_MAX, UNRESERVED_BYTES_MAX, UnnamedEntry,
};
use crate::read::{count_of, page_limit};
use crate::transaction::range_set::RangeSet;
use crate::transaction::write_set::check_limit;
use crate::value::decode;
use crate::{Code, Entry, Error, Result};

/// The memory that an attempt needs for a read, besides the key and the value.
const READ_OVERHEAD_BYTES: usize = 128;
/// Maximum number of keys and ranges that a live query reads. Every change is compared with them.
const WATCHED_READS_MAX: usize = 1000;
/// Maximum number of keys and ranges that an error names.
const NAMED_READS_MAX: usize = 3;

const TOO_LARGE_REMEDY: &str =
    "Divide it into smaller transactions, or use `store.list(..).stream()`";

/// The store as an attempt sees it, without the attempt's own writes.
pub(super) struct Snapshot {
    attempt: Box<dyn Attempt>,
    reads: Mutex<Reads>,
    /// The node's memory for the reads, once they are large.
    memory: tokio::sync::Mutex<Option<Box<dyn ListMemory>>>,
    /// Whether this is a page of a bulk change, which the node's reserve never refuses.
    pub(super) is_bulk: OnceLock<()>,
    abandoned: Notify,
    /// Shared by the reads in progress.
    reading: Arc<()>,
    cached_catalog: OnceLock<Option<Arc<Catalog>>>,
}

struct KeyRead {
    entry: Option<UnnamedEntry>,
    /// Whether the closure has received the value. A count or a job reads keys for itself.
    is_returned: bool,
}

impl KeyRead {
    fn revision(&self) -> Option<u64> {
        self.entry.as_ref().map(|entry| entry.revision)
    }
}

#[derive(Default)]
struct Reads {
    keys: BTreeMap<String, KeyRead>,
    /// The number of keys in each range.
    ranges: BTreeMap<KeyRange, u64>,
    bytes: usize,
    /// Whether a read has failed. It is not recorded, although the closure may have acted on its error.
    is_incomplete: bool,
    /// The key or prefix whose read has ended the attempt.
    refused: Option<String>,
    /// The new record of an exactly-once request, which was read as absent.
    once_record: Option<Bytes>,
    /// The first catalog on which a put has relied.
    catalog: Option<Arc<Catalog>>,
    /// See [`Commit::revision`].
    commit_revision: Option<Arc<AtomicU64>>,
}

impl Snapshot {
    pub(super) fn new(attempt: Box<dyn Attempt>) -> Self {
        Self {
            attempt,
            reads: Mutex::default(),
            memory: <_>::default(),
            is_bulk: OnceLock::new(),
            abandoned: Notify::new(),
            reading: Arc::default(),
            cached_catalog: OnceLock::new(),
        }
    }

    /// Waits until the backend cannot serve a read, so that the closure must start again.
    pub(super) async fn abandoned(&self) {
        self.abandoned.notified().await;
    }

    pub(super) async fn cluster_clock(&self) -> Result<ClusterClock> {
        self.attempt.cluster_clock().await
    }

    pub(super) fn once_record(&self, request: &OnceRequest) -> Result<Option<Bytes>> {
        self.attempt.once_record(request)
    }

    pub(super) fn set_once_record(&self, record: Bytes) {
        self.reads.lock().once_record = Some(record);
    }

    pub(super) fn has_once_record(&self) -> bool {
        self.reads.lock().once_record.is_some()
    }

    pub(super) fn cached_catalog(&self) -> Option<Arc<Catalog>> {
        self.cached_catalog.get_or_init(|| self.attempt.cached_catalog()).clone()
    }

    /// Returns the same catalog as [`Snapshot::cached_catalog`], if that has one.
    pub(super) async fn catalog(&self) -> Result<Option<Arc<Catalog>>> {
        match self.cached_catalog() {
            Some(catalog) => Ok(Some(catalog)),
            None => self.read("the catalog", self.attempt.catalog()).await,
        }
    }

    /// Makes the commit conditional on `catalog`.
    pub(super) fn depend_on(&self, catalog: &Arc<Catalog>) {
        self.reads.lock().catalog.get_or_insert_with(|| Arc::clone(catalog));
    }

    pub(super) async fn later_releases(&self) -> Result<LaterReleases> {
        self.read("the releases", self.attempt.later_releases()).await
    }

    pub(super) fn report_revision(&self, revision: Arc<AtomicU64>) {
        self.reads.lock().commit_revision = Some(revision);
    }

    pub(super) fn is_reading(&self) -> bool {
        Arc::strong_count(&self.reading) > 1
    }

    /// Stops the clock of the closure until the result is dropped.
    pub(super) fn begin_reading(&self) -> Arc<()> {
        Arc::clone(&self.reading)
    }

    /// Returns the result of a read, or never if it has ended the attempt.
    pub(super) async fn read<T>(
        &self,
        name: &str,
        read: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        // Reads from memory never wait, so a loop of them could not be cancelled.
        tokio::task::consume_budget().await;
        let _reading = self.begin_reading();
        // If it yielded without having to wait, the closure would seem to be reading all the time.
        let result = unconstrained(read).await;
        if result.as_ref().is_err_and(|error| error.is_conflict()) {
            self.reads.lock().refused = Some(format!("{name:?}"));
            self.abandoned.notify_one();
            return std::future::pending().await;
        }
        result.inspect_err(|_| self.reads.lock().is_incomplete = true)
    }

    /// Counts a read, and returns the size of all so far.
    fn charge(&self, bytes: usize) -> Result<usize> {
        let mut reads = self.reads.lock();
        reads.bytes += READ_OVERHEAD_BYTES + bytes;
        if reads.bytes <= TRANSACTION_READ_BYTES_MAX {
            return Ok(reads.bytes);
        }
        reads.is_incomplete = true;
        let detail = format!(
            "the transaction reached {} bytes read; the limit is {TRANSACTION_READ_BYTES_MAX}. \
             {TOO_LARGE_REMEDY}",
            reads.bytes
        );
        Err(Error::new(Code::BodyTooLarge, detail).misuse())
    }

    /// Reserves the node's memory for reads that have reached `bytes`, before any further one.
    async fn reserve(&self, name: &str, bytes: usize) -> Result<()> {
        if bytes <= UNRESERVED_BYTES_MAX {
            return Ok(());
        }
        let hold = async {
            let mut memory = self.memory.lock().await;
            *memory = memory.take().or_else(|| self.list_memory());
            let Some(memory) = &mut *memory else { return Ok(()) };
            // Concurrent reads may have added to it.
            let bytes = self.reads.lock().bytes.min(TRANSACTION_READ_BYTES_MAX);
            memory.hold(bytes, TOO_LARGE_REMEDY).await?;
            if bytes > UNCHECKED_TRANSACTION_BYTES_MAX && self.is_bulk.get().is_none() {
                memory.check_reserve(bytes)
            } else {
                Ok(())
            }
        };
        // Boxed, so that it does not enlarge the future of every read.
        Box::pin(self.read(name, hold)).await
    }

    /// Ends the reservation before the commit, which may wait for transactions that need the memory.
    pub(super) fn release_memory(&mut self) {
        self.memory.get_mut().take();
    }

    pub(super) fn list_memory(&self) -> Option<Box<dyn ListMemory>> {
        self.attempt.list_memory()
    }

    pub(super) async fn get(&self, key: &str) -> Result<Option<UnnamedEntry>> {
        let entry = self.fetch(key).await?;
        let read = KeyRead { entry: entry.clone(), is_returned: false };
        self.reads.lock().keys.entry(key.to_owned()).or_insert(read);
        Ok(entry)
    }

    /// Reads and records `keys`, but stops after [`BULK_PAGE_BYTES_MAX`].
    pub(super) async fn prefetch(&self, mut keys: &[String]) -> Result<()> {
        let bytes_max = self.read_bytes() + BULK_PAGE_BYTES_MAX;
        while let Some(first) = keys.first().filter(|_| self.read_bytes() < bytes_max) {
            let entries = self.read(first, self.attempt.get_many(keys)).await?;
            let (read_keys, rest) = keys.split_at(entries.len());
            for (key, entry) in read_keys.iter().zip(entries) {
                self.charge(key.len() + entry.as_ref().map_or(0, |entry| entry.value.len()))?;
                let read = KeyRead { entry, is_returned: false };
                self.reads.lock().keys.entry(key.clone()).or_insert(read);
            }
            self.reserve(first, self.read_bytes()).await?;
            keys = rest;
        }
        Ok(())
    }

    pub(super) fn read_bytes(&self) -> usize {
        self.reads.lock().bytes
    }

    /// See [`Attempt::lowers_every_letter`].
    pub(super) async fn lowers_every_letter(&self, index: &str) -> Result<bool> {
        self.read(index, self.attempt.lowers_every_letter(index)).await
    }

    pub(super) fn is_cluster_idle(&self) -> bool {
        self.attempt.is_cluster_idle()
    }

    /// Fails with [`Code::Duplicate`] if one of `keys` exists, and records that they must stay absent. The
    /// closure must have returned, because this may record a key as absent without reading it.
    pub(super) async fn require_absent(&self, mut keys: Vec<String>) -> Result<()> {
        if self.attempt.skips_insert_reads() {
            keys = self.reads.lock().assume_absent(keys);
        }
        for keys in keys.chunks(CONCURRENT_READS_MAX) {
            let reads = Vec::from_iter(keys.iter().map(|key| self.get(key)));
            let entries = try_join_all(reads).await?;
            if let Some(position) = entries.iter().position(Option::is_some) {
                return Err(Error::duplicate_key(&keys[position]));
            }
        }
        Ok(())
    }

    /// Reads a key with [`Attempt::get_job_row`]. The closure must have returned, or it could get the
    /// value without being authorized.
    pub(super) async fn get_job_row(&self, key: &str) -> Result<Option<Bytes>> {
        let known = self.reads.lock().keys.get(key).map(|read| read.entry.clone());
        let entry = match known {
            Some(entry) => entry,
            None => self.read(key, self.attempt.get_job_row(key)).await?,
        };
        self.charge(key.len() + entry.as_ref().map_or(0, |entry| entry.value.len()))?;
        let read = KeyRead { entry: entry.clone(), is_returned: false };
        self.reads.lock().keys.entry(key.to_owned()).or_insert(read);
        Ok(entry.map(|entry| entry.value))
    }

    /// Reads a key for the closure.
    pub(super) async fn get_value<T: DeserializeOwned>(&self, key: String) -> Result<Option<T>> {
        let entry = self.fetch(&key).await?;
        // The read is recorded first, because decoding may panic.
        let mut reads = self.reads.lock();
        let read = reads.keys.entry(key).insert_entry(KeyRead { entry, is_returned: true });
        read.get().entry.as_ref().map(|entry| decode(read.key(), &entry.value)).transpose()
    }

    /// Returns the JSON that [`Snapshot::get_value`] has decoded for `key`, if it was called.
    pub(super) fn returned_value(&self, key: &str) -> Option<Option<Bytes>> {
        let reads = self.reads.lock();
        let read = reads.keys.get(key).filter(|read| read.is_returned)?;
        Some(read.entry.as_ref().map(|entry| entry.value.clone()))
    }

    /// Reads a key, which the caller must record.
    async fn fetch(&self, key: &str) -> Result<Option<UnnamedEntry>> {
        if let Some(read) = self.reads.lock().keys.get(key) {
            return Ok(read.entry.clone());
        }
        let get = async {
            match self.attempt.try_get(key) {
                Some(entry) => Ok(entry),
                None => self.attempt.get(key).await,
            }
        };
        let entry = self.read(key, get).await?;
        let bytes = self.charge(key.len() + entry.as_ref().map_or(0, |entry| entry.value.len()))?;
        self.reserve(key, bytes).await?;
        Ok(entry)
    }

    pub(super) async fn count(&self, range: KeyRange) -> Result<u64> {
        let page = self.read(range.subject(), self.attempt.list(count_of(range.clone()))).await?;
        self.record_range(range, page.count)?;
        Ok(page.count)
    }

    pub(super) async fn unrecorded_page(&self, request: PageRequest) -> Result<Page> {
        let subject = request.range.subject().to_owned();
        self.read(&subject, self.attempt.list(request)).await
    }

    /// Returns up to `limit` entries, beginning with those of `request`.
    pub(super) async fn scan(
        &self,
        mut request: PageRequest,
        limit: usize,
    ) -> Result<Vec<Entry<Bytes>>> {
        let (range, offset) = (request.remaining_range(), request.offset);
        let (mut entries, mut has_more) = (Vec::new(), true);
        while has_more && entries.len() < limit {
            request.limit = page_limit(limit - entries.len());
            let page = self.read(range.subject(), self.attempt.list(request.clone())).await?;
            let charge =
                |_, entry: &Entry<Bytes>| self.charge(entry.name.len() + entry.value.len());
            let bytes = page.entries.iter().try_fold(0, charge)?;
            self.reserve(range.subject(), bytes).await?;
            (request.offset, request.after) = (0, page.entries.last().map(|it| it.name.clone()));
            has_more = page.has_more;
            if entries.is_empty() {
                entries = page.entries;
            } else {
                entries.extend(page.entries);
            }
        }
        let count = offset + entries.len() as u64;
        match entries.last() {
            // Later keys cannot change a full list.
            Some(last) if entries.len() == limit => {
                self.record_range(range.through(last.name.clone(), request.is_reverse), count)?;
            }
            None if limit == 0 => {}
            // The range may have fewer keys than the offset.
            None if offset > 0 => self.count(range).await.map(drop)?,
            _ => self.record_range(range, count)?,
        }
        Ok(entries)
    }

    fn record_range(&self, range: KeyRange, count: u64) -> Result<()> {
        self.charge(range_bytes(&range))?;
        self.reads.lock().ranges.insert(range, count);
        Ok(())
    }

    /// Names the ranges that were read, and the keys that had changed most recently.
    pub(super) fn describe_reads(&self) -> String {
        let reads = self.reads.lock();
        let mut keys = Vec::from_iter(&reads.keys);
        keys.sort_by_key(|(_, read)| read.revision());
        let keys = keys.iter().rev().map(|(key, _)| format!("{key:?}"));
        let ranges = reads.ranges.keys().map(|range| format!("a list of {:?}", range.subject()));
        let names = reads.refused.iter().cloned().chain(ranges.take(NAMED_READS_MAX));
        Vec::from_iter(names.chain(keys.take(NAMED_READS_MAX))).join(", ")
    }

    /// Returns the most recently written key that was read, or else the prefix of a range.
    pub(super) fn newest_read(&self) -> Option<String> {
        let reads = self.reads.lock();
        let newest = reads.keys.iter().max_by_key(|(_, read)| read.revision());
        newest.map(|it| it.0).or(reads.ranges.keys().next().map(|range| &range.prefix)).cloned()
    }

    /// Applies `operations` if the reads are still valid.
    pub(super) async fn commit(
        self,
        operations: Vec<Operation>,
        enqueued: BTreeSet<String>,
    ) -> Result<CommitOutcome> {
        if self.must_repeat() {
            return self.attempt.confirm(None).await;
        }
        match self.reads.into_inner().into_commit(operations, enqueued) {
            Ok(commit) => self.attempt.commit(commit).await,
            // The excess may be due to writes that never commit.
            Err(_) if self.attempt.is_speculative() => Ok(CommitOutcome::Conflict),
            Err(_) if self.attempt.needs_confirmation(true) => self.attempt.confirm(None).await,
            Err(error) => Err(error),
        }
    }

    /// Checks that the reads were valid at some moment of the transaction. `is_write` says whether the
    /// closure has called a write.
    pub(super) async fn validate(self, is_write: bool) -> Result<CommitOutcome> {
        self.reads.lock().once_record = None;
        if self.must_repeat() {
            self.attempt.confirm(None).await
        } else if self.attempt.is_speculative() {
            self.commit(Vec::new(), BTreeSet::new()).await
        } else if self.attempt.needs_confirmation(is_write) {
            self.attempt.confirm(Some(self.reads.into_inner().into_read_set())).await
        } else {
            Ok(CommitOutcome::Committed)
        }
    }

    /// Returns the reads on which the result of a live query depends.
    pub(super) fn into_watched_reads(self) -> Result<ReadSet> {
        let reads = self.reads.into_inner();
        if reads.is_incomplete {
            let detail = "the closure of a live query ignored a failed read, so its result could not \
                be kept current. Return the error with `?`";
            return Err(Error::new(Code::Internal, detail).misuse());
        }
        let reads = reads.into_commit(Vec::new(), BTreeSet::new())?.reads;
        check_limit(
            "keys and lists read",
            reads.keys.len() + reads.ranges.len(),
            WATCHED_READS_MAX,
        )?;
        Ok(reads)
    }

    /// Returns whether the snapshot may be stale in a way that no validation would notice.
    fn must_repeat(&self) -> bool {
        self.reads.lock().is_incomplete && self.attempt.needs_confirmation(true)
    }
}

impl Reads {
    /// Makes the commit require that `keys` are absent. Returns those that were read, or are in a range, for
    /// which a commit validates only the range.
    fn assume_absent(&mut self, mut keys: Vec<String>) -> Vec<String> {
        let mut listed = RangeSet::default();
        self.ranges.keys().filter(|range| range.index.is_none()).for_each(|it| listed.insert(it));
        keys.retain(|key| {
            let is_read = self.keys.contains_key(key) || listed.contains(key);
            if !is_read {
                self.keys.insert(key.clone(), KeyRead { entry: None, is_returned: false });
            }
            is_read
        });
        keys
    }

    fn into_read_set(self) -> ReadSet {
        let keys = self.keys.into_iter().map(|(key, read)| (key, read.revision()));
        ReadSet { keys: keys.collect(), ranges: self.ranges.into_iter().collect() }
    }

    fn into_commit(
        mut self,
        operations: Vec<Operation>,
        enqueued: BTreeSet<String>,
    ) -> Result<Commit> {
        let check_reads = |count| check_limit("keys and lists read", count, TRANSACTION_READS_MAX);
        check_reads(self.ranges.len())?;
        for range in self.ranges.keys().filter(|range| range.index.is_none()) {
            let later = self.keys.range::<String, _>(&range.start..).map(|(key, _)| key);
            for key in Vec::from_iter(later.take_while(|key| range.contains(key)).cloned()) {
                self.keys.remove(&key);
            }
        }
        let keys = Vec::from_iter(self.keys.into_iter().map(|(key, read)| (key, read.revision())));
        check_reads(keys.len() + self.ranges.len())?;
        let written = operations.iter().map(|operation| match operation {
            Operation::Put { key, value, .. } => key.len() + value.len(),
            Operation::Delete { key } | Operation::Add { key, .. } => key.len(),
            Operation::DeleteRange(range) => range_bytes(range),
        });
        let read = keys.iter().map(|(key, _)| key.len()).chain(self.ranges.keys().map(range_bytes));
        check_limit("bytes to commit", written.chain(read).sum(), TRANSACTION_BYTES_MAX)?;
        Ok(Commit {
            reads: ReadSet { keys, ranges: self.ranges.into_iter().collect() },
            operations,
            enqueued,
            once_record: self.once_record,
            catalog: self.catalog,
            revision: self.commit_revision,
        })
    }
}

fn range_bytes(range: &KeyRange) -> usize {
    range.prefix.len()
        + range.start.len()
        + range.end.iter().chain(&range.index).map(String::len).sum::<usize>()
}
