//! Behaviour on nearly full and completely full disks.

use std::fs::File;
use std::io::{self, Read};
use std::time::Duration;

use futures_util::future::join_all;
use hearthdb_testkit::cluster::options::STABLE_LEADER_FLAGS;
use hearthdb_testkit::data_files::value_files;
use hearthdb_testkit::http::{Client, Outcome};
use hearthdb_testkit::workload::put_until_acknowledged;
use hearthdb_testkit::{Cluster, Options, wait};
use serde_json::{Value, json};

use crate::capacity::wait_rejected;
use crate::fixture::{
    leader_and_followers, put_eventually, read_log, start_cluster, stop_all, value_file_bytes,
    wait_for, wait_for_text, wait_reclaimed, wait_until,
};
use crate::value_files::{damage, stop_all_with_purged_logs, value_of};

const WAIT_TIMEOUT: Duration = Duration::from_secs(20);
const MIB: u64 = 1 << 20;

/// Waits until `GET /{path}` returns `status`.
async fn wait_status(client: &Client, path: &str, status: u16) {
    wait_until(path, async || client.get(path).await.is_ok_and(|reply| reply.status == status))
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root: mounts a tmpfs"]
async fn full_disk_rejects_only_writes_that_add_data_and_recovers() {
    let flags = [&["--storage-disk-free-min=24MiB"][..], &STABLE_LEADER_FLAGS].concat();
    let mut cluster = start_on_volumes(3, 96, &flags).await;
    let clients = cluster.clients();
    for key in ["a", "b"] {
        clients[0].assert_put(key, "value").await;
    }

    for node in cluster.nodes() {
        // Leave more than half of the required free space, so that overwrites are still allowed.
        node.volume.as_ref().unwrap().fill_leaving(18 * MIB).unwrap();
    }
    for client in &clients[1..] {
        wait_rejected(client, "value", "storage.disk_free_min").await;
    }

    // All other operations keep working on every node.
    for client in &clients {
        client.assert_value("a", "value").await;
        assert_eq!(client.get("cpu").await.unwrap().status, 200);
        // Each node checks its own disk a few times per second.
        wait_status(client, "readyz", 503).await;
        wait_status(client, "readyz?exclude=disk", 200).await;
    }
    // An overwrite that adds no data must succeed.
    clients[1].assert_put("a", "less").await;
    assert_eq!(clients[2].status("DELETE /v1/kv/b").await, 204);

    // A follower can restart on a completely full disk.
    let [_, follower, _] = leader_and_followers(&mut cluster).await;
    cluster.kill(follower).unwrap();
    fill_leaving(&cluster, follower, 0);
    cluster.spawn(follower).unwrap();
    wait_status(&clients[follower], "readyz?exclude=disk", 200).await;
    clients[follower].assert_value("a", "less").await;

    // Once space is freed, writes that add data are accepted again without operator action.
    for node in cluster.nodes() {
        node.volume.as_ref().unwrap().remove_filler().unwrap();
    }
    put_eventually(&clients[1], "c", "value").await;
    cluster.wait_ready().await.unwrap();
    for client in &clients {
        client.assert_value("c", "value").await;
        assert_eq!(client.get_key("b").await.unwrap(), None);
    }
}

/// Another process fills the disk completely, but deletes still need space in the log.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root: mounts a tmpfs"]
async fn deletes_succeed_when_another_process_fills_disk() {
    const KEYS: usize = 1500;
    let flags = ["--storage-disk-free-min=8MiB", "--storage-checkpoint-interval=1h"];
    let cluster = start_on_volumes(1, 96, &flags).await;
    let client = &cluster.node(0).client;
    // The keys add up to more than the log's preallocated space.
    let key = |number: usize| format!("{number}{}", "k".repeat(1000));
    let send_for_each_key = async |method: &str, body: &str| {
        for first in (0..KEYS).step_by(10) {
            let send = async |number| {
                client.send_ok(&format!("{method} /v1/kv/{}", key(number)), body).await
            };
            join_all((first..first + 10).map(send)).await;
        }
    };
    send_for_each_key("PUT", "value").await;
    fill_leaving(&cluster, 0, 0);
    send_for_each_key("DELETE", "").await;
    let log = read_log(cluster.node(0));
    assert!(log.contains("released the ballast file"), "the log never ran out of space: {log}");
}

/// Deleting large values frees their space without operator action, even on a completely full disk.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root: mounts a tmpfs"]
async fn deleting_large_values_frees_full_disk() {
    const KEYS: usize = 40;
    let flags = [
        // Like the default, this exceeds the ballast, so the disk stays low once that is released.
        "--storage-disk-free-min=24MiB",
        "--storage-checkpoint-interval=1s",
        "--storage-checkpoint-bytes=4MiB",
        "--raft-log-keep-bytes=0",
    ];
    let mut cluster = start_on_volumes(1, 192, &flags).await;
    let client = cluster.node(0).client.clone();
    let value = |number: usize| format!("{number:04}").repeat(250_000);
    for number in 0..KEYS {
        client.assert_put(&format!("k{number}"), &value(number)).await;
    }
    // The restart writes a checkpoint and empties the cache.
    assert!(cluster.terminate(0).await.unwrap().success());
    cluster.restart(0).await.unwrap();
    let node = cluster.node(0);
    let (volume, bytes_before) = (node.volume.as_ref().unwrap(), value_file_bytes(node));
    volume.fill_leaving(0).unwrap();

    for number in 0..KEYS {
        let key = format!("k{number}");
        assert!(client.get_key(&key).await.unwrap() == Some(value(number)), "{key}");
        if number > 0 {
            assert_eq!(client.status(&format!("DELETE /v1/kv/{key}")).await, 204);
        }
    }
    // The history is compacted early only while the disk is low. The node also purges its log, which
    // may end the shortage at any time, so take away whatever did not come from the value files.
    wait_until("space is freed", async || {
        let excess_bytes = volume.free_bytes().unwrap().saturating_sub(16 * MIB);
        let is_freed = value_file_bytes(node) < bytes_before - 4 * MIB;
        if !is_freed {
            let mut options = File::options();
            let filler = options.create(true).append(true).open(volume.path().join("excess"));
            io::copy(&mut io::repeat(0).take(excess_bytes), &mut filler.unwrap()).unwrap();
        }
        is_freed
    })
    .await;
    put_until_acknowledged(&client, "new", &value(1), WAIT_TIMEOUT).await.unwrap();
    client.assert_value("k0", &value(0)).await;
}

/// Another process takes more and more of the disk, while the history is held.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root: mounts a tmpfs"]
async fn compaction_takes_only_the_history_that_the_disk_cannot_keep() {
    const FREE_MIN: u64 = 128 * MIB;
    let flags = [
        "--storage-disk-free-min=128MiB",
        // This only replaces the default's minimum of 1 GiB.
        "--history-bytes-max=4MiB",
        "--storage-checkpoint-interval=1s",
        "--storage-checkpoint-bytes=1MiB",
        "--raft-log-keep-bytes=0",
    ];
    let cluster = start_on_volumes(1, 512, &flags).await;
    let client = cluster.client(0);
    client.send_ok("PUT /v1/compact/hold", "").await;
    // Space is freed in whole files, and each checkpoint ends one.
    for _ in 0..15 {
        for _ in 0..4 {
            put_megabytes(&client, 0..1, "a").await;
        }
        cluster.wait_checkpointed(WAIT_TIMEOUT).await.unwrap();
    }
    let volume = cluster.node(0).volume.as_ref().unwrap();
    // Returns the size of the history once the leader has had several chances to compact it again.
    let settle = async |free_bytes: u64, bytes_max: u64| {
        // A filler would pass through smaller shortages, which a compaction does end.
        volume.resize_leaving(free_bytes).unwrap();
        client.wait_metric("hearth_history_bytes", |bytes| bytes <= bytes_max).await;
        tokio::time::sleep(Duration::from_secs(3)).await;
        client.metric("hearth_history_bytes").await.unwrap()
    };
    let all = client.metric("hearth_history_bytes").await.unwrap();
    assert_eq!(settle(32 * MIB, all).await, all, "no compaction ends this shortage");
    assert_eq!(client.metric("hearth_history_held_compactions_total").await.unwrap(), 0);

    // The history may take three quarters of the space, and a compaction leaves 7/8 of that.
    let limit = (all + 4 * MIB) / 4 * 3;
    let rest = settle(FREE_MIN + 4 * MIB, limit).await;
    assert!(rest > limit / 4 * 3, "{rest} bytes remain under a limit of {limit}");

    let limit = (rest - 4 * MIB) / 4 * 3;
    let last = settle(FREE_MIN - 4 * MIB, rest - MIB).await;
    assert!(last > limit / 2, "{last} bytes remain under a limit of {limit}");
    put_until_acknowledged(&client, "new", "v", WAIT_TIMEOUT).await.unwrap();
    assert!(client.metric("hearth_history_held_compactions_total").await.unwrap() >= 2);
}

/// A quarter of each file is garbage, which is too little for an ordinary collection.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root: mounts a tmpfs"]
async fn scattered_garbage_is_collected_before_more_history_is_compacted() {
    const FREE_MIN: u64 = 128 * MIB;
    let flags = [
        "--storage-disk-free-min=128MiB",
        "--history-bytes-max=4MiB",
        "--storage-checkpoint-interval=1s",
        "--raft-log-keep-bytes=0",
    ];
    let cluster = start_on_volumes(1, 512, &flags).await;
    let client = cluster.client(0);
    client.send_ok("PUT /v1/compact/hold", "").await;
    let value = "v".repeat(256 * 1024);
    for number in 1..=400 {
        let key = if number % 4 == 0 { "hot".to_owned() } else { format!("k{number}") };
        put_until_acknowledged(&client, &key, &value, WAIT_TIMEOUT).await.unwrap();
        if number % 40 == 0 {
            cluster.wait_checkpointed(WAIT_TIMEOUT).await.unwrap();
        }
    }
    // The log frees space for a while after the last checkpoint.
    let volume = cluster.node(0).volume.as_ref().unwrap();
    wait_until("files are collected", async || {
        if client.metric("hearth_history_compacted_revision").await.unwrap() <= 40 {
            volume.fill_leaving(FREE_MIN + MIB).unwrap();
        }
        client.metric("hearth_value_collected_bytes_total").await.unwrap() > 0
    })
    .await;
    tokio::time::sleep(Duration::from_secs(4)).await;
    // A compaction frees only the 25 MiB of replaced values, of which three quarters may stay.
    let rest = client.metric("hearth_history_bytes").await.unwrap();
    assert!(rest > 60 * MIB, "{rest} bytes remain");
}

/// When even the ballast is used up, log appends block. The node stops leading, and recovers
/// automatically once space is available.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root: mounts a tmpfs"]
async fn log_appends_block_on_full_disk_and_resume() {
    let flags = ["--storage-disk-free-min=0", "--storage-checkpoint-interval=1h"];
    let mut cluster = start_on_volumes(3, 96, &flags).await;
    let clients = cluster.clients();
    let [leader, others @ ..] = leader_and_followers(&mut cluster).await;

    let value = "v".repeat(32 * 1024);
    let mut acknowledged = Vec::new();
    let mut number = 0;
    wait_until("the log waits for disk space", async || {
        // Also consume the space freed by releasing the ballast.
        fill_leaving(&cluster, leader, 0);
        let key = format!("k{number}");
        number += 1;
        if clients[others[0]].put_key(&key, &value).await == Outcome::Acknowledged {
            acknowledged.push(key);
        }
        read_log(cluster.node(leader)).contains("log writes are blocked")
    })
    .await;
    cluster.leader_among(&others).await.unwrap();
    for number in 0..20 {
        let key = format!("after{number}");
        let put = wait::until(WAIT_TIMEOUT, "a put", async || {
            match clients[others[1]].put_key(&key, "v").await {
                Outcome::NotApplied => Err("not applied".to_owned()),
                outcome => Ok(outcome),
            }
        });
        if put.await.unwrap() == Outcome::Acknowledged {
            acknowledged.push(key);
        }
    }
    assert!(acknowledged.len() > 10, "{acknowledged:?}");
    // The node still serves local requests.
    assert_eq!(clients[leader].get("cpu").await.unwrap().status, 200);
    assert!(clients[leader].get_key_local(&acknowledged[0]).await.unwrap().is_some());

    cluster.node(leader).volume.as_ref().unwrap().remove_filler().unwrap();
    cluster.wait_ready().await.unwrap();
    cluster.wait_replicas_equal().await.unwrap();
    for key in &acknowledged {
        assert!(clients[leader].get_key_local(key).await.unwrap().is_some(), "{key} is lost");
    }
}

/// Requests otherwise wait for the removal of expired keys, which this disk would never allow.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root: mounts a tmpfs"]
async fn reads_continue_while_no_key_can_expire() {
    let flags = ["--storage-disk-free-min=8MiB", "--storage-checkpoint-interval=1h"];
    let cluster = start_on_volumes(1, 96, &flags).await;
    let client = &cluster.node(0).client;
    // One key expires in each second.
    let put =
        |n| json!({ "op": "put", "key": format!("t{n}"), "text": "", "ttl": format!("{n}s") });
    let body = json!({ "operations": (1..=600).map(put).collect::<Vec<Value>>() });
    client.send_ok("POST /v1/batch", body).await;
    // A delete needs space in the log, even if its key does not exist.
    let delete = format!("DELETE /v1/kv/{}", "k".repeat(1000));
    wait_until("the log waits for disk space", async || {
        fill_leaving(&cluster, 0, 0);
        join_all((0..100).map(|_| client.request(&delete, &[], ""))).await;
        read_log(cluster.node(0)).contains("log writes are blocked")
    })
    .await;

    let expired_keys = async || {
        let page = client.get_json("v1/kv?prefix=t&limit=1000").await.ok()?;
        Some(page["items"].as_array()?.iter().filter(|key| key["expires_in_ms"] == 0).count())
    };
    wait_until("a read finds expired keys", async || expired_keys().await > Some(5)).await;
    cluster.node(0).volume.as_ref().unwrap().remove_filler().unwrap();
    wait_until("the keys expire", async || expired_keys().await == Some(0)).await;
}

/// Another process fills the disk while a checkpoint is due. The checkpoint is postponed,
/// operations that do not grow the data continue, and the checkpoint is written automatically once
/// space is available.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root: mounts a tmpfs"]
async fn checkpoint_waits_on_full_disk_and_resumes() {
    let flags = ["--storage-checkpoint-interval=1s"];
    let mut cluster = start_on_volumes(1, 400, &flags).await;
    let client = cluster.node(0).client.clone();
    let value = "v".repeat(500_000);
    for key in ["deleted", "large", "small"] {
        client.assert_put(key, &value).await;
    }
    fill_leaving(&cluster, 0, 0);

    assert_eq!(client.status("DELETE /v1/kv/deleted").await, 204);
    wait_until("a checkpoint runs out of space", async || {
        // The node frees space when it releases its ballast or removes old files, and one page is
        // enough for a journal.
        fill_leaving(&cluster, 0, 0);
        // This fits in the log's preallocated space. Only the first iteration deletes the key.
        assert!([204, 404].contains(&client.status("DELETE /v1/kv/small").await));
        read_log(cluster.node(0)).contains("not enough disk space for a checkpoint")
    })
    .await;
    client.assert_value("large", &value).await;
    client.wait_metric("hearth_store_disk_free_bytes", |free| free < 64 * MIB).await;
    let rejected = client.request("PUT /v1/kv/large", &[], "v").await.unwrap();
    assert_eq!(rejected.status, 507, "an overwrite needs space before it frees any: {rejected}");
    let snapshot_index_before = client.metric("hearth_raft_snapshot_index").await.unwrap();

    cluster.node(0).volume.as_ref().unwrap().remove_filler().unwrap();
    client.wait_metric("hearth_raft_snapshot_index", |index| index > snapshot_index_before).await;
    cluster.kill_and_restart(0).await.unwrap();
    assert_eq!(client.get_key("deleted").await.unwrap(), None);
    assert_eq!(client.get_key("small").await.unwrap(), None);
    client.assert_value("large", &value).await;
}

/// Starts `nodes` nodes that each have a disk of `mebibytes`.
async fn start_on_volumes(nodes: usize, mebibytes: u64, flags: &[&str]) -> Cluster {
    let options =
        Options { volume_bytes: Some(mebibytes * MIB), ..Options::new(nodes).flags(flags) };
    Cluster::start(options).await.unwrap()
}

fn fill_leaving(cluster: &Cluster, node: usize, bytes: u64) {
    let volume = cluster.node(node).volume.as_ref().unwrap();
    volume.fill_leaving(bytes).unwrap();
}

async fn put_megabytes(client: &Client, keys: std::ops::Range<usize>, fill: &str) {
    for number in keys {
        put_eventually(client, &format!("k{number}"), &fill.repeat(1_000_000)).await;
    }
}

/// Neither the pending checkpoint nor the history of the deletes fits, even in the ballast.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root: mounts a tmpfs"]
async fn deleting_small_values_frees_full_disk() {
    let flags = ["--storage-disk-free-min=32MiB", "--request-timeout=15s"];
    let mut cluster = start_on_volumes(1, 512, &flags).await;
    let client = cluster.node(0).client.clone();
    put_megabytes(&client, 0..1, "k").await;
    for batch in 0..40 {
        let put =
            |n| json!({ "op": "put", "key": format!("s{batch}/{n}"), "text": "v".repeat(500) });
        let body = json!({ "operations": (0..1000).map(put).collect::<Vec<Value>>() });
        client.send_ok("POST /v1/batch", body).await;
    }
    fill_leaving(&cluster, 0, 0);
    wait_for_text(&cluster.node(0).log, "not enough disk space for a checkpoint").await;
    // On a busy machine, 40,000 deletes can outlast the client's timeout. A refusal is not retried.
    let delete = async || client.request("DELETE /v1/kv?prefix=s", &[], "").await;
    assert_eq!(wait_for("a response", delete).await.status, 200);
    put_eventually(&client, "after", "v").await;
    cluster.kill_and_restart(0).await.unwrap();
    assert_eq!(client.get_key("s0/0").await.unwrap(), None);
    client.assert_value("k0", &"k".repeat(1_000_000)).await;
}

/// The follower cannot append the deletes, so it gets a snapshot of their result.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root: mounts a tmpfs"]
async fn deletes_free_a_follower_whose_log_is_blocked() {
    let flags = [
        "--storage-disk-free-min=8MiB",
        "--raft-log-keep-bytes=1GiB",
        "--storage-checkpoint-interval=1s",
    ];
    let mut cluster = start_on_volumes(3, 384, &flags).await;
    let leader = cluster.leader().await.unwrap();
    let (client, full) = (cluster.node(leader).client.clone(), (leader + 1) % 3);
    put_megabytes(&client, 0..25, "a").await;
    cluster.wait_converged().await.unwrap();
    let mut next = 25;
    wait_until("the follower's log is blocked", async || {
        fill_leaving(&cluster, full, 0);
        put_megabytes(&client, next..next + 1, "a").await;
        next += 1;
        read_log(cluster.node(full)).contains("log writes are blocked")
    })
    .await;
    put_megabytes(&client, next..next + 40, "a").await;
    client.send_ok("DELETE /v1/kv?prefix=k", "").await;
    wait_reclaimed(cluster.node(leader), MIB).await;
    cluster.wait_replicas_equal().await.unwrap();
    cluster.wait_ready().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root: mounts a tmpfs"]
async fn follower_without_room_for_two_copies_catches_up_despite_crash() {
    let flags = [
        "--storage-disk-free-min=4MiB",
        "--raft-log-keep-bytes=0",
        "--storage-checkpoint-interval=500ms",
        "--storage-cache-bytes=8MiB",
    ];
    let options = Options::new(3).flags(flags).simulated_network();
    let mut cluster = start_cluster(Options { volume_bytes: Some(256 * MIB), ..options }).await;
    let [leader, follower, other] = leader_and_followers(&mut cluster).await;
    let clients = cluster.clients();
    let only = value_of("only");
    put_eventually(&clients[leader], "only", &only).await;
    put_megabytes(&clients[leader], 0..30, "a").await;
    cluster.wait_converged().await.unwrap();
    assert!(cluster.terminate(follower).await.unwrap().success());
    let last_index = clients[leader].metric("hearth_raft_last_log_index").await;
    put_megabytes(&clients[leader], 0..30, "b").await;
    clients[leader].compact().await.unwrap();
    let purged = cluster.wait_purged_past(&[leader][..], last_index.unwrap()).await;
    purged.unwrap();
    // A file is not collected while less than a third of it is garbage.
    wait_reclaimed(cluster.node(leader), 44 * MIB).await;
    wait_reclaimed(cluster.node(other), 44 * MIB).await;
    fill_leaving(&cluster, follower, 24 * MIB);
    // The follower must hand over its copy before it discards it.
    damage(cluster.node(leader), "<only>");
    damage(cluster.node(other), "<only>");

    // At this rate, the transfer would take minutes.
    let delay = (cluster.node(follower).name.clone(), Duration::from_millis(200));
    cluster.network().unwrap().set_delays([delay]);
    cluster.spawn(follower).unwrap();
    let marker = (cluster.node(follower).data_dir).join("state/manifest-discarded");
    wait_until("the state is discarded", async || marker.exists()).await;
    cluster.kill(follower).unwrap();
    cluster.spawn(follower).unwrap();
    wait_until("reads are refused", async || {
        let read = clients[follower].get_key_local("k0").await;
        read.map(|_| panic!("a node without a state was read"))
            .is_err_and(|error| error.to_string().contains("is replacing its data"))
    })
    .await;

    // The remaining node needs the follower's vote, and then sends a snapshot of its own.
    cluster.kill(leader).unwrap();
    cluster.network().unwrap().set_delays([]);
    put_until_acknowledged(&clients[other], "after", "v", 3 * WAIT_TIMEOUT).await.unwrap();
    cluster.restart(leader).await.unwrap();
    cluster.wait_replicas_equal().await.unwrap();
    for number in 0..30 {
        let value = clients[follower].get_key_local(&format!("k{number}")).await;
        assert!(value.unwrap() == Some("b".repeat(1_000_000)), "k{number}");
    }
    clients[follower].assert_value("only", &only).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root: mounts a tmpfs"]
async fn damaged_node_without_room_for_a_checkpoint_keeps_its_last_copies() {
    let flags = ["--storage-disk-free-min=4MiB"];
    let mut cluster = start_on_volumes(3, 256, &flags).await;
    let (client, only) = (cluster.node(0).client.clone(), value_of("only"));
    put_eventually(&client, "only", &only).await;
    put_megabytes(&client, 0..30, "a").await;
    stop_all(&mut cluster).await;
    cluster.restart_all().await.unwrap();
    put_megabytes(&client, 30..31, "a").await;
    stop_all_with_purged_logs(&mut cluster).await;

    let files = value_files(&cluster.node(0).data_dir).unwrap();
    std::fs::remove_file(files.keys().max().unwrap()).unwrap();
    fill_leaving(&cluster, 0, 24 * MIB);
    damage(cluster.node(1), "<only>");
    damage(cluster.node(2), "<only>");
    cluster.spawn(1).unwrap();
    cluster.restart(2).await.unwrap();
    cluster.restart(0).await.unwrap();
    client.assert_value("only", &only).await;
    client.assert_value("k30", &"a".repeat(1_000_000)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root: mounts a tmpfs"]
async fn corrupt_checkpoint_makes_room_only_for_an_intact_one() {
    let mut cluster = start_on_volumes(3, 256, &["--storage-disk-free-min=4MiB"]).await;
    let client = cluster.client(1);
    put_eventually(&client, "only", &value_of("only")).await;
    put_megabytes(&client, 0..30, "a").await;
    stop_all_with_purged_logs(&mut cluster).await;

    let manifest = cluster.node(0).data_dir.join("state/manifest");
    std::fs::write(&manifest, "corrupt").unwrap();
    fill_leaving(&cluster, 0, 24 * MIB);
    damage(cluster.node(1), "<only>");
    damage(cluster.node(2), "<only>");
    (0..3).for_each(|i| cluster.spawn(i).unwrap());
    wait_for_text(&cluster.node(0).log, "Overwrite or delete that key").await;
    assert_eq!(std::fs::read(&manifest).unwrap(), b"corrupt");

    put_eventually(&client, "only", "new").await;
    cluster.wait_ready().await.unwrap();
    assert_eq!(cluster.client(0).get_key("only").await.unwrap().unwrap(), "new");
}
