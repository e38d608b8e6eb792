//! The service on PostgreSQL. Every statement is prepared, and every route but `/hot` needs one.

use std::sync::LazyLock;

use axum::extract::{Path, Query, State};
use axum::http::StatusCode;
use axum::response::sse::Event;
use axum::response::{IntoResponse, Response, Sse};
use axum::routing::{get, post, put};
use axum::{Json, Router};
use deadpool_postgres::{Manager, Pool};
use futures_util::stream;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio_postgres::types::ToSql;
use tokio_postgres::{AsyncMessage, NoTls, Row};
use versus_postgres::{
    BODY_BYTES, BoxError, Document, PageRow, Post, SEED_AUTHORS, SEED_BALANCE, SEED_POSTS,
    SearchParameters, TOPICS, Totals, USERS, new_id, serve,
};

const SCHEMA: &str = "
    create table author (id bigint primary key, name text not null);
    create table post (id bigint primary key, slug text not null unique, topic bigint not null,
        author bigint not null, body text not null);
    create index on post (topic, id);
    create table account (id bigint primary key, balance bigint not null check (balance >= 0))
        with (fillfactor = 80);
    create table hot (id int primary key, n bigint not null);
    create table age (id bigserial, name text not null,
        age smallint not null check (age between 0 and 150));
    create index on age (name, id);";

/// Wakes the subscribers of each topic.
static CHANGES: LazyLock<Vec<watch::Sender<()>>> =
    LazyLock::new(|| (0..TOPICS).map(|_| watch::Sender::new(())).collect());

type Db = State<Pool>;
type Result<T, E = Failure> = std::result::Result<T, E>;

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    let args = Vec::from_iter(std::env::args());
    let [_, address, primary, nearest, pool_size] = args.as_slice() else {
        return Err("usage: on-postgres ADDRESS PRIMARY NEAREST_SERVER POOL_SIZE".into());
    };
    let pool = |connection: &str| -> Result<Pool, BoxError> {
        let manager = Manager::new(connection.parse()?, NoTls);
        Ok(Pool::builder(manager).max_size(pool_size.parse()?).build()?)
    };
    let router = Router::new()
        .route("/local-get/{id}", get(by_id))
        .route("/local-page/{topic}", get(page))
        .with_state(pool(nearest)?)
        .route("/empty", get(async || ()))
        .route("/get/{id}", get(by_id))
        .route("/insert", post(insert))
        .route("/page/{topic}", get(page))
        .route("/live/{topic}", get(live_page))
        .route("/publish", post(publish))
        .route("/transfer/{from}/{to}", post(transfer))
        .route("/hot", post(hot))
        .route("/hot-add", post(hot_add))
        .route("/age", put(append_age))
        .route("/age/{name}", get(list_ages))
        .route("/documents", post(put_documents))
        .route("/search", get(search))
        .route("/seed", post(seed))
        .route("/totals", get(totals))
        .with_state(pool(primary)?);
    let _listener = listen(primary).await?;
    serve(address, router).await
}

/// Receives the notifications for this instance, until the result is dropped.
async fn listen(primary: &str) -> Result<tokio_postgres::Client, BoxError> {
    let (client, mut connection) = tokio_postgres::connect(primary, NoTls).await?;
    tokio::spawn(async move {
        while let Some(message) = std::future::poll_fn(|cx| connection.poll_message(cx)).await {
            if let AsyncMessage::Notification(change) = message.expect("LISTEN has failed") {
                let topic: usize = change.payload().parse().expect("the payload is a topic");
                CHANGES[topic].send_replace(());
            }
        }
    });
    client.batch_execute("listen posts").await?;
    Ok(client)
}

async fn publish(db: Db, Json(post): Json<Post>) -> Result<Json<i64>> {
    let sql = "with new as (insert into post values ($1, $2, $3, $4, $5) returning topic)
        select pg_notify('posts', topic::text) from new";
    let id = new_id();
    query(db, sql, &[&id, &post.slug, &post.topic, &post.author, &post.body]).await?;
    Ok(Json(id))
}

/// Reads the page at once, and after each notification. A standby might not have the post yet.
async fn live_page(db: Db, Path(topic): Path<i64>) -> Result<Response> {
    let mut changes = CHANGES.get(usize::try_from(topic)?).ok_or("no such topic")?.subscribe();
    changes.mark_changed();
    let events = stream::try_unfold((db, changes), move |(db, mut changes)| async move {
        changes.changed().await?;
        let Json(rows) = page(db.clone(), Path(topic)).await.map_err(|failure| failure.0)?;
        let event = Event::default().data(serde_json::to_string(&rows)?);
        Ok::<_, BoxError>(Some((event, (db, changes))))
    });
    Ok(Sse::new(events).into_response())
}

async fn by_id(db: Db, Path(id): Path<i64>) -> Result<Json<Post>> {
    let sql = "select slug, topic, author, body from post where id = $1";
    Ok(Json(to_post(query(db, sql, &[&id]).await?.first().ok_or("no such post")?)))
}

async fn insert(db: Db, Json(post): Json<Post>) -> Result<Json<i64>> {
    let (id, sql) = (new_id(), "insert into post values ($1, $2, $3, $4, $5)");
    query(db, sql, &[&id, &post.slug, &post.topic, &post.author, &post.body]).await?;
    Ok(Json(id))
}

async fn page(db: Db, Path(topic): Path<i64>) -> Result<Json<Vec<PageRow>>> {
    // The limit is a literal, so that the generic plan can take it into account.
    let sql =
        "select slug, topic, p.author, body, name from post p join author a on a.id = p.author
        where topic = $1 order by p.id desc limit 20";
    let rows = query(db, sql, &[&topic]).await?;
    let rows = rows.iter().map(|row| PageRow { post: to_post(row), author_name: row.get(4) });
    Ok(Json(rows.collect()))
}

/// Locks in the order of the IDs to avoid deadlocks, and does nothing unless both accounts exist.
async fn transfer(db: Db, Path((from, to)): Path<(i64, i64)>) -> Result<()> {
    let sql = "update account set balance = balance + case id when $1 then -1 else 1 end
        where id in ($1, $2) and 2 = (select count(*) from
            (select from account where id in ($1, $2) order by id for no key update) locked)
        returning id";
    query(db, sql, &[&from, &to]).await?.first().ok_or("no such account")?;
    Ok(())
}

/// The application computes the new value, as with Hearth's `update`.
async fn hot(db: Db) -> Result<Json<i64>> {
    let mut client = db.get().await?;
    let tx = client.transaction().await?;
    let read = tx.prepare_cached("select n from hot where id = 1 for update").await?;
    let write = tx.prepare_cached("update hot set n = $1 where id = 1").await?;
    let count = tx.query_one(&read, &[]).await?.get::<_, i64>(0) + 1;
    tx.execute(&write, &[&count]).await?;
    tx.commit().await?;
    Ok(Json(count))
}

async fn hot_add(db: Db) -> Result<Json<i64>> {
    Ok(Json(query(db, "update hot set n = n + 1 where id = 1 returning n", &[]).await?[0].get(0)))
}

#[derive(Serialize, Deserialize)]
struct Age {
    name: String,
    age: i16,
    #[serde(skip_deserializing)]
    revision: i64,
}

async fn append_age(db: Db, Json(age): Json<Age>) -> Result<Json<Age>> {
    let sql = "insert into age (name, age) values ($1, $2) returning id";
    let revision = query(db, sql, &[&age.name, &age.age]).await?[0].get(0);
    Ok(Json(Age { revision, ..age }))
}

async fn list_ages(db: Db, Path(name): Path<String>) -> Result<Response> {
    let rows = query(db, "select age from age where name = $1 order by id", &[&name]).await?;
    let ages = Vec::from_iter(rows.iter().map(|row| (&name, row.get::<_, i16>(0))));
    Ok(Json(ages).into_response())
}

async fn put_documents(db: Db, Json(documents): Json<Vec<Document>>) -> Result<()> {
    let sql = "insert into document (id, scope, title, body)
        select * from json_to_recordset($1::text::json) as (id bigint, scope bigint, title text, body text)
        on conflict (id) do update set title = excluded.title, body = excluded.body";
    query(db, sql, &[&serde_json::to_string(&documents)?]).await?;
    Ok(())
}

/// `search.py` creates the table and its index.
async fn search(db: Db, Query(search): Query<SearchParameters>) -> Result<Json<Vec<Document>>> {
    let text = match search.is_prefix {
        true => "to_tsquery('simple', $1 || ':*')",
        false => "websearch_to_tsquery('simple', $1)",
    };
    let scope = if search.scope.is_some() { "scope = $2" } else { "$2::bigint is null" };
    let sql = format!(
        "select id, scope, title, body from document, {text} as query
        where {scope} and words @@ query order by ts_rank(words, query) desc, id limit 20"
    );
    let rows = query(db, &sql, &[&search.q, &search.scope]).await?;
    let document = |row: &Row| Document {
        id: row.get(0),
        scope: row.get(1),
        title: row.get(2),
        body: row.get(3),
    };
    Ok(Json(rows.iter().map(document).collect()))
}

async fn seed(db: Db) -> Result<()> {
    let sql = format!(
        "{SCHEMA}
        insert into author select i, 'author ' || i from generate_series(0, {USERS} - 1) i;
        insert into account select i, {SEED_BALANCE} from generate_series(0, {USERS} - 1) i;
        insert into post
            select i, 'seed-' || i, i % {TOPICS}, i % {SEED_AUTHORS}, repeat('x', {BODY_BYTES})
            from generate_series(0, {SEED_POSTS} - 1) i;
        insert into hot values (1, 0);"
    );
    Ok(db.get().await?.batch_execute(&sql).await?)
}

async fn totals(db: Db) -> Result<Json<Totals>> {
    let sql = "select (select count(*) from post), (select sum(balance)::bigint from account), n
        from hot";
    let row = &query(db, sql, &[]).await?[0];
    Ok(Json(Totals { posts: row.get(0), money: row.get(1), hot: row.get(2) }))
}

async fn query(db: Db, sql: &str, args: &[&(dyn ToSql + Sync)]) -> Result<Vec<Row>> {
    let client = db.get().await?;
    Ok(client.query(&client.prepare_cached(sql).await?, args).await?)
}

fn to_post(row: &Row) -> Post {
    Post { slug: row.get(0), topic: row.get(1), author: row.get(2), body: row.get(3) }
}

/// Any error. The benchmark expects none, so they all have the same status.
struct Failure(String);

impl<E: std::fmt::Debug> From<E> for Failure {
    fn from(error: E) -> Self {
        Self(format!("{error:?}"))
    }
}

impl IntoResponse for Failure {
    fn into_response(self) -> Response {
        (StatusCode::INTERNAL_SERVER_ERROR, self.0).into_response()
    }
}
