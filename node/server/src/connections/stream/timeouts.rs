//! The header timeout (from the first byte), the idle timeout and the write timeout.
//! [`http2`](crate::connections::http2) enforces its own read timeouts after the preface.
//!
//! hyper's header timeout is not used, because it also runs while a connection is idle, and would
//! cap the idle timeout. Its timer would also be registered and removed for every request, whereas
//! this one is armed once per wait and checks the clock when it fires.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Sleep};

use crate::connections::connection::{Connection, Phase};
use crate::connections::stream::preface::is_peer_handshake;
use crate::connections::stream::transport::{ClientStream, is_readable};

/// Interval at which a waiting connection re-evaluates its timeout.
pub(crate) const TIMEOUT_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// A stream whose reads end, and whose writes fail, when the client is too slow.
pub(super) struct TimeoutStream<S> {
    stream: S,
    connection: Arc<Connection>,
    /// Start of the current wait for client data, if any.
    waiting_since: Option<Instant>,
    /// Part of the request headers has arrived.
    is_reading_headers: bool,
    /// Timer for the current wait. It may fire before the deadline.
    timer: Option<Pin<Box<Sleep>>>,
    /// Time at which the kernel stopped accepting response data.
    stalled_since: Option<Instant>,
}

impl<S> TimeoutStream<S> {
    pub(super) fn new(stream: S, connection: Arc<Connection>) -> Self {
        Self {
            stream,
            connection,
            waiting_since: None,
            is_reading_headers: false,
            timer: None,
            stalled_since: None,
        }
    }

    pub(super) fn connection(&self) -> &Connection {
        &self.connection
    }

    /// Returns the stream without timeouts, for reads that do not wait for a request.
    pub(super) fn transport(&mut self) -> &mut S {
        &mut self.stream
    }

    /// Returns `Ready` if `deadline` has passed. Otherwise schedules a wakeup at or before it.
    fn poll_deadline(&mut self, cx: &mut Context<'_>, deadline: Instant) -> Poll<()> {
        loop {
            let now = Instant::now();
            if now >= deadline {
                return Poll::Ready(());
            }
            let wake_at = deadline.min(now + TIMEOUT_CHECK_INTERVAL);
            let timer =
                self.timer.get_or_insert_with(|| Box::pin(tokio::time::sleep_until(wake_at)));
            if timer.deadline() > wake_at || timer.is_elapsed() {
                timer.as_mut().reset(wake_at);
            }
            ready!(timer.as_mut().poll(cx));
        }
    }

    /// Polls the header timeout or the idle timeout while the client is silent.
    fn poll_read_timeout(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if !self.connection.in_phase(Phase::Idle) {
            self.waiting_since = None;
            return Poll::Pending;
        }
        let since = *self.waiting_since.get_or_insert_with(Instant::now);
        let timeout = match self.is_reading_headers {
            true => self.connection.server.limits.header_timeout,
            false => self.connection.idle_timeout(),
        };
        self.poll_deadline(cx, since + timeout)
    }

    /// Passes on the result of a write, or fails if writes have been pending for too long.
    fn limit_write(
        &mut self,
        cx: &mut Context<'_>,
        result: Poll<io::Result<usize>>,
    ) -> Poll<io::Result<usize>> {
        self.connection.is_stalled.store(result.is_pending(), Ordering::Relaxed);
        if result.is_ready() {
            self.stalled_since = None;
            return result;
        }
        let since = *self.stalled_since.get_or_insert_with(Instant::now);
        let timeout = self.connection.server.limits.write_timeout;
        ready!(self.poll_deadline(cx, since + timeout));
        // Count the timeout only once: later polls return the same error.
        if self.connection.is_stream.swap(false, Ordering::Relaxed) {
            self.connection.server.node.streams.record_write_timeout();
        }
        Poll::Ready(Err(io::Error::new(
            io::ErrorKind::TimedOut,
            format!("the client read no response data within {timeout:?} (http.write_timeout)"),
        )))
    }
}

impl<S: ClientStream> AsyncRead for TimeoutStream<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        if let Poll::Ready(read) = Pin::new(&mut self.stream).poll_read(cx, buffer) {
            if buffer.filled().len() > before && !self.is_reading_headers {
                if is_peer_handshake(&buffer.filled()[before..]) {
                    self.connection.server.warn_peer_on_http_port();
                }
                self.is_reading_headers = true;
                self.waiting_since = None;
            }
            return Poll::Ready(read);
        }
        let socket = self.stream.socket();
        self.connection.read_delay.on_read_pending(|| !is_readable(socket));
        ready!(self.poll_read_timeout(cx));
        if self.is_reading_headers {
            // hyper sends no response if the stream ends within the headers. A single write attempt
            // is enough, because no other output is pending.
            let response = self.connection.server.header_timeout_response();
            let _ = Pin::new(&mut self.stream).poll_write(cx, response.as_bytes())?;
        }
        // Report EOF, as if the client had closed the connection.
        Poll::Ready(Ok(()))
    }
}

impl<S: ClientStream> AsyncWrite for TimeoutStream<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.connection.prepare_write(self.stream.socket())?;
        let result = Pin::new(&mut self.stream).poll_write(cx, bytes);
        self.limit_write(cx, result)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.connection.prepare_write(self.stream.socket())?;
        let result = Pin::new(&mut self.stream).poll_write_vectored(cx, slices);
        self.limit_write(cx, result)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        // A writer flushes its stream after it has emptied its own buffer. A flush after the end of
        // the body therefore completes the response, and the wait for the next request begins.
        if self.connection.in_phase(Phase::Encoded) {
            self.connection.set_phase(Phase::Idle);
            self.waiting_since = None;
            self.is_reading_headers = false;
        }
        let flushed = Pin::new(&mut self.stream).poll_flush(cx);
        self.connection.is_stalled.store(flushed.is_pending(), Ordering::Relaxed);
        flushed
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
