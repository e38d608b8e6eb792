//! Runs a handler, or the body of its response, as a part of its request.

use std::pin::Pin;
use std::task::{Context, Poll};

use axum::body::{Body, Bytes, HttpBody};
use hearthdb_server::transactions::rights::Scope;
use hyper::body::{Frame, SizeHint};

/// A future or a body that is polled and dropped within a [`Scope`].
struct Scoped<T> {
    scope: Scope,
    /// `None` only while it is dropped.
    inner: Option<T>,
}

/// Runs `future` within `scope`.
pub(super) fn future<F: Future>(scope: Scope, future: F) -> impl Future<Output = F::Output> {
    Scoped { scope, inner: Some(Box::pin(future)) }
}

/// Produces `body` within `scope`.
pub(super) fn body(scope: Scope, body: Body) -> Body {
    Body::new(Scoped { scope, inner: Some(body) })
}

impl<T: Unpin> Scoped<T> {
    fn poll_inner<R>(&mut self, poll: impl FnOnce(Pin<&mut T>) -> Poll<R>) -> Poll<R> {
        let Some(inner) = &mut self.inner else { return Poll::Pending };
        self.scope.enter(|| poll(Pin::new(inner)))
    }
}

impl<T> Drop for Scoped<T> {
    /// A destructor may spawn a task.
    fn drop(&mut self) {
        self.scope.enter(|| self.inner = None);
    }
}

impl<F: Future + Unpin> Future for Scoped<F> {
    type Output = F::Output;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<F::Output> {
        self.get_mut().poll_inner(|future| future.poll(cx))
    }
}

impl HttpBody for Scoped<Body> {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        self.get_mut().poll_inner(|body| body.poll_frame(cx))
    }

    fn is_end_stream(&self) -> bool {
        self.inner.as_ref().is_none_or(Body::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.inner.as_ref().map_or_default(Body::size_hint)
    }
}
