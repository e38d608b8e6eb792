//! A node replaces a corrupt checkpoint or log without an operator: from memory while it runs, and
//! from another member when it starts.

use std::fs;
use std::path::{Path, PathBuf};

use hearthdb_testkit::cluster::READY_TIMEOUT;
use hearthdb_testkit::data_files::list_files;
use hearthdb_testkit::{Cluster, Options};

use crate::fixture::{put_eventually, read_log, start_cluster, wait_for_count, wait_for_failure};

const STARTUP_DAMAGE: &str = "the data on disk is corrupt";

/// Starts a cluster whose nodes have a base, a journal and value files, and have purged their logs.
async fn start(nodes: usize, scrub_interval: &str) -> Cluster {
    let flags = [
        "--storage-checkpoint-interval=300ms",
        "--raft-log-keep-bytes=0",
        &format!("--storage-scrub-interval={scrub_interval}"),
    ];
    let mut cluster = start_cluster(Options::new(nodes).flags(flags)).await;
    // The first checkpoint with data becomes a base.
    write_checkpoint(&mut cluster, "base").await;
    write_checkpoint(&mut cluster, "first").await;
    cluster
}

async fn write_checkpoint(cluster: &mut Cluster, key: &str) {
    put_eventually(&cluster.running_nodes()[0].client, key, &key.repeat(1000)).await;
    let index = cluster.wait_converged().await.unwrap();
    cluster.wait_checkpointed(READY_TIMEOUT).await.unwrap();
    let mut running = cluster.active_indexes();
    running.retain(|i| cluster.node(*i).is_started());
    cluster.wait_purged_past(&running, index - 1).await.unwrap();
}

async fn assert_intact(cluster: &mut Cluster) {
    cluster.wait_replicas_equal().await.unwrap();
    for node in cluster.running_nodes() {
        node.client.assert_value("first", &"first".repeat(1000)).await;
    }
}

/// Returns the last file of node `i` whose path contains `part`.
fn file(cluster: &Cluster, i: usize, part: &str) -> PathBuf {
    let files = list_files(&cluster.node(i).data_dir).unwrap();
    let mut paths = files.into_keys();
    let found = paths.rfind(|path| path.to_str().unwrap().contains(part));
    found.unwrap_or_else(|| panic!("no file matches {part}"))
}

/// Flips the last bit that is not padding.
fn flip(path: &Path) {
    let bytes = fs::read(path).unwrap();
    let offset = bytes.iter().rposition(|byte| *byte != 0).unwrap();
    let file = fs::OpenOptions::new().write(true).open(path).unwrap();
    std::os::unix::fs::FileExt::write_all_at(&file, &[bytes[offset] ^ 1], offset as u64).unwrap();
}

fn remove(path: &Path) {
    fs::remove_file(path).unwrap();
}

fn count_in_log(cluster: &Cluster, i: usize, text: &str) -> usize {
    read_log(cluster.node(i)).matches(text).count()
}

async fn repairs(cluster: &Cluster, i: usize) -> u64 {
    let metric = cluster.node(i).client.metric("hearth_storage_repairs_total");
    metric.await.unwrap()
}

async fn wait_for_log(cluster: &Cluster, i: usize, text: &str, count: usize) {
    wait_for_count(text, count, || count_in_log(cluster, i, text)).await;
}

/// The node is alone and idle, so only the scrub can cause the repair.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scrub_rewrites_the_files_that_a_restart_needs() {
    let mut cluster = start(1, "100ms").await;
    for (part, damage) in [
        ("/journal-", flip as fn(&Path)),
        ("/db", flip),
        ("/conf", remove),
        ("/manifest", flip),
        ("/manifest", remove),
        (".wal", flip),
        (".wal", remove),
        ("/log-newest", flip),
    ] {
        let repaired = match part {
            ".wal" | "/log-newest" => "replaced the corrupt log",
            _ => "replaced the corrupt checkpoint",
        };
        let count = count_in_log(&cluster, 0, repaired);
        damage(&file(&cluster, 0, part));
        wait_for_log(&cluster, 0, repaired, count + 1).await;
    }
    assert!(repairs(&cluster, 0).await >= 8);
    cluster.kill_and_restart(0).await.unwrap();
    assert_intact(&mut cluster).await;
    assert_eq!(count_in_log(&cluster, 0, STARTUP_DAMAGE), 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_rewrites_a_corrupt_journal_that_a_snapshot_needs() {
    let mut cluster = start(3, "0s").await;
    cluster.kill(2).unwrap();
    write_checkpoint(&mut cluster, "second").await;
    for i in [0, 1] {
        flip(&file(&cluster, i, "/journal-"));
    }
    cluster.restart(2).await.unwrap();
    assert_intact(&mut cluster).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn starting_node_fetches_a_checkpoint_and_keeps_its_identity() {
    let mut cluster = start(3, "0s").await;
    let identity = cluster.node(2).data_dir.join("identity.json");
    let good_identity = fs::read(&identity).unwrap();
    for (round, (part, damage)) in [
        ("/journal-", flip as fn(&Path)),
        ("/manifest", flip),
        ("/values-", remove),
        ("/values-", flip),
    ]
    .into_iter()
    .enumerate()
    {
        cluster.kill(2).unwrap();
        if round == 0 {
            // The copy is ahead of the node's log.
            write_checkpoint(&mut cluster, "second").await;
            flip(&identity);
            flip(&file(&cluster, 2, "/clock"));
        }
        // The last file may be one that the manifest does not list yet.
        let files = list_files(&cluster.node(2).data_dir).unwrap().into_keys();
        files.filter(|path| path.to_str().unwrap().contains(part)).for_each(|path| damage(&path));
        cluster.restart(2).await.unwrap();
        assert_intact(&mut cluster).await;
        assert_eq!(count_in_log(&cluster, 2, STARTUP_DAMAGE), round + 1);
        assert!(repairs(&cluster, 2).await >= 1);
    }
    assert_eq!(fs::read(&identity).unwrap(), good_identity);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn last_copy_and_newer_version_are_left_untouched() {
    let mut cluster = start(1, "0s").await;
    cluster.kill(0).unwrap();
    let manifest = cluster.node(0).data_dir.join("state/manifest");
    let good = fs::read(&manifest).unwrap();
    for (offset, expected) in [(7, "from a newer release"), (20, "restore a backup")] {
        let mut bytes = good.clone();
        bytes[offset] ^= 1;
        fs::write(&manifest, &bytes).unwrap();
        cluster.spawn(0).unwrap();
        let log = wait_for_failure(&mut cluster, 0).await;
        assert!(log.lines().last().unwrap().contains(expected), "{log}");
        assert_eq!(fs::read(&manifest).unwrap(), bytes);
    }
    assert_eq!(count_in_log(&cluster, 0, STARTUP_DAMAGE), 1);
    fs::write(&manifest, good).unwrap();
    cluster.restart(0).await.unwrap();
    assert_intact(&mut cluster).await;
}
