//! Startup check that the data directory belongs to the same cluster as the peers at the known
//! addresses.

use std::sync::Arc;

use hearth_state::types::member_change::quorum;
use hearth_state::types::raft::StoredMembership;
use hearth_storage::disk::data_dir::{DataDir, Identity};

use crate::store::errors::OpenError;
use crate::store::options::StoreOptions;
use crate::store::startup::storage;
use crate::transport::handshake::client::{ConnectError, is_same_cluster};
use crate::transport::handshake::message::{Channel, HandshakeRejection, HandshakeV1};
use crate::transport::handshake::registry::PeerRegistry;

/// A summary of the peers' handshake responses.
#[derive(Debug, Default)]
struct ProbeResults {
    /// Number of members when this node joined, including itself.
    member_count: usize,
    /// Whether any peer belongs to this node's cluster.
    found_own_cluster: bool,
    /// Names and addresses of the peers that belong to a different cluster.
    foreign_peers: Vec<String>,
    /// Number of foreign peers that responded at a member's address.
    foreign_member_count: usize,
}

impl ProbeResults {
    /// Returns whether this node may start. It may not if every peer that responded at a configured
    /// address is foreign. A member's address, however, may have been reassigned to another node.
    /// Startup then continues as long as the remaining members can form a majority, even if none of
    /// them is running yet.
    fn may_start(&self) -> bool {
        let remaining = self.member_count.saturating_sub(self.foreign_member_count);
        let can_be_majority = self.foreign_peers.len() == self.foreign_member_count
            && remaining >= quorum(self.member_count);
        self.foreign_peers.is_empty() || self.found_own_cluster || can_be_majority
    }
}

/// Records the configured addresses of the members known at join time, because they may all have
/// moved since.
fn record_configured_addresses(
    options: &StoreOptions,
    identity: &Identity,
    registry: &PeerRegistry,
) {
    for (id, member) in &identity.initial_members {
        if let Some(configured) =
            options.initial_cluster.iter().find(|other| other.name == member.name)
        {
            registry.record_configured_address(*id, &configured.peer);
        }
    }
}

/// Checks whether the members known at join time and the configured peers belong to this node's
/// cluster. Fails if they do not (see [`ProbeResults::may_start`]), or if one of them reports that
/// this node is already running elsewhere.
pub(crate) async fn check(
    options: &StoreOptions,
    identity: &Identity,
    data_dir: &Arc<DataDir>,
    registry: &PeerRegistry,
) -> Result<(), OpenError> {
    record_configured_addresses(options, identity, registry);
    let known = |name: &str| identity.initial_members.iter().any(|(_, member)| member.name == name);
    // The IDs of these peers are unknown. A peer that rejects only the node ID belongs to the same
    // cluster.
    let configured = options.initial_cluster.iter().filter(|member| !known(&member.name));
    let configured = configured.map(|member| (0, member.to_string(), &member.peer));
    let to_join = options.join.iter().map(|address| (0, address.clone(), address));
    let others = identity.initial_members.iter().filter(|(id, _)| *id != identity.node_id);
    let others = others.map(|(id, member)| (*id, member.to_string(), &member.peer));
    let others = others.chain(configured).chain(to_join).map(|(id, member, address)| async move {
        let handshake = HandshakeV1::new(
            Channel::Control,
            identity.cluster_id,
            identity.node_id,
            &identity.name,
            id,
        );
        (id, member, registry.connect(address, &handshake).await)
    });
    let mut results =
        ProbeResults { member_count: identity.initial_members.len(), ..ProbeResults::default() };
    for (id, member, response) in futures_util::future::join_all(others).await {
        if let Err(ConnectError::Rejected {
            rejection: duplicate @ HandshakeRejection::DuplicateProcess { .. },
            ..
        }) = response
        {
            let path = options.data_dir.display().to_string();
            return Err(OpenError::DuplicateNode { path, by: member, rejection: duplicate });
        }
        match is_same_cluster(&response) {
            Some(true) => results.found_own_cluster = true,
            Some(false) => {
                results.foreign_peers.push(member);
                results.foreign_member_count += usize::from(id != 0);
            }
            None => {}
        }
    }
    let others = results.foreign_peers.join(", ");
    // The original members may all have been replaced since. The checkpoint has the current ones.
    if !results.may_start() {
        let membership = storage::load_membership(Arc::clone(data_dir)).await?;
        results.found_own_cluster = any_member_in_cluster(identity, &membership, registry).await;
    }
    if !results.may_start() {
        let path = options.data_dir.display().to_string();
        return Err(OpenError::ClusterMismatch { path, cluster_id: identity.cluster_id, others });
    }
    if !others.is_empty() {
        tracing::warn!(
            others,
            "some peer addresses are used by nodes of another cluster; continuing without them"
        );
    }
    Ok(())
}

/// Returns whether any other member of `membership` belongs to this node's cluster.
async fn any_member_in_cluster(
    identity: &Identity,
    membership: &StoredMembership,
    registry: &PeerRegistry,
) -> bool {
    let others = membership.nodes().filter(|(id, _)| **id != identity.node_id);
    let probes = others.map(|(id, member)| async move {
        let handshake = HandshakeV1::new(
            Channel::Control,
            identity.cluster_id,
            identity.node_id,
            &identity.name,
            *id,
        );
        is_same_cluster(&registry.connect(&member.peer, &handshake).await) == Some(true)
    });
    futures_util::future::join_all(probes).await.contains(&true)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn foreign_node_at_member_address_does_not_block_majority() {
        // Columns: members, whether one responded, foreign nodes at member addresses, foreign nodes
        // at other addresses, expected result.
        for (members, found_own_cluster, foreign_members, elsewhere, may_start) in [
            (3, false, 0, 0, true),
            (3, false, 1, 0, true),
            (3, true, 1, 0, true),
            (3, false, 2, 0, false),
            (5, false, 2, 0, true),
            (5, false, 3, 0, false),
            (2, false, 1, 0, false),
            // The data directory belongs to a node of another cluster.
            (1, false, 0, 1, false),
            (3, false, 1, 1, false),
            (3, true, 0, 1, true),
        ] {
            let foreign = vec!["n9".to_owned(); foreign_members + elsewhere];
            let results = ProbeResults {
                member_count: members,
                found_own_cluster,
                foreign_peers: foreign,
                foreign_member_count: foreign_members,
            };
            assert_eq!(results.may_start(), may_start, "{results:?}");
        }
    }
}
