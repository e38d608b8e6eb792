//! State shared by the stream, requests and responses of one client connection.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicBool, AtomicU8, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use axum::Router;
use axum::extract::Request;
use axum::http::header::CONTENT_LENGTH;
use axum::http::{HeaderMap, StatusCode};
use axum::response::Response;
use axum::routing::future::RouteFuture;
use hearthdb_state::state::policy::Action;
use parking_lot::Mutex;
use tokio::net::TcpStream;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::Instant;
use tower::Service;

use crate::connections::Server;
use crate::connections::body::UnreadBodySlot;
use crate::connections::pause_detector::ReadDelay;
use crate::request::access::authentication::{Claimant, Secret, SecretCache};
use crate::request::access::authorization::Authorization;
use crate::request::buffers::ConnectionShare;
use crate::request::problem::Problem;
use crate::request::record::{Completion, RequestRecord};
use crate::request::throttle::Throttle;
use crate::security::certificates::ClientCertificate;
use crate::transactions::local_store::LocalStore;

/// Idle timeouts near the connection limit, before and after the connection's first request.
const PRESSURE_FIRST_REQUEST_TIMEOUT: Duration = Duration::from_secs(1);
const PRESSURE_IDLE_TIMEOUT: Duration = Duration::from_secs(5);
/// Idle timeout for gRPC clients, which open many connections at startup and keep them.
const GRPC_IDLE_TIMEOUT: Duration = Duration::from_secs(24 * 3600);
/// Maximum data of a live query that waits in the kernel. By default, Linux takes up to 4 MiB, with which a
/// client on a weak link would be minutes behind.
const UNSENT_BYTES_MAX: u32 = 16 * 1024;

/// Position of a connection in the request-response cycle.
#[derive(Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub(super) enum Phase {
    /// All responses have been written to the kernel.
    Idle = 0,
    /// The service is handling a request.
    Handling = 1,
    /// hyper has the complete response, but may not have written all of it.
    Encoded = 2,
    /// HTTP/2, where each of several requests has its own phase, or a protocol that the connection
    /// was upgraded to.
    Multiplexed = 3,
}

/// State shared by the stream, the service and the response body of one connection.
pub struct Connection {
    pub server: Arc<Server>,
    /// A handle to the server's router. Calling it needs `&mut`, and this uncontended lock is
    /// cheaper than a clone per request, whose reference count all threads share.
    router: Mutex<Router>,
    /// Remote address, which is that of the load balancer if there is one.
    pub client: IpAddr,
    client_port: u16,
    /// This connection's permit. The number available shows whether the server is near its limit.
    permit: OwnedSemaphorePermit,
    connections_max: usize,
    /// A [`Phase`]. Only one task accesses it; it is atomic so that the task can move between
    /// threads.
    phase: AtomicU8,
    pub(super) linger: AtomicBool,
    /// Unread body of the current request.
    unread_body: Arc<UnreadBodySlot>,
    had_request: AtomicBool,
    /// Whether the current response is a stream. On HTTP/2 to `app.listen`, whether any has been.
    pub(super) is_stream: AtomicBool,
    /// Whether data waits because the socket is full.
    pub(super) is_stalled: AtomicBool,
    /// Whether the request in progress must end when its client disconnects, although nothing is
    /// being written: a lock wait, or a stream without heartbeats.
    pub(super) is_long_poll: AtomicBool,
    /// Whether the socket has yet to get [`UNSENT_BYTES_MAX`].
    needs_unsent_limit: AtomicBool,
    upgrade_token: OnceLock<Arc<()>>,
    pub throttle: Throttle,
    secrets: SecretCache,
    /// The store of the last request to the application.
    public_store: Mutex<Option<Arc<LocalStore>>>,
    pub buffer_share: Arc<ConnectionShare>,
    /// Upper bound on how long the next request has waited to be read.
    pub(super) read_delay: ReadDelay,
    /// The client's TLS certificate. Set when the handshake completes.
    pub(super) certificate: OnceLock<Arc<ClientCertificate>>,
}

impl Connection {
    pub(super) fn new(
        server: Arc<Server>,
        permit: OwnedSemaphorePermit,
        connections_max: usize,
        client: SocketAddr,
        read_delay: ReadDelay,
    ) -> Arc<Self> {
        server.connections.inc();
        Arc::new(Self {
            router: Mutex::new(server.service.router.clone()),
            server,
            client: client.ip(),
            client_port: client.port(),
            permit,
            connections_max,
            phase: AtomicU8::new(Phase::Idle as u8),
            linger: AtomicBool::default(),
            unread_body: Arc::default(),
            had_request: AtomicBool::default(),
            is_stream: AtomicBool::default(),
            is_stalled: AtomicBool::default(),
            is_long_poll: AtomicBool::default(),
            needs_unsent_limit: AtomicBool::default(),
            upgrade_token: OnceLock::new(),
            throttle: Throttle::new(),
            secrets: SecretCache::default(),
            public_store: Mutex::default(),
            buffer_share: Arc::default(),
            read_delay,
            certificate: OnceLock::new(),
        })
    }

    /// Passes a request to the service.
    pub(super) async fn dispatch(self: &Arc<Self>, request: Request) -> Response {
        let Ok(mut response) = self.route(request).await;
        // axum adds `Content-Length: 0`, which RFC 9110, section 8.6, forbids for these statuses.
        if let StatusCode::NO_CONTENT | StatusCode::NOT_MODIFIED = response.status() {
            response.headers_mut().remove(CONTENT_LENGTH);
        }
        response
    }

    /// Counts this connection as one that was upgraded, until it ends.
    pub(super) fn mark_upgraded(&self) {
        self.upgrade_token.get_or_init(|| Arc::clone(&self.server.node.streams.upgrade_token));
    }

    /// Routes a request. The returned future handles it.
    pub(super) fn route(self: &Arc<Self>, mut request: Request) -> RouteFuture<!> {
        request.extensions_mut().insert(Arc::clone(self));
        // A router is always ready.
        self.router.lock().call(request)
    }

    /// Takes the connection that the server attaches to every request that it passes to a service.
    pub fn take(request: &mut Request) -> Option<Arc<Self>> {
        request.extensions_mut().remove()
    }

    /// Calls [`Claimant::admit`] for a request on this connection.
    pub async fn admit(
        &self,
        record: &RequestRecord<'_>,
        secret: Secret<'_>,
        action: Action,
    ) -> Result<Authorization, Problem> {
        let claimant =
            Claimant { node: &self.server.node, certificate: self.certificate(), record };
        claimant.admit(secret, action, &self.secrets).await
    }

    /// Returns the store for a request to the application. It reuses the last one if possible, because
    /// a new one updates reference counts that all threads share.
    pub fn public_store(&self) -> Arc<LocalStore> {
        let (node, mut last) = (&self.server.node, self.public_store.lock());
        last.take_if(|store| {
            Arc::strong_count(store) > 1
                || store.has_written()
                || store.has_position()
                || store.has_web_sessions()
        });
        Arc::clone(last.get_or_insert_with(|| {
            LocalStore::new(&self.server.scheduler, node.public.clone(), None)
        }))
    }

    /// Returns the client's address, which a trusted proxy may have put in `headers`.
    pub fn client_address(&self, headers: &HeaderMap) -> IpAddr {
        self.server.proxies.client_address(self.client, headers)
    }

    /// Adds the port to a [`Connection::client_address`]. Behind a proxy, it is 0.
    pub fn socket_address(&self, client: IpAddr) -> SocketAddr {
        SocketAddr::new(client, if client == self.client { self.client_port } else { 0 })
    }

    /// Makes the current request end when its client disconnects.
    pub fn cancel_on_disconnect(&self) {
        self.is_long_poll.store(true, Ordering::Relaxed);
    }

    /// Undoes [`Connection::cancel_on_disconnect`].
    pub fn continue_on_disconnect(&self) {
        self.is_long_poll.store(false, Ordering::Relaxed);
    }

    /// Keeps the kernel from buffering results that newer ones would replace, from the next write on.
    pub fn limit_unsent_data(&self) {
        self.needs_unsent_limit.store(true, Ordering::Relaxed);
    }

    /// Applies [`Connection::limit_unsent_data`]. Only the task of the connection has its `socket`.
    pub(super) fn prepare_write(&self, socket: &TcpStream) -> io::Result<()> {
        if self.needs_unsent_limit.load(Ordering::Relaxed) {
            self.needs_unsent_limit.store(false, Ordering::Relaxed);
            hearthdb_io::sys::limit_unsent_bytes(socket, UNSENT_BYTES_MAX)?;
        }
        Ok(())
    }

    /// Logs a TLS handshake that failed because of the client's certificate.
    pub(super) fn audit_handshake(&self, error: &io::Error) {
        let cause = error.get_ref().and_then(|cause| cause.downcast_ref());
        if let Some(rustls::Error::InvalidCertificate(cause)) = cause {
            let reason = match cause {
                rustls::CertificateError::Other(reason) => {
                    format!("invalid client certificate: {reason}")
                }
                _ => error.to_string(),
            };
            let status = StatusCode::UNAUTHORIZED;
            let denial = Completion { status, reason: &reason, ..Completion::default() };
            RequestRecord::new("-", self.client, "TLS", "handshake")
                .audit_outcome(&self.server.node, denial);
        }
    }

    /// Returns the verified client certificate, if the client presented one.
    pub fn certificate(&self) -> Option<&Arc<ClientCertificate>> {
        self.certificate.get()
    }

    /// Returns an upper bound on how long the current request had waited to be read at `now`.
    pub fn read_delay_max(&self, now: Instant) -> Duration {
        self.read_delay.upper_bound(now)
    }

    pub(super) fn begin_request(&self) {
        self.set_phase(Phase::Handling);
        self.had_request.store(true, Ordering::Relaxed);
    }

    /// Leaves HTTP/1. From here on, the stream enforces only the write timeout.
    pub(super) fn set_multiplexed(&self) {
        self.set_phase(Phase::Multiplexed);
        self.had_request.store(true, Ordering::Relaxed);
    }

    /// Returns how long the connection may stay open without a request.
    pub(super) fn idle_timeout(&self) -> Duration {
        let limit = self.server.limits.idle_timeout;
        match (self.is_near_limit(), self.had_request()) {
            (false, true) if self.server.service.serves_grpc => GRPC_IDLE_TIMEOUT.max(limit),
            (false, _) => limit,
            (true, false) => PRESSURE_FIRST_REQUEST_TIMEOUT.min(limit),
            (true, true) => PRESSURE_IDLE_TIMEOUT.min(limit),
        }
    }

    fn had_request(&self) -> bool {
        self.had_request.load(Ordering::Relaxed)
    }

    /// Enables a lingering close: the rest of the request is drained before the connection is
    /// closed.
    pub(super) fn enable_linger(&self) {
        self.linger.store(true, Ordering::Relaxed);
    }

    /// Returns the slot that receives the current request's body if it is dropped before its end.
    pub(super) fn unread_body(&self) -> &Arc<UnreadBodySlot> {
        &self.unread_body
    }

    /// Records whether the response about to be sent is a watch stream.
    pub(super) fn set_streaming(&self, is_stream: bool) {
        self.is_stream.store(is_stream, Ordering::Relaxed);
    }

    /// Returns whether the current response is a stream that waits for its client to read.
    pub(super) fn has_stalled_stream(&self) -> bool {
        self.is_stream.load(Ordering::Relaxed) && self.is_stalled.load(Ordering::Relaxed)
    }

    pub(super) fn set_phase(&self, phase: Phase) {
        self.phase.store(phase as u8, Ordering::Relaxed);
    }

    pub(super) fn in_phase(&self, phase: Phase) -> bool {
        self.phase.load(Ordering::Relaxed) == phase as u8
    }

    fn is_near_limit(&self) -> bool {
        self.permit.semaphore().available_permits() <= self.connections_max / 16
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.server.connections.dec();
    }
}

/// Guard held by a response body. Moves the connection to `Phase::Encoded` on drop.
pub(super) struct EncodingGuard(pub(super) Arc<Connection>);

impl Drop for EncodingGuard {
    fn drop(&mut self) {
        if self.0.in_phase(Phase::Handling) {
            self.0.set_phase(Phase::Encoded);
        }
    }
}
