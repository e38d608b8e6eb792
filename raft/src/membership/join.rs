//! What a node that joins and the leader say to each other; see [`crate::membership::joining`].

use serde::{Deserialize, Serialize};

use crate::consensus::member::Role;
use crate::consensus::memberships::MemberAddressV1;
use crate::membership::refusal::ChangeRefusal;

/// A node that wants to be a member. Frozen, as all that peers send.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Join {
    pub(crate) name: String,
    pub(crate) peer: String,
    pub(crate) http: String,
    pub(crate) role: Role,
    /// The member whose place it takes, by name or id.
    pub(crate) replaces: Option<String>,
    /// The place that its disk says it has, by id.
    pub(crate) place: Option<u64>,
    /// The newest level that it knows.
    pub(crate) level: u16,
}

/// What becomes of it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum JoinAnswer {
    /// The leader is at this address.
    Ask(String),
    /// Nobody can say at the moment, for this reason.
    Wait(String),
    /// There is a place for it, which it is to write down.
    Place(PlaceV1),
    /// It has taken its place.
    Taken(PlaceV1),
    /// It cannot join.
    Refused(ChangeRefusal),
}

/// Where it belongs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PlaceV1 {
    pub(crate) cluster_id: u128,
    pub(crate) id: u64,
    pub(crate) members: Vec<(u64, MemberAddressV1)>,
}
