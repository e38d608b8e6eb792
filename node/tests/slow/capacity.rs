//! A shortage on a minority of the nodes stops no writes. See also `full_disk.rs`.

use std::time::Duration;

use std::process::Command;

use futures_util::future::join_all;
use hearthdb_testkit::http::Client;
use hearthdb_testkit::{Cluster, Options};
use serde_json::json;

use crate::fixture::{put_eventually, start_cluster, wait_until};

/// No disk has this much space.
const LOW_DISK_FLAG: &str = "--storage-disk-free-min=1EiB";

fn restart_with(cluster: &mut Cluster, node: usize, flag: &str) {
    cluster.kill(node).unwrap();
    cluster.add_flag(node, flag);
    cluster.spawn(node).unwrap();
}

async fn make_leader(cluster: &Cluster, node: usize) {
    let node = cluster.node(node);
    wait_until("the node leads", async || {
        let body = json!({ "to": node.name }).to_string();
        let reply = node.client.request("POST /v1/cluster/leader", &[], body).await;
        reply.is_ok_and(|reply| reply.status == 200 || reply.has_code("pointless_change"))
    })
    .await;
}

/// Puts new keys until one is rejected with an error that names `limit`.
pub(crate) async fn wait_rejected(client: &Client, value: &str, limit: &str) {
    wait_until("a put is rejected", async || {
        // Overwriting a key would not grow the data.
        let number: u64 = rand::random();
        let reply = client.request(&format!("PUT /v1/kv/new{number}"), &[], value.to_owned()).await;
        reply.is_ok_and(|reply| {
            reply.status == 507 && reply.has_code("storage_full") && reply.text().contains(limit)
        })
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn low_disks_stop_writes_only_on_a_majority_and_keep_a_small_history() {
    let mut cluster = start_cluster(Options::default()).await;
    let client = cluster.client(2);
    put_eventually(&client, "k", "old").await;
    let old = format!("v1/kv/k?revision={}", client.revision().await.unwrap());
    put_eventually(&client, "k", "new").await;

    restart_with(&mut cluster, 0, LOW_DISK_FLAG);
    // Each round takes a second, so that the leader has checked the limits of the history.
    for round in 0..3 {
        make_leader(&cluster, 0).await;
        put_eventually(&client, &format!("round{round}"), "v").await;
        cluster.leader_among(&[1, 2]).await.unwrap();
    }
    assert_eq!(client.get(&old).await.unwrap().text(), "old");

    restart_with(&mut cluster, 1, LOW_DISK_FLAG);
    client.wait_metric("hearth_raft_is_leader", |is_leader| is_leader == 1).await;
    wait_rejected(&client, "v", "storage.disk_free_min").await;
    wait_until("a prefix delete succeeds", async || {
        client.status("DELETE /v1/kv?prefix=round").await == 200
    })
    .await;
    // The leader checks the limits twice a second. No compaction would end this shortage.
    tokio::time::sleep(Duration::from_millis(1500)).await;
    assert_eq!(client.get(&old).await.unwrap().text(), "old");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn quota_is_what_a_quorum_can_hold() {
    const SMALL_QUOTA_FLAG: &str = "--storage-data-bytes-max=8KiB";
    let mut cluster = start_cluster(Options::default()).await;
    let (client, value) = (cluster.client(2), "v".repeat(10_000));
    restart_with(&mut cluster, 0, SMALL_QUOTA_FLAG);
    make_leader(&cluster, 0).await;
    wait_until("the leader exceeds its own quota", async || {
        client.request("PUT /v1/kv/k", &[], value.clone()).await.unwrap().status < 300
    })
    .await;
    restart_with(&mut cluster, 1, SMALL_QUOTA_FLAG);
    make_leader(&cluster, 2).await;
    wait_rejected(&client, &value, "(8192 bytes)").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_with_blocked_apply_loop_transfers_leadership() {
    let mut cluster = start_cluster(Options::default()).await;
    let (hung, client) = (cluster.node(0), cluster.client(1));
    // Opening a FIFO blocks, as a hung disk does. The node has no value file yet.
    let first_file = hung.data_dir.join("state/values-00000001");
    let created = Command::new("mkfifo").arg(first_file).status();
    assert!(created.unwrap().success());
    make_leader(&cluster, 0).await;
    // Applying waits once 64 MiB are unwritten, and the last puts need another leader.
    for _ in 0..48 {
        put_eventually(&client, "k", &"v".repeat(1_500_000)).await;
    }
    wait_until("the node reports the blocked apply loop", async || {
        let reply = hung.client.get("readyz").await.unwrap();
        reply.text().contains("the apply loop has been blocked")
    })
    .await;
    cluster.leader_among(&[1, 2]).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_follower_does_not_hold_back_the_purge() {
    let flags = [
        "--storage-checkpoint-interval=200ms",
        "--raft-log-keep-bytes=0",
        "--raft-log-catch-up-bytes=256KiB",
    ];
    let mut cluster = start_cluster(Options::default().flags(flags).simulated_network()).await;
    let leader = cluster.leader().await.unwrap();
    let (leader, slow) = (cluster.node(leader), cluster.node((leader + 1) % 3));
    // 640 KiB per second, so every request is answered long before its timeout.
    let delay = (slow.name.clone(), std::time::Duration::from_millis(100));
    cluster.network().unwrap().set_delays([delay]);
    wait_until("entries that the follower lacks are purged", async || {
        // On a busy machine, consecutive puts would be slower than the follower.
        let value = "v".repeat(50_000);
        join_all((0..16).map(|_| put_eventually(&leader.client, "k", &value))).await;
        let purged = leader.client.metric("hearth_raft_purged_index").await;
        let last = slow.client.metric("hearth_raft_last_log_index").await;
        purged.unwrap() > last.unwrap()
    })
    .await;
    cluster.network().unwrap().set_delays([]);
    cluster.wait_replicas_equal().await.unwrap();
}
