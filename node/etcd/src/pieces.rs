//! Sends a large message in pieces, so that its memory can be taken back from a client that has
//! stopped reading. Data that h2 has received can be freed only by closing the connection.

use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::{self, BoxStream};
use parking_lot::Mutex;
use tonic::Code;

use crate::call::Call;
use crate::error::Error;

/// Maximum size of a piece. The connection holds two per response.
pub(super) const PIECE_BYTES_MAX: usize = 32 * 1024;
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Time for which an unread message may keep memory that other clients are waiting for.
const CONTENDED_STALL_MAX: Duration = Duration::from_secs(5);
/// Time for which the response of a unary call may stay unread. It keeps value files from being
/// deleted.
const UNARY_STALL_MAX: Duration = Duration::from_secs(600);

/// The parts of an encoded message.
pub(super) type Pieces = BoxStream<'static, Result<Bytes, Error>>;

/// The part of a message that has not been sent.
struct Remainder {
    current: Bytes,
    rest: Pieces,
    /// Time for which the client has not asked for more. `None` while it waits for `rest`.
    stalled_for: Option<Duration>,
    /// The task that has last asked. If it waits for `rest`, an abort must wake it.
    waker: Option<Waker>,
}

/// Splits the `parts` of a message of `call`. Ends with an error if they had to be dropped.
pub(super) fn split(call: &Call, parts: Pieces, is_stream: bool) -> Pieces {
    let remainder = Remainder {
        current: Bytes::new(),
        rest: parts,
        stalled_for: Some(Duration::ZERO),
        waker: None,
    };
    let remainder = Arc::new(Mutex::new(remainder));
    let (watched, write_timeout) = (Arc::downgrade(&remainder), call.listener.write_timeout);
    let (node, connection) = (Arc::clone(&call.node), call.connection.clone());
    let mut view = call.take_view();
    tokio::spawn(async move {
        let mut held_view = None;
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            let (Some(remainder), store) = (watched.upgrade(), node.store.get()) else { return };
            // Measuring a held view takes a scan, which a quick response is not worth.
            held_view = held_view.or_else(|| Some(store?.hold_view(view.take()?)));
            let mut remainder = remainder.lock();
            if let Some(Err(error)) = held_view.as_ref().map(|view| view.check()) {
                return remainder.abort(format!("the range was {error}"));
            }
            let Some(stalled_for) = remainder.stalled_for else { continue };
            remainder.stalled_for = Some(stalled_for + CHECK_INTERVAL);
            let delays_others = || {
                store.is_some_and(|it| {
                    it.buffers.is_short_for_reads() || !is_stream && it.lists.has_waiters()
                })
            };
            let delays_itself = || connection.as_ref().is_some_and(|it| it.is_exhausted());
            if stalled_for >= CONTENDED_STALL_MAX && delays_others()
                || stalled_for >= write_timeout && delays_itself()
                || stalled_for >= UNARY_STALL_MAX && !is_stream
            {
                if is_stream {
                    node.streams.record_write_timeout();
                }
                return remainder.abort(format!(
                    "the response was not read for {stalled_for:?}, and its memory is needed. Read \
                     faster, or raise http.buffer_bytes_max"
                ));
            }
        }
    });
    stream::poll_fn(move |cx| remainder.lock().poll_piece(cx)).boxed()
}

impl Remainder {
    fn abort(&mut self, message: String) {
        self.current = Bytes::new();
        self.rest = stream::iter([Err(Error::new(Code::Unavailable, message))]).boxed();
        self.waker.take().inspect(Waker::wake_by_ref);
    }

    fn poll_piece(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Bytes, Error>>> {
        self.stalled_for = None;
        self.waker = Some(cx.waker().clone());
        while self.current.is_empty() {
            match ready!(self.rest.poll_next_unpin(cx)) {
                Some(Ok(part)) if (1..=PIECE_BYTES_MAX).contains(&part.len()) => {
                    self.stalled_for = Some(Duration::ZERO);
                    return Poll::Ready(Some(Ok(part)));
                }
                Some(Ok(part)) => self.current = part,
                end => return Poll::Ready(end),
            }
        }
        self.stalled_for = Some(Duration::ZERO);
        let piece = self.current.split_to(self.current.len().min(PIECE_BYTES_MAX));
        // A slice would keep the whole part in memory.
        Poll::Ready(Some(Ok(Bytes::copy_from_slice(&piece))))
    }
}
