//! The ages of one name: a list that only grows at its end, or goes away as a whole.

use imbl::Vector;

use crate::mutation;

/// Ages in insertion order. An append costs the same however long the list is.
#[derive(Debug, Clone)]
pub struct AgeList {
    ages: Vector<u8>,
    created_revision: u64,
    revision: u64,
    /// The list's part of the state hash, so that deleting a list does not hash every age.
    pub(crate) hash: u64,
}

impl AgeList {
    /// A list that begins with `age`, written by the entry at log index `revision`.
    pub(crate) fn new(age: u8, revision: u64, hash: u64) -> Self {
        Self { ages: Vector::unit(age), created_revision: revision, revision, hash }
    }

    /// A list of which nothing is there yet: [`AgeList::extend`] follows.
    pub(crate) fn restored(created_revision: u64) -> Self {
        Self { ages: Vector::new(), created_revision, revision: created_revision, hash: 0 }
    }

    /// Appends ages that lay at rest, the last of which was written by the entry at log index `revision`.
    pub(crate) fn extend(&mut self, ages: &[u8], revision: u64) {
        self.ages.extend(ages.iter().copied());
        self.revision = revision;
    }

    pub(crate) fn push(&mut self, age: u8, revision: u64) {
        match mutation::is("reordered-ages") {
            false => self.ages.push_back(age),
            true => self.ages.insert(self.ages.len() - 1, age),
        }
        self.revision = revision;
    }

    /// How many ages there are; never 0.
    #[expect(clippy::len_without_is_empty, reason = "a list exists only with its first age")]
    pub fn len(&self) -> usize {
        self.ages.len()
    }

    /// The ages, oldest first, in years.
    pub fn iter(&self) -> impl Iterator<Item = u8> + '_ {
        self.ages.iter().copied()
    }

    /// The ages from position `start` on.
    pub fn iter_from(&self, start: usize) -> impl Iterator<Item = u8> + '_ {
        self.ages.focus().narrow(start.min(self.ages.len())..).into_iter().copied()
    }

    /// Log index of the entry that created the list.
    pub fn created_revision(&self) -> u64 {
        self.created_revision
    }

    /// Log index of the entry that last appended.
    pub fn revision(&self) -> u64 {
        self.revision
    }
}

/// Two lists of one name with the same history are equal: the log wrote them.
impl PartialEq for AgeList {
    fn eq(&self, other: &Self) -> bool {
        self.created_revision == other.created_revision && self.revision == other.revision
    }
}

impl Eq for AgeList {}
