//! Memory and storage stay within their limits, and one principal cannot exhaust a shared budget.

use std::time::Duration;

use hearthdb_testkit::cluster::options::STABLE_LEADER_FLAGS;
use hearthdb_testkit::http::Client;
use serde_json::json;
use tokio::time::sleep;

use crate::fixture::{
    LONG_LOCK_WAIT, ThreeNodes, assert_error, read_status, start_single_node, value_file_bytes,
    wait_reclaimed, wait_until,
};

const ALLOCATED_BYTES_METRIC: &str = "hearth_allocator_allocated_bytes";
const BUFFER_BYTES_METRIC: &str = "hearth_http_buffer_bytes";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_transactions_cannot_exceed_the_data_quota() {
    let (cluster, admin) = start_single_node(&["--storage-data-bytes-max=8KiB"]).await;
    let value = "x".repeat(5000);
    for _ in 0..3 {
        admin.send_ok("PUT /v1/kv/k/source", &value).await;
        // Each transaction fits only if it is the one that empties the source.
        let prepare = |i| {
            let empty = json!({ "op": "put", "key": "k/source", "text": "" });
            let fill = json!({ "op": "put", "key": format!("k/{i}"), "text": value });
            admin.withhold_body("POST /v1/txn", json!({ "then": [empty, fill] }).to_string())
        };
        let pending_requests: Vec<_> = (0..8).map(prepare).collect();
        cluster.pause(0).unwrap();
        let sent: Vec<_> = pending_requests.into_iter().map(|send_body| send_body()).collect();
        cluster.resume(0).unwrap();
        let mut statuses: Vec<_> = sent.into_iter().map(read_status).collect();
        statuses.sort_unstable();
        assert_eq!(statuses, [200, 507, 507, 507, 507, 507, 507, 507]);
        assert_eq!(admin.send_ok("DELETE /v1/kv?prefix=k/", "").await["deleted"], 2);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failed_adds_do_not_copy_values_into_the_idempotency_table() {
    let (_cluster, admin) = start_single_node(&[]).await;
    admin.send_ok("PUT /v1/kv/large", "x".repeat(16_000)).await;
    let adds = vec![json!({ "op": "add", "key": "large", "by": 1, "exists": false }); 10];
    let reply = admin
        .send("POST /v1/batch", &[("idempotency-key", "adds")], json!({ "operations": adds }))
        .await;
    assert_eq!(reply.json().unwrap()["results"][9]["status"], 412, "{reply}");
    admin.wait_metric("hearth_store_idempotency_keys", |keys| keys >= 10).await;
    let bytes = admin.metric("hearth_store_idempotency_bytes").await.unwrap();
    assert!(bytes < 16_000, "ten cached responses take {bytes} bytes");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lock_wait_does_not_retain_deleted_values() {
    assert_deleted_values_freed_during(async |admin| {
        admin.spawn_lock_wait("job", LONG_LOCK_WAIT).await
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_election_stream_does_not_retain_deleted_values() {
    assert_deleted_values_freed_during(async |admin| admin.observe_election("job").await).await;
}

/// A request that kept an old view of the state would keep that view's value files on disk.
async fn assert_deleted_values_freed_during<T>(open: impl AsyncFnOnce(&Client) -> T) {
    let (cluster, admin) =
        start_single_node(&["--storage-checkpoint-interval=1s", "--watch-heartbeat-interval=10m"])
            .await;
    admin.acquire_lock("job").await;
    admin.put_megabytes("large/", 16).await;
    let _request = open(&admin).await;
    let node = cluster.node(0);
    wait_until("the values are on disk", async || value_file_bytes(node) > 16_000_000).await;
    admin.send_ok("DELETE /v1/kv?prefix=large/", "").await;
    wait_reclaimed(node, 1_000_000).await;
    assert_eq!(admin.metric("hearth_watch_streams").await.unwrap(), 1, "the request has ended");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unread_lists_do_not_block_writes() {
    // With these timeouts, a write that queues behind a list fails the test instead of being slow.
    let flags =
        ["--http-buffer-bytes-max=16MiB", "--http-queue-timeout=10m", "--http-write-timeout=10m"];
    let (_cluster, admin) = start_single_node(&flags).await;
    let app = admin.create_tenant("app").await;
    admin.put_megabytes("app/", 4).await;
    let _lists: Vec<_> =
        (0..6).map(|_| app.send_unread("GET /v1/kv?prefix=app/&values=true")).collect();
    admin.wait_metric(BUFFER_BYTES_METRIC, |bytes| bytes > 4_000_000).await;
    for _ in 0..20 {
        admin.send_ok("PUT /v1/kv/other", "x").await;
        let buffered = admin.metric(BUFFER_BYTES_METRIC).await.unwrap();
        assert!(buffered <= 8 << 20, "reads hold {buffered} bytes, more than half of the budget");
    }
}

/// A follower receives a copy of the values for each response, whereas the leader shares them with
/// its state.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unread_transaction_responses_count_against_the_buffer_budget() {
    let flags = [&STABLE_LEADER_FLAGS[..], &["--http-buffer-bytes-max=16MiB"]].concat();
    let ThreeNodes { cluster: _cluster, leader, follower, .. } = ThreeNodes::start(&flags).await;
    leader.put_megabytes("large/", 1).await;
    let body = json!({ "then": vec![json!({ "op": "get", "key": "large/0" }); 4] });
    let pending_requests: Vec<_> =
        (0..40).map(|_| follower.withhold_body("POST /v1/txn", body.to_string())).collect();
    let before = follower.metric(ALLOCATED_BYTES_METRIC).await.unwrap();
    let mut unread = Vec::new();
    for send_body in pending_requests {
        unread.push(send_body());
        sleep(Duration::from_millis(100)).await;
        let growth = follower.metric(ALLOCATED_BYTES_METRIC).await.unwrap().saturating_sub(before);
        assert!(growth < 48 << 20, "{} unread responses take {growth} bytes", unread.len());
    }
    drop(unread);
    follower.wait_metric(BUFFER_BYTES_METRIC, |bytes| bytes == 0).await;
    assert_eq!(follower.send("POST /v1/txn", &[], body).await.status, 200);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_principal_cannot_open_all_streams() {
    // A node notices a closed stream when it sends a heartbeat.
    let (_cluster, admin) =
        start_single_node(&["--watch-streams-max=8", "--watch-heartbeat-interval=200ms"]).await;
    let (greedy, other) = (admin.create_tenant("greedy").await, admin.create_tenant("other").await);
    let mut streams = Vec::new();
    for _ in 0..6 {
        streams.push(greedy.watch("greedy/", "").await.unwrap());
    }
    assert_eq!(
        greedy.watch("greedy/", "").await.unwrap_err().to_string(),
        "status 429 Too Many Requests"
    );
    other.watch("other/", "").await.unwrap();
    streams.pop();
    wait_until("the share is released", async || greedy.watch("greedy/", "").await.is_ok()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_principal_cannot_fill_the_idempotency_table() {
    for limit in ["--idempotency-bytes-max=8KiB", "--idempotency-keys-max=16"] {
        let (_cluster, admin) = start_single_node(&[limit]).await;
        let (greedy, other) =
            (admin.create_tenant("greedy").await, admin.create_tenant("other").await);
        for i in 0.. {
            let reply = greedy
                .send("PUT /v1/kv/greedy/k", &[("idempotency-key", &i.to_string())], "")
                .await;
            if reply.status >= 300 || i == 200 {
                assert_error(&reply, 429, "idempotency_full");
                break;
            }
        }
        // The first principal has used the key "0", but keys are scoped per principal.
        for key in ["new", "0"] {
            let reply = other
                .send(&format!("PUT /v1/kv/other/{key}"), &[("idempotency-key", key)], "")
                .await;
            assert_eq!(reply.status, 201, "{limit}: {reply}");
        }
    }
}
