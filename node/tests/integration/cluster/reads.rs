//! Read consistency levels: linearizable, bounded staleness and local.

use anyhow::Context;
use hearthdb_testkit::Options;
use hearthdb_testkit::http::{Client, raw};

use crate::fixture::{
    assert_error, leader_and_followers, put_eventually, start_cluster, wait_until,
};

/// Returns the staleness bound that the node reports for a local read, in milliseconds.
async fn staleness_ms(client: &Client) -> anyhow::Result<u64> {
    let reply = client.get("v1/kv/k?consistency=local").await?;
    let header = reply.header("hearth-staleness-ms").to_owned();
    header.parse().with_context(|| format!("{} with {header:?}", reply.status))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn isolated_node_serves_only_stale_reads_and_reports_staleness() {
    let mut cluster = start_cluster(Options::default().flags(["--request-timeout=700ms"])).await;
    let [leader, isolated, other] = leader_and_followers(&mut cluster).await;
    let client = cluster.client(isolated);
    put_eventually(&client, "k", "v").await;
    // A follower may acknowledge a forwarded write before it has applied it.
    wait_until("the follower has the key", async || {
        client.get("v1/kv/k").await.is_ok_and(|reply| reply.status == 200)
    })
    .await;

    wait_until("a local read with low staleness", async || {
        staleness_ms(&client).await.is_ok_and(|ms| ms < 500)
    })
    .await;
    assert_eq!(client.get("v1/kv/k?max_staleness=5s").await.unwrap().text(), "v");

    cluster.pause(leader).unwrap();
    cluster.pause(other).unwrap();
    let rejected = client.get("v1/kv/k").await.unwrap();
    assert_error(&rejected, 503, "no_leader");
    // By now the last confirmation from the leader is more than 500 ms old.
    assert_eq!(client.get("v1/kv/k?max_staleness=500ms").await.unwrap().status, 503);
    assert_eq!(client.get("v1/kv/k?max_staleness=1h").await.unwrap().text(), "v");
    let initial_staleness_ms = staleness_ms(&client).await.unwrap();
    assert!(
        initial_staleness_ms >= 700,
        "{initial_staleness_ms} ms, after a read that waited 700 ms for a leader"
    );
    wait_until("the staleness grows", async || {
        staleness_ms(&client).await.is_ok_and(|ms| ms >= initial_staleness_ms + 300)
    })
    .await;

    cluster.resume(leader).unwrap();
    cluster.resume(other).unwrap();
    wait_until("the staleness is low again", async || {
        staleness_ms(&client).await.is_ok_and(|ms| ms < 500)
    })
    .await;
}

/// The reads wait in the sockets of the paused leader, so it finds them as soon as it resumes, when it
/// may not yet know that it has been replaced.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replaced_leader_serves_no_stale_read_when_it_resumes() {
    let mut cluster = start_cluster(Options::default()).await;
    let [leader, follower, other] = leader_and_followers(&mut cluster).await;
    put_eventually(&cluster.client(leader), "k", "old").await;

    cluster.pause(leader).unwrap();
    cluster.leader_among(&[follower, other]).await.unwrap();
    put_eventually(&cluster.client(follower), "k", "new").await;
    let address = cluster.node(leader).http;
    let request = raw::format_request("GET /v1/kv/k", &[], "");
    let reads = Vec::from_iter((0..30).map(|_| raw::send(address, &request).unwrap()));
    cluster.resume(leader).unwrap();

    for mut read in reads {
        let response = raw::read_to_end(&mut read).unwrap();
        let is_current = response.ends_with("\r\n\r\nnew");
        assert!(is_current || raw::parse_status(&response).unwrap() >= 500, "{response}");
    }
}
