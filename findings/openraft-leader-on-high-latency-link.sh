#!/usr/bin/env bash
# Three openraft nodes have a round-trip time of 120 ms and a heartbeat interval of 50 ms. The
# leader commits a write, and the cluster is then idle for one second. Does the next write succeed?
#
# Expected:     yes, after one round trip. The followers receive every heartbeat in time.
# Actual:       that write and all later writes are rejected with a ForwardToLeader that names no
#               leader. openraft times out each heartbeat before the next is due, and accepts writes
#               only if a majority has acknowledged a heartbeat or an entry within
#               election_timeout_max. No follower campaigns, because all still receive heartbeats.
# Consequence:  heartbeat_interval must exceed the longest round-trip time, or the transport must
#               return the response to an earlier heartbeat while the latest is in flight.
# Versions:     openraft and openraft-memstore 0.10.0-alpha.37. The source of 0.10.2 accepts late
#               responses (core/heartbeat/heartbeat_send.rs).
#
# Needs cargo. Writes only to a temporary directory. Exit status: 0 if the behaviour is unchanged, 1
# if it has changed, 2 if it cannot be tested.
set -euo pipefail
command -v cargo >/dev/null || { echo 'cargo is not installed' >&2; exit 2; }
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"

cargo init --quiet --name repro
cat >>Cargo.toml <<'MANIFEST'
openraft = "=0.10.0-alpha.37"
openraft-memstore = "=0.10.0-alpha.37"
tokio = { version = "1", features = ["macros", "rt-multi-thread", "time"] }
MANIFEST
cat >src/main.rs <<'PROGRAM'
use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::io::Cursor;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use openraft::async_runtime::WatchReceiver;
use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{RPCOption, RaftNetworkFactory, v2::RaftNetworkV2};
use openraft::raft::{AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, VoteRequest, VoteResponse};
use openraft::type_config::alias::{SnapshotOf, VoteOf};
use openraft::{Config, Raft};
use openraft_memstore::{ClientRequest, MemStateMachine, TypeConfig, new_mem_store};
use tokio::time::sleep;

/// One-way network latency.
const ONE_WAY: Duration = Duration::from_millis(60);

type Node = Raft<TypeConfig, Arc<MemStateMachine>>;

/// All nodes, by ID.
#[derive(Clone, Default)]
struct Nodes(Arc<Mutex<BTreeMap<u64, Node>>>);

struct Link {
    nodes: Nodes,
    to: u64,
}

impl RaftNetworkFactory<TypeConfig> for Nodes {
    type Network = Link;
    async fn new_client(&mut self, to: u64, (): &()) -> Link {
        Link { nodes: self.clone(), to }
    }
}

fn unreachable(reason: impl ToString) -> Unreachable<TypeConfig> {
    Unreachable::from_string(reason)
}

impl Link {
    /// Runs an RPC on the target node. The request is delivered even if the caller stops waiting.
    async fn call<T, F>(&self, handler: impl FnOnce(Node) -> F + Send + 'static) -> Result<T, RPCError<TypeConfig>>
    where
        T: Send + 'static,
        F: Future<Output = T> + Send,
    {
        let node = self.nodes.0.lock().unwrap().get(&self.to).cloned();
        let node = node.ok_or_else(|| RPCError::Unreachable(unreachable("not started")))?;
        let sent = tokio::spawn(async move {
            sleep(ONE_WAY).await;
            let response = handler(node).await;
            sleep(ONE_WAY).await;
            response
        });
        Ok(sent.await.unwrap())
    }
}

impl RaftNetworkV2<TypeConfig> for Link {
    type SnapshotData = Cursor<Vec<u8>>;
    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<TypeConfig>,
        _: RPCOption,
    ) -> Result<AppendEntriesResponse<TypeConfig>, RPCError<TypeConfig>> {
        let response = self.call(|node| async move { node.append_entries(request).await }).await?;
        response.map_err(|error| RPCError::Unreachable(unreachable(error)))
    }
    async fn vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        _: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        let response = self.call(|node| async move { node.vote(request).await }).await?;
        response.map_err(|error| RPCError::Unreachable(unreachable(error)))
    }
    async fn full_snapshot(
        &mut self,
        _: VoteOf<TypeConfig>,
        _: SnapshotOf<TypeConfig, Cursor<Vec<u8>>>,
        _: impl Future<Output = ReplicationClosed> + Send + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        Err(StreamingError::Unreachable(unreachable("no snapshot is needed")))
    }
}

async fn write(node: &Node, serial: u64) -> bool {
    let request = ClientRequest { client: "client".into(), serial, status: "written".into() };
    node.client_write(request).await.is_ok()
}

#[tokio::main]
async fn main() {
    let config = Config { heartbeat_interval: 50, election_timeout_min: 300, election_timeout_max: 600, ..Config::default() };
    let (config, nodes) = (Arc::new(config.validate().unwrap()), Nodes::default());
    for id in 1..=3 {
        let (log, state) = new_mem_store();
        let node = Raft::new(id, config.clone(), nodes.clone(), log, state).await.unwrap();
        nodes.0.lock().unwrap().insert(id, node);
    }
    let all: Vec<Node> = nodes.0.lock().unwrap().values().cloned().collect();
    all[0].initialize(BTreeSet::from([1, 2, 3])).await.unwrap();
    all[0].wait(Some(Duration::from_secs(10))).applied_index(Some(1), "the first entry of the term").await.unwrap();
    println!("immediately: {}", if write(&all[0], 1).await { "written" } else { "rejected" });

    sleep(Duration::from_secs(1)).await;
    let mut rejected = 0;
    for serial in 2..12 {
        rejected += usize::from(!write(&all[0], serial).await);
        sleep(Duration::from_millis(500)).await;
    }
    println!("after a second without writes: {rejected} of 10 rejected");
    let leaders: Vec<_> = all.iter().map(|node| node.metrics().borrow_watched().current_leader).collect();
    println!("leader according to each node: {leaders:?}");
}
PROGRAM
cargo build --quiet 2>log || { tail -30 log >&2; exit 2; }
target/debug/repro | tee output
[ "$(cat output)" = 'immediately: written
after a second without writes: 10 of 10 rejected
leader according to each node: [Some(1), Some(1), Some(1)]' ] ||
  { echo 'the behaviour has changed' >&2; exit 1; }
