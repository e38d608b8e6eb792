//! The value log: an append-only byte log that holds the history of all keys and their large
//! values.
//!
//! **Design.** Separating values from the key index follows WiscKey (Lu et al., FAST 2016). The
//! state machine appends each change of a key at the next *address*, followed by the value if it is
//! large. The index keeps only a [`ValueRef`] to such a value.
//!
//! The log is a sequence of [`Segment`]s, each stored in one file ([`file`]). New bytes are
//! buffered in memory and written behind the apply loop ([`writer`]). A checkpoint seals the last
//! segment and syncs all new files before its manifest lists them. After a crash, unlisted files
//! are deleted, and replaying the Raft log appends their contents again.
//!
//! Unlike in WiscKey, addresses are logical. Garbage collection ([`collection`]) copies the live
//! values of old segments into a file that maps their original addresses to new offsets. It
//! therefore never touches the index, and does not race with writes.
//!
//! The memory of the log does not grow with its deletions and overwrites ([`eviction`]).
//!
//! **Damage.** A read that fails twice marks its file as *suspect*, and the caller turns to the
//! other members ([`replicas`]). A background task verifies suspect files and replaces the damaged
//! ones ([`repair`]). Files that cannot even be opened at startup are [`rebuild`]'s concern.
//! Neither can restore a change, which has this node's addresses. The log then reports a
//! [`ValueLog::damaged_revision`], until the store replaces all of it with another member's.
//!
//! **Invariants.**
//! - Segments are ordered by address and disjoint.
//! - A file never changes once it is finished, and is finished before a manifest lists it.
//! - A segment holds whole revisions. It is replaced only when none of them exceeds the compacted
//!   revision of a durable checkpoint.
//! - A file is deleted only when no manifest lists it and no view, reader or transfer holds it.
//! - Bytes read from a file are verified before they are used.
//! - Addresses are local to a node. They never enter the state hash or a backup.

pub mod batch;
pub mod builder;
pub mod collection;
pub(crate) mod deletions;
pub mod directory;
mod eviction;
pub(crate) mod file;
pub mod index;
pub(crate) mod reader;
mod rebuild;
mod repair;
pub mod replicas;
pub mod segment;
pub mod timeline;
pub mod writer;

use std::borrow::Cow;
use std::io;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

pub use crate::value_log::directory::{ValueDirectory, parse_file_number};
use crate::value_log::eviction::SEGMENT_LIST_BYTES_MAX;
pub use crate::value_log::file::{ValueFile, ValueFileV1};
use crate::value_log::index::{ChangeSummary, Mark};
pub use crate::value_log::index::{Deletion, SegmentLists, ValueRef};
use crate::value_log::replicas::ReplicaRequestV1;
pub use crate::value_log::segment::Segment;

/// Size at which a segment is sealed. It is the unit of garbage collection.
fn segment_bytes() -> u64 {
    if crate::has_small_sizes() { 64 << 10 } else { 64 << 20 }
}

/// The value log as of one revision. Cheap to clone. A clone keeps the files that it needs.
#[derive(Debug, Clone, Default)]
pub struct ValueLog {
    /// Segments in address order. Garbage collection leaves gaps between them.
    segments: Arc<Vec<Arc<Segment>>>,
    /// The address of the next byte.
    end: u64,
    /// Whether the last segment accepts appends.
    is_open: bool,
}

impl ValueLog {
    /// Opens the log that consists of `files` and ends at address `end`. Also returns the deletions
    /// after `compacted_revision` that are not evicted. Reads only the index of each file.
    ///
    /// # Errors
    /// Reports corruption, naming the file, if a file is missing, has the wrong size, or has a
    /// corrupt index, and `Unsupported` if a newer release wrote it. Other errors come from the
    /// file system.
    pub fn open(
        directory: &Arc<ValueDirectory>,
        files: &[ValueFileV1],
        end: u64,
        compacted_revision: u64,
    ) -> io::Result<(Self, Vec<Deletion>)> {
        let mut log = Self { segments: Arc::default(), end, is_open: false };
        let mut deletions = Vec::<Deletion>::new();
        for descriptor in files {
            let (file, index) = ValueFile::open(directory, descriptor)?;
            let previous = log.segments.last().filter(|last| last.end() > index.start);
            // Release 0.2.0 could merge the neighbours of a dead file, and then fail to delete it.
            let last_revision = index.last_change.map_or(0, |mark| mark.revision);
            if last_revision <= compacted_revision
                && previous.is_some_and(|merged| merged.skips(index.start..index.end))
            {
                let path = file.path().display();
                tracing::warn!(%path, "ignoring a value file that garbage collection left behind");
                continue;
            }
            if index.end > end || previous.is_some() {
                return Err(file.corruption_error("its addresses do not match the manifest"));
            }
            deletions.extend(index.deletions.iter().cloned());
            let segment = Segment::finished(file, index);
            segment.forget_replaced_values(compacted_revision);
            Arc::make_mut(&mut log.segments).push(Arc::new(segment));
            let obsolete_revision = compacted_revision.max(log.evict(SEGMENT_LIST_BYTES_MAX));
            deletions.drain(..deletions.partition_point(|it| it.revision <= obsolete_revision));
        }
        assert!(log.is_disjoint(), "segments overlap: {:?}", log.segments);
        Ok((log, deletions))
    }

    /// Like [`ValueLog::open`], but of a damaged file it keeps the values that can still be located,
    /// and marks it as suspect. The history is then incomplete, so the log is fit only for copying
    /// values.
    ///
    /// # Errors
    /// Returns the errors that `is_damage` rejects.
    pub fn salvage(
        directory: &Arc<ValueDirectory>,
        files: &[ValueFileV1],
        end: u64,
        compacted_revision: u64,
        is_damage: fn(&io::Error) -> bool,
    ) -> io::Result<(Self, Vec<Deletion>)> {
        let (mut intact, mut salvaged) = (Vec::new(), Vec::new());
        for descriptor in files {
            // Only the hash reveals a file that has the contents of another.
            match ValueFile::open(directory, descriptor).and_then(|(file, _)| file.verify(|| ())) {
                Ok(()) => intact.push(*descriptor),
                Err(error) if is_damage(&error) => {
                    salvaged.extend(ValueFile::salvage(directory, descriptor));
                }
                Err(error) => return Err(error),
            }
        }
        let (mut log, deletions) = Self::open(directory, &intact, end, compacted_revision)?;
        for (file, index) in salvaged.into_iter().filter(|(_, index)| index.end <= end) {
            file.mark_suspect();
            let mut extended = log.clone();
            let segments = Arc::make_mut(&mut extended.segments);
            segments.push(Arc::new(Segment::finished(file, index)));
            segments.sort_by_key(|segment| segment.start());
            if extended.is_disjoint() {
                log = extended;
            }
        }
        Ok((log, deletions))
    }

    /// Returns whether the segments are ordered and disjoint.
    fn is_disjoint(&self) -> bool {
        self.segments.is_sorted_by(|a, b| a.end() <= b.start())
    }

    /// Returns whether a segment has all addresses of `value`.
    pub fn holds(&self, value: ValueRef) -> bool {
        let segment = self.segment_at(value.address);
        segment.is_some_and(|segment| segment.holds(value))
    }

    /// Returns the address at which the next byte is appended.
    pub fn end(&self) -> u64 {
        self.end
    }

    pub fn segments(&self) -> &[Arc<Segment>] {
        &self.segments
    }

    /// Returns the segment that covers `address`.
    pub fn segment_at(&self, address: u64) -> Option<&Arc<Segment>> {
        let next = self.segments.partition_point(|segment| segment.start() <= address);
        self.segments.get(next.checked_sub(1)?)
    }

    /// Returns the addresses for which [`ValueLog::segment_at`] returns `segment`.
    pub fn addresses_of(&self, segment: &Segment) -> Range<u64> {
        let next = self.segments.iter().find(|s| s.start() > segment.start());
        segment.start()..next.map_or(self.end, |next| next.start())
    }

    /// Returns the last revision of the evicted segments, or 0.
    pub(crate) fn evicted_revision(&self) -> u64 {
        let evicted = self.segments.iter().filter(|segment| segment.is_evicted());
        evicted.map(|segment| segment.last_revision()).max().unwrap_or(0)
    }

    /// Sends `request` to the other members, because a read failed with `local`. Blocks.
    ///
    /// # Errors
    /// Returns an error of the same kind as [`replicas::Replicas::fetch`], with both causes.
    pub(crate) fn fetch_blocking(
        &self,
        request: ReplicaRequestV1,
        local: io::Error,
    ) -> io::Result<Bytes> {
        let Some(file) = self.segments.iter().find_map(|segment| segment.file()) else {
            return Err(local);
        };
        let fetched = file.directory.replicas.fetch_blocking(request);
        fetched.map_err(|remote| replicas::both_failed(&local, &remote))
    }

    /// Returns the first address of the segment that receives the next append.
    pub(crate) fn open_segment_start(&self) -> u64 {
        match self.segments.last() {
            Some(last) if self.is_open => last.start(),
            _ => self.end,
        }
    }

    /// Appends encoded changes of one revision, in memory. `clock_ms` is the cluster clock.
    /// Owned `bytes` are not copied.
    pub fn append<'a>(
        &mut self,
        bytes: Cow<'_, [u8]>,
        changes: impl Iterator<Item = ChangeSummary<'a>>,
        clock_ms: u64,
    ) {
        // Clones share their segments, so only the first that appends may extend the last one.
        let last = self.segments.last();
        if !self.is_open || last.is_none_or(|last| !last.accepts_append_at(self.end)) {
            // The last segment may extend further in another clone, but never starts later.
            assert!(last.is_none_or(|last| last.start() <= self.end));
            Arc::make_mut(&mut self.segments).push(Arc::new(Segment::new(self.end)));
            self.is_open = true;
        }
        self.end += bytes.len() as u64;
        if let Some(last) = self.segments.last() {
            last.append(bytes, changes, clock_ms);
        }
    }

    /// Seals the last segment if it is full. Call after the last append of each revision.
    pub(crate) fn finish_revision(&mut self) {
        let list_bytes = self.segments.last().map_or(0, |segment| segment.list_bytes());
        if self.end - self.open_segment_start() >= segment_bytes()
            || list_bytes >= SEGMENT_LIST_BYTES_MAX
        {
            self.seal();
        }
    }

    /// Ends the last segment. The next append starts a new one.
    pub fn seal(&mut self) {
        if let Some(last) = self.segments.last()
            && std::mem::take(&mut self.is_open)
        {
            last.seal();
        }
    }

    /// Makes the segments from address `from` on durable, and returns their files. The log must be
    /// sealed. Blocks on disk I/O.
    ///
    /// # Errors
    /// Returns any file system error. Only `StorageFull` and `QuotaExceeded` may be retried.
    pub fn persist(
        &self,
        directory: &Arc<ValueDirectory>,
        from: u64,
    ) -> io::Result<Vec<Arc<ValueFile>>> {
        assert!(!self.is_open, "the value log must be sealed");
        let new = self.segments.iter().filter(|segment| segment.start() >= from);
        let files = new.map(|segment| segment.write(directory)).collect::<io::Result<Vec<_>>>()?;
        if !files.is_empty() {
            directory.sync()?;
        }
        Ok(files)
    }

    /// Returns the log without the segments that start before `address`, and so without a hold on
    /// their files. A writer that waits for disk space must not delay their deletion.
    #[must_use]
    pub fn tail(&self, address: u64) -> Self {
        let first = self.segments.partition_point(|segment| segment.start() < address);
        Self { segments: Arc::new(self.segments[first..].to_vec()), ..*self }
    }

    /// Returns the [`ValueLog::tail`] that begins after the last finished file.
    #[must_use]
    pub fn unfinished_tail(&self) -> Self {
        let finished = self.segments.iter().rfind(|segment| segment.is_finished());
        self.tail(finished.map_or(0, |segment| segment.start() + 1))
    }

    /// Returns the number of bytes that are only in memory.
    pub fn buffered_bytes(&self) -> u64 {
        self.segments.iter().map(|it| it.buffered_bytes()).sum()
    }

    /// Removes and returns the segments that hold only garbage as of `compacted_revision`, so that
    /// a checkpoint of that revision need not write them. The log must be sealed, and
    /// `current_values` must be the stored values of all keys.
    pub fn split_off_garbage<I: Iterator<Item = ValueRef>>(
        &mut self,
        compacted_revision: u64,
        current_values: impl Fn() -> I,
    ) -> Self {
        let is_cold = |segment: &Arc<Segment>| segment.last_revision() <= compacted_revision;
        let mut garbage: Vec<_> = self.segments.iter().map(is_cold).collect();
        if !garbage.contains(&true) {
            return Self::default();
        }
        // The file is repaired meanwhile, and writing too much is safe.
        let Ok(replaced) = self.values_replaced_after(compacted_revision, u64::MAX) else {
            return Self::default();
        };
        let live_values = || current_values().chain(replaced.iter().copied());
        for value in live_values() {
            let next = (self.segments).partition_point(|it| it.start() <= value.address);
            if let Some(index) = next.checked_sub(1) {
                garbage[index] = false;
            }
        }
        let select = |is_garbage: bool| {
            let all = self.segments.iter().zip(&garbage);
            let selected = all.filter(|(_, flag)| **flag == is_garbage);
            Self { segments: Arc::new(selected.map(|(it, _)| Arc::clone(it)).collect()), ..*self }
        };
        let (kept, removed) = (select(false), select(true));
        assert!(
            !live_values().any(|value| removed.holds(value)),
            "a live value must not be deleted"
        );
        *self = kept;
        removed
    }

    /// Returns whether a segment is marked for deletion.
    pub fn has_obsolete_segments(&self) -> bool {
        self.segments.iter().any(|segment| segment.is_obsolete())
    }

    /// Removes the segments that are marked for deletion.
    pub fn remove_obsolete_segments(&mut self) {
        Arc::make_mut(&mut self.segments).retain(|segment| !segment.is_obsolete());
    }

    /// Returns the finished files.
    pub fn files(&self) -> Vec<Arc<ValueFile>> {
        let files = self.segments.iter().filter_map(|segment| segment.file());
        files.filter(|file| file.is_finished()).cloned().collect()
    }

    /// Marks all files for deletion, because the state that owns this log was replaced.
    pub fn mark_obsolete(&self) {
        self.segments.iter().for_each(|segment| segment.mark_obsolete());
    }

    /// Returns an address from which a scan finds every change from number `position` of `revision`
    /// on. `revision` must not be compacted.
    pub fn seek(&self, revision: u64, position: u32) -> u64 {
        let next =
            self.segments.partition_point(|segment| segment.last_revision() < revision.max(1));
        self.segments.get(next).map_or(self.end, |segment| {
            let mark =
                segment.last_mark(|mark| (mark.revision, mark.position) <= (revision, position));
            mark.map_or(segment.start(), |mark| mark.address.min(self.end))
        })
    }

    /// Returns a recent revision among those written at or before `clock_ms`, or 0.
    pub fn revision_at_time(&self, clock_ms: u64) -> u64 {
        self.last_marked_revision(|mark| mark.clock_ms <= clock_ms)
    }

    /// Returns a recent revision among those that begin at or before `address`, or 0.
    pub fn revision_at_address(&self, address: u64) -> u64 {
        self.last_marked_revision(|mark| mark.address <= address)
    }

    fn last_marked_revision(&self, is_early: impl Fn(&Mark) -> bool) -> u64 {
        // The mark that stands in for lost changes has neither their time nor their address.
        let mut newest_first = self.segments.iter().rev().filter(|segment| segment.has_changes());
        let mark = newest_first.find_map(|segment| segment.last_mark(&is_early));
        mark.map_or(0, |mark| mark.revision)
    }

    /// Returns the revision up to which a change or its value is known to be unreadable, or 0. It
    /// includes the [`ValueLog::lost_revision`], up to which the indexes of the files are gone as well.
    pub fn damaged_revision(&self) -> u64 {
        let files = self.segments.iter().filter_map(|segment| segment.file());
        files.map(|file| file.damaged_revision()).fold(self.lost_revision(), u64::max)
    }
}

#[cfg(test)]
mod tests;
