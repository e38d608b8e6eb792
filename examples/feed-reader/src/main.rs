//! The list page of a feed reader, on three nodes: `cargo run -- dev`. The page itself is in `entries.rs`.
//!
//! The user is a part of the path. A real service takes it from the login, as `examples/login` does.

mod entries;
mod samples;
#[cfg(test)]
mod tests;

use std::process::ExitCode;

use axum::extract::Path;
use axum::response::Html;
use axum::routing::{get, put};
use axum::{Json, Router};
use hearth::{App, Error, Result, Store};

use crate::entries::{Article, ENTRIES, LISTING};

// With glibc's allocator, lasting load can double the memory.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    app().main()
}

fn app() -> App {
    let router = Router::new()
        .route("/", get(Html(include_str!("index.html"))))
        .route("/users/{user}/entries", get(entries::list))
        .route("/users/{user}/entries/{id}/starred", put(star));
    let app = App::new("feed-reader", env!("CARGO_PKG_VERSION")).search(LISTING).serve(router);
    app.setup(async |app, (), node| {
        samples::insert(&node.store()).await?;
        Ok(app)
    })
}

/// The next page on any node has this change.
async fn star(
    store: Store,
    Path((user, id)): Path<(u64, u64)>,
    Json(starred): Json<bool>,
) -> Result<()> {
    store
        .transact(async |tx| {
            let article = tx.get(ENTRIES.key(id)).await?.filter(|it| it.user == user);
            let article = article.ok_or_else(Error::not_found)?;
            tx.put(ENTRIES.key(id), &Article { starred, ..article });
            Ok(())
        })
        .await
}
