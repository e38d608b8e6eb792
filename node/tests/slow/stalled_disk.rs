//! Stalled disks, simulated by frozen file systems on which every write and fsync blocks.

use std::time::Duration;

use anyhow::ensure;
use hearthdb_testkit::http::Outcome;
use hearthdb_testkit::volume::FreezeGuard;
use hearthdb_testkit::workload::Workload;
use hearthdb_testkit::{Cluster, Options, wait};
use rustix::process::Signal;

use crate::catch_up::last_contact;
use crate::fixture::{
    leader_and_followers, leader_and_term, read_log, retry, start_on_disks, stop_and_verify,
    wait_for_text, wait_unready,
};

/// Maximum duration of a freeze, long enough for a busy machine. Tests thaw the disk as soon as
/// they are done.
const FREEZE_TIMEOUT: Duration = Duration::from_secs(30);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root: mounts and freezes a loop device"]
async fn leader_with_stalled_disk_transfers_leadership_without_data_loss() {
    let mut cluster = start_on_disks(Options::default()).await;
    let clients = cluster.clients();
    let writes = Workload::start(&clients, 2, "follower");
    writes.wait_acknowledged(&[0, 1, 2], 20).await.unwrap();

    // A follower's disk stalls. The follower reports it, and the other nodes are unaffected.
    retry(async |_| {
        let (leader, term) = leader_and_term(&mut cluster).await?;
        let follower = (leader + 1) % 3;
        let mut frozen = freeze(&cluster, follower);
        wait_unready(&clients[follower], "fsync").await?;
        wait::until(FREEZE_TIMEOUT / 3, "the leader to count the follower as silent", async || {
            let silence = last_contact(&clients[leader], &cluster.node(follower).name).await?;
            ensure!(silence > Duration::from_secs(1), "the last contact was {silence:?} ago");
            Ok(())
        })
        .await?;
        writes.wait_acknowledged(&[0, 1, 2], 20).await?;
        ensure!(!frozen.has_expired().unwrap(), "the machine is too slow for this test");
        drop(frozen);
        cluster.wait_ready().await.unwrap();
        let current = leader_and_term(&mut cluster).await?;
        ensure!(current == (leader, term), "leader and term changed to {current:?}");
        Ok(())
    })
    .await;

    // The leader's disk stalls. Another node takes over, and remains leader after the disk
    // recovers.
    let replaced = wait::retry(wait::DEFAULT_ROUNDS, async |_| {
        let [leader, others @ ..] = leader_and_followers(&mut cluster).await;
        let mut frozen = freeze(&cluster, leader);
        let new_leader = cluster.leader_among(&others).await.unwrap();
        writes.wait_acknowledged(&others, 20).await.unwrap();
        wait_unready(&clients[leader], "fsync").await.unwrap();
        let stalled = clients[leader].metric("hearth_raft_fsync_stalled").await?;
        let transfers =
            clients[leader].metric("hearth_raft_stall_leadership_transfers_total").await?;
        ensure!(
            stalled == 1 && transfers >= 1,
            "stalled: {stalled}, leadership transfers: {transfers}"
        );
        ensure!(!frozen.has_expired().unwrap(), "the machine is too slow for this test");
        // The stalled node must not acknowledge a write, even if it still considers itself leader.
        assert_ne!(clients[leader].put_key("to the frozen one", "v").await, Outcome::Acknowledged);
        drop(frozen);

        cluster.wait_ready().await.unwrap();
        let current_leader = cluster.leader().await?;
        ensure!(
            current_leader == new_leader,
            "node {new_leader} took over from {leader}, but the leader is now {current_leader}"
        );
        Ok(leader)
    });
    let leader = replaced.await.unwrap();
    writes.wait_acknowledged(&[0, 1, 2], 20).await.unwrap();
    stop_and_verify(writes, &mut cluster).await;
    let log = read_log(cluster.node(leader));
    assert!(
        log.contains("transferring leadership because of a disk stall"),
        "the leadership transfer was not logged"
    );
}

/// Shutdown does not wait for a stalled disk. The node logs the timeout and exits without losing
/// data.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root: mounts and freezes a loop device"]
async fn node_with_stalled_disk_still_shuts_down() {
    let mut cluster = start_on_disks(Options::new(1).flags(["--shutdown-timeout=2s"])).await;
    let client = cluster.client(0);
    let writes = Workload::start(std::slice::from_ref(&client), 2, "stop");
    writes.wait_acknowledged(&[0], 20).await.unwrap();
    let mut frozen = freeze(&cluster, 0);
    wait_unready(&client, "fsync").await.unwrap();

    cluster.signal(0, Signal::TERM).unwrap();
    wait_for_text(&cluster.node(0).log, "the store did not close within 2s").await;
    assert!(!frozen.has_expired().unwrap(), "the machine is too slow for this test");
    // A thread that is blocked on the disk in the kernel exits only after the thaw.
    drop(frozen);
    assert_eq!(cluster.wait_stopped(0).await.unwrap().code(), Some(1));

    let write_history = writes.stop().await.unwrap();
    cluster.restart(0).await.unwrap();
    write_history.verify(&client).await.unwrap();
}

fn freeze(cluster: &Cluster, i: usize) -> FreezeGuard {
    let volume = cluster.node(i).volume.as_ref().unwrap();
    volume.freeze(FREEZE_TIMEOUT).unwrap()
}
