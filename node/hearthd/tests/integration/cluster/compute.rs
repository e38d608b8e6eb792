//! The compute endpoints work without a leader, a quorum or the store.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use hearth_testing::Options;
use hearth_testing::cluster::options::local_program_lock_flag;
use hearth_testing::http::{Outcome, Reply};
use tokio::task::JoinSet;

use crate::fixture::{
    leader_and_followers, start_cluster, wait_for_count, wait_unready, wait_until,
};
use crate::test_node::{TOKENS_FLAG, TestNode, assert_response, bearer, token};

/// Number of times to kill a node while it is spawning programs.
const KILLS: usize = 20;

fn response_source(reply: &Reply) -> &str {
    assert_eq!(reply.status, 200, "{reply}");
    reply.header("hearth-source")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn compute_needs_no_quorum() {
    let lock = tempfile::NamedTempFile::new().unwrap();
    let flags = [&local_program_lock_flag(lock.path()), "--compute-local-program-pool=0"];
    let mut cluster = start_cluster(Options::default().flags(flags)).await;
    let [leader, survivor, other] = leader_and_followers(&mut cluster).await;
    cluster.kill(leader).unwrap();
    cluster.kill(other).unwrap();
    let client = cluster.client(survivor);
    // Quorum is lost, so writes are not acknowledged.
    assert_ne!(client.put_key("k", "v").await, Outcome::Acknowledged);
    wait_unready(&client, "[-]leader failed").await.unwrap();

    for path in ["cpu?count=3", "local_program"] {
        assert_eq!(response_source(&client.get(path).await.unwrap()), "live");
    }
    // Precomputed results are served once they are available.
    wait_until("a response from the pool", async || {
        response_source(&client.get("cpu").await.unwrap()) == "pool"
    })
    .await;
}

/// Between fork and exec, a child holds all of the node's file descriptors, including its listening
/// sockets and its lock. This must not prevent the node from restarting.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restarts_after_kill_while_spawning_programs() {
    let lock = tempfile::NamedTempFile::new().unwrap();
    let flags = [&local_program_lock_flag(lock.path()), "--compute-local-program-pool=0"];
    let mut cluster = start_cluster(Options::new(1).flags(flags)).await;
    for _ in 0..KILLS {
        let responses = Arc::new(AtomicUsize::new(0));
        let mut load = JoinSet::new();
        for _ in 0..16 {
            let (client, responses) = (cluster.client(0), Arc::clone(&responses));
            load.spawn(async move {
                while client.get("local_program").await.is_ok() {
                    responses.fetch_add(1, Ordering::Relaxed);
                }
            });
        }
        wait_for_count("responses", 50, || responses.load(Ordering::Relaxed)).await;
        cluster.kill_and_restart(0).await.unwrap();
        load.shutdown().await;
    }
}

#[test]
fn compute_only_node_has_no_data_and_no_peer_port() {
    let mut node =
        TestNode::new(&["--compute-only", "--compute-local-program-path=/bin/true", TOKENS_FLAG]);
    let _taken = std::net::TcpListener::bind(node.cluster.node(0).peer).unwrap();
    node.spawn();
    node.await_ok("/readyz");
    let (admin, unknown) = (bearer(&token('3')), bearer(&token('9')));
    for (request, credentials, status, text) in [
        ("GET /cpu", &admin, 200, "hearth-source"),
        ("GET /local_program", &admin, 200, "\r\n\r\n0"),
        ("GET /metrics", &admin, 200, "hearth_http_requests_total"),
        ("GET /cpu", &unknown, 401, "unauthenticated"),
        ("GET /v1/kv/k", &admin, 503, "compute.only"),
        ("GET /age/Ada", &admin, 503, "compute.only"),
        ("GET /v1/cluster", &admin, 503, "compute.only"),
    ] {
        assert_response(&node.request(request, &[credentials], ""), status, text);
    }
    assert!(node.terminate().success());
    assert!(node.cluster.node(0).data_dir.read_dir().map_or(true, |mut it| it.next().is_none()));
}
