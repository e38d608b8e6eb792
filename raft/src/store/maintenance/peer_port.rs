//! Closes the peer port of a node that has generated its secret while it was already a member.
//!
//! Below feature level 14, any other member may return to release 0.8.0, which cannot authenticate
//! with such a secret. Nor can a member that requires no credentials, or cannot read this node's files.
//! The port stays open for them, because closing it would split the cluster.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use hearthdb_io::threads::blocking::blocking;
use hearthdb_state::command::level::LEVEL_14;
use hearthdb_state::types::member::Member;

use crate::consensus::state_machine::{StateHandle, latest_membership};
use crate::store::leader_router::LeaderRouter;
use crate::transport::handshake::client::with_handshake_timeout;
use crate::transport::handshake::registry::PeerRegistry;
use crate::transport::socket::options::SEND_TIMEOUT;
use crate::transport::socket::tls::{self, PeerIdentity, PeerSecurity};

const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Returns once the port is closed, or at once if it needs no closing.
pub(in crate::store) async fn close(router: Arc<LeaderRouter>, state: StateHandle, node_id: u64) {
    let registry = &router.peers.registry;
    let generated = registry.security().and_then(PeerSecurity::generated_secret);
    let Some(secret) = generated.filter(|it| it.has_plaintext_peers()).cloned() else { return };
    loop {
        let membership = latest_membership(&router.raft);
        let others = membership.nodes().filter(|(id, it)| **id != node_id && !it.reserved);
        let others = Vec::from_iter(others.map(|(_, member)| member));
        // A node that has only just started or joined does not know the members yet.
        if membership.nodes().next().is_none() {
            tokio::time::sleep(CHECK_INTERVAL).await;
            continue;
        }
        let reason = if !others.is_empty() && state.feature_level() < LEVEL_14 {
            Some("run `hearth cluster upgrade --commit` once every member is upgraded".to_owned())
        } else {
            unauthenticated_members(&others, registry).await
        };
        let Some(reason) = reason else { break };
        if registry.log_throttle.should_log(format!("open peer port: {reason}")) {
            tracing::warn!("the peer port still accepts members without a secret: {reason}");
        }
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
    let closed = blocking(move || secret.require_authentication()).await;
    match closed.map_err(std::io::Error::other).flatten() {
        Ok(()) => tracing::info!("the peer port now requires a secret"),
        Err(error) => tracing::error!(%error, "cannot record that the peer port requires a secret"),
    }
}

/// Names the members with which this node cannot authenticate, and the remedy.
async fn unauthenticated_members(members: &[&Member], registry: &PeerRegistry) -> Option<String> {
    let probes = members.iter().map(async |member| {
        let endpoint = registry.endpoint(&member.peer);
        let connect = tls::connect(&endpoint, registry.security(), SEND_TIMEOUT);
        let identity = with_handshake_timeout(connect).await.map(|stream| stream.peer_identity);
        (!matches!(identity, Ok(PeerIdentity::SharedSecret))).then(|| member.name.clone())
    });
    let names = Vec::from_iter(join_all(probes).await.into_iter().flatten()).join(", ");
    (!names.is_empty()).then(|| {
        format!(
            "cannot authenticate {names}. Start each with credentials, as this node's user and on \
             this machine, or give all nodes the same security.peer_secret"
        )
    })
}
