//! Cancelling a lock wait on a node that has not seen the grant.
//!
//! The sleeps give a faulty server time to misbehave. A correct server passes with any timing.

use std::future::pending;
use std::time::Duration;

use hearthdb_testkit::cluster::options::STABLE_LEADER_FLAGS;
use tokio::time::sleep;

use crate::fixture::{LONG_LOCK_WAIT, ThreeNodes, assert_error, wait_until};

const LOCK_WAIT: Duration = Duration::from_secs(2);
const MARGIN: Duration = Duration::from_secs(1);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cancelled_wait_neither_gains_nor_releases_a_lock() {
    let nodes = ThreeNodes::start(&STABLE_LEADER_FLAGS).await;
    cancel_duplicate_after_grant(&nodes, "timeout", LOCK_WAIT).await;
    cancel_duplicate_after_grant(&nodes, "disconnect", LONG_LOCK_WAIT).await;
    cancel_during_partition(nodes).await;
}

async fn cancel_during_partition(nodes: ThreeNodes) {
    let ThreeNodes { cluster, leader, follower, follower_index } = nodes;
    let first_holder = leader.acquire_lock("job").await;
    let (waiter, wait) = follower.spawn_lock_wait("job", LOCK_WAIT).await;
    cluster.partition(&[follower_index]).unwrap();
    sleep(LOCK_WAIT + MARGIN).await;
    leader.release_lock("job", first_holder).await;
    let holder = leader.lock_holder("job").await;
    cluster.partition(&[]).unwrap();

    let reply = wait.await.unwrap();
    match reply.status {
        200 => assert_eq!(holder, Some(waiter)),
        409 => assert_eq!(holder, None, "{reply}"),
        _ => assert_error(&reply, 503, "wait_interrupted"),
    }
    assert_eq!(leader.lock_holder("job").await, holder);
}

async fn cancel_duplicate_after_grant(nodes: &ThreeNodes, lock: &str, wait: Duration) {
    let ThreeNodes { cluster, leader, follower, follower_index } = nodes;
    let first_holder = leader.acquire_lock(lock).await;
    let (waiter, original) = leader.spawn_lock_wait(lock, LONG_LOCK_WAIT).await;
    let before = leader.revision().await.unwrap();
    let client = follower.clone();
    let line = format!("PUT /v1/locks/{lock}?session={waiter}&wait={}s", wait.as_secs());
    let duplicate =
        tokio::spawn(async move { client.send_and_disconnect(&line, pending()).await.unwrap() });
    wait_until("the duplicate is applied", async || follower.revision().await.unwrap() > before)
        .await;
    cluster.block_replication(&[*follower_index]).unwrap();
    leader.release_lock(lock, first_holder).await;

    let reply = original.await.unwrap();
    // On a slow machine the duplicate can time out before the release, which cancels both requests.
    if reply.status != 200 {
        assert_error(&reply, 412, "lock_lost");
    }
    sleep(LOCK_WAIT).await;
    duplicate.abort();
    sleep(MARGIN).await;
    cluster.block_replication(&[]).unwrap();
    assert_eq!(follower.lock_holder(lock).await, (reply.status == 200).then_some(waiter));
}
