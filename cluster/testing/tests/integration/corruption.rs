//! A node with a corrupt log returns as a new member, without an operator.

use hearth_testing::Options;

use crate::fixture::{corrupt_log, leader_and_followers, start_cluster, wait_for_three_voters};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_with_corrupt_log_returns_as_a_new_member() {
    let mut cluster = start_cluster(Options::stable_leader()).await;
    let clients = cluster.clients();
    for number in 0..50 {
        clients[0].assert_put(&format!("k{number}"), "value").await;
    }
    let [_, victim, _] = leader_and_followers(&mut cluster).await;
    cluster.kill(victim).unwrap();

    let (file, bytes) = corrupt_log(&cluster.node(victim).data_dir);
    let data_dir = cluster.node(victim).data_dir.clone();
    let member_id = || {
        let identity = std::fs::read(data_dir.join("identity.json")).unwrap();
        serde_json::from_slice::<serde_json::Value>(&identity).unwrap()["node_id"].as_u64()
    };
    let old_id = member_id();
    cluster.restart(victim).await.unwrap();
    assert_ne!(member_id(), old_id, "the node may vote with a log that it lost");
    wait_for_three_voters(&cluster).await;
    cluster.wait_replicas_equal().await.unwrap();
    let kept = data_dir.join("aside-corrupt-log/log").join(file.file_name().unwrap());
    assert_eq!(std::fs::read(kept).unwrap(), bytes);
    clients[(victim + 1) % 3].assert_put("after", "value").await;
}
