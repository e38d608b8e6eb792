//! The memory that the state takes, which `storage.memory_bytes_max` limits.
//!
//! Sizes follow from the layout of the data structures, and from the size classes that jemalloc and
//! mimalloc share. Tree nodes count as empty as they can be. `tests/row-layout` compares the result
//! with what the allocators have handed out.
//!
//! No result of a command depends on these sizes, so they may differ between versions and nodes.

use crate::command::key;
use crate::command::once_key::is_once_key;
use crate::state::history::deletion_log_bytes;
use crate::state::key_index::{ENTRY_BYTES, LEAF_ENTRIES_MIN};
use crate::state::record::{self, Record};
use crate::state::terms::TERM_HEADER_BYTES_MAX;

/// Size of a tombstone's entry in its tree, with its share of the branch nodes.
const TOMBSTONE_ENTRY_BYTES: u64 = 124;
/// The same for an age list.
pub(super) const AGE_LIST_ENTRY_BYTES: u64 = 268;
/// The most ages that a list keeps in that entry, and the size of each chunk of a longer one.
pub(super) const INLINE_AGES_MAX: usize = 48;
pub(super) const AGE_CHUNK_BYTES: u64 = 96;
/// Size of the entry that locates a stored value in a file that garbage collection has written.
const EXTENT_BYTES: u64 = 16;
/// Size of a session's entries in the session index and in the leader's table of deadlines.
const SESSION_ENTRY_BYTES: u64 = 224;
/// Size of the reference counts of an `Arc`.
const ARC_HEADER_BYTES: usize = 16;

/// Returns the memory that tombstones may take in addition to a quota of `memory_bytes_max`. Older ones
/// are read from disk. Without it, deleting a key would not make room for another.
pub fn history_allowance_bytes(memory_bytes_max: u64) -> u64 {
    (memory_bytes_max / 8).max(4 << 20)
}

/// Returns the memory that work such as a backup may use beside a full store.
pub fn work_allowance_bytes(memory_bytes_max: u64) -> u64 {
    (memory_bytes_max / 8).max(4 << 20)
}

/// Returns the memory that work such as a backup or a bulk delete may use for a while: the free part of a
/// quota of `memory_bytes_max`, and the allowance. Overwrites that exceed the quota do not reduce that.
pub fn spare_bytes(memory_bytes_max: u64, used_bytes: u64) -> u64 {
    let free_bytes = memory_bytes_max.saturating_sub(used_bytes);
    free_bytes.saturating_add(work_allowance_bytes(memory_bytes_max))
}

/// Rounds `bytes` up to a size class: a multiple of 16, with four classes per doubling.
pub(super) fn allocation_bytes(bytes: usize) -> u64 {
    bytes.next_multiple_of((bytes.next_power_of_two() / 8).max(16)) as u64
}

/// Returns the memory of a key or name of this length outside of its tree node.
pub(super) fn name_bytes(length: usize) -> u64 {
    match length {
        ..=key::INLINE_BYTES_MAX => 0,
        _ => allocation_bytes(ARC_HEADER_BYTES + length),
    }
}

/// Returns the memory of an entry in a tree, where it has a position of this length.
fn entry_bytes(position: usize) -> u64 {
    ENTRY_BYTES + name_bytes(position).div_ceil(LEAF_ENTRIES_MIN as u64)
}

/// The properties of a record that determine its memory. Sizes are in bytes.
#[derive(Clone, Copy)]
pub(super) struct RecordShape<'a> {
    pub(super) key_bytes: usize,
    /// `None` if the value is not in memory.
    pub(super) value_bytes: Option<usize>,
    pub(super) content_type: &'a str,
    /// Whether the key has a TTL or a session.
    pub(super) is_expiring: bool,
}

impl<'a> RecordShape<'a> {
    pub(super) fn of(record: &'a Record) -> Self {
        Self {
            key_bytes: record.key().len(),
            value_bytes: record.inline_value().map(<[u8]>::len),
            content_type: record.content_type(),
            is_expiring: record.expiry().is_some(),
        }
    }

    /// Returns the most that a client's key with terms of these lengths counts.
    pub(super) fn bytes_max(self, terms: &[usize]) -> u64 {
        let Self { key_bytes, value_bytes, content_type, .. } = self;
        let terms_bytes = terms.iter().map(|length| TERM_HEADER_BYTES_MAX + length).sum();
        let record =
            record::allocation_bytes_max(key_bytes, terms_bytes, content_type, value_bytes);
        allocation_bytes(record) + self.entries_bytes(terms.iter().copied())
    }

    /// Returns the memory of all that refers to the record.
    fn entries_bytes(self, terms: impl Iterator<Item = usize>) -> u64 {
        let expiry = self.is_expiring.then_some(size_of::<u64>());
        let prefixes = terms.chain(expiry).chain([0]);
        let extent = if self.value_bytes.is_none() { EXTENT_BYTES } else { 0 };
        prefixes.map(|length| entry_bytes(length + self.key_bytes)).sum::<u64>() + extent
    }
}

/// Returns the typical memory that a secondary index adds to a row, given the lengths of the key and
/// the term. A quarter of the term is added for the record's size class.
pub(super) fn indexed_bytes(key: usize, term: usize) -> u64 {
    entry_bytes(term + key) + (TERM_HEADER_BYTES_MAX + term + term / 4) as u64
}

/// Returns the memory of `record` and its entries in the trees.
pub(super) fn record_usage(record: &Record) -> u64 {
    // These have their own budget.
    if is_once_key(record.key()) {
        return 0;
    }
    let terms = record.terms().map(|(_, term)| term.len());
    let entries_bytes = RecordShape::of(record).entries_bytes(terms);
    // Most internal keys are sessions or refer to one.
    let session_bytes = if key::is_internal(record.key()) { SESSION_ENTRY_BYTES } else { 0 };
    allocation_bytes(record.allocation_bytes()) + entries_bytes + session_bytes
}

/// Returns the memory that deleting `record` takes until the command has been applied.
pub fn deletion_memory_bytes(record: &Record) -> u64 {
    /// The key's entries in the undo log, the events and the dirty set.
    const ENTRIES_BYTES: u64 = 136;
    deletion_log_bytes(record) + tombstone_bytes(record.key()) + ENTRIES_BYTES
}

/// Returns the memory of the tombstone of `key`.
pub(super) fn tombstone_bytes(key: &[u8]) -> u64 {
    TOMBSTONE_ENTRY_BYTES + name_bytes(key.len())
}

/// Returns the memory of the list of `name` with this number of `ages`, or 0 if it has none.
pub(crate) fn age_list_bytes(name: &str, ages: usize) -> u64 {
    // A list moves from its tree node to one chunk of 64 ages, then to five, then to a tree.
    let list = match ages {
        0 => return 0,
        1..=INLINE_AGES_MAX => 0,
        49..=64 => AGE_CHUNK_BYTES,
        65..=128 => 512,
        _ => 2048 + 2 * ages as u64,
    };
    AGE_LIST_ENTRY_BYTES + name_bytes(name.len()) + list
}
