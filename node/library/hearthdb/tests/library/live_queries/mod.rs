//! Live queries.

mod audience;
mod checker;
mod endings;
mod results;
mod shared;

use axum::Router;
use axum::http::Response;
use axum::routing::get;
use futures_util::{Stream, StreamExt};
use hearth::{App, Index, Result, Role, Store, Table, Transaction};
use hearthdb_testkit::http::Client;
use http_body_util::{BodyDataStream, BodyExt};
use hyper::body::Incoming;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};

use crate::{empty_app, within_timeout};

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
struct Post {
    topic: u64,
    author: u64,
    likes: u64,
}

const POSTS: Table<Post, u64> = Table::new("app/posts/");
const BY_TOPIC: Index<Post, u64, u64> = POSTS.index(&["topic"]);
const AUTHORS: Table<u64, u64> = Table::new("app/authors/");

fn app() -> App {
    empty_app().index(BY_TOPIC)
}

fn post(topic: u64, author: u64) -> Post {
    Post { topic, author, likes: 0 }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Query {
    Key(u64),
    /// The first three posts from this one.
    Page(u64),
    /// The second and third post from the end.
    Newest,
    Count,
    TopicCount(u64),
    /// The first three posts of a topic, with their authors.
    Join(u64),
}

impl Query {
    async fn run(self, tx: &Transaction) -> Result<Value> {
        let posts = match self {
            Self::Key(name) => return Ok(json!(tx.get(POSTS.key(name)).await?)),
            Self::Count => return Ok(json!(tx.list(POSTS).count().await?)),
            Self::TopicCount(topic) => {
                return Ok(json!(tx.list(BY_TOPIC.equal(topic)).count().await?));
            }
            Self::Page(first) => tx.list(POSTS).range(first..).limit(3).await?,
            Self::Newest => tx.list(POSTS).reverse().offset(1).limit(2).await?,
            Self::Join(topic) => tx.list(BY_TOPIC.equal(topic)).limit(3).await?,
        };
        let mut rows = Vec::new();
        for post in posts {
            let author = match self {
                Self::Join(_) => tx.get(AUTHORS.key(post.value.author)).await?,
                _ => None,
            };
            rows.push(json!([post.name, post.value, author]));
        }
        Ok(rows.into())
    }
}

/// [`Query::run`] as the function of a shared query.
async fn run_shared(tx: &Transaction, query: Query) -> Result<Value> {
    query.run(tx).await
}

async fn next<T>(results: &mut (impl Stream<Item = Result<T>> + Unpin)) -> Result<T> {
    within_timeout(results.next()).await.unwrap()
}

/// The events of an `sse` response.
struct EventStream {
    body: BodyDataStream<Incoming>,
    received: Vec<u8>,
}

impl EventStream {
    fn new(response: Response<Incoming>) -> Self {
        assert_eq!(response.status(), 200);
        Self { body: response.into_body().into_data_stream(), received: Vec::new() }
    }

    /// Returns the lines of the next event, or `None` at the end.
    async fn next_event(&mut self) -> Option<String> {
        loop {
            let text = str::from_utf8(&self.received).unwrap();
            if let Some((event, rest)) = text.split_once("\n\n") {
                let event = event.to_owned();
                self.received = rest.into();
                return Some(event);
            }
            self.received.extend(within_timeout(self.body.next()).await?.unwrap());
        }
    }

    async fn next_without_heartbeats(&mut self) -> Option<String> {
        within_timeout(async {
            loop {
                let event = self.next_event().await?;
                if !event.starts_with("event: heartbeat") {
                    return Some(event);
                }
            }
        })
        .await
    }

    /// Returns the ID and the data of the next result.
    async fn next_result(&mut self) -> (String, String) {
        let event = self.next_without_heartbeats().await.unwrap();
        let (id, data) = event
            .strip_prefix("id: ")
            .and_then(|rest| rest.split_once("\ndata: "))
            .unwrap_or_else(|| panic!("{event}"));
        (id.to_owned(), data.to_owned())
    }
}

/// Returns `router` with a route from which [`store_of`] gets the store of a client.
fn exporting_stores(router: Router) -> (Router, UnboundedReceiver<Store>) {
    let (sender, stores) = unbounded_channel();
    let export = move |store: Store| async move { sender.send(store).unwrap() };
    (router.route("/store", get(export).route_layer(Role::Read)), stores)
}

async fn store_of(client: Client, stores: &mut UnboundedReceiver<Store>) -> Store {
    client.request_ok("GET /store", "").await.unwrap();
    stores.recv().await.unwrap()
}
