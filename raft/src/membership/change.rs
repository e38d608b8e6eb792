//! What can be changed about the members.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::command::level::LEVEL_OLDEST;
use crate::consensus::member::{Member, Role};
use crate::membership::refusal::Risk;

/// What is wanted. Members are named by their names, or by their ids.
///
/// Peers send it to each other: new variants go to the end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Change {
    /// A place for a node that will join under this name.
    Add {
        /// Unique among the members.
        name: String,
        /// `host:port` of its peer listener; empty until it comes and says so.
        peer: String,
        /// What it is to be, unless it takes the place of a voter.
        role: Role,
        /// The member whose place it takes once it has caught up, in one step, with its vote.
        replaces: Option<String>,
    },
    /// A learner gets a vote.
    Promote {
        /// Which one.
        member: String,
    },
    /// A voter becomes a learner, and stays one.
    Demote {
        /// Which one.
        member: String,
    },
    /// A member leaves for good.
    Remove {
        /// Which one.
        member: String,
    },
    /// A member is found elsewhere. Members say that themselves when they start; this is for those that cannot.
    UpdateAddress {
        /// Which one.
        member: String,
        /// `host:port` of its peer listener.
        peer: Option<String>,
        /// `host:port` of its HTTP listener.
        http: Option<String>,
    },
    /// Another voter leads.
    Transfer {
        /// Which one; `None`: the one that is furthest.
        to: Option<String>,
    },
    /// The cluster uses what all its members know by now. There is no way back to the release before.
    Upgrade,
}

/// A [`Change`] and how far it may go.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangeRequest {
    /// What is wanted.
    pub change: Change,
    /// The risk that was named in a refusal, and is taken.
    pub accepted: Option<Risk>,
    /// Whether it is made, or only planned.
    pub step: Step,
}

/// How far a change goes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Step {
    /// Everything is checked, and nothing changed.
    Plan,
    /// It is made.
    Make,
}

/// What a change did, or would do.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Changed {
    /// The members before.
    pub before: Vec<MemberSummary>,
    /// The members after it.
    pub after: Vec<MemberSummary>,
    /// Who led before.
    pub leader_before: String,
    /// Who leads after it.
    pub leader_after: String,
    /// Log index of the entry that made it; `None` when it was only planned, or there was nothing to change.
    pub revision: Option<u64>,
}

/// A member as a change sees it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberSummary {
    /// Its id.
    pub id: u64,
    /// Its name.
    pub name: String,
    /// Whether it votes.
    pub is_voter: bool,
    /// Whether the leader has heard of it within the last seconds.
    pub is_reachable: bool,
}

/// Voters that must agree, of `voters`.
#[must_use]
pub fn quorum(voters: usize) -> usize {
    voters / 2 + 1
}

impl fmt::Display for Change {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Add { name, replaces: None, .. } => write!(f, "add {name}"),
            Self::Add { name, replaces: Some(old), .. } => write!(f, "replace {old} by {name}"),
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

/// The level that the cluster has reached: every member can do what belongs to it.
pub(crate) fn level<'a>(members: impl Iterator<Item = &'a Member>) -> u16 {
    members.map(|member| member.level).min().unwrap_or(LEVEL_OLDEST)
}
