//! The memory that the state takes, which `storage.memory_bytes_max` limits.
//!
//! Sizes follow from the layout of the data structures and from jemalloc's size classes. Tree nodes
//! count as half full, which they are after keys were inserted in ascending order. The cluster test
//! `memory_quota_matches_allocated_memory` compares the result with the allocator's statistics.
//!
//! No result of a command depends on these sizes, so they may differ between versions.

use crate::command::key;
use crate::command::once_key::is_once_key;
use crate::state::record::{self, Record};
use crate::state::terms::TERM_HEADER_BYTES_MAX;

/// Size of a key's entry in the index, with its share of the branch nodes.
const INDEX_ENTRY_BYTES: u64 = 48;
/// The same for the expiry index.
const EXPIRY_ENTRY_BYTES: u64 = 92;
/// The same for a tombstone.
const TOMBSTONE_ENTRY_BYTES: u64 = 124;
/// The same for an age list.
const AGE_LIST_ENTRY_BYTES: u64 = 268;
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

/// Rounds `bytes` up to a size class: a multiple of 16, with four classes per doubling.
fn allocation_bytes(bytes: usize) -> u64 {
    bytes.next_multiple_of((bytes.next_power_of_two() / 8).max(16)) as u64
}

/// Returns the memory of a key or name of this length outside of its tree node.
fn name_bytes(length: usize) -> u64 {
    match length {
        ..=key::INLINE_BYTES_MAX => 0,
        _ => allocation_bytes(ARC_HEADER_BYTES + length),
    }
}

/// Returns the memory of a key, given the lengths of its parts. A key `is_expiring` if it has a TTL
/// or a session. `value` is `None` if the value is not in memory.
pub(super) fn key_bytes(
    key: usize,
    value: Option<usize>,
    content_type: usize,
    is_expiring: bool,
) -> u64 {
    let record = match value {
        Some(value) => allocation_bytes(record::HEADER_BYTES + value),
        None => allocation_bytes(record::HEADER_BYTES + record::VALUE_REF_BYTES) + EXTENT_BYTES,
    };
    let content_type = match content_type {
        0 => 0,
        length => 32 + name_bytes(length),
    };
    // The expiry index has its own copy of the key.
    let expiry = if is_expiring { EXPIRY_ENTRY_BYTES + name_bytes(key) } else { 0 };
    record + content_type + INDEX_ENTRY_BYTES + name_bytes(key) + expiry
}

/// Returns the memory that a secondary index adds to a row whose term has this `length`. A quarter
/// is added for the record's size class and for the positions in branch nodes.
pub(super) fn indexed_bytes(length: usize) -> u64 {
    INDEX_ENTRY_BYTES + (TERM_HEADER_BYTES_MAX + length + length / 4) as u64
}

/// Returns the memory of `key`, its record and its entries in secondary indexes.
pub(super) fn record_bytes(key: &[u8], record: &Record) -> u64 {
    let (content_type, is_expiring) = (record.content_type.len(), record.expiry().is_some());
    if !key.starts_with(key::INTERNAL_KEY_PREFIX.as_bytes()) {
        let value = record.inline_value().map(<[u8]>::len);
        let indexed: u64 = record.terms().map(|(_, term)| indexed_bytes(term.len())).sum();
        return key_bytes(key.len(), value, content_type, is_expiring) + indexed;
    }
    // These have their own budget.
    if is_once_key(key) {
        return 0;
    }
    // An internal value is inline at any size. Most are sessions or refer to one.
    key_bytes(key.len(), Some(0), content_type, is_expiring)
        + allocation_bytes(record.value_bytes())
        + SESSION_ENTRY_BYTES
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
        1..=48 => 0,
        49..=64 => 96,
        65..=128 => 512,
        _ => 2048 + 2 * ages as u64,
    };
    AGE_LIST_ENTRY_BYTES + name_bytes(name.len()) + list
}
