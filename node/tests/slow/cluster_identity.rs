//! Nodes tell their own cluster, and its history, from any other.

use hearthdb_testkit::data_files::copy_directory;
use hearthdb_testkit::membership::{remove_member, status_from_leader};
use hearthdb_testkit::{Cluster, Options};

use crate::fixture::{
    assert_contains, hearth, hearth_on_data_dir, join_nodes, lose_disk, put_eventually, read_log,
    start_cluster, wait_for_failure, wait_for_text, wait_unready, wait_until,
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
    start_initial_members(&mut cluster).await;
    put_eventually(&cluster.node(0).client, "new", "v").await;
    cluster
}

async fn start_initial_members(cluster: &mut Cluster) {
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
async fn new_cluster_does_not_yield_to_another_application() {
    let mut cluster = start_second_cluster(|_| ()).await;
    // This makes hearthd give another name.
    cluster.add_flag(SURVIVOR, "--store-only");
    cluster.add_flag(SURVIVOR, "--accept-application=blog");
    assert_survivor_only_raises_alert(&mut cluster).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retired_disk_does_not_stop_an_established_cluster() {
    let mut cluster = start_second_cluster(|_| ()).await;
    cluster.kill_all().unwrap();
    (0..3).for_each(|i| cluster.set_wall_clock_ahead(i, 3600).unwrap());
    start_initial_members(&mut cluster).await;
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
    for cluster in [&own, &other] {
        assert_eq!(cluster.client(0).cluster_status().await.unwrap().members.len(), 1);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn disks_are_replaced_after_all_members_have_moved() {
    let mut cluster = start_cluster(Options::default()).await;
    put_eventually(&cluster.node(0).client, "k", "v").await;
    // In the second round, no member has its initial ID.
    for _ in 0..2 {
        cluster.kill_all().unwrap();
        cluster.change_addresses(&[0, 1, 2]).unwrap();
        cluster.restart_all().await.unwrap();
        wait_until("the new addresses are stored", async || {
            status_from_leader(&cluster).await.is_ok_and(|status| {
                let is_stored = |peer: String| status.members.iter().any(|it| it.peer == peer);
                cluster.nodes().iter().all(|node| is_stored(node.peer.to_string()))
            })
        })
        .await;
        put_eventually(&cluster.node(0).client, "commit", "v").await;
        for i in 0..3 {
            lose_disk(&mut cluster, i);
            cluster.restart(i).await.unwrap();
        }
    }
    cluster.node(0).client.assert_value("k", "v").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn removed_initial_member_may_form_another_cluster() {
    let mut cluster = start_cluster(Options::new(2)).await;
    remove_member(&cluster.running_nodes(), "n2", None).await.unwrap();
    // Only the log has the removal.
    cluster.kill_all().unwrap();
    cluster.wipe_data_dir(1).unwrap();
    let list = cluster.node(1).arguments.iter().find(|it| it.contains("n1=")).unwrap().clone();
    ["--initial-cluster", &list].into_iter().for_each(|flag| cluster.remove_flag(1, flag));
    cluster.restart(1).await.unwrap();
    cluster.restart(0).await.unwrap();
    for client in cluster.clients() {
        client.assert_put("k", "v").await;
    }
}

/// Restarts `nodes`, which begins a term, and writes `key` several times. Repeats that.
async fn write_in_terms(
    cluster: &mut Cluster,
    nodes: usize,
    key: &str,
    (terms, writes): (u32, u32),
) {
    for _ in 0..terms {
        cluster.kill_all().unwrap();
        (0..nodes).for_each(|i| cluster.spawn(i).unwrap());
        cluster.wait_ready().await.unwrap();
        for _ in 0..writes {
            put_eventually(&cluster.node(0).client, key, "v").await;
        }
    }
}

/// Returns a cluster in which n1 and n2 run from volume snapshots, and n3 is stopped.
async fn fork_history(before: (u32, u32), after: (u32, u32)) -> Cluster {
    println!("{before:?}, then {after:?}");
    let mut cluster = start_cluster(Options::default()).await;
    cluster.kill_all().unwrap();
    let snapshots = [0, 1].map(|i| cluster.node(i).data_dir.with_extension("snapshot"));
    (0..2).for_each(|i| copy_directory(&cluster.node(i).data_dir, &snapshots[i]).unwrap());
    write_in_terms(&mut cluster, 3, "before", before).await;
    cluster.wait_converged().await.unwrap();
    cluster.terminate(2).await.unwrap();
    for (i, snapshot) in snapshots.iter().enumerate() {
        lose_disk(&mut cluster, i);
        copy_directory(snapshot, &cluster.node(i).data_dir).unwrap();
    }
    write_in_terms(&mut cluster, 2, "after", after).await;
    cluster
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_with_another_history_is_quarantined_with_its_data() {
    // The terms and writes before and after the snapshots are restored. With as many terms, the
    // two histories have the same log IDs.
    for (before, after) in
        [((1, 20), (1, 0)), ((1, 5), (1, 20)), ((1, 20), (2, 2)), ((2, 5), (1, 20))]
    {
        let mut cluster = fork_history(before, after).await;
        cluster.spawn(2).unwrap();
        let client = cluster.client(2);
        wait_unready(&client, "history differs from the leader's").await.unwrap();
        assert_eq!(client.get("v1/kv/before").await.unwrap().status, 503);
        put_eventually(&cluster.node(0).client, "after", "w").await;
        assert_contains(&hearth(&cluster, "cluster verify").expect_code(1), ["history differs"]);
        assert!(!read_log(cluster.node(2)).contains("panicked"));

        cluster.kill_all().unwrap();
        cluster.wait_data_dir_unlocked(2).unwrap();
        let report = hearth_on_data_dir(&cluster, 2, "cluster recover --yes").expect_code(0);
        assert_contains(&report, ["Kept: keys 1,"]);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn history_that_differs_is_found_even_if_it_prevents_every_commit() {
    for before in [(1, 20), (3, 5)] {
        let mut cluster = fork_history(before, (1, 3)).await;
        cluster.terminate(0).await.unwrap();
        cluster.kill_all().unwrap();
        [0, 2].into_iter().for_each(|i| cluster.spawn(i).unwrap());
        let has_reason = |i| read_log(cluster.node(i)).contains("out of service: its committed");
        wait_until("the follower is quarantined", async || has_reason(0) || has_reason(2)).await;
        for i in [0, 2] {
            let reply = cluster.client(i).patient().get("v1/kv/after").await.unwrap();
            assert_eq!(reply.status, 503);
        }
    }
}
