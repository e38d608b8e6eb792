//! Aborts request and response bodies when their credentials are revoked or expire.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use axum::body::Body;
use axum::extract::Request;
use axum::response::Response;
use bytes::Bytes;
use hyper::body::{Body as HttpBody, Frame, SizeHint};
use tokio::time::{Sleep, sleep};

use crate::request::access::{ClientIdentity, REVALIDATION_INTERVAL};
use crate::request::app::App;

/// A body whose credentials are checked after each frame is produced. An event reaches a stream
/// only after it was applied, so that check sees every revocation that precedes the event in the
/// log.
struct RevocableBody {
    body: Body,
    app: Arc<App>,
    identity: Option<ClientIdentity>,
    /// Wakes an idle body for the next check.
    revalidation_timer: Option<Pin<Box<Sleep>>>,
}

impl RevocableBody {
    fn wrap(body: Body, app: &Arc<App>, identity: Option<&ClientIdentity>) -> Body {
        Body::new(Self {
            body,
            app: Arc::clone(app),
            identity: identity.cloned(),
            revalidation_timer: None,
        })
    }
}

/// Wraps the body of `request` so that it is aborted when the credentials of `identity` become
/// invalid. A write whose last byte arrives after that is not applied.
pub(super) fn wrap_request(request: Request, app: &Arc<App>, identity: &ClientIdentity) -> Request {
    if request.body().is_end_stream() {
        return request;
    }
    request.map(|body| RevocableBody::wrap(body, app, Some(identity)))
}

/// Wraps the body of `response` so that it is aborted when the credentials of `identity` become
/// invalid. A fully buffered body is left unchanged.
pub(super) fn wrap_response(
    response: Response,
    app: &Arc<App>,
    identity: Option<&ClientIdentity>,
) -> Response {
    if response.body().size_hint().exact().is_some() {
        return response;
    }
    response.map(|body| RevocableBody::wrap(body, app, identity))
}

impl HttpBody for RevocableBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let frame = Pin::new(&mut self.body).poll_frame(cx);
        if frame.is_pending() && self.identity.is_some() {
            let idle = self
                .revalidation_timer
                .get_or_insert_with(|| Box::pin(sleep(REVALIDATION_INTERVAL)));
            ready!(idle.as_mut().poll(cx));
            self.revalidation_timer = None;
            cx.waker().wake_by_ref();
        }
        match self.app.access.revalidate(self.identity.as_ref(), self.app.store.get()) {
            // An error, because a regular end would make a partial body look complete.
            Err(error) => Poll::Ready(Some(Err(axum::Error::new(error)))),
            Ok(()) => frame,
        }
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
