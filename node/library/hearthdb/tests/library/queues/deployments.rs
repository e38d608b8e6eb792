//! Queues while nodes stop.

use hearth::testing::Cluster;

use super::{JOBS, ROWS, commit, controlled, enqueue, wait_for_rows, worker_node};
use crate::backends::write;
use crate::{api, config, start, wait_until};

#[tokio::test]
async fn a_stopping_node_finishes_its_jobs_while_another_starts_new_ones() {
    let (app, mut attempts) = controlled(JOBS.attempts(1), 2);
    let mut cluster = start(3, app, &["--shutdown-timeout=50s"]).await;
    write(&cluster.store(0), |tx| _ = tx.enqueue(JOBS, &0).key("k")).await.unwrap();
    let long = attempts.expect(0, 1).await;
    let node = worker_node(&cluster).await;
    let store = cluster.store((node + 1) % 3);
    let survivor = api(&cluster, (node + 1) % 3);
    let meanwhile = async {
        let has_moved = async || {
            let status = survivor.get_json("v1/cluster").await.unwrap();
            status["queues"][0]["node"]
                .as_str()
                .is_some_and(|name| name != format!("n{}", node + 1))
        };
        wait_until("the queue has moved", has_moved).await;
        write(&store, |tx| _ = tx.enqueue(JOBS, &9).key("k")).await.unwrap();
        enqueue(&store, 1..3).await;
        // The old job has one of the two slots, and its key.
        let first = attempts.expect(1, 1).await;
        wait_for_rows(&store, "waiting/", 2).await;
        drop(first);
        let _second = attempts.expect(2, 1).await;
        commit(long.job, 0).await.unwrap();
        drop(long.result);
        attempts.expect(9, 1).await;
    };
    tokio::join!(cluster.stop(node), meanwhile).0.unwrap();
    wait_for_rows(&store, "", 0).await;
}

#[tokio::test]
#[ignore = "slow: restarts six nodes"]
async fn a_queue_moves_to_a_node_that_was_restarted() {
    let (app, mut attempts) = controlled(JOBS.attempts(1), 1);
    let mut cluster = start(3, app, &["--shutdown-timeout=8s"]).await;
    enqueue(&cluster.store(0), 0..1).await;
    let mut _running = attempts.expect(0, 1).await;
    for _deployment in 0..2 {
        let mut replaced = Vec::new();
        // Nodes that started later than the holder are equals, of which the first by name is next.
        for node in 0..3 {
            let is_holder = worker_node(&cluster).await == node;
            cluster.restart(node).await.unwrap();
            replaced.push(node);
            if is_holder {
                _running = attempts.expect(0, 1).await;
                let holder = worker_node(&cluster).await;
                assert!(node == 0 || replaced.contains(&holder), "{holder} {replaced:?}");
            }
            // The node competes for the queue just after it is ready.
            cluster.store(node).get(ROWS.key("none")).await.unwrap();
        }
    }
    assert!(attempts.0.is_empty());
}

#[tokio::test]
#[ignore = "slow: waits for a session to expire"]
async fn stopping_the_whole_cluster_uses_no_attempt() {
    let (app, mut attempts) = controlled(JOBS.attempts(1), 1);
    let config = config(["--request-timeout=50s", "--shutdown-timeout=8s"]);
    let mut cluster = Cluster::start_with(3, app, config).await.unwrap();
    enqueue(&cluster.store(0), 0..1).await;
    let _cancelled = attempts.expect(0, 1).await;
    let holder = worker_node(&cluster).await;
    let others = [(holder + 1) % 3, (holder + 2) % 3];
    // The holder is last, so it can record nothing.
    for node in [others[0], others[1], holder] {
        cluster.stop(node).await.unwrap();
    }
    for node in [holder, others[0]] {
        cluster.restart(node).await.unwrap();
    }
    attempts.expect(0, 1).await;
}

/// An operator pauses a queue, deploys, and waits until no job is running.
#[tokio::test]
async fn a_paused_queue_has_no_running_job_after_a_deployment() {
    let (app, mut attempts) = controlled(JOBS, 1);
    let mut cluster = start(1, app, &["--shutdown-timeout=8s"]).await;
    enqueue(&cluster.store(0), 0..1).await;
    let _cancelled = attempts.expect(0, 1).await;
    cluster.store(0).put(ROWS.key("paused"), &()).await.unwrap();
    cluster.restart(0).await.unwrap();
    let store = cluster.store(0);
    wait_for_rows(&store, "waiting/", 1).await;
    assert!(attempts.0.is_empty());
}
