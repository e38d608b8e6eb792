//! A segment: a range of the value log that is stored in one file.

use std::borrow::Cow;
use std::collections::VecDeque;
use std::fs::File;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::{fmt, io};

use bytes::Bytes;
use hearthdb_io::storage_error::corruption;
use parking_lot::RwLock;

use crate::command::key::KeyRange;
use crate::value_log::deletions::DeletionQuery;
use crate::value_log::directory::ValueDirectory;
use crate::value_log::eviction::ListSummary;
use crate::value_log::file::{DATA_OFFSET, FileWriter, SCAN_READS_MIN, ValueFile};
use crate::value_log::index::{
    ChangeSummary, Deletion, Extent, MARK_INTERVAL_MS, Mark, SegmentIndex, ValueRef,
};

/// Size of the blocks in which appended bytes are buffered and written.
pub(super) fn block_bytes() -> usize {
    if crate::has_small_sizes() { 8 << 10 } else { 1 << 20 }
}

/// A segment. The state machine appends to it until it is sealed, a writer moves its bytes from
/// memory to its file, and any number of readers read from either place.
pub struct Segment {
    start: u64,
    /// Held during I/O only to write the index, when nothing else can change. No code that can panic
    /// runs between two related updates.
    contents: RwLock<Contents>,
    /// Held while the file is written. `None` before the first write and after the last.
    writer: Mutex<Option<FileWriter>>,
    file: OnceLock<Arc<ValueFile>>,
    is_obsolete: AtomicBool,
}

/// The addresses below `written` are in the file. They are followed by `blocks`, then `open_block`.
/// No change, with its value, straddles these boundaries.
#[derive(Default)]
struct Contents {
    index: SegmentIndex,
    written: u64,
    blocks: VecDeque<Bytes>,
    open_block: Vec<u8>,
    is_sealed: bool,
    /// The memory of the replaced values and of the tombstones, unless `is_evicted`.
    list_bytes: u64,
    is_evicted: bool,
    summary: ListSummary,
}

impl Contents {
    fn close_block(&mut self) {
        if !self.open_block.is_empty() {
            let block = std::mem::take(&mut self.open_block);
            self.blocks.push_back(block.into());
        }
    }

    /// Returns the buffered bytes from `address` to the end of their block.
    fn buffered(&self, address: u64) -> Option<&[u8]> {
        let mut offset = usize::try_from(address.checked_sub(self.written)?).ok()?;
        for block in &self.blocks {
            match offset.checked_sub(block.len()) {
                Some(rest) => offset = rest,
                None => return block.get(offset..),
            }
        }
        self.open_block.get(offset..)
    }
}

/// The file that a reader used last, kept open for its next read.
#[derive(Default)]
pub struct OpenFile {
    file: Option<(u64, File)>,
    /// The reader's number of reads from any file.
    reads: usize,
}

impl Segment {
    /// Creates an empty segment that begins at address `start`.
    pub(super) fn new(start: u64) -> Self {
        let index = SegmentIndex {
            start,
            end: start,
            extents: vec![Extent { address: start, offset: DATA_OFFSET }],
            ..SegmentIndex::default()
        };
        Self::with_contents(Contents { index, written: start, ..Contents::default() })
    }

    /// Creates the segment of a finished file.
    pub(super) fn finished(file: Arc<ValueFile>, index: SegmentIndex) -> Self {
        let contents = Contents {
            written: index.end,
            list_bytes: index.list_bytes(),
            summary: ListSummary::of(&index),
            index,
            is_sealed: true,
            ..Contents::default()
        };
        let segment = Self { file: file.into(), ..Self::with_contents(contents) };
        segment.release_deletions();
        segment
    }

    fn with_contents(contents: Contents) -> Self {
        Self {
            start: contents.index.start,
            contents: RwLock::new(contents),
            writer: Mutex::default(),
            file: OnceLock::new(),
            is_obsolete: AtomicBool::new(false),
        }
    }

    /// Returns the first address.
    pub fn start(&self) -> u64 {
        self.start
    }

    pub(crate) fn end(&self) -> u64 {
        self.contents.read().index.end
    }

    /// Returns whether the segment has all addresses of `value`.
    pub fn holds(&self, value: ValueRef) -> bool {
        let run = self.contents.read().index.run_at(value.address);
        run.is_some_and(|(run, _)| value.address + u64::from(value.bytes) <= run.end)
    }

    /// Returns whether both segments have exactly the same addresses.
    pub(super) fn has_addresses_of(&self, other: &Self) -> bool {
        let layout = |segment: &Self| {
            let index = &segment.contents.read().index;
            (index.end, index.extents.clone())
        };
        layout(self) == layout(other)
    }

    /// Returns whether `addresses` lie in a gap between two of the segment's values.
    pub(super) fn skips(&self, addresses: Range<u64>) -> bool {
        let run = self.contents.read().index.run_at(addresses.end.saturating_sub(1));
        addresses.end < self.end() && run.is_some_and(|(run, _)| run.end <= addresses.start)
    }

    pub fn file(&self) -> Option<&Arc<ValueFile>> {
        self.file.get()
    }

    pub fn is_finished(&self) -> bool {
        self.file().is_some_and(|file| file.is_finished())
    }

    /// Returns the part of the index that is in memory, and whether the segment is evicted.
    pub(super) fn index(&self) -> (SegmentIndex, bool) {
        let contents = self.contents.read();
        (contents.index.clone(), contents.is_evicted)
    }

    /// Returns the number of bytes that are only in memory.
    pub(super) fn buffered_bytes(&self) -> u64 {
        let contents = self.contents.read();
        contents.index.end - contents.written
    }

    /// Returns the revision of the last change, or 0 if the segment holds only values.
    pub fn last_revision(&self) -> u64 {
        let last_change = self.contents.read().index.last_change;
        last_change.map_or(0, |mark| mark.revision)
    }

    /// Returns an upper bound on the revisions of earlier segments, or 0 if they are all cold.
    pub(super) fn previous_revision(&self) -> u64 {
        let first = self.contents.read().index.marks.first().copied();
        first.map_or_else(|| self.last_revision(), |it| it.revision.saturating_sub(1))
    }

    /// Returns the last revision of the lost changes that this segment stands in for, if any.
    pub(super) fn lost_revision(&self) -> Option<u64> {
        let index = &self.contents.read().index;
        let last_change = index.last_change.filter(|_| index.marks.is_empty());
        last_change.map(|mark| mark.revision)
    }

    /// Returns the last mark that satisfies `is_early`, which must hold for a prefix of the marks.
    pub(super) fn last_mark(&self, is_early: impl Fn(&Mark) -> bool) -> Option<Mark> {
        let index = &self.contents.read().index;
        index.last_change.filter(&is_early).or_else(|| {
            let next = index.marks.partition_point(&is_early);
            index.marks.get(next.checked_sub(1)?).copied()
        })
    }

    /// Returns whether the segment consists of changes, instead of only values.
    pub(crate) fn has_changes(&self) -> bool {
        self.first_clock_ms().is_some()
    }

    /// Returns the time of the first change, unless the segment holds only values.
    pub(super) fn first_clock_ms(&self) -> Option<u64> {
        self.contents.read().index.marks.first().map(|mark| mark.clock_ms)
    }

    /// Returns the last revision in this segment that certainly has no change after `clock_ms`.
    pub(super) fn revision_at(&self, clock_ms: u64) -> Option<u64> {
        let index = &self.contents.read().index;
        let next = index.marks.partition_point(|mark| mark.clock_ms <= clock_ms);
        let mark = index.marks[..next].last()?;
        Some(match (index.marks.get(next), index.last_change) {
            (Some(next), _) if clock_ms - mark.clock_ms >= MARK_INTERVAL_MS - 1 => {
                next.revision - 1
            }
            (None, Some(last)) if last.clock_ms <= clock_ms => last.revision,
            _ => mark.revision,
        })
    }

    pub(super) fn list_bytes(&self) -> u64 {
        self.contents.read().list_bytes
    }

    pub(super) fn is_evicted(&self) -> bool {
        self.contents.read().is_evicted
    }

    /// Frees the list of replaced values. The segment must be finished.
    pub(super) fn evict(&self) {
        let mut contents = self.contents.write();
        contents.is_evicted = true;
        contents.index.replaced_values = Vec::new();
    }

    /// Returns the stored values below the address `end` that the changes replaced, and when. Blocks
    /// on disk I/O if the segment is evicted.
    pub(super) fn replaced_values(&self, end: u64) -> io::Result<Vec<(u64, ValueRef)>> {
        let contents = self.contents.read();
        let mut values = contents.index.replaced_values.clone();
        let is_on_disk = contents.is_evicted && contents.summary.has_replaced_value_before(end);
        drop(contents);
        if is_on_disk {
            let file = self.file().ok_or(io::ErrorKind::NotFound)?;
            values = file.read_with_retry(ValueFile::read_index)?.replaced_values;
        }
        values.retain(|(_, value)| value.address < end);
        Ok(values)
    }

    /// See [`ValueFile::visit_deletions`]. The segment must be finished.
    pub(crate) fn visit_deletions(
        &self,
        query: &mut DeletionQuery,
        visit: &mut impl FnMut(Deletion, &mut KeyRange),
    ) -> io::Result<()> {
        if !self.contents.read().summary.may_have_deletion(&query.range, query.created_revision_max)
        {
            return Ok(());
        }
        self.file().ok_or(io::ErrorKind::NotFound)?.visit_deletions(query, visit)
    }

    /// Frees the deletions of a finished segment, which are read from its file from now on.
    fn release_deletions(&self) {
        let deletions = std::mem::take(&mut self.contents.write().index.deletions);
        if let Some(file) = self.file().filter(|_| !deletions.is_empty()) {
            // The first read repeats this if it fails, and reports the error.
            drop(file.cache_summaries(&deletions));
        }
    }

    /// Frees the list of replaced values if a durable checkpoint has compacted all of its entries.
    pub(super) fn forget_replaced_values(&self, compacted_revision: u64) {
        if self.is_finished() && self.last_revision() <= compacted_revision {
            self.contents.write().index.replaced_values = Vec::new();
        }
    }

    pub(super) fn accepts_append_at(&self, address: u64) -> bool {
        let contents = self.contents.read();
        !contents.is_sealed && contents.index.end == address
    }

    pub(super) fn append<'a>(
        &self,
        bytes: Cow<'_, [u8]>,
        changes: impl Iterator<Item = ChangeSummary<'a>>,
        clock_ms: u64,
    ) {
        let mut contents = self.contents.write();
        assert!(!contents.is_sealed, "a sealed segment must not change");
        contents.index.end += bytes.len() as u64;
        match bytes {
            Cow::Owned(block) => {
                // A short block must not keep the memory of a full one.
                contents.open_block.shrink_to_fit();
                contents.close_block();
                contents.blocks.push_back(block.into());
            }
            Cow::Borrowed(bytes) => {
                if contents.open_block.len() + bytes.len() > contents.open_block.capacity() {
                    contents.close_block();
                    contents.open_block.reserve(bytes.len().max(block_bytes()));
                }
                contents.open_block.extend_from_slice(bytes);
            }
        }
        for change in changes {
            contents.list_bytes += change.list_bytes();
            contents.index.add(&change, clock_ms);
        }
    }

    pub(super) fn seal(&self) {
        let mut contents = self.contents.write();
        contents.close_block();
        contents.is_sealed = true;
    }

    pub(super) fn mark_obsolete(&self) {
        self.is_obsolete.store(true, Ordering::SeqCst);
        self.file().inspect(|file| file.mark_obsolete());
    }

    pub(super) fn is_obsolete(&self) -> bool {
        self.is_obsolete.load(Ordering::SeqCst)
    }

    /// Returns whether [`Segment::write`] has anything to do.
    pub(super) fn needs_write(&self) -> bool {
        let contents = self.contents.read();
        !contents.blocks.is_empty() || contents.is_sealed && !self.is_finished()
    }

    /// Writes the full blocks to the file, and finishes the file if the segment is sealed. Blocks
    /// on disk I/O.
    ///
    /// # Errors
    /// See [`FileWriter`].
    pub(super) fn write(&self, directory: &Arc<ValueDirectory>) -> io::Result<Arc<ValueFile>> {
        let poisoned = |_| io::Error::other("writing a value file panicked");
        let mut slot = self.writer.lock().map_err(poisoned)?;
        if let Some(file) = self.file().filter(|file| file.is_finished()) {
            return Ok(Arc::clone(file));
        }
        let writer = slot.get_or_insert_with(|| FileWriter::new(directory));
        let file = Arc::clone(self.file.get_or_init(|| Arc::clone(&writer.handle)));
        if self.is_obsolete.load(Ordering::SeqCst) {
            file.mark_obsolete();
        }
        // Read this first: a segment that is sealed meanwhile may get another block.
        let is_sealed = self.contents.read().is_sealed;
        loop {
            let Some(block) = self.contents.read().blocks.front().cloned() else {
                break;
            };
            writer.write(&block)?;
            let mut contents = self.contents.write();
            contents.blocks.pop_front();
            contents.written += block.len() as u64;
        }
        if is_sealed {
            // A finished segment may be evicted at once, and then needs its summary.
            let summary = ListSummary::of(&self.contents.read().index);
            self.contents.write().summary = summary;
            writer.finish(&self.contents.read().index)?;
            self.release_deletions();
            *slot = None;
        }
        Ok(file)
    }

    /// Replaces the contents of `buffer` with up to `bytes_max` unverified bytes from `address` on.
    /// Never stops within the change that `address` belongs to, unless at `bytes_max`.
    pub(super) fn read(
        &self,
        address: u64,
        bytes_max: usize,
        buffer: &mut Vec<u8>,
        open_file: &mut OpenFile,
    ) -> io::Result<()> {
        let (offset, written) = {
            let contents = self.contents.read();
            if let Some(bytes) = contents.buffered(address) {
                buffer.clear();
                buffer.extend_from_slice(&bytes[..bytes.len().min(bytes_max)]);
                return Ok(());
            }
            (contents.index.offset_of(address), contents.written)
        };
        let (Some(handle), Some(offset), Some(available)) =
            (self.file(), offset, written.checked_sub(address))
        else {
            return Err(self.corruption_error(address, "no data at this address"));
        };
        let file = match &mut open_file.file {
            Some((number, file)) if *number == handle.number => file,
            slot => &mut slot.insert((handle.number, handle.open_for_reading()?)).1,
        };
        open_file.reads += 1;
        if open_file.reads >= SCAN_READS_MIN {
            handle.prepare_scan(file, offset);
        }
        buffer.resize(usize::try_from(available).map_or(bytes_max, |n| n.min(bytes_max)), 0);
        handle.read_at(file, buffer, offset)
    }

    /// Returns the file and the offset of `value`, unless it is not written yet.
    pub(super) fn locate(&self, value: ValueRef) -> Option<(&ValueFile, u64)> {
        let contents = self.contents.read();
        let offset = contents.index.offset_of(value.address);
        Some((self.file()?, offset.filter(|_| value.address < contents.written)?))
    }

    /// Marks the file as suspect because reading `address` failed with `error`, which it returns.
    pub(super) fn report_damage(&self, address: u64, error: io::Error) -> io::Error {
        match self.file() {
            Some(file) if !file.is_lost(address) => file.report_damage(error),
            _ => error,
        }
    }

    /// Returns the error for invalid bytes at `address`.
    pub(super) fn corruption_error(&self, address: u64, reason: &str) -> io::Error {
        let offset = self.contents.read().index.offset_of(address).unwrap_or(0);
        match self.file() {
            Some(file) => file.corruption_error(format!("offset {offset}: {reason}")),
            None => corruption(format!("value log address {address}: {reason}")),
        }
    }

    /// Returns a value if that needs no I/O.
    pub(crate) fn try_read_value(&self, value: ValueRef) -> Option<Bytes> {
        if let Some(buffered) = self.contents.read().buffered(value.address) {
            // Copy the value, because a slice would keep the whole block in memory.
            let bytes = buffered.get(..value.bytes as usize)?;
            return value.matches(bytes).then(|| Bytes::copy_from_slice(bytes));
        }
        let ValueFile { directory, number, .. } = &**self.file()?;
        let cached = directory.cache.get(&(*number, value.address))?;
        directory.counters.cache_hits.fetch_add(1, Ordering::Relaxed);
        Some(cached)
    }

    /// Reads and verifies a value, through the cache. Blocks on disk I/O.
    ///
    /// # Errors
    /// See [`Segment::read_value_uncached`].
    pub fn read_value(&self, value: ValueRef) -> io::Result<Bytes> {
        if let Some(bytes) = self.try_read_value(value) {
            return Ok(bytes);
        }
        let bytes = self.read_value_uncached(value, &mut OpenFile::default())?;
        self.cache(value, &bytes);
        Ok(bytes)
    }

    /// Adds the verified `bytes` of `value` to the cache.
    pub(crate) fn cache(&self, value: ValueRef, bytes: &Bytes) {
        if let Some(file) = self.file() {
            let ValueDirectory { cache, counters, .. } = &*file.directory;
            counters.cache_misses.fetch_add(1, Ordering::Relaxed);
            cache.insert((file.number, value.address), bytes.clone());
        }
    }

    /// Reads and verifies a value, with one retry. Blocks on disk I/O.
    ///
    /// # Errors
    /// Reports corruption, naming the file, if the value is corrupt. Other errors come from the
    /// file system. Either marks the file as suspect.
    pub fn read_value_uncached(
        &self,
        value: ValueRef,
        open_file: &mut OpenFile,
    ) -> io::Result<Bytes> {
        let read = |open_file: &mut OpenFile| match self.read_unverified(value, open_file)? {
            bytes if value.matches(&bytes) => Ok(bytes),
            _ => Err(self.corruption_error(value.address, "the value's checksum does not match")),
        };
        read(open_file)
            .or_else(|_| read(&mut OpenFile::default()))
            .map_err(|error| self.report_damage(value.address, error))
    }

    pub(super) fn read_unverified(
        &self,
        value: ValueRef,
        open_file: &mut OpenFile,
    ) -> io::Result<Bytes> {
        let mut bytes = Vec::with_capacity(value.bytes as usize);
        self.read(value.address, value.bytes as usize, &mut bytes, open_file)?;
        Ok(bytes.into())
    }
}

impl fmt::Debug for Segment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Segment({}..{})", self.start, self.end())
    }
}
