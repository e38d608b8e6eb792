//! Cancelling a lock wait on a node that has not seen the grant.
//!
//! The sleeps give a faulty server time to misbehave. A correct server passes with any timing.

use std::future::pending;
use std::time::Duration;

use hearth_testing::cluster::options::STABLE_LEADER_FLAGS;
use hyper::Method;
use tokio::time::sleep;

use crate::fixture::{LONG_LOCK_WAIT, ThreeNodes, assert_error, wait_until};

const LOCK_WAIT: Duration = Duration::from_secs(2);
const MARGIN: Duration = Duration::from_secs(1);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cancelled_wait_is_never_granted() {
    let ThreeNodes {
        cluster,
        leader,
        follower,
        follower_index,
    } = ThreeNodes::start(&STABLE_LEADER_FLAGS).await;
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

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn duplicate_wait_timeout_does_not_release_lock() {
    cancel_duplicate_after_grant(LOCK_WAIT).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn duplicate_wait_disconnect_does_not_release_lock() {
    cancel_duplicate_after_grant(LONG_LOCK_WAIT).await;
}

async fn cancel_duplicate_after_grant(wait: Duration) {
    let ThreeNodes {
        cluster,
        leader,
        follower,
        follower_index,
    } = ThreeNodes::start(&STABLE_LEADER_FLAGS).await;
    let first_holder = leader.acquire_lock("job").await;
    let (waiter, original) = leader.spawn_lock_wait("job", LONG_LOCK_WAIT).await;
    let before = leader.revision().await;
    let client = follower.client.clone();
    let path = format!("v1/locks/job?session={waiter}&wait={}s", wait.as_secs());
    let duplicate = tokio::spawn(async move {
        client
            .send_and_disconnect(Method::PUT, &path, pending())
            .await
            .unwrap()
    });
    wait_until("the duplicate is applied", async || {
        follower.revision().await > before
    })
    .await;
    cluster.block_replication(&[follower_index]).unwrap();
    leader.release_lock("job", first_holder).await;

    let reply = original.await.unwrap();
    // On a slow machine the duplicate can time out before the release, which cancels both requests.
    if reply.status != 200 {
        assert_error(&reply, 412, "lock_lost");
    }
    sleep(LOCK_WAIT).await;
    duplicate.abort();
    sleep(MARGIN).await;
    cluster.block_replication(&[]).unwrap();
    assert_eq!(
        follower.lock_holder("job").await,
        (reply.status == 200).then_some(waiter)
    );
}
