//! Changes many entries of a tree together.
//!
//! A search of a large tree waits for about a dozen cache misses, one after the other. The misses of
//! different searches are independent, so the CPU overlaps them if a loop issues them without a branch
//! in between (group prefetching; Chen et al., *Improving Hash Join Performance through Prefetching*,
//! 2004). The edits are therefore sorted, and a group of them is searched one level at a time. Each then
//! follows its path again, without a comparison.
//!
//! **Invariant.** The paths of a group stay valid while it is applied. It goes from right to left, and
//! postpones the edits that would split or merge a leaf.

use std::hint::black_box;
use std::ops::Range;

use triomphe::Arc;

use super::{KeyIndex, LEAF_WIDTH, Node, Order, child_index, insert_even, remove_even};
use crate::state::record::Record;

/// The number of edits that are searched together. Their paths must fit in the CPU's cache.
const GROUP_EDITS: usize = 32;
const CACHE_LINE_BYTES: usize = 64;

/// A change of the entry at one position, which all of its records have.
#[derive(Debug, Clone, PartialEq)]
pub(in crate::state) enum Edit {
    /// Inserts or replaces the entry. That is faster if the previous record is `known`.
    Set {
        record: Record,
        known: Option<Record>,
    },
    Remove(Record),
}

impl Edit {
    pub(in crate::state) fn record(&self) -> &Record {
        let (Self::Set { record, .. } | Self::Remove(record)) = self;
        record
    }

    fn known(&self) -> Option<&Record> {
        match self {
            Self::Set { known, .. } => known.as_ref(),
            Self::Remove(record) => Some(record),
        }
    }
}

/// The index of a position in its leaf, or else the index at which it would be inserted.
type Place = Result<usize, usize>;

/// The paths to the entries of a group.
struct Paths {
    /// For each level of branches, the index of the child that each edit descends into.
    levels: Vec<Vec<usize>>,
    places: Vec<Place>,
}

impl KeyIndex {
    /// Applies `edit` at `position`, and returns the previous record.
    pub(in crate::state) fn edit(&mut self, position: &[u8], edit: &Edit) -> Option<Record> {
        match edit {
            Edit::Set { record, known } => {
                self.upsert(position, known.as_ref(), |_| record.clone()).1
            }
            Edit::Remove(record) => self.remove(position, Some(record)),
        }
    }

    /// Has the effect of applying `edits` one after the other, to a tree with this `order`.
    ///
    /// Passes `inserted` each record at a new position, with the entries on both of its sides at that time,
    /// if those are in the same leaf.
    pub(in crate::state) fn edit_all(
        &mut self,
        order: Order,
        edits: &[Edit],
        mut inserted: impl FnMut(&Record, Option<[&Record; 2]>),
    ) {
        let (mut bytes, mut ends) = (Vec::new(), Vec::with_capacity(edits.len()));
        for edit in edits {
            order.append_position(&mut bytes, edit.record());
            ends.push(bytes.len());
        }
        let mut start = 0;
        let positions = ends.into_iter().map(|end| &bytes[std::mem::replace(&mut start, end)..end]);
        let entries = positions.enumerate().map(|(number, it)| (abbreviate(it), it, number));
        let mut sorted = Vec::from_iter(entries);
        sorted.sort_unstable();
        // The last edit of a position decides, and the first of equals is kept.
        sorted.reverse();
        sorted.dedup_by_key(|(abbreviation, position, _)| (*abbreviation, *position));
        let sorted = Vec::from_iter(sorted.iter().map(|&(_, it, number)| (it, &edits[number])));

        let mut postponed = Vec::new();
        for group in sorted.chunks(GROUP_EDITS) {
            let Paths { levels, places } = self.find_paths(order, group);
            for (number, (&(position, edit), place)) in group.iter().zip(places).enumerate() {
                let path = levels.iter().map(|level| level[number]);
                if self.edit_at(path, place, edit, &mut inserted).is_none() {
                    postponed.push((position, edit));
                }
            }
            for (position, edit) in postponed.drain(..) {
                if let (None, Edit::Set { record, .. }) = (self.edit(position, edit), edit) {
                    inserted(record, None);
                }
            }
        }
    }

    fn find_paths(&self, order: Order, group: &[(&[u8], &Edit)]) -> Paths {
        let (mut nodes, mut levels) = (vec![&*self.node; group.len()], Vec::new());
        loop {
            let mut distinct = nodes.clone();
            distinct.dedup_by_key(|node| std::ptr::from_ref(*node));
            load(&distinct);
            let mut level = Vec::with_capacity(group.len());
            let mut previous: Option<(&Node, usize)> = None;
            for (node, &(position, _)) in nodes.iter_mut().zip(group) {
                let Node::Branch(children) = *node else { break };
                // Near the root, most edits take the same child as the one on their right.
                let index = match previous.filter(|(other, _)| std::ptr::eq(*other, *node)) {
                    Some((_, index)) if index == 0 || *children[index].0 <= *position => index,
                    Some((_, index)) => child_index(&children[..index], position),
                    None => child_index(children, position),
                };
                previous = Some((*node, index));
                level.push(index);
                *node = &*children[index].1.node;
            }
            if level.is_empty() {
                return Paths { levels, places: find_places(order, &nodes, group) };
            }
            levels.push(level);
        }
    }

    /// Applies `edit` at the end of `path`, unless its leaf would become too wide or too narrow.
    fn edit_at(
        &mut self,
        mut path: impl Iterator<Item = usize>,
        place: Place,
        edit: &Edit,
        inserted: &mut impl FnMut(&Record, Option<[&Record; 2]>),
    ) -> Option<Effect> {
        let effect = match Arc::make_mut(&mut self.node) {
            Node::Branch(children) => {
                children[path.next()?].1.edit_at(path, place, edit, inserted)?
            }
            Node::Leaf(entries, _) => match (edit, place) {
                (Edit::Set { record, .. }, Ok(index)) => {
                    let old = std::mem::replace(&mut entries[index], record.clone());
                    Effect { removed_revision: Some(old.revision), ..Effect::adding(record) }
                }
                (Edit::Set { record, .. }, Err(index)) if entries.len() < *LEAF_WIDTH.end() => {
                    let before = index.checked_sub(1).map(|index| &entries[index]);
                    inserted(record, before.zip(entries.get(index)).map(Into::into));
                    insert_even(entries, index, record.clone());
                    Effect::adding(record)
                }
                (Edit::Remove(_), Ok(index)) if entries.len() > *LEAF_WIDTH.start() => {
                    let removed_revision = Some(remove_even(entries, index).revision);
                    Effect { added_revisions: None, removed_revision }
                }
                _ => return None,
            },
        };
        if let Some((created_revision, revision)) = effect.added_revisions {
            self.len += 1;
            self.created_max = self.created_max.max(created_revision);
            self.revision_max = self.revision_max.max(revision);
        }
        if let Some(revision) = effect.removed_revision {
            self.len -= 1;
            if effect.added_revisions.is_none_or(|(_, added)| added < revision) {
                self.forget_revision(revision);
            }
        }
        Some(effect)
    }
}

/// Returns a number that orders most positions without another look at their bytes.
fn abbreviate(position: &[u8]) -> u128 {
    let mut bytes = [0; size_of::<u128>()];
    let length = position.len().min(bytes.len());
    bytes[..length].copy_from_slice(&position[..length]);
    u128::from_be_bytes(bytes)
}

/// What an edit has changed in each subtree on its path.
#[derive(Clone, Copy)]
struct Effect {
    /// The created revision and the revision of the new entry.
    added_revisions: Option<(u64, u64)>,
    removed_revision: Option<u64>,
}

impl Effect {
    fn adding(record: &Record) -> Self {
        let added_revisions = Some((record.created_revision(), record.revision));
        Self { added_revisions, removed_revision: None }
    }
}

/// A binary search of a leaf.
struct LeafSearch<'a> {
    /// The place of its edit in the group.
    number: usize,
    entries: &'a [Record],
    /// The entries that may have the position. It is not empty.
    rest: Range<usize>,
}

impl LeafSearch<'_> {
    fn middle(&self) -> usize {
        self.rest.start.midpoint(self.rest.end)
    }
}

/// Searches the leaf of each edit, one comparison at a time.
fn find_places(order: Order, leaves: &[&Node], group: &[(&[u8], &Edit)]) -> Vec<Place> {
    let (mut places, mut searches) = (vec![Err(0); group.len()], Vec::with_capacity(group.len()));
    for (number, (leaf, (_, edit))) in leaves.iter().zip(group).enumerate() {
        let Node::Leaf(entries, _) = leaf else { unreachable!("all leaves have the same depth") };
        match edit.known().and_then(|known| entries.iter().position(|it| it.is_same(known))) {
            Some(index) => places[number] = Ok(index),
            None if entries.is_empty() => {}
            None => searches.push(LeafSearch { number, entries, rest: 0..entries.len() }),
        }
    }
    while !searches.is_empty() {
        touch(&searches, |search| search.entries[search.middle()].key().len());
        touch(&searches, |search| {
            let lines = search.entries[search.middle()].encoded_terms().rchunks(CACHE_LINE_BYTES);
            lines.fold(0, |bits, line| bits | ends(line))
        });
        searches.retain_mut(|search| {
            let (middle, (position, _)) = (search.middle(), group[search.number]);
            let ordering = order.compare(&search.entries[middle], position);
            let Range { start, end } = search.rest;
            search.rest = if ordering.is_lt() { middle + 1..end } else { start..middle };
            places[search.number] =
                if ordering.is_eq() { Ok(middle) } else { Err(search.rest.start) };
            ordering.is_ne() && !search.rest.is_empty()
        });
    }
    places
}

/// Loads `nodes`, their entries and their separators into the CPU's cache.
fn load(nodes: &[&Node]) {
    touch(nodes, |node| match node {
        Node::Leaf(entries, _) => entries.len(),
        Node::Branch(children) => children.len(),
    });
    touch(nodes, |node| match node {
        Node::Leaf(entries, _) => {
            let lines = entries.iter().step_by(CACHE_LINE_BYTES / size_of::<Record>());
            lines.chain(entries.last()).fold(0, |bits, record| bits | record.heap_address())
        }
        Node::Branch(children) => mix(children, |(_, child)| child.len),
    });
    touch(nodes, |node| match node {
        Node::Leaf(..) => 0,
        Node::Branch(children) => mix(children, |(separator, _)| ends(separator)),
    });
}

/// Makes the CPU perform the reads of `read`.
fn touch<T>(items: &[T], read: impl Fn(&T) -> usize) {
    black_box(mix(items, read));
}

fn mix<T>(items: &[T], read: impl Fn(&T) -> usize) -> usize {
    items.iter().fold(0, |bits, item| bits | read(item))
}

/// Reads both ends, which may be in two cache lines.
fn ends(bytes: &[u8]) -> usize {
    bytes.first().zip(bytes.last()).map_or(0, |(first, last)| usize::from(first | last))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;
    use crate::state::key_index::tests::assert_exact_revisions;
    use crate::state::record::{Metadata, ValueV1};

    #[test]
    fn batch_has_the_effect_of_its_edits_and_spares_clones() {
        let mut rng = StdRng::seed_from_u64(crate::testing::seed::seed());
        let (mut tree, mut model) = (KeyIndex::default(), BTreeMap::<String, Record>::new());
        for round in 0..400_u64 {
            let (view, before) = (tree.clone(), model.clone());
            let mut edits = Vec::new();
            for _ in 0..rng.random_range(0..200) {
                let key = rng.random_range(0..500).to_string();
                let revision = rng.random_range(round / 2..=round);
                let metadata = Metadata::new("".into(), revision, revision, 1, None);
                let record = Record::new(key.as_bytes(), &metadata, ValueV1::Inline(b""));
                // The tree grows, churns and vanishes.
                if rng.random_bool([0.9, 0.5, 0.0, 0.0][(round / 25 % 4) as usize]) {
                    let known = model.insert(key, record.clone()).filter(|_| rng.random());
                    edits.push(Edit::Set { record, known });
                } else {
                    edits.push(Edit::Remove(model.remove(&key).unwrap_or(record)));
                }
            }
            let mut inserted = Vec::new();
            tree.edit_all(Order::Key, &edits, |record, neighbours| {
                let is_between =
                    |[a, b]: [&Record; 2]| a.key() < record.key() && record.key() < b.key();
                assert!(neighbours.is_none_or(is_between));
                inserted.push(String::from_utf8(record.key().into()).unwrap());
            });
            inserted.sort();
            assert!(inserted.iter().eq(model.keys().filter(|key| !before.contains_key(*key))));
            assert!(tree.len() == model.len() && tree.iter().eq(model.values()));
            assert!(view.iter().eq(before.values()));
            assert_exact_revisions(&tree);
            for (rank, record) in tree.iter().enumerate() {
                assert!(tree.is_consistent_at(record.key(), rank, record.revision));
            }
            let old = model.values().filter(|record| record.created_revision() < round).count();
            if let Some(previous) = round.checked_sub(1) {
                assert_eq!(tree.count_ranks(0..tree.len(), previous), old);
            }
            tree.visit_nodes(0, &mut |node, depth| {
                assert!(!node.is_too_wide() && (depth == 0 || !node.is_too_narrow()));
            });
        }
    }
}
