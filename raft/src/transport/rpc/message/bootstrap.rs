//! Messages for nodes that are not members of the cluster.

use bytes::Bytes;
use hearthdb_state::command::key::Key;
use hearthdb_state::types::membership_codec::MemberAddressV1;
use serde::{Deserialize, Serialize};

/// A bootstrap request from an empty node. See [`crate::membership::bootstrap`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct BootstrapRequestV1 {
    /// ID of the cluster whose invitation the node has persisted, if any.
    pub(crate) cluster_id: Option<u128>,
    /// The initial members, with IDs assigned in name order.
    pub(crate) members: Vec<(u64, MemberAddressV1)>,
}

/// The responder's bootstrap status, or the bootstrap node's decision about the caller.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum BootstrapResponseV1 {
    /// The responder belongs to no cluster and has the same `initial_cluster`.
    Empty,
    /// The responder durably belongs to this cluster. The cluster ID is reported as 0 unless the
    /// caller already knew it.
    Member { cluster_id: u128 },
    /// The responder belongs to no cluster but has a different `initial_cluster`, given here.
    ListMismatch(String),
    /// The caller should persist this invitation and send another request.
    Invited { cluster_id: u128 },
    /// The bootstrap node has durably recorded that the caller joined.
    Admitted { cluster_id: u128 },
    /// The caller joined the cluster earlier and has since lost its data. The cluster ID may be 0,
    /// as in [`Self::Member`].
    Lost { cluster_id: u128 },
    /// The responder's cluster was bootstrapped with a member list that differs from the caller's.
    /// `members` is the current list.
    /// The cluster ID may be 0, as in [`Self::Member`].
    FormedWith { cluster_id: u128, members: String },
    /// Not sent since protocol version 13. Its number must not be reused.
    Restored,
    /// Like [`Self::Empty`], but the responder has found backups. Since protocol version 17.
    EmptyWithBackups,
}

impl BootstrapResponseV1 {
    /// Returns whether the response indicates that a cluster exists.
    pub(crate) fn indicates_existing_cluster(&self) -> bool {
        !matches!(self, Self::Empty | Self::EmptyWithBackups | Self::ListMismatch(_))
    }
}

/// A node's reaction to an older cluster. See [`crate::store::repair::superseded`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum PrecedenceV1 {
    /// The node stops.
    Yields,
    /// The conditions for stopping are not met.
    Continues,
    /// An operator has confirmed the node's cluster.
    Confirmed,
}

/// The access policy after a linearizable read. See [`crate::policy_follower`].
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct PolicyV1 {
    pub(crate) cluster_id: u128,
    /// See [`ApplicationV1::required_name`].
    pub(crate) application: Option<String>,
    pub(crate) clock_ms: u64,
    /// The peer addresses of the members.
    pub(crate) peers: Vec<String>,
    /// The sum of the hashes of the records, so 0 for an empty policy.
    pub(crate) digest: u64,
    /// The internal keys and their values, or `None` if the caller has them.
    pub(crate) records: Option<Vec<(Key, Bytes)>>,
}

/// The application of a node. See [`crate::membership::application`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct ApplicationV1 {
    pub(crate) name: String,
    pub(crate) version: String,
    /// The name in the node's replicated state.
    pub(crate) recorded: Option<String>,
}

impl ApplicationV1 {
    /// Returns the name that a new node must accept.
    pub(crate) fn required_name(&self) -> &str {
        self.recorded.as_ref().unwrap_or(&self.name)
    }
}
