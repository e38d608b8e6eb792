//! `/v1/cluster`: membership changes.

use serde::{Deserialize, Serialize};

use crate::open_enum::open_enum;
#[cfg(feature = "openapi")]
use crate::schema::Address;

open_enum! {
    /// The role of a member, which determines whether it counts toward the quorum.
    pub enum MemberRole {
        /// Votes in elections. A write needs a majority of the voters.
        Voter,
        /// Receives the log but does not vote.
        Learner,
    }
}

/// A member to add, for a node that will join later.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct NewMember {
    /// A unique member name of 1 to 64 letters, digits, dots, dashes and underscores.
    #[cfg_attr(feature = "openapi", schema(pattern = "^[A-Za-z0-9._-]{1,64}$"))]
    pub name: String,
    /// The `host:port` of the peer listener. Optional, because the node advertises it when it
    /// joins.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(inline, value_type = Option<Address>))]
    pub peer: Option<String>,
    /// The `host:port` of the HTTP listener. It is not stored, only checked against the other
    /// members' addresses.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(inline, value_type = Option<Address>))]
    pub http: Option<String>,
    /// The role of the new member.
    #[serde(default)]
    pub role: NewRole,
    /// Name or ID of the member to replace once the new one has caught up.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replaces: Option<String>,
}

/// The role of a new member.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum NewRole {
    /// Becomes a voter once it has caught up.
    #[default]
    Voter,
    /// Serves the same requests as any other node, but never votes.
    Learner,
}

/// A member's new addresses. Omitted fields are left unchanged.
#[derive(Debug, Default, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct NewAddress {
    /// The `host:port` of the peer listener.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(inline, value_type = Option<Address>))]
    pub peer: Option<String>,
    /// The `host:port` of the HTTP listener.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(inline, value_type = Option<Address>))]
    pub http: Option<String>,
}

/// The target of a leadership transfer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct NewLeader {
    /// Name or ID of a voter. Defaults to the voter with the most up-to-date log.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub to: Option<String>,
}

/// The actual or planned result of a membership change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct MembershipChangeResponse {
    /// A description of the change, such as `remove n2`.
    pub change: String,
    /// Whether this was a dry run, in which case nothing was changed.
    pub dry_run: bool,
    /// Log index of the membership entry, or null if no entry was written.
    pub log_index: Option<u64>,
    /// Membership before the change.
    pub before: Membership,
    /// Membership after the change.
    pub after: Membership,
}

/// The membership before or after a change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Membership {
    /// The leader's name, or null if there is no leader.
    pub leader: Option<String>,
    /// Number of voters required to commit a write.
    pub quorum: usize,
    /// Number of additional voter failures that the cluster can tolerate before writes become
    /// unavailable.
    pub failures_left: usize,
    /// All members, both voters and learners.
    pub members: Vec<MemberSummary>,
}

impl Membership {
    /// Returns the number of voters.
    pub fn voter_count(&self) -> usize {
        self.members.iter().filter(|member| member.role == MemberRole::Voter).count()
    }
}

/// A member's status according to the leader.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct MemberSummary {
    /// Member ID.
    pub id: u64,
    /// Member name.
    pub name: String,
    /// `voter` or `learner`.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub role: MemberRole,
    /// Whether the leader has heard from the member in the last few seconds.
    pub reachable: bool,
}
