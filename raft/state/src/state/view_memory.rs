//! The memory that only an old view keeps: the items that have since been replaced or removed, and the
//! tree nodes that writes have copied.

use crate::command::once_key::is_once_key;
use crate::snapshot::items::{self, StateEntry};
use crate::state::contents::State;
use crate::state::key_index::{ENTRY_BYTES, LEAF_BYTES_MAX};
use crate::state::memory::{age_list_bytes, allocation_bytes};

impl State {
    /// Returns an upper bound on the memory that this view does not share with the `live` state, in
    /// bytes, except what fits in the idempotency table's budget. Takes a few nanoseconds for each item that is unchanged.
    pub fn unshared_bytes(&self, live: &Self) -> u64 {
        let mut own = items::entries(self, items::START).peekable();
        let Some(first) = own.peek() else { return 0 };
        let mut current = items::entries(live, first.position()).peekable();
        let (mut item_bytes, mut response_bytes) = (0, 0);
        let mut changed_places = 0;
        for entry in own {
            if current.next_if(|other| is_same(other, &entry)).is_some() {
                continue;
            }
            // The size of a cached response includes its entries.
            changed_places += u64::from(!matches!(entry, StateEntry::CachedResponse(_)));
            while current.next_if(|other| other.position() < entry.position()).is_some() {}
            let successor = current.next_if(|other| other.position() == entry.position());
            if successor.is_none_or(|other| !is_same(&other, &entry)) {
                match entry {
                    StateEntry::CachedResponse(_) => response_bytes += bytes_of(&entry),
                    StateEntry::Key(record) if is_once_key(record.key()) => {
                        response_bytes += bytes_of(&entry);
                    }
                    _ => item_bytes += bytes_of(&entry),
                }
            }
        }
        // A change copies one leaf of each tree that has the key.
        let keys = self.keys.len() as u64;
        let entries = keys + self.index_trees.entry_count() as u64;
        let copied_bytes = changed_places * LEAF_BYTES_MAX * entries.div_ceil(keys.max(1));
        // Responses expire without any write. Until others take their place, their own budget has room.
        let expired_bytes = self.idempotency_bytes().saturating_sub(live.idempotency_bytes());
        item_bytes
            + response_bytes.saturating_sub(expired_bytes)
            + copied_bytes.min(entries * ENTRY_BYTES)
    }
}

fn is_same(a: &StateEntry<'_>, b: &StateEntry<'_>) -> bool {
    match (a, b) {
        (StateEntry::Key(a), StateEntry::Key(b)) => a.is_same(b),
        (StateEntry::Ages(a_name, a), StateEntry::Ages(b_name, b)) => {
            a_name == b_name && a.revision() == b.revision()
        }
        (StateEntry::CachedResponse(a), StateEntry::CachedResponse(b)) => {
            a.key() == b.key() && a.revision() == b.revision()
        }
        _ => false,
    }
}

fn bytes_of(entry: &StateEntry<'_>) -> u64 {
    match entry {
        StateEntry::Key(record) => allocation_bytes(record.allocation_bytes()),
        StateEntry::Ages(name, list) => age_list_bytes(name, list.len()),
        StateEntry::CachedResponse(response) => response.memory_bytes(),
    }
}
