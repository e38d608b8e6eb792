//! A member of the cluster.

use std::fmt;

use crate::command::level::LEVEL_7;

/// The start of the name of a member that was reserved only by its peer address. The node that joins
/// from that address takes its ID and renames it.
pub const UNNAMED_MEMBER_PREFIX: &str = "unstarted-";

/// A cluster member, as recorded in the replicated membership.
///
/// Addresses are stored as configured, including host names, and are resolved on each connection
/// attempt. A slow or failed lookup falls back to the previous result.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Member {
    /// The configured, unique name of the node.
    pub name: String,
    /// `host:port` of the peer listener. Empty for a reserved member whose address is not known
    /// yet.
    pub peer: String,
    /// `host:port` of the HTTP listener. Empty until the member has advertised it.
    pub http: String,
    /// The member's intended role.
    pub role: MemberRole,
    /// ID of the member that this one replaces once it has caught up.
    pub replaces: Option<u64>,
    /// Whether this is a reserved member that no node has claimed yet.
    pub reserved: bool,
    /// Reserved for a key that proves the member's identity. Currently always empty.
    pub public_key: Vec<u8>,
    /// The cluster's feature level, which all members support. It is the same in every member
    /// record.
    pub level: u16,
}

/// Intended role of a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, serde::Serialize, serde::Deserialize)]
pub enum MemberRole {
    /// Votes once it has caught up.
    #[default]
    Voter,
    /// Replicates all data and serves all requests, but never votes.
    Learner,
}

impl Member {
    /// Returns whether the member was reserved [without a name](UNNAMED_MEMBER_PREFIX).
    #[must_use]
    pub fn is_unnamed(&self) -> bool {
        self.reserved && self.name.starts_with(UNNAMED_MEMBER_PREFIX)
    }

    /// A voter with only a name and a peer address, at the feature level of the first release.
    #[must_use]
    pub fn new(name: impl Into<String>, peer: impl Into<String>) -> Self {
        Self {
            name: name.into(),
            peer: peer.into(),
            http: String::new(),
            role: MemberRole::Voter,
            replaces: None,
            reserved: false,
            public_key: Vec::new(),
            level: LEVEL_7,
        }
    }
}

/// Required by openraft. No real member is created from the default.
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

/// Returns the cluster's feature level, which is the minimum over all members.
pub fn cluster_feature_level<'a>(members: impl Iterator<Item = &'a Member>) -> u16 {
    members.map(|member| member.level).min().unwrap_or(LEVEL_7)
}
