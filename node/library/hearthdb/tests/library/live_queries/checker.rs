//! Runs live queries on every node under faults, and checks all of their results.
//!
//! The history is then replayed on another cluster, one revision at a time. Each result must equal that
//! of the same closure there. That cannot reveal a missed change, so the writer pauses often, until the
//! last result of every query is current.
//!
//! Each query also runs as a shared one. Visitors join those and leave again while writes are in flight, and
//! two clients with tokens subscribe, of whom one is revoked.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use futures_util::stream::BoxStream;
use futures_util::{StreamExt, TryStreamExt};
use hearth::testing::Cluster;
use hearth::{Code, Event, Events, Key, Result, Store, Table};
use hearthdb_testkit::seed;
use parking_lot::Mutex;
use rand::RngExt;
use rand::rngs::StdRng;
use serde_json::{Value, json};
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::task::JoinHandle;

use super::Query::{self, Count, Join, Newest, Page, TopicCount};
use super::{AUTHORS, POSTS, Post, app, exporting_stores, run_shared, store_of};
use crate::backends::write;
use crate::roles::{TOKENS, token};
use crate::{api, client, config, start, wait_until, within_timeout};

const QUERIES: [Query; 7] =
    [Query::Key(3), Page(0), Page(6), Newest, Count, TopicCount(0), Join(1)];
const ROWS: Table<Value> = Table::new("app/");
/// The last row that is written.
const END: Key<Value> = Key::new("app/end");
/// A key that no query reads. Its writes tell the current revision.
const CLOCK: Key<i64> = Key::new("clock");

#[derive(Debug)]
struct Received {
    revision: u64,
    value: Value,
}

#[derive(Clone, Copy, PartialEq)]
enum Kind {
    Own,
    Shared,
}

async fn open(
    store: &Store,
    query: Query,
    kind: Kind,
) -> Result<BoxStream<'static, Result<Received>>> {
    if kind == Kind::Shared {
        let results = store.live_shared(run_shared, query).await?;
        let received = results.map_ok(|result| Received {
            revision: result.revision(),
            value: result.value().clone(),
        });
        return Ok(received.boxed());
    }
    let results = store.live(async move |tx| query.run(tx).await).await?;
    Ok(results.map_ok(|result| Received { revision: result.revision, value: result.value }).boxed())
}

struct Subscriber {
    node: usize,
    query: Query,
    /// A revision that was acknowledged before the subscriber began.
    revision_min: u64,
    results: Arc<Mutex<Vec<Received>>>,
    task: JoinHandle<Result<()>>,
}

impl Subscriber {
    fn start(store: Store, node: usize, query: Query, kind: Kind, revision_min: u64) -> Self {
        let results = Arc::<Mutex<Vec<_>>>::default();
        let received = Arc::clone(&results);
        let task = tokio::spawn(async move {
            let mut results = open(&store, query, kind).await?;
            while let Some(result) = results.try_next().await? {
                received.lock().push(result);
            }
            Ok(())
        });
        Self { node, query, revision_min, results, task }
    }
}

#[derive(Default)]
struct Audience {
    present: Vec<Subscriber>,
    gone: Vec<Subscriber>,
}

impl Audience {
    /// Adds each query in each kind. Only visitors follow the last shared one, so its group comes and goes.
    fn subscribe(&mut self, cluster: &Cluster, node: usize) {
        for (kind, queries) in [(Kind::Own, &QUERIES[..]), (Kind::Shared, &QUERIES[..6])] {
            let start =
                |query: &Query| Subscriber::start(cluster.store(node), node, *query, kind, 0);
            self.present.extend(queries.iter().map(start));
        }
    }

    fn leave(&mut self, index: usize) {
        let subscriber = self.present.remove(index);
        subscriber.task.abort();
        self.gone.push(subscriber);
    }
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
    audience: &mut Audience,
    rng: &mut StdRng,
) -> Result<()> {
    let store = cluster.store(nodes[0]);
    let residents = audience.present.len();
    for writes in [0, 1, 8, 1, 2] {
        for _ in 0..writes {
            write_at_random(&store, rng).await?;
            let revision = store.put(CLOCK, &0).await?;
            for _ in 0..3 {
                let node = nodes[rng.random_range(0..nodes.len())];
                let query = QUERIES[rng.random_range(0..QUERIES.len())];
                let visitor =
                    Subscriber::start(cluster.store(node), node, query, Kind::Shared, revision);
                audience.present.push(visitor);
            }
            audience.leave(rng.random_range(residents..audience.present.len()));
        }
        for subscriber in audience.present.iter().filter(|it| nodes.contains(&it.node)) {
            let Subscriber { node, query, results, task, .. } = subscriber;
            wait_until(&format!("{query:?} is current on node {node}"), async || {
                assert!(!task.is_finished(), "{query:?} has ended on node {node}");
                let current = store.transact(async |tx| query.run(tx).await).await.unwrap();
                results.lock().last().is_some_and(|last| last.value == current)
            })
            .await;
        }
        while audience.present.len() > residents {
            audience.leave(residents);
        }
    }
    Ok(())
}

/// Lets two clients follow a shared query through changes, and revokes the token of one.
async fn revoke_a_token(
    cluster: &Cluster,
    stores: &mut UnboundedReceiver<Store>,
    audience: &mut Audience,
    rng: &mut StdRng,
) -> Result<()> {
    let admin = api(cluster, 0).with_token(Some(&token("3")));
    for name in ["bob", "ann"] {
        let grant = json!({"name": name, "role": "read", "prefixes": ["app/"]});
        let user = admin.create_token(grant).await;
        for _ in 0..2 {
            let store = store_of(client(cluster, 1).with_token(user.token()), stores).await;
            audience.present.push(Subscriber::start(store, 1, Count, Kind::Shared, 0));
        }
    }
    exercise(cluster, &[0, 1, 2], audience, rng).await?;
    let of_ann = audience.present.split_off(audience.present.len() - 2);
    write_at_random(&cluster.store(0), rng).await?;
    admin.request_ok("DELETE /v1/tokens/ann", "").await.unwrap();
    let secret = cluster.store(0).put(POSTS.key(99), &super::post(0, 0)).await?;
    exercise(cluster, &[0, 1, 2], audience, rng).await?;
    for mut subscriber in of_ann {
        let error = within_timeout(&mut subscriber.task).await.unwrap().unwrap_err();
        assert_eq!(error.code(), Code::Unauthenticated);
        assert!(subscriber.results.lock().iter().all(|result| result.revision < secret));
        audience.gone.push(subscriber);
    }
    Ok(())
}

#[tokio::test]
async fn every_result_is_that_of_its_revision_under_faults() -> Result<()> {
    let mut rng = seed::rng(0);
    let config = config(["--request-timeout=50s", TOKENS]);
    let (router, mut stores) = exporting_stores(Router::new());
    let app = move || app().serve(router.clone());
    let mut cluster = Cluster::start_with(3, app, config).await.unwrap();
    let first_revision = cluster.store(0).put(CLOCK, &0).await?;
    let mut audience = Audience::default();
    (0..3).for_each(|node| audience.subscribe(&cluster, node));
    revoke_a_token(&cluster, &mut stores, &mut audience, &mut rng).await?;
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
        exercise(&cluster, &others, &mut audience, &mut rng).await?;
        cluster.heal();
        cluster.resume(victim);
        if fault == "kill" {
            for mut subscriber in audience.present.extract_if(.., |it| it.node == victim) {
                within_timeout(&mut subscriber.task).await.unwrap().unwrap_err();
                audience.gone.push(subscriber);
            }
            cluster.restart(victim).await.unwrap();
            audience.subscribe(&cluster, victim);
        }
        exercise(&cluster, &[0, 1, 2], &mut audience, &mut rng).await?;
    }

    let mut results = BTreeMap::<u64, Vec<_>>::new();
    for subscriber in audience.present.iter().chain(&audience.gone) {
        let Subscriber { query, revision_min, results: received, task, .. } = subscriber;
        task.abort();
        let received = received.lock();
        assert!(received.is_sorted_by_key(|result| result.revision), "{query:?}: {received:?}");
        for result in received.iter() {
            assert!(result.revision >= *revision_min, "{query:?} is older than {revision_min}");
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
