//! Startup check that the data directory belongs to the cluster at its members' addresses.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures_util::future::join_all;
use hearthdb_state::types::member::{Member, MemberRole};
use hearthdb_storage::disk::data_dir::{DataDir, Identity, LOG_DIR};
use hearthdb_storage::log::LogStore;

use crate::messages::member_change::quorum;
use crate::store::errors::{OpenError, run_blocking};
use crate::store::options::StoreOptions;
use crate::store::repair::refusal;
use crate::store::repair::superseded::{self, ClusterPrecedence, STARTUP_TIMEOUT};
use crate::store::startup::storage;
use crate::transport::handshake::client::{ConnectError, is_same_cluster};
use crate::transport::handshake::message::{
    Channel, HandshakeRejection, HandshakeV1, LocalIdentity,
};
use crate::transport::handshake::registry::{PeerRegistry, Refusal};
use crate::transport::handshake::server::serve_handshakes;
use crate::transport::socket::tcp::TcpListener;

/// Fails if the node's cluster is superseded, if another cluster has taken its place (see
/// [`may_start`]), or if a member reports that this node is already running elsewhere.
pub(crate) async fn check(
    options: &StoreOptions,
    identity: &Identity,
    data_dir: &Arc<DataDir>,
    registry: &Arc<PeerRegistry>,
    listener: &TcpListener,
) -> Result<(), OpenError> {
    // Loading the checkpoint repairs or reports an unreadable manifest.
    let stored = storage::load_membership(Arc::clone(data_dir)).await.unwrap_or_default();
    let mut members = identity.current_members(&stored);
    let precedence = ClusterPrecedence::new(options, identity, registry);
    if let Some(caller) = superseded::read_marker(data_dir.path())? {
        // As a foreign node, this one would keep the members of the older cluster from starting.
        let empty = LocalIdentity { cluster_id: 0, node_id: 0, name: &identity.name };
        tokio::select! {
            notified = precedence.notify_members(caller, &members, STARTUP_TIMEOUT) => notified?,
            never = serve_handshakes(listener, &empty, registry) => match never {},
        }
    }
    let check = async {
        let mut foreign = probe_peers(options, identity, &members, registry).await?;
        // After a crash, the log may have a newer membership. Reading it twice delays the start, so
        // only a doubt justifies that. Opening the log salvages or reports an unreadable one.
        let log_dir = data_dir.path().join(LOG_DIR);
        if foreign.is_some()
            && let Ok(Some(logged)) =
                run_blocking(move || LogStore::stored_membership(&log_dir)).await
            && logged.log_id() > stored.log_id()
        {
            members = identity.current_members(&logged);
            foreign = probe_peers(options, identity, &members, registry).await?;
        }
        let Some(ForeignPeers { members: addresses, mut others }) = foreign else { return Ok(()) };
        let mut displaced = precedence.claim_members(&members, &addresses, STARTUP_TIMEOUT).await;
        // Any cluster may use the former address of a member that has moved.
        displaced.retain(|member| {
            let configured = options.initial_cluster.iter().find(|it| it.name == member.name);
            configured.is_none_or(|it| addresses.values().any(|foreign| *foreign == it.peer))
        });
        let is_voter = |member: &Member| member.role == MemberRole::Voter && !member.reserved;
        let voters = members.iter().filter(|(_, member)| is_voter(member)).count();
        if may_start(voters, displaced.iter().filter(|it| is_voter(it)).count(), others.len()) {
            return Ok(());
        }
        others.extend(displaced.iter().map(ToString::to_string));
        let (path, cluster_id) = (options.data_dir.display().to_string(), identity.cluster_id);
        Err(OpenError::ClusterMismatch { path, cluster_id, others: others.join(", ") })
    };
    // Serve handshakes meanwhile, because the other nodes may be running the same check.
    let own = LocalIdentity::from(identity);
    tokio::select! {
        checked = check => checked,
        never = serve_handshakes(listener, &own, registry) => match never {},
    }
}

/// The nodes of other clusters that a starting node has found.
struct ForeignPeers {
    /// Their addresses, by the ID of the member that was expected there.
    members: BTreeMap<u64, String>,
    /// The configured peers among them that are not members.
    others: Vec<String>,
}

/// Returns the foreign peers, if there are any and no peer belongs to the node's own cluster.
async fn probe_peers(
    options: &StoreOptions,
    identity: &Identity,
    members: &[(u64, Member)],
    registry: &PeerRegistry,
) -> Result<Option<ForeignPeers>, OpenError> {
    registry.record_known_members(members, &options.initial_cluster);
    let Identity { cluster_id, node_id, name, .. } = identity;
    let path = options.data_dir.display().to_string();
    let is_known = |name: &str| {
        members.iter().chain(&identity.initial_members).any(|(_, member)| member.name == name)
    };
    // The IDs of these peers are unknown. A peer that rejects only the node ID belongs to the same
    // cluster.
    let configured = options.initial_cluster.iter().filter(|member| !is_known(&member.name));
    let configured = configured.map(|member| (0, member.to_string(), &member.peer));
    let to_join =
        options.join.iter().filter(|it| members.iter().all(|(_, member)| member.peer != **it));
    let to_join = to_join.map(|address| (0, address.clone(), address));
    let others = members.iter().filter(|(id, _)| id != node_id);
    let others = others.map(|(id, member)| (*id, member.to_string(), &member.peer));
    let probes = others.chain(configured).chain(to_join).map(|(id, peer, address)| async move {
        let handshake = HandshakeV1::new(Channel::Control, *cluster_id, *node_id, name, id);
        (id, peer, registry.connect(address, &handshake).await)
    });
    let (mut has_found_cluster, mut foreign) = (false, Vec::new());
    for (id, peer, response) in join_all(probes).await {
        if let Err(ConnectError::Rejected {
            rejection: rejection @ HandshakeRejection::DuplicateProcess { .. },
            ..
        }) = response
        {
            refusal::write_marker(&options.data_dir, Refusal::Copy { by: id }).await;
            return Err(OpenError::DuplicateNode { path, by: peer, rejection });
        }
        match is_same_cluster(&response) {
            Some(true) => has_found_cluster = true,
            Some(false) if id == 0 => foreign.push(peer),
            _ => {}
        }
    }
    let members = registry.take_foreign_addresses();
    let is_clear = has_found_cluster || members.is_empty() && foreign.is_empty();
    Ok((!is_clear).then_some(ForeignPeers { members, others: foreign }))
}

/// Returns whether a node that found none of its cluster may start. An address may have been
/// reassigned, so it does while the remaining voters can form a majority. Other configured peers
/// matter only to a sole voter, which would serve the wrong data beside them.
fn may_start(voters: usize, foreign_voters: usize, other_foreign_peers: usize) -> bool {
    match voters {
        0 | 1 => foreign_voters + other_foreign_peers == 0,
        _ => voters - foreign_voters >= quorum(voters),
    }
}

#[test]
fn foreign_node_at_member_address_does_not_block_majority() {
    for case @ (voters, foreign_voters, elsewhere, expected) in [
        (3, 0, 0, true),
        (3, 1, 0, true),
        (3, 2, 0, false),
        (5, 2, 0, true),
        (5, 3, 0, false),
        (2, 1, 0, false),
        (1, 0, 0, true),
        (1, 0, 1, false),
        // The configuration still lists machines that another cluster now uses.
        (3, 0, 3, true),
    ] {
        assert_eq!(may_start(voters, foreign_voters, elsewhere), expected, "{case:?}");
    }
}
