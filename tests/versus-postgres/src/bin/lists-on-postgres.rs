//! The list page of a feed reader on PostgreSQL. `lists.py` creates the table and its indexes.
//!
//! A page's statements contain its values, and are prepared. PostgreSQL therefore plans each page once, for
//! exactly these values, which is its best case.

use axum::extract::{Path, Query, State};
use axum::http::StatusCode;
use axum::routing::{get, post};
use axum::{Json, Router};
use deadpool_postgres::{Manager, Pool};
use serde::Deserialize;
use tokio_postgres::types::ToSql;
use tokio_postgres::{NoTls, Row};
use versus_postgres::lists::{Article, Listing, PAGE_ROWS, Page};
use versus_postgres::{BoxError, new_id, serve};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const POOL_SIZE: usize = 8;
const COLUMNS: &str = r#"id, owner, feed, status, starred, title, content, tags,
    to_char(published at time zone 'UTC', 'YYYY-MM-DD"T"HH24:MI:SS"Z"')"#;

type Db = State<Pool>;
type Failure = (StatusCode, String);

/// The ways to get a page and its total.
#[derive(Deserialize)]
#[serde(rename_all = "snake_case")]
enum Form {
    /// A statement for the rows, and one for the total.
    Two,
    /// The same, but only IDs are sorted and skipped.
    Deferred,
    /// One statement, with `count(*) over ()`.
    Window,
}

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    let args = Vec::from_iter(std::env::args());
    let [_, address, primary] = args.as_slice() else {
        return Err("usage: lists-on-postgres ADDRESS PRIMARY".into());
    };
    let pool = Pool::builder(Manager::new(primary.parse()?, NoTls)).max_size(POOL_SIZE).build()?;
    let router = Router::new()
        .route("/entries/{owner}/{form}", get(list))
        .route("/seed/{start}/{end}", post(seed))
        .route("/mark/{id}", post(mark))
        .route("/replace/{id}", post(replace));
    serve(address, router.with_state(pool)).await
}

async fn list(
    db: Db,
    Path((owner, form)): Path<(i64, Form)>,
    Query(page): Query<Page>,
) -> Result<Json<Listing>, Failure> {
    let order = match page.sort.as_str() {
        "-published" => "published desc, id desc",
        "title" => "lower(title), id",
        other => return Err(failure(format!("the order {other:?} has no index"))),
    };
    let from = format!("from entry where {}", condition(owner, &page)?);
    let rest = format!("{from} order by {order} offset {} limit {PAGE_ROWS}", page.offset);
    let joined = |total| {
        format!(
            "select {COLUMNS}, total from entry
            join (select id, {total} as total {rest}) page using (id) order by {order}"
        )
    };
    let sql = match form {
        Form::Two => format!("select {COLUMNS} {rest}"),
        Form::Deferred => joined("0"),
        Form::Window => joined("count(*) over ()"),
    };
    let rows = query(&db, &sql, &[]).await?;
    let total: i64 = match (form, rows.first()) {
        (Form::Window, Some(row)) => row.get("total"),
        _ => query(&db, &format!("select count(*) {from}"), &[]).await?[0].get(0),
    };
    Ok(Json(Listing { total: total as u64, entries: rows.iter().map(to_article).collect() }))
}

fn condition(owner: i64, page: &Page) -> Result<String, Failure> {
    let quote = |text: &String| format!("'{}'", text.replace('\'', "''"));
    let feeds = page.feeds().map_err(failure)?;
    let feeds = feeds.map(|feeds| Vec::from_iter(feeds.iter().map(i64::to_string)).join(", "));
    let text = page.text.as_ref().map(quote);
    let conditions = [
        Some(format!("owner = {owner}")),
        text.map(|text| format!("words @@ websearch_to_tsquery('english', {text})")),
        page.status.as_ref().map(|status| format!("status = {}", quote(status))),
        page.starred.map(|starred| format!("starred = {starred}")),
        feeds.map(|feeds| format!("feed in ({feeds})")),
        page.tag.as_ref().map(|tag| format!("tags @> array[{}]", quote(tag))),
    ];
    Ok(Vec::from_iter(conditions.into_iter().flatten()).join(" and "))
}

fn to_article(row: &Row) -> Article {
    Article {
        id: row.get(0),
        owner: row.get(1),
        feed: row.get(2),
        status: row.get(3),
        starred: row.get(4),
        title: row.get(5),
        content: row.get(6),
        tags: row.get(7),
        published: row.get(8),
    }
}

async fn seed(db: Db, Path((start, end)): Path<(i64, i64)>) -> Result<(), Failure> {
    let sql =
        "insert into entry select * from json_populate_recordset(null::entry, $1::text::json)";
    let articles = Vec::from_iter((start..end).map(|id| Article::generate(id, 0)));
    query(&db, sql, &[&serde_json::to_string(&articles).map_err(failure)?]).await.map(drop)
}

async fn mark(db: Db, Path(id): Path<i64>) -> Result<(), Failure> {
    let sql = "update entry set status = case status when 'read' then 'unread' else 'read' end
        where id = $1";
    query(&db, sql, &[&id]).await.map(drop)
}

async fn replace(db: Db, Path(id): Path<i64>) -> Result<(), Failure> {
    let sql = "update entry set (feed, status, starred, title, content, tags, published)
        = ($2, $3, $4, $5, $6, $7, $8::text::timestamptz) where id = $1";
    let Article { feed, status, starred, title, content, tags, published, .. } =
        Article::generate(id, new_id());
    query(&db, sql, &[&id, &feed, &status, &starred, &title, &content, &tags, &published])
        .await
        .map(drop)
}

async fn query(db: &Db, sql: &str, args: &[&(dyn ToSql + Sync)]) -> Result<Vec<Row>, Failure> {
    let client = db.get().await.map_err(failure)?;
    let statement = client.prepare_cached(sql).await.map_err(failure)?;
    client.query(&statement, args).await.map_err(failure)
}

/// The benchmark expects no error, so they all have the same status.
fn failure(error: impl std::fmt::Debug) -> Failure {
    (StatusCode::INTERNAL_SERVER_ERROR, format!("{error:?}"))
}
