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

use bytes::Bytes;
use hearth_etcd::Client;
use hearth_etcd::proto::{
    DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest, TxnRequestOp,
};
use hearth_testing::cluster::Cluster;
use hearth_testing::cluster::options::{Options, STABLE_LEADER_FLAGS};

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
        let address = node.etcd_address().to_string();
        clients.push(Client::connect(&address, None).await.unwrap());
    }
    (cluster, clients)
}

fn range(key: impl Into<Bytes>, range_end: impl Into<Bytes>) -> RangeRequest {
    RangeRequest { key: key.into(), range_end: range_end.into(), ..RangeRequest::default() }
}

fn delete_range(key: impl Into<Bytes>, range_end: impl Into<Bytes>) -> DeleteRangeRequest {
    DeleteRangeRequest { key: key.into(), range_end: range_end.into(), prev_kv: false }
}

fn put_request(key: impl Into<Bytes>, value: impl Into<Bytes>, lease: i64) -> PutRequest {
    PutRequest { key: key.into(), value: value.into(), lease, ..PutRequest::default() }
}

/// Returns a transaction without conditions.
fn txn(operations: impl IntoIterator<Item = TxnRequestOp>) -> TxnRequest {
    let success = operations.into_iter().map(|op| RequestOp { request: Some(op) });
    TxnRequest { success: success.collect(), ..TxnRequest::default() }
}
