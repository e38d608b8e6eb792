//! One client connection: what its stream, its requests and its answers know of each other.

use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tokio::sync::Semaphore;
use tokio::time::Instant;

use crate::http::edge::Edge;
use crate::http::edge::absence::Waiting;
use crate::http::edge::body::Unread;
use crate::security::https::Certified;

/// How long a connection may be idle when places are scarce: one that never had a request, and one that had.
const CROWDED_SILENT: Duration = Duration::from_secs(1);
const CROWDED_IDLE: Duration = Duration::from_secs(5);
/// How long an answer to a client that came back too early is held at most.
const HOLD_MAX: Duration = Duration::from_secs(1);

/// Where a connection is between request and answer.
#[derive(Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub(super) enum Phase {
    /// Everything is answered, and the answers are handed to the kernel.
    Quiet = 0,
    /// The service has a request.
    Answering = 1,
    /// hyper has the whole answer, but perhaps not written all of it.
    Encoded = 2,
    /// There may be several requests, each with a phase of its own: HTTP/2.
    Several = 3,
}

/// What the stream, the service and the answer's body of one connection share.
pub(super) struct Connection {
    pub(super) edge: Arc<Edge>,
    /// Who opened it: a load balancer, if there is one.
    pub(super) client: IpAddr,
    /// Places for connections; how many are free says whether there is a crowd.
    room: Arc<Semaphore>,
    connections_max: usize,
    /// A [`Phase`]. All of this happens in one task; it is atomic so that the task may move.
    phase: AtomicU8,
    pub(super) linger: AtomicBool,
    /// What is left of the request in progress.
    unread: Arc<Unread>,
    had_request: AtomicBool,
    /// Whether the answer in progress is a watch stream.
    pub(super) is_stream: AtomicBool,
    /// Whether the request in progress is a lock wait, which ends when its client disconnects.
    pub(super) is_long_poll: AtomicBool,
    /// When this client may come back after a refusal, in µs since `begun`; 0 before the first one.
    back_at_us: AtomicU64,
    begun: Instant,
    /// How long the next request may have waited to be read.
    pub(super) waiting: Waiting,
    /// What its client has shown in the TLS handshake; set once that is done.
    pub(super) certified: OnceLock<Certified>,
}

impl Connection {
    pub(super) fn new(
        edge: Arc<Edge>,
        room: Arc<Semaphore>,
        connections_max: usize,
        client: IpAddr,
        waiting: Waiting,
    ) -> Arc<Self> {
        edge.app.http_metrics.connections.inc();
        Arc::new(Self {
            edge,
            client,
            room,
            connections_max,
            phase: AtomicU8::new(Phase::Quiet as u8),
            linger: AtomicBool::default(),
            unread: Arc::default(),
            had_request: AtomicBool::default(),
            is_stream: AtomicBool::default(),
            is_long_poll: AtomicBool::default(),
            back_at_us: AtomicU64::default(),
            begun: Instant::now(),
            waiting,
            certified: OnceLock::new(),
        })
    }

    /// Called with every refusal that says `retry_after`, before it is answered: holds the answer when this client
    /// came back before the last one's time was over. Refusing costs about as much as what is refused, so that
    /// clients who ask again at once would leave the node no time for what it could do; one that waits costs
    /// nothing. The first refusal is never held.
    pub(super) async fn hold_refusal(&self, retry_after: Duration) {
        let back_at = self.begun + Duration::from_micros(self.back_at_us.load(Ordering::Relaxed));
        if back_at > Instant::now() {
            tokio::time::sleep_until(back_at).await;
        }
        let next = (self.begun.elapsed() + retry_after.min(HOLD_MAX)).as_micros();
        self.back_at_us.store(u64::try_from(next).unwrap_or(u64::MAX), Ordering::Relaxed);
    }

    pub(super) fn request_began(&self) {
        self.enter(Phase::Answering);
        self.had_request.store(true, Ordering::Relaxed);
    }

    /// From here on there may be any number of requests at once, and the stream only keeps the time of writing.
    pub(super) fn has_several_requests(&self) {
        self.enter(Phase::Several);
        self.had_request.store(true, Ordering::Relaxed);
    }

    /// How long the connection may be open without a request.
    pub(super) fn idle_time(&self) -> Duration {
        let limit = self.edge.limits.idle_timeout;
        match (self.is_crowded(), self.had_request()) {
            (false, _) => limit,
            (true, false) => CROWDED_SILENT.min(limit),
            (true, true) => CROWDED_IDLE.min(limit),
        }
    }

    fn had_request(&self) -> bool {
        self.had_request.load(Ordering::Relaxed)
    }

    /// The rest of the request is not wanted, but has to be taken before the connection is closed.
    pub(super) fn linger(&self) {
        self.linger.store(true, Ordering::Relaxed);
    }

    /// Where the body of the request in progress is left when it is given up before its end.
    pub(super) fn unread(&self) -> &Arc<Unread> {
        &self.unread
    }

    /// Whether the answer that is about to be sent is a watch stream.
    pub(super) fn answers_with_stream(&self, is_stream: bool) {
        self.is_stream.store(is_stream, Ordering::Relaxed);
    }

    pub(super) fn enter(&self, phase: Phase) {
        self.phase.store(phase as u8, Ordering::Relaxed);
    }

    pub(super) fn is(&self, phase: Phase) -> bool {
        self.phase.load(Ordering::Relaxed) == phase as u8
    }

    fn is_crowded(&self) -> bool {
        self.room.available_permits() <= self.connections_max / 16
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.edge.app.http_metrics.connections.dec();
    }
}

/// Held by the body of an answer.
pub(super) struct Encoding(pub(super) Arc<Connection>);

impl Drop for Encoding {
    fn drop(&mut self) {
        self.0.enter(Phase::Encoded);
    }
}
