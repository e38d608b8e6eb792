//! The errors with which a live query is refused, or ends.

use axum::Router;
use axum::routing::get;
use futures_util::{FutureExt, Stream, StreamExt};
use hearth::testing::Cluster;
use hearth::{Code, QueryResult, Queue, Result, Store, Table, Transaction};
use hearthdb_testkit::http::encode;
use serde_json::json;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use super::{AUTHORS, BY_TOPIC, POSTS, Query, app, exporting_stores, next, store_of};
use crate::backends::{assert_fails, remote};
use crate::roles::{TOKENS, token};
use crate::{api, client, config, empty_app, serving, start, wait_until};

/// Returns a query that has yielded its first result, and waits.
async fn waiting(
    store: &Store,
    query: Query,
) -> impl Stream<Item = Result<QueryResult<serde_json::Value>>> + Unpin + use<> {
    let mut results = store.live(async move |tx| query.run(tx).await).await.unwrap();
    next(&mut results).await.unwrap();
    assert!(results.next().now_or_never().is_none());
    results
}

async fn last_error<R>(mut results: impl Stream<Item = Result<QueryResult<R>>> + Unpin) -> Code {
    let code = next(&mut results).await.err().unwrap().code();
    assert!(results.next().await.is_none());
    code
}

#[tokio::test]
async fn a_query_that_could_not_stay_current_is_refused() {
    let cluster = start(1, empty_app, &[]).await;
    let store = cluster.store(0);
    let writes: [fn(&Transaction); 4] = [
        |tx| _ = tx.put(AUTHORS.key(1), &1),
        |tx| tx.delete(Table::<u64>::new("").key("")),
        |tx| _ = tx.enqueue(Queue::<u64>::new("jobs"), &1),
        |tx| tx.cancel_job(Queue::<u64>::new("jobs"), 1),
    ];
    for write in writes {
        let writer = store.live(async |tx| {
            write(tx);
            Ok(())
        });
        assert_fails(writer.await.map(drop), Code::Internal, "must not write");
    }
    assert_eq!(store.list(AUTHORS).count().await.unwrap(), 0);

    let ignorer = store.live(async |tx| Ok(tx.list(BY_TOPIC).count().await.unwrap_or(0)));
    assert_fails(ignorer.await.map(drop), Code::Internal, "ignored a failed read");
    let large = store.live(async |tx| {
        for name in 0..1001 {
            tx.get(POSTS.key(name)).await?;
        }
        Ok(())
    });
    assert_fails(large.await.map(drop), Code::BodyTooLarge, "1001 keys and lists");
    let untracked = store.live(async |_| store.get(POSTS.key(1)).await).await;
    assert!(untracked.is_err_and(|error| error.to_string().contains("within the closure")));
    let remote = remote(&cluster, 0).live(async |_| Ok(())).await;
    assert_fails(remote.map(drop), Code::Internal, "needs the store of a node");
}

#[tokio::test]
async fn the_number_of_queries_is_bounded() {
    let cluster = start(1, empty_app, &["--watch-streams-max=4"]).await;
    let store = cluster.store(0);
    // One principal gets three quarters.
    let mut open = Vec::new();
    for _ in 0..3 {
        open.push(waiting(&store, Query::Count).await);
    }
    let error = store.live(async |_| Ok(())).await.err().unwrap();
    assert!(error.code() == Code::Overloaded && error.detail().contains("watch.streams_max"));
    open.pop();
    drop(waiting(&store, Query::Count).await);
}

#[tokio::test]
async fn revocation_ends_a_waiting_query() {
    let (router, mut stores) = exporting_stores(Router::new());
    let cluster = start(1, serving(router), &[TOKENS]).await;
    let admin = api(&cluster, 0).with_token(Some(&token("3")));
    let grant = json!({"name": "ann", "role": "read", "prefixes": ["app/"]});
    let ann = admin.create_token(grant).await;
    let store = store_of(client(&cluster, 0).with_token(ann.token()), &mut stores).await;

    let other = store.live(async |tx| tx.list(Table::<u64>::new("other/")).count().await).await;
    assert_eq!(other.err().unwrap().code(), Code::Forbidden);
    let results = waiting(&store, Query::Count).await;
    admin.request_ok("DELETE /v1/tokens/ann", "").await.unwrap();
    assert_eq!(last_error(results).await, Code::Unauthenticated);
}

#[tokio::test]
async fn dropping_its_index_ends_a_query() {
    let cluster = start(1, empty_app, &[]).await;
    let (store, api) = (cluster.store(0), api(&cluster, 0));
    let path = format!("/v1/indexes/{}", encode(&BY_TOPIC.to_string()));
    api.request_ok(&format!("PUT {path}"), "").await.unwrap();
    let results = waiting(&store, Query::TopicCount(1)).await;
    let mut unaffected = waiting(&store, Query::Count).await;
    api.request_ok(&format!("DELETE {path}"), "").await.unwrap();
    assert_eq!(last_error(results).await, Code::IndexUnavailable);
    assert!(unaffected.next().now_or_never().is_none());
}

#[tokio::test]
async fn a_query_ends_when_its_node_stops() {
    let mut cluster = start(1, app, &[]).await;
    let results = waiting(&cluster.store(0), Query::Count).await;
    cluster.restart(0).await.unwrap();
    assert_eq!(last_error(results).await, Code::NoLeader);

    // More than a node wakes at once.
    let mut tasks = JoinSet::new();
    for _ in 0..1100 {
        tasks.spawn(last_error(waiting(&cluster.store(0), Query::Count).await));
    }
    tokio::task::yield_now().await;
    cluster.kill(0);
    assert_eq!(tasks.join_all().await, [Code::NoLeader; 1100]);
}

#[tokio::test]
async fn a_query_that_never_waits_ends_when_its_node_begins_to_stop() {
    let (sender, mut codes) = mpsc::unbounded_channel();
    // Each result is out of date before the query can wait.
    let follow = async move |store: Store| {
        let mut results = store.live(async |tx| tx.get(AUTHORS.key(1)).await).await.unwrap();
        sender.send(None).unwrap();
        while let Some(result) = results.next().await {
            match result {
                Ok(_) => _ = store.put(AUTHORS.key(1), &1).await.unwrap(),
                Err(error) => sender.send(Some(error.code())).unwrap(),
            }
        }
    };
    let mut cluster = start(1, serving(Router::new().route("/", get(follow))), &[]).await;
    let visitor = client(&cluster, 0);
    let request = tokio::spawn(async move { visitor.get("/").await });
    assert_eq!(codes.recv().await, Some(None));
    cluster.stop(0).await.unwrap();
    assert_eq!(codes.try_recv(), Ok(Some(Code::NoLeader)));
    assert_eq!(request.await.unwrap().unwrap().status, 200);
}

#[tokio::test]
async fn a_query_ends_when_its_node_is_partitioned() {
    let config = config(["--request-timeout=1s"]);
    let cluster = Cluster::start_with(2, empty_app, config).await.unwrap();
    let store = cluster.store(0);
    let mut opened = None;
    // On a busy machine, even a connected node may exceed this request timeout.
    wait_until("the query is open", async || {
        opened = store.live(async |tx| Query::Count.run(tx).await).await.ok();
        opened.is_some()
    })
    .await;
    let mut results = opened.unwrap();
    next(&mut results).await.unwrap();
    cluster.partition(&[0]);
    assert_eq!(last_error(results).await, Code::NoLeader);
}
