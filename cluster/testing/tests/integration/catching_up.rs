//! The log that a node will need which is behind is kept for it, within its bound.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use hearth_testing::http::Client;
use hearth_testing::workload::put_until_acknowledged;
use hearth_testing::{Cluster, Options, wait};
use tokio::sync::Mutex;
use tokio::task::JoinSet;

const BOUND: Duration = Duration::from_secs(60);
/// A node that answers nothing for longer counts as away (5 s), and nothing is kept for it: a pause has to end
/// before, or says nothing.
const PAUSED_MAX: Duration = Duration::from_secs(4);
const ATTEMPTS: usize = 10;
/// Held by each test: the clusters of the others would take the time that a pause has.
static ALONE: Mutex<()> = Mutex::const_new(());
/// Entries from one checkpoint to the next, and kept behind it in any case.
const CHECKPOINT_ENTRIES: u64 = 50;
const KEEP_ENTRIES: u64 = 20;
/// Enough that it can be stopped while it receives them.
const KEYS: usize = 320;
const VALUE_BYTES: usize = 60_000;

/// What became of the leader's log while a follower stood still that was receiving a snapshot.
struct Paused {
    /// The leader's last entry when it was stopped: the snapshot has less, and the node needs the rest.
    last: u64,
    /// Up to where the leader purged its log meanwhile.
    purged: u64,
    /// How many snapshots the node needed until it had caught up.
    installs: u64,
}

async fn start(catch_up_bytes: &str) -> Result<Cluster> {
    let flags = vec![
        format!("--storage-checkpoint-entries={CHECKPOINT_ENTRIES}"),
        format!("--raft-log-keep-entries={KEEP_ENTRIES}"),
        format!("--raft-log-catch-up-bytes={catch_up_bytes}"),
    ];
    Cluster::start(Options { flags, ..Options::default() }).await
}

async fn put(client: &Client, keys: std::ops::Range<usize>, value_bytes: usize) -> Result<()> {
    let puts = keys.map(|number| {
        let client = client.clone();
        let value = "v".repeat(value_bytes);
        tokio::spawn(
            async move { put_until_acknowledged(&client, &format!("k{number}"), &value, BOUND).await },
        )
    });
    for put in puts.collect::<Vec<_>>() {
        put.await??;
    }
    Ok(())
}

async fn wait_purged(client: &Client, index: u64) -> Result<()> {
    wait::until(BOUND, "the log is purged", async || {
        put(client, 0..8, 10).await.map_err(|error| format!("{error:#}"))?;
        match client.metric("hearth_raft_purged_index").await {
            Ok(purged) if purged > index => Ok(()),
            other => Err(format!("{other:?}, wanted more than {index}")),
        }
    })
    .await
}

/// The directories of a state. What is received gets new ones, whose names were never there before.
fn bases(dir: &Path) -> BTreeSet<OsString> {
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    entries.filter(|entry| entry.path().is_dir()).map(|entry| entry.file_name()).collect()
}

/// A follower that needs a snapshot, from when on it receives that.
struct Receiver {
    leader: usize,
    node: usize,
    other: usize,
    /// Its state, and the parts of that which it had before.
    state_dir: PathBuf,
    before: BTreeSet<OsString>,
    /// The leader's.
    term: u64,
}

impl Receiver {
    async fn begin(cluster: &mut Cluster) -> Result<Self> {
        let leader = cluster.leader().await?;
        let (node, other) = ((leader + 1) % 3, (leader + 2) % 3);
        let of_leader = cluster.node(leader).client.clone();
        cluster.wait_converged().await?;
        cluster.kill(node)?;
        let missed = of_leader.metric("hearth_raft_last_log_index").await?;
        for first in (0..KEYS).step_by(8) {
            put(&of_leader, first..first + 8, VALUE_BYTES).await?;
        }
        wait_purged(&of_leader, missed).await?;

        let state_dir = cluster.node(node).data_dir.join("state");
        let before = bases(&state_dir);
        let term = of_leader.metric("hearth_raft_term").await?;
        let receiver = Self { leader, node, other, state_dir, before, term };
        cluster.spawn(node)?;
        let begun = Instant::now();
        while !receiver.is_receiving() && begun.elapsed() < BOUND {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
        Ok(receiver)
    }

    fn is_receiving(&self) -> bool {
        !bases(&self.state_dir).is_subset(&self.before)
    }
}

/// Stops a follower while it receives a snapshot, writes until both others could have purged their
/// logs past what the snapshot has, and lets it go on until it has caught up. `None` when the pause took too long, the
/// leader had not heard of it before, or another one was elected: that one begins a snapshot of its own.
async fn pause_a_receiver(cluster: &mut Cluster) -> Result<Option<Paused>> {
    let receiver = Receiver::begin(cluster).await?;
    let Receiver { leader, node, other, term, .. } = receiver;
    let clients: Vec<Client> = cluster.nodes().iter().map(|node| node.client.clone()).collect();
    let (of_leader, of_other) = (&clients[leader], &clients[other]);
    cluster.pause(node)?;
    let paused = Instant::now();
    let last = of_leader.metric("hearth_raft_last_log_index").await?;
    // Both nodes look twice a second: from the leader's checkpoint on that would allow it, the other one's purges
    // tell that the leader has looked too.
    let mut purges = Vec::new();
    while purges.len() < 3 && paused.elapsed() < PAUSED_MAX {
        put(of_leader, 0..8, 10).await?;
        let purged = of_other.metric("hearth_raft_purged_index").await?;
        if of_leader.metric("hearth_raft_snapshot_index").await? > last + KEEP_ENTRIES
            && purged > purges.last().map_or(last, |before| *before)
        {
            purges.push(purged);
        }
    }
    let purged = of_leader.metric("hearth_raft_purged_index").await?;
    let says_something = paused.elapsed() < PAUSED_MAX
        && purges.len() == 3
        && receiver.is_receiving()
        && last_contact(of_leader, &cluster.node(node).name).await? < Duration::from_secs(5);
    cluster.resume(node)?;
    cluster.wait_ready().await?;
    cluster.wait_converged().await?;
    let installs = clients[node].metric("hearth_raft_snapshot_installs_total").await?;
    let is_same_term = of_leader.metric("hearth_raft_term").await? == term;
    Ok((says_something && is_same_term).then_some(Paused { last, purged, installs }))
}

/// How long ago the leader heard of a member.
async fn last_contact(leader: &Client, name: &str) -> Result<Duration> {
    let status = leader.get_json("v1/cluster").await?;
    let members = status["members"].as_array().context("members")?;
    let member = members.iter().find(|member| member["name"] == name).context("not among the members")?;
    Ok(member["last_contact_ms"].as_u64().map_or(Duration::MAX, Duration::from_millis))
}

async fn paused(cluster: &mut Cluster) -> Result<Paused> {
    for _ in 0..ATTEMPTS {
        if let Some(paused) = pause_a_receiver(cluster).await? {
            return Ok(paused);
        }
    }
    None.context("the machine is too slow for this test")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn who_receives_a_snapshot_finds_the_log_behind_it() {
    let _alone = ALONE.lock().await;
    let mut cluster = start("1GiB").await.unwrap();
    let Paused { last, purged, installs } = paused(&mut cluster).await.unwrap();
    assert!(
        purged <= last,
        "purged up to {purged}, and the snapshot that is being sent has less than {last}"
    );
    assert_eq!(installs, 1, "it needed another");
    // And not for ever: it is purged once everybody has it.
    let leader = cluster.leader().await.unwrap();
    wait_purged(&cluster.node(leader).client, last).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_more_log_is_kept_for_it_than_is_allowed() {
    let _alone = ALONE.lock().await;
    let mut cluster = start("64KiB").await.unwrap();
    let Paused { last, purged, .. } = paused(&mut cluster).await.unwrap();
    assert!(
        purged > last,
        "purged up to {purged}: the log grows for a node that will need what follows {last}"
    );
}

/// While writes never pause, a follower's log is always ahead of what it knows to be committed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn who_comes_back_while_writes_never_pause_becomes_ready() {
    let _alone = ALONE.lock().await;
    let mut cluster = Cluster::start(Options::default()).await.unwrap();
    let leader = cluster.leader().await.unwrap();
    let follower = (leader + 1) % 3;
    let mut load = JoinSet::new();
    for writer in 0..16 {
        let client = cluster.node(leader).client.clone();
        load.spawn(async move {
            loop {
                let _ = client.put_key(&format!("w{writer}"), "v").await;
            }
        });
    }
    for _ in 0..3 {
        cluster.kill(follower).unwrap();
        // Waits until it is ready.
        cluster.restart(follower).await.unwrap();
    }
    load.shutdown().await;
}

/// Under full load it gets as little of a processor. A snapshot that is begun anew each time never ends.
#[tokio::test]
async fn a_snapshot_outlasts_a_receiver_that_reads_nothing_for_seconds() {
    /// Longer than peers otherwise wait for each other, and shorter than one that says nothing is taken for dead.
    const STANDING_STILL: Duration = Duration::from_secs(7);
    let _alone = ALONE.lock().await;
    let mut cluster = start("64MiB").await.unwrap();
    let receiver = Receiver::begin(&mut cluster).await.unwrap();
    cluster.pause(receiver.node).unwrap();
    assert!(receiver.is_receiving());
    tokio::time::sleep(STANDING_STILL).await;
    cluster.resume(receiver.node).unwrap();
    cluster.wait_ready().await.unwrap();
    let log = std::fs::read_to_string(&cluster.node(receiver.leader).log).unwrap();
    assert!(!log.contains("a snapshot was not sent"), "{log}");
}
