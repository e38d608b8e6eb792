//! Recovering a cluster from a surviving node after permanent quorum loss, and rejoining a corrupt
//! node.

use std::path::Path;

use hearthdb_testkit::workload::{Workload, WriteHistory, WriteMix};
use hearthdb_testkit::{Cluster, Options};

use crate::fixture::{
    assert_contains, corrupt_log, fatal_error, hearth_on_data_dir, leader_and_followers,
    other_nodes, put_eventually, start_cluster, wait_for_text, wait_for_three_voters,
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recovers_cluster_from_single_survivor() {
    let mut cluster = start_cluster(Options::default()).await;
    let clients = cluster.clients();
    let write_history = write_varied_data(&cluster).await;
    let last_index = cluster.wait_converged().await.unwrap();
    let last_revision = clients[0].revision().await.unwrap();
    let (_, hash) = clients[0].applied_index_and_hash().await.unwrap();
    let recover = |cluster: &Cluster| hearth_on_data_dir(cluster, 0, "cluster recover --yes");
    recover(&cluster).expect_error(["in use by another process"]);
    cluster.kill_all().unwrap();
    cluster.wait_data_dir_unlocked(0).unwrap();
    cluster.wipe_data_dir(1).unwrap();
    cluster.wipe_data_dir(2).unwrap();

    let survivor = cluster.node(0).data_dir.clone();
    let read_identity = || std::fs::read(survivor.join("identity.json")).unwrap();
    let identity = read_identity();
    hearth_on_data_dir(&cluster, 0, "cluster recover")
        .expect_error(["Pass --yes", "with voters n1, n2, n3"]);
    assert_eq!(read_identity(), identity, "the data changed without --yes");

    let recovered = recover(&cluster);
    let report = recovered.expect_code(0);
    // A leader elected in the meantime may have appended an entry.
    let end = recovered
        .stderr
        .split_once("ends at index ")
        .and_then(|(_, rest)| rest.split(',').next()?.parse().ok());
    assert!(end.is_some_and(|end: u64| end >= last_index), "{last_index}: {report}");
    let old_data_dir = recovered.stdout.split_whitespace().last().unwrap();
    assert_eq!(std::fs::read(Path::new(old_data_dir).join("identity.json")).unwrap(), identity);

    // A second run changes nothing.
    let identity = read_identity();
    assert_contains(&recover(&cluster).expect_code(0), ["nothing was changed"]);
    assert_eq!(read_identity(), identity, "the second run created another cluster");

    // Start the survivor as the only member, with the same name and data.
    let mut single_node = Cluster::prepare(Options::new(1)).unwrap();
    std::fs::rename(&survivor, &single_node.node(0).data_dir).unwrap();
    single_node.restart_all().await.unwrap();
    let client = &single_node.node(0).client;
    let (_, recovered_hash) = client.applied_index_and_hash().await.unwrap();
    let revision = client.revision().await.unwrap();
    assert!(
        recovered_hash == hash && revision > last_revision,
        "hash {recovered_hash} at revision {revision}, previously {hash} at {last_revision}"
    );
    write_history.verify(client).await.unwrap();
    client.assert_put("after", "value").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn corrupt_node_rejoins_unless_it_may_hold_last_copy() {
    let mut cluster = start_cluster(Options::default()).await;
    let clients = cluster.clients();
    let write_history = write_varied_data(&cluster).await;
    cluster.wait_converged().await.unwrap();
    let [_, victim, _] = leader_and_followers(&mut cluster).await;
    let data_dir = cluster.node(victim).data_dir.clone();

    // No other node is running, so this may be the last copy of the data.
    cluster.kill_all().unwrap();
    let (file, corrupt_bytes) = corrupt_log(&data_dir);
    cluster.add_flag(victim, "--rejoin");
    cluster.spawn(victim).unwrap();
    let message = fatal_error(&mut cluster, victim).await;
    assert_contains(&message, ["offset", "may be the last copy"]);
    assert_eq!(std::fs::read(&file).unwrap(), corrupt_bytes, "the corrupt file was modified");

    // The node rejoins once a quorum is running.
    for other in other_nodes(victim) {
        cluster.spawn(other).unwrap();
    }
    cluster.wait_ready().await.unwrap();
    cluster.restart(victim).await.unwrap();
    cluster.wait_replicas_equal().await.unwrap();
    write_history.verify(&clients[victim]).await.unwrap();
    let aside = std::fs::read_dir(&data_dir)
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .find(|path| path.to_str().unwrap().contains("/aside-"))
        .unwrap();
    assert_eq!(
        std::fs::read(aside.join("log").join(file.file_name().unwrap())).unwrap(),
        corrupt_bytes
    );

    // The number of voters is restored, and the flag has no effect on an intact node.
    wait_for_three_voters(&cluster).await;
    cluster.kill_and_restart(victim).await.unwrap();
    put_eventually(&clients[victim], "after", "value").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_an_operator_gives_up_lost_entries() {
    let mut cluster = start_cluster(Options::default()).await;
    write_varied_data(&cluster).await;
    cluster.kill_all().unwrap();
    corrupt_log(&cluster.node(0).data_dir);
    cluster.spawn(0).unwrap();
    wait_for_text(&cluster.node(0).log, "waiting for a leader that has them").await;
    cluster.kill(0).unwrap();
    cluster.wait_data_dir_unlocked(0).unwrap();
    hearth_on_data_dir(&cluster, 0, "cluster recover --yes")
        .expect_error(["lacks its entries", "--omit-damaged"]);
    let recovered = hearth_on_data_dir(&cluster, 0, "cluster recover --yes --omit-damaged");
    assert_contains(&recovered.expect_code(0), ["Writes may be lost"]);
}

async fn write_varied_data(cluster: &Cluster) -> WriteHistory {
    let writes = Workload::start_with_mix(WriteMix::Varied, &cluster.clients(), 2, "old");
    writes.wait_acknowledged(&[0, 1, 2], 40).await.unwrap();
    writes.stop().await.unwrap()
}
