//! The index of a segment. It is kept in memory, and stored at the end of the segment's file.
//!
//! These layouts are frozen. Changing them requires a new magic in [`super::file`].

use std::ops::Range;

use hearthdb_io::codec;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use crate::command::key::Key;

/// Maximum distance between marks, in bytes. A seek scans at most this far.
fn mark_interval_bytes() -> u64 {
    if crate::has_small_sizes() { 4 << 10 } else { 64 << 10 }
}

/// Maximum distance between marks, in milliseconds. This is the precision of reads by time, which
/// rely on it for existing files too.
pub(super) const MARK_INTERVAL_MS: u64 = 1000;

/// The location and checksum of a value in the value log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ValueRef {
    /// The address of the first byte.
    pub address: u64,
    /// The length of the value.
    pub bytes: u32,
    /// The 64-bit XXH3 hash of the value.
    pub digest: u64,
}

impl ValueRef {
    pub fn new(address: u64, value: &[u8]) -> Self {
        Self {
            address,
            // Commands are validated, and no record of 4 GiB can be decoded.
            bytes: u32::try_from(value.len()).unwrap_or(u32::MAX),
            digest: xxh3_64(value),
        }
    }

    /// Returns whether `value` has this length and digest.
    pub fn matches(self, value: &[u8]) -> bool {
        value.len() == self.bytes as usize && xxh3_64(value) == self.digest
    }
}

/// The description of a segment's contents.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct SegmentIndex {
    /// The first address.
    pub(super) start: u64,
    /// The address after the last byte.
    pub(super) end: u64,
    /// The runs of consecutive addresses, in order. There is only one, unless garbage collection
    /// wrote the segment.
    pub(super) extents: Vec<Extent>,
    /// A sample of the changes, including the first. Empty if the segment holds only values.
    pub(super) marks: Vec<Mark>,
    /// The last change. Without `marks`, the changes up to this one are [lost](super::rebuild).
    pub(super) last_change: Option<Mark>,
    /// The stored values that the changes replaced, each with the revision of its replacement. Such
    /// a value is garbage once that revision is compacted. Kept in memory only until the segment is
    /// [evicted](super::eviction).
    pub(super) replaced_values: Vec<(u64, ValueRef)>,
    /// The deletions. Kept in memory only until the file is finished.
    pub(super) deletions: Vec<Deletion>,
}

/// The start of a run of consecutive addresses in a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Extent {
    pub(super) address: u64,
    pub(super) offset: u64,
}

/// The identity, address and time of a change.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(super) struct Mark {
    pub(super) revision: u64,
    /// The number of the change within its revision, starting at 1.
    pub(super) position: u32,
    pub(super) address: u64,
    /// The cluster clock, in milliseconds since the Unix epoch.
    pub(super) clock_ms: u64,
}

/// The end of a key's lifetime.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Deletion {
    pub key: Key,
    /// The revision that created the key.
    pub created_revision: u64,
    /// The revision that deleted the key.
    pub revision: u64,
    /// The address of the change that deleted the key.
    pub address: u64,
}

/// Returns the approximate memory of the tombstone of `key`.
fn deletion_bytes(key: &[u8]) -> u64 {
    140 + key.len() as u64
}

/// The memory of an entry in a list of replaced values.
const REPLACED_VALUE_BYTES: u64 = size_of::<(u64, ValueRef)>() as u64;

/// The lists in the index of a segment, for a caller that has to recreate them.
#[derive(Debug, Default)]
pub struct SegmentLists {
    /// `None` if the segment still has this list in memory.
    pub replaced_values: Option<Vec<(u64, ValueRef)>>,
    pub deletions: Vec<Deletion>,
}

/// The facts about an appended change that the index records.
pub struct ChangeSummary<'a> {
    pub key: &'a Key,
    pub revision: u64,
    /// The number of the change within its revision, starting at 1.
    pub position: u32,
    pub address: u64,
    /// The previous value of the key, if it is stored in the value log.
    pub(crate) replaced_value: Option<ValueRef>,
    /// If the change deletes a key that an earlier revision created, that revision.
    pub(crate) ends_lifetime_from: Option<u64>,
}

impl ChangeSummary<'_> {
    /// Returns the memory that the change adds to the lists of its segment.
    pub(super) fn list_bytes(&self) -> u64 {
        self.ends_lifetime_from.map_or(0, |_| deletion_bytes(self.key))
            + self.replaced_value.map_or(0, |_| REPLACED_VALUE_BYTES)
    }

    pub(crate) fn deletion(&self) -> Option<Deletion> {
        self.ends_lifetime_from.map(|created_revision| Deletion {
            key: self.key.clone(),
            created_revision,
            revision: self.revision,
            address: self.address,
        })
    }
}

impl SegmentIndex {
    /// Returns the sum of [`ChangeSummary::list_bytes`].
    pub(super) fn list_bytes(&self) -> u64 {
        let deletions = self.deletions.iter().map(|deletion| deletion_bytes(&deletion.key));
        deletions.sum::<u64>() + REPLACED_VALUE_BYTES * self.replaced_values.len() as u64
    }

    pub(super) fn add(&mut self, change: &ChangeSummary<'_>, clock_ms: u64) {
        let mark = Mark {
            revision: change.revision,
            position: change.position,
            address: change.address,
            clock_ms,
        };
        if self.marks.last().is_none_or(|last| {
            mark.address >= last.address + mark_interval_bytes()
                || clock_ms >= last.clock_ms.saturating_add(MARK_INTERVAL_MS)
        }) {
            self.marks.push(mark);
        }
        self.last_change = Some(mark);
        self.replaced_values.extend(change.replaced_value.map(|value| (change.revision, value)));
        self.deletions.extend(change.deletion());
    }

    /// Returns what the unverified `frame` at `offset` says about the location of values, if that
    /// is plausible.
    pub(super) fn salvage(frame: &[u8], offset: u64) -> Option<Self> {
        let (start, end, extents) = codec::decode_frame_unverified(frame)?;
        Some(Self { start, end, extents, ..Self::default() }).filter(|it| it.is_plausible(offset))
    }

    /// Returns whether the extents ascend within the addresses, and end before `offset_max`.
    fn is_plausible(&self, offset_max: u64) -> bool {
        let is_inside =
            |it: &Extent| (self.start..self.end).contains(&it.address) && it.offset <= offset_max;
        let ascends = |a: &Extent, b: &Extent| a.address < b.address && a.offset < b.offset;
        self.start < self.end
            && self.extents.iter().all(is_inside)
            && self.extents.is_sorted_by(ascends)
    }

    /// Returns the last run of consecutive addresses that starts at or before `address`, and its
    /// file offset.
    pub(super) fn run_at(&self, address: u64) -> Option<(Range<u64>, u64)> {
        let next = self.extents.partition_point(|extent| extent.address <= address);
        let extent = self.extents.get(next.checked_sub(1)?)?;
        let end = self
            .extents
            .get(next)
            .map_or(self.end, |next| extent.address + (next.offset - extent.offset));
        Some((extent.address..end, extent.offset))
    }

    /// Returns the file offset of `address`, or `None` if the file does not have it.
    pub(super) fn offset_of(&self, address: u64) -> Option<u64> {
        let (run, offset) = self.run_at(address)?;
        run.contains(&address).then(|| offset + (address - run.start))
    }
}

/// Returns the parts of a file that may hold the `wanted` values, given its unverified index `frame`
/// at `offset`. Their addresses may be those of another node, so this includes every extent, which
/// is a single value after garbage collection.
pub fn salvage_locations(
    frame: &[u8],
    offset: u64,
    wanted: impl Iterator<Item = ValueRef>,
) -> Vec<Range<usize>> {
    let index = SegmentIndex::salvage(frame, offset).unwrap_or_default();
    let starts = index.extents.iter().map(|extent| extent.offset);
    let extents = starts.clone().zip(starts.skip(1).chain([offset]));
    let addressed = wanted.filter_map(|value| {
        let start = index.offset_of(value.address)?;
        Some((start, start + u64::from(value.bytes)))
    });
    let to_range = |(start, end)| Some(usize::try_from(start).ok()?..usize::try_from(end).ok()?);
    extents.chain(addressed).filter_map(to_range).collect()
}
