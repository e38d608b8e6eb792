//! Disk and wire layouts of log IDs and votes.

use serde::{Deserialize, Serialize};

use crate::types::raft::{LogId, Vote};

/// Disk and wire layout of a log ID.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct LogIdV1 {
    pub term: u64,
    pub index: u64,
}

impl From<LogId> for LogIdV1 {
    fn from(id: LogId) -> Self {
        Self { term: *id.leader_id, index: id.index }
    }
}

impl From<LogIdV1> for LogId {
    fn from(id: LogIdV1) -> Self {
        LogId::new_term_index(id.term, id.index)
    }
}

/// Disk and wire layout of a vote: the term, the candidate, and whether a quorum elected that
/// candidate.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct VoteV1 {
    pub term: u64,
    pub node_id: u64,
    pub committed: bool,
}

impl VoteV1 {
    /// Returns whether both votes are for the same node in the same term.
    pub fn same_term_and_candidate(&self, other: &Self) -> bool {
        (self.term, self.node_id) == (other.term, other.node_id)
    }
}

impl From<Vote> for VoteV1 {
    fn from(vote: Vote) -> Self {
        Self {
            term: vote.leader_id.term,
            node_id: vote.leader_id.voted_for,
            committed: vote.committed,
        }
    }
}

impl From<VoteV1> for Vote {
    fn from(vote: VoteV1) -> Self {
        if vote.committed {
            Vote::new_committed(vote.term, vote.node_id)
        } else {
            Vote::new(vote.term, vote.node_id)
        }
    }
}

/// Follows openraft's ordering, in which votes for different nodes in the same term are unordered.
impl PartialOrd for VoteV1 {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Vote::from(*self).partial_cmp(&Vote::from(*other))
    }
}
