//! `hearthd` with a route for each limit of the library, and each follower of a table, for
//! `tests/acceptance/limits.py`.

use std::process::ExitCode;

use axum::extract::Path;
use axum::response::Response;
use axum::routing::{get, post};
use axum::{Json, Router};
use hearth::{Job, Queue, Result, Store, Table, Transaction};
use hearthdb_search::{Hits, Search};
use serde::{Deserialize, Serialize};

#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
struct Note {
    text: String,
    tags: Vec<u64>,
    /// Takes up to sixteen times the size of its JSON.
    data: serde_json::Value,
    is_stale: bool,
}

const NOTES: Table<Note, u64> = Table::new("notes/");
const LISTING: Search<Note, u64> = Search::new(NOTES, &["text"]).columns(&["tags[]"]);
const SCRATCH: Table<String, u64> = Table::new("scratch/");
const JOBS: Queue<String> = Queue::new("jobs");

fn main() -> ExitCode {
    let router = Router::new()
        .route("/search/{part}/{count}", post(search))
        .route("/list/{first}/{rows}", get(list))
        .route("/transact/{part}/{count}/{bytes}", post(transact))
        .route("/live/{first}/{rows}", get(live))
        .route("/for_each/{first}/{rows}", post(for_each));
    let refresh = async |_: &Transaction, _: u64, note: &mut Note| {
        note.is_stale = false;
        Ok(())
    };
    let app = hearthd::app().backfill("refresh", NOTES, |note| note.is_stale, refresh).worker(
        JOBS,
        1024,
        async |_: Job, _: String| Result::<()>::Ok(()),
    );
    hearth::unstable::with_search(app, LISTING.declaration()).serve(router).main()
}

/// Enlarges one `part` of a search to `count`.
async fn search(
    store: Store,
    Path((part, count)): Path<(String, usize)>,
    text: String,
) -> Result<Json<Vec<Note>>> {
    let query = LISTING.list(&store).matching(text);
    let hits: Hits<Note, u64> = match part.as_str() {
        "rows" => query.limit(count),
        "last" => query.reverse().limit(count),
        "filter" => query.filter(|note| note.is_stale),
        "conditions" => (0..count).fold(query, |query, tag| query.not_equal("tags", tag)),
        "values" => query.none_of("tags", 0..count),
        _ => (0..count).fold(query, |query, _| query.order_by("tags")),
    }
    .await?;
    Ok(Json(hits.into_iter().map(|entry| entry.value).collect()))
}

async fn list(store: Store, Path((first, rows)): Path<(u64, usize)>) -> Result<Json<Vec<Note>>> {
    let entries = store.list(NOTES).range(first..).limit(rows).await?;
    Ok(Json(entries.into_iter().map(|entry| entry.value).collect()))
}

/// Makes `count` steps of one kind, each with `bytes`.
async fn transact(
    store: Store,
    Path((part, count, bytes)): Path<(String, u64, usize)>,
) -> Result<()> {
    let text = "x".repeat(bytes);
    let transaction = store.transact(async |tx| {
        for number in 0..count {
            match part.as_str() {
                "get" => drop(tx.get(NOTES.key(number)).await?),
                "put" => _ = tx.put(SCRATCH.key(number), &text),
                _ => _ = tx.enqueue(JOBS, &text),
            }
        }
        tx.put(SCRATCH.key(count), "");
        Ok(())
    });
    transaction.await
}

async fn live(store: Store, Path((first, rows)): Path<(u64, u64)>) -> Result<Response> {
    let results = store.live(async move |tx| {
        let mut notes = Vec::new();
        for number in first..first + rows {
            notes.push(tx.get(NOTES.key(number)).await?);
        }
        Ok(notes)
    });
    Ok(hearth::sse(results.await?))
}

async fn for_each(store: Store, Path((first, rows)): Path<(u64, usize)>) -> Result<()> {
    store
        .list(NOTES)
        .range(first..)
        .limit(rows)
        .for_each(async |_, _, note: &mut Note| {
            note.is_stale = false;
            Result::<()>::Ok(())
        })
        .await
        .map(drop)
}
