//! Why a change was not made.

use std::fmt;

use serde::{Deserialize, Serialize};

/// Why a change was not made. All but [`ChangeRefusal::OutcomeUnknown`] mean that nothing was changed.
///
/// Peers send it to each other: new variants go to the end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum ChangeRefusal {
    /// The node that was asked does not lead; the leader that it knows of, by id. [`crate::store::Store::change`] asks that one.
    #[error(
        "there is no leader, or it cannot be reached: a change of the members needs a majority of the voters"
    )]
    NotLeader(Option<u64>),
    /// There is no such member.
    #[error("there is no member {member}; the members are {members}")]
    UnknownMember {
        /// What was asked for.
        member: String,
        /// The names that there are, separated by commas.
        members: String,
    },
    /// Another member has this name.
    #[error("{name} is already a member (ID {id}). If it lost its disk, start it once with --rejoin")]
    NameTaken {
        /// The name.
        name: String,
        /// Who has it.
        id: u64,
    },
    /// Another member has this address.
    #[error("{address} is the address of {by}")]
    AddressTaken {
        /// The address.
        address: String,
        /// Who has it.
        by: String,
    },
    /// A field cannot be what it is.
    #[error("{field}: {reason}")]
    Invalid {
        /// Which field of the change.
        field: String,
        /// What is wrong with it, with the limit.
        reason: String,
    },
    /// It would do no good, for instance to promote a voter.
    #[error("{0}")]
    Pointless(String),
    /// It can be made when the risk is accepted.
    #[error("{explanation}; to do it nevertheless accept the risk: {risk}")]
    Risky {
        /// Which risk.
        risk: Risk,
        /// What may happen.
        explanation: String,
    },
    /// It can never be made.
    #[error("{0}")]
    Impossible(String),
    /// The learner does not have the log yet.
    #[error("{member} lacks {lag_entries} entries of the log, and may lack {lag_max} at most to get a vote")]
    NotCaughtUp {
        /// Which one.
        member: String,
        /// Entries that it lacks.
        lag_entries: u64,
        /// `cluster.promote_lag`.
        lag_max: u64,
    },
    /// The leader has not heard of the member lately.
    #[error("{member} does not answer the leader")]
    Unreachable {
        /// Which one.
        member: String,
    },
    /// Another change is being made.
    #[error("another change of the members is being made: {0}")]
    Underway(String),
    /// Too few voters answer.
    #[error("{reachable} of {voters} voters answer the leader, and a change needs {quorum}")]
    NoQuorum {
        /// Those who answer.
        reachable: u64,
        /// Those there are.
        voters: u64,
        /// Those it needs.
        quorum: u64,
    },
    /// Some member is too old for it.
    #[error("{0}")]
    Level(String),
    /// It may have been made, or may still be.
    #[error("whether it was made is not known: {0}; look at the members before trying again")]
    OutcomeUnknown(String),
}

/// What a change may cost. Each is accepted by its name.
///
/// Peers send it to each other: new variants go to the end.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Risk {
    /// One more failure, and there is no majority.
    Quorum,
    /// An even number of voters survives no more failures than one voter less, and two survive none.
    EvenVoters,
    /// The release before cannot be used any more.
    Downgrade,
}

impl Risk {
    /// Every risk.
    pub const ALL: [Self; 3] = [Self::Quorum, Self::EvenVoters, Self::Downgrade];

    /// The name to accept it by.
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
