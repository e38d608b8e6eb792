//! Locks and elections: `/v1/locks/{name}`, `/v1/elections/{name}`.
//!
//! A lock is held by a session. Each holder receives a fencing token that is greater than the
//! previous holder's. A paused process cannot know that it has lost its lock, so writes that depend
//! on the lock must go through [`Client::fenced`]. The store rejects them once the lock is lost.

use std::time::Duration;

pub use hearthdb_api::locks::AcquiredLock;
use hearthdb_api::locks::LockPage;
use hyper::Method;
use tokio::time::Instant;

use crate::client::{Call, Client};
use crate::error::{Code, Error, none_if};
use crate::path::{Query, resource_path};
use crate::retry::RequestKind;
use crate::sessions::Session;
use crate::wire::format_ms;

/// Maximum wait per request. The session keeps its queue entry between requests, so an unresponsive
/// node delays the acquisition by at most this long.
const WAIT_PER_REQUEST_MAX: Duration = Duration::from_secs(10);

/// Parameters for acquiring a lock.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LockRequest {
    /// Maximum number of concurrent holders: 1 for a lock, more for a semaphore. All contenders
    /// must use the same value.
    pub permits: u32,
    /// For an election, the value to publish while holding the lock. At most 4,096 bytes.
    pub value: Option<String>,
}

impl Default for LockRequest {
    /// Returns a request for an exclusive lock.
    fn default() -> Self {
        Self { permits: 1, value: None }
    }
}

/// A session that holds a lock or is waiting for it.
pub type Contender = hearthdb_api::locks::Contender<'static>;
/// The current state of a lock.
pub type Lock = hearthdb_api::locks::Lock<'static>;

impl Client {
    /// Returns the holders and waiters of a lock.
    pub async fn get_lock(&self, name: &str) -> Result<Lock, Error> {
        self.read(resource_path("/v1/locks", "lock", name)?).await
    }

    /// Returns all held locks whose names start with `prefix`.
    pub async fn list_locks(&self, prefix: &str) -> Result<Vec<Lock>, Error> {
        let (mut locks, mut after) = (Vec::new(), None::<String>);
        loop {
            let path = Query::new("/v1/locks")
                .with("prefix", prefix)
                .with("limit", 1000)
                .with_optional("after", after);
            let page: LockPage<'_> = self.read(path.finish()).await?;
            locks.extend(page.items);
            after = page.next.map(Into::into);
            if after.is_none() {
                return Ok(locks);
            }
        }
    }

    /// Makes one attempt to acquire a lock for a session, waiting at most `wait`.
    ///
    /// Returns `None` if other sessions hold the lock. If `wait` is nonzero, the session then keeps
    /// its queue entry, and a later call succeeds once the entry has reached the front of the
    /// queue.
    pub async fn acquire_lock(
        &self,
        name: &str,
        session: u64,
        request: &LockRequest,
        wait: Duration,
    ) -> Result<Option<AcquiredLock>, Error> {
        if request.value.is_some() && request.permits != 1 {
            return Err(Error::Usage(format!(
                "an election requires exactly 1 permit, but {} were requested: omit the value",
                request.permits
            )));
        }
        let base = if request.value.is_some() { "/v1/elections" } else { "/v1/locks" };
        let mut path = Query::new(resource_path(base, "lock", name)?).with("session", session);
        if request.permits != 1 {
            path = path.with("permits", request.permits);
        }
        if !wait.is_zero() {
            path = path.with("wait", format_ms(wait)).with("keep", "true");
        }
        let mut call =
            Call { method: Method::PUT, ..Call::get(RequestKind::AcquireLock, path.finish()) };
        call.body = request.value.clone().unwrap_or_default().into();
        let deadline = Instant::now() + wait + self.options().request_timeout;
        let response = none_if(Code::LockTaken, self.call_until(call, deadline).await)?;
        response.map(|response| response.json()).transpose()
    }

    /// Releases a lock or cancels the session's queue entry. Returns `false` if the session had
    /// neither.
    pub async fn release_lock(&self, name: &str, session: u64) -> Result<bool, Error> {
        let path =
            Query::new(resource_path("/v1/locks", "lock", name)?).with("session", session).finish();
        let result = self.write_idempotent(Method::DELETE, path).await;
        Ok(none_if(Code::LockLost, result)?.is_some())
    }
}

impl Session {
    /// Waits for a lock in FIFO order. Returns `None` if it was not acquired by `deadline`.
    ///
    /// Dropping the future leaves the session in the queue. Call [`Client::release_lock`] to remove
    /// it.
    pub async fn lock(
        &self,
        name: &str,
        request: &LockRequest,
        deadline: Option<Instant>,
    ) -> Result<Option<AcquiredLock>, Error> {
        loop {
            let remaining =
                deadline.map(|deadline| deadline.saturating_duration_since(Instant::now()));
            let wait = remaining
                .map_or(WAIT_PER_REQUEST_MAX, |remaining| remaining.min(WAIT_PER_REQUEST_MAX));
            match self.client().acquire_lock(name, self.id(), request, wait).await {
                Ok(None) => {}
                // Another request cancelled the queue entry. If the session has expired or was
                // closed, the next attempt reports that.
                Err(error) if error.has_code(Code::LockLost) && !wait.is_zero() => {
                    continue;
                }
                result => return result,
            }
            if wait < WAIT_PER_REQUEST_MAX {
                self.client().release_lock(name, self.id()).await?;
                return Ok(None);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mock_server::{MockServer, client_with, json, problem, rejection};
    use crate::options::Options;
    use crate::sessions::NewSession;

    #[tokio::test]
    async fn lock_wait_survives_cancelled_queue_entry_and_interruption() {
        let cancelled = rejection(412, "lock_lost");
        let interrupted = problem(503, "wait_interrupted", true, "unknown");
        let first = MockServer::start(vec![
            json(r#"{"session":2,"ttl_ms":10000}"#),
            cancelled,
            interrupted,
        ])
        .await;
        let second = MockServer::start(vec![json(r#"{"name":"job","token":5,"session":2}"#)]).await;
        let client = client_with(&[&first.endpoint, &second.endpoint], Options::default());
        let client = client.fenced("outer/1".parse().unwrap());
        let new_session = NewSession { ttl: Duration::from_secs(3600), name: String::new() };
        let session = client.open_session_with_keepalive(&new_session).await.unwrap();
        assert_eq!(
            session.lock("job", &LockRequest::default(), None).await.unwrap().unwrap().token,
            5
        );
        assert!(
            first.header_values("if-fence").concat().is_empty(),
            "only store writes are fenced"
        );
    }
}
