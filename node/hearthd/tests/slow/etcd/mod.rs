//! The etcd v3 API, through Hearth's own gRPC client and the JSON gateway.

mod gateway;
mod kv;
mod lease;
mod load;
mod migrate;
mod server;
mod services;
mod users;
mod watch;

use hearth_etcd_api::Client;
use hearth_testing::cluster::Cluster;
use hearth_testing::cluster::options::{Options, STABLE_LEADER_FLAGS};
use hearth_testing::etcd_requests::{delete_range, put_request, range, txn};

use crate::fixture::start_cluster;

/// Starts `nodes` nodes that serve the etcd API, and connects a client to each.
async fn start(nodes: usize) -> (Cluster, Vec<Client>) {
    start_with(Options::new(nodes).flags(STABLE_LEADER_FLAGS)).await
}

/// Like [`start`], with other options. The clients send no token.
async fn start_with(options: Options) -> (Cluster, Vec<Client>) {
    let options = Options { etcd_api: true, ..options };
    let cluster = start_cluster(options).await;
    let mut clients = Vec::new();
    for node in cluster.nodes() {
        clients.push(node.etcd_client().await.unwrap());
    }
    (cluster, clients)
}
