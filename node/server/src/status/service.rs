//! How each node serves its clients, and the query for that of all members and compute-only nodes.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use hearthdb_api::service::{ComputeNode, ServiceStatus};
use hearthdb_raft::{AttachedNode, Encoding, RaftStore, Topic};

use crate::request::node_state::NodeState;

pub const TOPIC: Topic<(), ServiceStatus> = Topic::report("service", Encoding::JSON);
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(500);

/// Returns the `program` and the `program_error` of this node's [`ServiceStatus`].
pub type ProgramReporter = Box<dyn Fn() -> (String, Option<String>) + Send + Sync>;

/// Handles [`TOPIC`].
pub fn local_report(node: &NodeState) -> ServiceStatus {
    let (program, error) = node.hosted.program.get().map(|report| report()).unzip();
    ServiceStatus { program, program_error: error.flatten(), failures: node.failures.list() }
}

/// Returns the reports of the members by ID, and the compute-only nodes. A member is missing if it is
/// unreachable, or of release 0.8.0.
pub async fn query_nodes(
    node: &NodeState,
    store: &RaftStore,
) -> (BTreeMap<u64, ServiceStatus>, Vec<ComputeNode>) {
    let query = |attached: AttachedNode| async move {
        let service = attached.query(&TOPIC, &(), RESPONSE_TIMEOUT).await.ok();
        ComputeNode { name: attached.name, http: attached.http, service }
    };
    let queries = Vec::from_iter(node.compute_nodes().into_iter().map(query));
    let (members, compute_nodes) = tokio::join!(store.query_members(&TOPIC), join_all(queries));
    (members.into_iter().map(|(id, _, report)| (id, report)).collect(), compute_nodes)
}
