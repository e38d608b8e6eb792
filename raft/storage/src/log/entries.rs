//! An index of the on-disk location of each log entry, and a cache of recent entries.

use std::collections::VecDeque;
use std::io;
use std::os::unix::fs::FileExt;

use hearthdb_io::storage_error::corruption;
use hearthdb_state::types::id_codec::LogIdV1;
use hearthdb_state::types::payload_codec::payload_size_bytes;
use hearthdb_state::types::raft::{Entry, Payload};
use serde::{Deserialize, Serialize};

use crate::log::records::Record;
use crate::log::segment::Segment;
use crate::log::{frame, records};

/// A position in the log files. Positions are ordered by write order.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Position {
    /// Segment number.
    pub(super) segment: u32,
    /// Offset within the segment, in bytes.
    pub(super) offset: u64,
}

/// The location of an entry's record. Every unpurged entry needs one of these 24-byte slots,
/// regardless of its age.
#[derive(Debug, Clone, Copy)]
struct Slot {
    term: u64,
    segment: u32,
    offset: u32,
    /// Length of the record in bytes, excluding sector tags.
    len: u32,
    has_commands: bool,
}

impl Slot {
    fn end(self) -> u64 {
        frame::end_offset(u64::from(self.offset), u64::from(self.len))
    }

    fn position(self) -> Position {
        Position { segment: self.segment, offset: u64::from(self.offset) }
    }
}

/// Maximum size of a single read, unless one entry is larger.
const READ_BYTES_MAX: u64 = 1 << 20;

/// Maximum number of entries for which a lookup preallocates memory.
const PREALLOCATED_ENTRIES_MAX: usize = 512;

/// The unpurged log entries, with contiguous indexes. The most recent entries are cached in memory:
/// all that have not been written to a file yet, and as many earlier ones as fit in
/// `cache_bytes_max`.
#[derive(Debug)]
pub(super) struct EntryIndex {
    /// Index of the first slot.
    first_index: u64,
    slots: VecDeque<Slot>,
    /// Cached entries, which correspond to the last slots.
    cache: VecDeque<Entry>,
    cache_bytes: u64,
    cache_bytes_max: u64,
    /// Position up to which the log has been written to files.
    written_end: Position,
}

impl EntryIndex {
    pub(super) fn new(cache_bytes_max: u64) -> Self {
        Self {
            first_index: 0,
            slots: VecDeque::new(),
            cache: VecDeque::new(),
            cache_bytes: 0,
            cache_bytes_max,
            written_end: Position { segment: 0, offset: 0 },
        }
    }

    /// Returns the index of the first entry or, if there is none, of the next one.
    pub(super) fn first_index(&self) -> u64 {
        self.first_index
    }

    /// Returns the index that follows the last entry.
    pub(super) fn next_index(&self) -> u64 {
        self.first_index + self.slots.len() as u64
    }

    pub(super) fn last_log_id(&self) -> Option<LogIdV1> {
        self.slots.back().map(|slot| LogIdV1 { term: slot.term, index: self.next_index() - 1 })
    }

    /// Returns the ID of the entry at `index`, if it exists and holds commands.
    pub(super) fn command_log_id(&self, index: u64) -> Option<LogIdV1> {
        let slot = self.slots.get(usize::try_from(index.checked_sub(self.first_index)?).ok()?)?;
        slot.has_commands.then_some(LogIdV1 { term: slot.term, index })
    }

    /// Returns the ID of the entry at `index`, if it exists.
    pub(super) fn log_id(&self, index: u64) -> Option<LogIdV1> {
        let slot = self.slots.get(usize::try_from(index.checked_sub(self.first_index)?).ok()?)?;
        Some(LogIdV1 { term: slot.term, index })
    }

    /// Removes all entries. The next entry will have the index `first`.
    pub(super) fn reset(&mut self, first: u64) {
        self.truncate(self.first_index);
        self.first_index = first;
    }

    /// Appends an entry whose record starts at `position` and is `len` bytes long, excluding sector
    /// tags.
    ///
    /// # Errors
    /// Returns `InvalidInput` if its index does not follow the last one. The very first entry may
    /// have any index, because openraft's test suite starts at 1.
    pub(super) fn push(&mut self, entry: Entry, position: Position, len: u32) -> io::Result<()> {
        if self.next_index() == 0 {
            self.first_index = entry.log_id.index;
        }
        if entry.log_id.index != self.next_index() {
            let reason = format!(
                "cannot append entry {}: the next index is {}",
                entry.log_id.index,
                self.next_index()
            );
            return Err(io::Error::new(io::ErrorKind::InvalidInput, reason));
        }
        let offset = u32::try_from(position.offset).map_err(io::Error::other)?;
        let term = LogIdV1::from(entry.log_id).term;
        let has_commands = matches!(entry.payload, Payload::Normal(_));
        self.slots.push_back(Slot { term, segment: position.segment, offset, len, has_commands });
        self.cache_bytes += payload_size_bytes(&entry.payload);
        self.cache.push_back(entry);
        self.evict_over_budget();
        self.check_invariants();
        Ok(())
    }

    /// Removes the entry at `index` and all later entries.
    pub(super) fn truncate(&mut self, index: u64) {
        let retained_count =
            usize::try_from(index.saturating_sub(self.first_index)).unwrap_or(usize::MAX);
        self.slots.truncate(retained_count);
        while self.cache.back().is_some_and(|entry| entry.log_id.index >= index) {
            self.evict_one(VecDeque::pop_back);
        }
        self.first_index = self.first_index.min(index);
        assert!(self.next_index() <= index, "truncation left entries behind");
        self.check_invariants();
    }

    /// Removes the entries up to and including `index`.
    pub(super) fn purge(&mut self, index: u64) {
        let purged =
            usize::try_from((index + 1).saturating_sub(self.first_index)).unwrap_or(usize::MAX);
        self.slots.drain(..purged.min(self.slots.len()));
        while self.cache.front().is_some_and(|entry| entry.log_id.index <= index) {
            self.evict_one(VecDeque::pop_front);
        }
        self.first_index = self.first_index.max(index + 1);
        self.check_invariants();
        // Release the excess capacity (24 bytes per entry) left by a burst or a long catch-up.
        if self.slots.capacity() > 4 * self.slots.len().max(1024) {
            self.slots.shrink_to(2 * self.slots.len());
        }
        if self.cache.capacity() > 4 * self.cache.len().max(1024) {
            self.cache.shrink_to(2 * self.cache.len());
        }
    }

    /// Returns the index of the first entry that starts at or after `position`, or the next index
    /// if there is none.
    pub(super) fn first_index_from(&self, position: Position) -> u64 {
        let before = self.slots.partition_point(|slot| slot.position() < position);
        self.first_index + before as u64
    }

    /// Records that the log has been written to files up to `end`.
    pub(super) fn set_written(&mut self, end: Position) {
        self.written_end = end;
        self.evict_over_budget();
    }

    fn evict_over_budget(&mut self) {
        while self.cache_bytes > self.cache_bytes_max {
            let oldest = self.slots.len() - self.cache.len();
            match self.slots.get(oldest) {
                Some(slot) if slot.position() < self.written_end => {
                    self.evict_one(VecDeque::pop_front)
                }
                _ => return,
            }
        }
    }

    fn evict_one(&mut self, pop: impl FnOnce(&mut VecDeque<Entry>) -> Option<Entry>) {
        if let Some(entry) = pop(&mut self.cache) {
            self.cache_bytes -= payload_size_bytes(&entry.payload);
        }
    }

    /// Checks that the cached entries are a suffix of the log.
    fn check_invariants(&self) {
        debug_assert!(self.cache.len() <= self.slots.len());
        debug_assert!(!self.cache.is_empty() || self.cache_bytes == 0);
        if let (Some(oldest), Some(newest)) = (self.cache.front(), self.cache.back()) {
            debug_assert_eq!(oldest.log_id.index, self.next_index() - self.cache.len() as u64);
            debug_assert_eq!(newest.log_id.index, self.next_index() - 1);
        }
    }

    /// Looks up the existing entries with `from <= index < to`, up to a total of `bytes_max` but at
    /// least one.
    pub(super) fn lookup(
        &self,
        from: u64,
        to: u64,
        bytes_max: u64,
        segments: &VecDeque<Segment>,
    ) -> EntryLookup {
        let from = from.max(self.first_index);
        let to = to.min(self.next_index());
        let first_cached_index = self.next_index() - self.cache.len() as u64;
        let cached_count =
            usize::try_from(to.saturating_sub(from.max(first_cached_index))).unwrap_or(usize::MAX);
        let mut found = EntryLookup {
            on_disk: Vec::new(),
            cached: Vec::with_capacity(cached_count.min(PREALLOCATED_ENTRIES_MAX)),
        };
        let (mut bytes, mut has_entry) = (0, false);
        let mut exceeds_limit = |entry_bytes: u64| {
            bytes += entry_bytes;
            std::mem::replace(&mut has_entry, true) && bytes > bytes_max
        };
        for index in from..to {
            let slot_index = usize::try_from(index - self.first_index).unwrap_or(usize::MAX);
            if index >= first_cached_index {
                let slot_index = slot_index - (self.slots.len() - self.cache.len());
                let Some(entry) = self.cache.get(slot_index) else {
                    break;
                };
                if exceeds_limit(payload_size_bytes(&entry.payload)) {
                    break;
                }
                assert_eq!(entry.log_id.index, index, "the entry cache is misaligned");
                found.cached.push(entry.clone());
            } else {
                let Some(slot) = self.slots.get(slot_index) else {
                    break;
                };
                if exceeds_limit(u64::from(slot.len)) {
                    break;
                }
                found.add_on_disk(index, *slot, segments);
            }
        }
        found
    }
}

/// The result of a lookup: entries that must be read from disk, followed by cached entries.
pub(super) struct EntryLookup {
    on_disk: Vec<ReadBatch>,
    cached: Vec<Entry>,
}

/// Consecutive entries in one segment that are fetched with a single read.
struct ReadBatch {
    segment: Option<Segment>,
    first_index: u64,
    slots: Vec<Slot>,
}

impl EntryLookup {
    fn add_on_disk(&mut self, index: u64, slot: Slot, segments: &VecDeque<Segment>) {
        if let Some(batch) = self.on_disk.last_mut()
            && let Some(first) = batch.slots.first()
            && first.segment == slot.segment
            && slot.end() - u64::from(first.offset) <= READ_BYTES_MAX
        {
            batch.slots.push(slot);
        } else {
            let file = segments.iter().find(|segment| segment.number == slot.segment).cloned();
            self.on_disk.push(ReadBatch { segment: file, first_index: index, slots: vec![slot] });
        }
    }

    /// Reads the entries that are on disk and returns all entries. Blocks on disk I/O, so it must
    /// not be called with the log's lock held.
    ///
    /// # Errors
    /// Reports an I/O error or a corrupt record, with the file and offset.
    pub(super) fn read(self) -> io::Result<Vec<Entry>> {
        if self.on_disk.is_empty() {
            return Ok(self.cached);
        }
        let mut entries = Vec::new();
        for batch in self.on_disk {
            batch.read(&mut entries)?;
        }
        entries.extend(self.cached);
        Ok(entries)
    }
}

impl ReadBatch {
    fn read(self, entries: &mut Vec<Entry>) -> io::Result<()> {
        let (Some(first), Some(last)) = (self.slots.first(), self.slots.last()) else {
            return Ok(());
        };
        let Some(segment) = &self.segment else {
            let reason = format!(
                "log: entry {} is in segment {}, which no longer exists",
                self.first_index, first.segment
            );
            return Err(corruption(reason));
        };
        let start = u64::from(first.offset);
        let mut bytes = vec![0; usize::try_from(last.end() - start).map_err(io::Error::other)?];
        segment
            .file
            .read_exact_at(&mut bytes, start)
            .map_err(|error| segment.annotate_error(start, &error))?;
        let mut record = Vec::new();
        for (slot, index) in self.slots.iter().zip(self.first_index..) {
            let offset = u64::from(slot.offset);
            let buffer_index = |at: u64| usize::try_from(at - start).unwrap_or(usize::MAX);
            record.clear();
            frame::strip_tags(
                offset,
                &bytes[buffer_index(offset)..buffer_index(slot.end())],
                &mut record,
            )
            .map_err(|at| segment.corruption_error(at, "invalid sector tag"))?;
            match records::read(&record).map_err(|error| segment.annotate_error(offset, &error))? {
                (Record::Entry(entry), _) if entry.log_id.index == index => entries.push(entry),
                _ => {
                    return Err(
                        segment.corruption_error(offset, &format!("expected entry {index}"))
                    );
                }
            }
        }
        Ok(())
    }
}
