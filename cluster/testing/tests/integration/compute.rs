//! The compute endpoints work without a leader, a quorum or the store.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use hearth_testing::cluster::options::local_program_lock_flag;
use hearth_testing::http::{Outcome, Reply};
use hearth_testing::{Options, wait};
use tokio::task::JoinSet;

use crate::fixture::{assert_error, start_cluster, wait_unready};

const WAIT_TIMEOUT: Duration = Duration::from_secs(20);
/// Number of times to kill a node while it is spawning programs.
const KILLS: usize = 20;

fn response_source(reply: &Reply) -> &str {
    assert_eq!(reply.status, 200, "{reply}");
    reply.header("hearth-source")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn compute_needs_no_quorum() {
    let lock = tempfile::NamedTempFile::new().unwrap();
    let lock = local_program_lock_flag(lock.path());
    let flags = [lock, "--compute-local-program-pool=0".to_owned()];
    let mut cluster = start_cluster(Options::default().flags(flags)).await;
    let leader = cluster.leader().await.unwrap();
    let survivor = (leader + 1) % 3;
    cluster.kill(leader).unwrap();
    cluster.kill((leader + 2) % 3).unwrap();
    let client = cluster.node(survivor).client.clone();
    // Quorum is lost, so writes are not acknowledged.
    assert_ne!(client.put_key("k", "v").await, Outcome::Acknowledged);
    wait_unready(&client, "[-]leader failed").await.unwrap();

    let is_plausible_sum = |sum: u64| sum.abs_diff(5_000_000) < 92_200;
    let single = client.get("cpu").await.unwrap();
    assert!(matches!(response_source(&single), "pool" | "live"));
    assert!(
        is_plausible_sum(single.json().unwrap().as_u64().unwrap()),
        "{}",
        single.text()
    );
    let three = client.get("cpu?count=3").await.unwrap();
    assert_eq!(response_source(&three), "live");
    let sums = three.json().unwrap();
    let sums: Vec<u64> = sums
        .as_array()
        .unwrap()
        .iter()
        .map(|sum| sum.as_u64().unwrap())
        .collect();
    assert!(
        sums.len() == 3 && sums.iter().all(|sum| is_plausible_sum(*sum)),
        "{sums:?}"
    );
    let status = client.get("local_program").await.unwrap();
    assert_eq!(response_source(&status), "live");
    assert!(
        status.json().unwrap().as_u64().unwrap() < 100,
        "{}",
        status.text()
    );

    for invalid_path in [
        "cpu?count=0",
        "cpu?count=1001",
        "cpu?x=1",
        "local_program?count=2",
    ] {
        let reply = client.get(invalid_path).await.unwrap();
        assert_error(&reply, 400, "invalid_parameter");
    }
    // Precomputed results are served once they are available.
    wait::until(
        WAIT_TIMEOUT,
        "a response from the pool",
        async || match client
            .get("cpu")
            .await
            .map(|reply| reply.header("hearth-source").to_owned())
        {
            Ok(source) if source == "pool" => Ok(()),
            other => Err(format!("{other:?}")),
        },
    )
    .await
    .unwrap();
}

/// Between fork and exec, a child holds all of the node's file descriptors, including its listening
/// sockets and its lock. This must not prevent the node from restarting.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restarts_after_kill_while_spawning_programs() {
    let lock = tempfile::NamedTempFile::new().unwrap();
    let lock = local_program_lock_flag(lock.path());
    let flags = [lock, "--compute-local-program-pool=0".to_owned()];
    let mut cluster = start_cluster(Options::new(1).flags(flags)).await;
    for _ in 0..KILLS {
        let responses = Arc::new(AtomicUsize::new(0));
        let mut load = JoinSet::new();
        for _ in 0..16 {
            let (client, responses) = (cluster.node(0).client.clone(), Arc::clone(&responses));
            load.spawn(async move {
                while client.get("local_program").await.is_ok() {
                    responses.fetch_add(1, Ordering::Relaxed);
                }
            });
        }
        wait::until(WAIT_TIMEOUT, "enough responses", async || {
            match responses.load(Ordering::Relaxed) {
                50.. => Ok(()),
                count => Err(format!("{count} of 50")),
            }
        })
        .await
        .unwrap();
        cluster.kill(0).unwrap();
        cluster.restart(0).await.unwrap();
        load.shutdown().await;
    }
}
