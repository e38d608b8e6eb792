//! A store for `tower-sessions`.
//!
//! That crate tells its store little. A logout calls `delete`. So does `cycle_id`, and only the `create`
//! after the handler shows the difference. A record therefore carries its [`Origin`], and a `delete` leaves
//! a [`Tombstone`]. The entries of a deleted session move to a new ID only once, and only if every deletion
//! has turned out to be a cycle:
//!
//! | While a request cycles the ID, another | Deletions | Cycles | Its `create` |
//! |---|--:|--:|---|
//! | does nothing | 1 | 1 | succeeds |
//! | logs out, before or after its `delete` | 2 | 1 | fails |
//! | cycles the ID too | 2 | 1 or 2 | succeeds for exactly one of them |
//! | finds no session, and so removes the cookie. It may be a logout, which then calls no `delete`. | 1 | 1 | fails |

mod row;

use std::any::Any;
use std::collections::BTreeSet;
use std::time::Duration;

use async_trait::async_trait;
use hearthdb_model::keys::{DELETED_WEB_SESSION_PREFIX, WEB_SESSION_PREFIX};
use hearthdb_model::limits::TTL_MS_MAX;
use hearthdb_server::transactions::local_store::LocalStore;
use hearthdb_store::{Code, Error, Store, Table, Transaction};
use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};
use time::OffsetDateTime;
use tower_sessions_core::session::{Id, Record};
use tower_sessions_core::session_store::{self, Result, SessionStore};

use crate::web_sessions::row::{Change, Origin, Row};

/// By the hash of the ID. Sessions outlive deployments, so the keys are frozen.
const WEB_SESSIONS: Table<Row> = Table::new(WEB_SESSION_PREFIX);
/// By the same hash.
const TOMBSTONES: Table<Tombstone> = Table::new(DELETED_WEB_SESSION_PREFIX);
/// Maximum time from a `cycle_id` to the end of its handler.
const TOMBSTONE_TTL: Duration = Duration::from_secs(600);

/// The trace of a deleted session.
#[derive(Default, Serialize, Deserialize)]
struct Tombstone {
    /// The session, for as long as it may get a new ID.
    row: Option<Row>,
    /// The number of calls of `delete`.
    deletions: usize,
    /// The [`Origin::load_id`] of each request that has asked for a new ID.
    cycles: BTreeSet<u64>,
}

/// Keeps the cookie sessions of `tower-sessions` 0.15 and `axum-login` 0.19, so that every node
/// recognizes a visitor. They are unrelated to the sessions that hold locks. The guide is
/// `docs/applications/hosting.md#log-users-in` in the repository.
///
/// - A session is the key `web_sessions/HASH`. Its ID is a credential, so only the SHA-256 is stored.
/// - Loads are linearizable, also behind `LocalReads`. A logout takes effect on all nodes at once, and ends
///   the live queries and watches of the requests that had loaded the session.
/// - A save changes only the entries that its request has changed. For that, a loaded [`Record`] has the
///   extra entry `hearth.origin`.
/// - An expired session does not load, and a TTL deletes it.
/// - It has the application's rights, also behind a `Role`.
///
/// # Errors
/// Saving fails with `Backend` if it could undo a logout, also after `cycle_id`, and with `Encode` if the
/// session exceeds 1.5 MiB of JSON. Any other error of the [`Store`] is `Backend`, or `Decode` if the key
/// has a value that is not a session.
#[derive(Debug, Clone)]
pub struct WebSessionStore {
    store: Store,
}

impl WebSessionStore {
    /// Keeps the sessions in `store`. In `App::setup`, pass `node.store()`.
    pub fn new(store: Store) -> Self {
        let sessions = Self { store: store.as_application() };
        if let Some(store) = sessions.local_store() {
            store.expect_web_sessions();
        }
        sessions
    }

    /// Reads a session within a transaction or a live query. Pass `session.id()`. A transaction that calls
    /// this commits only if its visitor has not logged out.
    ///
    /// # Errors
    /// [`Code::Unauthenticated`] if there is no such session. Also those of [`Transaction::get`].
    pub async fn require(tx: &Transaction, id: Option<Id>) -> hearthdb_store::Result<Record> {
        let ended = || Error::new(Code::Unauthenticated, "there is no web session. Log in");
        let id = id.ok_or_else(ended)?;
        let row = tx.get(WEB_SESSIONS.key(hash(&id))).await?;
        Ok(row.filter(Row::is_valid).ok_or_else(ended)?.into_record(id))
    }

    /// Returns `None` for a remote store.
    fn local_store(&self) -> Option<&LocalStore> {
        let backend: &dyn Any = &**self.store.backend().ok()?;
        backend.downcast_ref()
    }

    /// Lets the streams of the calling request last only while the session has the entries with these `names`.
    fn hold<'a>(&self, hash: &str, names: impl Iterator<Item = &'a String>) {
        let Some(store) = self.local_store() else { return };
        let names = Vec::from_iter(names.cloned());
        store.hold_web_session(WEB_SESSIONS.key(hash).as_str(), move |json| {
            let has_names = |row: &Row| names.iter().all(|name| row.data.contains_key(name));
            serde_json::from_slice(json).is_ok_and(|row| has_names(&row) && row.is_valid())
        });
    }

    /// Keeps a deleted session from getting a new ID.
    async fn prevent_cycle(&self, hash: &str) -> hearthdb_store::Result<()> {
        let store = self.store.current();
        let prevented = store.transact(async |tx| {
            if tx.get(TOMBSTONES.key(hash)).await?.is_some_and(|it| it.row.is_some()) {
                tx.replace(TOMBSTONES.key(hash), &Tombstone::default()).ttl(TOMBSTONE_TTL);
            }
            Ok(())
        });
        self.or_delete_both(hash, prevented.await).await
    }

    /// Completes a logout whose tombstone cannot be written. Without one, no cycle succeeds.
    async fn or_delete_both(
        &self,
        hash: &str,
        result: hearthdb_store::Result<()>,
    ) -> hearthdb_store::Result<()> {
        let code = result.as_ref().err().map(Error::code);
        if !matches!(code, Some(Code::StorageFull | Code::BodyTooLarge | Code::UnexpectedValue)) {
            return result;
        }
        let deleted = self.store.transact(async |tx| {
            tx.delete(WEB_SESSIONS.key(hash));
            tx.delete(TOMBSTONES.key(hash));
            Ok(())
        });
        deleted.await
    }
}

#[async_trait]
impl SessionStore for WebSessionStore {
    async fn create(&self, record: &mut Record) -> Result<()> {
        let change = Change::new(record).map_err(encode_error)?;
        let (wanted_id, ttl) = (record.id, ttl(record));
        let created = self.store.transact(async |tx| {
            let row = match &change.origin {
                Some(origin) => take_over(tx, origin).await?.and_then(|row| change.apply(row)),
                None => Some(change.to_row()),
            };
            let Some(row) = row else { return Ok(None) };
            // After `flush`, a record still has the ID of the cookie. Another collision is an error,
            // because an ID has 128 random bits.
            let id =
                if is_unused(tx, &hash(&wanted_id)).await? { wanted_id } else { Id::default() };
            tx.insert(WEB_SESSIONS.key(hash(&id)), &row).ttl(ttl);
            Ok(Some(row.into_record(id)))
        });
        *record = created.await.map_err(convert)?.ok_or_else(ended)?;
        let hash = hash(&record.id);
        self.hold(&hash, change.data.keys());
        Origin::add_to(record, hash).map_err(encode_error)
    }

    async fn save(&self, record: &Record) -> Result<()> {
        let change = Change::new(record).map_err(encode_error)?;
        let (hash, ttl) = (hash(&record.id), ttl(record));
        let key = WEB_SESSIONS.key(&hash);
        LocalStore::suspend_web_session(key.as_str());
        let saved = self.store.transact(async |tx| {
            let stored = tx.get(key.clone()).await?.filter(Row::is_valid);
            let Some(row) = stored.and_then(|row| change.apply(row)) else { return Ok(false) };
            tx.replace(key.clone(), &row).ttl(ttl);
            Ok(true)
        });
        if !saved.await.map_err(convert)? {
            // After `Ok`, the layer would send the dead ID, which could replace a newer cookie.
            return Err(ended());
        }
        self.hold(&hash, change.data.keys());
        Ok(())
    }

    async fn load(&self, id: &Id) -> Result<Option<Record>> {
        let hash = hash(id);
        let entry = self.store.current().get(WEB_SESSIONS.key(&hash)).await.map_err(convert)?;
        let Some(row) = entry.map(|entry| entry.value).filter(Row::is_valid) else {
            return self.prevent_cycle(&hash).await.map(|()| None).map_err(convert);
        };
        self.hold(&hash, row.data.keys());
        let mut record = row.into_record(*id);
        Origin::add_to(&mut record, hash).map_err(encode_error)?;
        Ok(Some(record))
    }

    async fn delete(&self, id: &Id) -> Result<()> {
        let hash = hash(id);
        let key = WEB_SESSIONS.key(&hash);
        LocalStore::suspend_web_session(key.as_str());
        let deleted = self.store.transact(async |tx| {
            let mut tombstone = match tx.get(key.clone()).await? {
                Some(row) => Tombstone { row: Some(row), ..Tombstone::default() },
                None => tx.get(TOMBSTONES.key(&hash)).await?.unwrap_or_default(),
            };
            tombstone.deletions += 1;
            tx.delete(key.clone());
            tx.replace(TOMBSTONES.key(&hash), &tombstone).ttl(TOMBSTONE_TTL);
            Ok(())
        });
        self.or_delete_both(&hash, deleted.await).await.map_err(convert)
    }
}

/// Returns the session that a record with a new ID continues, unless a logout may have ended it.
async fn take_over(tx: &Transaction, origin: &Origin) -> hearthdb_store::Result<Option<Row>> {
    let key = TOMBSTONES.key(&origin.hash);
    let row = match tx.get(key.clone()).await? {
        // The record is a copy, and its session may still exist.
        None => tx.get(WEB_SESSIONS.key(&origin.hash)).await?,
        Some(mut tombstone) => {
            tombstone.cycles.insert(origin.load_id);
            let has_only_cycles = tombstone.cycles.len() == tombstone.deletions;
            let row = tombstone.row.take_if(|_| has_only_cycles);
            tx.replace(key, &tombstone).ttl(TOMBSTONE_TTL);
            row
        }
    };
    Ok(row.filter(Row::is_valid))
}

async fn is_unused(tx: &Transaction, hash: &str) -> hearthdb_store::Result<bool> {
    let has_session = tx.get(WEB_SESSIONS.key(hash)).await?.is_some();
    Ok(!has_session && tx.get(TOMBSTONES.key(hash)).await?.is_none())
}

fn ttl(record: &Record) -> Duration {
    let remaining = record.expiry_date - OffsetDateTime::now_utc();
    // A date in the past still has to replace the stored one.
    let ttl = Duration::try_from(remaining).unwrap_or_default();
    ttl.clamp(Duration::from_millis(1), Duration::from_millis(TTL_MS_MAX))
}

/// Hashes the text of the cookie, so that an operator can find a session with `sha256sum`.
fn hash(id: &Id) -> String {
    hex::encode(digest(&SHA256, id.to_string().as_bytes()))
}

fn ended() -> session_store::Error {
    let detail = "the web session was not saved, because it has expired, or another request has deleted \
        it, changed its ID, or removed an entry that this one changes";
    session_store::Error::Backend(detail.to_owned())
}

fn encode_error(error: serde_json::Error) -> session_store::Error {
    session_store::Error::Encode(format!("web session: {error}"))
}

fn convert(error: Error) -> session_store::Error {
    let variant = match error.code() {
        Code::BodyTooLarge | Code::InvalidBody => session_store::Error::Encode,
        Code::UnexpectedValue => session_store::Error::Decode,
        _ => session_store::Error::Backend,
    };
    variant(format!("web session: {error}"))
}
