//! Cluster status as seen by one node: `GET /v1/cluster`.

use std::collections::BTreeMap;

pub use hearth_api::membership::MemberRole as Role;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::client::{Call, Client};
use crate::error::Error;
use crate::retry::RequestKind;

/// Cluster status as seen by `node`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterStatus {
    /// The cluster ID, in hexadecimal.
    pub cluster_id: String,
    /// Name of the responding node.
    pub node: String,
    /// Name of the leader, or `None` if there is no leader.
    pub leader: Option<String>,
    /// The Raft term.
    pub term: u64,
    /// The store's revision.
    pub revision: u64,
    /// The cluster's feature level, which every member supports. Raised only by
    /// `hearth cluster upgrade --commit`.
    pub level: u16,
    /// Whether a change to the voter set is in progress.
    pub changing: bool,
    /// The reason the responding node was removed from the cluster, or `None` if it is still a
    /// member.
    pub removed: Option<String>,
    /// Every member, voters and learners.
    pub members: Vec<Member>,
    /// Fields unknown to this client, preserved so that callers get the complete response.
    #[serde(flatten)]
    pub more: BTreeMap<String, Value>,
}

/// A cluster member. Fields that the member reports itself are `None` while it is unreachable.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// The member ID, unique within the cluster.
    pub id: u64,
    /// The member name.
    pub name: String,
    /// The current role.
    pub role: Role,
    /// The target role. A new member is promoted to voter once it has caught up.
    pub wanted_role: Option<Role>,
    /// Whether the member is reserved and has never joined.
    pub awaited: bool,
    /// The member that this one replaces once it has caught up.
    pub replaces: Option<String>,
    /// The current Raft state.
    pub state: State,
    /// The peer address, as `host:port`.
    pub peer: String,
    /// The client address, as `host:port`.
    pub http: Option<String>,
    /// The server version.
    pub version: Option<String>,
    /// The highest feature level that the member supports.
    pub level_max: Option<u16>,
    /// The member's Raft term.
    pub term: Option<u64>,
    /// Index of the member's last log entry.
    pub last_log_index: Option<u64>,
    /// Index of the member's last applied entry.
    pub applied_index: Option<u64>,
    /// Number of entries by which the member lags the leader.
    pub lag: Option<u64>,
    /// Time since the last contact with the member, in milliseconds.
    pub last_contact_ms: Option<u64>,
    /// Free space on the member's data disk, in bytes.
    pub disk_free_bytes: Option<u64>,
    /// Size of the member's data set, in bytes.
    pub data_bytes: Option<u64>,
    /// Number of keys on the member.
    pub keys: Option<u64>,
    /// The member's current error, if any.
    pub error: Option<String>,
    /// Fields unknown to this client.
    #[serde(flatten)]
    pub more: BTreeMap<String, Value>,
}

/// The current Raft state of a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum State {
    /// Accepts writes.
    Leader,
    /// Follows the leader.
    Follower,
    /// Is campaigning for leadership.
    Candidate,
    /// Receives the log but does not vote.
    Learner,
    /// Cannot be reached by the responding node.
    Unreachable,
    /// A state that this client does not know.
    #[serde(other)]
    Unknown,
}

impl ClusterStatus {
    /// Returns the number of voters.
    pub fn voter_count(&self) -> usize {
        self.members
            .iter()
            .filter(|member| member.role == Role::Voter)
            .count()
    }

    /// Returns the number of voters that the responding node can reach, including itself.
    pub fn reachable_voter_count(&self) -> usize {
        let reachable =
            |member: &&Member| member.role == Role::Voter && member.state != State::Unreachable;
        self.members.iter().filter(reachable).count()
    }

    /// Returns the number of voters needed to commit a write.
    pub fn quorum(&self) -> usize {
        self.voter_count() / 2 + 1
    }
}

impl Client {
    /// Returns the cluster status as seen by the responding node.
    pub async fn cluster(&self) -> Result<ClusterStatus, Error> {
        self.call(Call::get(RequestKind::Read, "/v1/cluster"))
            .await?
            .json()
    }
}
