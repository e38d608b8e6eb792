//! The memory that only an old view keeps: the items that have since been replaced or removed, and the
//! tree nodes that writes have copied.

use crate::snapshot::items::{self, StateEntry};
use crate::state::contents::State;
use crate::state::key_index::{ENTRY_BYTES, LEAF_BYTES_MAX};
use crate::state::memory::{age_list_bytes, allocation_bytes};

impl State {
    /// Returns an upper bound on the memory that this view does not share with the `live` state, in
    /// bytes. Takes a few nanoseconds for each item that is unchanged.
    pub fn unshared_bytes(&self, live: &Self) -> u64 {
        let mut own = items::entries(self, items::START).peekable();
        let Some(first) = own.peek() else { return 0 };
        let mut current = items::entries(live, first.position()).peekable();
        let mut item_bytes = 0;
        let mut changed_places = 0;
        for entry in own {
            if current.next_if(|other| is_same(other, &entry)).is_some() {
                continue;
            }
            changed_places += 1;
            while current.next_if(|other| other.position() < entry.position()).is_some() {}
            let successor = current.next_if(|other| other.position() == entry.position());
            if successor.is_none_or(|other| !is_same(&other, &entry)) {
                item_bytes += bytes_of(&entry);
            }
        }
        // A change copies one leaf of each tree that has the key.
        let keys = self.keys.len() as u64;
        let entries = keys + self.index_trees.entry_count() as u64;
        let copied_bytes = changed_places * LEAF_BYTES_MAX * entries.div_ceil(keys.max(1));
        item_bytes + copied_bytes.min(entries * ENTRY_BYTES)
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
