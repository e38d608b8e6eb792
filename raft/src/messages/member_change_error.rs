//! Errors and risks of membership changes.

use std::fmt;

use serde::{Deserialize, Serialize};

/// The reason why a membership change failed. Every variant except [`ChangeError::OutcomeUnknown`]
/// guarantees that nothing changed.
///
/// This type is part of the peer protocol, so new variants must be added at the end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum ChangeError {
    /// The node is not the leader. Contains the leader's ID if known, and
    /// `hearthdb_raft::store::RaftStore::change_membership` retries there.
    #[error("no leader is elected or reachable. A membership change requires a quorum of voters")]
    NotLeader(Option<u64>),
    /// The member does not exist.
    #[error("member {member} not found; the members are {members}")]
    UnknownMember {
        /// The requested name or ID.
        member: String,
        /// Comma-separated names of the current members.
        members: String,
    },
    /// Another member has this name.
    #[error(
        "{name} is already a member (ID {id}). If it lost its disk, start it once with --rejoin"
    )]
    NameTaken {
        /// The requested name.
        name: String,
        /// ID of the member that has this name.
        id: u64,
    },
    /// Another member has this address.
    #[error("address {address} is already used by member {by}")]
    AddressTaken {
        /// The requested address.
        address: String,
        /// Name of the member that uses it.
        by: String,
    },
    /// A field has an invalid value.
    #[error("{field}: {reason}")]
    Invalid {
        /// Name of the invalid field.
        field: String,
        /// Description of the problem, including any limit.
        reason: String,
    },
    /// The change would have no effect, for example promoting a voter.
    #[error("{0}")]
    NoEffect(String),
    /// The change is allowed only if the caller accepts the risk.
    #[error("{explanation}. To proceed anyway, accept the risk: {risk}")]
    Risky {
        /// The risk to accept.
        risk: Risk,
        /// Description of the possible consequences.
        explanation: String,
    },
    /// The change cannot be carried out.
    #[error("{0}")]
    Impossible(String),
    /// The learner has not caught up with the log.
    #[error(
        "{member} lags by {lag_entries} log entries, but the maximum for promotion is {lag_max}. \
         Retry after it has caught up"
    )]
    NotCaughtUp {
        /// Name of the learner.
        member: String,
        /// Number of entries by which it lags.
        lag_entries: u64,
        /// The maximum allowed lag, `cluster.promote_lag`.
        lag_max: u64,
    },
    /// The leader has not heard from the member recently.
    #[error("{member} is not reachable from the leader")]
    Unreachable {
        /// Name of the member.
        member: String,
    },
    /// Another change is in progress.
    #[error("another membership change is in progress: {0}")]
    InProgress(String),
    /// Too few voters are reachable.
    #[error(
        "no quorum: {reachable} of {voters} voters are reachable from the leader, but the change \
         requires {quorum}"
    )]
    NoQuorum {
        /// Number of reachable voters.
        reachable: u64,
        /// Total number of voters.
        voters: u64,
        /// Number of voters required.
        quorum: u64,
    },
    /// A member does not support the required feature level.
    #[error("{0}")]
    LevelTooLow(String),
    /// The change may have been applied, or may be applied later.
    #[error("the outcome of the change is unknown: {0}. Check the member list before retrying")]
    OutcomeUnknown(String),
}

/// A risk of a membership change, which the caller must accept by name.
///
/// This type is part of the peer protocol, so new variants must be added at the end.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Risk {
    /// One more failure would cause a loss of quorum.
    Quorum,
    /// The number of voters would be even, which adds no fault tolerance over the next lower odd
    /// number. Two voters tolerate no failure.
    EvenVoters,
    /// Downgrading to the previous release becomes impossible.
    Downgrade,
}

impl Risk {
    /// All risks.
    pub const ALL: [Self; 3] = [Self::Quorum, Self::EvenVoters, Self::Downgrade];

    /// Returns the name by which the risk is accepted.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Quorum => "quorum",
            Self::EvenVoters => "even-voters",
            Self::Downgrade => "no-downgrade",
        }
    }
}

impl fmt::Display for Risk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}
