//! The compute endpoints work without a leader, a quorum or the store.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use hearthdb_testkit::Options;
use hearthdb_testkit::cluster::options::local_program_lock_flag;
use hearthdb_testkit::http::{Outcome, Reply};
use rustix::process::Signal;
use tokio::task::JoinSet;

use crate::fixture::{
    leader_and_followers, start_cluster, wait_for_count, wait_unready, wait_until,
};
use crate::test_node::{TOKENS_FLAG, TestNode, assert_response, assert_status, bearer, token};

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

/// The test kit turns this pool off for the other tests.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn local_program_runs_in_advance_also_after_a_kill() {
    let lock = tempfile::NamedTempFile::new().unwrap();
    let flags = [&local_program_lock_flag(lock.path()), "--compute-local-program-pool=16"];
    let mut cluster = start_cluster(Options::new(1).flags(flags)).await;
    cluster.kill_and_restart(0).await.unwrap();
    let client = cluster.client(0);
    wait_until("a response from the pool", async || {
        response_source(&client.get("local_program").await.unwrap()) == "pool"
    })
    .await;
    assert!(cluster.terminate(0).await.unwrap().success());
}

/// Between fork and exec, a child holds all of the node's file descriptors, including its listening
/// sockets and its lock. This must not prevent the node from restarting.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: kills a node repeatedly"]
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

/// Prepares a compute-only node that is told only about the first node of `members`.
fn compute_only_node(members: &TestNode, flags: &[&str]) -> TestNode {
    let join = format!("--join={}", members.cluster.node(0).peer);
    let own = ["--compute-only", "--compute-local-program-path=/bin/true", TOKENS_FLAG, &join];
    TestNode::new(&[&own, flags].concat())
}

/// Returns the header with a new API token.
fn create_token(member: &TestNode, name: &str) -> String {
    let body = format!(r#"{{"name":"{name}","role":"read"}}"#);
    let headers = [&*bearer(&token('3')), "content-type: application/json"];
    let response = member.request("POST /v1/tokens", &headers, &body);
    let (_, rest) = response.split_once(r#""token":""#).expect(&response);
    bearer(rest.split('"').next().unwrap())
}

fn await_cpu(node: &TestNode, credentials: &str, status: &str) {
    node.wait_until(status, || {
        node.request("GET /cpu", &[credentials], "").starts_with(&format!("HTTP/1.1 {status}"))
    });
}

#[test]
fn compute_only_node_follows_tokens_past_a_frozen_member() {
    let leader = TestNode::start_ready(&[TOKENS_FLAG]);
    let join = format!("--join={}", leader.cluster.node(0).peer);
    let learner = TestNode::start_ready(&[TOKENS_FLAG, "--name=n2", &join]);
    let mut node = compute_only_node(&learner, &["--request-timeout=50s"]);
    node.spawn();
    node.await_ok("/readyz");
    let reader = create_token(&leader, "guest");
    assert_status(&node.request("GET /cpu", &[&reader], ""), 200);
    assert_status(&node.request("GET /local_program", &[&reader], ""), 403);

    learner.signal(Signal::STOP);
    leader.request("DELETE /v1/tokens/guest", &[&bearer(&token('3'))], "");
    await_cpu(&node, &reader, "401");
}

#[test]
fn compute_only_node_waits_for_the_policy_and_keeps_it() {
    let mut member = TestNode::new(&[TOKENS_FLAG]);
    let mut node = compute_only_node(&member, &["--request-timeout=300ms"]);
    node.spawn();
    node.await_ok("/livez");
    assert_response(&node.get("/readyz"), 503, "waiting for the access policy");
    assert_response(&node.request("GET /cpu", &[&bearer(&token('9'))], ""), 503, "compute-only");
    await_cpu(&node, &bearer(&token('3')), "200");

    member.spawn();
    member.await_ok("/readyz");
    let reader = create_token(&member, "guest");
    await_cpu(&node, &reader, "200");
    member.terminate();
    node.await_log("cannot refresh the access policy");
    assert_status(&node.get("/readyz"), 200);

    std::fs::remove_dir_all(member.data_dir()).unwrap();
    member.spawn();
    node.await_log("another cluster responded");
    assert_response(&node.get("/readyz"), 503, "restart this node");
    assert_status(&node.request("GET /cpu", &[&reader], ""), 200);
}

#[test]
fn compute_only_node_has_no_data_and_no_peer_port() {
    let member = TestNode::start_ready(&[TOKENS_FLAG]);
    let mut node = compute_only_node(&member, &[]);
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
