//! The changes that yield a result, and those that do not.

use std::cell::Cell;
use std::time::Duration;

use axum::Router;
use axum::routing::get;
use futures_util::{FutureExt, StreamExt};
use hearth::{Error, Key, LocalReads, Result, Store, Transaction};
use serde_json::value::RawValue;
use serde_json::{Value, json};

use super::Query::{Count, Join, Key as Get, Newest, Page, TopicCount};
use super::{AUTHORS, EventStream, POSTS, app, next, post};
use crate::backends::write;
use crate::http::{Connection, VERSIONS, request};
use crate::{address, api, on_stale_follower, serving, start, wait_until};

const MARKER: Key<i64> = Key::new("marker");

#[tokio::test]
async fn a_result_follows_exactly_the_changes_of_what_was_read() -> Result<()> {
    type Change = fn(&Transaction);
    let insert: Change = |tx| _ = tx.put(POSTS.key(25), &post(1, 1));
    let append: Change = |tx| _ = tx.put(POSTS.key(90), &post(1, 1));
    let other_topic: Change = |tx| _ = tx.put(POSTS.key(25), &post(2, 1));
    let move_out: Change = |tx| _ = tx.put(POSTS.key(20), &post(2, 1));
    let move_in: Change = |tx| _ = tx.put(POSTS.key(50), &post(1, 1));
    let delete: Change = |tx| tx.delete(POSTS.key(20));
    let author: Change = |tx| _ = tx.put(AUTHORS.key(1), &7);
    let other_author: Change = |tx| _ = tx.put(AUTHORS.key(2), &7);
    let cases = [
        (Get(20), vec![move_out, delete], vec![insert, author]),
        (Get(25), vec![insert], vec![delete]),
        (Page(20), vec![insert, move_out, delete], vec![append, move_in]),
        (Page(40), vec![append, move_in], vec![insert, delete]),
        (Newest, vec![append], vec![insert, delete]),
        (Count, vec![insert, append, delete], vec![author]),
        (TopicCount(1), vec![insert, move_in, move_out, delete], vec![other_topic]),
        (TopicCount(3), vec![|tx| _ = tx.put(POSTS.key(20), &post(3, 1))], vec![insert]),
        (Join(1), vec![insert, move_out, delete, author], vec![append, other_topic, other_author]),
    ];

    let cluster = start(1, app, &[]).await;
    let store = cluster.store(0);
    for (query, relevant, irrelevant) in cases {
        let changes = relevant.iter().map(|it| (it, true));
        for (change, is_relevant) in changes.chain(irrelevant.iter().map(|it| (it, false))) {
            let reset = store.transact(async |tx| -> Result<()> {
                tx.delete_range(POSTS, ..).await?;
                tx.delete_range(AUTHORS, ..).await?;
                for (name, topic) in [(10, 1), (20, 1), (30, 1), (40, 1), (50, 2)] {
                    tx.put(POSTS.key(name), &post(topic, 1));
                }
                Ok(())
            });
            reset.await?;
            let mut results = store.live(async |tx| query.run(tx).await).await?;
            let first = next(&mut results).await?;
            // The query must be waiting, or its validation alone would find the change.
            assert!(results.next().now_or_never().is_none());
            write(&store, change).await?;
            let current = store.transact(async |tx| query.run(tx).await).await?;
            if is_relevant {
                assert_ne!(first.value, current, "{query:?}");
                assert_eq!(next(&mut results).await?.value, current, "{query:?}");
            } else {
                assert_eq!(first.value, current, "{query:?}");
                assert!(results.next().now_or_never().is_none(), "{query:?}");
            }
        }
    }
    Ok(())
}

#[tokio::test]
async fn expiry_and_bulk_deletes_reach_an_index_query() -> Result<()> {
    let cluster = start(1, app, &[]).await;
    let store = cluster.store(0);
    // The deletion has more events than a node keeps, and those of topic 1 are the first.
    for batch in 0..17 {
        let names = 1000 * batch..1000 * (batch + 1);
        let put = |tx: &Transaction, name: u64| _ = tx.put(POSTS.key(name), &post(name.max(1), 0));
        write(&store, |tx| names.clone().for_each(|name| put(tx, name))).await?;
    }
    let mut counts = store.live(async |tx| TopicCount(1).run(tx).await).await?;
    assert_eq!(next(&mut counts).await?.value, 2);
    assert!(counts.next().now_or_never().is_none());
    store.transact(async |tx| tx.delete_range(POSTS, ..).await).await?;
    assert_eq!(next(&mut counts).await?.value, 0);

    store.put(POSTS.key(1), &post(1, 0)).await?;
    assert_eq!(next(&mut counts).await?.value, 1);
    store.put(POSTS.key(1), &post(1, 0)).ttl(Duration::from_millis(100)).await?;
    while next(&mut counts).await?.value != 0 {}
    Ok(())
}

#[tokio::test]
async fn a_slow_consumer_gets_the_latest_result_from_one_run() -> Result<()> {
    let cluster = start(1, app, &[]).await;
    let store = cluster.store(0);
    let runs = Cell::new(0);
    let query = async |tx: &Transaction| {
        runs.set(runs.get() + 1);
        tx.get(MARKER).await
    };
    let mut markers = store.live(query).await?;
    next(&mut markers).await?;
    let mut revision = 0;
    for value in 1..=20 {
        revision = store.put(MARKER, &value).await?;
    }
    let latest = next(&mut markers).await?;
    assert_eq!((latest.value, latest.revision, runs.get()), (Some(20), revision, 2));
    assert!(markers.next().now_or_never().is_none());
    Ok(())
}

#[tokio::test]
async fn results_and_the_last_error_are_server_sent_events() -> Result<()> {
    async fn marker(store: Store) -> Result<axum::response::Response> {
        let query = store.live(async |tx| {
            let marker = tx.get(MARKER).await?.ok_or_else(Error::not_found)?;
            assert!(marker > 0, "a secret");
            Ok(marker)
        });
        Ok(hearth::sse(query.await?))
    }
    let cluster = start(1, serving(Router::new().route("/", get(marker))), &[]).await;
    let store = cluster.store(0);
    // The closure fails to decode the first, and panics at the second.
    for (version, poison) in VERSIONS.into_iter().zip([json!("a secret"), json!(0)]) {
        let mut connection = Connection::open(address(&cluster, 0), version).await;
        let first = store.put(MARKER, &1).await?;
        let id = [("x-request-id", "page-1")];
        let response = connection.send(request("GET /", &id, ())).await.unwrap();
        assert_eq!(response.headers()["content-type"], "text/event-stream; charset=utf-8");
        assert_eq!(response.headers()["x-accel-buffering"], "no");
        let mut events = EventStream::new(response);
        let (id, data) = events.next_result().await;
        assert!(id.starts_with(&format!("{first:012x}-")) && data == "1", "{id} {data}");
        let second = store.put(MARKER, &2).await?;
        let (id, data) = events.next_result().await;
        assert!(id.starts_with(&format!("{second:012x}-")) && data == "2", "{id} {data}");

        store.put(Key::<Value>::new("marker"), &poison).await?;
        let error = events.next_without_heartbeats().await.unwrap();
        assert!(error.starts_with("event: error\ndata: {"), "{error}");
        assert!(error.contains(r#""request_id":"page-1""#), "{error}");
        assert!(!error.contains("marker") && !error.contains("secret"), "{error}");
        assert_eq!(events.next_event().await, None);

        store.delete(MARKER).await?;
        assert_eq!(connection.send(request("GET /", &[], ())).await.unwrap().status(), 404);
    }
    Ok(())
}

#[tokio::test]
async fn an_equal_result_is_not_sent_and_a_heartbeat_is() -> Result<()> {
    async fn sign(store: Store) -> Result<axum::response::Response> {
        let query = store.live(async |tx| {
            let sign = tx.get(MARKER).await?.unwrap_or(0).signum();
            RawValue::from_string(format!("[\r\n\n{sign}]")).map_err(Error::internal)
        });
        Ok(hearth::sse(query.await?))
    }
    let cluster = start(1, serving(Router::new().route("/", get(sign))), &[]).await;
    let store = cluster.store(0);
    store.put(MARKER, &1).await?;
    let mut connection = Connection::open(address(&cluster, 0), VERSIONS[0]).await;
    let mut events = EventStream::new(connection.send(request("GET /", &[], ())).await.unwrap());
    assert_eq!(events.next_result().await.1, "[   1]");
    store.put(MARKER, &2).await?;
    assert_eq!(events.next_event().await.unwrap(), "event: heartbeat\ndata: {}");
    store.put(MARKER, &-1).await?;
    assert_eq!(events.next_result().await.1, "[   -1]");
    Ok(())
}

#[tokio::test]
async fn the_id_of_an_event_is_a_position_for_local_reads() -> Result<()> {
    let follow = async |store: Store| -> Result<_> {
        Ok(hearth::sse(store.live(async |tx| tx.get(MARKER).await).await?))
    };
    let read = async |store: Store| -> Result<_> {
        Ok(axum::Json(store.get(MARKER).await?.map(|entry| entry.value)))
    };
    let router = Router::new().route("/live", get(follow)).route("/", get(read));
    let cluster = start(3, serving(router.layer(LocalReads::new())), &[]).await;
    let leader = cluster.leader().await.unwrap();
    let follower = (leader + 1) % 3;
    let mut page = Connection::open(address(&cluster, leader), VERSIONS[0]).await;
    let mut events = EventStream::new(page.send(request("GET /live", &[], ())).await.unwrap());
    events.next_result().await;

    let mut reader = Connection::open(address(&cluster, follower), VERSIONS[0]).await;
    let mut read_at = async |position: &str| {
        let response = reader.send(request("GET /", &[("hearth-position", position)], ()));
        let body = axum::body::Body::new(response.await.unwrap().into_body());
        axum::body::to_bytes(body, 100).await.unwrap()
    };
    let store = cluster.store(leader);
    let write = async { store.put(MARKER, &7).await.unwrap() };
    let read = async {
        let (id, _) = events.next_result().await;
        assert_eq!(read_at(&id).await, "7");
        id
    };
    let id = on_stale_follower(&cluster, follower, write, read).await;

    // A text that is no position would give the right result too, but from the leader.
    let api = api(&cluster, follower);
    let local_reads = async || api.metric("hearth_local_reads_total").await.unwrap();
    let before = local_reads().await;
    wait_until("a read is local", async || {
        read_at(&id).await == "7" && local_reads().await > before
    })
    .await;
    Ok(())
}
