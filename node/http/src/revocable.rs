//! Aborts a stream when its request is no longer allowed.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use axum::body::{Body, Bytes, HttpBody};
use futures_util::stream::{FuturesUnordered, StreamExt};
use hearthdb_server::request::access::authorization::Authorization;
use hearthdb_server::request::node_state::NodeState;
use hearthdb_server::request::problem::Problem;
use hyper::body::{Frame, SizeHint};

/// Checks `authorization` after each frame of `body` is produced, and while it is idle. An event
/// reaches a stream only after it was applied, so that check sees every revocation that precedes
/// the event in the log.
pub(super) fn body(body: Body, node: &Arc<NodeState>, authorization: &Authorization) -> Body {
    if body.is_end_stream() {
        return body;
    }
    let idle = (authorization.clone(), Arc::clone(node));
    let revoked = FuturesUnordered::from_iter([async move { idle.0.revoked(&idle.1).await }]);
    let (node, authorization) = (Arc::clone(node), authorization.clone());
    Body::new(RevocableBody { body, node, authorization, revoked })
}

struct RevocableBody<F> {
    body: Body,
    node: Arc<NodeState>,
    authorization: Authorization,
    /// The set polls the future only when it was woken, which saves a shared lock per frame.
    revoked: FuturesUnordered<F>,
}

impl<F: Future<Output = Problem>> HttpBody for RevocableBody<F> {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let (frame, problem) = match Pin::new(&mut self.body).poll_frame(cx) {
            Poll::Ready(frame) => (frame, self.authorization.check(&self.node, None).err()),
            Poll::Pending => (None, ready!(self.revoked.poll_next_unpin(cx))),
        };
        // An error, because a regular end would make a partial body look complete.
        Poll::Ready(problem.map(|it| Err(axum::Error::new(it.into_parts().1))).or(frame))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
