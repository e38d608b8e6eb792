//! Listeners, connections, TLS and timeouts. The server knows no API: each listener is given a
//! [`Service`] that handles its requests.
//!
//! [`bind`] opens a socket, and [`listener`] accepts its connections. [`stream`] enforces
//! the timeouts on reads and writes. [`http1`] or [`http2`] then passes each request to the
//! service, together with its [`connection`]. Unless the request is a gRPC call, the service first
//! calls [`Server::validate_headers`]: [`protocol`] rejects malformed or ambiguous requests, and
//! [`hosts`] rejects cross-site writes. The connections of `app.listen` bypass all of that after the
//! TLS handshake: see [`application`].

mod application;
mod authority_repair;
pub mod bind;
pub mod body;
pub mod connection;
mod eviction;
mod flow_control;
pub mod guarded_body;
mod hosts;
mod http1;
mod http2;
mod http2_stream;
pub mod listener;
mod members;
pub mod parameters;
mod pause_detector;
mod protocol;
mod proxies;
pub mod request_id;
mod stream;
mod stream_executor;
mod write_batcher;

use std::net::IpAddr;
use std::sync::{Arc, Once};
use std::time::{Duration, SystemTime};

use axum::Router;
use axum::extract::Request;
use axum::http::{Extensions, HeaderMap, Uri};
use hearthdb_api::headers::PROBLEM_JSON;
use prometheus::IntGauge;
use tokio::sync::Semaphore;

use crate::addresses::TrustConfig;
use crate::connections::eviction::OpenConnections;
use crate::connections::hosts::AllowedHosts;
use crate::connections::proxies::TrustedProxies;
use crate::connections::request_id::new_request_id;
use crate::limits::RequestLimits;
use crate::request::arrivals::Refused;
use crate::request::metrics::{RouteMetrics, UNKNOWN_ROUTE};
use crate::request::node_state::NodeState;
use crate::request::problem::{Code, Problem};
use crate::request::record::ACCESS_LOG_TARGET;
use crate::request::rejections::Limit;
use crate::security::https::HttpsAcceptor;
use crate::transactions::scheduler::Scheduler;

/// Time for which a stopping node waits for a client that does not read its stream. The client would
/// only learn that it has to reconnect.
const STREAM_STOP_GRACE: Duration = Duration::from_millis(250);

/// State shared by all connections of one listener.
pub struct Server {
    pub node: Arc<NodeState>,
    pub scheduler: Arc<Scheduler>,
    limits: RequestLimits,
    service: Service,
    /// Metrics for requests that are rejected before hyper has parsed them.
    unknown_route_metrics: RouteMetrics,
    /// Origins whose pages may write.
    cors_origins: Vec<String>,
    hosts: AllowedHosts,
    proxies: TrustedProxies,
    /// TLS configuration, or `None` for plaintext.
    https: Option<Arc<HttpsAcceptor>>,
    /// Ensures that the warning about a peer connecting to this port is logged only once.
    peer_warning: Once,
    grown_windows: Semaphore,
    connections: IntGauge,
    pub is_loopback: bool,
    /// See [`TrustConfig::has_open_roles`].
    pub has_open_roles: bool,
    /// Empty except on `app.listen`.
    open_connections: OpenConnections,
    /// On `app.listen`, the permits for HTTP/2 requests beyond the first of each connection.
    extra_streams: Option<Arc<Semaphore>>,
    /// The permits to wait for one of those.
    waiting_streams: Semaphore,
}

/// The endpoints that a listener serves.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum ApiSurface {
    /// All endpoints.
    Full,
    /// All except the operator endpoints, which have their own listener.
    ClientOnly,
}

/// The API that a listener serves.
pub struct Service {
    /// Handles every request. See [`Connection::take`](connection::Connection::take).
    pub router: Router,
    /// The data of the routes, which they borrow through [`Server::state`]. axum clones a route for
    /// each request, so all threads would contend for a reference count in it.
    pub state: Extensions,
    /// Whether the clients use gRPC. Each sends all its calls over one connection that it keeps
    /// open, and its streams have no heartbeats. The service times the request bodies itself.
    pub serves_grpc: bool,
    /// Returns whether a request may wait for long without writing. It is cancelled if its client
    /// disconnects.
    pub is_long_poll: fn(&Uri) -> bool,
}

impl Server {
    /// Creates the server for a listener on `address`.
    pub fn new(
        node: Arc<NodeState>,
        scheduler: Arc<Scheduler>,
        limits: RequestLimits,
        trust: TrustConfig,
        https: Option<Arc<HttpsAcceptor>>,
        address: IpAddr,
        service: Service,
    ) -> Self {
        let is_loopback = address.to_canonical().is_loopback();
        let checks_host = trust.always_check_host || is_loopback;
        Self {
            connections: node.http_metrics.connections.clone(),
            unknown_route_metrics: node.http_metrics.for_route(UNKNOWN_ROUTE),
            node,
            scheduler,
            limits,
            service,
            cors_origins: trust.cors_origins,
            hosts: AllowedHosts::new(checks_host.then_some(trust.hosts)),
            proxies: TrustedProxies::new(trust.proxies),
            https,
            peer_warning: Once::new(),
            grown_windows: Semaphore::new(flow_control::GROWN_WINDOWS_MAX),
            is_loopback,
            has_open_roles: trust.has_open_roles,
            open_connections: OpenConnections::default(),
            extra_streams: None,
            waiting_streams: Semaphore::new(application::WAITING_STREAMS_MAX),
        }
    }

    /// Makes this the server of `app.listen`.
    pub fn for_application(self, extra_streams_max: usize, connections: IntGauge) -> Self {
        let permits = Semaphore::new(extra_streams_max.min(Semaphore::MAX_PERMITS));
        Self { extra_streams: Some(Arc::new(permits)), connections, ..self }
    }

    /// Returns the value of type `T` in [`Service::state`].
    pub fn state<T: Send + Sync + 'static>(&self) -> Option<&T> {
        self.service.state.get()
    }

    pub fn is_for_application(&self) -> bool {
        self.extra_streams.is_some()
    }

    pub fn uses_tls(&self) -> bool {
        self.https.is_some()
    }

    /// Returns the maximum time to receive the body of a request.
    fn body_timeout(&self) -> Duration {
        if self.service.serves_grpc { Duration::MAX } else { self.limits.body_timeout }
    }

    /// Warns, once, that another node is using this port as a peer port. That node keeps retrying,
    /// and is rejected like any other non-HTTP client.
    fn warn_peer_on_http_port(&self) {
        self.peer_warning.call_once(|| {
            tracing::warn!(
                "a peer connected to the http_listen port. Use the peer_listen port in \
                 initial_cluster"
            );
        });
    }

    /// Enforces the limits that hyper does not enforce, or enforces less strictly, and validates
    /// the headers of a request for one of Hearth's own routes.
    pub fn validate_headers(&self, request: &Request) -> Result<(), Problem> {
        request.extensions().get::<Refused>().map_or(Ok(()), |it| Err(it.problem()))?;
        let RequestLimits { uri_bytes_max, headers_max, .. } = self.limits;
        let uri_bytes = request.uri().path_and_query().map_or(0, |uri| uri.as_str().len());
        if uri_bytes > uri_bytes_max {
            let detail =
                format!("path and query: {uri_bytes} bytes exceeds the limit of {uri_bytes_max}");
            return Err(Problem::new(Code::UriTooLong, detail).with_limit(Limit::UriBytes));
        }
        let headers = request.headers().len();
        if headers > headers_max {
            let detail = format!("the request has {headers} headers; the limit is {headers_max}");
            return Err(Problem::new(Code::HeadersTooLarge, detail).with_limit(Limit::Headers));
        }
        let (uri, headers) = (request.uri(), request.headers());
        protocol::validate_request(request.version(), uri, headers)?;
        self.check_host(uri, headers)?;
        if !request.method().is_safe() {
            self.check_origin(uri, headers)?;
        }
        protocol::check_content(request.method(), headers)
    }

    /// Fails with 421 if the host name could belong to an attacker. See [`hosts`].
    pub fn check_host(&self, uri: &Uri, headers: &HeaderMap) -> Result<(), Problem> {
        self.hosts.check(protocol::request_host(uri, headers))
    }

    /// Fails with 403 if a page on another site sent the request. See [`hosts`].
    pub fn check_origin(&self, uri: &Uri, headers: &HeaderMap) -> Result<(), Problem> {
        hosts::check_origin(headers, protocol::request_host(uri, headers), &self.cors_origins)
    }

    /// Returns the serialized response to a request whose headers did not arrive in time.
    fn header_timeout_response(&self) -> String {
        let timeout = self.limits.header_timeout;
        let detail = format!("request line and headers were not received within {timeout:?}");
        self.serialize_problem(&Problem::new(Code::ClientTimeout, detail))
    }

    /// Returns the serialized response to a plaintext request on a TLS port.
    fn tls_required_response(&self) -> String {
        let detail = "this port requires TLS. Use https://";
        self.serialize_problem(&Problem::new(Code::InvalidRequest, detail))
    }

    /// Serializes a response that hyper cannot send, because it has no request to respond to.
    fn serialize_problem(&self, problem: &Problem) -> String {
        let status = problem.code().status();
        let request_id = new_request_id();
        let id = request_id.to_str().unwrap_or_default();
        let body = problem.to_json(id);
        self.unknown_route_metrics.record(None, status, Duration::ZERO);
        tracing::debug!(
            target: ACCESS_LOG_TARGET,
            request_id = id,
            status = status.as_u16(),
            "rejected a malformed request"
        );
        format!(
            "HTTP/1.1 {status}\r\n\
             content-type: {PROBLEM_JSON}\r\n\
             content-length: {}\r\n\
             connection: close\r\n\
             cache-control: no-store\r\n\
             date: {}\r\n\
             hearth-node: {}\r\n\
             hearth-request-id: {id}\r\n\
             \r\n\
             {body}",
            body.len(),
            httpdate::fmt_http_date(SystemTime::now()),
            self.node.name,
        )
    }
}
