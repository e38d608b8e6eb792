//! A link shortener on three nodes, without a database: `cargo run -- dev`.

use std::net::SocketAddr;
use std::process::ExitCode;
use std::time::Duration;

use axum::extract::ws::{WebSocket, WebSocketUpgrade};
use axum::extract::{ConnectInfo, Path, Query};
use axum::http::{StatusCode, Uri};
use axum::response::{Html, IntoResponse, Response};
use axum::routing::{delete, get, post};
use axum::{Form, Json, Router};
use futures_util::StreamExt;
use hearth::{App, Code, Error, Event, Events, Key, Once, Result, Role, Search, Store, Table};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

const LINKS: Table<String> = Table::new("links/");
/// The links that have a title, and so can be found.
const LISTINGS: Table<Listing> = Table::new("listings/");
const TEXT: Search<Listing> = Search::new(LISTINGS, &["title", "url"]);
/// The clicks of each link. They expire just after it.
const CLICKS: Table<i64> = Table::new("clicks/");
/// The links that each client has tried to create in the current minute.
const ATTEMPTS: Table<i64> = Table::new("attempts/");
/// The names and clicks of the ten most popular links.
const TOP: Key<Vec<(String, i64)>> = Key::new("top");

const ATTEMPTS_MAX: i64 = 10;
const MINUTE: Duration = Duration::from_secs(60);

// With glibc's allocator, lasting load can double the memory.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    app().main()
}

fn app() -> App {
    let router = Router::new()
        .route("/", get(Html(include_str!("index.html"))))
        .route("/links", post(create))
        .route("/links/{name}", delete(remove).route_layer(Role::Write))
        .route("/go/{name}", get(follow))
        .route("/search", get(search))
        .route("/top", get(top))
        .route("/feed", get(feed));
    App::new("link-shortener", env!("CARGO_PKG_VERSION"))
        .search(TEXT)
        .serve(router)
        .singleton("rank", rank)
}

#[derive(Deserialize)]
struct NewLink {
    name: String,
    url: String,
    #[serde(default)]
    title: String,
    /// The lifetime of the link. The default is 30 days.
    seconds: Option<u64>,
}

#[derive(Serialize, Deserialize)]
struct Listing {
    title: String,
    url: String,
}

#[derive(Deserialize)]
struct SearchParameters {
    q: String,
}

/// A client that repeats its request with an `Idempotency-Key` gets the first response, not a 409.
async fn create(
    ConnectInfo(client): ConnectInfo<SocketAddr>,
    Once(once, Form(link)): Once<Form<NewLink>>,
) -> Result<(StatusCode, String)> {
    let is_name = (1..=32).contains(&link.name.len())
        && link.name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-');
    let url = link.url.parse::<Uri>().ok();
    if !is_name || !url.is_some_and(|url| matches!(url.scheme_str(), Some("http" | "https"))) {
        let detail = "send a name of 1 to 32 letters, digits or hyphens, and an http(s) URL";
        return Err(Error::new(Code::InvalidBody, detail));
    }
    let ttl = Duration::from_secs(link.seconds.unwrap_or(30 * 24 * 3600));
    // The clients are anonymous, and the result is no secret.
    let is_created = once.transact("", async |tx| {
        // The limit holds for the whole cluster, whichever nodes the client uses.
        let attempts = &ATTEMPTS.key(client.ip());
        match tx.get(attempts).await? {
            None => tx.insert(attempts, &1).ttl(MINUTE),
            Some(..ATTEMPTS_MAX) => tx.add(attempts, 1),
            Some(_) => return Err(Error::new(Code::Overloaded, "try again in a minute")),
        }
        // A `Duplicate` would fail the transaction, so the attempt would not count.
        let is_free = tx.get(LINKS.key(&link.name)).await?.is_none();
        if is_free {
            tx.insert(LINKS.key(&link.name), &link.url).ttl(ttl);
            if !link.title.is_empty() {
                let listing = Listing { title: link.title.clone(), url: link.url.clone() };
                tx.put(LISTINGS.key(&link.name), &listing).ttl(ttl);
            }
            // If the counter expired first, a click would bring it back without a TTL.
            tx.put(CLICKS.key(&link.name), &0).ttl(ttl.saturating_add(Duration::from_secs(1)));
        }
        Ok(is_free)
    });
    Ok(match is_created.await? {
        true => (StatusCode::CREATED, format!("/go/{}\n", link.name)),
        false => (StatusCode::CONFLICT, "name taken\n".to_owned()),
    })
}

/// A load balancer may repeat a GET after a crash, so a click can count twice.
async fn follow(store: Store, Path(name): Path<String>) -> Result<impl IntoResponse> {
    store
        .transact(async |tx| {
            let url = tx.get(LINKS.key(&name)).await?.ok_or_else(Error::not_found)?;
            // Unlike a get and a put, this does not conflict with other clicks. It keeps the TTL.
            tx.add(CLICKS.key(&name), 1);
            // axum's `Redirect` refuses a URL that is not ASCII.
            Ok((StatusCode::TEMPORARY_REDIRECT, [("location", url.into_bytes())]))
        })
        .await
}

async fn remove(store: Store, Path(name): Path<String>) -> Result<StatusCode> {
    store
        .transact(async |tx| {
            tx.delete(LINKS.key(&name));
            tx.delete(LISTINGS.key(&name));
            tx.delete(CLICKS.key(&name));
            Ok(StatusCode::NO_CONTENT)
        })
        .await
}

async fn search(store: Store, Query(search): Query<SearchParameters>) -> Result<Json<Value>> {
    let hits = TEXT.find(&store, &search.q).as_you_type().await?;
    let results = hits.iter().map(|hit| {
        let title = hits.highlight(&hit.value.title);
        let url = hits.highlight(&hit.value.url);
        json!({"name": hit.name, "title": title, "url": url})
    });
    Ok(Json(results.collect()))
}

async fn top(store: Store) -> Result<Json<Vec<(String, i64)>>> {
    Ok(Json(store.get(TOP).await?.map_or_default(|entry| entry.value)))
}

/// A WebSocket with the clicks of every link, and then each click on any node.
async fn feed(store: Store, upgrade: WebSocketUpgrade) -> Result<Response> {
    let events = store.watch(CLICKS).with_current().await?;
    Ok(upgrade.max_message_size(1024).on_upgrade(|socket| send_clicks(socket, events)))
}

async fn send_clicks(mut socket: WebSocket, mut events: Events<i64>) {
    loop {
        let message = tokio::select! {
            event = events.next() => match event {
                Some(Ok(Event::Put(entry))) => json!({"name": entry.name, "clicks": entry.value}),
                Some(Ok(_)) => continue,
                Some(Err(_)) | None => return,
            },
            // Reading notices a client that has gone.
            received = socket.recv() => match received {
                Some(Ok(_)) => continue,
                Some(Err(_)) | None => return,
            },
        };
        if socket.send(message.to_string().into()).await.is_err() {
            return;
        }
    }
}

/// Runs on one node at a time, and moves to another if that node fails.
async fn rank(store: Store) -> Result<()> {
    loop {
        let clicks = store.list(CLICKS).await?.into_iter();
        let mut top: Vec<_> = clicks.map(|entry| (entry.name, entry.value)).collect();
        top.sort_by_key(|(_, clicks)| -clicks);
        top.truncate(10);
        if store.get(TOP).await?.is_none_or(|entry| entry.value != top) {
            store.put(TOP, &top).await?;
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}

#[cfg(test)]
mod tests;
