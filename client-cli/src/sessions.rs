//! Sessions: `/v1/sessions`. One lives as long as it is renewed; keys and locks that belong to it go away with it.
//!
//! [`Client::keep_session`] renews one in the background. What that can promise is counted from the moment at which a renewal
//! was *sent*: the cluster lets the session live for its whole time to live from then on, whoever leads. The clock is that of
//! this machine, and stands still while the machine sleeps: what must not happen even then has to name the lock's token, see
//! [`locks`](crate::locks).

use std::time::Duration;

use hyper::Method;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep_until};

use crate::client::{Call, Client};
use crate::error::Error;
use crate::path::{Query, below};
use crate::retry::Kind;
use crate::wire::ms_text;

const SESSIONS: &str = "/v1/sessions";
/// Maximum number of initial renewals spent on finding a node that responds promptly.
const INITIAL_RENEWALS_MAX: usize = 3;
/// Pause before it is tried again.
const PAUSE: Duration = Duration::from_millis(100);

/// A session that is to be opened.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NewSession {
    /// How long its client may be silent: 1 s to a day.
    pub ttl: Duration,
    /// Who it is, for people; up to 256 bytes.
    pub name: String,
}

#[derive(Deserialize)]
struct Opened {
    session: u64,
}

/// What is known of a session.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SessionInfo {
    /// What other requests call it.
    #[serde(rename = "session")]
    pub id: u64,
    /// How long its client may be silent, in milliseconds.
    pub ttl_ms: u64,
    /// Who it is, as it says itself.
    pub name: String,
    /// The name of the token that it was opened with; empty where nobody is asked for one.
    pub owner: String,
    /// How many keys go away with it.
    pub keys: u64,
    /// The locks that it holds, or waits for.
    pub locks: Vec<String>,
}

#[derive(Deserialize)]
struct Page {
    items: Vec<SessionInfo>,
    next: Option<u64>,
}

impl Client {
    /// Opens a session and gives its id. It ends by itself when nobody renews it.
    pub async fn open_session(&self, new: &NewSession) -> Result<u64, Error> {
        let path = Query::of(SESSIONS).with("ttl", &ms_text(new.ttl)).with("name", &new.name).finish();
        Ok(self.write_once(Method::POST, path).await?.json::<Opened>()?.session)
    }

    /// Renews a session: it lives for its whole time to live from the moment at which this is sent. False when it has ended.
    /// Gives up at `deadline`.
    pub async fn renew_session(&self, id: u64, deadline: Instant) -> Result<bool, Error> {
        let path = format!("{SESSIONS}/{id}/keepalive");
        // May be sent again, as a read may.
        let call = Call { method: Method::POST, ..Call::get(Kind::Read, path) };
        match self.call_until(call, deadline).await {
            Ok(_) => Ok(true),
            Err(error) if error.has_code("session_not_found") => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Ends a session, and with it all that belongs to it; false when it had ended.
    pub async fn end_session(&self, id: u64) -> Result<bool, Error> {
        let path = below(SESSIONS, "session", &id.to_string())?;
        match self.write_once(Method::DELETE, path).await {
            Ok(_) => Ok(true),
            Err(error) if error.has_code("session_not_found") => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// All sessions, the oldest first.
    pub async fn sessions(&self) -> Result<Vec<SessionInfo>, Error> {
        let (mut all, mut after) = (Vec::new(), 0);
        loop {
            let path = Query::of(SESSIONS).with("after", &after.to_string()).with("limit", "1000").finish();
            let page: Page = self.call(Call::get(Kind::Read, path)).await?.json()?;
            all.extend(page.items);
            match page.next {
                Some(next) => after = next,
                None => return Ok(all),
            }
        }
    }

    /// Opens a session and renews it as long as what is returned is there.
    pub async fn keep_session(&self, new: &NewSession) -> Result<Session, Error> {
        let sent = Instant::now();
        let id = self.open_session(new).await?;
        let notice = default_notice(new.ttl);
        // A slow endpoint may have used up the time for which the session is known to live.
        if sent.elapsed() >= renewal_interval(new.ttl, notice)
            && let Some(session) = self.resume_session(id, new.ttl, notice).await?
        {
            return Ok(session);
        }
        Ok(Session::start(self, id, sent, new.ttl, notice))
    }

    /// Renews an existing session now and then in the background. Returns `None` if it has ended. The session counts
    /// as lost `notice` before it can expire.
    pub(crate) async fn resume_session(
        &self,
        id: u64,
        ttl: Duration,
        notice: Duration,
    ) -> Result<Option<Session>, Error> {
        let mut sent = Instant::now();
        for _ in 0..INITIAL_RENEWALS_MAX {
            sent = Instant::now();
            if !self.renew_session(id, sent + self.options().request_timeout).await? {
                return Ok(None);
            }
            if sent.elapsed() < renewal_interval(ttl, notice) {
                break;
            }
        }
        Ok(Some(Session::start(self, id, sent, ttl, notice)))
    }
}

/// Returns how long before its earliest expiry an unrenewed session counts as lost.
pub(crate) fn default_notice(ttl: Duration) -> Duration {
    ttl / 4
}

/// Returns a third of the TTL for the default notice, and proportionally less for a longer one.
fn renewal_interval(ttl: Duration, notice: Duration) -> Duration {
    (ttl - notice) * 4 / 9
}

/// How a session stands.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Standing {
    /// Until then, at least.
    Lives(Instant),
    /// It has ended, or may end before it can be renewed; for this reason. Nobody else has what it held before the time.
    Lost { reason: String, certain: Instant },
}

impl Standing {
    fn expiry(&self) -> Instant {
        let (Self::Lives(certain) | Self::Lost { certain, .. }) = self;
        *certain
    }
}

/// A session that is renewed in the background. Dropped, it ends when its time to live is over; see [`Session::end`].
pub struct Session {
    client: Client,
    id: u64,
    standing: watch::Receiver<Standing>,
    task: JoinHandle<()>,
}

impl Session {
    fn start(client: &Client, id: u64, renewed: Instant, ttl: Duration, notice: Duration) -> Self {
        let (sender, standing) = watch::channel(Standing::Lives(renewed + ttl));
        let task = tokio::spawn(renew(client.clone(), id, ttl, notice, sender));
        Self { client: client.clone(), id, standing, task }
    }

    /// Returns the earliest time at which the cluster may expire the session.
    pub(crate) fn expiry(&self) -> Instant {
        self.standing.borrow().expiry()
    }

    /// Waits until the expiry differs from `known`, and returns it.
    pub(crate) async fn expiry_changed(&self, known: Instant) -> Instant {
        if self.standing.clone().wait_for(|standing| standing.expiry() != known).await.is_err() {
            // The session is lost, so its expiry is final.
            return std::future::pending().await;
        }
        self.expiry()
    }

    /// What requests call it.
    pub fn id(&self) -> u64 {
        self.id
    }

    /// Whom it was opened with.
    pub(crate) fn client(&self) -> &Client {
        &self.client
    }

    /// Waits until the session cannot be relied on any more: it has ended, or no node has taken a renewal for three quarters
    /// of its time to live. Gives the reason, and until when certainly nobody else has what it held: that is the time to stop
    /// whatever relies on it.
    pub async fn lost(&self) -> (String, Instant) {
        let mut standing = self.standing.clone();
        match standing.wait_for(|standing| matches!(standing, Standing::Lost { .. })).await.as_deref() {
            Ok(Standing::Lost { reason, certain }) => (reason.clone(), *certain),
            // The task says that it is lost before it ends.
            _ => ("it is not renewed any more".to_owned(), Instant::now()),
        }
    }

    /// Ends the session, and with it all that belongs to it.
    pub async fn end(self) -> Result<(), Error> {
        self.task.abort();
        self.client.end_session(self.id).await.map(|_| ())
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn renew(client: Client, id: u64, ttl: Duration, notice: Duration, standing: watch::Sender<Standing>) {
    let Standing::Lives(mut certain) = *standing.borrow() else { return };
    let lost = |reason: String, certain| standing.send_replace(Standing::Lost { reason, certain });
    let interval = renewal_interval(ttl, notice);
    let mut due = certain - ttl + interval;
    let mut failed = None;
    loop {
        let last = certain - notice;
        sleep_until(due.min(last)).await;
        let sent = Instant::now();
        if sent >= last {
            let reason =
                failed.map_or("this process was suspended".to_owned(), |error: Error| error.to_string());
            lost(format!("the session was not renewed in time: {reason}"), certain);
            return;
        }
        match client.renew_session(id, last).await {
            Ok(true) => {
                (certain, due, failed) = (sent + ttl, sent + interval, None);
                standing.send_replace(Standing::Lives(certain));
            }
            Ok(false) => {
                lost("the session has ended".to_owned(), Instant::now());
                return;
            }
            Err(error) => {
                failed = Some(error);
                due = Instant::now() + PAUSE;
            }
        }
    }
}
