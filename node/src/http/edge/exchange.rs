//! What surrounds every request: its id, the headers that every answer has, counts, times and the access log.
//!
//! This is on the path of every request, so it allocates little: metric handles and header values
//! are kept, ids come from a generator of the thread, and between here and the handler there is one
//! boxed future and no middleware.

use std::convert::Infallible;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use axum::body::Body;
use axum::extract::Request;
use axum::http::header::{CACHE_CONTROL, CONNECTION, ETAG, EXPECT, RETRY_AFTER};
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode};
use axum::response::Response;
use hearth_monitoring::traces::{self, Span};
use hyper::body::{Body as _, Incoming};

use crate::audit::AuditRecord;
use crate::http::answer::Waited;
use crate::http::app::streams::IsStream;
use crate::http::edge::body::{Discarding, RequestBody};
use crate::http::edge::connection::{Connection, Encoding};
use crate::http::edge::cors;
use crate::http::edge::holding::Holding;
use crate::http::edge::request_id::{HEARTH_REQUEST_ID, request_id};
use crate::http::edge::traced;
use crate::http::problem::{self, Problem};
use crate::http::request::{SentBefore, parameters};

const HEARTH_NODE: HeaderName = HeaderName::from_static("hearth-node");
const HEARTH_CLUSTER_ID: HeaderName = HeaderName::from_static("hearth-cluster-id");

/// Decrements the gauge also when the client goes away before the answer.
struct InFlight<'a>(&'a prometheus::IntGauge);

impl Drop for InFlight<'_> {
    fn drop(&mut self) {
        self.0.dec();
    }
}

/// Answers one request of an HTTP/1 connection.
pub(super) async fn answer(
    connection: Arc<Connection>,
    request: axum::http::Request<Incoming>,
) -> Result<axum::http::Response<Holding<Encoding>>, Infallible> {
    connection.request_began();
    connection
        .is_long_poll
        .store(matches!(parameters::first(request.uri(), "wait"), Ok(Some(_))), Ordering::Relaxed);
    let body_timeout = connection.edge.limits.body_timeout;
    // Who sends that waits with the body until it is asked for, which reading would do.
    let is_body_sent = !request.headers().contains_key(EXPECT);
    let request = request.map(|body| {
        if body.is_end_stream() {
            return Body::empty();
        }
        Body::new(RequestBody::new(body, body_timeout, Arc::clone(connection.unread())))
    });
    let mut response = exchange(&connection, request).await;
    if let Some(rest) = connection.unread().take()
        && !(is_body_sent && Discarding::TO_GO_ON.discard(rest).await)
    {
        response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
        connection.linger();
    }
    if connection.edge.app.is_stopping() {
        // The client goes elsewhere with its next request. To close the connection later might meet one on its way.
        response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
    }
    connection.answers_with_stream(response.extensions().get::<IsStream>().is_some());
    Ok(response.map(|body| Holding::new(body, Encoding(connection))))
}

/// The answer to a request with all that every answer has; counted and logged.
pub(super) async fn exchange(connection: &Connection, mut request: Request) -> Response {
    let begun = Instant::now();
    let waited = connection.waiting.waited(begun.into());
    // Hardly ever.
    if !waited.is_zero() {
        request.extensions_mut().insert(SentBefore(begun - waited));
    }
    let edge = &connection.edge;
    edge.app.http_metrics.in_flight.inc();
    let _in_flight = InFlight(&edge.app.http_metrics.in_flight);
    let request_id = request_id(request.headers());
    let client = edge.proxies.client(connection.client, request.headers());
    let method = request.method().clone();
    let route = edge.routes.find(request.uri().path());
    let metrics = route.map_or(&edge.routes.unknown, |route| &route.metrics);
    let origin = edge.cors.allowed(request.headers());

    let certified = connection.certified.get().unwrap_or(&None);
    let tracer = edge.app.tracer.as_ref();
    let span = tracer.and_then(|tracer| traced::begin(tracer, &request, &metrics.template, &request_id));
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
        None => edge.respond(certified, &mut audit, route, request).await,
        // In a box, so that requests that are not traced need no room for it.
        Some(trace) => {
            let answering = edge.respond(certified, &mut audit, route, request);
            Box::pin(traces::within(trace, answering)).await
        }
    };

    let problem = response.extensions().get::<Problem>();
    if audit.object.is_some() {
        audit.finish(response.status(), response.extensions().get());
    } else if problem.is_some_and(Problem::is_denial) {
        audit.deny(response.status(), &edge.app.denials);
    }
    drop(audit);
    edge.note_refusal(problem.and_then(Problem::limit));
    problem::with_request_id(&mut response, &request_id);
    if let Some(retry_after) = refusal(&response) {
        connection.hold_refusal(retry_after).await;
    }
    // Behind that: to the client it is a part of how long the node took.
    let wanted = response.extensions().get().map_or(Duration::ZERO, |Waited(wanted)| *wanted);
    let elapsed = begun.elapsed().saturating_sub(wanted);
    let status = response.status();
    metrics.count(Some(&method), status, elapsed, trace);
    log(&request_id, client, &method, &metrics.template, status, elapsed, edge.app.times.slow_request);
    if let (Some(tracer), Some(span)) = (tracer, span) {
        traced::end(tracer, span, &mut response);
    }

    let headers = response.headers_mut();
    headers.insert(HEARTH_NODE, edge.node.clone());
    if let Some(cluster_id) = edge.app.cluster_id.get() {
        headers.insert(HEARTH_CLUSTER_ID, cluster_id.clone());
    }
    headers.insert(HEARTH_REQUEST_ID, request_id);
    headers.insert(CACHE_CONTROL, cache_control(&method, status, headers));
    if edge.cors.varies() {
        cors::vary(headers);
    }
    if let Some(origin) = origin {
        cors::expose(headers, origin);
    }
    response
}

/// What caches may do with an answer: keep one that has an entity tag, and ask each time whether it still holds.
fn cache_control(method: &Method, status: StatusCode, headers: &HeaderMap) -> HeaderValue {
    let is_read = method == Method::GET || method == Method::HEAD;
    let can_be_asked = is_read && matches!(status, StatusCode::OK | StatusCode::NOT_MODIFIED);
    match can_be_asked && headers.contains_key(ETAG) {
        true => HeaderValue::from_static("no-cache"),
        false => HeaderValue::from_static("no-store"),
    }
}

/// When a client that was refused for overload is asked to come back.
fn refusal(response: &Response) -> Option<Duration> {
    if response.status() != StatusCode::TOO_MANY_REQUESTS {
        return None;
    }
    let seconds = response.headers().get(RETRY_AFTER)?.to_str().ok()?.parse().ok()?;
    Some(Duration::from_secs(seconds))
}

fn log(
    request_id: &HeaderValue,
    client: IpAddr,
    method: &Method,
    route: &str,
    status: StatusCode,
    elapsed: Duration,
    slow: Duration,
) {
    // A refusal takes long on purpose.
    let is_slow = elapsed > slow && status != StatusCode::TOO_MANY_REQUESTS;
    if !is_slow && !tracing::enabled!(tracing::Level::DEBUG) {
        return;
    }
    let id = request_id.to_str().unwrap_or_default();
    let (method, status) = (method.as_str(), status.as_u16());
    let duration_ms = elapsed.as_secs_f64() * 1000.0;
    if is_slow {
        tracing::warn!(request_id = id, %client, method, route, status, duration_ms, "slow request");
    } else {
        tracing::debug!(request_id = id, %client, method, route, status, duration_ms, "request");
    }
}
