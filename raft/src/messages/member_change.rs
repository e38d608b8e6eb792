//! Membership change requests and their results.

use std::fmt;

use hearthdb_state::types::member::MemberRole;
use serde::{Deserialize, Serialize};

use crate::messages::member_change_error::Risk;

/// A requested membership change. Members are identified by name or by ID.
///
/// This type is part of the peer protocol, so new variants must be added at the end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Change {
    /// Reserves a member ID for a node that will join under this name.
    Add {
        /// The member name, which must be unique.
        name: String,
        /// The `host:port` of the peer listener. May be empty until the node joins and reports it.
        peer: String,
        /// The target role, unless the node replaces a voter.
        role: MemberRole,
        /// The member to replace. Once the new node has caught up, it takes over that member's vote
        /// in a single step.
        replaces: Option<String>,
    },
    /// Promotes a learner to voter.
    Promote {
        /// Name or ID of the learner.
        member: String,
    },
    /// Demotes a voter to a permanent learner.
    Demote {
        /// Name or ID of the voter.
        member: String,
    },
    /// Removes a member permanently.
    Remove {
        /// Name or ID of the member.
        member: String,
    },
    /// Updates a member's addresses manually. Members normally announce their addresses at startup.
    UpdateAddress {
        /// Name or ID of the member.
        member: String,
        /// The `host:port` of the peer listener.
        peer: Option<String>,
        /// The `host:port` of the HTTP listener.
        http: Option<String>,
    },
    /// Transfers leadership to another voter.
    Transfer {
        /// Name or ID of the target. `None` selects the most up-to-date voter.
        to: Option<String>,
    },
    /// Raises the cluster to the highest feature level that all members support. Downgrading to the
    /// previous release is no longer possible afterwards.
    Upgrade,
}

/// A [`Change`] with its execution options.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangeRequest {
    /// The requested change.
    pub change: Change,
    /// The risk, reported by an earlier rejection, that the caller accepts.
    pub accepted: Option<Risk>,
    /// Whether to apply the change or perform a dry run.
    pub mode: ChangeMode,
}

/// The execution mode of a membership change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ChangeMode {
    /// Runs all checks without changing anything.
    DryRun,
    /// Applies the change.
    Apply,
}

/// The actual or planned result of a membership change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangeOutcome {
    /// The members before the change.
    pub before: Vec<MemberSummary>,
    /// The members after the change.
    pub after: Vec<MemberSummary>,
    /// The leader before the change.
    pub leader_before: String,
    /// The leader after the change.
    pub leader_after: String,
    /// Log index of the membership entry. `None` for a dry run, or if nothing had to change.
    pub log_index: Option<u64>,
}

/// Summary of a member in the result of a change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberSummary {
    /// The member ID.
    pub id: u64,
    /// The member name.
    pub name: String,
    /// Whether the member is a voter.
    pub is_voter: bool,
    /// Whether the leader has heard from the member in the last few seconds.
    pub is_reachable: bool,
}

/// Returns the quorum size for the given number of voters.
#[must_use]
pub fn quorum(voters: usize) -> usize {
    voters / 2 + 1
}

impl fmt::Display for Change {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Add { name, replaces: None, .. } => write!(f, "add {name}"),
            Self::Add { name, replaces: Some(old), .. } => write!(f, "replace {old} with {name}"),
            Self::Promote { member } => write!(f, "promote {member}"),
            Self::Demote { member } => write!(f, "demote {member}"),
            Self::Remove { member } => write!(f, "remove {member}"),
            Self::UpdateAddress { member, .. } => write!(f, "update the address of {member}"),
            Self::Transfer { to: Some(member) } => write!(f, "transfer leadership to {member}"),
            Self::Transfer { to: None } => f.write_str("transfer leadership"),
            Self::Upgrade => f.write_str("upgrade"),
        }
    }
}
