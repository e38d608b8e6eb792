//! Ends the live queries and watches of a request together with its web sessions.
//!
//! `WebSessionStore` reports each session that a request loads or saves. A stream of that request then
//! watches the session's key, and checks it before it delivers an item. An item reaches a stream only after
//! it was applied, so that check sees every logout that precedes the item in the log.
//!
//! The request's own change of a session must not end its streams, and `cycle_id` even deletes the old key
//! long before it creates the new one. Such a session is *suspended* until it is saved, or the request ends.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use hearthdb_state::command::key::KeyRange;
use hearthdb_store::Error;
use hearthdb_store::backend::StreamGuard;
use tokio::sync::watch;

use crate::request::access::authorization::Authorization;
use crate::request::caller::Caller;
use crate::request::node_state::NodeState;
use crate::request::problem::{Code, Problem};
use crate::transactions::live::watched_view;
use crate::transactions::local_store::LocalStore;
use crate::transactions::read::read_entry;

/// The web sessions of one request, by their keys.
#[derive(Default)]
pub(super) struct WebSessions(watch::Sender<HashMap<String, Held>>);

struct Held {
    session: Arc<WebSession>,
    is_suspended: bool,
}

/// Returns whether a session with this JSON continues.
type Validator = Box<dyn Fn(&[u8]) -> bool + Send + Sync>;

struct WebSession {
    node: Weak<NodeState>,
    authorization: Authorization,
    key: String,
    /// A revision that includes the request's last write of the session.
    revision: u64,
    is_valid: Validator,
    /// The revision of the last value that was valid.
    validated_revision: AtomicU64,
}

impl LocalStore {
    /// Announces that requests to this node may have web sessions.
    pub fn expect_web_sessions(&self) {
        self.scheduler.has_web_sessions.store(true, Ordering::Relaxed);
    }

    /// Lets the streams of the calling request last only while `key` exists, with JSON that `is_valid`.
    /// It replaces the suspended sessions.
    pub fn hold_web_session(
        &self,
        key: &str,
        is_valid: impl Fn(&[u8]) -> bool + Send + Sync + 'static,
    ) {
        let Some(sessions) = Self::web_sessions_of_handler() else { return };
        let session = Arc::new(WebSession {
            node: self.scheduler.node.clone(),
            authorization: self.authorization.clone(),
            key: key.to_owned(),
            revision: self.scheduler.written_revision(),
            is_valid: Box::new(is_valid),
            validated_revision: AtomicU64::new(0),
        });
        sessions.0.send_modify(|sessions| {
            sessions.retain(|_, held| !held.is_suspended);
            sessions.insert(key.to_owned(), Held { session, is_suspended: false });
        });
    }

    /// Announces that the calling request is about to change or delete the session at `key`.
    pub fn suspend_web_session(key: &str) {
        let Some(sessions) = Self::web_sessions_of_handler() else { return };
        sessions.0.send_modify(|sessions| {
            if let Some(held) = sessions.get_mut(key) {
                held.is_suspended = true;
            }
        });
    }
}

impl WebSessions {
    /// Ends the suspensions, because the request will save nothing more.
    pub(super) fn resume(&self) {
        self.0.send_if_modified(|sessions| {
            let mut has_changed = false;
            for held in sessions.values_mut() {
                has_changed |= std::mem::take(&mut held.is_suspended);
            }
            has_changed
        });
    }

    fn active(&self) -> Vec<Arc<WebSession>> {
        let sessions = self.0.borrow();
        let active = sessions.values().filter(|held| !held.is_suspended);
        active.map(|held| Arc::clone(&held.session)).collect()
    }

    async fn validate(&self) -> Result<(), Error> {
        for session in self.active() {
            // The request itself may have changed it meanwhile.
            let is_active = || self.active().iter().any(|it| Arc::ptr_eq(it, &session));
            if !session.continues().await? && is_active() {
                return Err(Error::new(Code::Unauthenticated, "the web session has ended. Log in"));
            }
        }
        Ok(())
    }

    /// Validates the sessions, and waits until the result may have changed.
    async fn wait_for_change(&self) -> Result<(), Error> {
        let mut changes = self.0.subscribe();
        let mut watches = FuturesUnordered::new();
        for session in self.active() {
            let caller = Caller::upgrade(&session.node, &session.authorization)?;
            let reads = vec![(None, KeyRange::single(&session.key))];
            watches.push(caller.store().await?.watch_reads(reads));
        }
        // Boxed, because a stream keeps this future for as long as it waits.
        Box::pin(self.validate()).await?;
        tokio::select! {
            Some(()) = watches.next() => {}
            _ = changes.changed() => {}
        }
        Ok(())
    }
}

impl WebSession {
    async fn continues(&self) -> Result<bool, Problem> {
        let caller = Caller::upgrade(&self.node, &self.authorization)?;
        let record = watched_view(&caller, Some(self.revision)).await?.pin(&self.key);
        let validated_revision = self.validated_revision.load(Ordering::Relaxed);
        if record.as_ref().is_some_and(|record| record.revision == validated_revision) {
            return Ok(true);
        }
        let entry = read_entry(&caller, (), record).await?;
        let Some(entry) = entry.filter(|entry| (self.is_valid)(&entry.value)) else {
            return Ok(false);
        };
        self.validated_revision.store(entry.revision, Ordering::Relaxed);
        Ok(true)
    }
}

impl StreamGuard for WebSessions {
    fn check(self: Arc<Self>) -> BoxFuture<'static, Result<(), Error>> {
        Box::pin(async move { self.validate().await })
    }

    fn failure(self: Arc<Self>) -> BoxFuture<'static, Error> {
        Box::pin(async move {
            loop {
                if let Err(error) = self.wait_for_change().await {
                    return error;
                }
            }
        })
    }
}
