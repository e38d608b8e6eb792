//! The application of the commands `tables` and `beside`. It takes the flags of any node.
//!
//! It also compiles against the previous release, for `--baseline`.

use std::process::ExitCode;

use axum::extract::Path;
use axum::routing::{get, post};
use axum::{Json, Router};
use futures_util::TryStreamExt;
use hearth::{App, Error, Id, Job, Name, Queue, Result, Store, Table};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use versus_postgres::{SEED_BALANCE, USERS};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const ACCOUNTS: Table<i64, i64> = Table::new("accounts/");
const JOBS: Queue<i64> = Queue::new("jobs");
const RESULTS: Table<i64, i64> = Table::new("results/");
const TRANSACTION_ROWS: usize = 1000;

/// A row of one of the shapes in `tables/dataset.py`.
trait Row: Serialize + DeserializeOwned + Send + Sync + 'static {
    type Key: Name + DeserializeOwned;
    const TABLE: Table<Self, Self::Key> = Table::new("items/");

    fn slug(&self) -> &str;
    fn tag(&self) -> &str;
    fn set_tag(&mut self, tag: &str);
}

#[derive(Serialize, Deserialize)]
struct Narrow {
    slug: String,
    tag: String,
    topic: i64,
    author: i64,
    score: i64,
}

/// Has the times and the decimal as text, because no route computes with them.
#[derive(Serialize, Deserialize)]
struct Wide {
    slug: String,
    tag: String,
    topic: i64,
    author: Id,
    score: i64,
    account: Id,
    created_at: String,
    updated_at: Option<String>,
    price: String,
    is_public: bool,
    url: String,
    title: String,
    body: String,
}

macro_rules! impl_row {
    ($row:ty, $key:ty) => {
        impl Row for $row {
            type Key = $key;

            fn slug(&self) -> &str {
                &self.slug
            }

            fn tag(&self) -> &str {
                &self.tag
            }

            fn set_tag(&mut self, tag: &str) {
                tag.clone_into(&mut self.tag);
            }
        }
    };
}

impl_row!(Narrow, i64);
impl_row!(Wide, Id);

fn main() -> ExitCode {
    match std::env::var("VERSUS_SHAPE").as_deref() {
        Ok("wide") => run::<Wide>(),
        _ => run::<Narrow>(),
    }
}

fn run<R: Row>() -> ExitCode {
    let router = Router::new()
        .route("/empty", get(async || ()))
        .route("/get/{id}", get(balance))
        .route("/transfer/{from}/{to}", post(transfer))
        .route("/seed/users", post(seed_accounts))
        .route("/insert", post(insert::<R>))
        .route("/stream/{tag}", get(stream::<R>))
        .route("/for-each/{tag}", post(set_tags::<R>))
        .route("/delete", post(delete::<R>))
        .route("/jobs/{count}", post(enqueue))
        .route("/results", get(count_results));
    let mut app = App::new("tables", "0").worker(JOBS, 64, store_result);
    if std::env::var_os("VERSUS_BACKFILL").is_some() {
        let is_due = |row: &R| row.tag() != "filled";
        app = app.backfill("tags", R::TABLE, is_due, async |_, _, row| {
            row.set_tag("filled");
            Ok(())
        });
    }
    app.setup(async |app, (), _| Ok(app.serve(router))).main()
}

/// Inserts the rows of a file of JSON lines.
async fn insert<R: Row>(store: Store, Json(file): Json<String>) -> Result<()> {
    #[derive(Deserialize)]
    struct Keyed<K> {
        id: K,
    }

    let parse = |line: &&str| -> serde_json::Result<_> {
        let Keyed::<R::Key> { id } = serde_json::from_str(line)?;
        Ok((R::TABLE.key(id), serde_json::from_str::<R>(line)?))
    };
    let text = std::fs::read_to_string(file).map_err(Error::internal)?;
    for lines in Vec::from_iter(text.lines()).chunks(TRANSACTION_ROWS) {
        let rows: serde_json::Result<Vec<_>> = lines.iter().map(parse).collect();
        let rows = rows.map_err(Error::internal)?;
        let inserted = store.transact(async |tx| {
            for (key, row) in &rows {
                tx.insert(key, row);
            }
            Ok::<_, Error>(())
        });
        inserted.await?;
    }
    Ok(())
}

/// Returns the number of rows, the sum of the numbers in their slugs, and how many have `tag`.
async fn stream<R: Row>(store: Store, Path(tag): Path<String>) -> Result<Json<[u64; 3]>> {
    let [mut rows, mut sum, mut tagged] = [0; 3];
    let mut entries = store.list(R::TABLE).stream();
    while let Some(entry) = entries.try_next().await? {
        let number = entry.value.slug().trim_start_matches("slug-");
        rows += 1;
        sum += number.parse::<u64>().map_err(Error::internal)?;
        tagged += u64::from(entry.value.tag() == tag);
    }
    Ok(Json([rows, sum, tagged]))
}

async fn set_tags<R: Row>(store: Store, Path(tag): Path<String>) -> Result<Json<u64>> {
    let visited = store.list(R::TABLE).for_each(async move |_, _, row| {
        row.set_tag(&tag);
        Ok(())
    });
    visited.await.map(Json)
}

async fn delete<R: Row>(store: Store) -> Result<Json<u64>> {
    store.list(R::TABLE).delete().await.map(Json)
}

async fn enqueue(store: Store, Path(count): Path<i64>) -> Result<()> {
    for numbers in Vec::from_iter(0..count).chunks(TRANSACTION_ROWS) {
        let enqueued = store.transact(async |tx| {
            for number in numbers {
                tx.enqueue(JOBS, number);
            }
            Ok::<_, Error>(())
        });
        enqueued.await?;
    }
    Ok(())
}

async fn store_result(job: Job, number: i64) -> Result<()> {
    job.transact(async |tx| {
        tx.insert(RESULTS.key(number), &number);
        Ok(())
    })
    .await
}

async fn count_results(store: Store) -> Result<Json<u64>> {
    store.list(RESULTS).count().await.map(Json)
}

async fn seed_accounts(store: Store) -> Result<()> {
    store
        .transact(async |tx| {
            for id in 0..USERS {
                tx.put(ACCOUNTS.key(id), &SEED_BALANCE);
            }
            Ok(())
        })
        .await
}

async fn balance(store: Store, Path(id): Path<i64>) -> Result<Json<i64>> {
    Ok(Json(store.get(ACCOUNTS.key(id)).await?.ok_or_else(Error::not_found)?.value))
}

async fn transfer(store: Store, Path((from, to)): Path<(i64, i64)>) -> Result<()> {
    store
        .transact(async |tx| {
            for (id, amount) in [(from, -1), (to, 1)] {
                let balance = tx.get(ACCOUNTS.key(id)).await?.ok_or_else(Error::not_found)?;
                tx.put(ACCOUNTS.key(id), &(balance + amount));
            }
            Ok(())
        })
        .await
}
