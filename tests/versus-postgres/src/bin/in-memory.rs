//! The service on maps in memory, without durability or replication. It shows the floor: the cost
//! of HTTP, JSON and the load generator, which no store can avoid.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{LazyLock, RwLock, RwLockReadGuard, RwLockWriteGuard};

use axum::extract::Path;
use axum::http::StatusCode;
use axum::routing::{get, post};
use axum::{Json, Router};
use versus_postgres::{
    BoxError, PAGE_ROWS, PageRow, Post, SEED_BALANCE, SEED_POSTS, Totals, USERS, new_id, serve,
};

type Result<T, E = StatusCode> = std::result::Result<T, E>;

static TABLES: LazyLock<RwLock<Tables>> = LazyLock::new(RwLock::default);

#[derive(Default)]
struct Tables {
    authors: BTreeMap<i64, String>,
    posts: BTreeMap<i64, Post>,
    slugs: BTreeSet<String>,
    /// The topic and the ID of each post.
    by_topic: BTreeSet<(i64, i64)>,
    accounts: BTreeMap<i64, i64>,
    hot: i64,
}

impl Tables {
    fn read() -> Result<RwLockReadGuard<'static, Self>> {
        TABLES.read().map_err(|_| StatusCode::INTERNAL_SERVER_ERROR)
    }

    fn write() -> Result<RwLockWriteGuard<'static, Self>> {
        TABLES.write().map_err(|_| StatusCode::INTERNAL_SERVER_ERROR)
    }

    fn insert(&mut self, id: i64, post: Post) -> Result<()> {
        if self.posts.contains_key(&id) || !self.slugs.insert(post.slug.clone()) {
            return Err(StatusCode::CONFLICT);
        }
        self.by_topic.insert((post.topic, id));
        self.posts.insert(id, post);
        Ok(())
    }
}

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    let address = std::env::args().nth(1).ok_or("usage: in-memory ADDRESS")?;
    let router = Router::new()
        .route("/empty", get(async || ()))
        .route("/get/{id}", get(by_id))
        .route("/insert", post(insert))
        .route("/page/{topic}", get(page))
        .route("/transfer/{from}/{to}", post(transfer))
        .route("/hot", post(hot))
        .route("/hot-add", post(hot))
        .route("/seed", post(seed))
        .route("/totals", get(totals));
    serve(&address, router).await
}

async fn by_id(Path(id): Path<i64>) -> Result<Json<Post>> {
    Tables::read()?.posts.get(&id).cloned().map(Json).ok_or(StatusCode::NOT_FOUND)
}

async fn insert(Json(post): Json<Post>) -> Result<Json<i64>> {
    let id = new_id();
    Tables::write()?.insert(id, post)?;
    Ok(Json(id))
}

async fn page(Path(topic): Path<i64>) -> Result<Json<Vec<PageRow>>> {
    let tables = Tables::read()?;
    let mut rows = Vec::new();
    for (_, id) in tables.by_topic.range((topic, 0)..=(topic, i64::MAX)).rev().take(PAGE_ROWS) {
        let post = tables.posts[id].clone();
        let author_name = tables.authors.get(&post.author).ok_or(StatusCode::NOT_FOUND)?.clone();
        rows.push(PageRow { post, author_name });
    }
    Ok(Json(rows))
}

async fn transfer(Path((from, to)): Path<(i64, i64)>) -> Result<()> {
    let mut tables = Tables::write()?;
    let source = *tables.accounts.get(&from).ok_or(StatusCode::NOT_FOUND)?;
    let target = *tables.accounts.get(&to).ok_or(StatusCode::NOT_FOUND)?;
    if source < 1 || from == to {
        return Err(StatusCode::CONFLICT);
    }
    tables.accounts.extend([(from, source - 1), (to, target + 1)]);
    Ok(())
}

async fn hot() -> Result<Json<i64>> {
    let mut tables = Tables::write()?;
    tables.hot += 1;
    Ok(Json(tables.hot))
}

async fn seed() -> Result<()> {
    let mut tables = Tables::write()?;
    tables.authors.extend((0..USERS).map(|id| (id, format!("author {id}"))));
    tables.accounts.extend((0..USERS).map(|id| (id, SEED_BALANCE)));
    (0..SEED_POSTS).try_for_each(|id| tables.insert(id, Post::seed(id)))
}

async fn totals() -> Result<Json<Totals>> {
    let tables = Tables::read()?;
    let (posts, money) = (tables.posts.len() as i64, tables.accounts.values().sum());
    Ok(Json(Totals { posts, money, hot: tables.hot }))
}
