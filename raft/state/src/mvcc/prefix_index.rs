//! The index from which a changed key finds its watchers.

use std::collections::{BTreeMap, HashMap};

use crate::command::key::Key;

/// Watchers, indexed by key prefix.
#[derive(Default)]
pub(crate) struct PrefixIndex<T> {
    /// Contains no empty lists.
    by_prefix: HashMap<Key, Vec<T>>,
    /// Number of prefixes in `by_prefix` of each length.
    prefix_counts_by_length: BTreeMap<usize, usize>,
}

impl<T: Copy + Default> PrefixIndex<T> {
    /// Adds a watcher and returns its slot under `prefix`.
    pub fn add(&mut self, prefix: &Key, watcher: T) -> usize {
        let watchers = match self.by_prefix.get_mut(prefix) {
            Some(watchers) => watchers,
            None => {
                *self.prefix_counts_by_length.entry(prefix.len()).or_default() += 1;
                self.by_prefix.entry(prefix.clone()).or_default()
            }
        };
        watchers.push(watcher);
        watchers.len() - 1
    }

    /// Removes the watcher at `slot` and returns the watcher that moved into that slot, if any.
    pub fn remove(&mut self, prefix: &[u8], slot: usize) -> Option<T> {
        let watchers = self.by_prefix.get_mut(prefix)?;
        watchers.swap_remove(slot);
        let moved = watchers.get(slot).copied();
        if watchers.is_empty() {
            self.take(prefix);
        }
        moved
    }

    /// Removes and returns all watchers registered under exactly this prefix.
    fn take(&mut self, prefix: &[u8]) -> Option<Vec<T>> {
        let watchers = self.by_prefix.remove(prefix)?;
        if let Some(prefixes) = self.prefix_counts_by_length.get_mut(&prefix.len()) {
            *prefixes -= 1;
            if *prefixes == 0 {
                self.prefix_counts_by_length.remove(&prefix.len());
            }
        }
        Some(watchers)
    }

    /// Returns the watchers whose prefix matches `key`.
    pub(crate) fn matching(&self, key: &[u8]) -> impl Iterator<Item = T> {
        let prefixes = self.prefix_counts_by_length.keys().map_while(|length| key.get(..*length));
        prefixes.filter_map(|prefix| self.by_prefix.get(prefix)).flatten().copied()
    }

    /// Removes all watchers whose prefix matches `key`, and passes each to `on_match`.
    pub(crate) fn take_matching(&mut self, key: &[u8], mut on_match: impl FnMut(T)) {
        let mut from = 0;
        while let Some((&length, _)) = self.prefix_counts_by_length.range(from..).next()
            && length <= key.len()
        {
            from = length + 1;
            self.take(&key[..length]).into_iter().flatten().for_each(&mut on_match);
        }
    }

    /// Removes and returns all watchers.
    pub(crate) fn take_all(&mut self) -> impl Iterator<Item = T> + use<T> {
        std::mem::take(self).by_prefix.into_values().flatten()
    }
}
