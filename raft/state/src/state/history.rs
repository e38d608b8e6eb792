//! The history of keys: records their changes in the value log. [`crate::mvcc`] reads them back.
//!
//! Each change is one frame ([`ChangeV1`]), followed by the value if that is not inline. A change
//! includes the key's previous record, so history never depends on a segment that was compacted,
//! except for stored values, which garbage collection keeps.
//!
//! One command may delete every key. Its changes are therefore kept in chunks, each of which is
//! freed as it is committed, and only the last of them stay in memory as events.

use std::borrow::Cow;
use std::io;
use std::ops::Bound;
use std::sync::Arc;

use hearthdb_io::codec;
use hearthdb_io::storage_error::corruption;
use imbl::OrdMap;
use serde::{Deserialize, Serialize};

use crate::command::key::{Key, KeyRange};
use crate::state::event::{Change, Event, EventId, LOCK_PREFIX};
use crate::state::indexes::writes::IndexedRows;
use crate::state::memory;
use crate::state::past_reads::{PastReads, Window};
use crate::state::progress::Progress;
use crate::state::record::{Metadata, PinnedRecord, Record, RecordV1, ValueV1};
use crate::state::terms::Terms;
use crate::state::value_reads::ValueReads;
use crate::value_log::deletions::DeletionQuery;
use crate::value_log::index::ChangeSummary;
use crate::value_log::{Deletion, ValueLog, ValueRef};

/// Capacity of the buffers in [`Changes`] that is retained after a large command.
const RETAINED_BYTES: usize = 2 << 20;
const RETAINED_CHANGES: usize = 8192;
/// A [`Window`] may take this much memory, or that of the tombstones divided by [`WINDOW_DIVISOR`]. A node
/// that can hold more keys then needs no more windows to list them.
const WINDOW_BYTES_MIN: usize = 2 << 20;
const WINDOW_DIVISOR: u64 = 4;
/// A window that continues another has this many times its keys, up to the limit of its memory.
const WINDOW_GROWTH: usize = 16;
/// Maximum size of an encoded removal without its key, content type and value.
const REMOVAL_OVERHEAD_BYTES: usize = 96;
/// Size of the encoded changes at which a removal starts a new chunk. It is just below one of the
/// allocator's size classes.
fn chunk_bytes() -> usize {
    if crate::has_small_sizes() { 100 } else { 60 << 10 }
}

/// The changes of keys after the compacted revision. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct History {
    /// The oldest revision that can be read, and that a watch can resume after. Unlike the other
    /// fields, it is the same on every node.
    pub compacted_revision: u64,
    /// The revision of the last import that this process applied, or 0. No watcher may pass it.
    pub(crate) imported_revision: u64,
    pub log: ValueLog,
    /// The revision up to which deletions are read from the value log. See [`History::evict`].
    evicted_revision: u64,
    /// The keys that were deleted, by key and revision of the deletion. Entries up to
    /// [`History::obsolete_revision`] may be missing, and are removed in the background.
    pub deletions: OrdMap<(Key, u64), Tombstone>,
    /// Estimated memory of `deletions`, in bytes.
    pub tombstone_bytes: u64,
    /// The limit of the latest [`History::evict`].
    resident_bytes_max: u64,
    pub(crate) past_reads: Arc<PastReads>,
}

/// The record of a deleted key, which historical reads need in order to find the key.
#[derive(Debug, Clone, Copy)]
pub struct Tombstone {
    pub created_revision: u64,
    /// The address of the change that deleted the key.
    pub address: u64,
}

impl Tombstone {
    pub(crate) fn to_deletion(self, (key, revision): &(Key, u64)) -> Deletion {
        let Self { created_revision, address } = self;
        Deletion { key: key.clone(), created_revision, revision: *revision, address }
    }
}

/// Returns an upper bound on the size of the change that deletes `record`, in bytes.
pub fn deletion_log_bytes(record: &Record) -> u64 {
    let value_bytes = record.inline_value().map_or(size_of::<ValueRef>(), <[u8]>::len);
    (REMOVAL_OVERHEAD_BYTES + record.key().len() + record.content_type().len() + value_bytes) as u64
}

impl History {
    pub fn open(log: ValueLog, compacted_revision: u64, deletions: Vec<Deletion>) -> Self {
        let mut history = Self {
            compacted_revision,
            imported_revision: 0,
            evicted_revision: log.evicted_revision(),
            log,
            deletions: OrdMap::new(),
            tombstone_bytes: 0,
            resident_bytes_max: 0,
            past_reads: Arc::default(),
        };
        deletions.into_iter().for_each(|deletion| history.add_deletion(deletion));
        history
    }

    fn add_deletion(&mut self, deletion: Deletion) {
        let tombstone =
            Tombstone { created_revision: deletion.created_revision, address: deletion.address };
        let bytes = memory::tombstone_bytes(&deletion.key);
        let id = (deletion.key, deletion.revision);
        if self.deletions.insert(id, tombstone).is_none() {
            self.tombstone_bytes += bytes;
        }
    }

    /// Leaves the oldest deletions and replaced values to the disk, until the others take at most
    /// `bytes_max` of memory. Their tombstones are then obsolete.
    pub fn evict(&mut self, bytes_max: u64) {
        self.evicted_revision = self.evicted_revision.max(self.log.evict(bytes_max));
        self.resident_bytes_max = bytes_max;
    }

    /// Returns the revision up to which tombstones are not needed.
    pub fn obsolete_revision(&self) -> u64 {
        self.compacted_revision.max(self.evicted_revision)
    }

    /// Returns whether memory has the tombstones of all deletions after `revision`.
    pub(crate) fn has_tombstones_after(&self, revision: u64) -> bool {
        revision >= self.evicted_revision
    }

    /// Returns the tombstones of the keys in `range`, including obsolete ones.
    pub(crate) fn tombstones(
        &self,
        range: &KeyRange,
    ) -> impl DoubleEndedIterator<Item = (&(Key, u64), &Tombstone)> + use<'_> {
        let (start, end) = range.bounds();
        let first = |bound: Bound<Key>| bound.map(|key| (key, 0));
        self.deletions.range((first(start), first(end)))
    }

    /// Passes `visit` each deletion that `query` selects, in no order, and the query's range, which it
    /// may narrow. Blocks on disk I/O.
    ///
    /// # Errors
    /// Reports corruption if some of these deletions are lost. Also fails if the index of a value file
    /// is unreadable. The file is then suspect.
    pub(crate) fn visit_deletions(
        &self,
        mut query: DeletionQuery,
        mut visit: impl FnMut(Deletion, &mut KeyRange),
    ) -> io::Result<()> {
        self.visit_evicted_deletions(&mut query, &mut visit)?;
        for (id @ (key, revision), tombstone) in self.tombstones(&query.range) {
            if *revision > self.evicted_revision
                && query.selects(key, tombstone.created_revision, *revision)
            {
                visit(tombstone.to_deletion(id), &mut query.range);
            }
        }
        Ok(())
    }

    fn visit_evicted_deletions(
        &self,
        query: &mut DeletionQuery,
        visit: &mut impl FnMut(Deletion, &mut KeyRange),
    ) -> io::Result<()> {
        let (first_revision, last_revision) = query.revisions.clone().into_inner();
        let lost_revision = self.log.lost_revision();
        if first_revision <= lost_revision {
            return Err(corruption(format!("deletions up to revision {lost_revision} are lost")));
        }
        let evicted = first_revision..=self.evicted_revision;
        let segments = self.log.segments().iter();
        for segment in segments.filter(|segment| evicted.contains(&segment.last_revision())) {
            segment.visit_deletions(query, visit)?;
            if segment.last_revision() >= last_revision {
                break;
            }
        }
        Ok(())
    }

    /// Returns a window that covers the beginning of `range`, which is its end if `reverse`. The caller
    /// expects to read `keys_max` keys. Blocks and fails like [`History::visit_deletions`].
    pub(crate) fn window(
        &self,
        range: &KeyRange,
        revision: u64,
        keys_max: usize,
        reverse: bool,
    ) -> io::Result<Arc<Window>> {
        // A get has the filters of the blocks, and would only displace the windows of lists.
        if range.is_single() || revision < self.log.lost_revision() {
            return self.read_window(range, revision, keys_max, reverse).map(Arc::new);
        }
        let is_usable = |window: &Window| {
            (window.revision, window.evicted_revision) == (revision, self.evicted_revision)
        };
        let cache = &self.past_reads;
        if let Some(window) = cache.window(|it| is_usable(it) && it.begins(range, reverse)) {
            return Ok(window);
        }
        let previous = cache.window(|it| is_usable(it) && it.precedes(range, reverse));
        let keys_max = keys_max.max(previous.map_or(0, |it| WINDOW_GROWTH * it.keys.len()));
        let window = Arc::new(self.read_window(range, revision, keys_max, reverse)?);
        cache.add_window(Arc::clone(&window), 2 * self.window_bytes_max());
        Ok(window)
    }

    fn window_bytes_max(&self) -> usize {
        if crate::has_small_sizes() {
            return 4096;
        }
        let share = usize::try_from(self.resident_bytes_max / WINDOW_DIVISOR);
        share.unwrap_or(0).max(WINDOW_BYTES_MIN)
    }

    fn read_window(
        &self,
        range: &KeyRange,
        revision: u64,
        keys_max: usize,
        reverse: bool,
    ) -> io::Result<Window> {
        let bytes_max = self.window_bytes_max();
        let query = DeletionQuery::new(range.clone(), revision, revision + 1..=u64::MAX);
        let mut query = DeletionQuery { reverse, ..query };
        let mut keys = Vec::new();
        let mut bytes = 0;
        self.visit_evicted_deletions(&mut query, &mut |deletion, range| {
            if !deletion.key.is_internal() {
                bytes += Window::key_bytes(&deletion.key);
                keys.push((deletion.key, deletion.address));
            }
            // Keep the first half, and narrow the range so that later blocks are skipped.
            let kept = keys.len() / 2;
            if kept >= keys_max || kept > 0 && bytes > bytes_max {
                keys.select_nth_unstable_by(kept, |a, b| if reverse { b.cmp(a) } else { a.cmp(b) });
                let (surplus, _) = &keys[kept];
                *range = if reverse { range.after(surplus) } else { range.before(surplus) };
                keys.truncate(kept);
                bytes = keys.iter().map(|(key, _)| Window::key_bytes(key)).sum();
            }
        })?;
        keys.sort_unstable();
        keys.shrink_to_fit();
        let evicted_revision = self.evicted_revision;
        Ok(Window { revision, evicted_revision, range: query.range, keys, bytes })
    }

    /// Removes the tombstone of a key and revision, if it is obsolete. The caller may have found it in a
    /// history that a repair has since replaced with one that has evicted less.
    pub fn remove_deletion(&mut self, id: &(Key, u64)) {
        let (_, revision) = id;
        if *revision <= self.obsolete_revision() && self.deletions.remove(id).is_some() {
            self.tombstone_bytes -= memory::tombstone_bytes(&id.0);
        }
    }

    /// Returns the approximate size of the retained changes in bytes, including their values.
    pub fn bytes(&self) -> u64 {
        self.log.end() - self.start()
    }

    /// Returns the address at which the retained changes begin, or a slightly earlier one.
    pub fn start(&self) -> u64 {
        self.log.seek(self.compacted_revision + 1, 1)
    }

    /// Returns the revision up to which a retained change is known to be unreadable on this node.
    pub fn damaged_revision(&self) -> Option<u64> {
        Some(self.log.damaged_revision()).filter(|revision| *revision > self.compacted_revision)
    }

    /// Returns whether this node lacks the deletions and the times of some retained changes.
    pub fn has_lost_changes(&self) -> bool {
        self.log.lost_revision() > self.compacted_revision
    }

    /// Appends the changes of a command that has succeeded, and turns them into events.
    ///
    /// # Errors
    /// Returns [`Changes::error`]. The node must then stop.
    pub fn commit(&mut self, changes: &mut Changes, clock_ms: u64) -> io::Result<()> {
        if let Some(error) = changes.error.take() {
            return Err(error);
        }
        if changes.open.pending.is_empty() {
            return Ok(());
        }
        for mut chunk in std::mem::take(&mut changes.closed) {
            self.commit_chunk(&mut chunk, changes.revision, clock_ms, &mut changes.events);
            changes.omit_old_events();
            changes.progress.step();
        }
        self.commit_chunk(&mut changes.open, changes.revision, clock_ms, &mut changes.events);
        self.log.finish_revision();
        changes.open.clear();
        Ok(())
    }

    fn commit_chunk(
        &mut self,
        chunk: &mut ChangeChunk,
        revision: u64,
        clock_ms: u64,
        events: &mut Vec<Event>,
    ) {
        let positions = chunk.changes_before + 1..;
        let summaries = positions.clone().zip(&chunk.pending);
        let summaries = summaries.map(|(position, change)| change.summary(revision, position));
        // The open chunk keeps its buffer for the next command.
        let bytes = if chunk.is_closed {
            Cow::Owned(std::mem::take(&mut chunk.bytes))
        } else {
            Cow::Borrowed(&chunk.bytes[..])
        };
        self.log.append(bytes, summaries.clone(), clock_ms);
        // Ascending keys leave the tree's nodes half full, so every second key is inserted later.
        let interleaved = summaries.clone().step_by(2).chain(summaries.skip(1).step_by(2));
        for deletion in interleaved.filter_map(|summary| summary.deletion()) {
            self.add_deletion(deletion);
        }
        events.extend(positions.zip(chunk.pending.drain(..)).map(|(position, change)| {
            let pin = |record| PinnedRecord::new(record, &self.log);
            Event {
                id: EventId::within_revision(revision, position),
                change: match change.outcome {
                    Outcome::Put(record) => Change::Put(pin(record)),
                    Outcome::Removed(removal) => removal.into(),
                },
                previous: change.previous.map(pin),
                key: change.key,
            }
        }));
    }
}

/// Frozen layout of a change in the value log.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct ChangeV1<'a> {
    #[serde(with = "serde_bytes")]
    pub key: &'a [u8],
    pub revision: u64,
    /// The number of the change within its revision, starting at 1.
    pub position: u32,
    #[serde(borrow)]
    pub outcome: OutcomeV1<'a>,
    #[serde(borrow)]
    pub previous: PreviousV1<'a>,
}

/// The state of a key after a change.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub enum OutcomeV1<'a> {
    /// The addresses of the record and its stored value are written as 0, because they follow from
    /// the address of the frame.
    Put(#[serde(borrow)] RecordV1<'a>),
    Removed(Removal),
}

/// The state of a key before a change.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub enum PreviousV1<'a> {
    Absent,
    /// The record is in the change at this address, in the same segment. This halves the size of a
    /// change to a frequently written key.
    At(u64),
    Record(#[serde(borrow)] RecordV1<'a>),
}

/// The reason why a key was removed. The layout is frozen.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Removal {
    Deleted,
    Expired,
}

impl From<Removal> for Change {
    fn from(removal: Removal) -> Self {
        match removal {
            Removal::Deleted => Self::Deleted,
            Removal::Expired => Self::Expired,
        }
    }
}

#[derive(Debug)]
enum Outcome {
    Put(Record),
    Removed(Removal),
}

/// A change made by the command being applied.
#[derive(Debug)]
struct PendingChange {
    key: Key,
    address: u64,
    outcome: Outcome,
    previous: Option<Record>,
}

impl PendingChange {
    fn summary(&self, revision: u64, position: u32) -> ChangeSummary<'_> {
        let previous = self.previous.as_ref();
        let removed = previous.filter(|_| matches!(self.outcome, Outcome::Removed(_)));
        ChangeSummary {
            key: &self.key,
            revision,
            position,
            address: self.address,
            replaced_value: previous.and_then(Record::stored_value),
            // No read can see a key that is created and deleted in the same revision.
            ends_lifetime_from: removed
                .map(|record| record.created_revision())
                .filter(|created_revision| *created_revision < revision),
        }
    }
}

/// Consecutive changes of the command being applied.
#[derive(Debug, Default)]
struct ChangeChunk {
    pending: Vec<PendingChange>,
    /// The encoded form of `pending`.
    bytes: Vec<u8>,
    /// The number and the size of the command's earlier changes.
    changes_before: u32,
    bytes_before: u64,
    is_closed: bool,
}

impl ChangeChunk {
    /// Returns the number of the command's changes up to the end of this chunk.
    fn changes_through(&self) -> u32 {
        // No command changes this many keys.
        u32::try_from(self.changes_before as usize + self.pending.len()).unwrap_or(u32::MAX)
    }

    /// Returns the size of the same changes.
    fn bytes_through(&self) -> u64 {
        self.bytes_before + self.bytes.len() as u64
    }

    /// Returns the changes so far, without spare capacity, and continues after them.
    fn close(&mut self) -> Self {
        let next = (self.changes_through(), self.bytes_through());
        let (pending, bytes) = (self.pending.split_off(0), self.bytes.split_off(0));
        let closed = Self { pending, bytes, is_closed: true, ..*self };
        (self.changes_before, self.bytes_before) = next;
        closed
    }

    fn clear(&mut self) {
        (self.changes_before, self.bytes_before) = (0, 0);
        self.pending.clear();
        self.pending.shrink_to(RETAINED_CHANGES);
        self.bytes.clear();
        self.bytes.shrink_to(RETAINED_BYTES);
    }
}

/// Consecutive events of which only the keys were kept. Watchers read them from the value log.
#[derive(Debug)]
pub(crate) struct OmittedEvents {
    /// The position before the first event.
    pub after: EventId,
    pub keys: Vec<Key>,
}

/// The changes made while applying commands. Those of the current command are pending, and can be
/// rolled back until [`History::commit`].
#[derive(Debug, Default)]
pub struct Changes {
    /// The revision that the current command gets if it changes data.
    revision: u64,
    /// Whether the current command has changed data. Not all data has a history.
    pub(super) is_modified: bool,
    /// The changes of the current command. `open` has the last ones.
    closed: Vec<ChangeChunk>,
    open: ChangeChunk,
    /// The keys without a history that the current command has changed, and their previous records.
    unlogged: Vec<(Key, Option<Record>)>,
    /// The rows to check at the end of the current command.
    pub(super) indexed_rows: IndexedRows,
    /// The failure to encode a change or to read a value. A rollback does not clear it.
    pub(super) error: Option<io::Error>,
    /// The stored values that transactions read.
    pub reads: ValueReads,
    /// The committed changes, for watchers. Every ID is within its revision.
    pub events: Vec<Event>,
    /// The committed changes before `events`.
    pub(crate) omitted_events: Vec<OmittedEvents>,
    /// Number of commands applied so far that were not part of a bulk request.
    pub ordinary_writes: u64,
    pub progress: Progress,
}

impl Changes {
    /// Starts a command, which gets `revision` if it changes data.
    pub(crate) fn begin_revision(&mut self, revision: u64) {
        self.revision = revision;
        self.progress.step();
        self.roll_back();
    }

    /// Discards the changes of the current command.
    pub(super) fn roll_back(&mut self) {
        self.is_modified = false;
        self.closed.clear();
        self.open.clear();
        self.unlogged.clear();
        self.indexed_rows.clear();
    }

    /// Returns the key and the previous record of each change of the current command. The changes
    /// of a key are in reverse order.
    pub(super) fn undo_log(&self) -> impl Iterator<Item = (&Key, &Option<Record>)> {
        let logged = self.closed.iter().chain([&self.open]).flat_map(|chunk| &chunk.pending);
        let unlogged = self.unlogged.iter().map(|(key, previous)| (key, previous));
        logged.map(|change| (&change.key, &change.previous)).chain(unlogged).rev()
    }

    /// Omits the oldest events, but keeps at least [`RETAINED_CHANGES`].
    fn omit_old_events(&mut self) {
        while self.events.len() >= 2 * RETAINED_CHANGES {
            let after = self.events[0].id.before_event();
            let keys = self.events.drain(..RETAINED_CHANGES).map(|event| event.key).collect();
            self.omitted_events.push(OmittedEvents { after, keys });
        }
    }

    /// Returns the revision of the current command.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// Returns a stored value if the current command wrote it, so that it is not in `log` yet.
    pub(super) fn pending_value(&self, log: &ValueLog, value: ValueRef) -> Option<&[u8]> {
        let offset = value.address.checked_sub(log.end())?;
        let chunk = self.closed.iter().find(|it| offset < it.bytes_through()).unwrap_or(&self.open);
        let start = usize::try_from(offset - chunk.bytes_before).ok()?;
        chunk.bytes.get(start..start + value.bytes as usize)
    }

    /// Records that `key` is set to `value`, and returns its new record. Only that has the `terms`.
    pub(super) fn put(
        &mut self,
        log: &ValueLog,
        key: &Key,
        mut metadata: Metadata,
        (value, terms): (&[u8], &Terms),
        inline_bytes_max: usize,
        previous: Option<&Record>,
    ) -> Record {
        self.is_modified = true;
        self.progress.step();
        let mut form = ValueV1::new(key, value, inline_bytes_max);
        if !has_history(key) {
            self.unlogged.push((key.clone(), previous.cloned()));
            return RecordV1::new(&metadata, form).to_indexed_record(key, terms.as_bytes());
        }
        metadata.skip_address = previous.map_or(0, |previous| match previous.version() {
            version if version.isqrt().pow(2) == version => previous.address(),
            _ => previous.skip_address(),
        });
        let outcome = OutcomeV1::Put(RecordV1::new(&metadata, form));
        let address = self.encode(log, key, outcome, previous);
        metadata.address = address;
        if let ValueV1::Stored(reference) = &mut form {
            reference.address = log.end() + self.open.bytes_through();
            self.open.bytes.extend_from_slice(value);
        }
        let record = RecordV1::new(&metadata, form).to_indexed_record(key, terms.as_bytes());
        self.open.pending.push(PendingChange {
            key: key.clone(),
            address,
            outcome: Outcome::Put(record.clone()),
            previous: previous.cloned(),
        });
        record
    }

    /// Records that `key` is removed.
    pub(super) fn remove(&mut self, log: &ValueLog, key: Key, previous: Record, removal: Removal) {
        self.is_modified = true;
        self.progress.step();
        if has_history(&key) {
            if self.open.bytes.len() >= chunk_bytes() {
                self.closed.push(self.open.close());
            }
            let address = self.encode(log, &key, OutcomeV1::Removed(removal), Some(&previous));
            self.open.pending.push(PendingChange {
                key,
                address,
                outcome: Outcome::Removed(removal),
                previous: Some(previous),
            });
        } else {
            self.unlogged.push((key, Some(previous)));
        }
    }

    /// Encodes a change and returns its address.
    fn encode(
        &mut self,
        log: &ValueLog,
        key: &[u8],
        outcome: OutcomeV1<'_>,
        previous: Option<&Record>,
    ) -> u64 {
        let address = log.end() + self.open.bytes_through();
        let change = ChangeV1 {
            key,
            revision: self.revision,
            position: self.open.changes_through().saturating_add(1),
            outcome,
            previous: match previous {
                None => PreviousV1::Absent,
                // The comparison is strict because address 0 also means "not in the log".
                Some(record) if record.address() > log.open_segment_start() => {
                    PreviousV1::At(record.address())
                }
                Some(record) => PreviousV1::Record(record.into()),
            },
        };
        if let Err(error) = codec::append_frame(&mut self.open.bytes, address, &change) {
            self.error = Some(error.into());
        }
        address
    }
}

/// Returns whether changes to `key` are recorded. Of the internal keys, only lock entries are.
fn has_history(key: &Key) -> bool {
    !key.is_internal() || key.starts_with(LOCK_PREFIX.as_bytes())
}
