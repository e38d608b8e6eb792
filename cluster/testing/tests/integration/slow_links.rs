//! Peer links whose round-trip time exceeds the heartbeat interval, as between continents.

use std::time::Duration;

use hearth_testing::cluster::options::NetworkMode;
use hearth_testing::workload::put_until_acknowledged;
use hearth_testing::{Cluster, Options, wait};

const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
/// One-way delay. The heartbeat interval is 100 ms.
const DELAY: Duration = Duration::from_millis(75);

/// Reads and then writes on each running node. Reads come first because a new leader must serve
/// them without a preceding write.
async fn read_and_write_on_all_nodes(cluster: &Cluster, value: &str) {
    for node in cluster.running_nodes() {
        let read = wait::until(WAIT_TIMEOUT, "a read", async || {
            match node.client.get("v1/kv/k").await {
                Ok(reply) if reply.status == 200 => Ok(()),
                other => Err(format!("{}: {other:?}", node.name)),
            }
        });
        read.await.unwrap();
    }
    for node in cluster.running_nodes() {
        put_until_acknowledged(&node.client, "k", value, WAIT_TIMEOUT)
            .await
            .unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn works_when_round_trip_exceeds_heartbeat_interval() {
    let mut cluster = Cluster::start(Options {
        network: NetworkMode::Simulated,
        ..Options::default()
    })
    .await
    .unwrap();
    put_until_acknowledged(&cluster.node(0).client, "k", "v", WAIT_TIMEOUT)
        .await
        .unwrap();
    let delays: Vec<_> = cluster
        .nodes()
        .iter()
        .map(|node| (node.name.clone(), DELAY))
        .collect();
    cluster.network().unwrap().set_delays(delays);
    read_and_write_on_all_nodes(&cluster, "as before").await;

    let follower = (cluster.leader().await.unwrap() + 1) % 3;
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
