//! Nodes tell their own cluster, and its history, from any other.

use hearth_testing::{Cluster, Options};

use crate::fixture::{
    assert_contains, hearth_on_data_dir, join_nodes, lose_disk, put_eventually, start_cluster,
    wait_for_failure, wait_for_text, wait_until,
};

/// The index of the member that keeps its disk.
const SURVIVOR: usize = 3;

/// Returns a second cluster of n1 to n3, which has the key `new`. n4 of the first one is stopped.
async fn start_second_cluster(before_bootstrap: impl FnOnce(&Cluster)) -> Cluster {
    let mut cluster = start_cluster(Options::default()).await;
    join_nodes(&mut cluster, &["n4"], &[]).await;
    cluster.kill_all().unwrap();
    (0..3).for_each(|i| cluster.wipe_data_dir(i).unwrap());
    before_bootstrap(&cluster);
    start_founders(&mut cluster).await;
    put_eventually(&cluster.node(0).client, "new", "v").await;
    cluster
}

async fn start_founders(cluster: &mut Cluster) {
    (0..3).for_each(|i| cluster.spawn(i).unwrap());
    cluster.wait_ready().await.unwrap();
}

async fn assert_survivor_only_raises_alert(cluster: &mut Cluster) {
    cluster.spawn(SURVIVOR).unwrap();
    let log = wait_for_failure(cluster, SURVIVOR).await;
    assert_contains(log.lines().last().unwrap(), ["belong to a different cluster"]);
    for client in &cluster.clients()[..3] {
        client.assert_value("new", "v").await;
        assert!(client.metric("hearth_raft_foreign_calls_total").await.unwrap() > 0);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn whole_second_cluster_stops_until_one_node_is_confirmed() {
    let mut cluster = start_second_cluster(|_| ()).await;
    // The older cluster does not know this member.
    join_nodes(&mut cluster, &["n5"], &[]).await;
    cluster.spawn(SURVIVOR).unwrap();
    for i in [0, 1, 2, 4] {
        assert_contains(
            &wait_for_failure(&mut cluster, i).await,
            ["an older cluster", "--confirm"],
        );
    }
    cluster.kill(SURVIVOR).unwrap();
    hearth_on_data_dir(&cluster, 1, "cluster bootstrap --confirm").expect_code(0);
    cluster.spawn(1).unwrap();
    let client = cluster.client(1);
    let is_open = async || client.metric("hearth_raft_term").await.is_ok_and(|term| term > 0);
    wait_until("the confirmed node runs", is_open).await;
    [0, 2, 4].into_iter().for_each(|i| cluster.spawn(i).unwrap());
    cluster.wait_ready().await.unwrap();
    assert_survivor_only_raises_alert(&mut cluster).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retired_disk_does_not_stop_an_established_cluster() {
    let mut cluster = start_second_cluster(|_| ()).await;
    cluster.kill_all().unwrap();
    (0..3).for_each(|i| cluster.set_wall_clock_ahead(i, 3600).unwrap());
    start_founders(&mut cluster).await;
    assert_survivor_only_raises_alert(&mut cluster).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retired_disk_does_not_stop_a_cluster_that_an_operator_created() {
    let bootstrap =
        |it: &Cluster| drop(hearth_on_data_dir(it, 0, "cluster bootstrap").expect_code(0));
    assert_survivor_only_raises_alert(&mut start_second_cluster(bootstrap).await).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn addresses_of_two_clusters_lead_into_neither() {
    let (mut own, other) =
        tokio::join!(start_cluster(Options::new(1)), start_cluster(Options::new(1)));
    let node = own.add_node("n2", &[&format!("--join={}", other.node(0).peer)]).unwrap();
    own.spawn(node).unwrap();
    wait_for_text(&own.node(node).log, "belongs to a cluster of").await;
    for cluster in [own, other] {
        assert_eq!(cluster.client(0).cluster_status().await.unwrap().members.len(), 1);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn disks_are_replaced_after_all_members_have_moved() {
    let mut cluster = start_cluster(Options::default()).await;
    put_eventually(&cluster.node(0).client, "k", "v").await;
    // In the second round, no member has a founder's ID.
    for _ in 0..2 {
        cluster.kill_all().unwrap();
        cluster.change_addresses(&[0, 1, 2]).unwrap();
        cluster.restart_all().await.unwrap();
        cluster.wait_addresses_committed().await.unwrap();
        for i in 0..3 {
            lose_disk(&mut cluster, i);
            cluster.restart(i).await.unwrap();
        }
    }
    cluster.node(0).client.assert_value("k", "v").await;
}
