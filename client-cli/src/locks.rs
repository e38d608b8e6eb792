//! Locks and elections: `/v1/locks/{name}`, `/v1/elections/{name}`.
//!
//! A lock belongs to a session. Each holder has a token, a number that grows from one to the next. A process that was stopped
//! does not know that it has lost its lock: what it must not write then has to be written through [`Client::fenced`], and the store
//! refuses it.

use std::time::Duration;

use hyper::Method;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::client::{Call, Client};
use crate::error::{Error, LOCK_TAKEN};
use crate::path::{Query, below};
use crate::retry::Kind;
use crate::sessions::Session;
use crate::wire::ms_text;

/// One request waits so long. The place is kept, so that a node which hangs costs no more than that.
const WAIT: Duration = Duration::from_secs(10);

/// How a lock is wanted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Wanted {
    /// How many may hold it at once: 1 for a lock, more for a semaphore. All who want it say the same.
    pub permits: u32,
    /// What to announce while it is held, for an election; up to 4,096 bytes.
    pub value: Option<String>,
}

impl Default for Wanted {
    /// A lock for one.
    fn default() -> Self {
        Self { permits: 1, value: None }
    }
}

/// A lock that a session holds.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct Held {
    /// The lock.
    pub name: String,
    /// Grows from holder to holder.
    pub token: u64,
}

impl Held {
    /// What the header `If-Fence` takes: a write with it is refused when the lock is not held by this token any more.
    pub fn fence(&self) -> String {
        format!("{}/{}", utf8_percent_encode(&self.name, NON_ALPHANUMERIC), self.token)
    }
}

/// Who holds a lock, or waits for it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Party {
    /// Its session.
    pub session: u64,
    /// What it holds the lock by, now or later.
    pub token: u64,
    /// What it announces, if anything.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub value: Option<String>,
}

/// A lock.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lock {
    /// What it is called.
    pub name: String,
    /// How many may hold it at once; `None` when nobody wants it.
    pub permits: Option<u32>,
    /// Who holds it.
    pub holders: Vec<Party>,
    /// Who waits for it, the next one first.
    pub waiting: Vec<Party>,
}

#[derive(Deserialize)]
struct Page {
    items: Vec<Lock>,
    next: Option<String>,
}

impl Client {
    /// Who holds a lock, and who waits for it.
    pub async fn lock(&self, name: &str) -> Result<Lock, Error> {
        self.call(Call::get(Kind::Read, below("/v1/locks", "lock", name)?)).await?.json()
    }

    /// All locks that somebody holds, and whose names begin with `prefix`.
    pub async fn locks(&self, prefix: &str) -> Result<Vec<Lock>, Error> {
        let (mut all, mut after) = (Vec::new(), None::<String>);
        loop {
            let mut path = Query::of("/v1/locks").with("prefix", prefix).with("limit", "1000");
            if let Some(after) = &after {
                path = path.with("after", after);
            }
            let page: Page = self.call(Call::get(Kind::Read, path.finish())).await?.json()?;
            all.extend(page.items);
            after = page.next;
            if after.is_none() {
                return Ok(all);
            }
        }
    }

    /// Takes a lock for a session, once, and waits for it at most so long. `None` when others hold it; the session keeps its
    /// place then, if it was to wait, and has the lock when it asks again and its turn has come.
    pub async fn take_lock(
        &self,
        name: &str,
        session: u64,
        wanted: &Wanted,
        wait: Duration,
    ) -> Result<Option<Held>, Error> {
        if wanted.value.is_some() && wanted.permits != 1 {
            return Err(Error::Usage(format!(
                "an election has 1 permit, not {}: omit the value",
                wanted.permits
            )));
        }
        let base = if wanted.value.is_some() { "/v1/elections" } else { "/v1/locks" };
        let mut path = Query::of(below(base, "lock", name)?).with("session", &session.to_string());
        if wanted.permits != 1 {
            path = path.with("permits", &wanted.permits.to_string());
        }
        if !wait.is_zero() {
            path = path.with("wait", &ms_text(wait)).with("keep", "true");
        }
        let mut call = Call { method: Method::PUT, ..Call::get(Kind::Place, path.finish()) };
        call.body = wanted.value.clone().unwrap_or_default().into();
        let deadline = Instant::now() + wait + self.options().request_timeout;
        match self.call_until(call, deadline).await {
            Ok(answer) => Ok(Some(answer.json()?)),
            Err(error) if error.has_code(LOCK_TAKEN) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Gives up a lock, or the place among those who wait for it; false when the session had neither.
    pub async fn leave_lock(&self, name: &str, session: u64) -> Result<bool, Error> {
        let path =
            Query::of(below("/v1/locks", "lock", name)?).with("session", &session.to_string()).finish();
        match self.write_once(Method::DELETE, path).await {
            Ok(_) => Ok(true),
            Err(error) if error.has_code("lock_lost") => Ok(false),
            Err(error) => Err(error),
        }
    }
}

impl Session {
    /// Waits for a lock, behind all who came before; `None` when it was not to be had until `deadline`. Whoever gives up
    /// otherwise, by dropping this, keeps the place: [`Client::leave_lock`] gives it up.
    pub async fn lock(
        &self,
        name: &str,
        wanted: &Wanted,
        deadline: Option<Instant>,
    ) -> Result<Option<Held>, Error> {
        loop {
            let left = deadline.map(|deadline| deadline.saturating_duration_since(Instant::now()));
            let wait = left.map_or(WAIT, |left| left.min(WAIT));
            match self.client().take_lock(name, self.id(), wanted, wait).await {
                Ok(None) => {}
                // Another request cancelled the queue entry. If the session has ended, the next attempt says so.
                Err(error) if error.has_code("lock_lost") && !wait.is_zero() => continue,
                result => return result,
            }
            if wait < WAIT {
                self.client().leave_lock(name, self.id()).await?;
                return Ok(None);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::options::Options;
    use crate::responder::{Responder, json, problem};
    use crate::sessions::NewSession;

    #[tokio::test]
    async fn a_wait_survives_a_cancelled_queue_entry_and_an_interruption() {
        let cancelled = problem("412 Precondition Failed", "lock_lost", false, "not_applied");
        let interrupted = problem("503 Service Unavailable", "wait_interrupted", true, "unknown");
        let first = Responder::start(vec![json(r#"{"session":2}"#), cancelled, interrupted]).await;
        let second = Responder::start(vec![json(r#"{"name":"job","token":5}"#)]).await;
        let client = Client::new(vec![first.endpoint.clone(), second.endpoint.clone()], Options::default());
        let client = client.unwrap().fenced("outer/1".parse().unwrap());
        let new = NewSession { ttl: Duration::from_secs(3600), name: String::new() };
        let session = client.keep_session(&new).await.unwrap();
        assert_eq!(session.lock("job", &Wanted::default(), None).await.unwrap().unwrap().token, 5);
        let mut headers = first.asked().into_iter().flat_map(|request| request.headers);
        assert!(!headers.any(|header| header.starts_with("if-fence")), "only store writes are fenced");
    }
}
