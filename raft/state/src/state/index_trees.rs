//! The entries of the secondary indexes, derived from the [terms](crate::state::terms) of records.
//!
//! Each index is a [`KeyIndex`] that is ordered by *position*: a row's term followed by its key.
//! Its entries share the keys and records of [`State::keys`], so a scan yields rows without
//! lookups. The trees are never written to disk.
//!
//! **Invariant.** The tree of an ID holds exactly the current records that have a term with that
//! ID, whether the index is ready, being built or being dropped.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use imbl::OrdMap;

use crate::command::key::Key;
use crate::state::contents::State;
use crate::state::key_index::{KeyIndex, Order};
use crate::state::record::Record;
use crate::state::terms::{IndexId, Terms};

/// The trees that are not empty, by ID. Cheap to clone.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct IndexTrees(OrdMap<IndexId, KeyIndex>);

impl IndexTrees {
    /// Builds all trees from the records in `keys`.
    pub fn build(keys: &KeyIndex) -> Self {
        let mut rows = BTreeMap::<IndexId, Vec<_>>::new();
        for (key, record) in keys.iter() {
            for (id, term) in record.terms() {
                rows.entry(id).or_default().push((term, key, record));
            }
        }
        let trees = rows.into_iter().map(|(id, mut rows)| {
            // The sort is stable, so rows with equal terms stay ordered by key.
            rows.sort_by_key(|row| row.0);
            let rows = rows.into_iter().map(|(_, key, record)| (key.clone(), record.clone()));
            (id, KeyIndex::from_sorted(rows, Order::Term(id)))
        });
        Self(trees.collect())
    }

    /// Adds the entries of `record`, replacing any at the same positions.
    pub(super) fn insert(&mut self, key: &Key, record: &Record) {
        for (id, term) in record.terms() {
            let tree = self.0.entry(id).or_insert_with(|| KeyIndex::empty(Order::Term(id)));
            tree.upsert_at(&[term, key].concat(), key, |_| record.clone());
        }
    }

    /// Removes the entries of `old`, except those that `new` is going to replace.
    pub(super) fn remove(&mut self, key: &[u8], old: &Record, new: Option<&Record>) {
        for (id, term) in old.terms() {
            if new.and_then(|new| new.term(id)) != Some(term)
                && let Some(tree) = self.0.get_mut(&id)
            {
                tree.remove(&[term, key].concat());
                if tree.is_empty() {
                    self.0.remove(&id);
                }
            }
        }
    }

    /// Returns the hash of each entry's record, or a different number if the entry is misplaced.
    pub fn entry_hashes(&self) -> impl Iterator<Item = u64> {
        self.0.iter().flat_map(|(id, tree)| {
            tree.iter().enumerate().map(move |(rank, (key, record))| {
                let is_in_place =
                    |term| tree.is_consistent_at(&[term, &**key].concat(), rank, record.revision);
                let hash = record.hash(key);
                if record.term(*id).is_some_and(is_in_place) { hash } else { !hash }
            })
        })
    }
}

impl State {
    /// Returns the rows that have a term with `id`. The tree's lookups and ranges take positions,
    /// and it returns the keys of rows.
    pub fn index_tree(&self, id: IndexId) -> &KeyIndex {
        static EMPTY: LazyLock<KeyIndex> = LazyLock::new(KeyIndex::default);
        self.index_trees.0.get(&id).unwrap_or(&EMPTY)
    }

    /// Replaces the terms of `key`, if it exists, without a revision or an event.
    pub fn set_terms(&mut self, key: &[u8], terms: &Terms) {
        let Some((key, old)) = self.keys.get_key_value(key) else {
            return;
        };
        if old.encoded_terms() != terms.as_bytes() {
            let (key, record) = (key.clone(), old.with_terms(terms.as_bytes()));
            let old = self.keys.insert(key.clone(), record.clone());
            self.track_change(&key, old.as_ref(), &record);
            self.dirty.mark_key(&key, old.as_ref());
        }
    }
}
