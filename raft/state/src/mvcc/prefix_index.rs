//! The index from which a change in the history finds the cursors of a scan. It is quick to build.

use std::collections::{BTreeSet, HashMap};

use crate::command::key::Key;

/// The numbers of cursors, by the common prefix of their keys.
#[derive(Default)]
pub(crate) struct PrefixIndex {
    by_prefix: HashMap<Key, Vec<usize>>,
    prefix_lengths: BTreeSet<usize>,
}

impl PrefixIndex {
    pub(crate) fn add(&mut self, prefix: &Key, cursor: usize) {
        self.prefix_lengths.insert(prefix.len());
        self.by_prefix.entry(prefix.clone()).or_default().push(cursor);
    }

    /// Returns the cursors whose prefix matches `key`.
    pub(crate) fn matching(&self, key: &[u8]) -> impl Iterator<Item = usize> {
        let prefixes = self.prefix_lengths.iter().map_while(|length| key.get(..*length));
        prefixes.filter_map(|prefix| self.by_prefix.get(prefix)).flatten().copied()
    }
}
