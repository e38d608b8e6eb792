//! Sessions: `/v1/sessions`. A session stays alive as long as it is renewed. When it expires or is
//! closed, its keys are deleted and its locks are released.
//!
//! [`Client::open_session_with_keepalive`] renews a session in the background. The guaranteed
//! lifetime is measured from the time a renewal was *sent*: the cluster keeps the session alive for
//! a full TTL from that point, even across leader changes. The client uses the local monotonic
//! clock, which stops while the machine is suspended. Writes that must be safe in that case too
//! need the lock's fencing token (see [`locks`](crate::locks)).
//!
//! A restore keeps a session but drops its locks, so a [`Session`] is lost once another cluster
//! renews it.

use std::fmt;
use std::time::Duration;

use hearthdb_api::headers::HEARTH_CLUSTER_ID;
use hearthdb_api::sessions::{OpenedSession, SessionPage};
use hyper::Method;
use hyper::header::HeaderValue;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep_until};

use crate::client::{Call, Client};
use crate::connection::HttpResponse;
use crate::error::{Code, Error, none_if};
use crate::path::Query;
use crate::retry::RequestKind;
use crate::wire::format_ms;

const SESSIONS_PATH: &str = "/v1/sessions";
/// Maximum number of initial renewals spent on finding a node that responds promptly.
const INITIAL_RENEWALS_MAX: usize = 3;
/// Delay before a failed renewal is retried.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Parameters for opening a session.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NewSession {
    /// Time without a renewal after which the session expires, from 1 s to 1 day.
    pub ttl: Duration,
    /// Human-readable name of the client, at most 256 bytes.
    pub name: String,
}

/// Information about a session.
pub type SessionInfo = hearthdb_api::sessions::SessionInfo<'static>;

impl Client {
    /// Opens a session and returns its ID. The session expires unless it is renewed.
    pub async fn open_session(&self, new_session: &NewSession) -> Result<u64, Error> {
        Ok(self.send_open(new_session).await?.json::<OpenedSession>()?.session)
    }

    async fn send_open(&self, new_session: &NewSession) -> Result<HttpResponse, Error> {
        let path = Query::new(SESSIONS_PATH)
            .with("ttl", format_ms(new_session.ttl))
            .with("name", &new_session.name)
            .finish();
        self.write_idempotent(Method::POST, path).await
    }

    /// Renews a session for a full TTL, measured from the time the request is sent. Returns `false`
    /// if the session no longer exists. Gives up at `deadline`.
    pub async fn renew_session(&self, id: u64, deadline: Instant) -> Result<bool, Error> {
        Ok(self.send_renewal(id, deadline).await?.is_some())
    }

    async fn send_renewal(
        &self,
        id: u64,
        deadline: Instant,
    ) -> Result<Option<HttpResponse>, Error> {
        let path = format!("{SESSIONS_PATH}/{id}/keepalive");
        // A renewal is as safe to retry as a read.
        let call = Call { method: Method::POST, ..Call::get(RequestKind::Read, path) };
        none_if(Code::SessionNotFound, self.call_until(call, deadline).await)
    }

    /// Closes a session, deleting its keys and releasing its locks. Returns `false` if the session
    /// no longer exists.
    pub async fn close_session(&self, id: u64) -> Result<bool, Error> {
        let path = format!("{SESSIONS_PATH}/{id}");
        let result = self.write_idempotent(Method::DELETE, path).await;
        Ok(none_if(Code::SessionNotFound, result)?.is_some())
    }

    /// Returns all sessions in ID order.
    pub async fn list_sessions(&self) -> Result<Vec<SessionInfo>, Error> {
        let (mut all, mut after) = (Vec::new(), 0);
        loop {
            let path =
                Query::new(SESSIONS_PATH).with("after", after).with("limit", "1000").finish();
            let page: SessionPage<'_> = self.read(path).await?;
            all.extend(page.items);
            match page.next {
                Some(next) => after = next,
                None => return Ok(all),
            }
        }
    }

    /// Opens a session and renews it in the background until the returned handle is dropped.
    pub async fn open_session_with_keepalive(
        &self,
        new_session: &NewSession,
    ) -> Result<Session, Error> {
        let sent_at = Instant::now();
        let response = self.send_open(new_session).await?;
        let cluster_id = cluster_id_of(&response);
        let id = response.json::<OpenedSession>()?.session;
        let grace_period = default_grace_period(new_session.ttl);
        // A slow endpoint may have used up much of the session's guaranteed lifetime.
        if sent_at.elapsed() >= renewal_interval(new_session.ttl, grace_period)
            && let Some(session) = self.resume_session(id, new_session.ttl, grace_period).await?
        {
            return Ok(session);
        }
        Ok(Session::start(self, id, cluster_id, sent_at, new_session.ttl, grace_period))
    }

    /// Renews an existing session immediately and keeps renewing it in the background. Returns
    /// `None` if it no longer exists. The session is considered lost `grace_period` before its
    /// earliest possible expiry.
    pub async fn resume_session(
        &self,
        id: u64,
        ttl: Duration,
        grace_period: Duration,
    ) -> Result<Option<Session>, Error> {
        let mut sent_at = Instant::now();
        let mut cluster_id = None;
        for _ in 0..INITIAL_RENEWALS_MAX {
            sent_at = Instant::now();
            let deadline = sent_at + self.options().request_timeout;
            let Some(response) = self.send_renewal(id, deadline).await? else {
                return Ok(None);
            };
            cluster_id = cluster_id_of(&response);
            if sent_at.elapsed() < renewal_interval(ttl, grace_period) {
                break;
            }
        }
        Ok(Some(Session::start(self, id, cluster_id, sent_at, ttl, grace_period)))
    }
}

fn cluster_id_of(response: &HttpResponse) -> Option<HeaderValue> {
    response.headers.get(HEARTH_CLUSTER_ID).cloned()
}

/// Returns the default grace period: the time before its earliest expiry at which an unrenewed
/// session is considered lost.
pub fn default_grace_period(ttl: Duration) -> Duration {
    ttl / 4
}

/// Returns a third of the TTL for the default grace period, and proportionally less for a longer
/// one.
fn renewal_interval(ttl: Duration, grace_period: Duration) -> Duration {
    (ttl - grace_period) * 4 / 9
}

/// The client's view of a session's liveness.
#[derive(Debug, Clone, PartialEq, Eq)]
enum SessionState {
    /// The session is alive until at least this time.
    Alive(Instant),
    /// The session no longer exists, or may expire before it can be renewed. No other session can
    /// acquire its locks before `valid_until`.
    Lost { reason: String, valid_until: Instant },
}

impl SessionState {
    fn expiry(&self) -> Instant {
        let (Self::Alive(valid_until) | Self::Lost { valid_until, .. }) = self;
        *valid_until
    }
}

/// A session that is renewed in the background. If the handle is dropped, the session expires after
/// its TTL. Call [`Session::close`] to close it immediately.
pub struct Session {
    client: Client,
    id: u64,
    state: watch::Receiver<SessionState>,
    task: JoinHandle<()>,
}

impl fmt::Debug for Session {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Session").field("id", &self.id).finish_non_exhaustive()
    }
}

impl Session {
    fn start(
        client: &Client,
        id: u64,
        cluster_id: Option<HeaderValue>,
        renewed_at: Instant,
        ttl: Duration,
        grace_period: Duration,
    ) -> Self {
        let (sender, state) = watch::channel(SessionState::Alive(renewed_at + ttl));
        let keepalive = run_keepalive(client.clone(), id, cluster_id, ttl, grace_period, sender);
        let task = tokio::spawn(keepalive);
        Self { client: client.clone(), id, state, task }
    }

    /// Returns the earliest time at which the cluster may expire the session.
    pub fn expiry(&self) -> Instant {
        self.state.borrow().expiry()
    }

    /// Waits until the expiry differs from `known`, and returns it.
    pub async fn expiry_changed(&self, known: Instant) -> Instant {
        if self.state.clone().wait_for(|state| state.expiry() != known).await.is_err() {
            // The session is lost, so its expiry is final.
            return std::future::pending().await;
        }
        self.expiry()
    }

    /// Returns the session ID.
    pub fn id(&self) -> u64 {
        self.id
    }

    /// Returns the client that opened the session.
    pub fn client(&self) -> &Client {
        &self.client
    }

    /// Waits until the session is lost, either because it no longer exists or because no renewal
    /// has succeeded for three quarters of its TTL.
    ///
    /// Returns the reason and the time until which no other session can acquire its locks. Any work
    /// that depends on the session must stop by then.
    pub async fn wait_lost(&self) -> (String, Instant) {
        let mut state = self.state.clone();
        match state.wait_for(|state| matches!(state, SessionState::Lost { .. })).await.as_deref() {
            Ok(SessionState::Lost { reason, valid_until }) => (reason.clone(), *valid_until),
            // The renewal task normally reports the loss before it exits.
            _ => ("the session is no longer being renewed".to_owned(), Instant::now()),
        }
    }

    /// Closes the session, deleting its keys and releasing its locks.
    pub async fn close(self) -> Result<(), Error> {
        self.task.abort();
        self.client.close_session(self.id).await.map(|_| ())
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn run_keepalive(
    client: Client,
    id: u64,
    cluster_id: Option<HeaderValue>,
    ttl: Duration,
    grace_period: Duration,
    state: watch::Sender<SessionState>,
) {
    let SessionState::Alive(mut valid_until) = *state.borrow() else {
        return;
    };
    let mark_lost = |reason: String, valid_until| {
        state.send_replace(SessionState::Lost { reason, valid_until })
    };
    let interval = renewal_interval(ttl, grace_period);
    let mut next_renewal = valid_until - ttl + interval;
    let mut last_error = None;
    loop {
        let deadline = valid_until - grace_period;
        sleep_until(next_renewal.min(deadline)).await;
        let sent_at = Instant::now();
        if sent_at >= deadline {
            let reason = last_error
                .map_or("this process was suspended".to_owned(), |error: Error| error.to_string());
            mark_lost(format!("the session was not renewed in time: {reason}"), valid_until);
            return;
        }
        match client.send_renewal(id, deadline).await {
            Ok(Some(response)) if cluster_id_of(&response) != cluster_id => {
                let reason = "the cluster was restored from a backup, which drops all locks";
                mark_lost(reason.to_owned(), Instant::now());
                return;
            }
            Ok(Some(_)) => {
                (valid_until, next_renewal, last_error) = (sent_at + ttl, sent_at + interval, None);
                state.send_replace(SessionState::Alive(valid_until));
            }
            Ok(None) => {
                mark_lost("the session expired or was closed".to_owned(), Instant::now());
                return;
            }
            Err(error) => {
                last_error = Some(error);
                next_renewal = Instant::now() + RETRY_DELAY;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mock_server::{MockServer, json, response};

    const TTL: Duration = Duration::from_secs(45);

    #[tokio::test]
    async fn session_is_lost_when_a_restored_cluster_renews_it() {
        let opened = json(r#"{"session":7,"ttl_ms":45000}"#).with_header("Hearth-Cluster-Id: a");
        let renewed = response(204, b"").with_header("Hearth-Cluster-Id: b");
        let server = MockServer::start(vec![opened, renewed]).await;
        let client = server.client();
        let response = client.send_open(&NewSession { ttl: TTL, name: String::new() }).await;
        let cluster_id = cluster_id_of(&response.unwrap());
        // The first renewal is due at once.
        let renewed_at = Instant::now() - renewal_interval(TTL, Duration::ZERO);
        let session = Session::start(&client, 7, cluster_id, renewed_at, TTL, Duration::ZERO);
        let (reason, _) = session.wait_lost().await;
        assert!(reason.contains("restored from a backup"), "{reason}");
    }
}
