//! Streams and lock waits stay open regardless of the writes applied, and end when their node
//! becomes stale.

use std::assert_matches;
use std::time::Duration;

use futures_util::future::join_all;
use hearth_client::client::Client;
use hearth_client::options::{Options, Token};
use hearth_client::watch::{WatchOptions, WatchUpdate};
use hearthdb_testkit::cluster::options::STABLE_LEADER_FLAGS;
use hearthdb_testkit::{Cluster, membership};
use serde_json::json;
use tokio::time::{sleep, timeout};

use crate::fixture::{
    LONG_LOCK_WAIT, ThreeNodes, WAIT_TIMEOUT, assert_error, next_event, start_single_node,
    wait_until,
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn session_expires_while_history_is_compacted() {
    let (_cluster, admin) = start_single_node(&[]).await;
    let session = admin.send_ok("POST /v1/sessions?ttl=2s", "").await["session"].clone();
    wait_until("the session expires", async || {
        join_all((0..12).map(|_| admin.open_session())).await;
        admin.compact().await.unwrap();
        sleep(Duration::from_millis(200)).await;
        admin.status(&format!("GET /v1/sessions/{session}")).await == 404
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn streams_and_waits_survive_a_burst_of_writes_and_its_compaction() {
    let nodes = ThreeNodes::start(&STABLE_LEADER_FLAGS).await;
    assert_streams_survive_burst(&nodes, "kept", false).await;
    assert_streams_survive_burst(&nodes, "compacted", true).await;
}

async fn assert_streams_survive_burst(nodes: &ThreeNodes, lock: &str, is_compacted: bool) {
    let ThreeNodes { cluster, leader, follower, follower_index } = nodes;
    let holder = leader.acquire_lock(lock).await;
    let (waiter, wait) = follower.spawn_lock_wait(lock, LONG_LOCK_WAIT).await;
    let mut watch = follower.watch("config", "").await.unwrap();
    let mut election = follower.observe_election(lock).await;
    // The follower applies these writes together when it catches up.
    cluster.block_replication(&[*follower_index]).unwrap();
    let (burst, release) = (
        ["PUT /v1/kv/config", "PUT /v1/kv/other"].repeat(8),
        format!("DELETE /v1/locks/{lock}?session={holder}"),
    );
    for line in [&burst[..], &[&release], &burst].concat() {
        leader.send_ok(line, "").await;
    }
    if is_compacted {
        leader.compact().await.unwrap();
    }
    cluster.block_replication(&[]).unwrap();
    for _ in 0..16 {
        let event = next_event(&mut watch).await;
        if is_compacted && event.kind == "overflow" {
            break;
        }
        assert_eq!(event.kind, "put");
    }
    assert_eq!(wait.await.unwrap().status, 200);
    assert_eq!(next_event(&mut election).await.data["session"], waiter);
}

/// One test covers both sides of the limit, because writing the keys is expensive.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rejects_oversized_prefix_delete_and_watches_survive_largest() {
    const KEYS_MAX: usize = 100_000;
    const ATTEMPTS: u64 = 10;
    let (_cluster, admin) = start_single_node(&[]).await;
    for batch in 0..KEYS_MAX / 1000 {
        let put = |i| json!({ "op": "put", "key": format!("bulk/{batch}/{i}"), "text": "" });
        let operations: Vec<_> = (0..1000).map(put).collect();
        let body = json!({ "operations": operations });
        assert_eq!(admin.send("POST /v1/batch", &[], body).await.status, 200);
    }
    admin.send_ok("PUT /v1/kv/bulk/extra", "").await;
    let before = admin.metric("hearth_raft_last_log_index").await.unwrap();
    for _ in 0..ATTEMPTS {
        assert_error(
            &admin.send("DELETE /v1/kv?prefix=bulk/", &[], "").await,
            413,
            "prefix_too_large",
        );
    }
    let proposed = admin.metric("hearth_raft_last_log_index").await.unwrap() - before;

    admin.send_ok("DELETE /v1/kv/bulk/extra", "").await;
    let mut prefix_watch = admin.watch("bulk/", "").await.unwrap();
    let mut other_watch = admin.watch("other", "").await.unwrap();
    let delete = admin.spawn("DELETE /v1/kv?prefix=bulk/", "");
    let mut delivered = 0;
    while delivered < KEYS_MAX {
        if delivered % 5000 == 0 {
            let written = admin.send_ok("PUT /v1/kv/other", "").await;
            assert_eq!(next_event(&mut other_watch).await.data["revision"], written["revision"]);
        }
        if next_event(&mut prefix_watch).await.kind != "delete" {
            break;
        }
        delivered += 1;
    }
    assert_eq!(delete.await.unwrap().json().unwrap()["deleted"], KEYS_MAX);
    // Background tasks may add a few log entries.
    assert!(
        proposed < ATTEMPTS / 2 && delivered == KEYS_MAX,
        "{ATTEMPTS} rejected deletes added {proposed} entries; {delivered} of {KEYS_MAX} events \
         arrived"
    );
    admin.send_ok("PUT /v1/kv/bulk/extra", "").await;
    assert_eq!(next_event(&mut prefix_watch).await.kind, "put");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn partitioned_node_closes_streams_and_waits() {
    assert_streams_end_after(async |cluster, node| cluster.partition(&[node]).unwrap()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn removed_node_closes_streams_and_waits() {
    assert_streams_end_after(async |cluster, node| {
        let others = [1, 2].map(|offset| cluster.node((node + offset) % 3));
        membership::remove_member(&others, &cluster.node(node).name, Some("even-voters"))
            .await
            .unwrap();
        membership::wait_removed(cluster.node(node)).await.unwrap();
    })
    .await;
}

async fn assert_streams_end_after(fault: impl AsyncFnOnce(&Cluster, usize)) {
    let flags = [
        "--raft-election-timeout-min=2s",
        "--raft-election-timeout-max=3s",
        "--storage-stall-timeout=9s",
    ];
    let ThreeNodes { cluster, leader, follower, follower_index } = ThreeNodes::start(&flags).await;
    let holder = leader.acquire_lock("job").await;
    let (waiter, wait) = follower.spawn_lock_wait("job", LONG_LOCK_WAIT).await;
    let streams =
        [follower.watch("quiet", "").await.unwrap(), follower.observe_election("job").await];
    let mut endpoints = cluster.endpoints();
    endpoints.rotate_left(follower_index);
    let options = Options { token: leader.token().map(Token::new), ..Options::default() };
    let client = Client::new(endpoints, options).unwrap();
    let mut resumable_watch = client.watch(WatchOptions::default());
    assert_matches!(resumable_watch.next().await.unwrap(), WatchUpdate::Opened { .. });

    let revision = follower.revision().await.unwrap();
    fault(&cluster, follower_index).await;
    leader.send_ok("PUT /v1/kv/missed", "").await;
    for mut stream in streams {
        let last = next_event(&mut stream).await;
        assert!(
            last.kind == "error"
                && last.data["code"] == "no_leader"
                && last.data["retryable"] == true,
            "{last:?}"
        );
        assert_eq!(stream.next_event().await.unwrap(), None);
    }
    let reply = wait.await.unwrap();
    assert_error(&reply, 503, "wait_interrupted");
    assert_eq!(reply.json().unwrap()["outcome"], "unknown");

    let resumed = timeout(WAIT_TIMEOUT, resumable_watch.next_event()).await;
    assert_eq!(resumed.unwrap().unwrap().key, "missed");
    leader.release_lock("job", holder).await;
    leader.send_ok(&format!("PUT /v1/locks/job?session={waiter}"), "").await;
    assert_error(
        &follower.send(&format!("GET /v1/watch?after={revision}"), &[], "").await,
        503,
        "no_leader",
    );
}
