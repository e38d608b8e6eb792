//! Detects that the client of an HTTP/1 long poll has disconnected.
//!
//! With half-closed connections allowed, hyper does not read while a request is in progress, and
//! that option cannot be changed for one request. hyper owns the stream, so the check must run
//! within one of its calls.
//!
//! **Assumption.** hyper flushes the stream whenever its connection is polled, even if it has written
//! nothing. It does not document this. If that changed, an abandoned long poll would continue until
//! its timeout or its next write. CI also runs the test below with the newest hyper.

use std::io;
use std::task::{Context, Poll};

use tokio::io::AsyncRead;

use crate::connections::stream::read_ahead::ReadAhead;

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

#[cfg(test)]
mod tests {
    use std::future::pending;
    use std::pin::{Pin, pin};
    use std::sync::atomic::{AtomicBool, Ordering};

    use axum::response::Response;
    use futures_util::FutureExt;
    use hyper::server::conn::http1::Builder;
    use hyper::service::service_fn;
    use hyper_util::rt::TokioIo;
    use tokio::io::{AsyncWrite, join};

    use super::*;

    struct FlushProbe<'a>(&'a AtomicBool);

    impl AsyncWrite for FlushProbe<'_> {
        fn poll_write(
            self: Pin<&mut Self>,
            _: &mut Context<'_>,
            _: &[u8],
        ) -> Poll<io::Result<usize>> {
            Poll::Pending
        }

        fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            self.0.store(true, Ordering::Relaxed);
            Poll::Ready(Ok(()))
        }

        fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Ok(()))
        }
    }

    #[test]
    fn hyper_flushes_at_every_poll_of_a_waiting_request() {
        let is_flushed = AtomicBool::new(false);
        let stream = TokioIo::new(join(&b"GET / HTTP/1.1\r\n\r\n"[..], FlushProbe(&is_flushed)));
        let service = service_fn(|_| pending::<io::Result<Response>>());
        let mut connection =
            pin!(Builder::new().half_close(true).serve_connection(stream, service));
        for _ in 0..3 {
            assert!(connection.as_mut().now_or_never().is_none());
            assert!(is_flushed.swap(false, Ordering::Relaxed));
        }
    }
}
