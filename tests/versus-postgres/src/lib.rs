//! The data model and the seed data that the services share.

pub mod lists;

use std::sync::LazyLock;
use std::sync::atomic::{AtomicI64, Ordering::Relaxed};
use std::time::UNIX_EPOCH;

use axum::Router;
use axum::serve::ListenerExt;
use serde::{Deserialize, Serialize};

pub type BoxError = Box<dyn std::error::Error + Send + Sync>;

// `services.py` repeats some of these for its requests, and to check the totals.
pub const SEED_POSTS: i64 = 50_000;
pub const TOPICS: i64 = 100;
/// Each user is an author, and has an account.
pub const USERS: i64 = 10_000;
/// The number of authors with seed posts. It is a prime, so that every topic has many of them.
pub const SEED_AUTHORS: i64 = 9_973;
pub const SEED_BALANCE: i64 = 1_000_000;
pub const BODY_BYTES: usize = 200;
pub const PAGE_ROWS: usize = 20;

#[derive(Clone, Serialize, Deserialize)]
pub struct Post {
    /// Unique among all posts.
    pub slug: String,
    pub topic: i64,
    pub author: i64,
    pub body: String,
}

impl Post {
    pub fn seed(id: i64) -> Self {
        let (slug, body) = (format!("seed-{id}"), "x".repeat(BODY_BYTES));
        Self { slug, topic: id % TOPICS, author: id % SEED_AUTHORS, body }
    }
}

#[derive(Serialize)]
pub struct PageRow {
    pub post: Post,
    pub author_name: String,
}

/// A row of the command `search`.
#[derive(Serialize, Deserialize)]
pub struct Document {
    pub id: i64,
    pub scope: i64,
    pub title: String,
    pub body: String,
}

#[derive(Deserialize)]
pub struct SearchParameters {
    pub q: String,
    pub scope: Option<i64>,
    /// Whether `q` is one word, which is a prefix.
    #[serde(default)]
    pub is_prefix: bool,
}

/// The sums that show whether every acknowledged write was applied once.
#[derive(Serialize)]
pub struct Totals {
    pub posts: i64,
    pub money: i64,
    pub hot: i64,
}

/// Returns an ID that grows with time and needs no coordination. Its last decimal digit is the
/// variable `VERSUS_INSTANCE`, so that the IDs of two instances never collide.
pub fn new_id() -> i64 {
    static INSTANCE: LazyLock<i64> = LazyLock::new(|| {
        std::env::var("VERSUS_INSTANCE")
            .map_or(0, |digit| digit.parse().expect("VERSUS_INSTANCE must be a digit"))
    });
    static NEXT_US: AtomicI64 = AtomicI64::new(0);
    NEXT_US.fetch_max(UNIX_EPOCH.elapsed().unwrap_or_default().as_micros() as i64, Relaxed);
    NEXT_US.fetch_add(1, Relaxed) * 10 + *INSTANCE
}

/// Runs `axum::serve` with `TCP_NODELAY`, which Hearth sets too.
pub async fn serve(address: &str, router: Router) -> Result<(), BoxError> {
    let listener = tokio::net::TcpListener::bind(address).await?;
    Ok(axum::serve(listener.tap_io(|tcp| drop(tcp.set_nodelay(true))), router).await?)
}
