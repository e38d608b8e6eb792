//! Lines between nodes that take longer than the time from one heartbeat to the next, as between continents.

use std::time::Duration;

use hearth_testing::cluster::options::Links;
use hearth_testing::workload::put_until_acknowledged;
use hearth_testing::{Cluster, Options, wait};

const BOUND: Duration = Duration::from_secs(60);
/// One way. A heartbeat goes out every 100 ms.
const DELAY: Duration = Duration::from_millis(75);

/// Reads on each node that runs, then writes: who leads anew has to answer reads without a write before.
async fn use_all(cluster: &Cluster, value: &str) {
    for node in cluster.running() {
        let read = wait::until(BOUND, "a read", async || match node.client.get("v1/kv/k").await {
            Ok(reply) if reply.status == 200 => Ok(()),
            other => Err(format!("{}: {other:?}", node.name)),
        });
        read.await.unwrap();
    }
    for node in cluster.running() {
        put_until_acknowledged(&node.client, "k", value, BOUND).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_works_over_lines_that_take_longer_than_a_heartbeat() {
    let mut cluster = Cluster::start(Options { links: Links::Cuttable, ..Options::default() }).await.unwrap();
    put_until_acknowledged(&cluster.node(0).client, "k", "v", BOUND).await.unwrap();
    let all: Vec<_> = cluster.nodes().iter().map(|node| (node.name.clone(), DELAY)).collect();
    cluster.network().unwrap().slow_down(all);
    use_all(&cluster, "as before").await;

    let follower = (cluster.leader().await.unwrap() + 1) % 3;
    cluster.kill(follower).unwrap();
    cluster.restart(follower).await.unwrap();
    use_all(&cluster, "with a follower that was away").await;

    let leader = cluster.leader().await.unwrap();
    cluster.kill(leader).unwrap();
    use_all(&cluster, "with another leader").await;
    cluster.restart_all().await.unwrap();
    use_all(&cluster, "with all").await;
    cluster.wait_equal().await.unwrap();
}
