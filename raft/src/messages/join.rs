//! Messages between a joining node and the leader. See `hearthdb_raft::membership::join`.

use hearthdb_state::types::member::MemberRole;
use hearthdb_state::types::membership_codec::MemberAddressV1;
use serde::{Deserialize, Serialize};

use crate::messages::member_change_error::ChangeError;

/// A request to join the cluster. Like all peer messages, its encoding is frozen.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinRequest {
    pub name: String,
    pub peer: String,
    pub http: String,
    pub role: MemberRole,
    /// Name or ID of the member to replace.
    pub replaces: Option<String>,
    /// The reserved member ID that the node has persisted, if any.
    pub reserved_id: Option<u64>,
    /// The highest feature level that the node supports.
    pub level: u16,
}

/// The response to a join request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum JoinResponse {
    /// Retry at the leader, which has this address.
    Redirect(String),
    /// The request cannot be decided now, for the given reason.
    RetryLater(String),
    /// A member ID is reserved for the node, which must persist it.
    Reserved(ReservationV1),
    /// The node has claimed its reserved ID and is now a member.
    Claimed(ReservationV1),
    /// The node cannot join.
    Rejected(ChangeError),
    /// Like `RetryLater`, but from a leader that has a quorum.
    InProgress(String),
}

/// A reserved member ID, with the cluster's ID and current members.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReservationV1 {
    pub cluster_id: u128,
    pub id: u64,
    pub members: Vec<(u64, MemberAddressV1)>,
}
