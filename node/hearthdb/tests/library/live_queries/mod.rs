//! Live queries.

mod checker;
mod endings;
mod results;

use futures_util::{Stream, StreamExt};
use hearth::{App, Index, QueryResult, Result, Table, Transaction};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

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

#[derive(Debug, Clone, Copy, PartialEq)]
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

async fn next<R>(
    results: &mut (impl Stream<Item = Result<QueryResult<R>>> + Unpin),
) -> Result<QueryResult<R>> {
    within_timeout(results.next()).await.unwrap()
}
