//! HTTP/1: one request at a time on each connection.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use axum::body::Body;
use axum::http::header::{CONNECTION, EXPECT};
use axum::http::{HeaderValue, Request, Response, StatusCode};
use http_body_util::Either;
use hyper::body::{Body as _, Incoming};

use crate::connections::body::{DrainLimits, RequestBody};
use crate::connections::connection::{Connection, EncodingGuard};
use crate::connections::guarded_body::GuardedBody;
use crate::limits::BUFFER_BYTES;
use crate::request::arrivals::{Refused, head_bytes};
use crate::request::streams::IsStream;

/// A request up to this size grows hyper's read buffer at most once.
const SMALL_REQUEST_BYTES_MAX: usize = 16 * 1024;

/// Handles one request on an HTTP/1 connection.
pub(super) async fn handle(
    connection: Arc<Connection>,
    mut request: Request<Incoming>,
) -> Result<Response<GuardedBody<EncodingGuard>>, !> {
    connection.begin_request();
    let (server, uri) = (&connection.server, request.uri());
    let is_long_poll = (server.service.is_long_poll)(uri);
    connection.is_long_poll.store(is_long_poll, Ordering::Relaxed);
    let body_timeout = server.body_timeout();
    // A client that sends `Expect` withholds the body until it gets 100 Continue, which reading
    // would trigger.
    let is_body_sent = !request.headers().contains_key(EXPECT);
    // A connection has one request, so the limit on connections suffices for small ones.
    let streams = &server.node.streams;
    let body_bytes = request.body().size_hint().exact().and_then(|it| usize::try_from(it).ok());
    let (head_bytes, read_ahead_bytes) =
        (head_bytes(&request), body_bytes.unwrap_or(usize::MAX).min(BUFFER_BYTES));
    let is_large = head_bytes + read_ahead_bytes > SMALL_REQUEST_BYTES_MAX;
    let permit = is_large.then(|| streams.arrivals.admit(head_bytes, read_ahead_bytes));
    let is_refused = matches!(permit, Some(None));
    if is_refused {
        request.extensions_mut().insert(Refused);
    }
    let request = request.map(|body| {
        if body.is_end_stream() {
            return Body::empty();
        }
        Body::new(RequestBody::new(
            Either::Left(body),
            body_timeout,
            Arc::clone(connection.unread_body()),
        ))
    });
    let mut response = connection.dispatch(request).await;
    if let Some(rest) = connection.unread_body().take()
        && !(is_body_sent && !is_refused && DrainLimits::KEEP_ALIVE.drain(rest).await)
    {
        response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
        connection.enable_linger();
    }
    if response.status() == StatusCode::SWITCHING_PROTOCOLS {
        connection.mark_upgraded();
        connection.set_multiplexed();
    } else if connection.server.node.is_stopping() {
        // Make the client send its next request elsewhere. Closing the connection later could race
        // with that request.
        response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
    } else if is_large && streams.reserve.is_in_use() {
        // Only that frees the buffer, which has grown.
        response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
    }
    connection.set_streaming(response.extensions().get::<IsStream>().is_some());
    Ok(response.map(|body| GuardedBody::new(body, EncodingGuard(connection))))
}
