//! A member of the cluster.

use std::fmt;

use crate::command::level::LEVEL_OLDEST;

/// A member of the cluster, as the replicated membership knows it.
///
/// Addresses are kept as they were given, host names included, and resolved at each connect.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Member {
    /// The configured, unique name of the node.
    pub name: String,
    /// `host:port` of its peer listener; empty while it is awaited and has not said so.
    pub peer: String,
    /// `host:port` of its HTTP listener; empty until it has said so.
    pub http: String,
    /// What it is to be.
    pub role: Role,
    /// The member whose place it takes as soon as it has caught up, by id.
    pub replaces: Option<u64>,
    /// Whether no node has taken this place yet.
    pub awaited: bool,
    /// Room for the key that it will prove its identity with; empty so far.
    pub public_key: Vec<u8>,
    /// The level of the cluster, the same in every record: what all members can do.
    pub level: u16,
}

/// What a member is to be.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, serde::Serialize, serde::Deserialize)]
pub enum Role {
    /// It votes, as soon as it has caught up.
    #[default]
    Voter,
    /// It has everything and answers everything, and never votes.
    Learner,
}

impl Member {
    /// A voter with only a name and a peer address, at the oldest supported feature level.
    #[must_use]
    pub fn new(name: impl Into<String>, peer: impl Into<String>) -> Self {
        Self {
            name: name.into(),
            peer: peer.into(),
            http: String::new(),
            role: Role::Voter,
            replaces: None,
            awaited: false,
            public_key: Vec::new(),
            level: LEVEL_OLDEST,
        }
    }
}

/// openraft asks for one; no member is ever made of it.
impl Default for Member {
    fn default() -> Self {
        Self::new("", "")
    }
}

impl fmt::Display for Member {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({})", self.name, self.peer)
    }
}
