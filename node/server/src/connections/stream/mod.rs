//! The byte stream between a client's socket and the HTTP implementation.
//!
//! | Module | Purpose |
//! |---|---|
//! | [`transport`] | plain TCP or TLS |
//! | [`timeouts`] | the header, idle and write timeouts |
//! | [`preface`] | distinguishes HTTP/2 from HTTP/1 |
//! | [`disconnect`] | ends a long poll whose client has disconnected |
//! | [`read_ahead`] | keeps the input that those two have inspected |
//! | [`linger`] | drains a rejected request before the socket is closed |

mod disconnect;
mod linger;
pub(super) mod preface;
mod read_ahead;
pub(super) mod timeouts;
pub(super) mod transport;

use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::connections::connection::{Connection, Phase};
use crate::connections::stream::linger::Linger;
use crate::connections::stream::read_ahead::ReadAhead;
use crate::connections::stream::timeouts::TimeoutStream;
use crate::connections::stream::transport::ClientStream;

/// The stream that hyper or h2 is given. It only connects the parts of this module.
pub(super) struct HttpStream<S> {
    stream: TimeoutStream<S>,
    read_ahead: ReadAhead,
    /// Set once a lingering close has begun.
    linger: Option<Linger>,
}

impl<S: ClientStream> HttpStream<S> {
    pub(super) fn new(stream: S, connection: Arc<Connection>) -> Self {
        let stream = TimeoutStream::new(stream, connection);
        Self { stream, read_ahead: ReadAhead::default(), linger: None }
    }

    /// Waits for the client's first bytes, under the usual read timeouts, and returns whether they
    /// are the HTTP/2 preface. The next read returns these bytes again.
    ///
    /// # Errors
    /// Returns an error if reading fails.
    pub(super) async fn detect_http2(&mut self) -> io::Result<bool> {
        while poll_fn(|cx| self.read_ahead.poll_fill(cx, &mut self.stream)).await? > 0 {
            if let Some(is_http2) = preface::is_http2(self.read_ahead.bytes()) {
                return Ok(is_http2);
            }
        }
        Ok(false)
    }

    /// A write without a request in progress rejects one that could not be parsed, which may still
    /// be arriving.
    fn linger_if_rejecting(&self) {
        let connection = self.stream.connection();
        if connection.in_phase(Phase::Idle) {
            connection.enable_linger();
        }
    }
}

impl<S: ClientStream> AsyncRead for HttpStream<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let Self { stream, read_ahead, .. } = self.get_mut();
        read_ahead.poll_read(cx, stream, buffer)
    }
}

impl<S: ClientStream> AsyncWrite for HttpStream<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.linger_if_rejecting();
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.linger_if_rejecting();
        Pin::new(&mut self.stream).poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let Self { stream, read_ahead, .. } = self.get_mut();
        let connection = stream.connection();
        if connection.is_long_poll.load(Ordering::Relaxed) && connection.in_phase(Phase::Handling) {
            disconnect::check_connected(cx, stream.transport(), read_ahead)?;
        }
        Pin::new(stream).poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let Self { stream, linger, .. } = self.get_mut();
        if linger.is_none() {
            ready!(Pin::new(&mut *stream).poll_shutdown(cx))?;
            *linger = stream.connection().linger.load(Ordering::Relaxed).then(Linger::start);
        }
        match linger {
            Some(linger) => linger.poll_drain(cx, stream.transport()).map(Ok),
            None => Poll::Ready(Ok(())),
        }
    }
}
