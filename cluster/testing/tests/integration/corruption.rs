//! A node with a corrupt log returns as a new member, without an operator.

use std::path::PathBuf;

use hearth_testing::cluster::READY_TIMEOUT;
use hearth_testing::cluster::options::STABLE_LEADER_FLAGS;
use hearth_testing::http::Outcome;
use hearth_testing::membership::wait_for_members;
use hearth_testing::{Cluster, Options};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_with_corrupt_log_returns_as_a_new_member() {
    let flags = STABLE_LEADER_FLAGS.map(str::to_owned).to_vec();
    let mut cluster = Cluster::start(Options {
        flags,
        ..Options::default()
    })
    .await
    .unwrap();
    let clients = cluster.clients();
    for number in 0..50 {
        assert_eq!(
            clients[0].put_key(&format!("k{number}"), "value").await,
            Outcome::Acknowledged
        );
    }
    let victim = (cluster.leader().await.unwrap() + 1) % 3;
    cluster.kill(victim).unwrap();

    // Flip a bit in the middle of the acknowledged records. The rest of the file is zero-filled.
    let log_dir = cluster.node(victim).data_dir.join("log");
    let files = std::fs::read_dir(log_dir)
        .unwrap()
        .map(|file| file.unwrap().path());
    let file: PathBuf = files
        .filter(|path| path.extension().is_some_and(|extension| extension == "wal"))
        .min()
        .unwrap();
    let mut bytes = std::fs::read(&file).unwrap();
    let middle = bytes.iter().rposition(|byte| *byte != 0).unwrap() / 2;
    bytes[middle] ^= 4;
    std::fs::write(&file, &bytes).unwrap();

    let data_dir = cluster.node(victim).data_dir.clone();
    let member_id = || {
        let identity = std::fs::read(data_dir.join("identity.json")).unwrap();
        serde_json::from_slice::<serde_json::Value>(&identity).unwrap()["node_id"].as_u64()
    };
    let old_id = member_id();
    cluster.restart(victim).await.unwrap();
    assert_ne!(
        member_id(),
        old_id,
        "the node may vote with a log that it lost"
    );
    wait_for_members(&cluster, &["n1", "n2", "n3"], &[], READY_TIMEOUT)
        .await
        .unwrap();
    cluster.wait_replicas_equal().await.unwrap();
    let kept = data_dir
        .join("aside-corrupt-log/log")
        .join(file.file_name().unwrap());
    assert_eq!(std::fs::read(kept).unwrap(), bytes);
    assert_eq!(
        clients[(victim + 1) % 3].put_key("after", "value").await,
        Outcome::Acknowledged
    );
}
