//! A node with a corrupt disk refuses to start, reports the location and the remedy, and does not
//! affect other nodes.

use std::path::PathBuf;

use hearth_testing::cluster::options::STABLE_LEADER_FLAGS;
use hearth_testing::http::Outcome;
use hearth_testing::{Cluster, Options};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn corrupt_log_prevents_start_without_affecting_other_nodes() {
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

    cluster.spawn(victim).unwrap();
    let status = cluster.wait_stopped(victim).await.unwrap();
    assert_eq!(status.code(), Some(1));
    let log = std::fs::read_to_string(&cluster.node(victim).log).unwrap();
    let message = log
        .lines()
        .rfind(|line| line.starts_with("hearthd: "))
        .unwrap();
    for part in [
        &cluster.node(victim).data_dir.display().to_string(),
        "offset",
        "does not start",
        "--rejoin",
    ] {
        assert!(message.contains(part), "no {part:?} in {message}");
    }
    assert_eq!(
        std::fs::read(&file).unwrap(),
        bytes,
        "the node modified the corrupt file"
    );
    assert_eq!(
        clients[(victim + 1) % 3].put_key("after", "value").await,
        Outcome::Acknowledged
    );
}
