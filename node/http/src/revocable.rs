//! Aborts a streamed response when its request is no longer allowed.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Poll, ready};

use axum::body::{Body, HttpBody};
use axum::response::Response;
use futures_util::stream::{self, FuturesUnordered, StreamExt};
use hearth_node::request::access::authorization::Authorization;
use hearth_node::request::app::App;
use http_body_util::StreamBody;

/// Checks `authorization` after each frame of `response` is produced, and while it is idle. An event
/// reaches a stream only after it was applied, so that check sees every revocation that precedes
/// the event in the log. A fully buffered body is left unchanged.
pub(super) fn wrap(response: Response, app: &Arc<App>, authorization: Authorization) -> Response {
    if response.body().size_hint().exact().is_some() {
        return response;
    }
    let (app, idle) = (Arc::clone(app), (authorization.clone(), Arc::clone(app)));
    // The set polls the future only when it was woken, which saves a shared lock per frame.
    let mut revoked = FuturesUnordered::from_iter([async move { idle.0.revoked(&idle.1).await }]);
    response.map(|mut body| {
        Body::new(StreamBody::new(stream::poll_fn(move |cx| {
            let (frame, problem) = match Pin::new(&mut body).poll_frame(cx) {
                Poll::Ready(frame) => (frame, authorization.check(&app, None).err()),
                Poll::Pending => (None, ready!(revoked.poll_next_unpin(cx))),
            };
            // An error, because a regular end would make a partial body look complete.
            Poll::Ready(problem.map(|it| Err(axum::Error::new(it.into_parts().1))).or(frame))
        })))
    })
}
