//! ETags, page cursors, event IDs and idempotency keys from one node are valid on the others. The
//! transcripts of the node cover each request on its own.

use anyhow::ensure;
use hearthdb_testkit::Options;
use serde_json::json;

use crate::fixture::{assert_error, next_event, start_cluster, wait_for};

#[tokio::test]
async fn nodes_share_etags_pages_and_idempotency_keys() {
    let cluster = start_cluster(Options::stable_leader()).await;
    let nodes = [0, 1, 2].map(|i| cluster.node(i).client.patient());
    let [a, b, c] = &nodes;

    let create_only = [("if-none-match", "*")];
    let created = a.send("PUT /v1/kv/k", &create_only, "one").await;
    assert_eq!(created.status, 201, "{created}");
    let if_match = [("if-match", created.header("etag"))];
    for node in &nodes {
        let rejected = node.send("PUT /v1/kv/k", &create_only, "two").await;
        assert_error(&rejected, 412, "precondition_failed");
        assert_eq!(rejected.header("etag"), created.header("etag"));
    }
    assert_eq!(c.send("PUT /v1/kv/k", &if_match, "two").await.status, 200);
    assert_eq!(b.send("DELETE /v1/kv/k", &if_match, "").await.status, 412);

    let mut expected: Vec<_> = (0..7).map(|n| json!(format!("list/{n}"))).collect();
    for n in 0..7 {
        a.send_ok(&format!("PUT /v1/kv/list/{n}"), n).await;
    }
    let revision = a.revision().await.unwrap();
    // This key is newer than the revision of the pages.
    a.send_ok("PUT /v1/kv/list/7", 7).await;
    for reverse in [false, true] {
        let (mut keys, mut after) = (Vec::new(), String::new());
        // The node that serves a page may be lagging.
        for node in nodes.iter().cycle() {
            let line = format!(
                "GET /v1/kv?prefix=list/&limit=3&count=true&reverse={reverse}\
                 &revision={revision}&consistency=local{after}"
            );
            let page = node.send_ok(&line, "").await;
            assert!(page["revision"] == revision && page["count"] == 7, "{page}");
            let items = page["items"].as_array().unwrap();
            keys.extend(items.iter().map(|item| item["key"].clone()));
            match page["next"].as_str() {
                Some(next) => after = format!("&after={next}"),
                None => break,
            }
        }
        assert_eq!(keys, expected);
        expected.reverse();
    }

    let once = [("idempotency-key", "order-1")];
    let add = json!({"then": [{"op": "add", "key": "counter"}]});
    let first = a.send("POST /v1/txn", &once, &add).await;
    assert_eq!(first.header("hearth-idempotent-replay"), "");
    for node in &nodes {
        let retry = node.send("POST /v1/txn", &once, &add).await;
        assert_eq!(retry.header("hearth-idempotent-replay"), "true");
        assert_eq!((retry.status, retry.text()), (200, first.text()));
        node.assert_value("counter", "1").await;
    }
    let reused = b.send("PUT /v1/kv/x", &once, "x").await;
    assert_error(&reused, 422, "idempotency_key_reused");
}

/// Each event is read from the next node, so the watch also resumes within a transaction and within a
/// prefix delete. One node has restarted, and has rebuilt its events.
#[tokio::test]
async fn watch_resumes_on_any_node_after_any_event() {
    let mut cluster = start_cluster(Options::stable_leader()).await;
    let writer = cluster.client(0).patient();
    let put = |key: &str| json!({"op": "put", "key": key, "text": "v"});
    let delete = json!({"op": "delete", "key": "w/b"});
    let txn =
        json!({"then": [put("w/a"), put("unwatched"), put("w/b"), delete, put("w/b"), put("w/a")]});
    let first = writer.send_ok("POST /v1/txn", txn).await["revision"].clone();
    let second = writer.send_ok("DELETE /v1/kv?prefix=w/", "").await["revision"].clone();
    let follower = (cluster.leader().await.unwrap() + 1) % 3;
    cluster.kill_and_restart(follower).await.unwrap();

    let expected = [
        json!([first, "put", "w/a", true]),
        json!([first, "put", "w/b", true]),
        json!([first, "delete", "w/b", false]),
        json!([first, "put", "w/b", true]),
        json!([first, "put", "w/a", false]),
        json!([second, "delete", "w/a", false]),
        json!([second, "delete", "w/b", false]),
    ];
    let mut last_id = "0".to_owned();
    for (expected, node) in expected.iter().zip(cluster.clients().iter().cycle()) {
        let mut events = node.watch("w/", &last_id).await.unwrap();
        let event = next_event(&mut events).await;
        let data = &event.data;
        let is_created = data["created"] == true;
        assert_eq!(&json!([data["revision"], event.kind, data["key"], is_created]), expected);
        last_id = event.id;
    }
}

#[tokio::test]
async fn only_a_background_list_leaves_the_cluster_idle() {
    let cluster = start_cluster(Options::stable_leader()).await;
    let client = cluster.node(0).client.patient();
    let puts = (0..200).map(|i| json!({"op": "put", "key": format!("k{i}"), "text": ""}));
    let bulk_write = json!({"then": Vec::from_iter(puts)});

    for (headers, busy) in [(&[("hearth-background", "true")][..], ""), (&[], "true")] {
        wait_for("the bulk write reports the load", async || {
            assert_eq!(client.send("GET /v1/kv?offset=1&limit=1", headers, "").await.status, 200);
            let reply = client.send("POST /v1/txn", &[], &bulk_write).await;
            ensure!(reply.status == 200 && reply.header("hearth-busy") == busy, "{reply}");
            Ok(())
        })
        .await;
    }
}
