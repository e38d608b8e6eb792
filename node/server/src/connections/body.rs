//! Request bodies: the read timeout, and draining of data that the handler did not read.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt, Either};
use hyper::body::{Body as HttpBody, Frame, Incoming, SizeHint};
use parking_lot::Mutex;
use tokio::time::Sleep;

use crate::connections::http2_stream::IncomingStream;

/// Maximum time and bytes spent draining a request after an early rejection, so that the client
/// sees the response instead of a connection reset.
pub(super) const LINGER_TIMEOUT: Duration = Duration::from_secs(5);
pub(super) const LINGER_BYTES_MAX: usize = 8 * 1024 * 1024;
/// Maximum bytes and time spent draining an unread request body to keep the connection reusable.
const DRAIN_BYTES_MAX: u64 = 64 * 1024;
const DRAIN_TIMEOUT: Duration = Duration::from_millis(100);

/// A request body in HTTP/1 or HTTP/2.
type RawBody = Either<Incoming, IncomingStream>;

/// Error for a request body that took longer than `http.body_timeout` to arrive.
#[derive(Debug, thiserror::Error)]
#[error("not fully received within {0:?}")]
pub struct BodyTimeout(pub(crate) Duration);

/// Unread remainder of a dropped request body.
pub(super) struct UnreadBody {
    body: RawBody,
    /// Reading the body failed, so the start of the next request is unknown.
    is_broken: bool,
}

/// Slot that holds an [`UnreadBody`] until the response is ready.
#[derive(Default)]
pub(super) struct UnreadBodySlot(Mutex<Option<UnreadBody>>);

impl UnreadBodySlot {
    fn put(&self, rest: UnreadBody) {
        *self.0.lock() = Some(rest);
    }

    /// Takes the remainder of the body, if it was not fully read.
    pub(super) fn take(&self) -> Option<UnreadBody> {
        self.0.lock().take()
    }
}

/// Size and time limits for draining a request body.
pub(super) struct DrainLimits {
    bytes_max: u64,
    timeout: Duration,
}

impl DrainLimits {
    /// Limits for draining in order to reuse an HTTP/1 connection.
    pub(super) const KEEP_ALIVE: Self = Self { bytes_max: DRAIN_BYTES_MAX, timeout: DRAIN_TIMEOUT };
    /// Limits for draining so that the client receives the response.
    pub(super) const LINGER: Self =
        Self { bytes_max: LINGER_BYTES_MAX as u64, timeout: LINGER_TIMEOUT };

    /// Reads and discards `rest`. Returns whether the end of the body was reached.
    pub(super) async fn drain(self, rest: UnreadBody) -> bool {
        let UnreadBody { mut body, is_broken } = rest;
        if is_broken || body.size_hint().lower() > self.bytes_max {
            return false;
        }
        let read = async {
            let mut bytes = 0;
            while let Some(frame) = body.frame().await {
                let Ok(frame) = frame else { return false };
                bytes += frame.data_ref().map_or(0, |data| data.len() as u64);
                if bytes > self.bytes_max {
                    return false;
                }
            }
            true
        };
        tokio::time::timeout(self.timeout, read).await.unwrap_or(false)
    }
}

/// Request body with a read timeout. On drop, any unread remainder is saved for draining.
pub(super) struct RequestBody {
    /// `None` once the body has been fully read.
    body: Option<RawBody>,
    is_broken: bool,
    unread_slot: Arc<UnreadBodySlot>,
    timeout: Duration,
    /// Timeout timer, armed the first time the body is pending.
    sleep: Option<Pin<Box<Sleep>>>,
}

impl RequestBody {
    pub(super) fn new(body: RawBody, timeout: Duration, unread_slot: Arc<UnreadBodySlot>) -> Self {
        Self { body: Some(body), is_broken: false, unread_slot, timeout, sleep: None }
    }
}

impl Drop for RequestBody {
    fn drop(&mut self) {
        let is_broken = self.is_broken;
        if let Some(body) = self.body.take().filter(|body| is_broken || !body.is_end_stream()) {
            self.unread_slot.put(UnreadBody { body, is_broken });
        }
    }
}

impl HttpBody for RequestBody {
    type Data = Bytes;
    type Error = axum::BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::BoxError>>> {
        let Some(body) = &mut self.body else {
            return Poll::Ready(None);
        };
        if let Poll::Ready(frame) = Pin::new(body).poll_frame(cx) {
            match &frame {
                None => self.body = None,
                Some(Err(_)) => self.is_broken = true,
                Some(Ok(_)) => {}
            }
            return Poll::Ready(frame);
        }
        let timeout = self.timeout;
        let sleep = self.sleep.get_or_insert_with(|| Box::pin(tokio::time::sleep(timeout)));
        ready!(sleep.as_mut().poll(cx));
        Poll::Ready(Some(Err(BodyTimeout(timeout).into())))
    }

    fn is_end_stream(&self) -> bool {
        self.body.as_ref().is_none_or(HttpBody::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.body.as_ref().map_or_else(|| SizeHint::with_exact(0), HttpBody::size_hint)
    }
}
