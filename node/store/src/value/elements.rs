//! Finds the elements of an array in an earlier version of it. Pairing them by index alone would
//! give the unknown fields of a removed element to its successor.

use std::collections::{BTreeSet, HashMap, HashSet};

use super::probe::{Probe, Sequence};
use super::tree::{Tree, hash};
use crate::Result;

/// Returns the index in `known` of each element of the stored `array`. A set reorders its elements,
/// and merges those that differ only in unknown parts.
pub(super) fn after_decoding(
    array: &Tree<'_>,
    known: &[Tree<'_>],
    path: u64,
    probe: &mut Probe<'_>,
) -> Result<Vec<Option<usize>>> {
    let stored = &array.elements;
    if stored.len() == known.len() {
        let sequence = probe.sequence(array, path)?;
        if sequence == Sequence::Tuple || known.len() == 1 {
            return Ok((0..known.len()).map(Some).collect());
        }
        let common = &field_paths(stored) & &field_paths(known);
        let key = |element: &Tree<'_>| {
            id(element).or_else(|| Some(element.partial_digest(0, &mut |it| common.contains(&it))))
        };
        let mut pairs = Pairs::new(known, stored);
        pairs.add_by_key(key);
        let is_certain = !pairs.origins.contains(&None)
            && known.iter().map(key).collect::<HashSet<_>>().len() == known.len();
        pairs.add_in_place(|_, _| true);
        if is_certain || (sequence == Sequence::List && !pairs.origins.contains(&None)) {
            return Ok(pairs.origins);
        }
    }
    // The JSON does not tell, so the type decodes each changed element alone.
    let mut read = |element: &Tree<'_>| probe.read_with(array, &format!("[{}]", element.text));
    let mut pairs = Pairs::new(known, stored);
    pairs.add_by_key(|element| Some(element.digest()));
    let paired: HashSet<_> = pairs.origins.iter().flatten().copied().collect();
    let (taken, free): (Vec<_>, Vec<_>) = (0..known.len()).partition(|it| paired.contains(it));
    let mut by_reading = HashMap::<_, Vec<_>>::new();
    for index in free.into_iter().rev() {
        by_reading.entry(read(&known[index])?).or_default().push(index);
    }
    let mut taken = taken.into_iter();
    for (origin, element) in pairs.origins.iter_mut().zip(stored).filter(|it| it.0.is_none()) {
        let reading = read(element)?;
        while !by_reading.contains_key(&reading)
            && let Some(index) = taken.next()
        {
            by_reading.entry(read(&known[index])?).or_insert(vec![index]);
        }
        let equal = by_reading.get_mut(&reading);
        *origin = equal.and_then(|it| if it.len() > 1 { it.pop() } else { it.first().copied() });
    }
    Ok(pairs.origins)
}

fn id(element: &Tree<'_>) -> Option<u64> {
    element.fields.get("id").map(Tree::digest)
}

/// Returns a function like `id` that disregards an `id` which several `elements` share.
pub(super) fn unique_id(elements: &[Tree<'_>]) -> impl Fn(&Tree<'_>) -> Option<u64> {
    let mut seen = HashSet::new();
    let shared: HashSet<_> =
        elements.iter().filter_map(id).filter(|it| !seen.insert(*it)).collect();
    move |element| id(element).filter(|it| !shared.contains(it))
}

/// Whether two `elements` differ only in the order of their contents, which digests ignore.
pub(super) fn has_permutations(elements: &[Tree<'_>]) -> bool {
    let mut texts = HashMap::new();
    elements.iter().any(|it| *texts.entry(it.digest()).or_insert(it.text) != it.text)
}

/// Returns the index in `known` of each element of `new`.
pub(super) fn before_editing(
    known: &[Tree<'_>],
    new: &[Tree<'_>],
    sequence: Sequence,
    compares_text: bool,
) -> Vec<Option<usize>> {
    let mut pairs = Pairs::new(known, new);
    let id = unique_id(known);
    if compares_text {
        pairs.add_by_key(|element| Some(hash(element.text)));
    }
    pairs.add_by_key(|element| Some(element.digest()));
    pairs.add_by_key(&id);
    pairs.add_in_place(|old, new| {
        let unchanged = old.fields.iter().filter(|&(name, field)| {
            new.fields.get(name).is_some_and(|it| it.digest() == field.digest())
        });
        if sequence != Sequence::List {
            return sequence == Sequence::Tuple && id(old).is_none();
        }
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
