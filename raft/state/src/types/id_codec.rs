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

#[cfg(test)]
mod tests {
    use hearthdb_io::codec::{decode, decode_v2, encode, encode_v2};

    use super::*;

    /// These bytes are frozen, so that data written by version 1 stays readable.
    #[test]
    fn golden_bytes() {
        let log_id = LogIdV1 { term: 3, index: 258 };
        assert_eq!(
            encode("log id", &log_id).unwrap(),
            [1, 3, 0, 0, 0, 0, 0, 0, 0, 2, 1, 0, 0, 0, 0, 0, 0]
        );

        let vote = VoteV1 { term: 2, node_id: 1, committed: true };
        assert_eq!(
            encode("vote", &vote).unwrap(),
            [1, 2, 0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 1]
        );

        let compact = encode_v2("log id", &log_id).unwrap();
        assert_eq!(compact, [2, 3, 251, 2, 1]);
        assert_eq!(decode_v2::<LogIdV1>("log id", &compact).unwrap(), log_id);
    }

    #[test]
    fn rejects_unknown_and_malformed_records() {
        let cases: [(&[u8], &str); 4] = [
            (&[], "log id: empty record"),
            (&[9, 0], "log id: format 9 is not supported (expected 1)"),
            (&[1, 0], "log id: io error: unexpected end of file"),
            (&[1; 18], "log id: Slice had bytes remaining"),
        ];
        for (bytes, message) in cases {
            let error = decode::<LogIdV1>("log id", bytes).unwrap_err().to_string();
            assert!(error.starts_with(message), "{error}");
        }
        let cases: [(&[u8], &str); 6] = [
            (&[], "log id: empty record"),
            (&[0], "log id: format 0 is not supported (expected 2)"),
            (&[3, 0], "log id: format 3 is not supported (expected 2); a newer Hearth"),
            (&[1, 3, 2], "log id: format 1 is not supported (expected 2); an older Hearth"),
            (&[2, 3], "log id: io error: unexpected end of file"),
            (&[2, 3, 2, 2], "log id: Slice had bytes remaining"),
        ];
        for (bytes, message) in cases {
            let error = decode_v2::<LogIdV1>("log id", bytes).unwrap_err().to_string();
            assert!(error.starts_with(message), "{error}");
        }
    }
}
