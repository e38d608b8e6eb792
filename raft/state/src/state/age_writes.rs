//! Appends to and removes age lists, and keeps the sizes and the state hash consistent with them.

use crate::command::reply::Reply;
use crate::state::ages::AgeList;
use crate::state::contents::State;
use crate::state::history::Changes;
use crate::state::{hash, memory};

impl State {
    pub(super) fn append_age(&mut self, changes: &mut Changes, name: String, age: u8) -> Reply {
        let revision = changes.revision();
        changes.is_modified = true;
        self.data_bytes += 1;
        if let Some(list) = self.ages.get_mut(name.as_str()) {
            let name_hash = hash::list_seed(&name, list.created_revision());
            let hash = hash::of_age(name_hash, list.len(), age);
            self.hash = self.hash.wrapping_add(hash);
            list.hash = list.hash.wrapping_add(hash);
            self.dirty.mark_age_list(&name, Some(list));
            self.memory_bytes -= memory::age_list_bytes(&name, list.len());
            list.push(age, revision);
            self.memory_bytes += memory::age_list_bytes(&name, list.len());
            return Reply::Written { created: false };
        }
        self.data_bytes += name.len() as u64;
        self.memory_bytes += memory::age_list_bytes(&name, 1);
        let hash = hash::of_age(hash::list_seed(&name, revision), 0, age);
        self.hash = self.hash.wrapping_add(hash);
        self.dirty.mark_age_list(&name, None);
        self.ages.insert(name.into(), AgeList::new(age, revision, hash));
        Reply::Written { created: true }
    }

    pub(super) fn delete_age_list(&mut self, changes: &mut Changes, name: &str) -> Reply {
        let existed = self.ages.contains_key(name);
        changes.is_modified |= existed;
        self.remove_age_list(name);
        Reply::Deleted { existed }
    }

    /// Removes an age list.
    pub fn remove_age_list(&mut self, name: &str) {
        if let Some(old) = self.ages.remove(name) {
            let bytes = (name.len() + old.len()) as u64;
            assert!(self.data_bytes >= bytes, "the age list was not counted");
            self.data_bytes -= bytes;
            let memory_bytes = memory::age_list_bytes(name, old.len());
            self.memory_bytes -= memory_bytes;
            self.freed_bytes += memory_bytes;
            self.hash = self.hash.wrapping_sub(old.hash);
            self.dirty.mark_age_list(name, Some(&old));
        }
    }
}
