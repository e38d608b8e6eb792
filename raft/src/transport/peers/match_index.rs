//! The log position that each member has acknowledged to this node as leader.
//!
//! Entries that a follower acknowledges are on its disk, and only a later leader may truncate them.
//! If they are missing afterwards, an older copy of its data directory was restored, or its disk
//! lost data. It may have forgotten votes too. openraft considers this impossible and panics.

use std::collections::HashMap;

use parking_lot::Mutex;

/// The position up to which a member's log matches this leader's log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct MatchPosition {
    /// The term in which this node is the leader.
    pub(crate) term: u64,
    pub(crate) index: u64,
}

impl MatchPosition {
    /// Returns whether the entry at `index` was acknowledged to the leader of `term`.
    pub(crate) fn covers(self, term: u64, index: u64) -> bool {
        self.term == term && index <= self.index
    }
}

/// The match position of every member, by ID.
#[derive(Debug, Default)]
pub(crate) struct MatchPositions(Mutex<HashMap<u64, MatchPosition>>);

impl MatchPositions {
    /// Returns the latest match position of member `id`.
    pub(crate) fn get(&self, id: u64) -> Option<MatchPosition> {
        self.0.lock().get(&id).copied()
    }

    pub(crate) fn record(&self, id: u64, position: MatchPosition) {
        let mut positions = self.0.lock();
        let newest = positions.entry(id).or_insert(position);
        *newest = position.max(*newest);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn index_never_regresses_within_term_and_resets_in_later_term() {
        let matched = MatchPositions::default();
        assert_eq!(matched.get(2), None);
        for (term, index, newest) in
            [(1, 5, (1, 5)), (1, 4, (1, 5)), (2, 3, (2, 3)), (1, 9, (2, 3))]
        {
            matched.record(2, MatchPosition { term, index });
            let (term, index) = newest;
            assert_eq!(matched.get(2), Some(MatchPosition { term, index }));
        }
        let position = MatchPosition { term: 2, index: 3 };
        assert!(position.covers(2, 3) && !position.covers(2, 4) && !position.covers(1, 3));
    }
}
