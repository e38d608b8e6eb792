//! Large values: their size limit, damage to their files and its repair, and garbage collection.

use std::fs;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use hearthdb_testkit::cluster::options::STABLE_LEADER_FLAGS;
use hearthdb_testkit::data_files::{damage_values, find_in_values};
use hearthdb_testkit::fault_injection::ONE_STATE_FLAG;
use hearthdb_testkit::workload::VALUE_BYTES_MAX;
use hearthdb_testkit::{Cluster, Node, Options};
use serde_json::{Value, json};

use crate::fixture::{
    ThreeNodes, assert_contains, assert_error, hearth, hearth_on_data_dir, next_event, read_log,
    start_single_node, stop_all, value_file_bytes, wait_for_text, wait_reclaimed, wait_until,
};

const SCRUB_OFF_FLAG: &str = "--storage-scrub-interval=0s";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn largest_value_is_replicated_and_watched() {
    let nodes = ThreeNodes::start(&STABLE_LEADER_FLAGS).await;
    let follower = &nodes.follower;
    let events = follower.open_event_stream("v1/watch?key=k&previous=true", &[]);
    let mut events = events.await.unwrap();
    let [old, new] = ["a", "b"].map(|text| text.repeat(VALUE_BYTES_MAX));
    follower.send_ok("PUT /v1/kv/k", &old).await;
    follower.send_ok("PUT /v1/kv/k", &new).await;
    assert!(nodes.leader.get_key("k").await.unwrap().unwrap() == new);
    next_event(&mut events).await;
    let event = next_event(&mut events).await.data;
    assert!(event["value"] == BASE64_STANDARD.encode(new));
    assert!(event["previous"]["value"] == BASE64_STANDARD.encode(old));
    assert_eq!(event["version"], 2);
}

/// Returns a stored value that is easy to find in a file.
pub(crate) fn value_of(key: &str) -> String {
    format!("<{key}>{}", "v".repeat(3000))
}

/// Returns the value file of `node` that contains `text`, and the offset of the text.
pub(crate) fn find(node: &Node, text: &str) -> Option<(PathBuf, u64)> {
    find_in_values(&node.data_dir, text).unwrap()
}

/// Changes the first byte of `text` in the value files of `node`.
pub(crate) fn damage(node: &Node, text: &str) {
    damage_values(&node.data_dir, text).unwrap();
}

/// Starts a cluster that does not scrub, sets each of `keys` in turn, and stops all nodes. They write
/// a checkpoint, so the values are neither replayed nor cached when they start again.
async fn stopped_cluster_with(nodes: usize, keys: &[&str]) -> Cluster {
    let mut cluster = Cluster::start(Options::new(nodes)).await.unwrap();
    let admin = cluster.node(0).client.patient();
    for key in keys {
        let line = format!("PUT /v1/kv/{key}");
        admin.send_ok(&line, value_of(key)).await;
    }
    stop_all_with_purged_logs(&mut cluster).await;
    for i in 0..nodes {
        cluster.add_flag(i, SCRUB_OFF_FLAG);
        cluster.add_flag(i, "--request-timeout=15s");
    }
    cluster
}

/// Like [`stop_all`], but leaves no copy of a value in the logs.
pub(crate) async fn stop_all_with_purged_logs(cluster: &mut Cluster) {
    const FLAG: &str = "--raft-log-keep-bytes=0";
    let (index, nodes) = (cluster.wait_converged().await.unwrap(), cluster.active_indexes());
    stop_all(cluster).await;
    nodes.iter().for_each(|i| cluster.add_flag(*i, FLAG));
    cluster.restart_all().await.unwrap();
    cluster.wait_purged_past(&nodes, index - 1).await.unwrap();
    stop_all(cluster).await;
    nodes.iter().for_each(|i| cluster.remove_flag(*i, FLAG));
}

fn get_txn(key: &str) -> Value {
    json!({ "then": [{ "op": "put", "key": "x", "text": "" }, { "op": "get", "key": key }] })
}

fn compare_txn(key: &str) -> Value {
    let put = json!({ "op": "put", "key": "equal", "text": key });
    json!({ "if": [{ "key": key, "text": value_of(key) }], "then": [put] })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_kind_of_read_is_served_from_the_last_copy() {
    let keys = ["get", "returned", "cached", "compared", "past", "backup"];
    let mut cluster = stopped_cluster_with(3, &[&keys[..], &["past"]].concat()).await;
    // Each node has the only intact copy of two values.
    for (number, key) in keys.iter().enumerate() {
        for i in (0..3).filter(|i| *i != number % 3) {
            damage(cluster.node(i), &format!("<{key}>"));
        }
    }
    // This is the key in the first change, which a watch reads.
    damage(cluster.node(0), "get");
    cluster.restart_all().await.unwrap();
    let admins = [0, 1, 2].map(|i| cluster.node(i).client.patient());
    let encoded = |key| BASE64_STANDARD.encode(value_of(key));

    let returned = admins[0].send_ok("POST /v1/txn", get_txn("returned")).await;
    assert!(returned["results"][1]["value"] == encoded("returned"));
    let headers = [("idempotency-key", "a")];
    let cached = admins[0].send("POST /v1/txn", &headers, get_txn("cached"));
    assert!(cached.await.json().unwrap()["results"][1]["value"] == encoded("cached"));
    let compared = admins[0].send_ok("POST /v1/txn", compare_txn("compared"));
    assert_eq!(compared.await["succeeded"], true);
    for admin in &admins {
        admin.assert_value("get", &value_of("get")).await;
        assert!(admin.send("GET /v1/kv/past?revision=6", &[], "").await.text() == value_of("past"));
        assert!(admin.send("GET /v1/backup", &[], "").await.text().contains(&value_of("backup")));
        let mut events = admin.watch("", "0").await.unwrap();
        for key in keys {
            assert!(next_event(&mut events).await.data["value"] == encoded(key));
        }
    }
    for (node, admin) in cluster.nodes().iter().zip(&admins) {
        wait_until("the node has repaired its values", async || {
            admin.metric("hearth_storage_repairs_total").await.unwrap() > 0
                && keys.iter().all(|key| find(node, &value_of(key)).is_some())
        })
        .await;
    }
    hearth(&cluster, "cluster verify").expect_code(0);
    let is_healthy = async || hearth(&cluster, "status").code == Some(0);
    wait_until("the first node has replaced its history", is_healthy).await;
    assert_contains(&hearth(&cluster, "status").expect_code(0), ["n2 has repaired"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lost_value_costs_only_its_key() {
    let mut cluster = stopped_cluster_with(1, &["intact", "lost", "deleted"]).await;
    damage(cluster.node(0), "<lost>");
    damage(cluster.node(0), "<deleted>");
    cluster.add_flag(0, "--storage-checkpoint-interval=500ms");
    cluster.restart(0).await.unwrap();
    let admin = cluster.node(0).client.patient();
    let cached = [("idempotency-key", "a")];
    for (line, headers, body, status, code) in [
        ("GET /v1/kv/lost", &[][..], json!(""), 503, "read_failed"),
        ("POST /v1/txn", &[], compare_txn("lost"), 503, "read_failed"),
        ("POST /v1/txn", &cached, get_txn("lost"), 503, "read_failed"),
        ("POST /v1/txn", &[], get_txn("lost"), 504, "outcome_unknown"),
    ] {
        let body = if body.is_object() { body.to_string() } else { String::new() };
        let reply = admin.send(line, headers, body).await;
        assert_error(&reply, status, code);
        assert!(reply.text().contains("lost"), "{}", reply.text());
    }
    admin.assert_value("intact", &value_of("intact")).await;
    let wait_lost =
        |count| admin.wait_metric("hearth_storage_lost_values", move |lost| lost == count);
    wait_lost(2).await;
    assert_contains(&hearth(&cluster, "status").expect_code(1), ["n1 HAS 2 LOST"]);
    hearth(&cluster, "backup save b").expect_error([]);
    let summary = hearth(&cluster, "backup save b --omit-damaged").expect_code(0);
    assert!(summary.ends_with("omitted: deleted\nomitted: lost\n"), "{summary}");
    hearth(&cluster, "backup restore b --name=n1 --data-dir restored").expect_code(0);

    admin.send_ok("PUT /v1/kv/lost", "new").await;
    admin.send_ok("DELETE /v1/kv/deleted", "").await;
    assert_eq!(admin.get_key("lost").await.unwrap().unwrap(), "new");
    wait_lost(0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn file_that_vanishes_with_the_last_copy_does_not_prevent_a_restart() {
    let mut cluster = stopped_cluster_with(1, &["lost"]).await;
    cluster.restart(0).await.unwrap();
    let admin = cluster.node(0).client.patient();
    fs::remove_file(find(cluster.node(0), "<lost>").unwrap().0).unwrap();
    assert_error(&admin.send("GET /v1/kv/lost", &[], "").await, 503, "read_failed");
    wait_for_text(&cluster.node(0).log, "replaced a damaged value file").await;
    admin.send_ok("PUT /v1/kv/intact", "v").await;
    cluster.kill_and_restart(0).await.unwrap();
    let intact = cluster.node(0).client.patient().get_key("intact").await;
    assert_eq!(intact.unwrap().unwrap(), "v");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_that_are_all_damaged_at_startup_repair_each_other() {
    let keys = ["k0", "k1", "k2"];
    let mut cluster = stopped_cluster_with(3, &["deleted"]).await;
    let mut past = 0;
    for key in keys {
        cluster.restart_all().await.unwrap();
        let admin = cluster.node(0).client.patient();
        if key == "k0" {
            past = admin.revision().await.unwrap();
            admin.send_ok("DELETE /v1/kv/deleted", "").await;
        }
        admin.send_ok(&format!("PUT /v1/kv/{key}"), value_of(key)).await;
        stop_all_with_purged_logs(&mut cluster).await;
    }
    // Each node has the only copy of one value.
    for (i, node) in cluster.nodes().iter().enumerate() {
        for key in keys.iter().filter(|key| **key != keys[i]) {
            fs::remove_file(find(node, &format!("<{key}>")).unwrap().0).unwrap();
        }
    }
    // The last node must not take the checkpoints of the others, which lack its value.
    cluster.spawn(0).unwrap();
    cluster.restart(1).await.unwrap();
    cluster.restart(2).await.unwrap();
    for node in cluster.nodes() {
        let admin = node.client.patient();
        wait_until("the values are repaired", async || {
            keys.iter().all(|key| find(node, &value_of(key)).is_some())
        })
        .await;
        for key in keys {
            admin.assert_value(key, &value_of(key)).await;
        }
        // The record of the deletion is gone, but the key must not seem to have been absent.
        let line = format!("GET /v1/kv/deleted?revision={past}");
        assert_error(&admin.send(&line, &[], "").await, 503, "read_failed");
    }
    cluster.kill_all().unwrap();
    cluster.restart_all().await.unwrap();
    cluster.wait_replicas_equal().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn snapshot_does_not_replace_the_last_copy_of_a_value() {
    send_snapshot_that_lacks_a_value(stopped_cluster_with(3, &["k"]).await).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_state_is_not_replaced_with_the_last_copy_of_a_value() {
    let mut cluster = stopped_cluster_with(3, &["k"]).await;
    cluster.add_flag(2, ONE_STATE_FLAG);
    send_snapshot_that_lacks_a_value(cluster).await;
}

async fn send_snapshot_that_lacks_a_value(mut cluster: Cluster) {
    for i in 0..2 {
        damage(cluster.node(i), "<k>");
        cluster.add_flag(i, "--raft-log-keep-bytes=0");
        cluster.add_flag(i, "--storage-checkpoint-interval=300ms");
    }
    cluster.spawn(0).unwrap();
    cluster.restart(1).await.unwrap();
    // The replaced files have valid hashes, so they can be sent.
    for node in cluster.running_nodes() {
        wait_until("the damaged file is replaced", async || {
            node.client.get_key("k").await.unwrap_err();
            read_log(node).contains("replaced a damaged value file")
        })
        .await;
    }
    let admin = cluster.node(0).client.patient();
    admin.send_ok("PUT /v1/kv/other", "").await;
    let index = cluster.wait_converged().await.unwrap();
    cluster.wait_purged_past(&[0, 1], index - 1).await.unwrap();
    cluster.restart(2).await.unwrap();
    cluster.wait_converged().await.unwrap();
    admin.assert_value("k", &value_of("k")).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replay_fetches_values_from_members_that_are_starting_too() {
    let keys = ["k0", "k1", "k2"];
    let mut cluster = stopped_cluster_with(3, &keys).await;
    cluster.restart_all().await.unwrap();
    let admin = cluster.node(0).client.patient();
    for key in keys {
        admin.send_ok("POST /v1/txn", compare_txn(key)).await;
    }
    // This makes the commit index durable.
    admin.send_ok("PUT /v1/kv/last", "").await;
    for (i, key) in keys.iter().enumerate() {
        cluster.kill(i).unwrap();
        damage(cluster.node(i), &format!("<{key}>"));
    }
    cluster.restart_all().await.unwrap();
    for node in cluster.nodes() {
        let equal = node.client.patient().get_key("equal").await;
        assert_eq!(equal.unwrap().unwrap(), "k2");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn blocked_leader_hands_over_its_last_copies_and_takes_a_checkpoint() {
    let mut cluster = stopped_cluster_with(3, &["k", "only"]).await;
    damage(cluster.node(2), "<k>");
    for i in 0..3 {
        cluster.add_flag(i, STABLE_LEADER_FLAGS[0]);
        cluster.add_flag(i, STABLE_LEADER_FLAGS[1]);
        // Only the replacement of its state makes the leader hand over.
        cluster.add_flag(i, "--storage-stall-timeout=1h");
    }
    cluster.spawn(0).unwrap();
    cluster.restart(1).await.unwrap();
    let admin = cluster.node(1).client.patient();
    admin.send_ok("POST /v1/txn", compare_txn("k")).await;
    admin.send_ok("PUT /v1/kv/k", "new").await;
    admin.send_ok("PUT /v1/kv/last", "").await;
    admin.compact().await.unwrap();
    cluster.wait_converged().await.unwrap();

    // The node waits for the value for as long as a member is down, and is elected meanwhile.
    assert!(cluster.terminate(0).await.unwrap().success());
    cluster.spawn(2).unwrap();
    wait_for_text(&cluster.node(2).log, "a transaction is waiting for a value").await;
    wait_until("the blocked node leads", async || {
        let body = json!({ "to": "n3" });
        admin.send("POST /v1/cluster/leader", &[], body).await;
        let is_leader = cluster.node(2).client.metric("hearth_raft_is_leader");
        is_leader.await.is_ok_and(|it| it == 1)
    })
    .await;
    damage(cluster.node(0), "<only>");
    damage(cluster.node(1), "<only>");
    cluster.spawn(0).unwrap();
    wait_for_text(&cluster.node(2).log, "replaced the damaged state").await;
    let client = &cluster.node(2).client;
    wait_until("the node is current", async || {
        let value = client.get_key_local("k").await;
        value.is_ok_and(|value| value.as_deref() == Some("new"))
    })
    .await;
    client.assert_value("only", &value_of("only")).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn blocked_nodes_keep_their_state_unless_a_member_is_ahead() {
    let mut cluster = stopped_cluster_with(3, &["k"]).await;
    cluster.restart_all().await.unwrap();
    let admin = cluster.node(0).client.patient();
    admin.send_ok("POST /v1/txn", compare_txn("k")).await;
    cluster.kill_all().unwrap();
    for i in 0..3 {
        damage(cluster.node(i), "<k>");
        cluster.spawn(i).unwrap();
    }
    for node in cluster.nodes() {
        wait_for_text(&node.log, "no other member has a copy").await;
    }
    // A node asks for a checkpoint twice a second.
    tokio::time::sleep(Duration::from_secs(3)).await;
    for node in cluster.nodes() {
        assert!(node.data_dir.join("state/manifest").exists());
        assert!(!read_log(node).contains("unloaded this node's state"));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recovery_omits_lost_values_only_on_request() {
    let mut cluster = stopped_cluster_with(1, &["intact", "lost"]).await;
    cluster.restart(0).await.unwrap();
    let admin = cluster.node(0).client.patient();
    admin.send_ok("POST /v1/txn", compare_txn("lost")).await;
    cluster.kill(0).unwrap();
    damage(cluster.node(0), "<lost>");
    for (line, code) in [("cluster recover --yes", 1), ("cluster recover --yes --omit-damaged", 0)]
    {
        let text = hearth_on_data_dir(&cluster, 0, line).expect_code(code);
        assert_contains(&text, ["\"lost\" is unreadable", "Check \"equal\" afterwards"]);
    }
    cluster.restart(0).await.unwrap();
    let admin = cluster.node(0).client.patient();
    for (key, value) in
        [("intact", Some(value_of("intact"))), ("equal", Some("lost".into())), ("lost", None)]
    {
        assert!(admin.get_key(key).await.unwrap() == value, "{key}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recovery_salvages_a_node_whose_value_file_prevents_its_start() {
    let remove: fn(&Path) = |path| fs::remove_file(path).unwrap();
    // The index is at the end of the file, and begins with the locations of the values.
    let shorten: fn(&Path) = |path| {
        let file = fs::OpenOptions::new().write(true).open(path).unwrap();
        file.set_len(file.metadata().unwrap().len() - 1).unwrap();
    };
    for (damage, is_lost) in [(remove, true), (shorten, false)] {
        let mut cluster = stopped_cluster_with(1, &["first"]).await;
        cluster.restart(0).await.unwrap();
        let admin = cluster.node(0).client.patient();
        admin.send_ok("PUT /v1/kv/second", value_of("second")).await;
        assert!(cluster.terminate(0).await.unwrap().success());
        damage(&find(cluster.node(0), "<first>").unwrap().0);

        let mut recover = "cluster recover --yes";
        if is_lost {
            let text = hearth_on_data_dir(&cluster, 0, recover).expect_code(1);
            assert_contains(&text, ["\"first\" is unreadable"]);
            recover = "cluster recover --yes --omit-damaged";
        }
        hearth_on_data_dir(&cluster, 0, recover).expect_code(0);
        cluster.restart(0).await.unwrap();
        let client = cluster.node(0).client.patient();
        let first = (!is_lost).then(|| value_of("first"));
        assert!(client.get_key("first").await.unwrap() == first);
        client.assert_value("second", &value_of("second")).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn disk_usage_is_bounded_under_overwrites_and_returns_after_deletes() {
    const MIB: u64 = 1 << 20;
    // 4 MiB of live data, plus the history.
    const BYTES_MAX: u64 = 2 * (4 + 2) * MIB;
    let (cluster, admin) = start_single_node(&[
        "--history-bytes-max=2MiB",
        "--storage-checkpoint-bytes=2MiB",
        "--storage-checkpoint-interval=500ms",
    ])
    .await;
    let node = cluster.node(0);
    let value = |number: usize| format!("{number:08}").repeat(16 << 10);
    for number in 0..400 {
        // Keys that are never overwritten are spread over the files, so they must be copied.
        let key = match number % 25 {
            0 => format!("k/cold/{number}"),
            _ => format!("k/hot/{}", number % 16),
        };
        admin.send_ok(&format!("PUT /v1/kv/{key}"), value(number)).await;
        if number % 200 == 199 {
            wait_until("the garbage is collected", async || {
                // A late checkpoint makes one large file, which stays until the history has left it.
                admin.send_ok("PUT /v1/kv/small", "x".repeat(16 << 10)).await;
                value_file_bytes(node) <= BYTES_MAX
            })
            .await;
        }
    }
    for number in (0..400).step_by(25) {
        let found = admin.get_key(&format!("k/cold/{number}")).await;
        assert!(found.unwrap() == Some(value(number)), "key {number}");
    }
    admin.send_ok("DELETE /v1/kv?prefix=k/", "").await;
    wait_reclaimed(node, MIB).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn small_values_of_a_large_store_are_served_and_repaired() {
    // Unoptimised, the final checkpoint of this many keys can take over ten seconds.
    let options = Options::new(2).flags(STABLE_LEADER_FLAGS).flags(["--shutdown-timeout=30s"]);
    let mut cluster = Cluster::start(options).await.unwrap();
    let admin = cluster.node(0).client.patient();
    let value = |number: usize| format!("<{number:0100}>");
    for first in (0..41_000).step_by(125) {
        let puts = (first..first + 125).map(|number| {
            let (round, number) = (number / 1000, number % 1000);
            let text = if round == 40 { value(number) } else { String::new() };
            json!({ "op": "put", "key": format!("{round}/{number:03}"), "text": text })
        });
        admin.send_ok("POST /v1/txn", json!({ "then": puts.collect::<Vec<_>>() })).await;
    }
    stop_all(&mut cluster).await;
    let (path, offset) = find(cluster.node(0), &value(0)).unwrap();
    let file = fs::OpenOptions::new().write(true).open(path).unwrap();
    file.write_all_at(&[0; 50_000], offset).unwrap();
    cluster.restart_all().await.unwrap();
    let page = admin.send_ok("GET /v1/kv?prefix=40/&limit=1000&values=true", "").await;
    for number in 0..1000 {
        assert_eq!(page["items"][number]["value"], BASE64_STANDARD.encode(value(number)));
    }
    admin.wait_metric("hearth_storage_repairs_total", |repairs| repairs > 0).await;
    assert!(find(cluster.node(0), &value(200)).is_some());
}
