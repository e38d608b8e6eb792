//! A hold of the history, and the compactions that clients request.

use hearthdb_etcd_api::proto::CompactionRequest;
use hearthdb_testkit::http::Client;
use serde_json::json;

use crate::fixture::{hearth, leader_and_followers, start_etcd, start_single_node, wait_until};

const OVERRIDES_METRIC: &str = "hearth_history_held_compactions_total";

async fn put(client: &Client) -> u64 {
    client.send_ok("PUT v1/kv/k", "").await["revision"].as_u64().unwrap()
}

async fn oldest_revision(client: &Client) -> u64 {
    let history = client.patient().get_json("v1/history?prefix=k").await.unwrap();
    history["oldest_revision"].as_u64().unwrap()
}

fn compaction(revision: u64) -> CompactionRequest {
    CompactionRequest { revision: revision.cast_signed(), physical: true }
}

#[tokio::test]
async fn only_an_override_compacts_a_held_history() {
    let (cluster, admin) = start_single_node(&[]).await;
    let first = put(&admin).await;
    hearth(&cluster, &format!("kv compact {first}")).expect_code(0);
    let last = put(&admin).await;
    hearth(&cluster, "kv hold --for 7d").expect_code(0);
    let repeated = hearth(&cluster, "kv hold -o json").expect_json(0);
    assert!(repeated["hold_ms"].as_u64().unwrap() > 6 * 24 * 3_600_000, "{repeated}");

    for flags in ["", " --yes"] {
        hearth(&cluster, &format!("kv compact {last}{flags}"))
            .expect_error(["the history is held", "--override-hold"]);
    }
    // This discards nothing.
    hearth(&cluster, &format!("kv compact {first}")).expect_code(0);
    assert_eq!(oldest_revision(&admin).await, first);
    assert_eq!(admin.metric(OVERRIDES_METRIC).await.unwrap(), 0);

    hearth(&cluster, &format!("kv compact {last} --override-hold")).expect_code(0);
    assert_eq!(oldest_revision(&admin).await, last);
    assert_eq!(admin.metric(OVERRIDES_METRIC).await.unwrap(), 1);
    admin.put_key("k", "").await;
    assert!(admin.compact().await.is_err(), "the override has ended the hold");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn etcd_compaction_is_deferred_until_the_hold_ends_under_any_leader() {
    let (mut cluster, etcd) = start_etcd(3).await;
    let [leader, follower, _] = leader_and_followers(&mut cluster).await;
    let client = cluster.client(follower);
    let mut revisions = Vec::new();
    for _ in 0..4 {
        revisions.push(put(&client).await);
    }
    let held = client.send_ok("PUT v1/compact/hold", "").await["oldest_revision"].take();
    etcd[leader].compact(compaction(revisions[2])).await.unwrap();
    etcd[follower].compact(compaction(revisions[1])).await.unwrap();
    assert_eq!(oldest_revision(&client).await, held);

    cluster.kill_and_restart(leader).await.unwrap();
    assert_eq!(oldest_revision(&client).await, held);
    wait_until("the hold is released", async || {
        client.request_ok("DELETE v1/compact/hold", "").await.is_ok()
    })
    .await;
    wait_until("the history is compacted", async || oldest_revision(&client).await != held).await;
    assert_eq!(oldest_revision(&client).await, revisions[1]);
    assert_eq!(client.metric(OVERRIDES_METRIC).await.unwrap(), 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn compaction_that_races_with_a_hold_precedes_it_or_has_no_effect() {
    let (mut cluster, _) = start_etcd(3).await;
    let [leader, follower, _] = leader_and_followers(&mut cluster).await;
    let holder = cluster.client(leader);
    let compactor = cluster.client(follower);
    for _ in 0..20 {
        let revision = put(&holder).await;
        let (compacted, held) = tokio::join!(
            compactor.request("POST v1/compact", &[], json!({"revision": revision}).to_string()),
            holder.send_ok("PUT v1/compact/hold", ""),
        );
        let oldest = oldest_revision(&holder).await;
        assert_eq!(held["oldest_revision"], oldest);
        assert_eq!(compacted.unwrap().status, if oldest == revision { 200 } else { 409 });
        holder.send_ok("DELETE v1/compact/hold", "").await;
    }
    assert_eq!(holder.metric(OVERRIDES_METRIC).await.unwrap(), 0);
}
