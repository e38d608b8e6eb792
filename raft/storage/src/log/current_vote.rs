//! This node's current vote, for readers that must not wait for the log.

use hearthdb_state::types::id_codec::VoteV1;
use parking_lot::Mutex;

/// The last vote passed to the log. It is updated before the vote is durable, and therefore before
/// the vote takes effect: a node grants a vote or starts a term only once the vote is on disk.
#[derive(Debug)]
pub struct CurrentVote(Mutex<VoteV1>);

impl CurrentVote {
    /// Wraps `vote`. `None` is represented as a vote for node 0 in term 0.
    pub fn new(vote: Option<VoteV1>) -> Self {
        Self(Mutex::new(vote.unwrap_or(VoteV1 { term: 0, node_id: 0, committed: false })))
    }

    pub fn set(&self, vote: VoteV1) {
        *self.0.lock() = vote;
    }

    pub fn get(&self) -> VoteV1 {
        *self.0.lock()
    }
}
