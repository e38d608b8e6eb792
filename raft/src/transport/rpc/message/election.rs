//! Votes and leadership transfers, and their conversions to and from openraft's types.

use hearthdb_state::types::id_codec::{LogIdV1, VoteV1};
use hearthdb_state::types::raft::TypeConfig;
use openraft::raft::{TransferLeaderRequest, VoteRequest, VoteResponse};
use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct VoteRequestV1 {
    pub(super) vote: VoteV1,
    pub(super) last_log_id: Option<LogIdV1>,
    pub(super) leadership_transfer: bool,
}

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct VoteResponseV1 {
    pub(super) vote: VoteV1,
    pub(super) granted: bool,
    pub(super) last_log_id: Option<LogIdV1>,
}

impl VoteRequestV1 {
    /// Returns the vote that the candidate requests.
    pub(crate) fn vote(&self) -> VoteV1 {
        self.vote
    }

    /// Builds openraft's request for a voter that holds `current_vote`.
    ///
    /// The message does not name the leader that authorised a transfer, so any transfer overrides
    /// the lease of the voter's leader. This is safe because no read relies on that lease.
    pub(crate) fn into_request(self, current_vote: VoteV1) -> VoteRequest<TypeConfig> {
        let leader = VoteV1 { committed: true, ..current_vote };
        VoteRequest {
            vote: self.vote.into(),
            last_log_id: self.last_log_id.map(Into::into),
            leadership_transfer_from: self.leadership_transfer.then(|| leader.into()),
        }
    }
}

impl From<VoteRequest<TypeConfig>> for VoteRequestV1 {
    fn from(request: VoteRequest<TypeConfig>) -> Self {
        Self {
            vote: request.vote.into(),
            last_log_id: request.last_log_id.map(Into::into),
            leadership_transfer: request.leadership_transfer_from.is_some(),
        }
    }
}

impl VoteResponseV1 {
    /// Returns the responder's current vote.
    pub(crate) fn vote(&self) -> VoteV1 {
        self.vote
    }
}

impl From<VoteResponse<TypeConfig>> for VoteResponseV1 {
    fn from(response: VoteResponse<TypeConfig>) -> Self {
        Self {
            vote: response.vote.into(),
            granted: response.vote_granted,
            last_log_id: response.last_log_id.map(Into::into),
        }
    }
}

impl From<VoteResponseV1> for VoteResponse<TypeConfig> {
    fn from(response: VoteResponseV1) -> Self {
        Self {
            vote: response.vote.into(),
            vote_granted: response.granted,
            last_log_id: response.last_log_id.map(Into::into),
        }
    }
}

/// Builds openraft's leadership transfer request.
pub(crate) fn transfer_leader_request(
    from: VoteV1,
    to: u64,
    last_log_id: Option<LogIdV1>,
) -> TransferLeaderRequest<TypeConfig> {
    TransferLeaderRequest::new(from.into(), to, last_log_id.map(Into::into))
}
