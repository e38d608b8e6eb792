//! The index of the current keys: a copy-on-write B+ tree that knows the size of each subtree (an
//! order-statistic tree; Cormen et al., *Introduction to Algorithms*, 3rd edition, 14.1).
//!
//! Every page of an etcd list reports the number of keys in its range, which takes logarithmic time
//! here. An entry of a leaf is a pointer to a [`Record`], which contains its key. A node allocates at
//! most one spare entry.
//!
//! The same tree holds each [secondary index](crate::state::index_trees), in another order. There,
//! lookups, ranges and branches use positions in place of keys. A branch has its own copy of each
//! [`separator`], so it never keeps a removed record in memory.
//!
//! **Invariants.**
//! - All leaves have the same depth. Every node but the root has a width within [`LEAF_WIDTH`] or
//!   [`BRANCH_WIDTH`].
//! - The key of a branch's entry is above all keys of the previous child, and above none of its
//!   own. That of the first entry is the branch's own key in its parent, and is never compared.

pub(super) mod batch;

use std::cmp::Ordering;
use std::hint::black_box;
use std::num::NonZeroU64;
use std::ops::{Range, RangeInclusive};
use std::{fmt, slice};

use triomphe::Arc;

use crate::command::key::{Key, KeyRange};
use crate::state::memory::{allocation_bytes, name_bytes};
use crate::state::record::Record;
use crate::state::terms::IndexId;

/// The number of entries in a node. A write copies the nodes that it shares with a view, and
/// [`ENTRY_BYTES`] follows from the minimums.
const LEAF_WIDTH: RangeInclusive<usize> = if cfg!(test) { 2..=8 } else { LEAF_ENTRIES_MIN..=39 };
const BRANCH_WIDTH: RangeInclusive<usize> = if cfg!(test) { 2..=8 } else { 8..=19 };
/// The most that a tree takes for each entry, without separators that are not inline. The worst
/// leaf has 17 entries: 160 bytes for them, 48 for the node, and 71 in the branches above it.
pub(super) const ENTRY_BYTES: u64 = 17;
/// The fewest entries that share a leaf, and so a separator.
pub(super) const LEAF_ENTRIES_MIN: usize = 16;
/// The most that a leaf takes, with its share of the branches.
pub(super) const LEAF_BYTES_MAX: u64 = 512;

/// Keys and their records, in byte order. Cheap to clone.
#[derive(Clone)]
pub struct KeyIndex {
    node: Arc<Node>,
    len: usize,
    /// No key was created after this revision. Removals do not lower it.
    created_max: u64,
    /// The highest revision of any record, or 0. It is exact, so a search never descends in vain.
    revision_max: u64,
}

/// The order of a tree. It is not a type parameter, because lookups would then be compiled into
/// their callers' crates, some of which are not optimised.
#[derive(Clone, Copy)]
pub(super) enum Order {
    Key,
    /// By the term with this ID, followed by the key.
    Term(IndexId),
    /// By the big-endian [`Record::expiry`], followed by the key.
    Expiry,
}

impl Order {
    /// Returns the bytes by which `record` is ordered.
    pub(super) fn position(self, record: &Record) -> Key {
        match self {
            Self::Key => record.key().into(),
            Self::Term(id) => record.position(id).unwrap_or_default(),
            Self::Expiry => Key::concat(&expiry_bytes(record), record.key()),
        }
    }

    /// Like [`Order::position`], without an allocation of its own.
    pub(super) fn append_position(self, bytes: &mut Vec<u8>, record: &Record) {
        match self {
            Self::Key => {}
            Self::Term(id) => bytes.extend_from_slice(record.term(id).unwrap_or_default()),
            Self::Expiry => bytes.extend_from_slice(&expiry_bytes(record)),
        }
        bytes.extend_from_slice(record.key());
    }

    /// Compares the position of `record` with `position`.
    #[inline]
    fn compare(self, record: &Record, position: &[u8]) -> Ordering {
        let with_prefix = |prefix: &[u8]| {
            (prefix, record.key()).cmp(&position.split_at(prefix.len().min(position.len())))
        };
        match self {
            Self::Key => record.key().cmp(position),
            Self::Term(id) => with_prefix(record.term(id).unwrap_or_default()),
            Self::Expiry => with_prefix(&expiry_bytes(record)),
        }
    }
}

fn expiry_bytes(record: &Record) -> [u8; 8] {
    record.expiry().map_or(0, NonZeroU64::get).to_be_bytes()
}

#[derive(Clone)]
enum Node {
    Leaf(Vec<Record>, Order),
    Branch(Vec<(Key, KeyIndex)>),
}

impl Node {
    /// Converts a node that is not empty into an entry of its parent. `previous` is the node on its
    /// left, if there is one.
    fn into_child(self, previous: Option<&Self>) -> (Key, KeyIndex) {
        let first = self.sort_key(0);
        let key = match previous {
            Some(leaf @ Self::Leaf(all, _)) => separator(&leaf.sort_key(all.len() - 1), first),
            _ => first,
        };
        (key, KeyIndex::new(self))
    }

    /// Returns the key, position or separator by which the entry at `index` is ordered.
    fn sort_key(&self, index: usize) -> Key {
        match self {
            Self::Leaf(all, order) => order.position(&all[index]),
            Self::Branch(all) => all[index].0.clone(),
        }
    }

    /// Returns whether `revision` is that of a record, or the highest of a child.
    fn has_revision(&self, revision: u64) -> bool {
        match self {
            Self::Leaf(all, _) => all.iter().any(|it| it.revision == revision),
            Self::Branch(all) => all.iter().any(|it| it.1.revision_max == revision),
        }
    }

    fn revision_max(&self) -> u64 {
        match self {
            Self::Leaf(all, _) => all.iter().fold(0, |max, it| it.revision.max(max)),
            Self::Branch(all) => all.iter().fold(0, |max, it| it.1.revision_max.max(max)),
        }
    }
}

/// Returns the shortest key that is above `last` and not above `first`, the keys on either side of the
/// boundary between two leaves (Bayer and Unterauer, *Prefix B-Trees*, 1977).
fn separator(last: &[u8], first: Key) -> Key {
    let difference = first.iter().enumerate().position(|(at, byte)| last.get(at) != Some(byte));
    difference.map(|at| first[..=at].into()).unwrap_or(first)
}

/// Like [`slice::binary_search_by`], as a jump search (Shneiderman, 1978). The binary search has no
/// branches, so it waits for one cache miss after another. Here the CPU overlaps them, which halves
/// the time of a lookup among long keys.
fn jump_search<T>(entries: &[T], compare: impl Fn(&T) -> Ordering) -> Result<usize, usize> {
    const JUMP: usize = if cfg!(test) { 2 } else { 4 };
    let mut index = 0;
    while index + JUMP <= entries.len() && compare(&entries[index + JUMP - 1]).is_lt() {
        index += JUMP;
    }
    while index < entries.len() {
        match compare(&entries[index]) {
            Ordering::Less => index += 1,
            Ordering::Equal => return Ok(index),
            Ordering::Greater => break,
        }
    }
    Err(index)
}

fn search(entries: &[Record], order: Order, position: &[u8]) -> Result<usize, usize> {
    // A prefetch: the keys are in the records, whose cache misses overlap in this loop. It would miss
    // most terms, which are further in.
    if matches!(order, Order::Key) {
        black_box(entries.iter().fold(0, |bits, record| bits | record.revision));
    }
    entries.binary_search_by(|record| order.compare(record, position))
}

/// Like [`search`], but first looks for the allocation of `known`. That reads no record, and so saves a
/// cache miss for each entry of the leaf.
fn locate(
    entries: &[Record],
    order: Order,
    position: &[u8],
    known: Option<&Record>,
) -> Result<usize, usize> {
    let found = known.and_then(|known| entries.iter().position(|entry| entry.is_same(known)));
    found.map_or_else(|| search(entries, order, position), Ok)
}

fn child_index(children: &[(Key, KeyIndex)], key: &[u8]) -> usize {
    match jump_search(&children[1..], |(separator, _)| (**separator).cmp(key)) {
        Ok(index) => index + 1,
        Err(index) => index,
    }
}

/// Rounds the capacity up to an even number. That halves the reallocations, and a leaf stays in the
/// same size class.
fn insert_even<T>(entries: &mut Vec<T>, index: usize, entry: T) {
    let capacity = (entries.len() + 1).next_multiple_of(2);
    entries.reserve_exact(capacity - entries.len());
    entries.insert(index, entry);
}

/// The reverse of [`insert_even`].
fn remove_even<T>(entries: &mut Vec<T>, index: usize) -> T {
    let removed = entries.remove(index);
    entries.shrink_to(entries.len().next_multiple_of(2));
    removed
}

/// Splits the child at `index` if it is too wide.
fn split_child(children: &mut Vec<(Key, KeyIndex)>, index: usize) {
    fn halve<T>(left: &mut Vec<T>) -> Vec<T> {
        let right = left.split_off(left.len() / 2);
        left.shrink_to_fit();
        right
    }
    let left = &mut children[index].1;
    if left.is_too_wide() {
        let right = match Arc::make_mut(&mut left.node) {
            Node::Leaf(entries, order) => Node::Leaf(halve(entries), *order),
            Node::Branch(entries) => Node::Branch(halve(entries)),
        };
        let right = right.into_child(Some(&left.node));
        left.len -= right.1.len;
        left.forget_revision(right.1.revision_max);
        insert_even(children, index + 1, right);
    }
}

impl KeyIndex {
    pub(super) fn empty(order: Order) -> Self {
        Self::new(Node::Leaf(Vec::new(), order))
    }

    fn new(node: Node) -> Self {
        let (len, created_max) = match &node {
            Node::Leaf(all, _) => (all.len(), all.iter().map(Record::created_revision).max()),
            Node::Branch(all) => {
                (all.iter().map(|it| it.1.len).sum(), all.iter().map(|it| it.1.created_max).max())
            }
        };
        let revision_max = node.revision_max();
        Self { node: Arc::new(node), len, created_max: created_max.unwrap_or(0), revision_max }
    }

    /// Updates `revision_max` after a record with `revision` has left this subtree.
    fn forget_revision(&mut self, revision: u64) {
        // The keys of a bulk write share their revision, so this search usually ends at once.
        if revision == self.revision_max && !self.node.has_revision(revision) {
            self.revision_max = self.node.revision_max();
        }
    }

    fn is_too_wide(&self) -> bool {
        match &*self.node {
            Node::Leaf(entries, _) => entries.len() > *LEAF_WIDTH.end(),
            Node::Branch(children) => children.len() > *BRANCH_WIDTH.end(),
        }
    }

    fn is_too_narrow(&self) -> bool {
        match &*self.node {
            Node::Leaf(entries, _) => entries.len() < *LEAF_WIDTH.start(),
            Node::Branch(children) => children.len() < *BRANCH_WIDTH.start(),
        }
    }

    /// Returns the number of keys, including internal ones.
    pub fn len(&self) -> usize {
        self.len
    }

    /// Returns whether there is no key.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Returns the record of `key`.
    pub fn get(&self, key: &[u8]) -> Option<&Record> {
        match &*self.node {
            Node::Leaf(all, order) => search(all, *order, key).ok().map(|index| &all[index]),
            Node::Branch(children) => children[child_index(children, key)].1.get(key),
        }
    }

    /// Inserts `record` under its key, and returns the previous one.
    pub fn insert(&mut self, record: &Record) -> Option<Record> {
        self.upsert(record.key(), None, |_| record.clone()).1
    }

    /// Inserts `records`. An empty index takes them in linear time if they are in ascending order.
    pub fn extend(&mut self, records: Vec<Record>) {
        if self.is_empty() && records.is_sorted_by(|a, b| a.key() < b.key()) {
            *self = Self::from_sorted(records.into_iter(), Order::Key);
        } else {
            records.iter().for_each(|record| drop(self.insert(record)));
        }
    }

    /// Builds a tree in linear time from `entries` that ascend in `order`.
    pub(super) fn from_sorted(
        entries: impl ExactSizeIterator<Item = Record>,
        order: Order,
    ) -> Self {
        fn pack<T>(
            mut rest: impl ExactSizeIterator<Item = T>,
            width_max: usize,
            node: impl Fn(Vec<T>) -> Node,
        ) -> Vec<(Key, KeyIndex)> {
            let count = rest.len().div_ceil(width_max);
            let mut children = Vec::<(Key, KeyIndex)>::with_capacity(count);
            for nodes_left in (1..=count).rev() {
                let width = rest.len() / nodes_left;
                let node = node(rest.by_ref().take(width).collect());
                let previous = children.last().map(|(_, child)| &*child.node);
                children.push(node.into_child(previous));
            }
            children
        }
        let mut level = pack(entries, *LEAF_WIDTH.end(), |entries| Node::Leaf(entries, order));
        while level.len() > 1 {
            level = pack(level.into_iter(), *BRANCH_WIDTH.end(), Node::Branch);
        }
        level.pop().map_or_else(|| Self::empty(order), |(_, root)| root)
    }

    /// Sets the entry at `position` to what `new` makes of its record. The new record must have that
    /// position. Returns the new and the previous record. It is faster if the previous one is `known`.
    pub(crate) fn upsert(
        &mut self,
        position: &[u8],
        known: Option<&Record>,
        new: impl FnOnce(Option<&Record>) -> Record,
    ) -> (Record, Option<Record>) {
        let records = self.upsert_below(position, known, new);
        if self.is_too_wide() {
            let mut children = vec![(Key::default(), std::mem::take(self))];
            split_child(&mut children, 0);
            *self = Self::new(Node::Branch(children));
        }
        records
    }

    fn upsert_below(
        &mut self,
        position: &[u8],
        known: Option<&Record>,
        new: impl FnOnce(Option<&Record>) -> Record,
    ) -> (Record, Option<Record>) {
        let (record, old) = match Arc::make_mut(&mut self.node) {
            Node::Leaf(entries, order) => match locate(entries, *order, position, known) {
                Ok(index) => {
                    let record = new(Some(&entries[index]));
                    self.created_max = self.created_max.max(record.created_revision());
                    (record.clone(), Some(std::mem::replace(&mut entries[index], record)))
                }
                Err(index) => {
                    let record = new(None);
                    self.created_max = self.created_max.max(record.created_revision());
                    insert_even(entries, index, record.clone());
                    (record, None)
                }
            },
            Node::Branch(children) => {
                let index = child_index(children, position);
                let records = children[index].1.upsert_below(position, known, new);
                self.created_max = self.created_max.max(children[index].1.created_max);
                split_child(children, index);
                records
            }
        };
        self.len += usize::from(old.is_none());
        if record.revision >= self.revision_max {
            self.revision_max = record.revision;
        } else if let Some(old) = &old {
            self.forget_revision(old.revision);
        }
        (record, old)
    }

    /// Removes `key`, and returns its record. It is faster if that record is `known`.
    pub fn remove(&mut self, key: &[u8], known: Option<&Record>) -> Option<Record> {
        let removed = self.remove_below(key, known);
        if let Node::Branch(children) = &*self.node
            && let [(_, only)] = &children[..]
        {
            *self = only.clone();
        }
        removed
    }

    fn remove_below(&mut self, key: &[u8], known: Option<&Record>) -> Option<Record> {
        let removed = match Arc::make_mut(&mut self.node) {
            Node::Leaf(entries, order) => {
                let index = locate(entries, *order, key, known).ok()?;
                remove_even(entries, index)
            }
            Node::Branch(children) => {
                let index = child_index(children, key);
                let removed = children[index].1.remove_below(key, known)?;
                if children[index].1.is_too_narrow() {
                    let left = index.saturating_sub(1);
                    let (_, right) = remove_even(children, left + 1);
                    children[left].1.append(right);
                    split_child(children, left);
                }
                removed
            }
        };
        self.len -= 1;
        self.forget_revision(removed.revision);
        Some(removed)
    }

    /// Takes over the entries of its `right` neighbour. Moving them reads no record.
    fn append(&mut self, right: Self) {
        fn join<T>(left: &mut Vec<T>, right: Vec<T>) {
            left.reserve_exact(right.len());
            left.extend(right);
        }
        self.len += right.len;
        self.created_max = self.created_max.max(right.created_max);
        self.revision_max = self.revision_max.max(right.revision_max);
        match (Arc::make_mut(&mut self.node), Arc::unwrap_or_clone(right.node)) {
            (Node::Leaf(left, _), Node::Leaf(right, _)) => join(left, right),
            (Node::Branch(left), Node::Branch(right)) => join(left, right),
            _ => unreachable!("all leaves have the same depth"),
        }
    }

    /// Drops the leaves that precede that of `key`. The tree may only be read afterwards.
    pub fn release_before(&mut self, key: &[u8]) {
        if matches!(*self.node, Node::Branch(_))
            && let Node::Branch(children) = Arc::make_mut(&mut self.node)
        {
            children.drain(..child_index(children, key));
            children[0].1.release_before(key);
            self.len = children.iter().map(|(_, child)| child.len).sum();
        }
    }

    /// Returns all records.
    pub fn iter(&self) -> KeyIter<'_> {
        KeyIter { index: self, front: [].iter(), ranks: 0..self.len, back: [].iter() }
    }

    pub fn range(&self, range: &KeyRange) -> KeyIter<'_> {
        KeyIter { ranks: self.ranks(range), ..self.iter() }
    }

    /// Counts the keys in `range` that were created at or before `revision`. It visits only the
    /// subtrees that have received a key since.
    pub fn count_created(&self, range: &KeyRange, revision: u64) -> usize {
        self.count_ranks(self.ranks(range), revision)
    }

    fn count_ranks(&self, Range { mut start, mut end }: Range<usize>, revision: u64) -> usize {
        match &*self.node {
            _ if start == end || self.created_max <= revision => end - start,
            Node::Leaf(entries, _) => {
                entries[start..end].iter().filter(|it| it.created_revision() <= revision).count()
            }
            Node::Branch(children) => children.iter().fold(0, |count, (_, child)| {
                let ranks = start.min(child.len)..end.min(child.len);
                (start, end) = (start - ranks.start, end - ranks.end);
                count + child.count_ranks(ranks, revision)
            }),
        }
    }

    /// Returns whether a record in `range` has a revision above `revision`.
    pub(crate) fn has_newer(&self, range: &KeyRange, revision: u64) -> bool {
        if range.is_single() {
            return self.get(&range.start).is_some_and(|record| record.revision > revision);
        }
        !range.is_empty() && self.has_newer_rank(self.ranks(range), revision)
    }

    fn has_newer_rank(&self, Range { mut start, mut end }: Range<usize>, revision: u64) -> bool {
        match &*self.node {
            _ if start == end || self.revision_max <= revision => false,
            Node::Leaf(entries, _) => entries[start..end].iter().any(|it| it.revision > revision),
            Node::Branch(children) => children.iter().any(|(_, child)| {
                let ranks = start.min(child.len)..end.min(child.len);
                (start, end) = (start - ranks.start, end - ranks.end);
                child.has_newer_rank(ranks, revision)
            }),
        }
    }

    /// Returns the key at `position` among those in two ranges, in logarithmic time.
    pub(crate) fn key_at(&self, [low, high]: &[KeyRange; 2], position: u64) -> Option<&[u8]> {
        let mut ranks = self.ranks(low).chain(self.ranks(high));
        let (leaf, index) = self.leaf_at(ranks.nth(usize::try_from(position).ok()?)?);
        Some(leaf[index].key())
    }

    /// Returns whether searches find `position` at `rank`, and notice its `revision`.
    pub(super) fn is_consistent_at(&self, position: &[u8], rank: usize, revision: u64) -> bool {
        self.rank(position) == rank
            && revision.checked_sub(1).is_none_or(|it| self.has_newer_rank(rank..rank + 1, it))
    }

    fn ranks(&self, range: &KeyRange) -> Range<usize> {
        let start = self.rank(&range.start);
        start..range.end.as_ref().map_or(self.len, |end| self.rank(end).max(start))
    }

    /// Returns the number of keys below `key`.
    fn rank(&self, key: &[u8]) -> usize {
        match &*self.node {
            Node::Leaf(entries, order) => {
                search(entries, *order, key).unwrap_or_else(|index| index)
            }
            Node::Branch(children) => {
                let (before, rest) = children.split_at(child_index(children, key));
                before.iter().map(|it| it.1.len).sum::<usize>() + rest[0].1.rank(key)
            }
        }
    }

    /// Returns the leaf with the key of this `rank`, and the key's index in it.
    fn leaf_at(&self, mut rank: usize) -> (&[Record], usize) {
        match &*self.node {
            Node::Leaf(entries, _) => (entries, rank),
            Node::Branch(children) => {
                let mut index = 0;
                while let Some(rest) = rank.checked_sub(children[index].1.len) {
                    (rank, index) = (rest, index + 1);
                }
                children[index].1.leaf_at(rank)
            }
        }
    }
}

/// The allocations that a node had before it was moved. They refer to no record or child.
pub(super) struct OldNode {
    _node: Arc<Node>,
    _separators: Vec<Key>,
}

/// The nodes as allocations, for [`crate::state::defragmentation`].
impl KeyIndex {
    /// Passes `visit` every subtree and its depth, given that of this one.
    pub(super) fn visit_nodes<'a>(&'a self, depth: usize, visit: &mut impl FnMut(&'a Self, usize)) {
        visit(self, depth);
        if let Node::Branch(children) = &*self.node {
            children.iter().for_each(|(_, child)| child.visit_nodes(depth + 1, visit));
        }
    }

    /// Passes `visit` the address and the size of each allocation of the root.
    pub(super) fn visit_allocations(&self, visit: &mut impl FnMut(usize, u64)) {
        visit(self.node.heap_ptr().addr(), allocation_bytes(size_of::<(usize, Node)>()));
        match &*self.node {
            Node::Leaf(all, _) if all.is_empty() => {}
            Node::Leaf(all, _) => visit(all.as_ptr().addr(), allocation_bytes(size_of_val(&**all))),
            Node::Branch(all) => {
                visit(all.as_ptr().addr(), allocation_bytes(size_of_val(&**all)));
                for (key, _) in all.iter().filter(|(key, _)| name_bytes(key.len()) > 0) {
                    visit(key.as_ptr().addr(), name_bytes(key.len()));
                }
            }
        }
    }

    /// Returns the tree's order and its first position, unless it is empty.
    pub(super) fn first_position(&self) -> Option<(Order, Key)> {
        match &*self.node {
            Node::Leaf(all, order) => Some((*order, order.position(all.first()?))),
            Node::Branch(children) => children[0].1.first_position(),
        }
    }

    /// Returns the subtree at `depth` on the path to `position`, or else the leaf. The caller must not
    /// change its entries.
    pub(super) fn node_mut(&mut self, position: &[u8], depth: usize) -> &mut Self {
        if depth == 0 || matches!(*self.node, Node::Leaf(..)) {
            return self;
        }
        let Node::Branch(children) = Arc::make_mut(&mut self.node) else {
            unreachable!("the node is no leaf");
        };
        let index = child_index(children, position);
        children[index].1.node_mut(position, depth - 1)
    }

    /// Moves the root and its separators to new allocations.
    #[expect(clippy::drain_collect, reason = "the entries must leave their allocation")]
    pub(super) fn reallocate_root(&mut self) -> OldNode {
        let mut separators = Vec::new();
        let node = match Arc::make_mut(&mut self.node) {
            Node::Leaf(all, order) => Node::Leaf(all.drain(..).collect(), *order),
            Node::Branch(all) => {
                for (key, _) in all.iter_mut() {
                    let copy = Key::from(&**key);
                    separators.push(std::mem::replace(key, copy));
                }
                Node::Branch(all.drain(..).collect())
            }
        };
        OldNode {
            _node: std::mem::replace(&mut self.node, Arc::new(node)),
            _separators: separators,
        }
    }
}

impl Default for KeyIndex {
    fn default() -> Self {
        Self::empty(Order::Key)
    }
}

impl PartialEq for KeyIndex {
    fn eq(&self, other: &Self) -> bool {
        self.iter().eq(other.iter())
    }
}

impl fmt::Debug for KeyIndex {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.iter()).finish()
    }
}

/// An iterator over a range of a [`KeyIndex`].
pub struct KeyIter<'a> {
    index: &'a KeyIndex,
    front: slice::Iter<'a, Record>,
    /// The keys between `front` and `back`.
    ranks: Range<usize>,
    back: slice::Iter<'a, Record>,
}

impl<'a> Iterator for KeyIter<'a> {
    type Item = &'a Record;

    #[inline]
    fn next(&mut self) -> Option<Self::Item> {
        if self.front.len() == 0 && !self.ranks.is_empty() {
            let (leaf, first) = self.index.leaf_at(self.ranks.start);
            self.front = leaf[first..leaf.len().min(first + self.ranks.len())].iter();
            self.ranks.start += self.front.len();
        }
        self.front.next().or_else(|| self.back.next())
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        let len = self.front.len() + self.ranks.len() + self.back.len();
        (len, Some(len))
    }

    /// Takes logarithmic time, and so does `skip`.
    fn nth(&mut self, n: usize) -> Option<Self::Item> {
        let jump = n.saturating_sub(self.front.len()).min(self.ranks.len());
        self.ranks.start += jump;
        std::iter::from_fn(|| self.next()).nth(n - jump)
    }
}

impl ExactSizeIterator for KeyIter<'_> {}

impl DoubleEndedIterator for KeyIter<'_> {
    fn next_back(&mut self) -> Option<Self::Item> {
        if self.back.len() == 0 && !self.ranks.is_empty() {
            let (leaf, last) = self.index.leaf_at(self.ranks.end - 1);
            self.back = leaf[(last + 1).saturating_sub(self.ranks.len())..=last].iter();
            self.ranks.end -= self.back.len();
        }
        self.back.next_back().or_else(|| self.front.next_back())
    }

    fn nth_back(&mut self, n: usize) -> Option<Self::Item> {
        let jump = n.saturating_sub(self.back.len()).min(self.ranks.len());
        self.ranks.end -= jump;
        std::iter::from_fn(|| self.next_back()).nth(n - jump)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;
    use crate::command::key::INLINE_BYTES_MAX;
    use crate::state::record::{Metadata, ValueV1};

    pub(super) fn assert_exact_revisions(index: &KeyIndex) {
        assert_eq!(index.revision_max, index.node.revision_max());
        if let Node::Branch(children) = &*index.node {
            children.iter().for_each(|(_, child)| assert_exact_revisions(child));
        }
    }

    #[test]
    fn separator_is_the_shortest_prefix() {
        let after = |bytes: usize, rest: &str| "x".repeat(bytes) + rest;
        for (last, first, expected) in [
            (after(0, "apple"), after(0, "banana"), after(0, "b")),
            (after(0, "ab"), after(0, "abcd"), after(0, "abc")),
            (after(0, "ab"), after(0, "ab\0"), after(0, "ab\0")),
            (after(0, "abz"), after(0, "ac"), after(0, "ac")),
            (after(21, "ab"), after(21, "cd"), after(21, "c")),
            (after(22, "ab"), after(22, "cd"), after(22, "c")),
        ] {
            assert_eq!(separator(last.as_bytes(), first.into()), *expected, "after {last:?}");
        }
    }

    #[test]
    fn index_and_its_clones_match_a_sorted_map() {
        let mut rng = StdRng::seed_from_u64(crate::testing::seed::seed());
        // The separators of the long keys are on either side of the inline limit.
        let random_key = |rng: &mut StdRng| {
            let prefix = "k".repeat(if rng.random() { INLINE_BYTES_MAX - 2 } else { 0 });
            Key::from(format!("{prefix}{}", rng.random_range(0..450)))
        };
        let (mut index, mut model, mut views) = (KeyIndex::default(), BTreeMap::new(), Vec::new());
        for step in 0..24_000_u64 {
            let key = random_key(&mut rng);
            // The record is known, is known in an allocation that the tree lacks, or is unknown.
            let known = model.get(&key).filter(|_| step % 3 > 0);
            let known =
                known.map(|it: &Record| if step % 3 == 1 { it.clone() } else { it.reallocated() });
            // The tree grows, churns and vanishes.
            if rng.random_bool([0.9, 0.5, 0.0, 0.0][(step / 3000 % 4) as usize]) {
                // An import can lower the revision of a key.
                let revision = if rng.random_ratio(1, 4) { step / 2 } else { step };
                let metadata = Metadata::new("".into(), revision, revision, 1, None);
                let record = Record::new(&key, &metadata, ValueV1::Inline(b""));
                let (_, old) = index.upsert(&key, known.as_ref(), |_| record.clone());
                assert_eq!(old, model.insert(key, record));
            } else {
                assert_eq!(index.remove(&key, known.as_ref()), model.remove(&key));
            }
            if step % 1700 == 0 {
                index = KeyIndex::default();
                index.extend(model.values().cloned().collect());
            }
            if step % 50 == 0 {
                views.push((index.clone(), model.clone(), rng.random_range(step / 2..=step)));
            }
        }
        for (index, model, revision) in views {
            assert!(index.len() == model.len() && index.iter().eq(model.values()));
            let range = KeyRange { start: random_key(&mut rng), end: Some(random_key(&mut rng)) };
            assert_eq!(index.get(&range.start), model.get(&range.start));
            let mut found = index.range(&range);
            let mut expected = model.range(range.bounds()).map(|(_, record)| record);
            let old = expected.clone().filter(|record| record.created_revision() <= revision);
            assert_eq!(index.count_created(&range, revision), old.count());
            assert_exact_revisions(&index);
            if let Some(newest @ 1..) = expected.clone().map(|record| record.revision).max() {
                assert!(index.has_newer(&range, newest - 1) && !index.has_newer(&range, newest));
            }
            for _ in 0..=model.len() {
                let skipped = if rng.random_ratio(1, 8) { rng.random_range(0..30) } else { 0 };
                if rng.random() {
                    assert_eq!(found.nth(skipped), expected.nth(skipped));
                } else {
                    assert_eq!(found.nth_back(skipped), expected.nth_back(skipped));
                }
            }
        }
    }
}
