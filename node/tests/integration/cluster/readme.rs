//! The README's tours of the CLI, of Compose and of Prometheus. `.ci/run deployment` repeats the last
//! two with Docker and Prometheus.

use hearthdb_testkit::{Cluster, Options};

use crate::fixture::{
    assert_contains, hearth, other_nodes, put_eventually, start_cluster, wait_for, wait_until,
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cli_adds_and_removes_a_member() {
    let mut cluster = start_cluster(Options::stable_leader()).await;
    let n4 = cluster.add_node("n4", &[]).unwrap();
    let add = format!("cluster add n4 --peer {} --yes", cluster.node(n4).advertised_peer());
    assert_contains(&hearth(&cluster, &add).expect_code(0), ["hearthd", "--join"]);
    cluster.restart(n4).await.unwrap();
    assert_contains(&hearth(&cluster, "status").expect_code(0), ["leader", "n4"]);

    hearth(&cluster, "cluster remove n4 --yes").expect_code(0);
    cluster.retire(n4).unwrap();
    let is_removed = async || !hearth(&cluster, "status").stdout.contains("n4");
    wait_until("n4 is not listed", is_removed).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_with_the_settings_of_compose_report_one_leader() {
    let compose = include_str!("../../../../compose.yaml");
    let settings = compose.split_once("&node-environment\n").unwrap().1.lines();
    let settings = settings.map_while(|line| line.strip_prefix("  "));
    // The test chooses the addresses.
    let settings: Vec<_> = settings
        .filter_map(|line| line.split_once(": "))
        .filter_map(|(name, value)| Some((name, value.split_once(":-")?.1.strip_suffix('}')?)))
        .filter(|(_, value)| !value.contains(':'))
        .collect();
    assert!(settings.contains(&("HEARTH_LOG_FORMAT", "json")), "{settings:?}");
    let mut cluster = Cluster::prepare(Options::default()).unwrap();
    for node in 0..3 {
        cluster.spawn_with(node, |command| _ = command.envs(settings.clone())).unwrap();
    }
    cluster.wait_ready().await.unwrap();

    let first = wait_for_one_leader(&cluster, &[0, 1, 2]).await;
    put_eventually(&cluster.client(first), "greeting", "hello").await;
    cluster.kill(first).unwrap();
    let second = wait_for_one_leader(&cluster, &other_nodes(first)).await;
    cluster.client(second).patient().assert_value("greeting", "hello").await;

    // Without a quorum, no election ends the leader's term.
    let follower = (0..3).find(|node| ![first, second].contains(node)).unwrap();
    cluster.kill(follower).unwrap();
    cluster.client(second).wait_metric("hearth_raft_is_leader", |it| it == 0).await;
}

/// Returns the only one of `nodes` for which `hearth_raft_is_leader==1`.
async fn wait_for_one_leader(cluster: &Cluster, nodes: &[usize]) -> usize {
    wait_for("the metrics show one leader", async || {
        let mut leaders = Vec::new();
        for &node in nodes {
            if cluster.client(node).metric("hearth_raft_is_leader").await? == 1 {
                leaders.push(node);
            }
        }
        anyhow::ensure!(leaders.len() == 1, "the leaders are {leaders:?}");
        Ok(leaders[0])
    })
    .await
}
