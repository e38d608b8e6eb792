//! Keeps a data directory below [`LEVEL_OLDEST`] unchanged until every member runs a supported
//! release, so that the operator can still return to the release that wrote it.
//!
//! The handshake refuses an older release, so any other response proves a supported one. A member
//! that does not respond may still be old, and is waited for.
//!
//! The files cannot tell an old cluster from a node that only missed the entry that raised the level.
//! The wait therefore also ends once any member runs Raft: that member has a higher level, or has
//! completed this wait.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use hearthdb_state::command::level::LEVEL_OLDEST;
use hearthdb_state::types::member::Member;
use hearthdb_storage::disk::data_dir::{DataDir, Identity};
use hearthdb_storage::disk::upgrade;
use tokio::sync::Notify;

use crate::store::errors::{OpenError, run_blocking};
use crate::store::options::StoreOptions;
use crate::transport::handshake::client::ConnectError;
use crate::transport::handshake::message::{
    Channel, HandshakeRejection, HandshakeV1, LocalIdentity,
};
use crate::transport::handshake::registry::PeerRegistry;
use crate::transport::handshake::server::{InboundConnection, serve_handshakes_with};
use crate::transport::socket::tcp::TcpListener;

/// Delay before the members are contacted again.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// Returns once the node may open its storage, which is at once unless its files are outdated.
pub(super) async fn wait_for_members(
    options: &StoreOptions,
    identity: &Identity,
    data_dir: &Arc<DataDir>,
    registry: &PeerRegistry,
    listener: &TcpListener,
) -> Result<(), OpenError> {
    let path = data_dir.path().to_owned();
    let own_identity = identity.clone();
    let peers = run_blocking(move || Ok(upgrade::outdated_peers(&path, &own_identity))).await??;
    if peers.is_empty() {
        return Ok(());
    }
    registry.record_known_members(&peers, &options.initial_cluster);
    let leader_contact = Notify::new();
    let inspect = async |mut caller: InboundConnection| {
        let from = caller.handshake.from;
        match caller.handshake.channel {
            // Every member that this node knows may have been replaced.
            Channel::Append => leader_contact.notify_one(),
            // The caller may have moved.
            Channel::Control if peers.iter().any(|(id, _)| *id == from) => {
                registry.record_advertised_addresses(from, &caller.read_node_info().await?);
            }
            _ => {}
        }
        Ok(())
    };
    let own = LocalIdentity::from(identity);
    tokio::select! {
        biased;
        () = leader_contact.notified() => {}
        () = poll_until_upgraded(identity, &peers, registry) => {}
        never = serve_handshakes_with(listener, &own, registry, &inspect) => match never {},
    }
    Ok(())
}

async fn poll_until_upgraded(
    identity: &Identity,
    peers: &[(u64, Member)],
    registry: &PeerRegistry,
) {
    use HandshakeRejection::{EmptyNode, NodeMismatch, NotMember};

    let Identity { cluster_id, node_id, name, .. } = identity;
    loop {
        let probes = peers.iter().map(|(id, member)| async move {
            let handshake = HandshakeV1::new(Channel::Control, *cluster_id, *node_id, name, *id);
            (member, registry.connect(&member.peer, &handshake).await)
        });
        let mut blockers = Vec::new();
        for (member, response) in join_all(probes).await {
            match response {
                // The member runs Raft.
                Ok(_) | Err(ConnectError::Rejected { rejection: NotMember { .. }, .. }) => return,
                // It is starting too.
                Err(ConnectError::NotAdmitted { .. }) => {}
                // It has lost its data, and replaces itself.
                Err(ConnectError::Rejected {
                    rejection: EmptyNode { name } | NodeMismatch { name, .. },
                    ..
                }) if name == member.name => {}
                Err(error) => blockers.push(format!("{} at {error}", member.name)),
            }
        }
        if blockers.is_empty() {
            return;
        }
        let blocked_by = blockers.join("; ");
        if registry.log_throttle.should_log(&blocked_by) {
            tracing::warn!(
                blocked_by,
                "data_dir is below feature level {LEVEL_OLDEST}, and stays unchanged until every \
                 member runs this version. Start the other members with it. If one is lost, start \
                 an empty node with its name and address, or run `hearth cluster recover`"
            );
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}
