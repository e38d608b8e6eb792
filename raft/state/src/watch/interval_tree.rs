//! A map from ranges to values that finds the ranges containing a point.
//!
//! It is a treap (Seidel and Aragon, 1996) in which each node also has the greatest end of its
//! subtree (Cormen et al., *Introduction to Algorithms*, "Interval trees"). Every operation takes
//! logarithmic time, and a search takes that for each range that it finds.

use std::cmp::Ordering;
use std::ops::Range;

use xxhash_rust::xxh3::xxh3_64;

pub(super) struct IntervalTree<P, V> {
    root: Subtree<P, V>,
    /// The source of priorities, which keeps the simulation deterministic.
    insertions: u64,
}

type Subtree<P, V> = Option<Box<Node<P, V>>>;

struct Node<P, V> {
    range: Range<P>,
    value: V,
    /// No descendant has a greater one.
    priority: u64,
    end_max: P,
    left: Subtree<P, V>,
    right: Subtree<P, V>,
}

impl<P, V> Default for IntervalTree<P, V> {
    fn default() -> Self {
        Self { root: None, insertions: 0 }
    }
}

impl<P: Ord + Clone, V> IntervalTree<P, V> {
    pub(super) fn get_mut(&mut self, range: &Range<P>) -> Option<&mut V> {
        let mut node = self.root.as_mut()?;
        loop {
            node = match compare(range, &node.range) {
                Ordering::Less => node.left.as_mut()?,
                Ordering::Equal => return Some(&mut node.value),
                Ordering::Greater => node.right.as_mut()?,
            };
        }
    }

    /// Adds a range that is not in the tree.
    pub(super) fn insert(&mut self, range: Range<P>, value: V) {
        self.insertions += 1;
        let priority = xxh3_64(&self.insertions.to_le_bytes());
        let (left, right) = split(self.root.take(), &range);
        let end_max = range.end.clone();
        let node = Node { range, value, priority, end_max, left: None, right: None };
        self.root = merge(merge(left, Some(Box::new(node))), right);
    }

    pub(super) fn remove(&mut self, range: &Range<P>) {
        let (left, right) = split(self.root.take(), range);
        self.root = merge(left, right);
    }

    /// Removes the ranges that contain `point`, and appends their values to `values`.
    pub(super) fn take_containing(&mut self, point: &P, values: &mut Vec<V>) {
        take_containing(&mut self.root, point, values);
    }
}

fn compare<P: Ord>(a: &Range<P>, b: &Range<P>) -> Ordering {
    (&a.start, &a.end).cmp(&(&b.start, &b.end))
}

fn take_containing<P: Ord + Clone, V>(tree: &mut Subtree<P, V>, point: &P, values: &mut Vec<V>) {
    let Some(node) = tree.as_mut().filter(|node| *point < node.end_max) else { return };
    let values_before = values.len();
    take_containing(&mut node.left, point, values);
    if node.range.start <= *point {
        take_containing(&mut node.right, point, values);
    }
    if let Some(node) = tree.take_if(|node| node.range.contains(point)) {
        values.push(node.value);
        *tree = merge(node.left, node.right);
    } else if values.len() > values_before {
        *tree = tree.take().and_then(with_end_max);
    }
}

/// Returns the nodes before `range` and those after it. Drops the node of `range` itself.
fn split<P: Ord + Clone, V>(
    tree: Subtree<P, V>,
    range: &Range<P>,
) -> (Subtree<P, V>, Subtree<P, V>) {
    let Some(mut node) = tree else { return (None, None) };
    match compare(range, &node.range) {
        Ordering::Less => {
            let (before, after) = split(node.left, range);
            node.left = after;
            (before, with_end_max(node))
        }
        Ordering::Equal => (node.left, node.right),
        Ordering::Greater => {
            let (before, after) = split(node.right, range);
            node.right = before;
            (with_end_max(node), after)
        }
    }
}

/// Joins two trees. All nodes of `left` must precede those of `right`.
fn merge<P: Ord + Clone, V>(left: Subtree<P, V>, right: Subtree<P, V>) -> Subtree<P, V> {
    match (left, right) {
        (None, tree) | (tree, None) => tree,
        (Some(mut left), Some(right)) if left.priority > right.priority => {
            left.right = merge(left.right, Some(right));
            with_end_max(left)
        }
        (left, Some(mut right)) => {
            right.left = merge(left, right.left);
            with_end_max(right)
        }
    }
}

/// Completes a node whose children have changed.
fn with_end_max<P: Ord + Clone, V>(mut node: Box<Node<P, V>>) -> Subtree<P, V> {
    let children = node.left.iter().chain(&node.right).map(|child| &child.end_max);
    node.end_max = children.fold(&node.range.end, Ord::max).clone();
    Some(node)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;
    use crate::testing::seed::seed;

    #[test]
    fn a_search_takes_the_ranges_that_a_scan_finds() {
        let mut rng = StdRng::seed_from_u64(seed());
        let mut tree = IntervalTree::default();
        let mut model = BTreeSet::new();
        for _ in 0..5000 {
            let start = rng.random_range(0..40);
            let end = start + rng.random_range(0..8);
            assert_eq!(tree.get_mut(&(start..end)).is_some(), model.contains(&(start, end)));
            if model.insert((start, end)) {
                tree.insert(start..end, (start, end));
            } else {
                model.remove(&(start, end));
                tree.remove(&(start..end));
            }
            if rng.random_bool(0.1) {
                let point = rng.random_range(0..50);
                let mut found = Vec::new();
                tree.take_containing(&point, &mut found);
                found.sort_unstable();
                let expected = model.extract_if(.., |(start, end)| (start..end).contains(&&point));
                assert_eq!(found, Vec::from_iter(expected));
            }
        }
    }

    #[test]
    fn ascending_insertions_leave_the_tree_balanced() {
        fn height(tree: &Subtree<u32, ()>) -> usize {
            tree.as_ref().map_or(0, |node| 1 + height(&node.left).max(height(&node.right)))
        }
        let mut tree = IntervalTree::default();
        (0..10_000).for_each(|start| tree.insert(start..start + 1, ()));
        assert!(height(&tree.root) < 50, "{}", height(&tree.root));
    }
}
