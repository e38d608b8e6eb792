//! The memory quota counts what the data really takes, and a full store stays usable.

use futures_util::future::join_all;
use hearthdb_testkit::Options;
use hearthdb_testkit::http::Client;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::fixture::{ThreeNodes, assert_error, start_cluster, start_single_node, wait_until};

const MEMORY_METRIC: &str = "hearth_store_memory_bytes";
const SMALLEST_QUOTA: &str = "--storage-memory-bytes-max=1MiB";

/// Returns a transaction that puts 100 new keys.
fn puts(prefix: &str, round: usize, extra: &Value) -> Value {
    let put = |i| {
        let key = format!("{prefix}/{round:04}{i:02}");
        let mut put = json!({ "op": "put", "key": key, "text": "v" });
        let fields = extra.as_object().cloned().unwrap_or_default();
        put.as_object_mut().unwrap().extend(fields);
        put
    };
    json!({ "then": (0..100).map(put).collect::<Vec<_>>() })
}

/// Sends `rounds` of [`puts`] at once, and returns how many fit.
async fn fill(api: &Client, prefix: &str, rounds: usize, extra: &Value) -> usize {
    let send = |round| api.send("POST /v1/txn", &[], puts(prefix, round, extra));
    let replies = join_all((0..rounds).map(send)).await;
    let rejected: Vec<_> = replies.iter().filter(|it| it.status != 200).collect();
    for reply in &rejected {
        assert_error(reply, 507, "storage_full");
        assert!(reply.text().contains("storage.memory_bytes_max (1048576 bytes)"));
    }
    rounds - rejected.len()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_store_rejects_only_growth() {
    let mut nodes = ThreeNodes::start(&[SMALLEST_QUOTA]).await;
    let api = &nodes.follower;
    assert!(fill(api, "a", 220, &Value::Null).await < 200);
    // Use up the rest.
    let mut count = 0;
    while api.send(&format!("PUT /v1/kv/b/{count}"), &[], "v").await.status != 507 {
        count += 1;
        assert!(count < 20_000, "the quota is not enforced");
    }
    let used = nodes.leader.metric(MEMORY_METRIC).await.unwrap();
    // Each of the leader's threads may admit one transaction at the same moment.
    assert!((1_040_000..1_100_000).contains(&used), "{used}");
    for (line, body) in
        [("PUT /age", r#"{"name": "n", "age": 1}"#), ("POST /v1/sessions?ttl=1h", "")]
    {
        let reply = api.send(line, &[], body).await;
        assert_error(&reply, 507, "storage_full");
    }
    let page = api.send_ok("GET /v1/kv?prefix=a/&limit=1", "").await;
    let key = page["items"][0]["key"].as_str().unwrap();
    api.send_ok(&format!("PUT /v1/kv/{key}"), "w").await;
    let larger = api.send(&format!("PUT /v1/kv/{key}"), &[], "w".repeat(500)).await;
    assert_error(&larger, 507, "storage_full");

    // A restart arrives at the same usage, from the checkpoint.
    let used = nodes.leader.metric(MEMORY_METRIC).await.unwrap();
    nodes.cluster.terminate(nodes.follower_index).await.unwrap();
    nodes.cluster.restart(nodes.follower_index).await.unwrap();
    let quota = &api.send_ok("GET /v1/cluster", "").await["quota"];
    assert_eq!(quota["memory_bytes"], used);
    assert_eq!(quota["memory_bytes_max"], 1 << 20);

    api.send_ok("DELETE /v1/kv?prefix=a/", "").await;
    assert_eq!(fill(api, "c", 20, &Value::Null).await, 20);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tombstones_leave_memory_without_shortening_the_history() {
    let (mut cluster, api) = start_single_node(&[SMALLEST_QUOTA]).await;
    let prefix = "k".repeat(990);
    let mut deletes = Vec::new();
    // 4,000 tombstones take over 4 MiB.
    for _ in 0..16 {
        assert_eq!(fill(&api, &prefix, 5, &Value::Null).await, 5);
        deletes.push(api.send_ok("DELETE /v1/kv?prefix=k", "").await["revision"].as_u64().unwrap());
        wait_until("tombstones are removed", async || {
            api.metric("hearth_history_tombstone_bytes").await.unwrap() <= 4 << 20
        })
        .await;
    }
    for _ in 0..2 {
        for revision in &deletes {
            let request = format!("GET /v1/kv?limit=1&count=true&revision={}", revision - 1);
            assert_eq!(api.send_ok(&request, "").await["count"], 500);
        }
        assert!(api.metric("hearth_history_tombstone_bytes").await.unwrap() <= 4 << 20);
        cluster.terminate(0).await.unwrap();
        cluster.restart(0).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_backup_is_aborted_when_its_old_rows_do_not_fit() {
    let flags = ["--storage-memory-bytes-max=40MiB", "--http-write-timeout=5m"];
    let cluster = start_cluster(Options::new(1).flags(flags)).await;
    let api = cluster.node(0).client.patient();
    let write_rows = async |letter: &str| {
        for round in 0..300 {
            let puts = puts("a", round, &json!({ "text": letter.repeat(500) }));
            let longer_keys = puts.to_string().replace("a/", &"a".repeat(600));
            api.send_ok("POST /v1/txn", longer_keys).await;
        }
    };
    write_rows("a").await;
    let mut download = TcpStream::connect(cluster.node(0).http).await.unwrap();
    download.write_all(b"GET /v1/backup HTTP/1.1\r\nhost: x\r\n\r\n").await.unwrap();
    download.read_exact(&mut [0; 1000]).await.unwrap();
    write_rows("b").await;
    wait_until("the backup is aborted", async || {
        // The node notices when it can write again.
        download.read_exact(&mut vec![0; 64 << 10]).await.ok();
        let log = std::fs::read_to_string(&cluster.node(0).log).unwrap();
        log.contains("the old rows that backups")
    })
    .await;
    let backup = api.send("GET /v1/backup", &[], "").await;
    assert_eq!(backup.status, 200);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn memory_quota_matches_allocated_memory() {
    // A checkpoint's buffers are outside the quota, and a busy host keeps them for minutes.
    let (_cluster, api) = start_single_node(&["--storage-checkpoint-interval=1h"]).await;
    let usage = async || {
        let allocated = api.metric("hearth_allocator_allocated_bytes").await.unwrap();
        (api.metric(MEMORY_METRIC).await.unwrap(), allocated)
    };
    // Fill the cache of recent log entries, which would otherwise grow with the keys.
    for _ in 0..12 {
        api.put_megabytes("large", 1).await;
    }
    let long = "k".repeat(100);
    for (prefix, extra) in [("a", Value::Null), (&long, json!({ "ttl": "1h" }))] {
        let before = usage().await;
        for round in 0..300 {
            api.send_ok("POST /v1/txn", puts(prefix, round, &extra)).await;
        }
        let counted = usage().await.0 - before.0;
        // Until the next checkpoint, the node also lists the keys that have changed.
        let changed_keys_bytes = 30_000 * (prefix.len() as u64 + 50);
        // Buffers are freed in the background.
        wait_until("the estimate covers the allocated memory", async || {
            let allocated = usage().await.1.saturating_sub(before.1);
            println!("{extra}: counted {counted}, allocated {allocated}");
            allocated < counted + changed_keys_bytes + (1 << 20)
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: pages of 4 KiB")]
async fn memory_of_scattered_survivors_is_returned() {
    let (_cluster, api) = start_single_node(&[]).await;
    let unused_bytes = async || {
        let resident = api.metric("hearth_allocator_resident_bytes").await.unwrap();
        resident.saturating_sub(api.metric("hearth_allocator_allocated_bytes").await.unwrap())
    };
    let before = unused_bytes().await;
    let key = |row: usize| format!("{row:0300}");
    let rows = Vec::from_iter(0..39_000);
    for rows in rows.chunks(1000) {
        let put = |row: &usize| json!({ "op": "put", "key": key(*row), "text": "v".repeat(512) });
        api.send_ok("POST /v1/txn", json!({ "then": Vec::from_iter(rows.iter().map(put)) })).await;
    }
    // This leaves 30 MiB of holes, and a survivor in every slab.
    for rows in rows.chunks(1000) {
        let deleted = rows.iter().filter(|row| *row % 10 > 0);
        let deletes = deleted.map(|row| json!({ "op": "delete", "key": key(*row) }));
        api.send_ok("POST /v1/txn", json!({ "then": Vec::from_iter(deletes) })).await;
    }
    wait_until("the memory is returned", async || {
        let bytes = unused_bytes().await.saturating_sub(before);
        println!("unused: {bytes}");
        bytes < 20 << 20
    })
    .await;
    assert_eq!(api.send_ok("GET /v1/kv?limit=1&count=true", "").await["count"], 3900);
}
