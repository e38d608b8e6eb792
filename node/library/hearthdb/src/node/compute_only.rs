//! The lifecycle of a node without a store.

use std::net::SocketAddr;
use std::sync::Arc;

use hearthdb_http::routes;
use hearthdb_raft::{PolicyFollower, StoreOptions};
use hearthdb_server::request::node_state::NodeState;
use hearthdb_server::security::Security;

use crate::config::options::NodeOptions;

/// Starts to follow the cluster's access policy, if this is a compute-only node with `join`.
pub(crate) fn follow_policy(
    options: &NodeOptions,
    security: &Security,
) -> Option<Arc<PolicyFollower>> {
    let StoreOptions { name, application, join, .. } = &options.store;
    (options.is_compute_only && !join.is_empty()).then(|| {
        PolicyFollower::start(name, application.clone(), join.clone(), security.peers.clone())
    })
}

/// Lets the members that this node follows list it, and read its logs and metrics.
pub(crate) fn attach(node: &Arc<NodeState>, options: &NodeOptions, http_address: SocketAddr) {
    if let Some((follower, uplink)) = node.access.follower.as_ref().zip(node.uplink.get()) {
        routes::serve_members(node, &uplink.topics);
        let http = options.http_advertise.clone().unwrap_or_else(|| http_address.to_string());
        tokio::spawn(Arc::clone(uplink).attach(Arc::downgrade(follower), http));
    }
}

/// Waits until the followed cluster turns out to belong to another application, and returns the
/// error. Returns `None` if this node follows none.
pub(crate) async fn wait_for_failure(node: &NodeState) -> Option<String> {
    Some(node.access.follower.as_ref()?.wait_for_failure().await.to_owned())
}
