//! The lifecycle of a node without a store.

use std::sync::Arc;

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

/// Waits until the followed cluster turns out to belong to another application, and returns the
/// error. Returns `None` if this node follows none.
pub(crate) async fn wait_for_failure(node: &NodeState) -> Option<String> {
    Some(node.access.follower.as_ref()?.wait_for_failure().await.to_owned())
}
