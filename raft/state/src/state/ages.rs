//! The age list of one name. A list is append-only and can only be deleted as a whole.

use imbl::Vector;

use crate::state::memory::{AGE_CHUNK_BYTES, INLINE_AGES_MAX};

/// A list of ages in insertion order. The cost of an append does not depend on the list's length.
#[derive(Debug, Clone)]
pub struct AgeList {
    ages: Vector<u8>,
    created_revision: u64,
    revision: u64,
    /// The list's contribution to the state hash, cached so that deleting the list does not rehash
    /// every age.
    pub hash: u64,
}

impl AgeList {
    /// Creates a list that contains `age`, written at `revision`.
    pub fn new(age: u8, revision: u64, hash: u64) -> Self {
        Self { ages: Vector::unit(age), created_revision: revision, revision, hash }
    }

    /// Creates an empty list during a restore. The caller must fill it with [`AgeList::extend`].
    pub fn empty(created_revision: u64) -> Self {
        Self { ages: Vector::new(), created_revision, revision: created_revision, hash: 0 }
    }

    /// Appends restored ages. The last of them was written at `revision`.
    pub fn extend(&mut self, ages: &[u8], revision: u64) {
        self.ages.extend(ages.iter().copied());
        self.revision = revision;
    }

    pub fn push(&mut self, age: u8, revision: u64) {
        self.ages.push_back(age);
        self.revision = revision;
    }

    /// Returns the number of ages, which is never 0.
    #[expect(clippy::len_without_is_empty, reason = "a list always contains at least one age")]
    pub fn len(&self) -> usize {
        self.ages.len()
    }

    /// Returns the ages in years, in insertion order.
    pub fn iter(&self) -> impl Iterator<Item = u8> + '_ {
        self.ages.iter().copied()
    }

    /// Returns the ages starting at index `start`.
    pub fn iter_from(&self, start: usize) -> impl Iterator<Item = u8> + '_ {
        self.ages.focus().narrow(start.min(self.ages.len())..).into_iter().copied()
    }

    /// Passes `visit` the address and the size of each chunk of ages that has its own allocation.
    pub(super) fn visit_chunks(&self, mut visit: impl FnMut(usize, u64)) {
        if self.len() > INLINE_AGES_MAX {
            self.ages.leaves().for_each(|chunk| visit(chunk.as_ptr().addr(), AGE_CHUNK_BYTES));
        }
    }

    /// Returns a copy that shares no memory with this list.
    pub(super) fn reallocated(&self) -> Self {
        Self { ages: self.iter().collect(), ..*self }
    }

    /// Returns the revision that created the list.
    pub fn created_revision(&self) -> u64 {
        self.created_revision
    }

    /// Returns the last revision that appended to the list.
    pub fn revision(&self) -> u64 {
        self.revision
    }
}

/// Compares only the revisions. The log determines the contents, so two lists with the same name
/// and revisions are equal.
impl PartialEq for AgeList {
    fn eq(&self, other: &Self) -> bool {
        self.created_revision == other.created_revision && self.revision == other.revision
    }
}

impl Eq for AgeList {}
