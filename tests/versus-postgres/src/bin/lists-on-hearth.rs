//! The list page of a feed reader on Hearth. It takes the flags of any node.

use std::process::ExitCode;

use axum::extract::{Path, Query};
use axum::routing::{get, post};
use axum::{Json, Router};
use hearth::{App, Result, Search, Store, Table};
use versus_postgres::lists::{Article, Listing, PAGE_ROWS, Page};
use versus_postgres::new_id;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const ENTRIES: Table<Article, i64> = Table::new("entries/");
const COLUMNS: &[&str] =
    &["status", "starred", "feed", "tags[]", "title::lower", "published::time"];
const LISTING: Search<Article, i64, i64> = Search::new(ENTRIES, &["title", "content::html"])
    .scoped_by("owner")
    .language("english")
    .columns(COLUMNS);
const WITHOUT_TEXT: Search<Article, i64, i64> =
    Search::new(ENTRIES, &[]).scoped_by("owner").columns(COLUMNS);

fn main() -> ExitCode {
    let router = Router::new()
        .route("/entries/{owner}", get(list))
        .route("/count-without-text/{owner}", get(count_without_text))
        .route("/seed/{start}/{end}", post(seed))
        .route("/mark/{id}", post(mark))
        .route("/replace/{id}", post(replace));
    let app = App::new("lists", "0").table(ENTRIES);
    let app = match std::env::var("VERSUS_SEARCH").as_deref() {
        Ok("columns") => app.search(WITHOUT_TEXT),
        Ok("columns and text") => app.search(LISTING),
        _ => app,
    };
    app.serve(router).main()
}

async fn list(store: Store, Path(owner): Path<i64>, page: Query<Page>) -> Result<Json<Listing>> {
    let Query(page) = page;
    let feeds = page.feeds().map_err(hearth::Error::internal)?;
    let query = LISTING.within(owner).list(&store);
    let (hits, total) = query
        .when(page.text, |query, text| query.matching(text))
        .when(page.status, |query, status| query.equal("status", status))
        .when(page.starred, |query, starred| query.equal("starred", starred))
        .when(feeds, |query, feeds| query.one_of("feed", feeds))
        .when(page.tag, |query, tag| query.equal("tags", tag))
        .order_by(page.sort)
        .offset(page.offset)
        .limit(PAGE_ROWS)
        .with_total()
        .await?;
    let entries = hits.into_iter().map(|hit| hit.value).collect();
    Ok(Json(Listing { total, entries }))
}

async fn count_without_text(store: Store, Path(owner): Path<i64>) -> Result<Json<u64>> {
    Ok(Json(WITHOUT_TEXT.within(owner).list(&store).limit(0).with_total().await?.1))
}

async fn seed(store: Store, Path((start, end)): Path<(i64, i64)>) -> Result<()> {
    store
        .transact(async |tx| {
            (start..end).for_each(|id| _ = tx.put(ENTRIES.key(id), &Article::generate(id, 0)));
            Ok(())
        })
        .await
}

async fn mark(store: Store, Path(id): Path<i64>) -> Result<()> {
    let marked = store.update(ENTRIES.key(id), |entry| {
        let entry = entry.ok_or_else(hearth::Error::not_found)?;
        let status = if entry.status == "read" { "unread" } else { "read" }.to_owned();
        Ok(Article { status, ..entry })
    });
    marked.await.map(drop)
}

async fn replace(store: Store, Path(id): Path<i64>) -> Result<()> {
    store.put(ENTRIES.key(id), &Article::generate(id, new_id())).await.map(drop)
}
