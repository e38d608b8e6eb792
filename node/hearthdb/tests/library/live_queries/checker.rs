//! Runs live queries on every node under faults, and checks all of their results.
//!
//! The history is then replayed on another cluster, one revision at a time. Each result must equal that
//! of the same closure there. That cannot reveal a missed change, so the writer pauses often, until the
//! last result of every query is current.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt, TryStreamExt};
use hearth::testing::Cluster;
use hearth::{Event, Events, Key, QueryResult, Result, Store, Table};
use hearthdb_testkit::seed;
use parking_lot::Mutex;
use rand::RngExt;
use rand::rngs::StdRng;
use serde_json::Value;
use tokio::task::JoinHandle;

use super::Query::{self, Count, Join, Newest, Page, TopicCount};
use super::{AUTHORS, POSTS, Post, app};
use crate::backends::write;
use crate::{config, start, wait_until, within_timeout};

const QUERIES: [Query; 7] =
    [Query::Key(3), Page(0), Page(6), Newest, Count, TopicCount(0), Join(1)];
const ROWS: Table<Value> = Table::new("app/");
/// The last row that is written.
const END: Key<Value> = Key::new("app/end");

struct Subscriber {
    node: usize,
    query: Query,
    results: Arc<Mutex<Vec<QueryResult<Value>>>>,
    task: JoinHandle<Result<()>>,
}

fn subscribe(cluster: &Cluster, node: usize) -> [Subscriber; 7] {
    QUERIES.map(|query| {
        let results = Arc::<Mutex<Vec<_>>>::default();
        let (store, received) = (cluster.store(node), Arc::clone(&results));
        let task = tokio::spawn(async move {
            let mut results = store.live(async move |tx| query.run(tx).await).await?;
            while let Some(result) = results.try_next().await? {
                received.lock().push(result);
            }
            Ok(())
        });
        Subscriber { node, query, results, task }
    })
}

async fn write_at_random(store: &Store, rng: &mut StdRng) -> Result<()> {
    let name = rng.random_range(0..12);
    let post = Post {
        topic: rng.random_range(0..3),
        author: rng.random_range(0..3),
        likes: rng.random_range(0..1000),
    };
    let kind = rng.random_range(0..8);
    write(store, |tx| match kind {
        0 | 1 => tx.delete(POSTS.key(name)),
        2 => _ = tx.put(AUTHORS.key(post.author), &post.likes),
        3 => tx.put(POSTS.key(name), &post).ttl(Duration::from_millis(1)),
        // A result that had only one of these writes would not be that of any revision.
        4 => {
            tx.put(POSTS.key(name), &post);
            tx.put(AUTHORS.key(post.author), &post.likes);
        }
        _ => _ = tx.put(POSTS.key(name), &post),
    })
    .await
}

/// Writes through the first of `nodes`, and requires the queries on all of them to follow.
async fn exercise(
    cluster: &Cluster,
    nodes: &[usize],
    subscribers: &[Subscriber],
    rng: &mut StdRng,
) -> Result<()> {
    let store = cluster.store(nodes[0]);
    for writes in [0, 1, 8, 1, 2] {
        for _ in 0..writes {
            write_at_random(&store, rng).await?;
        }
        for subscriber in subscribers.iter().filter(|it| nodes.contains(&it.node)) {
            let Subscriber { node, query, results, task } = subscriber;
            wait_until(&format!("{query:?} is current on node {node}"), async || {
                assert!(!task.is_finished(), "{query:?} has ended on node {node}");
                let current = store.transact(async |tx| query.run(tx).await).await.unwrap();
                results.lock().last().is_some_and(|last| last.value == current)
            })
            .await;
        }
    }
    Ok(())
}

#[tokio::test]
async fn every_result_is_that_of_its_revision_under_faults() -> Result<()> {
    let mut rng = seed::rng(0);
    let config = config(["--request-timeout=50s"]);
    let mut cluster = Cluster::start_with(3, app, config).await.unwrap();
    let first_revision = cluster.store(0).put(Key::<i64>::new("start"), &0).await?;
    let mut subscribers = Vec::from_iter((0..3).flat_map(|node| subscribe(&cluster, node)));
    let mut ended = Vec::new();
    exercise(&cluster, &[0, 1, 2], &subscribers, &mut rng).await?;
    for fault in ["kill", "partition", "pause", "partition a follower"] {
        let leader = cluster.leader().await.unwrap();
        let victim = if fault == "partition a follower" { (leader + 1) % 3 } else { leader };
        let others = [(victim + 1) % 3, (victim + 2) % 3];
        // The queries are still running for this write when the fault begins.
        write_at_random(&cluster.store(others[0]), &mut rng).await?;
        match fault {
            "kill" => cluster.kill(victim),
            "pause" => cluster.pause(victim),
            _ => cluster.partition(&[victim]),
        }
        exercise(&cluster, &others, &subscribers, &mut rng).await?;
        cluster.heal();
        cluster.resume(victim);
        if fault == "kill" {
            for mut subscriber in subscribers.extract_if(.., |it| it.node == victim) {
                within_timeout(&mut subscriber.task).await.unwrap().unwrap_err();
                ended.push(subscriber);
            }
            cluster.restart(victim).await.unwrap();
            subscribers.extend(subscribe(&cluster, victim));
        }
        exercise(&cluster, &[0, 1, 2], &subscribers, &mut rng).await?;
    }

    let mut results = BTreeMap::<u64, Vec<_>>::new();
    for Subscriber { query, results: received, task, .. } in subscribers.iter().chain(&ended) {
        task.abort();
        let received = received.lock();
        assert!(received.is_sorted_by_key(|result| result.revision), "{query:?}: {received:?}");
        for result in received.iter() {
            results.entry(result.revision).or_default().push((*query, result.value.clone()));
        }
    }
    let store = cluster.store(0);
    store.put(END, &Value::Null).await?;
    check_against_replay(store.watch(ROWS).after(first_revision).await?, results).await
}

async fn check_against_replay(
    history: Events<Value>,
    results: BTreeMap<u64, Vec<(Query, Value)>>,
) -> Result<()> {
    let replica = start(1, app, &[]).await;
    let store = replica.store(0);
    let mut changes = Box::pin(history.peekable());
    for (revision, results) in results {
        let is_included = |event: &Result<Event<Value>>| match event.as_ref().unwrap() {
            Event::Put(entry) => entry.revision <= revision,
            Event::Delete { revision: deleted, .. } => *deleted <= revision,
            other => panic!("{other:?}"),
        };
        while let Some(event) = within_timeout(changes.as_mut().next_if(is_included)).await {
            match event? {
                Event::Put(entry) => _ = store.put(ROWS.key(entry.name), &entry.value).await?,
                Event::Delete { name, .. } => _ = store.delete(ROWS.key(name)).await?,
                other => panic!("{other:?}"),
            }
        }
        for (query, value) in results {
            let expected = store.transact(async |tx| query.run(tx).await).await?;
            assert_eq!(value, expected, "{query:?} at revision {revision}");
        }
    }
    Ok(())
}
