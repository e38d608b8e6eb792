//! State hash checks across members, both when all are healthy and when one has corrupt memory.

use anyhow::{Context, Result, ensure};
use hearthdb_testkit::cluster::READY_TIMEOUT;
use hearthdb_testkit::cluster::options::STABLE_LEADER_FLAGS;
use hearthdb_testkit::http::metric_sum;
use hearthdb_testkit::workload::Workload;
use hearthdb_testkit::{Cluster, Options, wait};
use serde_json::Value;

use crate::fixture::{
    corrupt_memory, leader_and_followers, other_nodes, put_eventually, start_cluster,
    wait_quarantine_marker, wait_unready,
};

/// Interval between the leader's hash checks in these tests.
const INTERVAL_FLAG: &str = "--cluster-verify-interval=1s";
/// A value that is long enough not to occur in memory by chance.
const VALUE: &str = "a value of which a single bit will change in the memory of one node";

async fn start(nodes: usize) -> Cluster {
    start_cluster(Options::new(nodes).flags(STABLE_LEADER_FLAGS).flags([INTERVAL_FLAG])).await
}

/// Runs hash checks through node `i` until every running member has been compared, since a member
/// may be slow to respond. Returns early if a mismatch is found. Returns each member's finding, in
/// order, and the full response.
async fn verify(cluster: &Cluster, i: usize) -> Result<(Vec<String>, Value)> {
    let stopped = cluster.nodes().len() - cluster.running_nodes().len();
    wait::until(READY_TIMEOUT, "all running members are compared", async || {
        let (findings, response) = verify_once(cluster, i).await?;
        let count = |expected: &str| findings.iter().filter(|finding| *finding == expected).count();
        let is_conclusive =
            count("not_compared") <= stopped || count("differs") + count("disputed") > 0;
        ensure!(is_conclusive, response.to_string());
        Ok((findings, response))
    })
    .await
}

async fn verify_once(cluster: &Cluster, i: usize) -> Result<(Vec<String>, Value)> {
    let response =
        cluster.node(i).client.request_ok("POST /v1/cluster/verify", "").await?.json()?;
    let members = response["members"].as_array().context("no members")?;
    let findings =
        members.iter().map(|member| member["finding"].as_str().unwrap_or_default().to_owned());
    Ok((findings.collect(), response))
}

/// Returns the number of hash checks with the given result, summed over all nodes.
async fn count_verifications(cluster: &Cluster, result: &str) -> Result<u64> {
    let mut sum = 0;
    for node in cluster.nodes() {
        let metrics = node.client.metrics().await?;
        let label = format!("result=\"{result}\"");
        let line = metrics
            .lines()
            .filter(|line| line.contains(&label))
            .find_map(|line| metric_sum::<u64>(line, "hearth_store_verifications_total"));
        sum += line.context("no such metric")?;
    }
    Ok(sum)
}

/// Waits until node `i` reports that it is quarantined.
async fn wait_quarantined(cluster: &Cluster, i: usize) -> Result<()> {
    wait_unready(&cluster.node(i).client, "[-]state failed: state hash ").await
}

/// Corrupts the memory of the leader or a follower, and checks that it stays quarantined while the
/// others keep serving.
async fn check_memory_corruption_is_detected(corrupt_leader: bool) -> Result<()> {
    let mut cluster = start(3).await;
    let leader = cluster.leader().await?;
    let corrupt = (leader + usize::from(!corrupt_leader)) % 3;
    let healthy = other_nodes(corrupt);
    put_eventually(&cluster.node(leader).client, "damaged", VALUE).await;
    cluster.wait_converged().await?;
    ensure!(verify(&cluster, corrupt).await?.0 == ["equal"; 3]);

    corrupt_memory(cluster.node(corrupt), VALUE);
    // No checks are requested manually, so one runs per interval. A check that is already in
    // progress may miss the corruption, but the next one must not. Their duration depends on the
    // machine.
    let equal_checks_before = count_verifications(&cluster, "equal").await?;
    wait_quarantined(&cluster, corrupt).await?;
    let missed = count_verifications(&cluster, "equal").await? - equal_checks_before;
    ensure!(missed <= 1, "{missed} hash checks found all members equal after the corruption");

    // The quarantined node serves no reads of any kind and does not lead.
    for path in
        ["v1/kv/damaged", "v1/kv/damaged?consistency=local", "v1/kv?prefix=d", "v1/watch?after=0"]
    {
        let reply = cluster.node(corrupt).client.get(path).await?;
        ensure!(reply.status == 503 && reply.json()?["code"] == "state_damaged", "{path}: {reply}");
    }
    let leader = cluster.leader_among(&healthy).await?;
    for i in &healthy {
        cluster.node(*i).client.assert_value("damaged", VALUE).await;
    }
    let (findings, response) = verify(&cluster, leader).await?;
    ensure!(
        findings[corrupt] == "quarantined" && healthy.iter().all(|i| findings[*i] == "equal"),
        "{response}"
    );

    // Its log is still trusted, so it counts towards quorum and the cluster survives the loss of
    // another node.
    let other = healthy.into_iter().find(|i| *i != leader).context("three nodes")?;
    cluster.kill(other)?;
    put_eventually(&cluster.node(leader).client, "after", "v").await;

    // A restart rebuilds the correct state from the log, but the node cannot verify that and stays
    // quarantined.
    wait_quarantine_marker(cluster.node(corrupt)).await;
    cluster.kill(corrupt)?;
    cluster.spawn(corrupt)?;
    wait_quarantined(&cluster, corrupt).await?;
    ensure!(
        cluster.node(corrupt).client.get("v1/kv/damaged?consistency=local").await?.status == 503
    );
    cluster.leader_among(&[leader]).await?;

    // The node recovers by rejoining as a new member that replaces its old identity.
    cluster.spawn(other)?;
    cluster.kill(corrupt)?;
    cluster.add_flag(corrupt, "--rejoin");
    cluster.restart(corrupt).await?;
    wait::until(READY_TIMEOUT, "three equal members", async || {
        let (findings, response) = verify(&cluster, corrupt).await?;
        ensure!(findings == ["equal"; 3], response.to_string());
        Ok(())
    })
    .await
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: /proc/PID/mem")]
async fn follower_with_corrupt_memory_is_permanently_quarantined() {
    check_memory_corruption_is_detected(false).await.unwrap();
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: /proc/PID/mem")]
async fn leader_with_corrupt_memory_steps_down_and_is_permanently_quarantined() {
    check_memory_corruption_is_detected(true).await.unwrap();
}

/// The latest entries may exist only on the crashed leader and on a quarantined member.
#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: /proc/PID/mem")]
async fn entries_only_on_quarantined_member_survive_leader_crash() {
    // More entries than a leader pipelines to an unresponsive member.
    const WRITES: u64 = 500;

    let mut cluster =
        start_cluster(Options::default().flags([INTERVAL_FLAG]).simulated_network()).await;
    let [leader, corrupt, healthy] = leader_and_followers(&mut cluster).await;
    put_eventually(&cluster.node(leader).client, "damaged", VALUE).await;
    cluster.wait_converged().await.unwrap();
    corrupt_memory(cluster.node(corrupt), VALUE);
    wait_quarantined(&cluster, corrupt).await.unwrap();

    cluster.block_replication(&[healthy]).unwrap();
    let workload = Workload::start(&[cluster.client(leader)], 1, "last");
    workload.wait_acknowledged(&[0], WRITES).await.unwrap();
    cluster.kill(leader).unwrap();
    let write_history = workload.stop().await.unwrap();
    cluster.block_replication(&[]).unwrap();

    cluster.leader_among(&[healthy]).await.unwrap();
    put_eventually(&cluster.node(healthy).client, "after", "v").await;
    write_history.verify(&cluster.node(healthy).client).await.unwrap();
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: /proc/PID/mem")]
async fn two_node_mismatch_identifies_corrupt_member_without_quarantine() {
    let mut cluster = start(2).await;
    put_eventually(&cluster.node(0).client, "damaged", VALUE).await;
    cluster.wait_converged().await.unwrap();
    corrupt_memory(cluster.node(1), VALUE);
    let (findings, response) = verify(&cluster, 0).await.unwrap();
    assert_eq!(findings, ["disputed"; 2], "{response}");
    let detail = |i: usize| response["members"][i]["detail"].as_str().unwrap();
    assert_eq!(detail(0), "no majority agrees on a hash");
    assert!(
        detail(1).starts_with("the member's in-memory state does not match what it wrote"),
        "{response}"
    );
    cluster.wait_ready().await.unwrap();
}

/// Hash checks never report a mismatch under load, even while members are killed and catch up.
#[tokio::test]
async fn healthy_members_never_differ() {
    const KILLS: usize = 5;
    let mut cluster = start(3).await;
    let clients = cluster.clients();
    let workload = Workload::start(&clients, 4, "equal");
    for i in (0..KILLS).map(|round| round % 3) {
        let (findings, response) = verify(&cluster, i).await.unwrap();
        assert_eq!(findings, ["equal"; 3], "{response}");
        cluster.kill(i).unwrap();
        let (findings, response) = verify(&cluster, (i + 1) % 3).await.unwrap();
        assert_eq!(findings[i], "not_compared", "{response}");
        assert_eq!(findings.iter().filter(|finding| **finding == "equal").count(), 2, "{response}");
        cluster.restart(i).await.unwrap();
    }
    let write_history = workload.stop().await.unwrap();
    write_history.verify(&cluster.node(0).client).await.unwrap();
    let (findings, response) = verify(&cluster, 0).await.unwrap();
    assert_eq!(findings, ["equal"; 3], "{response}");
    assert!(count_verifications(&cluster, "equal").await.unwrap() > 0);
    assert_eq!(count_verifications(&cluster, "different").await.unwrap(), 0);
    cluster.wait_ready().await.unwrap();
}
