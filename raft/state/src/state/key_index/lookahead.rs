//! Loads the paths of several lookups into the CPU's caches together.
//!
//! A lookup in a large tree waits for about a dozen cache misses, one after the other. The misses of
//! different lookups are independent, so the CPU overlaps them if a loop issues them without a branch
//! in between (group prefetching; Chen et al., *Improving Hash Join Performance through Prefetching*,
//! 2004). Nothing here has a result, so it cannot change that of a command.

use std::hint::black_box;

use super::{KeyIndex, Node, Order, child_index};
use crate::state::record::Record;

/// The number of rows whose lookups are loaded together. With more, the paths in a table with many
/// indexes would leave the cache before they are used.
pub(in crate::state) const LOOKAHEAD_ROWS: usize = 8;
const CACHE_LINE_BYTES: usize = 64;

/// The lookups that are about to happen.
#[derive(Default)]
pub(in crate::state) struct Lookahead<'a>(Vec<Lookup<'a>>);

struct Lookup<'a> {
    /// The subtree that it has reached.
    tree: &'a KeyIndex,
    position: Vec<u8>,
    /// Whether the entry will be found by its address, without reading the records of its leaf.
    is_known: bool,
}

/// A binary search of a leaf.
struct LeafSearch<'a> {
    entries: &'a [Record],
    order: Order,
    position: Vec<u8>,
}

impl<'a> Lookahead<'a> {
    /// Adds a search for the position of `key` with `term`, which is empty in the tree of the keys.
    pub(in crate::state) fn search(&mut self, tree: &'a KeyIndex, term: &[u8], key: &[u8]) {
        self.0.push(Lookup { tree, position: [term, key].concat(), is_known: false });
    }

    /// Adds the replacement or removal of the entry of a known record.
    pub(in crate::state) fn revisit(&mut self, tree: &'a KeyIndex, term: &[u8], key: &[u8]) {
        self.0.push(Lookup { tree, position: [term, key].concat(), is_known: true });
    }

    /// Descends all trees, one level at a time.
    pub(in crate::state) fn load(self) {
        let mut lookups = self.0;
        let mut searches = Vec::with_capacity(lookups.len());
        while !lookups.is_empty() {
            touch(&lookups, |lookup| match &*lookup.tree.node {
                Node::Leaf(entries, _) => entries.len(),
                Node::Branch(children) => children.len(),
            });
            touch(&lookups, |lookup| match &*lookup.tree.node {
                Node::Leaf(entries, _) => mix(entries, Record::heap_address),
                Node::Branch(children) => mix(children, |(_, child)| child.len),
            });
            touch(&lookups, |lookup| match &*lookup.tree.node {
                Node::Leaf(..) => 0,
                Node::Branch(children) => mix(children, |(separator, _)| ends(separator)),
            });
            lookups.retain_mut(|lookup| {
                let tree = lookup.tree;
                match &*tree.node {
                    Node::Branch(children) => {
                        lookup.tree = &children[child_index(children, &lookup.position)].1;
                        return true;
                    }
                    Node::Leaf(entries, _) if lookup.is_known || entries.is_empty() => {}
                    Node::Leaf(entries, order) => {
                        let position = std::mem::take(&mut lookup.position);
                        searches.push(LeafSearch { entries, order: *order, position });
                    }
                }
                false
            });
        }
        while !searches.is_empty() {
            touch(&searches, |search| search.middle().key().len());
            touch(&searches, |search| {
                let lines = search.middle().encoded_terms().rchunks(CACHE_LINE_BYTES);
                lines.fold(0, |bits, line| bits | ends(line))
            });
            searches.retain_mut(LeafSearch::halve);
        }
    }
}

impl LeafSearch<'_> {
    fn middle(&self) -> &Record {
        &self.entries[self.entries.len() / 2]
    }

    /// Returns whether any entries are left.
    fn halve(&mut self) -> bool {
        let is_after = self.order.compare(self.middle(), &self.position).is_lt();
        let (before, rest) = self.entries.split_at(self.entries.len() / 2);
        self.entries = if is_after { &rest[1..] } else { before };
        !self.entries.is_empty()
    }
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
