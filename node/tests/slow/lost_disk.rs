//! A node loses its disk at the worst moments: during bootstrap, under load, and while another node
//! restarts. No acknowledged write may be lost, and the node must not silently rejoin with its old
//! member ID.

use std::time::Duration;

use hearthdb_testkit::data_files::copy_directory;
use hearthdb_testkit::membership::{remove_member, status_from_leader, wait_removed};
use hearthdb_testkit::workload::Workload;
use hearthdb_testkit::{Cluster, Options, seed};
use rand::RngExt;
use rustix::process::Signal;

use crate::fixture::{
    self, assert_contains, leader_and_followers, other_nodes, put_eventually, read_log,
    start_cluster, wait_for_failure, wait_for_text, wait_for_three_voters,
};

/// Number of rounds that lose a disk during bootstrap.
const BOOTSTRAP_ROUNDS: usize = 6;
/// Time within which a cluster bootstraps on most machines.
const BOOTSTRAP_MS: u64 = 600;
/// Number of rounds that lose a disk under load.
const LOAD_ROUNDS: usize = 2;

/// Wipes the disk of node `i` and restarts the node.
fn lose_disk(cluster: &mut Cluster, i: usize) {
    fixture::lose_disk(cluster, i);
    cluster.spawn(i).unwrap();
}

/// Waits until the only members are three voters, and returns the ID of node `i`.
async fn voter_id(cluster: &Cluster, i: usize) -> u64 {
    wait_for_three_voters(cluster).await;
    let status = status_from_leader(cluster).await.unwrap();
    status.members.iter().find(|member| member.name == cluster.node(i).name).unwrap().id
}

/// A node that lost its disk has forgotten its votes and its log, so it waits for a quorum of the
/// others. The bootstrap node does not admit it again, and does not bootstrap itself again either.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_with_lost_disk_replaces_itself_without_data_loss() {
    // With such long election timeouts, the leader has no time to wait for a response from the old
    // member.
    let flags = ["--raft-election-timeout-min=1s", "--raft-election-timeout-max=2s"];
    let mut cluster = start_cluster(Options::default().flags(flags)).await;
    cluster.wait_converged().await.unwrap();
    // Write the key to n1 and n3 only.
    cluster.kill(1).unwrap();
    cluster.leader_among(&[0, 2]).await.unwrap();
    put_eventually(&cluster.node(0).client, "kept", "value").await;
    cluster.kill_all().unwrap();

    // n2 and an empty n3 would form a majority that does not have the key.
    cluster.wipe_data_dir(2).unwrap();
    (1..3).for_each(|i| cluster.spawn(i).unwrap());
    wait_for_text(&cluster.node(2).log, "has not admitted this node").await;
    cluster.restart_all().await.unwrap();
    cluster.node(2).client.assert_value("kept", "value").await;

    for old in [0, 1] {
        let old_id = voter_id(&cluster, old).await;
        fixture::lose_disk(&mut cluster, old);
        // n2 also has new addresses, and is told which member it replaces.
        let new = if old == 0 { old } else { cluster.add_node("n2", &["--replace=n2"]).unwrap() };
        cluster.restart(new).await.unwrap();
        cluster.node(new).client.assert_value("kept", "value").await;
        assert!(voter_id(&cluster, new).await > old_id);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn survives_disk_loss_during_bootstrap() {
    let mut random = seed::rng(1);
    for round in 0..BOOTSTRAP_ROUNDS {
        let mut cluster = Cluster::prepare(Options::default()).unwrap();
        for i in 0..3 {
            cluster.spawn(i).unwrap();
        }
        // The loss of the bootstrap node before the first term can need an operator.
        let (victim, after_ms) = (random.random_range(1..3), random.random_range(0..BOOTSTRAP_MS));
        tokio::time::sleep(Duration::from_millis(after_ms)).await;
        lose_disk(&mut cluster, victim);
        println!("round {round}: n{} after {after_ms} ms", victim + 1);
        cluster.wait_ready().await.unwrap();
        put_eventually(&cluster.node(0).client, "k", "v").await;
        for node in cluster.running_nodes() {
            node.client.assert_value("k", "v").await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn survives_disk_loss_under_load_while_another_node_restarts() {
    let mut random = seed::rng(2);
    for round in 0..LOAD_ROUNDS {
        let mut cluster = start_cluster(Options::default()).await;
        let clients = cluster.clients();
        let victim = random.random_range(0..3);
        let [restarted, survivor] = other_nodes(victim);
        let writes = Workload::start(&clients, 2, &format!("r{round}"));
        writes.wait_acknowledged(&[0, 1, 2], random.random_range(1..200)).await.unwrap();
        // Every entry that the victim acknowledged is on at least one of the other two nodes.
        cluster.kill(restarted).unwrap();
        lose_disk(&mut cluster, victim);
        cluster.spawn(restarted).unwrap();
        println!("round {round}: n{}, while n{} restarts", victim + 1, restarted + 1);
        cluster.wait_ready().await.unwrap();
        // Only a voter can stand in for the survivor.
        cluster.kill(survivor).unwrap();
        writes.wait_acknowledged(&[restarted, victim], 20).await.unwrap();
        let write_history = writes.stop().await.unwrap();
        for node in [restarted, victim] {
            write_history.verify(&clients[node]).await.unwrap();
        }
    }
}

/// Simulates rolling back to a VM snapshot or a file-level copy.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rolled_back_data_directory_prevents_start() {
    // Only the leader that received the node's acknowledgements can detect the log regression, so
    // keep that leader stable even on a slow machine.
    let mut cluster = start_cluster(Options::stable_leader()).await;
    let leader = cluster.leader().await.unwrap();
    let (victim, client) = ((leader + 1) % 3, cluster.client(leader));
    let (data_dir, old) = (cluster.node(victim).data_dir.clone(), cluster.directory().join("old"));
    assert_eq!(cluster.terminate(victim).await.unwrap().code(), Some(0));
    copy_directory(&data_dir, &old).unwrap();
    cluster.restart(victim).await.unwrap();
    for key in ["a", "b", "c"] {
        client.assert_put(key, "v").await;
    }
    cluster.wait_converged().await.unwrap();

    fixture::lose_disk(&mut cluster, victim);
    copy_directory(&old, &data_dir).unwrap();
    cluster.spawn(victim).unwrap();
    wait_for_failure(&mut cluster, victim).await;
    // The next start fails immediately.
    cluster.spawn(victim).unwrap();
    let error = wait_for_failure(&mut cluster, victim).await;
    assert_contains(error.lines().last().unwrap(), ["is missing entries", "--rejoin"]);

    let log = read_log(cluster.node(leader));
    assert_eq!(log.matches("a member is missing log entries").count(), 1, "{log}");
    assert!(!log.contains("panicked"), "{log}");
    client.assert_put("d", "v").await;
    cluster.add_flag(victim, "--rejoin");
    cluster.restart(victim).await.unwrap();
    cluster.wait_replicas_equal().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn removed_node_rejoins_as_new_member() {
    let mut cluster = start_cluster(Options::default()).await;
    let [_, removed, _] = leader_and_followers(&mut cluster).await;
    let name = cluster.node(removed).name.clone();
    put_eventually(&cluster.node(removed).client, "before", "v").await;
    let old_id = voter_id(&cluster, removed).await;

    // An intact member keeps its ID, even at a different address.
    cluster.kill(removed).unwrap();
    cluster.change_addresses(&[removed]).unwrap();
    cluster.add_flag(removed, "--rejoin");
    cluster.restart(removed).await.unwrap();
    assert_eq!(voter_id(&cluster, removed).await, old_id);

    remove_member(&cluster.running_nodes(), &name, Some("even-voters")).await.unwrap();
    wait_removed(cluster.node(removed)).await.unwrap();
    cluster.kill(removed).unwrap();
    cluster.remove_flag(removed, "--rejoin");
    cluster.add_flag(removed, "--cluster-rejoin-if-removed");
    cluster.restart(removed).await.unwrap();
    assert!(voter_id(&cluster, removed).await > old_id);
    cluster.node(removed).client.assert_value("before", "v").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stopping_node_keeps_the_quorum_until_a_lost_disk_is_replaced() {
    let mut cluster =
        start_cluster(Options::default().flags(["--shutdown-quorum-timeout=1h"])).await;
    cluster.wait_converged().await.unwrap();
    fixture::lose_disk(&mut cluster, 0);
    cluster.signal(2, Signal::TERM).unwrap();
    wait_for_text(&cluster.node(2).log, "the quorum depends on this node").await;
    put_eventually(&cluster.node(1).client, "k", "v").await;
    cluster.spawn(0).unwrap();
    wait_for_text(&cluster.node(2).log, "node: stopped").await;
    put_eventually(&cluster.node(0).client, "k", "w").await;
}
