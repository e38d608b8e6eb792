//! Span of a traced request, from its headers until the end of the response has been sent.

use axum::body::Body;
use axum::extract::Request;
use axum::http::{HeaderName, HeaderValue};
use axum::response::Response;
use hearthdb_monitoring::traces;
use hearthdb_server::connections::connection::Connection;
use hearthdb_server::connections::guarded_body::GuardedBody;
use hearthdb_server::request::streams::IsStream;
use tracing::Span;
use tracing::field::Empty;

/// Header that returns the request's trace context to the client:
/// <https://www.w3.org/TR/trace-context-2/#traceresponse-header>.
const TRACERESPONSE: HeaderName = HeaderName::from_static("traceresponse");

/// The methods that a span names. Clients can invent others.
const KNOWN_METHODS: [&str; 10] =
    ["GET", "HEAD", "POST", "PUT", "DELETE", "CONNECT", "OPTIONS", "TRACE", "PATCH", "QUERY"];

/// Starts the span if the request is traced. Only the route is recorded, because paths and queries
/// contain keys. Otherwise, it follows <https://opentelemetry.io/docs/specs/semconv/http/http-spans/>.
pub(super) fn start(
    connection: &Connection,
    request: &Request,
    route: Option<&str>,
    request_id: &HeaderValue,
) -> Option<Span> {
    let server = &connection.server;
    server.node.tracer.as_ref()?.start_request_span(request.headers(), || {
        let method = KNOWN_METHODS.into_iter().find(|known| request.method() == *known);
        let name = method.unwrap_or("HTTP");
        tracing::info_span!(
            target: traces::TARGET,
            parent: None,
            "request",
            otel.name = route.map_or_else(|| name.to_owned(), |route| format!("{name} {route}")),
            otel.kind = "server",
            otel.status_description = Empty,
            "error.type" = Empty,
            url.scheme = if server.uses_tls() { "https" } else { "http" },
            http.request.method = method.unwrap_or("_OTHER"),
            http.route = route,
            http.response.status_code = Empty,
            hearth.request_id = request_id.to_str().unwrap_or_default(),
        )
    })
}

/// Ends the span once the response has been sent. A child span covers the sending.
pub(super) fn end(span: Span, response: &mut Response) {
    let status = response.status();
    span.record("http.response.status_code", i64::from(status.as_u16()));
    if status.is_server_error() {
        traces::record_failure(&span, status.as_str(), "");
    }
    if let Some(context) = span.in_scope(traces::current)
        && let Ok(header) = HeaderValue::try_from(context.to_header_value())
    {
        response.headers_mut().insert(TRACERESPONSE, header);
    }
    let is_stream = response.extensions().get::<IsStream>().is_some();
    // Streams can stay open for days, so their span ends here.
    if !is_stream {
        let respond_span = tracing::info_span!(target: traces::TARGET, parent: &span, "respond");
        let body = std::mem::take(response.body_mut());
        // An exported span ends at its last exit.
        let span = std::mem::DropGuard::new(span, |span| drop(span.enter()));
        // Tuple fields drop in order, so the child span ends first.
        *response.body_mut() = Body::new(GuardedBody::new(body, (respond_span, span)));
    }
}
