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
use crate::request::streams::IsStream;

/// Handles one request on an HTTP/1 connection.
pub(super) async fn handle(
    connection: Arc<Connection>,
    request: Request<Incoming>,
) -> Result<Response<GuardedBody<EncodingGuard>>, !> {
    connection.begin_request();
    let (server, uri) = (&connection.server, request.uri());
    let is_long_poll = (server.service.is_long_poll)(uri);
    connection.is_long_poll.store(is_long_poll, Ordering::Relaxed);
    let body_timeout = server.body_timeout();
    // A client that sends `Expect` withholds the body until it gets 100 Continue, which reading
    // would trigger.
    let is_body_sent = !request.headers().contains_key(EXPECT);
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
        && !(is_body_sent && DrainLimits::KEEP_ALIVE.drain(rest).await)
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
    }
    connection.set_streaming(response.extensions().get::<IsStream>().is_some());
    Ok(response.map(|body| GuardedBody::new(body, EncodingGuard(connection))))
}
