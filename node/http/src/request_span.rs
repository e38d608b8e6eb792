//! Span of a traced request, from its headers until the end of the response has been sent.

use std::sync::Arc;

use axum::body::Body;
use axum::extract::Request;
use axum::http::{HeaderName, HeaderValue};
use axum::response::Response;
use hearthdb_monitoring::traces::{Span, Tracer};
use hearthdb_server::connections::guarded_body::GuardedBody;
use hearthdb_server::request::metrics::method_label;
use hearthdb_server::request::streams::IsStream;

/// Header that returns the request's trace context to the client:
/// <https://www.w3.org/TR/trace-context-2/#traceresponse-header>.
const TRACERESPONSE: HeaderName = HeaderName::from_static("traceresponse");

/// Starts the span if the request is traced. Only the route is recorded, because paths and queries
/// contain keys.
pub(super) fn start(
    tracer: &Arc<Tracer>,
    request: &Request,
    route: &str,
    request_id: &HeaderValue,
) -> Option<Span> {
    let method = method_label(request.method());
    let mut span = tracer.start_request_span(request.headers(), || format!("{method} {route}"))?;
    span.set_attribute("http.request.method", method);
    span.set_attribute("http.route", route.to_owned());
    span.set_attribute("hearth.request_id", request_id.to_str().unwrap_or_default().to_owned());
    Some(span)
}

/// Ends the span once the response has been sent. A child span covers the sending.
pub(super) fn end(tracer: &Arc<Tracer>, mut span: Span, response: &mut Response) {
    let context = span.context();
    span.set_status_code(response.status());
    if let Ok(header) = HeaderValue::try_from(context.to_header_value()) {
        response.headers_mut().insert(TRACERESPONSE, header);
    }
    let is_stream = response.extensions().get::<IsStream>().is_some();
    // Streams can stay open for days, so their span ends here.
    if !is_stream {
        let respond_span = tracer.child_span("respond", context);
        let body = std::mem::take(response.body_mut());
        // Tuple fields drop in order, so the child span ends first.
        *response.body_mut() = Body::new(GuardedBody::new(body, (respond_span, span)));
    }
}
