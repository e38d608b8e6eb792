//! Peer links whose round-trip time exceeds the heartbeat interval, as between continents.

use std::time::Duration;

use hearth_testing::{Cluster, Options};

use crate::fixture::{leader_and_followers, put_eventually, start_cluster, wait_for};

/// One-way delay. The heartbeat interval is 100 ms.
const DELAY: Duration = Duration::from_millis(75);

/// Reads and then writes on each running node. Reads come first because a new leader must serve
/// them without a preceding write.
async fn read_and_write_on_all_nodes(cluster: &Cluster, value: &str) {
    for node in cluster.running_nodes() {
        let read = wait_for("a read", async || node.client.get_key("k").await).await;
        assert!(read.is_some(), "{}", node.name);
    }
    for node in cluster.running_nodes() {
        put_eventually(&node.client, "k", value).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn works_when_round_trip_exceeds_heartbeat_interval() {
    let mut cluster = start_cluster(Options::default().simulated_network()).await;
    put_eventually(&cluster.node(0).client, "k", "v").await;
    let delays: Vec<_> = cluster.nodes().iter().map(|node| (node.name.clone(), DELAY)).collect();
    cluster.network().unwrap().set_delays(delays);
    read_and_write_on_all_nodes(&cluster, "as before").await;

    let [_, follower, _] = leader_and_followers(&mut cluster).await;
    cluster.kill(follower).unwrap();
    cluster.restart(follower).await.unwrap();
    read_and_write_on_all_nodes(&cluster, "with a follower that was away").await;

    let leader = cluster.leader().await.unwrap();
    cluster.kill(leader).unwrap();
    read_and_write_on_all_nodes(&cluster, "with another leader").await;
    cluster.restart_all().await.unwrap();
    read_and_write_on_all_nodes(&cluster, "with all").await;
    cluster.wait_replicas_equal().await.unwrap();
}
