//! The trees that order the records by something other than their keys: the secondary indexes, which
//! are derived from the [terms](crate::state::terms) of records, and the expiry order.
//!
//! Each index is a [`KeyIndex`] that is ordered by *position*: a row's term followed by its key.
//! Its entries share the records of [`State::keys`], so a scan yields rows without lookups. The
//! trees are never written to disk.
//!
//! **Invariant.** The tree of an ID holds exactly the current records that have a term with that
//! ID, whether the index is ready, being built or being dropped. Only within a
//! [batch](State::batch_index_edits) does it lag behind.

use std::collections::BTreeMap;
use std::num::NonZeroU64;
use std::ops::Range;
use std::sync::{Arc, LazyLock};

use imbl::OrdMap;

use crate::command::key::{Key, KeyRange};
use crate::state::contents::State;
use crate::state::indexes::Index;
use crate::state::key_index::batch::Edit;
use crate::state::key_index::{KeyIndex, KeyIter, Order};
use crate::state::record::Record;
use crate::state::terms::{IndexId, Terms};

/// Fewer rows gain nothing from a batch.
const BATCH_ROWS_MIN: usize = if cfg!(test) { 2 } else { 16 };
/// A batch keeps the old record of each row, and the positions of one index.
pub(super) const BATCH_ROWS_MAX: usize = if cfg!(test) { 50 } else { 1024 };

/// The trees. Cheap to clone.
#[derive(Debug, Clone, PartialEq)]
pub struct IndexTrees {
    /// The indexes that are not empty.
    by_id: OrdMap<IndexId, KeyIndex>,
    /// The records that have a TTL or a session.
    expiries: KeyIndex,
    batch: Option<Box<Batch>>,
}

/// The edits that the indexes have yet to receive.
#[derive(Debug, Clone, Default, PartialEq)]
struct Batch {
    edits: BTreeMap<IndexId, Vec<Edit>>,
    /// The indexes that receive theirs at once.
    exempt: Vec<IndexId>,
}

impl Default for IndexTrees {
    fn default() -> Self {
        Self { by_id: OrdMap::new(), expiries: KeyIndex::empty(Order::Expiry), batch: None }
    }
}

/// Builds the tree of the records for which `prefix` returns what precedes the key in `order`.
fn build_tree<'a, P: Ord + Copy>(
    records: impl Iterator<Item = &'a Record>,
    order: Order,
    prefix: impl Fn(&'a Record) -> Option<P>,
) -> KeyIndex {
    let mut rows = Vec::from_iter(records.filter_map(|it| Some((prefix(it)?, it))));
    // A stable sort would need half as much memory again.
    rows.sort_unstable_by(|a, b| a.0.cmp(&b.0).then_with(|| a.1.key().cmp(b.1.key())));
    KeyIndex::from_sorted(rows.into_iter().map(|(_, record)| record.clone()), order)
}

impl IndexTrees {
    /// Builds all trees from the records in `keys`, one at a time.
    pub fn build(keys: &KeyIndex) -> Self {
        // The rows of an index are adjacent, so each reads only its own table.
        let mut tables = BTreeMap::<IndexId, Range<usize>>::new();
        for (rank, record) in keys.iter().enumerate() {
            for (id, _) in record.terms() {
                tables.entry(id).or_insert(rank..rank).end = rank + 1;
            }
        }
        let build = |(id, ranks): (IndexId, Range<usize>)| {
            let rows = keys.iter().skip(ranks.start).take(ranks.len());
            (id, build_tree(rows, Order::Term(id), |record| record.term(id)))
        };
        Self {
            by_id: tables.into_iter().map(build).collect(),
            expiries: build_tree(keys.iter(), Order::Expiry, Record::expiry),
            batch: None,
        }
    }

    /// Adds the entries of `record`, replacing those of `old` at the same positions.
    pub(super) fn insert(&mut self, record: &Record, old: Option<&Record>) {
        for (id, term) in record.terms() {
            let known = old.filter(|old| old.term(id) == Some(term)).cloned();
            self.edit(id, term, Edit::Set { record: record.clone(), known });
        }
        if record.expiry().is_some() {
            self.expiries.upsert(&Order::Expiry.position(record), old, |_| record.clone());
        }
    }

    /// Removes the entries of `old`, except those that `new` is going to replace.
    pub(super) fn remove(&mut self, old: &Record, new: Option<&Record>) {
        for (id, term) in old.terms() {
            if new.and_then(|new| new.term(id)) != Some(term) {
                self.edit(id, term, Edit::Remove(old.clone()));
            }
        }
        if old.expiry().is_some_and(|expiry| new.and_then(Record::expiry) != Some(expiry)) {
            self.expiries.remove(&Order::Expiry.position(old), Some(old));
        }
    }

    fn edit(&mut self, id: IndexId, term: &[u8], edit: Edit) {
        match &mut self.batch {
            Some(batch) if !batch.exempt.contains(&id) => {
                batch.edits.entry(id).or_default().push(edit);
            }
            _ => self.change(id, |tree| {
                tree.edit(&[term, edit.record().key()].concat(), &edit);
            }),
        }
    }

    fn change(&mut self, id: IndexId, change: impl FnOnce(&mut KeyIndex)) {
        let tree = self.by_id.entry(id).or_insert_with(|| KeyIndex::empty(Order::Term(id)));
        change(tree);
        if tree.is_empty() {
            self.by_id.remove(&id);
        }
    }

    /// Returns whether the edits of an index are postponed until the end of a batch.
    pub(super) fn is_batched(&self, id: IndexId) -> bool {
        self.batch.as_ref().is_some_and(|batch| !batch.exempt.contains(&id))
    }

    /// Returns the records that have a TTL or a session, by [`Record::expiry`] and then by key.
    pub fn expiries(&self) -> KeyIter<'_> {
        self.expiries.iter()
    }

    /// Returns the same records from `start`, an expiry and a key, up to and including `last`.
    pub(super) fn expiries_between(&self, start: (NonZeroU64, &[u8]), last: u64) -> KeyIter<'_> {
        let start = Key::concat(&start.0.get().to_be_bytes(), start.1);
        let end = KeyRange::prefix(last.to_be_bytes()).end;
        self.expiries.range(&KeyRange { start, end })
    }

    /// Returns all trees.
    pub(super) fn trees(&self) -> impl Iterator<Item = &KeyIndex> {
        self.by_id.values().chain([&self.expiries])
    }

    /// Returns the tree of an index, unless it is empty. The caller must not change its entries.
    pub(super) fn index_mut(&mut self, id: IndexId) -> Option<&mut KeyIndex> {
        self.by_id.get_mut(&id)
    }

    /// The same for the expiry order.
    pub(super) fn expiries_mut(&mut self) -> &mut KeyIndex {
        &mut self.expiries
    }

    /// Returns the number of entries in all trees.
    pub(crate) fn entry_count(&self) -> usize {
        self.trees().map(KeyIndex::len).sum()
    }

    /// Returns the hash of each index entry's record, or a different number if it is misplaced.
    pub fn entry_hashes(&self) -> impl Iterator<Item = u64> {
        self.by_id.iter().flat_map(|(id, tree)| {
            tree.iter().enumerate().map(move |(rank, record)| {
                let is_in_place =
                    |position: Key| tree.is_consistent_at(&position, rank, record.revision);
                let hash = record.hash();
                if record.position(*id).is_some_and(is_in_place) { hash } else { !hash }
            })
        })
    }
}

impl State {
    /// Returns the rows that have a term with `id`. The tree's lookups and ranges take positions,
    /// and it returns the keys of rows.
    pub fn index_tree(&self, id: IndexId) -> &KeyIndex {
        static EMPTY: LazyLock<KeyIndex> = LazyLock::new(KeyIndex::default);
        debug_assert!(!self.index_trees.is_batched(id), "the tree may lag behind");
        self.index_trees.by_id.get(&id).unwrap_or(&EMPTY)
    }

    /// Runs `change`, which affects about this number of `rows`, and then [edits](KeyIndex::edit_all) each
    /// index once. Meanwhile, only those that are `exempt` may be read.
    ///
    /// Returns the result of `change`, and whether the batch has added a duplicate to a unique index. A batch
    /// within another one also applies the earlier edits of that.
    pub(super) fn batch_index_edits<R>(
        &mut self,
        rows: usize,
        exempt: Vec<IndexId>,
        change: impl FnOnce(&mut Self) -> R,
    ) -> (R, bool) {
        if rows < BATCH_ROWS_MIN || self.indexes.iter().len() == 0 {
            return (change(self), false);
        }
        let is_nested = self.index_trees.batch.is_some();
        self.index_trees
            .batch
            .get_or_insert_with(|| Box::new(Batch { exempt, ..Batch::default() }));
        let result = change(self);
        let mut batch = self.index_trees.batch.take().unwrap_or_default();
        let mut has_duplicate = false;
        for (id, edits) in std::mem::take(&mut batch.edits) {
            has_duplicate |= self.edit_index(id, &edits);
        }
        self.index_trees.batch = is_nested.then_some(batch);
        (result, has_duplicate)
    }

    /// Returns whether the index is unique, and one of its new entries is a duplicate.
    fn edit_index(&mut self, id: IndexId, edits: &[Edit]) -> bool {
        let unique = self.indexes.iter().find(|it| it.id == id && it.definition.is_unique());
        // Equal terms are adjacent, so the neighbours of a new entry usually settle that it is none.
        let mut suspects = Vec::new();
        self.index_trees.change(id, |tree| {
            tree.edit_all(Order::Term(id), edits, |record, neighbours| {
                let is_equal = |other: &Record| other.term(id) == record.term(id);
                if unique.is_some() && neighbours.is_none_or(|it| it.into_iter().any(is_equal)) {
                    suspects.push(record.clone());
                }
            });
        });
        suspects.iter().any(|record| {
            let find = |(index, term): (&Arc<Index>, &[u8])| {
                self.find_duplicate_term(index, record.key(), term)
            };
            unique.zip(record.term(id)).and_then(find).is_some()
        })
    }

    /// Replaces the terms of `key`, if it exists, without a revision or an event.
    pub fn set_terms(&mut self, key: &[u8], terms: &Terms) {
        if let Some(old) = self.keys.get(key).cloned() {
            self.replace_terms(&old, terms);
        }
    }

    /// Like [`State::set_terms`], for `old`, which must be the current record of its key.
    pub(super) fn replace_terms(&mut self, old: &Record, terms: &Terms) {
        if old.encoded_terms() != terms.as_bytes() {
            let record = old.with_terms(terms.as_bytes());
            let (record, replaced) = self.keys.upsert(old.key(), Some(old), |_| record);
            debug_assert_eq!(replaced.as_ref(), Some(old));
            self.track_change(Some(old), &record);
            self.dirty.mark_key(&old.key().into(), Some(old));
        }
    }
}
