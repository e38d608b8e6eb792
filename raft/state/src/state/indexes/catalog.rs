//! The declared indexes, and their lookup by name and by row.

use std::collections::BTreeSet;
use std::sync::Arc;

use hearthdb_model::index::{IndexLimits, UNICODE_SUFFIX};

use crate::state::indexes::{Index, Phase};
use crate::state::terms::IndexId;

/// The declared indexes. A name has two while an index is [replaced](super::replacement).
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Indexes {
    /// Ordered by [`name_order`].
    by_name: Vec<Arc<Index>>,
    /// The same indexes, ordered by [`prefix_order`].
    by_prefix: Vec<Arc<Index>>,
}

fn name_order(index: &Index) -> (&str, bool) {
    (index.definition.name(), index.definition.has_unicode_lower())
}

fn prefix_order(index: &Index) -> (&str, &str) {
    (index.definition.prefix(), index.definition.internal_name())
}

fn serving(named: &[Arc<Index>]) -> Option<&Arc<Index>> {
    named.iter().find(|index| index.phase != Phase::Dropping).or(named.last())
}

impl Indexes {
    /// Returns an upper bound on the number of indexes that have one row.
    pub fn per_row_max(&self) -> usize {
        self.by_name.len().min(IndexLimits::LATEST.row_indexes_max)
    }

    /// Returns the indexes by name. A replacement follows the index that it replaces.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = &Arc<Index>> {
        self.by_name.iter()
    }

    /// Returns the index with this internal name.
    pub fn get(&self, internal_name: &str) -> Option<&Arc<Index>> {
        self.search(internal_name).ok().map(|at| &self.by_name[at])
    }

    /// Returns the index that users know by `name`. That is the older of two, until it is dropped.
    pub fn serving(&self, name: &str) -> Option<&Arc<Index>> {
        serving(self.named(name))
    }

    /// Returns the index that [serves](Indexes::serving) each name. The limits count these.
    pub fn all_serving(&self) -> impl Iterator<Item = &Arc<Index>> {
        self.by_name.chunk_by(|a, b| a.definition.name() == b.definition.name()).filter_map(serving)
    }

    /// Returns the indexes with this name, the older first.
    pub(super) fn named(&self, name: &str) -> &[Arc<Index>] {
        let rest = &self.by_name[self.by_name.partition_point(|it| it.definition.name() < name)..];
        &rest[..rest.iter().take_while(|index| index.definition.name() == name).count()]
    }

    fn search(&self, internal_name: &str) -> Result<usize, usize> {
        let name = internal_name.strip_suffix(UNICODE_SUFFIX);
        let wanted = (name.unwrap_or(internal_name), name.is_some());
        self.by_name.binary_search_by(|index| name_order(index).cmp(&wanted))
    }

    /// Adds `index`, whose internal name must be new.
    pub(super) fn insert(&mut self, index: Arc<Index>) {
        let at = self.by_name.partition_point(|other| name_order(other) < name_order(&index));
        self.by_name.insert(at, Arc::clone(&index));
        self.by_prefix.insert(self.prefix_rank(&index), index);
    }

    pub(super) fn remove(&mut self, internal_name: &str) {
        if let Ok(at) = self.search(internal_name) {
            let index = self.by_name.remove(at);
            self.by_prefix.remove(self.prefix_rank(&index));
        }
    }

    fn prefix_rank(&self, index: &Index) -> usize {
        self.by_prefix.partition_point(|other| prefix_order(other) < prefix_order(index))
    }

    /// Returns the indexes whose prefix matches `key`, from the longest prefix to the shortest. None
    /// matches an internal key. A few searches find them, however many tables there are.
    pub(super) fn covering(&self, key: &[u8]) -> impl Iterator<Item = &Arc<Index>> {
        fn prefix(index: &Index) -> &[u8] {
            index.definition.prefix().as_bytes()
        }
        // Every remaining match is in `rest`, and is a prefix of `bound`.
        let (mut rest, mut bound) = (&self.by_prefix[..], key);
        std::iter::from_fn(move || {
            loop {
                if prefix(rest.last()?) > bound {
                    rest = &rest[..rest.partition_point(|index| prefix(index) <= bound)];
                }
                let last = rest.split_off_last()?;
                let common = prefix(last).iter().zip(bound).take_while(|(a, b)| a == b).count();
                bound = &bound[..common];
                if common == prefix(last).len() {
                    return Some(last);
                }
            }
        })
    }

    /// Returns the lowest free ID, which takes the least space in a row. Fails with the limit that a new
    /// `name` on `prefix` would exceed.
    pub(super) fn allocate_id(
        &self,
        name: &str,
        prefix: &str,
        limits: IndexLimits,
    ) -> Result<IndexId, usize> {
        let prefixes = Vec::from_iter(self.all_serving().map(|index| index.definition.prefix()));
        if self.named(name).is_empty()
            && let Some(limit) = limits.exceeded_by(prefix, &prefixes)
        {
            return Err(limit);
        }
        let used = BTreeSet::from_iter(self.iter().map(|index| index.id));
        (0..IndexId::MAX).find(|id| !used.contains(id)).ok_or(limits.indexes_max)
    }
}
