//! Exactly-once routes.

use std::assert_matches;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::{DefaultBodyLimit, Path, Request};
use axum::routing::{any, post};
use axum::{Extension, Json, Router};
use futures_util::StreamExt;
use futures_util::future::join_all;
use hearth::testing::Cluster;
use hearth::{Code, Error, Event, Key, Once, Result, Role, Store, Table};
use hearthdb_testkit::http::{Client, Reply};
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::sync::Barrier;
use tower::ServiceExt;

use crate::backends::remote;
use crate::roles::{TOKENS, token};
use crate::{api, client, config, serving, start, within_timeout};

const SUM: Key<i64> = Key::new("app/sum");
const USAGE: &str = "hearth_store_idempotency_bytes";

/// Refuses a negative sum.
async fn add(Path(user): Path<String>, Once(once, Json(by)): Once<Json<i64>>) -> Result<Json<i64>> {
    let sum = once.transact(&user, async |tx| {
        let sum = tx.get(SUM).await?.unwrap_or(0) + by;
        tx.put(SUM, &sum);
        if sum < 0 { Err(Error::new(Code::OutOfBounds, "negative")) } else { Ok(sum) }
    });
    sum.await.map(Json)
}

/// Writes nothing but its result.
async fn text(Path((user, bytes)): Path<(String, usize)>, Once(once, ()): Once) -> Result<String> {
    once.transact(user, async |_| Ok("x".repeat(bytes))).await
}

async fn lossy(Once(once, ()): Once) -> Result<String> {
    #[derive(Serialize, Deserialize)]
    struct Lossy {
        #[serde(skip)]
        number: u8,
    }
    once.transact("", async |_| Ok(Lossy { number: 1 })).await.map(|it| it.number.to_string())
}

/// Changes the type of its result with the sum, as another version of the application might.
async fn versioned(store: Store, Once(once, ()): Once) -> Result<String> {
    if store.get(SUM).await?.is_some() {
        return once.transact("", async |_| Ok(String::new())).await;
    }
    once.transact("", async |_| Ok(1)).await.map(|it: u8| it.to_string())
}

async fn invalid_write(Once(once, ()): Once) -> Result<()> {
    once.transact("", async |tx| {
        tx.delete(Table::<u8>::new("").key("\0hearth/~"));
        Ok(())
    })
    .await
}

fn router() -> Router {
    let adding = Router::new().route("/add/{user}", any(add));
    (adding.clone().nest("/nested", adding.clone()))
        .nest("/role", adding.route_layer(Role::Write))
        .route("/text/{user}/{bytes}", post(text))
        .route("/lossy", post(lossy))
        .route("/versioned", post(versioned))
        .route("/invalid", post(invalid_write))
        .layer(DefaultBodyLimit::max(4))
}

async fn send(client: &Client, line: &str, keys: &[&str], body: &str) -> Reply {
    let keys = keys.iter().map(|key| ("idempotency-key", *key));
    let headers = Vec::from_iter(keys.chain([("content-type", "application/json")]));
    client.request(line, &headers, body.to_owned()).await.unwrap()
}

/// Returns the body of a success, or else the error code or status.
fn summary(reply: Reply) -> String {
    let code = reply.json().ok().and_then(|it| Some(it["code"].as_str()?.to_owned()));
    match reply.headers.contains_key("hearth-idempotent-replay") {
        _ if reply.status != 200 => code.unwrap_or(reply.status.to_string()[..3].to_owned()),
        true => reply.text() + " again",
        false => reply.text(),
    }
}

async fn send_add(client: Client, key: &str, by: i64) -> String {
    summary(send(&client, "POST /add/ann", &[key], &by.to_string()).await)
}

#[tokio::test]
async fn replays_only_the_same_request_of_the_same_user() {
    let cluster = start(1, serving(router()), &[TOKENS]).await;
    let (client, long_key) = (&client(&cluster, 0), &"k".repeat(129));
    for (line, keys, body, expected) in [
        ("POST /versioned", &["v"][..], "", "1"),
        ("POST /add/ann", &["a"], "1", "1"),
        ("POST /add/ann", &["a"], "1", "1 again"),
        ("POST /add/ann", &[r#""a""#], "1", "1 again"),
        ("POST /versioned", &["v"], "", "unexpected_value"),
        ("POST /add/ann", &["a"], "2", "idempotency_key_reused"),
        ("PUT /add/ann", &["a"], "1", "idempotency_key_reused"),
        ("POST /add/ann?b", &["a"], "1", "idempotency_key_reused"),
        ("POST /nested/add/ann", &["a"], "1", "idempotency_key_reused"),
        ("POST /add/bob", &["a"], "1", "2"),
        ("POST /add/an", &["na"], "1", "3"),
        // An error is not stored.
        ("POST /add/ann", &[r#""\" \\""#], "-5", "out_of_bounds"),
        ("POST /add/ann", &[], "1", "4"),
        ("POST /add/ann", &[], "1", "5"),
        ("POST /add/ann", &[r#""\" \\""#], "-5", "0"),
        ("POST /invalid", &["b"], "", "invalid_key"),
        ("POST /lossy", &["b"], "", "0"),
        ("POST /lossy", &["b"], "", "0 again"),
        ("POST /lossy", &[], "", "0"),
        ("POST /text/ann/16383", &["c"], "", "internal"),
        ("POST /text/ann/16383", &[], "", "internal"),
        ("POST /text/ann/1", &[], "12345", "413"),
        ("POST /add/ann", &["c"], "true", "422"),
        ("POST /text/ann/1", &["c"], "12345", "413"),
        ("POST /add/ann", &["c", "c"], "1", "invalid_header"),
    ] {
        assert_eq!(summary(send(client, line, keys, body).await), expected, "{line} {keys:?}");
    }
    for key in ["", "\"\"", "a b", "\"a", r#""a", "b""#, r#""\a""#, "é", long_key] {
        assert_eq!(send_add(client.clone(), key, 1).await, "invalid_header", "{key}");
    }

    let admin = api(&cluster, 0).with_token(Some(&token("3")));
    let grant = json!({"name": "writer", "role": "write", "prefixes": ["app/"]});
    let writer = admin.create_token(grant).await;
    for (principal, expected) in [(&writer, "1"), (&admin, "2"), (&writer, "1 again")] {
        let reply =
            send(&client.with_token(principal.token()), "POST /role/add/ann", &["a"], "1").await;
        assert_eq!(summary(reply), expected);
    }
}

#[tokio::test]
async fn duplicates_have_one_effect_across_nodes_and_crashes() {
    let config = config(["--request-timeout=50s"]);
    let mut cluster = Cluster::start_with(3, serving(router()), config).await.unwrap();
    // A duplicate of the last request must not be refused because of the first copy's write.
    cluster.store(0).put(SUM, &8).await.unwrap();
    let send_all = async |cluster: &Cluster, nodes: &[usize], keys: &[&str]| {
        let copies =
            |key| join_all(nodes.iter().map(move |it| send_add(client(cluster, *it), key, -1)));
        let sums = join_all(keys.iter().copied().map(copies)).await.into_iter().map(|replies| {
            let sum = replies[0].trim_end_matches(" again");
            assert!(replies.iter().all(|it| it.trim_end_matches(" again") == sum), "{replies:?}");
            sum.parse::<i64>().unwrap()
        });
        Vec::from_iter(sums)
    };
    let keys = ["a", "b", "c", "d", "e", "f", "g", "h"];
    let first = send_all(&cluster, &[0, 1, 2].repeat(3), &keys[..4]).await;

    let leader = cluster.leader().await.unwrap();
    let others = [(leader + 1) % 3, (leader + 2) % 3];
    cluster.kill(leader);
    let mut sums = send_all(&cluster, &others.repeat(3), &keys).await;
    assert_eq!(sums[..4], first);

    // One node restarts from a checkpoint, and the others from their logs.
    cluster.stop(others[0]).await.unwrap();
    cluster.kill(others[1]);
    for node in 0..3 {
        cluster.restart(node).await.unwrap();
    }
    assert_eq!(send_all(&cluster, &[0, 1, 2], &keys).await, sums);
    sums.sort_unstable();
    assert_eq!(sums, Vec::from_iter(0..8));
    assert_eq!(cluster.store(0).get(SUM).await.unwrap().unwrap().value, 0);
}

#[tokio::test]
#[ignore = "slow: waits for requests to time out"]
async fn unknown_outcome_is_retryable_only_if_every_write_is_deduplicated() {
    let cases = [("POST /", &["a"][..], true), ("POST /", &[], false), ("PUT /", &["b"], false)];
    async fn slow(barrier: Extension<Arc<Barrier>>, Once(once, ()): Once) -> Result<()> {
        once.transact("", async |tx| {
            barrier.wait().await;
            barrier.wait().await;
            tx.add(SUM, 1);
            Ok(())
        })
        .await
    }
    async fn mixed(store: Store, barrier: Extension<Arc<Barrier>>, once: Once) -> Result<()> {
        store.add(SUM, 1).await?;
        slow(barrier, once).await
    }
    // Each has its own cluster. Behind another's batch, a write might never be proposed.
    for case @ (line, keys, is_retryable) in cases {
        let barrier = Arc::new(Barrier::new(2));
        let router =
            Router::new().route("/", post(slow).put(mixed)).layer(Extension(barrier.clone()));
        let cluster = start(2, serving(router), &["--request-timeout=5s"]).await;
        let leader = cluster.leader().await.unwrap();
        let client = client(&cluster, leader);
        let outage = within_timeout(async {
            barrier.wait().await;
            cluster.partition(&[leader]);
            barrier.wait().await;
        });
        let (reply, ()) = tokio::join!(send(&client, line, keys, ""), outage);
        assert!(reply.has_code("outcome_unknown"), "{case:?}: {}", reply.text());
        assert_eq!(reply.json().unwrap()["retryable"], is_retryable, "{case:?}");
    }
}

#[tokio::test]
async fn heaviest_users_are_refused_first_and_replays_still_work() {
    let mut cluster = start(1, serving(router()), &["--idempotency-bytes-max=160KiB"]).await;
    // Each record takes a little over 10 of the 120 KiB, and the reserve has another 20.
    for (user, accepted) in [("a", 11), ("b", 1), ("c", 1), ("d", 1), ("e", 0)] {
        let (client, line) = (&client(&cluster, 0), &format!("POST /text/{user}/10000"));
        for key in 0..accepted {
            assert_eq!(send(client, line, &[&key.to_string()], "").await.status, 200, "{user}");
        }
        let refusal = send(client, line, &["more"], "").await;
        assert!(refusal.has_code("idempotency_full"), "{user}");
        assert!(refusal.text().contains("idempotency.bytes_max"));
        assert_eq!(refusal.json().unwrap()["retryable"], true);
        if user == "a" {
            cluster.stop(0).await.unwrap();
            cluster.restart(0).await.unwrap();
        }
    }
    let replay = send(&client(&cluster, 0), "POST /text/a/10000", &["0"], "").await;
    assert!(summary(replay).ends_with("x again"));
    let api = api(&cluster, 0);
    assert_eq!(send(&api, "PUT /v1/kv/a", &["a"], "").await.status, 201);
    assert!(api.metric(USAGE).await.unwrap() > 120 << 10);
}

#[tokio::test]
async fn key_is_new_after_the_window() {
    let cluster = start(1, serving(router()), &["--idempotency-once-window=1h"]).await;
    for (minutes, expected) in [(0, "1"), (30, "1 again"), (30, "2")] {
        cluster.advance_clock(Duration::from_secs(60 * minutes)).await.unwrap();
        assert_eq!(send_add(client(&cluster, 0), "a", 1).await, expected);
    }
}

#[tokio::test]
async fn records_are_out_of_reach_of_clients() {
    let cluster = start(1, serving(router()), &[]).await;
    let (api, all) = (api(&cluster, 0), &Table::<i64>::new(""));
    for (key, store) in [("a", cluster.store(0)), ("b", remote(&cluster, 0))] {
        let mut events = store.watch(all).await.unwrap();
        assert_eq!(send_add(client(&cluster, 0), key, 1).await, "1");
        assert_eq!(store.list(all).names().await.unwrap(), ["app/sum"]);
        assert_eq!(store.transact(async |tx| tx.delete_range(all, ..).await).await.unwrap(), 1);
        assert_matches!(events.next().await, Some(Ok(Event::Put(it))) if it.name == "app/sum");
        assert_matches!(events.next().await, Some(Ok(Event::Delete { .. })));
    }
    let key = "\0hearth/~0123456789abc";
    let put = json!([{"op": "put", "key": key, "value": ""}]);
    for (line, body) in [
        ("GET /v1/kv/%00hearth/~0123456789abc", String::new()),
        ("PUT /v1/kv/%00hearth/~0123456789abc", String::new()),
        ("GET /v1/kv?prefix=%00hearth/~", String::new()),
        ("DELETE /v1/kv?prefix=%00", String::new()),
        ("GET /v1/watch?prefix=%00hearth/~", String::new()),
        ("POST /v1/txn", json!({"then": put}).to_string()),
        ("POST /v1/txn", json!({"if": [{"key": key, "exists": false}]}).to_string()),
        ("POST /v1/batch", json!({"operations": put}).to_string()),
    ] {
        let reply = send(&api, line, &[], &body).await.text();
        assert!(reply.contains("reserved for internal use"), "{line}: {reply}");
    }
    assert_eq!(send_add(client(&cluster, 0), "a", 1).await, "1 again");

    let outside = router().layer(Extension(remote(&cluster, 0)));
    let response =
        outside.oneshot(Request::post("/lossy").body(String::new()).unwrap()).await.unwrap();
    assert!(response.extensions().get::<Error>().unwrap().detail().contains("only within a node"));
}

#[tokio::test]
async fn ten_greedy_users_do_not_lock_out_an_eleventh() {
    let cluster = start(1, serving(router()), &["--idempotency-bytes-max=4MiB"]).await;
    let client = client(&cluster, 0);
    let status = async |user: usize, bytes: usize, key: usize| {
        send(&client, &format!("POST /text/{user}/{bytes}"), &[&key.to_string()], "").await.status
    };
    assert_eq!(status(10, 5000, 0).await, 200);
    // Each burst could take the reserve before any of its records is stored.
    for burst in 0..4 {
        join_all((0..100).map(|request| status(request % 10, 16_000, 100 * burst + request))).await;
    }
    let mut key = 1000;
    while status(0, 16_000, key).await == 200 {
        key += 1;
    }
    assert_eq!(status(10, 10, 1).await, 200);
    let quota = api(&cluster, 0).get_json("v1/cluster").await.unwrap()["quota"].take();
    assert!(quota["idempotency_bytes"].as_u64() > Some(2 << 20), "{quota}");
}
