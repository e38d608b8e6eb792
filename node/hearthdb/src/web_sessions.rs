//! A store for `tower-sessions`.

use std::collections::HashMap;
use std::time::Duration;

use async_trait::async_trait;
use hearthdb_model::limits::TTL_MS_MAX;
use hearthdb_store::{Code, Error, Key, Store, Table, Transaction};
use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use time::OffsetDateTime;
use tower_sessions_core::session::{Id, Record};
use tower_sessions_core::session_store::{self, Result, SessionStore};

/// By the hash of the ID. Sessions outlive deployments, so the keys and the rows are frozen.
const WEB_SESSIONS: Table<Row> = Table::new("web_sessions/");

/// A [`Record`] without its ID.
#[derive(Serialize, Deserialize)]
struct Row {
    data: HashMap<String, Value>,
    #[serde(with = "time::serde::rfc3339")]
    expires_at: OffsetDateTime,
}

/// Keeps the cookie sessions of `tower-sessions` 0.15 and `axum-login` 0.19, so that every node
/// recognizes a visitor. They are unrelated to the sessions that hold locks. The guide is
/// `docs/how-to/log-users-in.md` in the repository.
///
/// - A session is the key `web_sessions/HASH`. Its ID is a credential, so only the SHA-256 is stored.
/// - Loads are linearizable, also behind `LocalReads`. A logout takes effect on all nodes at once.
/// - An expired session does not load, and a TTL deletes it.
///
/// # Errors
/// Saving fails with `Backend` if the session has been deleted meanwhile, so that a slow request
/// does not undo a logout unless it calls `cycle_id`, and with `Encode` if it exceeds 1.5 MiB of JSON.
/// Any other error of the [`Store`] is `Backend`, or `Decode` if the key has a value that is not a
/// session.
#[derive(Debug, Clone)]
pub struct WebSessionStore {
    store: Store,
}

impl WebSessionStore {
    /// Keeps the sessions in `store`. In `App::setup`, pass `node.store()`.
    pub fn new(store: Store) -> Self {
        Self { store: store.current() }
    }

    /// Reads a session within a transaction or a live query. Pass `session.id()`. A live query that calls
    /// this ends when its visitor logs out on any node, and when the session expires or gets another ID.
    ///
    /// # Errors
    /// [`Code::Unauthenticated`] if there is no such session. Also those of [`Transaction::get`].
    pub async fn require(tx: &Transaction, id: Option<Id>) -> hearthdb_store::Result<Record> {
        let ended = || Error::new(Code::Unauthenticated, "there is no web session. Log in");
        let id = id.ok_or_else(ended)?;
        tx.get(key(&id)).await?.and_then(|row| row.into_record(id)).ok_or_else(ended)
    }

    async fn insert(&self, record: &Record) -> hearthdb_store::Result<u64> {
        self.store.insert(key(&record.id), &Row::new(record)).ttl(ttl(record)).await
    }
}

impl Row {
    fn new(record: &Record) -> Self {
        Self { data: record.data.clone(), expires_at: record.expiry_date }
    }

    /// Returns `None` if the session has expired. The leader deletes its key some time afterwards.
    fn into_record(self, id: Id) -> Option<Record> {
        let is_valid = self.expires_at > OffsetDateTime::now_utc();
        is_valid.then_some(Record { id, data: self.data, expiry_date: self.expires_at })
    }
}

fn ttl(record: &Record) -> Duration {
    let remaining = record.expiry_date - OffsetDateTime::now_utc();
    // A date in the past still has to replace the stored one.
    let ttl = Duration::try_from(remaining).unwrap_or_default();
    ttl.clamp(Duration::from_millis(1), Duration::from_millis(TTL_MS_MAX))
}

#[async_trait]
impl SessionStore for WebSessionStore {
    async fn create(&self, record: &mut Record) -> Result<()> {
        let mut created = self.insert(record).await;
        // An ID has 128 random bits, so a second collision is an error.
        if created.as_ref().is_err_and(|error| error.code() == Code::Duplicate) {
            record.id = Id::default();
            created = self.insert(record).await;
        }
        created.map(drop).map_err(convert)
    }

    async fn save(&self, record: &Record) -> Result<()> {
        let put = self.store.put(key(&record.id), &Row::new(record)).ttl(ttl(record));
        match put.if_exists().await {
            // After `Ok`, the layer would send the dead ID, which could replace a newer cookie.
            Err(error) if error.is_conflict() => Err(session_store::Error::Backend(
                "the web session was not saved, because it has expired or been deleted".to_owned(),
            )),
            saved => saved.map(drop).map_err(convert),
        }
    }

    async fn load(&self, id: &Id) -> Result<Option<Record>> {
        let entry = self.store.get(key(id)).await.map_err(convert)?;
        Ok(entry.and_then(|entry| entry.value.into_record(*id)))
    }

    async fn delete(&self, id: &Id) -> Result<()> {
        self.store.delete(key(id)).await.map(drop).map_err(convert)
    }
}

/// Hashes the text of the cookie, so that an operator can find a session with `sha256sum`.
fn key(id: &Id) -> Key<Row> {
    let hash = digest(&SHA256, id.to_string().as_bytes());
    WEB_SESSIONS.key(String::from_iter(hash.as_ref().iter().map(|byte| format!("{byte:02x}"))))
}

fn convert(error: Error) -> session_store::Error {
    let variant = match error.code() {
        Code::BodyTooLarge | Code::InvalidBody => session_store::Error::Encode,
        Code::UnexpectedValue => session_store::Error::Decode,
        _ => session_store::Error::Backend,
    };
    variant(format!("web session: {error}"))
}
