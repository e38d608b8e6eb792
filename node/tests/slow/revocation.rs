//! Token validity and session ownership are decided by the replicated state when a request takes
//! effect.

use std::time::Duration;

use hearthdb_testkit::cluster::options::STABLE_LEADER_FLAGS;
use hearthdb_testkit::http::raw;
use serde_json::json;

use crate::fixture::{
    LONG_LOCK_WAIT, ThreeNodes, assert_error, next_event, read_status, start_single_node,
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reports_expired_token_as_expired() {
    let (_cluster, admin) = start_single_node(&[]).await;
    let app = admin.create_token(json!({ "name": "app", "role": "read", "ttl": "1s" })).await;
    // Once a key created after the token has expired, the node has also processed the token's
    // expiry.
    let mut events = admin.watch("clock", "").await.unwrap();
    admin.send_ok("PUT /v1/kv/clock?ttl=1s", "").await;
    while next_event(&mut events).await.kind != "expire" {}

    let reply = app.send("GET /v1/kv", &[], "").await;
    assert_error(&reply, 401, "unauthenticated");
    assert!(reply.text().contains("has expired"), "{reply}");
    let tokens = admin.send_ok("GET /v1/tokens", "").await;
    let token =
        tokens["items"].as_array().unwrap().iter().find(|token| token["name"] == "app").unwrap();
    assert!(token["expired"] == true && token["expires_in_ms"] == 0, "{token}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn predicted_session_id_does_not_bypass_ownership() {
    let (_cluster, admin) = start_single_node(&[]).await;
    let (intruder, owner) =
        (admin.create_tenant("intruder").await, admin.create_tenant("owner").await);
    // A session's ID is its revision. Several guesses allow for background writes.
    let next_revision = admin.revision().await.unwrap() + 1;
    let put =
        |id| intruder.withhold_body(&format!("PUT /v1/kv/intruder/k?session={id}"), "x".to_owned());
    let puts: Vec<_> = (next_revision..next_revision + 10).map(|id| (id, put(id))).collect();
    let session = owner.open_session().await;

    let (_, send_body) = puts.into_iter().find(|(id, _)| *id == session).unwrap();
    assert_eq!(read_status(send_body()), 403);
    assert_eq!(owner.send_ok(&format!("GET /v1/sessions/{session}"), "").await["keys"], 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lagging_node_rejects_revoked_token() {
    let ThreeNodes { cluster, leader, follower, follower_index } =
        ThreeNodes::start(&STABLE_LEADER_FLAGS).await;
    let app = follower.create_token(json!({ "name": "app", "role": "admin" })).await;
    let keepalive = format!("POST /v1/sessions/{}/keepalive", app.open_session().await);
    app.revision().await.unwrap();
    cluster.block_replication(&[follower_index]).unwrap();
    leader.send_ok("DELETE /v1/tokens/app", "").await;
    leader.send_ok("PUT /v1/kv/secret", "x").await;

    let requests = [
        ("PUT /v1/kv/forbidden", "x"),
        ("POST /v1/txn", r#"{"then":[{"op":"get","key":"secret"}]}"#),
        ("GET /v1/kv/secret", ""),
        ("GET /v1/kv", ""),
        (&keepalive, ""),
        ("POST /v1/tokens", r#"{"name":"successor","role":"admin"}"#),
        ("POST /v1/cluster/members", r#"{"name":"n4","peer":"127.0.0.1:1","role":"learner"}"#),
    ];
    let requests = requests.map(|(line, body)| (line, app.spawn(line, body)));
    // Lets the requests authenticate against the stale state. A late request is rejected anyway.
    tokio::time::sleep(Duration::from_secs(1)).await;
    cluster.block_replication(&[]).unwrap();
    let mut statuses = Vec::new();
    for (line, request) in requests {
        statuses.push((line, request.await.unwrap().status));
    }
    assert!(statuses.iter().all(|(_, status)| *status == 401), "{statuses:?}");
    assert_eq!(leader.get_key("forbidden").await.unwrap(), None);
    assert_eq!(leader.send_ok("GET /v1/cluster", "").await["members"].as_array().unwrap().len(), 3);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lagging_reader_gets_no_event_written_after_revocation() {
    let (_cluster, admin) = start_single_node(&[]).await;
    let (app, start) = (admin.create_tenant("app").await, admin.revision().await.unwrap());
    // The backlog exceeds the socket buffers, so the stream never has to wait for an event.
    admin.put_megabytes("app/", 8).await;
    let mut stream = app.send_unread(&format!("GET /v1/watch?prefix=app/&after={start}"));
    raw::read_until(&mut stream, ": watching").unwrap();
    admin.send_ok("DELETE /v1/tokens/app", "").await;
    admin.send_ok("PUT /v1/kv/app/secret", "x").await;
    assert!(!raw::read_to_end(&mut stream).unwrap().contains("app/secret"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn revocation_ends_idle_waits_and_streams() {
    let (_cluster, admin) = start_single_node(&["--watch-heartbeat-interval=10m"]).await;
    let app = admin.create_tenant("app").await;
    let holder = admin.acquire_lock("app/job").await;
    let (_, wait) = app.spawn_lock_wait("app/job", LONG_LOCK_WAIT).await;
    let mut streams = ["GET /v1/watch?prefix=app/", "GET /v1/elections/app/job?watch=true"]
        .map(|line| app.send_unread(line));
    for stream in &mut streams {
        raw::read_until(stream, ": watching").unwrap();
    }
    admin.send_ok("DELETE /v1/tokens/app", "").await;

    assert_error(&wait.await.unwrap(), 401, "unauthenticated");
    for stream in &mut streams {
        raw::read_to_end(stream).unwrap();
    }
    admin.release_lock("app/job", holder).await;
    assert_eq!(admin.lock_holder("app/job").await, None);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lock_skips_queued_session_with_revoked_token() {
    let (_cluster, admin) = start_single_node(&[]).await;
    let app = admin.create_tenant("app").await;
    let holder = admin.acquire_lock("app/job").await;
    // No request stays open, so only the state machine can remove this queue entry.
    let line =
        format!("PUT /v1/locks/app/job?session={}&wait=1ms&keep=true", app.open_session().await);
    assert_error(&app.send(&line, &[], "").await, 409, "lock_taken");
    let (next_waiter, wait) = admin.spawn_lock_wait("app/job", LONG_LOCK_WAIT).await;
    admin.send_ok("DELETE /v1/tokens/app", "").await;
    admin.release_lock("app/job", holder).await;
    assert_eq!(admin.lock_holder("app/job").await, Some(next_waiter));
    assert_eq!(wait.await.unwrap().status, 200);
}
