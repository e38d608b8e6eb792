#!/usr/bin/env bash
# An openraft node with three entries in its log store is restarted. Which index does openraft
# report as flushed?
#
# Expected:     the last entry. The node read it from the store, and the metrics report it.
# Actual:       watch_log_progress() returns None until a leader makes the node write something.
#               After that, the value is correct.
# Consequence:  handle_transfer_leader() relies on this value. A restarted node with a complete log
#               waits half an election timeout and then rejects a leadership transfer as "not
#               flushed". The transfer target must be a node that a leader has written to since it
#               started.
# Versions:     openraft and openraft-memstore 0.10.0-alpha.37, on a follower.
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
use std::future::Future;
use std::io::Cursor;
use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::WatchReceiver;
use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{RPCOption, RaftNetworkFactory, v2::RaftNetworkV2};
use openraft::raft::{AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, VoteRequest, VoteResponse};
use openraft::entry::RaftEntry;
use openraft::impls::{Vote, leader_id_adv::LeaderId};
use openraft::type_config::alias::{EntryOf, LogIdOf, SnapshotOf, VoteOf};
use openraft::vote::RaftLeaderId;
use openraft::{Config, Raft};
use openraft_memstore::{MemLogStore, MemStateMachine, TypeConfig, new_mem_store};

/// A network on which every RPC fails. The follower only receives requests.
struct NoNetwork;

impl RaftNetworkFactory<TypeConfig> for NoNetwork {
    type Network = NoNetwork;
    async fn new_client(&mut self, _: u64, (): &()) -> NoNetwork {
        NoNetwork
    }
}

fn no_network() -> Unreachable<TypeConfig> {
    Unreachable::from_string("no network")
}

impl RaftNetworkV2<TypeConfig> for NoNetwork {
    type SnapshotData = Cursor<Vec<u8>>;
    async fn append_entries(
        &mut self,
        _: AppendEntriesRequest<TypeConfig>,
        _: RPCOption,
    ) -> Result<AppendEntriesResponse<TypeConfig>, RPCError<TypeConfig>> {
        Err(RPCError::Unreachable(no_network()))
    }
    async fn vote(
        &mut self,
        _: VoteRequest<TypeConfig>,
        _: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        Err(RPCError::Unreachable(no_network()))
    }
    async fn full_snapshot(
        &mut self,
        _: VoteOf<TypeConfig>,
        _: SnapshotOf<TypeConfig, Cursor<Vec<u8>>>,
        _: impl Future<Output = ReplicationClosed> + Send + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        Err(StreamingError::Unreachable(no_network()))
    }
}

type Node = Raft<TypeConfig, Arc<MemStateMachine>>;

async fn start(log: &Arc<MemLogStore>, state: &Arc<MemStateMachine>) -> Node {
    // Disable automatic elections.
    let config = Config { enable_elect: false, ..Config::default() }.validate().unwrap();
    Raft::new(1, Arc::new(config), NoNetwork, log.clone(), state.clone()).await.unwrap()
}

/// Returns the last log index from the metrics, and the last flushed index.
fn log_indexes(node: &Node) -> (Option<u64>, Option<u64>) {
    let flushed = node.watch_log_progress().get().and_then(|flushed| flushed.last_log_id);
    (node.metrics().borrow_watched().last_log_index, flushed.map(|id| id.index))
}

/// Returns the request with which node 2, the leader in term 1, appends an entry at `index`.
fn append(index: u64) -> AppendEntriesRequest<TypeConfig> {
    let log_id = |index| LogIdOf::<TypeConfig>::new(LeaderId { term: 1, node_id: 2 }.to_committed(), index);
    AppendEntriesRequest {
        vote: Vote::new_committed(1, 2),
        prev_log_id: index.checked_sub(1).map(log_id),
        entries: vec![EntryOf::<TypeConfig>::new_blank(log_id(index))],
        leader_commit: None,
    }
}

#[tokio::main]
async fn main() {
    let (log, state) = new_mem_store();
    let node = start(&log, &state).await;
    for index in 0..3 {
        node.append_entries(append(index)).await.unwrap();
    }
    // The flush is reported asynchronously.
    while log_indexes(&node).1 != Some(2) {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    println!("before: {:?}", log_indexes(&node));
    node.shutdown().await.unwrap();

    let node = start(&log, &state).await;
    node.wait(Some(Duration::from_secs(10))).log_index(Some(2), "the log is loaded").await.unwrap();
    tokio::time::sleep(Duration::from_secs(1)).await;
    println!("after restart: {:?}", log_indexes(&node));
}
PROGRAM
cargo build --quiet 2>log || { tail -30 log >&2; exit 2; }
target/debug/repro | tee output
[ "$(cat output)" = 'before: (Some(2), Some(2))
after restart: (Some(2), None)' ] || { echo 'the behaviour has changed' >&2; exit 1; }
