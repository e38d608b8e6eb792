//! Detects that the client of an HTTP/1 long poll has disconnected.
//!
//! With half-closed connections allowed, hyper does not read while a request is in progress, and
//! that option cannot be changed for one request. hyper owns the stream, so the check must run
//! within one of its calls.
//!
//! **Assumption.** hyper flushes the stream whenever its connection is polled, even if it has written
//! nothing. It does not document this. If that changed, an abandoned long poll would continue until
//! its timeout or its next write, and the test `closing_the_connection_cancels_a_wait` would fail.

use std::io;
use std::task::{Context, Poll};

use tokio::io::AsyncRead;

use crate::server::stream::read_ahead::ReadAhead;

/// Fails if the client has closed the connection. Otherwise, the task is woken when it does.
pub(super) fn check_connected(
    cx: &mut Context<'_>,
    stream: &mut (impl AsyncRead + Unpin),
    read_ahead: &mut ReadAhead,
) -> io::Result<()> {
    // Reading further would let the client fill the memory.
    if !read_ahead.bytes().is_empty() {
        return Ok(());
    }
    match read_ahead.poll_fill(cx, stream)? {
        Poll::Ready(0) => return Err(io::ErrorKind::ConnectionAborted.into()),
        // The data belongs to the body or to a pipelined request, and hyper may be waiting for it.
        Poll::Ready(_) => cx.waker().wake_by_ref(),
        Poll::Pending => {}
    }
    Ok(())
}
