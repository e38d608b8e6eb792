//! The service on Hearth. It takes the flags of any node.

use std::process::ExitCode;

use axum::extract::{Path, Query, State};
use axum::response::Response;
use axum::routing::{get, post};
use axum::{Json, Router};
use futures_util::TryStreamExt;
use hearth::{
    App, Code, Error, Index, Job, Key, LocalReads, Once, Queue, Result, Search, Store, Table,
    Transaction,
};
use tokio::sync::{Mutex, oneshot};
use tokio::task::JoinSet;
use versus_postgres::{
    Document, PAGE_ROWS, PageRow, Post, SEED_BALANCE, SEED_POSTS, SearchParameters, TOPICS, Totals,
    USERS, new_id,
};

const AUTHORS: Table<String, i64> = Table::new("authors/");
const POSTS: Table<Post, i64> = Table::new("posts/");
const BY_SLUG: Index<Post, i64, String> = POSTS.unique(&["slug"]);
const BY_TOPIC: Index<Post, i64, i64> = POSTS.index(&["topic"]);
const ACCOUNTS: Table<i64, i64> = Table::new("accounts/");
const HOT: Key<i64> = Key::new("hot");

const DOCUMENTS: Table<Document, i64> = Table::new("documents/");
const TEXT: Search<Document, i64> = Search::new(DOCUMENTS, &["title", "body"]);
const SCOPED_TEXT: Search<Document, i64, i64> =
    Search::new(DOCUMENTS, &["title", "body"]).scoped_by("scope");

// Purchases are only counted for each buyer, so that the data does not grow with time.
const PURCHASED: Table<i64, i64> = Table::new("purchased/");
const CONFIRMED: Table<i64, i64> = Table::new("confirmed/");
const CONFIRMATIONS: Queue<i64> = Queue::new("confirmations");

pub fn main() -> ExitCode {
    let router = Router::new()
        .route("/empty", get(async || ()))
        .route("/get/{id}", get(by_id))
        .route("/insert", post(insert))
        .route("/page/{topic}", get(page))
        // An application would add the layer to its whole router.
        .route("/local-get/{id}", get(by_id).layer(LocalReads::new()))
        .route("/local-page/{topic}", get(page).layer(LocalReads::new()))
        .route("/live/{topic}", get(live_page))
        .route("/live-shared/{topic}", get(shared_page))
        .route("/publish", post(insert))
        .route("/transfer/{from}/{to}", post(transfer))
        .route("/hot", post(hot))
        .route("/hot-add", post(hot_add))
        .route("/purchase/{buyer}", post(purchase))
        .route("/documents", post(put_documents))
        .route("/search", get(search))
        .route("/seed/users", post(seed_users))
        .route("/seed/posts/{start}/{end}", post(seed_posts))
        .route("/totals", get(totals))
        .route("/totals/purchases", get(purchase_totals));
    let mut app = App::new("versus", "0").index(BY_SLUG).index(BY_TOPIC);
    // The other services have no worker, so only the endurance run starts one.
    if std::env::var_os("VERSUS_WORKER").is_some() {
        app = app.worker(CONFIRMATIONS, 256, confirm);
    }
    match std::env::var("VERSUS_SEARCH").as_deref() {
        Ok("table") => app = app.search(TEXT),
        Ok("scope") => app = app.search(SCOPED_TEXT),
        _ => {}
    }
    app.setup(async |app, (), node| {
        Ok(app.serve(router.route("/hold/{queries}", post(hold).with_state(node.store()))))
    })
    .main()
}

async fn by_id(store: Store, Path(id): Path<i64>) -> Result<Json<Post>> {
    Ok(Json(store.get(POSTS.key(id)).await?.ok_or_else(Error::not_found)?.value))
}

async fn insert(store: Store, Json(post): Json<Post>) -> Result<Json<i64>> {
    let id = new_id();
    store.insert(POSTS.key(id), &post).await?;
    Ok(Json(id))
}

async fn page(store: Store, Path(topic): Path<i64>) -> Result<Json<Vec<PageRow>>> {
    store.transact(async |tx| read_page(tx, topic, None).await).await.map(Json)
}

/// Returns the newest posts of a topic, or those that precede a post.
async fn read_page(tx: &Transaction, topic: i64, before: Option<i64>) -> Result<Vec<PageRow>> {
    let mut posts = tx.list(BY_TOPIC.equal(topic)).reverse().limit(PAGE_ROWS);
    if let Some(id) = before {
        posts = posts.after(id);
    }
    let mut rows = Vec::new();
    for entry in posts.await? {
        let post = entry.value;
        let author = tx.get(AUTHORS.key(post.author)).await?;
        rows.push(PageRow { post, author_name: author.ok_or_else(Error::not_found)? });
    }
    Ok(rows)
}

async fn live_page(store: Store, Path(topic): Path<i64>) -> Result<Response> {
    Ok(hearth::sse(store.live(async move |tx| read_page(tx, topic, None).await).await?))
}

async fn shared_page(store: Store, Path(topic): Path<i64>) -> Result<Response> {
    async fn newest(tx: &Transaction, topic: i64) -> Result<Vec<PageRow>> {
        read_page(tx, topic, None).await
    }
    Ok(hearth::sse(store.live_shared(newest, topic).await?))
}

/// Replaces the waiting queries. Each has another page of the seed posts, and needs no connection.
async fn hold(State(store): State<Store>, Path(queries): Path<i64>) -> Result<()> {
    static TASKS: Mutex<Option<JoinSet<()>>> = Mutex::const_new(None);
    let mut tasks = TASKS.lock().await;
    let tasks = tasks.get_or_insert_default();
    tasks.shutdown().await;
    for number in 0..queries {
        let topic = number % TOPICS;
        let before = Some(SEED_POSTS - 4 * number);
        let store = store.clone();
        let (opened, is_open) = oneshot::channel();
        // Outside the handler, the queries are the application's own, and count as no connections.
        tasks.spawn(async move {
            let result = async {
                let query = store.live(async move |tx| read_page(tx, topic, before).await);
                let mut results = query.await?;
                results.try_next().await?;
                _ = opened.send(());
                results.try_next().await.map(drop)
            };
            eprintln!("a query that should only wait has yielded {:?}", result.await);
            std::process::abort();
        });
        is_open.await.map_err(Error::internal)?;
    }
    Ok(())
}

async fn transfer(store: Store, Path((from, to)): Path<(i64, i64)>) -> Result<()> {
    store
        .transact(async |tx| {
            let source = tx.get(ACCOUNTS.key(from)).await?.ok_or_else(Error::not_found)?;
            let target = tx.get(ACCOUNTS.key(to)).await?.ok_or_else(Error::not_found)?;
            if source < 1 || from == to {
                return Err(Error::new(Code::OutOfBounds, "send from another account with funds"));
            }
            tx.put(ACCOUNTS.key(from), &(source - 1));
            tx.put(ACCOUNTS.key(to), &(target + 1));
            Ok(())
        })
        .await
}

async fn hot(store: Store) -> Result<Json<i64>> {
    store.update(HOT, |count| Ok(count.unwrap_or(0) + 1)).await.map(Json)
}

async fn hot_add(store: Store) -> Result<Json<i64>> {
    store.add(HOT, 1).await.map(Json)
}

async fn purchase(Path(buyer): Path<i64>, Once(once, ()): Once) -> Result<Json<i64>> {
    let count = once.transact(buyer, async |tx| {
        let count = tx.get(PURCHASED.key(buyer)).await?.unwrap_or(0) + 1;
        tx.put(PURCHASED.key(buyer), &count);
        tx.enqueue(CONFIRMATIONS, &buyer);
        Ok(count)
    });
    count.await.map(Json)
}

async fn confirm(job: Job, buyer: i64) -> Result<()> {
    job.transact(async |tx| {
        tx.add(CONFIRMED.key(buyer), 1);
        Ok(())
    })
    .await
}

async fn seed_users(store: Store) -> Result<()> {
    const BATCH_USERS: i64 = 500;
    for batch in 0..USERS / BATCH_USERS {
        let seeded = store.transact(async |tx| {
            for id in batch * BATCH_USERS..(batch + 1) * BATCH_USERS {
                tx.put(AUTHORS.key(id), &format!("author {id}"));
                tx.put(ACCOUNTS.key(id), &SEED_BALANCE);
            }
            Ok::<_, Error>(())
        });
        seeded.await?;
    }
    Ok(())
}

async fn seed_posts(store: Store, Path((start, end)): Path<(i64, i64)>) -> Result<()> {
    store
        .transact(async |tx| {
            for id in start..end {
                tx.put(POSTS.key(id), &Post::seed(id));
            }
            Ok(())
        })
        .await
}

async fn totals(store: Store) -> Result<Json<Totals>> {
    Ok(Json(Totals {
        posts: store.list(POSTS).count().await? as i64,
        money: sum(&store, ACCOUNTS).await?,
        hot: store.get(HOT).await?.map_or(0, |entry| entry.value),
    }))
}

async fn purchase_totals(store: Store) -> Result<Json<(i64, i64)>> {
    Ok(Json((sum(&store, PURCHASED).await?, sum(&store, CONFIRMED).await?)))
}

async fn sum(store: &Store, table: Table<i64, i64>) -> Result<i64> {
    Ok(store.list(table).await?.iter().map(|entry| entry.value).sum())
}

async fn put_documents(store: Store, Json(documents): Json<Vec<Document>>) -> Result<()> {
    store
        .transact(async |tx| {
            documents.iter().for_each(|it| _ = tx.put(DOCUMENTS.key(it.id), it));
            Ok(())
        })
        .await
}

async fn search(
    store: Store,
    Query(search): Query<SearchParameters>,
) -> Result<Json<Vec<Document>>> {
    let find = search.scope.map_or(TEXT, |scope| SCOPED_TEXT.within(scope)).find(&store, &search.q);
    let hits = if search.is_prefix { find.as_you_type() } else { find }.await?;
    Ok(Json(hits.into_iter().map(|hit| hit.value).collect()))
}
