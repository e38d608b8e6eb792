//! Bounds the memory of the history, however long it is.
//!
//! The index of a segment has two lists that grow with its changes: the deletions, which past reads
//! need, and the replaced values, which garbage collection needs. Memory holds them only for the
//! newest segments. The others are *evicted*: their lists are read from their files on demand. A
//! [`ListSummary`] spares most of those reads, and [`super::deletions`] shortens the others.

use std::collections::BTreeMap;
use std::io;

use crate::command::key::{Key, KeyRange};
use crate::value_log::index::{Deletion, SegmentIndex};
use crate::value_log::{ValueLog, ValueRef};

/// Memory of its lists at which a segment is sealed, because only a finished one can be evicted. A
/// log that has just been opened keeps as much.
pub(super) const SEGMENT_LIST_BYTES_MAX: u64 = 4 << 20;
/// Maximum number of folders in a summary, and length of each.
const FOLDERS_MAX: usize = 64;
const FOLDER_BYTES_MAX: usize = 32;

/// The part of a finished segment's lists that always stays in memory.
#[derive(Debug, Default)]
pub(super) struct ListSummary {
    /// Prefixes that cover the deleted keys, each with the first revision that created one of them.
    /// The empty prefix stands for all keys that have no other.
    folders: BTreeMap<Key, u64>,
    lowest_replaced_address: Option<u64>,
}

impl ListSummary {
    pub(super) fn of(index: &SegmentIndex) -> Self {
        let mut folders = BTreeMap::<Key, u64>::new();
        for Deletion { key, created_revision, .. } in &index.deletions {
            let slash = key.iter().take(FOLDER_BYTES_MAX).position(|byte| *byte == b'/');
            let is_full = folders.len() >= FOLDERS_MAX;
            let folder = slash.filter(|_| !is_full).map_or(&[][..], |slash| &key[..=slash]);
            let first = folders.entry(folder.into()).or_insert(u64::MAX);
            *first = (*first).min(*created_revision);
        }
        let addresses = index.replaced_values.iter().map(|(_, value)| value.address);
        Self { folders, lowest_replaced_address: addresses.min() }
    }

    /// Returns whether a deleted key may be in `range`, and have been created by `revision`.
    pub(super) fn may_have_deletion(&self, range: &KeyRange, revision: u64) -> bool {
        self.folders.iter().any(|(folder, created_revision)| {
            *created_revision <= revision && !range.intersect(&KeyRange::prefix(folder)).is_empty()
        })
    }

    pub(super) fn has_replaced_value_before(&self, address: u64) -> bool {
        self.lowest_replaced_address.is_some_and(|lowest| lowest < address)
    }
}

impl ValueLog {
    /// Evicts the oldest finished segments, until the lists of the others take at most `bytes_max`.
    /// Returns the last revision of any evicted segment, or 0. The caller frees the tombstones.
    pub(crate) fn evict(&self, bytes_max: u64) -> u64 {
        let bytes_max = if crate::has_small_sizes() { 1 << 10 } else { bytes_max };
        let mut bytes = 0;
        let newest_first = self.segments.iter().rev();
        let kept = newest_first.take_while(|segment| {
            bytes += segment.list_bytes();
            bytes <= bytes_max && !segment.is_evicted()
        });
        let older = &self.segments[..self.segments.len() - kept.count()];
        let mut revision = 0;
        for segment in older.iter().take_while(|segment| segment.is_finished()) {
            segment.evict();
            revision = revision.max(segment.last_revision());
        }
        revision
    }

    /// Returns the stored values below the address `end` that changes after `revision` replaced, each
    /// with the revision of that change. Blocks on disk I/O. An error stands for the values of one
    /// file, which is then suspect.
    pub fn replaced_values(
        &self,
        revision: u64,
        end: u64,
    ) -> impl Iterator<Item = io::Result<(u64, ValueRef)>> {
        let later = self.segments.iter().filter(move |it| it.last_revision() > revision);
        later.flat_map(move |segment| {
            let (values, error) = match segment.replaced_values(end) {
                Ok(values) => (values, None),
                Err(error) => (Vec::new(), Some(Err(error))),
            };
            let values = values.into_iter().filter(move |(replaced_at, _)| *replaced_at > revision);
            values.map(Ok).chain(error)
        })
    }

    /// Like [`ValueLog::replaced_values`], but returns only the values, and all or none of them.
    pub(super) fn values_replaced_after(
        &self,
        revision: u64,
        end: u64,
    ) -> io::Result<Vec<ValueRef>> {
        self.replaced_values(revision, end).map(|it| it.map(|(_, value)| value)).collect()
    }
}
