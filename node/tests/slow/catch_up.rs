//! The leader retains the log entries that a lagging node will need, up to a limit.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use hearthdb_testkit::data_files::incoming_directory;
use hearthdb_testkit::http::Client;
use hearthdb_testkit::workload::Workload;
use hearthdb_testkit::{Cluster, Options, wait};
use tokio::sync::Mutex;

use crate::fixture::{
    WAIT_TIMEOUT, leader_and_followers, other_nodes, put_concurrently, start_cluster, wait_until,
};

/// Maximum duration of a pause. A node that is unresponsive for 5 s is considered down and no log
/// is retained for it, so a longer pause makes the test inconclusive.
const PAUSE_DURATION_MAX: Duration = Duration::from_secs(4);
const ATTEMPTS: usize = 10;
/// Serializes these tests, because concurrent clusters would use up the time available for a pause.
static SERIAL: Mutex<()> = Mutex::const_new(());
/// Delay per 64 KiB, so that a follower can be paused while it receives the snapshot.
const TRANSFER_DELAY: Duration = Duration::from_millis(10);
const KEYS: usize = 120;
const VALUE_BYTES: usize = 60_000;

/// Observations from pausing a follower while it receives a snapshot.
struct PauseObservation {
    /// The leader's last log index when the follower was paused. The snapshot ends earlier, so the
    /// follower needs the entries in between.
    last_index: u64,
    /// The index up to which the leader purged its log during the pause.
    purged_index: u64,
    /// Number of snapshots that the follower installed before it caught up.
    installs: u64,
}

async fn start(catch_up_bytes: &str) -> Cluster {
    let flags = [
        // One round of writes, so that a slow machine completes three checkpoints within a pause.
        "--storage-checkpoint-commands=8",
        "--raft-log-keep-bytes=0",
        &format!("--raft-log-catch-up-bytes={catch_up_bytes}"),
    ];
    start_cluster(Options::default().flags(flags).simulated_network()).await
}

async fn put(client: &Client, keys: std::ops::Range<usize>, value_bytes: usize) -> Result<()> {
    put_concurrently(client, keys, |_| "v".repeat(value_bytes)).await
}

async fn wait_purged(client: &Client, index: u64) -> Result<()> {
    wait::until(WAIT_TIMEOUT, "the log is purged", async || {
        put(client, 0..8, 10).await?;
        let purged = client.metric("hearth_raft_purged_index").await?;
        ensure!(purged > index, "{purged}, expected more than {index}");
        Ok(())
    })
    .await
}

/// Returns the index of a checkpoint after which too few commands follow to cause another.
async fn settle_checkpoints(client: &Client) -> Result<u64> {
    let before = client.metric("hearth_raft_last_log_index").await?;
    put(client, 0..8, 10).await?;
    wait::until(WAIT_TIMEOUT, "a checkpoint is written", async || {
        let index = client.metric("hearth_raft_snapshot_index").await?;
        ensure!(index > before, "{index}, expected more than {before}");
        Ok(index)
    })
    .await
}

/// A follower that was paused while receiving a snapshot.
struct SnapshotReceiver {
    leader: usize,
    follower: usize,
    other_follower: usize,
    /// The directory that holds the partial snapshot.
    incoming: PathBuf,
    /// The leader's term.
    term: u64,
    /// The leader's checkpoint before the follower started.
    checkpoint_index: u64,
}

impl SnapshotReceiver {
    async fn pause_in_transfer(cluster: &mut Cluster) -> Result<Self> {
        let leader = cluster.leader().await?;
        let [node, other] = other_nodes(leader);
        let leader_client = cluster.client(leader);
        cluster.wait_converged().await?;
        cluster.kill(node)?;
        let last_index_at_kill = leader_client.metric("hearth_raft_last_log_index").await?;
        for first in (0..KEYS).step_by(8) {
            put(&leader_client, first..first + 8, VALUE_BYTES).await?;
        }
        wait_purged(&leader_client, last_index_at_kill).await?;
        let checkpoint_index = settle_checkpoints(&leader_client).await?;

        let receiver = Self {
            leader,
            follower: node,
            other_follower: other,
            incoming: incoming_directory(&cluster.node(node).data_dir),
            term: leader_client.metric("hearth_raft_term").await?,
            checkpoint_index,
        };
        let delay = [(cluster.node(node).name.clone(), TRANSFER_DELAY)];
        cluster.network().unwrap().set_delays(delay);
        cluster.spawn(node)?;
        wait_until("the transfer starts", async || receiver.is_receiving()).await;
        cluster.pause(node)?;
        cluster.network().unwrap().set_delays([]);
        Ok(receiver)
    }

    fn is_receiving(&self) -> bool {
        self.incoming.exists()
    }
}

/// Pauses a follower while it receives a snapshot, and writes until both other nodes could have
/// purged their logs past the snapshot. Then resumes the follower and waits until it catches up.
///
/// Returns `None` if the attempt is inconclusive: the pause took too long, the leader had not heard
/// from the follower beforehand, it could purge past the snapshot before it did, or a new leader was
/// elected and started its own snapshot.
async fn try_pause_receiver(cluster: &mut Cluster) -> Result<Option<PauseObservation>> {
    let receiver = SnapshotReceiver::pause_in_transfer(cluster).await?;
    let SnapshotReceiver { leader, follower: node, other_follower: other, term, .. } = receiver;
    let clients = cluster.clients();
    let (leader_client, other_client) = (&clients[leader], &clients[other]);
    let paused_at = Instant::now();
    let last = leader_client.metric("hearth_raft_last_log_index").await?;
    let has_same_checkpoint =
        leader_client.metric("hearth_raft_snapshot_index").await? == receiver.checkpoint_index;
    // Exceed the smallest catch-up limit.
    for _ in 0..2 {
        put(leader_client, 0..8, 10_000).await?;
    }
    // Both nodes check twice a second whether they can purge. Once the leader's checkpoint allows a
    // purge, further purges on the other node show that the leader has also had time to check.
    let mut purges = Vec::new();
    while purges.len() < 3 && paused_at.elapsed() < PAUSE_DURATION_MAX {
        put(leader_client, 0..8, 10).await?;
        let purged = other_client.metric("hearth_raft_purged_index").await?;
        if leader_client.metric("hearth_raft_snapshot_index").await? > last
            && purged > purges.last().map_or(last, |before| *before)
        {
            purges.push(purged);
        }
    }
    let purged = leader_client.metric("hearth_raft_purged_index").await?;
    let is_conclusive = paused_at.elapsed() < PAUSE_DURATION_MAX
        && purges.len() == 3
        && receiver.is_receiving()
        && last_contact(leader_client, &cluster.node(node).name).await? < Duration::from_secs(5);
    cluster.resume(node)?;
    cluster.wait_ready().await?;
    cluster.wait_converged().await?;
    let installs = clients[node].metric("hearth_raft_snapshot_installs_total").await?;
    let is_same_term = leader_client.metric("hearth_raft_term").await? == term;
    Ok((is_conclusive && has_same_checkpoint && is_same_term).then_some(PauseObservation {
        last_index: last,
        purged_index: purged,
        installs,
    }))
}

/// Returns the time since the leader last heard from a member.
pub(crate) async fn last_contact(leader: &Client, name: &str) -> Result<Duration> {
    let mut members = leader.cluster_status().await?.members.into_iter();
    let member = members.find(|member| member.name == name).context("not a member")?;
    Ok(member.last_contact_ms.map_or(Duration::MAX, Duration::from_millis))
}

async fn pause_receiver(cluster: &mut Cluster) -> Result<PauseObservation> {
    for _ in 0..ATTEMPTS {
        if let Some(observation) = try_pause_receiver(cluster).await? {
            return Ok(observation);
        }
    }
    None.context("the machine is too slow for this test")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retains_log_for_snapshot_receiver() {
    let _serial = SERIAL.lock().await;
    let mut cluster = start("1GiB").await;
    let PauseObservation { last_index, purged_index, installs } =
        pause_receiver(&mut cluster).await.unwrap();
    assert!(
        purged_index <= last_index,
        "purged up to {purged_index}, but the snapshot in flight ends before {last_index}"
    );
    assert_eq!(installs, 1, "the follower needed a second snapshot");
    // The log is purged once every node has the entries.
    let leader = cluster.leader().await.unwrap();
    wait_purged(&cluster.node(leader).client, last_index).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retained_log_respects_catch_up_limit() {
    let _serial = SERIAL.lock().await;
    let mut cluster = start("64KiB").await;
    let PauseObservation { last_index, purged_index, .. } =
        pause_receiver(&mut cluster).await.unwrap();
    assert!(
        purged_index > last_index,
        "purged only up to {purged_index}: the log exceeds the limit for a node that needs the \
         entries after {last_index}"
    );
}

/// Under continuous writes, a follower's log is always ahead of its known commit index.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restarted_follower_becomes_ready_under_continuous_writes() {
    let _serial = SERIAL.lock().await;
    let mut cluster = start_cluster(Options::default()).await;
    let [leader, follower, _] = leader_and_followers(&mut cluster).await;
    let writes = Workload::start(&[cluster.client(leader)], 16, "w");
    for _ in 0..3 {
        cluster.kill(follower).unwrap();
        // `restart` waits until the node is ready.
        cluster.restart(follower).await.unwrap();
    }
    writes.stop().await.unwrap();
}

/// Under full load a receiver can be starved of CPU for seconds. If each stall restarted the
/// transfer, it would never finish.
#[tokio::test]
async fn snapshot_transfer_survives_stalled_receiver() {
    /// Longer than the usual peer timeout, but shorter than the time after which a silent peer is
    /// considered dead.
    const STALL_DURATION: Duration = Duration::from_secs(7);
    let _serial = SERIAL.lock().await;
    let mut cluster = start("64MiB").await;
    let receiver = SnapshotReceiver::pause_in_transfer(&mut cluster).await.unwrap();
    let log = cluster.node(receiver.leader).log.clone();
    let logged_bytes = std::fs::read(&log).unwrap().len();
    assert!(receiver.is_receiving());
    tokio::time::sleep(STALL_DURATION).await;
    cluster.resume(receiver.follower).unwrap();
    cluster.wait_ready().await.unwrap();
    let log = std::fs::read_to_string(&log).unwrap();
    assert!(!log[logged_bytes..].contains("failed to send a snapshot"), "{log}");
}
