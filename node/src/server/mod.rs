//! The HTTP server: connection handling, and the processing common to all requests that handlers
//! never see.
//!
//! [`listener`] accepts connections. [`timeout_stream`] enforces timeouts on a connection's stream,
//! and [`http2`] does so for multiplexed connections. [`router`] selects the handler, and
//! [`exchange`] assigns a request ID and records metrics. Before the handler runs, [`HttpServer`]
//! enforces the header limits and permissions, [`protocol`] rejects malformed or ambiguous
//! requests, and [`hosts`] rejects cross-site writes.

mod authority_repair;
mod body;
pub(crate) mod connection;
mod cors;
mod exchange;
mod guarded_body;
mod hosts;
mod http2;
pub(crate) mod listener;
pub(crate) mod parameters;
mod pause_detector;
mod protocol;
mod proxies;
mod request_id;
mod request_span;
mod revocable;
mod route;
mod router;
mod timeout_stream;
mod write_batcher;

use std::sync::{Arc, Once};
use std::time::{Duration, SystemTime};

use axum::Router;
use axum::extract::Request;
use axum::http::{HeaderMap, HeaderValue, StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;

use crate::audit::AuditRecord;
use crate::http::permissions::Permission;
use crate::limits::RequestLimits;
use crate::request::access::ClientIdentity;
use crate::request::app::App;
use crate::request::metrics::RouteMetrics;
use crate::request::problem::{Code, PROBLEM_JSON, Problem};
use crate::request::rejections::Limit;
use crate::security::https::{ClientCertIdentity, HttpsAcceptor};
use crate::security::tokens::redact;
use crate::server::cors::Cors;
use crate::server::hosts::AllowedHosts;
use crate::server::proxies::TrustedProxies;
use crate::server::request_id::new_request_id;
use crate::server::route::Route;

/// State shared by all connections of one HTTP listener.
pub(crate) struct HttpServer {
    app: Arc<App>,
    limits: RequestLimits,
    router: Router,
    /// Metrics for requests that match no route.
    unknown_route_metrics: Arc<RouteMetrics>,
    cors: Cors,
    hosts: AllowedHosts,
    proxies: TrustedProxies,
    /// TLS configuration, or `None` for plaintext.
    https: Option<Arc<HttpsAcceptor>>,
    surface: ApiSurface,
    node_name: HeaderValue,
    /// Ensures that the warning about a peer connecting to this port is logged only once.
    peer_warning: Once,
}

/// Set of endpoints that a listener serves.
pub(crate) enum ApiSurface {
    /// All endpoints.
    Full,
    /// All except the admin endpoints, which have their own listener.
    ClientOnly,
    /// The etcd API, which has its own authentication and metrics.
    Etcd {
        /// Handles every request. See [`connection::ClientConnection`].
        router: Router,
        /// Returns whether the request and the response on a path stay open indefinitely.
        is_stream: fn(&str) -> bool,
    },
}

impl HttpServer {
    fn serves_etcd(&self) -> bool {
        matches!(self.surface, ApiSurface::Etcd { .. })
    }

    fn is_etcd_stream(&self, uri: &Uri) -> bool {
        matches!(self.surface, ApiSurface::Etcd { is_stream, .. } if is_stream(uri.path()))
    }

    /// Returns the maximum time to receive the body of a request for `uri`.
    fn body_timeout(&self, uri: &Uri) -> Duration {
        match self.is_etcd_stream(uri) {
            true => Duration::MAX,
            false => self.limits.body_timeout,
        }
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

    /// Validates and authorizes a request, fills in `audit` and runs its handler. `client_cert`
    /// is the result of verifying the connection's client certificate.
    async fn authorize_and_handle(
        &self,
        client_cert: &ClientCertIdentity,
        audit: &mut AuditRecord<'_>,
        route: &Route,
        mut request: Request,
    ) -> Response {
        if let Err(problem) = self.validate_headers(&request) {
            return problem.into_response();
        }
        if let Some(allow) = &route.allow
            && cors::is_preflight(request.method(), request.headers())
            && self.cors.allowed_origin(request.headers()).is_some()
        {
            return cors::preflight_response(allow.clone());
        }
        let Some(requirements) = &route.requirements else {
            return route.respond_without_endpoint(request.method(), request.uri());
        };
        let (permission, headers, uri) =
            (requirements.permission, request.headers(), request.uri());
        let authorized = self.authorize(permission, client_cert, audit, headers, uri);
        let identity = match authorized.await {
            Ok(identity) => identity,
            Err(problem) => return problem.into_response(),
        };
        audit.object = permission.is_audited().then(|| redact(&uri.to_string()));
        let Some(identity) = identity else {
            return requirements.check_and_run(request, &self.app).await;
        };
        request.extensions_mut().insert(identity.clone());
        let request = revocable::wrap_request(request, &self.app, &identity);
        let response = requirements.check_and_run(request, &self.app).await;
        revocable::wrap_response(response, &self.app, &identity)
    }

    /// Authenticates and authorizes the caller. Returns `None` if authentication is disabled or the
    /// endpoint is public.
    async fn authorize(
        &self,
        permission: Permission,
        client_cert: &ClientCertIdentity,
        audit: &mut AuditRecord<'_>,
        headers: &HeaderMap,
        uri: &Uri,
    ) -> Result<Option<ClientIdentity>, Problem> {
        if let (ApiSurface::ClientOnly, Permission::Operator(_)) = (&self.surface, permission) {
            let detail = format!("{} is served only on http.admin_listen", uri.path());
            return Err(Problem::new(Code::NotFound, detail));
        }
        let (Some(access), Some(_)) = (&self.app.access, permission.role()) else {
            return Ok(None);
        };
        let identity = access
            .authenticate(headers, client_cert, audit.address, &self.app.store)
            .await?;
        audit.principal = Some(Arc::clone(&identity.principal));
        permission.check(access, &identity, uri, headers)?;
        Ok(Some(identity))
    }

    /// Enforces the limits that hyper does not enforce, or enforces less strictly, and validates
    /// the headers.
    fn validate_headers(&self, request: &Request) -> Result<(), Problem> {
        let RequestLimits {
            uri_bytes_max,
            headers_max,
            ..
        } = self.limits;
        let uri_bytes = request
            .uri()
            .path_and_query()
            .map_or(0, |uri| uri.as_str().len());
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
        let (method, uri, headers) = (request.method(), request.uri(), request.headers());
        protocol::validate_request(method, request.version(), uri, headers)?;
        let host = protocol::request_host(uri, headers);
        self.hosts.check(host)?;
        match hosts::is_mutating(method, uri.path()) {
            true => hosts::check_origin(headers, host, &self.cors),
            false => Ok(()),
        }
    }

    fn record_rejection(&self, limit: Option<Limit>) {
        if let Some(limit) = limit {
            self.app.http_metrics.rejections.record(limit);
        }
    }

    /// Returns the serialized response to a request that hyper could not parse, of which only the
    /// status is known. The response closes the connection.
    fn parse_error_response(&self, status: StatusCode) -> Bytes {
        let RequestLimits {
            header_bytes_max,
            headers_max,
            header_timeout,
            ..
        } = self.limits;
        let problem = match status {
            StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE => Problem::new(
                Code::HeadersTooLarge,
                format!(
                    "request line and headers exceed the limit of {header_bytes_max} bytes or \
                     {headers_max} headers"
                ),
            )
            .with_limit(Limit::HeaderBytes),
            StatusCode::URI_TOO_LONG => Problem::new(
                Code::UriTooLong,
                format!(
                    "path and query exceed the limit of {} bytes",
                    self.limits.uri_bytes_max
                ),
            )
            .with_limit(Limit::UriBytes),
            StatusCode::REQUEST_TIMEOUT => Problem::new(
                Code::ClientTimeout,
                format!("request line and headers were not received within {header_timeout:?}"),
            ),
            _ => Problem::new(
                Code::InvalidRequest,
                "request line or headers are not valid HTTP/1.1, or contain a character that must \
                 be encoded",
            ),
        };
        self.serialize_problem(&problem, status)
    }

    /// Returns the serialized response to a plaintext request on a TLS port.
    fn tls_required_response(&self) -> Bytes {
        let detail = "this port requires TLS. Use https://";
        self.serialize_problem(
            &Problem::new(Code::InvalidRequest, detail),
            StatusCode::BAD_REQUEST,
        )
    }

    fn serialize_problem(&self, problem: &Problem, status: StatusCode) -> Bytes {
        let request_id = new_request_id();
        let id = request_id.to_str().unwrap_or_default();
        let body = problem.to_json(id);
        self.unknown_route_metrics
            .record(None, status, Duration::ZERO);
        self.record_rejection(problem.limit());
        tracing::debug!(
            request_id = id,
            status = status.as_u16(),
            "rejected a malformed request"
        );
        let text = format!(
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
            self.app.name,
        );
        Bytes::from(text)
    }
}
