//! Catching up by snapshot after the other nodes have purged the entries that a node missed.

use std::collections::BTreeMap;
use std::fs::File;
use std::os::unix::fs::MetadataExt;
use std::time::{Duration, Instant};

use anyhow::Result;
use hearthdb_testkit::data_files::{incoming_directory, list_files, value_files};
use hearthdb_testkit::http::{Client, Outcome};
use hearthdb_testkit::workload::Workload;
use hearthdb_testkit::{Options, seed};
use rand::RngExt;

use crate::fixture::{leader_and_followers, put_concurrently, start_cluster, wait_for, wait_until};

/// Flags with which a node that misses a few dozen writes needs a snapshot.
const PURGE_FLAGS: [&str; 2] = ["--raft-log-keep-bytes=0", "--storage-checkpoint-commands=50"];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn follower_catches_up_by_snapshot_under_load() {
    let mut cluster = start_cluster(Options::default().flags(PURGE_FLAGS)).await;
    let clients = cluster.clients();
    let [leader, lagging, other] = leader_and_followers(&mut cluster).await;

    let writes = Workload::start(&clients, 4, "away");
    writes.wait_acknowledged(&[0, 1, 2], 10).await.unwrap();
    cluster.kill(lagging).unwrap();
    // An upper bound on the killed node's last log index.
    let last_index = clients[leader].metric("hearth_raft_last_log_index").await.unwrap();
    cluster.wait_purged_past(&[leader, other], last_index).await.unwrap();

    cluster.restart(lagging).await.unwrap();
    writes.wait_acknowledged(&[0, 1, 2], 20).await.unwrap();
    let installs = clients[lagging].metric("hearth_raft_snapshot_installs_total").await.unwrap();
    assert!(installs >= 1, "caught up without a snapshot");

    let write_history = writes.stop().await.unwrap();
    assert!(
        write_history.count(Outcome::Acknowledged) > 50,
        "too few writes for a meaningful comparison"
    );
    cluster.wait_replicas_equal().await.unwrap();
    write_history.verify(&clients[lagging]).await.unwrap();

    // The data from the snapshot is durable.
    cluster.kill_and_restart(lagging).await.unwrap();
    cluster.wait_replicas_equal().await.unwrap();
    write_history.verify(&clients[lagging]).await.unwrap();
}

const KILLS: usize = 9;
/// Maximum wait for the snapshot transfer to start, measured from the node's first response.
const TRANSFER_START_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum delay between the start of the transfer and the kill. The delay starts lower, grows
/// after each kill that hits the transfer, and shrinks after each that comes too late.
const KILL_DELAY_MS_MAX: u64 = 400;
/// Enough keys that receiving and installing the snapshot takes a few hundred milliseconds.
const KEYS: usize = 160;
const VALUE_BYTES: usize = 60_000;

/// A follower is killed repeatedly while it receives and installs a snapshot. It must always
/// restart with either its old state or the new one, and eventually catch up.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn snapshot_install_is_atomic_under_kills() {
    let mut cluster = start_cluster(Options::default().flags(PURGE_FLAGS)).await;
    let clients = cluster.clients();
    let mut random = seed::rng(7);
    let [leader, lagging, _] = leader_and_followers(&mut cluster).await;
    // State hashes by log index, from all nodes.
    let mut hashes = BTreeMap::new();
    let value =
        |number: usize, round: usize| format!("{round}:{number}:{}", "v".repeat(VALUE_BYTES));

    put_all(&clients[leader], &mut hashes, |number| value(number, 0)).await.unwrap();
    let (mut old_starts, mut kills_while_receiving) = (0, 0);
    let (mut round, mut max_kill_delay_ms) = (0, KILL_DELAY_MS_MAX / 16);
    cluster.wait_converged().await.unwrap();
    let mut old_state = clients[lagging].applied_index_and_hash().await.unwrap();
    for kill in 0..KILLS {
        if kill % 3 == 0 {
            // Make the follower lag again. Its current state becomes the old state.
            cluster.kill(lagging).unwrap();
            round += 1;
            put_all(&clients[leader], &mut hashes, |number| value(number, round)).await.unwrap();
            cluster.wait_purged_past(&[leader], old_state.0).await.unwrap();
        }
        let incoming = incoming_directory(&cluster.node(lagging).data_dir);
        cluster.spawn(lagging).unwrap();
        // The node may not know the membership yet.
        let recovered =
            wait_for("the node responds", async || clients[lagging].applied_index_and_hash().await)
                .await;
        let responded = Instant::now();
        // The follower may restart slightly before its previous applied index, because it learns
        // the commit index from the leader.
        let leader_state = clients[leader].applied_index_and_hash().await.unwrap();
        assert!(recovered.0 <= leader_state.0, "{recovered:?} is ahead of {leader_state:?}");
        for (index, hash) in [&recovered, &leader_state] {
            let before = hashes.entry(*index).or_insert_with(|| hash.clone());
            assert_eq!(before, hash, "two different states at log index {index}");
        }
        let is_old = recovered.0 <= old_state.0;
        old_starts += usize::from(is_old);
        if kill % 3 == 2 {
            // Let this transfer finish.
            cluster.wait_ready().await.unwrap();
            old_state = cluster.wait_replicas_equal().await.unwrap();
            continue;
        }
        // Kill at a random moment after the transfer starts. A node that has the new state needs no
        // transfer.
        while is_old && !incoming.exists() && responded.elapsed() < TRANSFER_START_TIMEOUT {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
        let delay_ms = random.random_range(0..max_kill_delay_ms);
        tokio::time::sleep(Duration::from_millis(delay_ms)).await;
        cluster.kill(lagging).unwrap();
        if incoming.exists() {
            kills_while_receiving += 1;
            max_kill_delay_ms = (max_kill_delay_ms * 4).min(KILL_DELAY_MS_MAX);
        } else {
            max_kill_delay_ms = (max_kill_delay_ms / 4).max(1);
        }
    }
    assert!(old_starts > 0 && kills_while_receiving > 0, "no kill interrupted a snapshot transfer");

    for number in (0..KEYS).step_by(37) {
        let recovered = clients[lagging].get_key_local(&format!("k{number}")).await.unwrap();
        assert!(recovered == Some(value(number, round)), "k{number}");
    }
}

/// The bytes received before a crash are not sent again.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn interrupted_transfer_resumes() {
    /// Only value files are larger.
    const INTERRUPT_BYTES: u64 = 3 << 19;
    let mut cluster =
        start_cluster(Options::stable_leader().simulated_network().flags(PURGE_FLAGS)).await;
    let (leader, clients) = (cluster.leader().await.unwrap(), cluster.clients());
    let lagging = (leader + 1) % 3;
    let index = cluster.wait_converged().await.unwrap();
    cluster.kill(lagging).unwrap();
    let value = |number: usize| format!("{number}:{}", "v".repeat(VALUE_BYTES));
    put_all(&clients[leader], &mut BTreeMap::new(), value).await.unwrap();
    cluster.wait_purged_past(&[leader], index).await.unwrap();

    let data_dir = cluster.node(lagging).data_dir.clone();
    let delay = (cluster.node(lagging).name.clone(), Duration::from_millis(20));
    cluster.network().unwrap().set_delays([delay]);
    cluster.spawn(lagging).unwrap();
    let large_file = || {
        let files = list_files(&incoming_directory(&data_dir)).unwrap();
        files.into_iter().find(|(_, file)| file.len() > INTERRUPT_BYTES)
    };
    wait_until("part of the snapshot arrives", async || large_file().is_some()).await;
    cluster.kill(lagging).unwrap();
    // While the file is open, its inode number cannot be reused.
    let (path, partial) = large_file().expect("the transfer finished before the kill");
    let _open = File::open(path).unwrap();

    cluster.network().unwrap().set_delays([]);
    cluster.restart(lagging).await.unwrap();
    cluster.wait_replicas_equal().await.unwrap();
    let installed = value_files(&data_dir).unwrap();
    assert!(
        installed.keys().any(|path| path.metadata().unwrap().ino() == partial.ino()),
        "the partial file was discarded: {installed:?}"
    );
    for number in 0..KEYS {
        let found = clients[lagging].get_key_local(&format!("k{number}")).await;
        assert!(found.unwrap() == Some(value(number)), "k{number}");
    }
}

async fn put_all(
    client: &Client,
    hashes: &mut BTreeMap<u64, String>,
    value: impl Fn(usize) -> String,
) -> Result<()> {
    for first in (0..KEYS).step_by(8) {
        put_concurrently(client, first..first + 8, &value).await?;
        hashes.extend([client.applied_index_and_hash().await?]);
    }
    Ok(())
}
