//! Recovering a cluster from a surviving node after permanent quorum loss, and rejoining a corrupt
//! node.

use std::path::Path;
use std::time::Duration;

use hearth_testing::workload::{Workload, WriteHistory, WriteMix, put_until_acknowledged};
use hearth_testing::{Cluster, Options, cli};

use crate::fixture::{
    assert_contains, corrupt_log, fatal_error, start_cluster, wait_for_three_voters,
};

const WAIT_TIMEOUT: Duration = Duration::from_secs(90);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recovers_cluster_from_single_survivor() {
    let mut cluster = start_cluster(Options::default()).await;
    let clients = cluster.clients();
    let write_history = write_varied_data(&cluster).await;
    let last_index = cluster.wait_converged().await.unwrap();
    let last_revision = clients[0].revision().await.unwrap();
    let (_, hash) = clients[0].applied_index_and_hash().await.unwrap();
    let recover = |data_dir: &Path, flags: &[&str]| {
        let mut command = cli::command(&[], &["cluster", "recover", "--data-dir"]).unwrap();
        command.arg(data_dir).args(flags).output().unwrap()
    };
    let running = recover(&cluster.node(0).data_dir, &["--yes"]);
    let message = String::from_utf8(running.stderr).unwrap();
    assert!(
        !running.status.success() && message.contains("in use by another process"),
        "{message}"
    );
    cluster.kill_all().unwrap();
    cluster.wait_data_dir_unlocked(0).unwrap();
    cluster.wipe_data_dir(1).unwrap();
    cluster.wipe_data_dir(2).unwrap();

    let survivor = cluster.node(0).data_dir.clone();
    let read_identity = || std::fs::read(survivor.join("identity.json")).unwrap();
    let identity = read_identity();
    let unconfirmed = recover(&survivor, &[]);
    let message = String::from_utf8(unconfirmed.stderr).unwrap();
    assert!(
        !unconfirmed.status.success() && message.contains("Pass --yes"),
        "{message}"
    );
    assert_contains(&message, ["with voters n1, n2, n3"]);
    assert_eq!(read_identity(), identity, "the data changed without --yes");

    let recovered = recover(&survivor, &["--yes"]);
    let (stdout_text, report) = (
        String::from_utf8(recovered.stdout).unwrap(),
        String::from_utf8(recovered.stderr).unwrap(),
    );
    println!("{report}{stdout_text}");
    // A leader elected in the meantime may have appended an entry.
    let end = report
        .split_once("ends at index ")
        .and_then(|(_, rest)| rest.split(',').next()?.parse().ok());
    assert!(
        recovered.status.success() && end.is_some_and(|end: u64| end >= last_index),
        "{last_index}: {report}"
    );
    let old_data_dir = stdout_text
        .lines()
        .last()
        .unwrap()
        .rsplit(' ')
        .next()
        .unwrap()
        .to_owned();
    assert_eq!(
        std::fs::read(Path::new(&old_data_dir).join("identity.json")).unwrap(),
        identity
    );

    // A second run changes nothing.
    let identity = read_identity();
    let again = recover(&survivor, &["--yes"]);
    let stdout_text = String::from_utf8(again.stdout).unwrap();
    assert!(
        again.status.success() && stdout_text.contains("nothing was changed"),
        "{stdout_text}"
    );
    assert_eq!(
        read_identity(),
        identity,
        "the second run created another cluster"
    );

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
    let victim = (cluster.leader().await.unwrap() + 1) % 3;
    let data_dir = cluster.node(victim).data_dir.clone();

    // No other node is running, so this may be the last copy of the data.
    cluster.kill_all().unwrap();
    let (file, corrupt_bytes) = corrupt_log(&data_dir);
    cluster.spawn(victim).unwrap();
    let message = fatal_error(&mut cluster, victim).await;
    assert_contains(&message, ["offset", "may be the last copy"]);
    assert_eq!(
        std::fs::read(&file).unwrap(),
        corrupt_bytes,
        "the corrupt file was modified"
    );

    // The node rejoins once a quorum is running.
    cluster.add_flag(victim, "--rejoin");
    for other in (0..3).filter(|i| *i != victim) {
        cluster.spawn(other).unwrap();
    }
    cluster.wait_ready().await.unwrap();
    cluster.restart(victim).await.unwrap();
    cluster.wait_replicas_equal().await.unwrap();
    write_history.verify(&clients[victim]).await.unwrap();
    let aside = std::fs::read_dir(&data_dir)
        .unwrap()
        .map(|entry| entry.unwrap().path());
    let aside = aside
        .into_iter()
        .find(|path| path.to_str().unwrap().contains("/aside-"))
        .unwrap();
    assert_eq!(
        std::fs::read(aside.join("log").join(file.file_name().unwrap())).unwrap(),
        corrupt_bytes
    );

    // The number of voters is restored, and the flag has no effect on an intact node.
    wait_for_three_voters(&cluster).await;
    cluster.kill(victim).unwrap();
    cluster.restart(victim).await.unwrap();
    put_until_acknowledged(&clients[victim], "after", "value", WAIT_TIMEOUT)
        .await
        .unwrap();
}

async fn write_varied_data(cluster: &Cluster) -> WriteHistory {
    let writes = Workload::start_with_mix(WriteMix::Varied, &cluster.clients(), 2, "old");
    writes.wait_acknowledged(&[0, 1, 2], 40).await.unwrap();
    writes.stop().await.unwrap()
}
