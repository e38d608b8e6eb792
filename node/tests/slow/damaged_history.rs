//! Damage to the history: reads in the meantime, its repair, and changes that no member has.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use hearthdb_testkit::cluster::options::STABLE_LEADER_FLAGS;
use hearthdb_testkit::fault_injection::ONE_STATE_FLAG;
use hearthdb_testkit::http::Client;
use hearthdb_testkit::overwrites::Overwrites;
use hearthdb_testkit::{Cluster, Options};
use serde_json::{Value, json};

use crate::fixture::{
    WAIT_TIMEOUT, assert_contains, assert_error, hearth, leader_and_followers, read_log,
    start_cluster, wait_until,
};
use crate::value_files::{damage, find, value_of};

const DAMAGE_METRIC: &str = "hearth_history_damaged_revision";

/// A cluster of three whose oldest value files are evicted, and the responses to reads of them.
pub(crate) struct EvictedHistory {
    pub(crate) cluster: Cluster,
    /// The path of each read, and its response before any damage.
    reads: Vec<(String, Value)>,
    /// The revision of the transaction in [`EvictedHistory::file`].
    revision: u64,
}

impl EvictedHistory {
    pub(crate) async fn start() -> Self {
        // The small quota evicts the history after 2 MiB of deletions.
        let options = Options::stable_leader().flags([
            "--storage-memory-bytes-max=32MiB",
            "--storage-checkpoint-interval=300ms",
            "--storage-scrub-interval=1s",
        ]);
        let mut cluster = start_cluster(options).await;
        let client = cluster.client(0).patient();
        let put = |key: &str, text: &str| json!({ "op": "put", "key": key, "text": text });
        let delete = |key: &str| json!({ "op": "delete", "key": key });
        let mut revisions = Vec::new();
        for operations in [
            vec![put("users/gone", &value_of("gone")), put("users/first", "1")],
            vec![put("users/ann", &value_of("ann")), delete("users/gone"), put("users/last", "1")],
            vec![put("users/ann", "2"), put("users/third", "3"), delete("users/first")],
        ] {
            let written = client.send_ok("POST /v1/txn", json!({ "then": operations })).await;
            revisions.push(written["revision"].as_u64().unwrap());
            cluster.wait_converged().await.unwrap();
            cluster.wait_checkpointed(WAIT_TIMEOUT).await.unwrap();
        }
        let carts = (0..950).map(|number| put(&format!("carts/{number:01000}"), ""));
        let carts = json!({ "then": Vec::from_iter(carts) });
        for _ in 0..2 {
            client.send_ok("POST /v1/txn", &carts).await;
            client.send_ok("DELETE /v1/kv?prefix=carts/", "").await;
        }
        cluster.wait_converged().await.unwrap();
        cluster.wait_checkpointed(WAIT_TIMEOUT).await.unwrap();
        for client in cluster.clients() {
            client.wait_metric("hearth_history_tombstone_bytes", |bytes| bytes < 3 << 19).await;
        }
        hearth(&cluster, "kv hold").expect_code(0);

        let mut paths = vec!["v1/changes?prefix=users/".to_owned()];
        for revision in 1..=client.revision().await.unwrap() {
            paths.push(format!("v1/kv?prefix=users/&values=true&revision={revision}"));
            paths.push(format!("v1/kv?prefix=carts/&limit=1&count=true&revision={revision}"));
        }
        paths.extend(["gone", "ann", "first"].map(|name| format!("v1/history/users/{name}")));
        let mut reads = Vec::new();
        for path in paths {
            let response = without_times(client.get_json(&path).await.unwrap());
            reads.push((path, response));
        }
        assert_eq!(reads[0].1["items"].as_array().unwrap().len(), revisions.len());
        Self { cluster, reads, revision: revisions[1] }
    }

    /// Returns the value file of `node` that has the second transaction.
    pub(crate) fn file(&self, node: usize) -> PathBuf {
        find(self.cluster.node(node), "<ann>").unwrap().0
    }

    /// Checks that every read on `node` has its former result or names the remedy. Returns the number of
    /// reads that failed.
    pub(crate) async fn count_failed_reads(&self, node: usize) -> usize {
        let client = self.cluster.client(node).patient();
        let mut failed = 0;
        for (path, expected) in &self.reads {
            let reply = client.get(path).await.unwrap();
            if reply.status == 200 {
                assert_eq!(without_times(reply.json().unwrap()), *expected, "{path}");
            } else {
                assert_error(&reply, 503, "read_failed");
                failed += 1;
            }
        }
        failed
    }

    /// Checks that `node` has every revision in its own files.
    pub(crate) async fn assert_intact(&self, node: usize) {
        let warnings =
            || read_log(self.cluster.node(node)).matches("failed to read a value").count();
        let before = warnings();
        assert_eq!(self.count_failed_reads(node).await, 0);
        assert_eq!(warnings(), before, "node {node} needed another member");
    }

    /// Waits until `node` has replaced the damaged `file`, and reports no damage.
    pub(crate) async fn wait_repaired(&self, node: usize, repairs_before: u64, file: &Path) {
        let client = self.cluster.client(node);
        client.wait_metric("hearth_storage_repairs_total", |count| count > repairs_before).await;
        wait_until("the damaged file is gone", async || !file.exists()).await;
        client.wait_metric(DAMAGE_METRIC, |revision| revision == 0).await;
    }

    pub(crate) async fn make_leader(&self, node: usize) {
        let node = self.cluster.node(node);
        wait_until("the node leads", async || {
            node.client.send("POST /v1/cluster/leader", &[], json!({ "to": node.name })).await;
            node.client.metric("hearth_raft_is_leader").await.is_ok_and(|is_leader| is_leader == 1)
        })
        .await;
    }
}

/// Removes the times of changes, in which the nodes may differ.
fn without_times(mut page: Value) -> Value {
    for item in page["items"].as_array_mut().unwrap() {
        item.as_object_mut().unwrap().remove("time");
    }
    page
}

fn fill_with_zeros(file: &Path) {
    fs::write(file, vec![0; fs::read(file).unwrap().len()]).unwrap();
}

async fn compacted_revision(client: &Client) -> u64 {
    client.metric("hearth_history_compacted_revision").await.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn change_that_no_member_has_is_reported_until_it_is_compacted() {
    let history = EvictedHistory::start().await;
    let (cluster, revision) = (&history.cluster, history.revision);
    let client = cluster.client(0);
    let compacted = compacted_revision(&client).await;
    let files = [0, 1, 2].map(|node| history.file(node));
    files.iter().for_each(|file| fill_with_zeros(file));
    wait_until("the files are replaced", async || files.iter().all(|file| !file.exists())).await;

    for (node, client) in cluster.clients().iter().enumerate() {
        assert_eq!(client.metric(DAMAGE_METRIC).await.unwrap(), revision);
        assert!(history.count_failed_reads(node).await > 0);
        assert_eq!(client.get("readyz").await.unwrap().status, 200);
    }
    let earlier = client.get_json("v1/history/users/third").await.unwrap_err().to_string();
    assert_contains(&earlier, ["Try another node"]);
    for query in [format!("revision={}", revision - 1), "at=2020-01-01T00:00:00Z".to_owned()] {
        let reply = client.get(&format!("v1/kv/users/gone?{query}")).await.unwrap();
        assert_error(&reply, 503, "read_failed");
    }
    let remedy = format!("hearth kv compact {revision}");
    assert_contains(&hearth(cluster, "status").expect_code(1), ["OF n3 IS DAMAGED", &remedy]);
    assert_contains(&hearth(cluster, "health").expect_code(1), ["is unhealthy: history: "]);
    hearth(cluster, "health --ready").expect_code(0);

    let compact = format!("kv compact {revision}");
    assert_contains(&hearth(cluster, &compact).expect_code(1), ["is held", "--override-hold"]);
    assert_eq!(compacted_revision(&client).await, compacted);
    hearth(cluster, &format!("{compact} --override-hold")).expect_code(0);
    for client in cluster.clients() {
        client.wait_metric(DAMAGE_METRIC, |revision| revision == 0).await;
        client.wait_metric("hearth_history_held_compactions_total", |count| count == 1).await;
        let path = format!("v1/kv/users/first?revision={revision}");
        assert_eq!(client.get(&path).await.unwrap().text(), "1");
    }
    hearth(cluster, "health").expect_code(0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_with_different_damage_lose_no_change() {
    let history = EvictedHistory::start().await;
    let cluster = &history.cluster;
    // Each finds its damage alone. A node that had not found its own yet could still repair the others.
    (0..3).for_each(|node| cluster.pause(node).unwrap());
    for (node, key) in ["users/gone", "users/last", "users/third"].into_iter().enumerate() {
        damage(cluster.node(node), key);
        cluster.resume(node).unwrap();
        let client = cluster.client(node);
        client.wait_metric("hearth_storage_repairs_total", |count| count > 0).await;
        client.wait_metric(DAMAGE_METRIC, |revision| revision > 0).await;
        cluster.pause(node).unwrap();
    }
    (0..3).for_each(|node| cluster.resume(node).unwrap());
    cluster.client(0).patient().send_ok("PUT /v1/compact/hold", "").await;
    for (node, client) in cluster.clients().iter().enumerate() {
        history.count_failed_reads(node).await;
        let (path, expected) = &history.reads[0];
        assert_eq!(without_times(client.patient().get_json(path).await.unwrap()), *expected);
    }

    // This leaves the first node intact.
    let compact = format!("kv compact {}", history.revision - 1);
    let status = hearth(cluster, "status").expect_code(1);
    assert!(status.contains(&compact) && status.matches("kv compact").count() == 1, "{status}");
    hearth(cluster, &format!("{compact} --override-hold")).expect_code(0);
    for client in cluster.clients() {
        client.wait_metric(DAMAGE_METRIC, |revision| revision == 0).await;
        assert_eq!(compacted_revision(&client).await, history.revision - 1);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn history_is_replaced_under_load_and_survives_a_crash() {
    let flags = ["--storage-checkpoint-interval=200ms", "--storage-scrub-interval=1s"];
    let mut cluster = start_cluster(Options::new(3).flags(STABLE_LEADER_FLAGS).flags(flags)).await;
    let clients = cluster.clients();
    clients[0].assert_put("the damaged key", "").await;
    cluster.wait_converged().await.unwrap();
    cluster.wait_checkpointed(WAIT_TIMEOUT).await.unwrap();
    let leader = cluster.leader().await.unwrap();
    let damaged = [leader, (leader + 1) % 3];
    damaged.iter().for_each(|node| damage(cluster.node(*node), "the damaged key"));

    let mut overwrites = Overwrites::new(&clients);
    wait_until("both nodes have replaced their history", async || {
        // Bursts keep the history small enough for a slow machine to catch up with.
        overwrites.start();
        tokio::time::sleep(Duration::from_millis(100)).await;
        overwrites.stop().await.unwrap();
        let is_repaired =
            |node| read_log(cluster.node(node)).contains("replaced the damaged history");
        damaged.into_iter().all(is_repaired)
    })
    .await;
    for is_restarted in [false, true] {
        if is_restarted {
            cluster.kill_all().unwrap();
            cluster.restart_all().await.unwrap();
        }
        for (node, client) in cluster.nodes().iter().zip(&clients) {
            assert_eq!(overwrites.verify(client).await.unwrap().0, 1);
            assert!(find(node, "the damaged key").is_some());
        }
        hearth(&cluster, "cluster verify").expect_code(0);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn history_is_replaced_without_memory_for_a_second_state() {
    let flags = [
        "--storage-memory-bytes-max=8MiB",
        "--storage-checkpoint-interval=200ms",
        "--storage-scrub-interval=1s",
    ];
    let mut cluster = start_cluster(Options::stable_leader().flags(flags)).await;
    let client = cluster.client(0).patient();
    client.assert_put("the damaged key", "").await;
    for round in 0.. {
        let put =
            |number| json!({ "op": "put", "key": format!("{round}/{number:02000}"), "text": "" });
        let puts = json!({ "then": Vec::from_iter((0..100).map(put)) });
        if client.send("POST /v1/txn", &[], puts).await.status == 507 {
            break;
        }
    }
    let [leader, follower, _] = leader_and_followers(&mut cluster).await;
    for damaged in [follower, leader] {
        cluster.wait_converged().await.unwrap();
        cluster.wait_checkpointed(WAIT_TIMEOUT).await.unwrap();
        damage(cluster.node(damaged), "the damaged key");
        let log = || read_log(cluster.node(damaged));
        wait_until("the repair", async || log().contains("replaced the damaged history")).await;
        assert_contains(&log(), ["a second one does not fit in memory"]);
        assert!(find(cluster.node(damaged), "the damaged key").is_some());
        assert_eq!(cluster.client(damaged).metric(DAMAGE_METRIC).await.unwrap(), 0);
    }
    cluster.wait_replicas_equal().await.unwrap();
    hearth(&cluster, "cluster verify").expect_code(0);
}

/// The sources have damage that they do not know of, in a change that only the repairing node can read.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn repair_of_a_full_node_keeps_the_last_copy_of_a_change() {
    let mut cluster = start_cluster(
        Options::stable_leader().flags([ONE_STATE_FLAG, "--storage-checkpoint-interval=200ms"]),
    )
    .await;
    let client = cluster.client(0).patient();
    let mut revision = 0;
    for (key, value) in [("first-file", ""), ("users/ann", "precious")] {
        client.assert_put(key, value).await;
        revision = client.revision().await.unwrap();
        client.send_ok(&format!("DELETE /v1/kv/{key}"), "").await;
        cluster.wait_converged().await.unwrap();
        cluster.wait_checkpointed(WAIT_TIMEOUT).await.unwrap();
    }
    damage(cluster.node(0), "precious");
    damage(cluster.node(1), "precious");
    damage(cluster.node(2), "first-file");
    // A read would ask the other members, and so reveal their damage to them.
    cluster.add_flag(2, "--storage-scrub-interval=1s");
    cluster.kill(2).unwrap();
    cluster.restart(2).await.unwrap();
    let repairing = cluster.client(2).patient();
    let log = || read_log(cluster.node(2));
    // The attempt fails, unless the node can use its own copy of the file that the others lack.
    let outcomes = ["failed to fetch", "replaced the damaged history"];
    wait_until("an attempt has ended", async || outcomes.iter().any(|it| log().contains(it))).await;
    assert!(find(cluster.node(2), "precious").is_some());
    let past = repairing.get(&format!("v1/kv/users/ann?revision={revision}")).await.unwrap();
    assert_eq!(past.text(), "precious");
}
