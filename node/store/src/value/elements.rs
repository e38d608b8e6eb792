//! Finds the elements of an array in an earlier version of it. Pairing them by index alone would
//! give the unknown fields of a removed element to its successor.

use std::collections::{BTreeSet, HashMap, HashSet};

use super::tree::Tree;

/// Returns the index in `stored` of each element of `known`. They differ if the type is a set.
///
/// Also returns the elements that decoding has dropped, as a set does with a second unknown variant.
pub(super) fn before_decoding(
    stored: &[Tree<'_>],
    known: &[Tree<'_>],
) -> (Vec<Option<usize>>, Vec<usize>) {
    let common = &field_paths(stored) & &field_paths(known);
    let mut pairs = Pairs::new(stored, known);
    pairs.add_by_key(|element| Some(element.partial_digest(0, &mut |it| common.contains(&it))));
    pairs.add_by_key(id);
    pairs.add_in_place(|_, _| true);
    let paired: HashSet<_> = pairs.origins.iter().flatten().copied().collect();
    if known.len() - paired.len() > 1 {
        return (pairs.origins, Vec::new());
    }
    let mut rest = (0..stored.len()).filter(|index| !paired.contains(index));
    let origins = pairs.origins.iter().map(|origin| origin.or_else(|| rest.next())).collect();
    (origins, rest.collect())
}

fn id(element: &Tree<'_>) -> Option<u64> {
    element.fields.get("id").map(Tree::digest)
}

/// Returns the index in `known` of each element of `new`.
pub(super) fn before_editing(known: &[Tree<'_>], new: &[Tree<'_>]) -> Vec<Option<usize>> {
    let mut pairs = Pairs::new(known, new);
    pairs.add_by_key(|element| Some(element.digest()));
    pairs.add_by_key(id);
    pairs.add_in_place(|old, new| {
        let unchanged = old.fields.iter().filter(|&(name, field)| {
            new.fields.get(name).is_some_and(|it| it.digest() == field.digest())
        });
        id(old).is_none()
            && first_value(old) == first_value(new)
            && unchanged.count() >= old.fields.len() / 2
    });
    pairs.origins
}

/// Returns the digest of the first value in an object, which usually identifies it.
fn first_value(element: &Tree<'_>) -> Option<u64> {
    let first = element.fields.values().min_by_key(|field| field.text.as_ptr())?;
    first_value(first).or(Some(first.digest()))
}

/// Returns the elements of `known` that may have been either edited or replaced, each with an element
/// that it may have become. `origins` is the result of [`before_editing`].
pub(super) fn ambiguous(known: &[Tree<'_>], origins: &[Option<usize>]) -> Vec<(usize, usize)> {
    let Some(added) = origins.iter().position(Option::is_none) else { return Vec::new() };
    let paired: HashSet<_> = origins.iter().flatten().collect();
    let is_lost =
        |index: &usize| !paired.contains(index) && !known[*index].fields.contains_key("id");
    (0..known.len()).filter(is_lost).map(|index| (index, added)).collect()
}

fn field_paths(elements: &[Tree<'_>]) -> HashSet<u64> {
    let mut paths = HashSet::new();
    for element in elements {
        element.partial_digest(0, &mut |path| {
            paths.insert(path);
            true
        });
    }
    paths
}

struct Pairs<'a> {
    old: &'a [Tree<'a>],
    new: &'a [Tree<'a>],
    /// The index in `old` of each element of `new`. No index occurs twice.
    origins: Vec<Option<usize>>,
}

impl<'a> Pairs<'a> {
    fn new(old: &'a [Tree<'a>], new: &'a [Tree<'a>]) -> Self {
        Self { old, new, origins: vec![None; new.len()] }
    }

    /// Pairs the remaining elements that have the same key.
    fn add_by_key(&mut self, key: impl Fn(&Tree<'_>) -> Option<u64>) {
        // If one of several equal elements was edited, the others must not take its place.
        if self.old.len() == self.new.len() {
            self.add_in_place(|old, new| key(old).is_some_and(|it| Some(it) == key(new)));
        }
        let paired: HashSet<_> = self.origins.iter().flatten().copied().collect();
        let mut unpaired = HashMap::<_, BTreeSet<_>>::new();
        for index in (0..self.old.len()).filter(|index| !paired.contains(index)) {
            if let Some(key) = key(&self.old[index]) {
                unpaired.entry(key).or_default().insert(index);
            }
        }
        for (origin, element) in self.origins.iter_mut().zip(self.new) {
            *origin = origin.or_else(|| unpaired.get_mut(&key(element)?)?.pop_first());
        }
    }

    /// Pairs the remaining elements that have the same index, unless any was moved or removed.
    fn add_in_place(&mut self, is_pair: impl Fn(&Tree<'_>, &Tree<'_>) -> bool) {
        let has_moved = |index: usize| self.origins[index].is_some_and(|origin| origin != index);
        if self.new.len() < self.old.len() || (0..self.new.len()).any(has_moved) {
            return;
        }
        for (index, (old, new)) in self.old.iter().zip(self.new).enumerate() {
            if self.origins[index].is_none() && is_pair(old, new) {
                self.origins[index] = Some(index);
            }
        }
    }
}
