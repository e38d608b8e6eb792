//! Handling common to all requests: request ID, standard response headers, metrics and the access
//! log.
//!
//! This is the hot path, so it allocates little: metric handles and header values are cached, IDs
//! come from a thread-local generator, and there are no tower layers.

use std::convert::Infallible;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use axum::body::Body;
use axum::extract::Request;
use axum::http::header::{CACHE_CONTROL, CONNECTION, CONTENT_LENGTH, ETAG, EXPECT, RETRY_AFTER};
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode};
use axum::response::{IntoResponse, Response};
use hearth_api::headers::HEARTH_CLUSTER_ID;
use hearth_monitoring::traces::{self, Span};
use hyper::body::{Body as _, Incoming};

use crate::audit::AuditRecord;
use crate::http::extract::EarliestSendTime;
use crate::http::response::RequestedWait;
use crate::request::problem::{self, Problem};
use crate::request::streams::IsStream;
use crate::server::body::{DrainLimits, RequestBody};
use crate::server::connection::{Connection, EncodingGuard};
use crate::server::guarded_body::GuardedBody;
use crate::server::parameters;
use crate::server::request_id::{HEARTH_REQUEST_ID, request_id};
use crate::server::route::Route;
use crate::server::{cors, request_span};

const HEARTH_NODE: HeaderName = HeaderName::from_static("hearth-node");

/// Decrements the gauge on drop, even if the client disconnects before the response.
struct InFlightGuard<'a>(&'a prometheus::IntGauge);

impl Drop for InFlightGuard<'_> {
    fn drop(&mut self) {
        self.0.dec();
    }
}

/// Handles one request on an HTTP/1 connection.
pub(super) async fn handle_http1(
    connection: Arc<Connection>,
    request: axum::http::Request<Incoming>,
) -> Result<axum::http::Response<GuardedBody<EncodingGuard>>, Infallible> {
    connection.begin_request();
    let (server, uri) = (&connection.server, request.uri());
    connection.is_long_poll.store(
        matches!(parameters::first_value(uri, "wait"), Ok(Some(_))) || server.is_etcd_stream(uri),
        Ordering::Relaxed,
    );
    let body_timeout = server.body_timeout(uri);
    // A client that sends `Expect` withholds the body until it gets 100 Continue, which reading
    // would trigger.
    let is_body_sent = !request.headers().contains_key(EXPECT);
    let request = request.map(|body| {
        if body.is_end_stream() {
            return Body::empty();
        }
        Body::new(RequestBody::new(
            body,
            body_timeout,
            Arc::clone(connection.unread_body()),
        ))
    });
    let mut response = dispatch(&connection, request).await;
    if let Some(rest) = connection.unread_body().take()
        && !(is_body_sent && DrainLimits::KEEP_ALIVE.drain(rest).await)
    {
        response
            .headers_mut()
            .insert(CONNECTION, HeaderValue::from_static("close"));
        connection.enable_linger();
    }
    if connection.server.app.is_stopping() {
        // Make the client send its next request elsewhere. Closing the connection later could race
        // with that request.
        response
            .headers_mut()
            .insert(CONNECTION, HeaderValue::from_static("close"));
    }
    connection.set_streaming(response.extensions().get::<IsStream>().is_some());
    Ok(response.map(|body| GuardedBody::new(body, EncodingGuard(connection))))
}

/// Passes a request from `connection` to the router.
pub(super) async fn dispatch(connection: &Arc<Connection>, mut request: Request) -> Response {
    request.extensions_mut().insert(Arc::clone(connection));
    let Ok(mut response) = connection.route(request).await;
    // axum adds `Content-Length: 0`, which RFC 9110, section 8.6, forbids for these statuses.
    if let StatusCode::NO_CONTENT | StatusCode::NOT_MODIFIED = response.status() {
        response.headers_mut().remove(CONTENT_LENGTH);
    }
    response
}

/// Handles a routed request, adds the standard response headers, and records metrics and the access
/// log entry.
pub(super) async fn handle_request(route: &Route, mut request: Request) -> Response {
    let Some(connection) = request.extensions_mut().remove::<Arc<Connection>>() else {
        // Unreachable: `dispatch` is the only caller of the router.
        return StatusCode::INTERNAL_SERVER_ERROR.into_response();
    };
    let started = Instant::now();
    let read_delay = connection.read_delay.upper_bound(started.into());
    // Rare: the request may have waited to be read.
    if !read_delay.is_zero() {
        request
            .extensions_mut()
            .insert(EarliestSendTime(started - read_delay));
    }
    let server = &connection.server;
    server.app.http_metrics.in_flight.inc();
    let _in_flight = InFlightGuard(&server.app.http_metrics.in_flight);
    let request_id = request_id(request.headers());
    let client = server
        .proxies
        .client_address(connection.client, request.headers());
    let method = request.method().clone();
    let metrics = &route.metrics;
    let origin = server.cors.allowed_origin(request.headers());

    let client_identity = connection.client_identity.get().unwrap_or(&None);
    let tracer = server.app.tracer.as_ref();
    let span = tracer
        .and_then(|tracer| request_span::start(tracer, &request, &metrics.template, &request_id));
    let trace = span.as_ref().map(Span::context);
    let mut audit = AuditRecord {
        request_id: request_id.to_str().unwrap_or_default(),
        address: client,
        method: method.as_str(),
        route: &metrics.template,
        principal: None,
        object: None,
    };
    let mut response = match trace {
        None => {
            server
                .authorize_and_handle(client_identity, &mut audit, route, request)
                .await
        }
        // Boxed so that this branch does not enlarge the future of untraced requests.
        Some(trace) => {
            let response_future =
                server.authorize_and_handle(client_identity, &mut audit, route, request);
            Box::pin(traces::with_context(trace, response_future)).await
        }
    };

    let problem = response.extensions().get::<Problem>();
    if audit.object.is_some() {
        audit.finish(response.status(), response.extensions().get());
    } else if problem.is_some_and(Problem::is_denial) {
        audit.log_denial(response.status(), &server.app.denial_limiter);
    }
    drop(audit);
    server.record_rejection(problem.and_then(Problem::limit));
    problem::render_body(&mut response, &request_id);
    if let Some(retry_after) = overload_retry_after(&response) {
        connection.throttle_rejection(retry_after).await;
    }
    // Measured after throttling, because the client sees that delay as part of the latency.
    let requested_wait = response
        .extensions()
        .get()
        .map_or(Duration::ZERO, |RequestedWait(requested_wait)| {
            *requested_wait
        });
    let elapsed = started.elapsed().saturating_sub(requested_wait);
    let status = response.status();
    metrics.record(Some(&method), status, elapsed);
    log_request(
        &request_id,
        client,
        &method,
        &metrics.template,
        status,
        elapsed,
        server.app.timeouts.slow_request_threshold,
    );
    if let (Some(tracer), Some(span)) = (tracer, span) {
        request_span::end(tracer, span, &mut response);
    }

    let headers = response.headers_mut();
    headers.insert(HEARTH_NODE, server.node_name.clone());
    if let Some(cluster_id) = server.app.cluster_id.get() {
        headers.insert(HEARTH_CLUSTER_ID, cluster_id.clone());
    }
    headers.insert(HEARTH_REQUEST_ID, request_id);
    headers.insert(CACHE_CONTROL, cache_control(&method, status, headers));
    if server.cors.varies_by_origin() {
        cors::add_vary_header(headers);
    }
    if let Some(origin) = origin {
        cors::add_cors_headers(headers, origin);
    }
    response
}

/// Returns the `Cache-Control` value. Caches may store a response that has an entity tag, but must
/// revalidate it on every use.
fn cache_control(method: &Method, status: StatusCode, headers: &HeaderMap) -> HeaderValue {
    let is_read = method == Method::GET || method == Method::HEAD;
    let can_revalidate = is_read && matches!(status, StatusCode::OK | StatusCode::NOT_MODIFIED);
    match can_revalidate && headers.contains_key(ETAG) {
        true => HeaderValue::from_static("no-cache"),
        false => HeaderValue::from_static("no-store"),
    }
}

/// Returns the `Retry-After` delay of a 429 response.
fn overload_retry_after(response: &Response) -> Option<Duration> {
    if response.status() != StatusCode::TOO_MANY_REQUESTS {
        return None;
    }
    let seconds = response
        .headers()
        .get(RETRY_AFTER)?
        .to_str()
        .ok()?
        .parse()
        .ok()?;
    Some(Duration::from_secs(seconds))
}

fn log_request(
    request_id: &HeaderValue,
    client: IpAddr,
    method: &Method,
    route: &str,
    status: StatusCode,
    elapsed: Duration,
    slow_threshold: Duration,
) {
    // 429 responses are delayed on purpose.
    let is_slow = elapsed > slow_threshold && status != StatusCode::TOO_MANY_REQUESTS;
    if !is_slow && !tracing::enabled!(target: "hearth_node::http", tracing::Level::DEBUG) {
        return;
    }
    let id = request_id.to_str().unwrap_or_default();
    let (method, status) = (method.as_str(), status.as_u16());
    let duration_ms = elapsed.as_secs_f64() * 1000.0;
    if is_slow {
        tracing::warn!(
            target: "hearth_node::http",
            request_id = id, %client, method, route, status, duration_ms,
            "slow request"
        );
    } else {
        tracing::debug!(
            target: "hearth_node::http",
            request_id = id, %client, method, route, status, duration_ms,
            "request"
        );
    }
}
