//! The changes that yield a result, and those that do not.

use std::cell::Cell;
use std::time::Duration;

use axum::Router;
use axum::routing::get;
use futures_util::{FutureExt, StreamExt};
use hearth::{Error, Key, Result, Store, Transaction};
use http_body_util::BodyExt;
use serde_json::{Value, json};

use super::Query::{Count, Join, Key as Get, Newest, Page, TopicCount};
use super::{AUTHORS, POSTS, app, next, post};
use crate::backends::write;
use crate::http::{Connection, VERSIONS, request};
use crate::{address, serving, start, within_timeout};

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
        let mut body = response.into_body().into_data_stream();
        let mut event = async || within_timeout(body.next()).await.map(Result::unwrap);
        assert_eq!(event().await.unwrap(), format!("id: {first}\ndata: 1\n\n"));
        let second = store.put(MARKER, &2).await?;
        assert_eq!(event().await.unwrap(), format!("id: {second}\ndata: 2\n\n"));

        store.put(Key::<Value>::new("marker"), &poison).await?;
        let error = String::from_utf8(event().await.unwrap().into()).unwrap();
        assert!(error.starts_with("event: error\ndata: {"), "{error}");
        assert!(error.contains(r#""request_id":"page-1""#), "{error}");
        assert!(!error.contains("marker") && !error.contains("secret"), "{error}");
        assert!(event().await.is_none_or(|rest| rest.is_empty()));

        store.delete(MARKER).await?;
        assert_eq!(connection.send(request("GET /", &[], ())).await.unwrap().status(), 404);
    }
    Ok(())
}
