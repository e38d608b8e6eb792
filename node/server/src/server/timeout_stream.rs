//! Client stream wrapper that enforces the header timeout (from the first byte), the idle timeout
//! and the write timeout. It reads the first bytes of a connection, under the same timeouts, to
//! detect HTTP/2; [`http2`](crate::server::http2) then enforces its own timeouts.
//!
//! hyper's header timeout is not used, because it also runs while a connection is idle, and would
//! cap the idle timeout. Its timer would also be registered and removed for every request, whereas
//! this one is armed once per wait and checks the clock when it fires.

use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::mem::MaybeUninit;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::{Instant, Sleep};
use tokio_rustls::server::TlsStream;

use crate::server::body::{LINGER_BYTES_MAX, LINGER_TIMEOUT};
use crate::server::connection::{Connection, Phase};

/// Maximum number of slices in a vectored write by hyper. A write with this many may be followed by
/// more.
const SLICES_MAX: usize = 64;
/// Interval at which a waiting connection re-evaluates its timeout.
pub(super) const TIMEOUT_CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// Size of the buffer for draining unwanted input.
const SCRATCH_BYTES: usize = 8 * 1024;
/// HTTP/2 client connection preface (RFC 9113, section 3.4).
pub(super) const HTTP2_PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
/// Size of the initial read that detects the protocol. The headers of most requests fit, which
/// avoids a second read.
const INITIAL_READ_BYTES: usize = 4 * 1024;

/// Transport of a client connection: plain TCP or TLS.
pub(super) trait ClientStream: AsyncRead + AsyncWrite + Unpin {
    /// Returns the underlying socket.
    fn socket(&self) -> &TcpStream;
}

impl ClientStream for TcpStream {
    fn socket(&self) -> &TcpStream {
        self
    }
}

impl ClientStream for TlsStream<TcpStream> {
    fn socket(&self) -> &TcpStream {
        self.get_ref().0
    }
}

/// Returns whether the socket is readable. Polls the kernel directly, because the runtime's
/// readiness state may be stale.
fn is_readable(socket: &TcpStream) -> bool {
    let mut fds = [PollFd::new(socket, PollFlags::IN)];
    // If polling fails, assume that there is data.
    poll(&mut fds, Some(&Timespec::default())).map_or(true, |count| count > 0)
}

/// Client stream that enforces timeouts. See the module documentation.
pub(super) struct TimeoutStream<S> {
    stream: S,
    connection: Arc<Connection>,
    /// Bytes read ahead for protocol detection, which the next read returns.
    peeked: Bytes,
    /// The stream ended during protocol detection.
    is_eof: bool,
    /// Start of the current wait for client data, if any.
    waiting_since: Option<Instant>,
    /// Part of the request headers has arrived.
    is_reading_headers: bool,
    /// Timer for the current wait. It may fire before the deadline.
    timer: Option<Pin<Box<Sleep>>>,
    /// Time at which the kernel stopped accepting response data.
    stalled_since: Option<Instant>,
    lingered_bytes: usize,
    linger_deadline: Option<Instant>,
}

impl<S> TimeoutStream<S> {
    pub(super) fn new(stream: S, connection: Arc<Connection>) -> Self {
        Self {
            stream,
            connection,
            peeked: Bytes::new(),
            is_eof: false,
            waiting_since: None,
            is_reading_headers: false,
            timer: None,
            stalled_since: None,
            lingered_bytes: 0,
            linger_deadline: None,
        }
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
}

impl<S: ClientStream> TimeoutStream<S> {
    /// Waits for the client's first bytes, under the usual read timeouts, and returns whether they
    /// are the HTTP/2 preface. The next read returns these bytes again.
    ///
    /// # Errors
    /// Returns an error if reading fails.
    pub(super) async fn detect_http2(&mut self) -> io::Result<bool> {
        poll_fn(|cx| self.poll_preface(cx)).await
    }

    fn poll_preface(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<bool>> {
        loop {
            let mut storage = [const { MaybeUninit::uninit() }; INITIAL_READ_BYTES];
            let mut buffer = ReadBuf::uninit(&mut storage);
            ready!(self.poll_read_with_timeout(cx, &mut buffer))?;
            if buffer.filled().is_empty() {
                self.is_eof = true;
                return Poll::Ready(Ok(false));
            }
            // The preface almost always arrives in a single read.
            self.peeked = match self.peeked.is_empty() {
                true => Bytes::copy_from_slice(buffer.filled()),
                false => [&self.peeked, buffer.filled()].concat().into(),
            };
            let length = self.peeked.len().min(HTTP2_PREFACE.len());
            let prefix_matches = self.peeked[..length] == HTTP2_PREFACE[..length];
            if !prefix_matches || length == HTTP2_PREFACE.len() {
                return Poll::Ready(Ok(prefix_matches));
            }
        }
    }

    /// Reads from the client, enforcing the read timeouts.
    fn poll_read_with_timeout(
        &mut self,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        if let Poll::Ready(read) = Pin::new(&mut self.stream).poll_read(cx, buffer) {
            if buffer.filled().len() > before && !self.is_reading_headers {
                // Every peer protocol frame starts with a zero byte, and no HTTP request does.
                if buffer.filled()[before] == 0
                    && buffer.filled().windows(8).any(|bytes| bytes == b"HEARTHPR")
                {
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

impl<S: AsyncRead + Unpin> TimeoutStream<S> {
    /// Fails if the client of a long poll has closed the connection.
    ///
    /// With half-closed connections allowed, hyper 1 does not read while a request is in progress.
    /// It does flush each time that it is polled, which is where this check runs.
    fn check_connected(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        let is_waiting = self.connection.is_long_poll.load(Ordering::Relaxed)
            && self.connection.in_phase(Phase::Handling);
        // Until a long body ends, all of it passes through this buffer.
        let mut bytes = [MaybeUninit::uninit(); 4096];
        let mut buffer = ReadBuf::uninit(&mut bytes);
        if is_waiting
            && self.peeked.is_empty()
            && Pin::new(&mut self.stream).poll_read(cx, &mut buffer)?.is_ready()
        {
            if buffer.filled().is_empty() {
                return Err(io::ErrorKind::ConnectionAborted.into());
            }
            // The data belongs to the body or to a pipelined request, and hyper may be waiting for
            // it.
            self.peeked = Bytes::copy_from_slice(buffer.filled());
            cx.waker().wake_by_ref();
        }
        Ok(())
    }
}

impl<S: AsyncWrite + Unpin> TimeoutStream<S> {
    /// Handles the result of writing `length` bytes. `is_last` means that hyper has no further data
    /// buffered.
    fn handle_write_result(
        &mut self,
        cx: &mut Context<'_>,
        result: Poll<io::Result<usize>>,
        length: usize,
        is_last: bool,
    ) -> Poll<io::Result<usize>> {
        match result {
            Poll::Ready(Ok(written)) => {
                self.stalled_since = None;
                if self.connection.in_phase(Phase::Idle) {
                    // hyper is rejecting a request that it cannot parse, which may still be
                    // arriving.
                    self.connection.enable_linger();
                }
                if is_last && written == length && self.connection.in_phase(Phase::Encoded) {
                    self.connection.set_phase(Phase::Idle);
                    self.waiting_since = None;
                    self.is_reading_headers = false;
                }
                Poll::Ready(Ok(written))
            }
            Poll::Pending => {
                let since = *self.stalled_since.get_or_insert_with(Instant::now);
                let timeout = self.connection.server.limits.write_timeout;
                ready!(self.poll_deadline(cx, since + timeout));
                // Count the timeout only once: later polls return the same error.
                if self.connection.is_stream.swap(false, Ordering::Relaxed) {
                    self.connection.server.node.streams.record_write_timeout();
                }
                Poll::Ready(Err(io::Error::new(
                    io::ErrorKind::TimedOut,
                    format!(
                        "the client read no response data within {timeout:?} (http.write_timeout)"
                    ),
                )))
            }
            failed => failed,
        }
    }
}

impl<S: ClientStream> AsyncRead for TimeoutStream<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if !this.peeked.is_empty() {
            let length = this.peeked.len().min(buffer.remaining());
            buffer.put_slice(&this.peeked.split_to(length));
            return Poll::Ready(Ok(()));
        }
        if this.is_eof {
            return Poll::Ready(Ok(()));
        }
        this.poll_read_with_timeout(cx, buffer)
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncWrite for TimeoutStream<S> {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        let result = Pin::new(&mut this.stream).poll_write(cx, bytes);
        this.handle_write_result(cx, result, bytes.len(), true)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        let length = slices.iter().map(|slice| slice.len()).sum();
        let result = Pin::new(&mut this.stream).poll_write_vectored(cx, slices);
        this.handle_write_result(cx, result, length, slices.len() < SLICES_MAX)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        this.check_connected(cx)?;
        Pin::new(&mut this.stream).poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if this.linger_deadline.is_none() {
            ready!(Pin::new(&mut this.stream).poll_shutdown(cx))?;
            if !this.connection.linger.load(Ordering::Relaxed) {
                return Poll::Ready(Ok(()));
            }
            this.linger_deadline = Some(Instant::now() + LINGER_TIMEOUT);
        }
        let mut scratch = [0; SCRATCH_BYTES];
        while this.lingered_bytes < LINGER_BYTES_MAX {
            let mut buffer = ReadBuf::new(&mut scratch);
            match Pin::new(&mut this.stream).poll_read(cx, &mut buffer) {
                Poll::Ready(Ok(())) if !buffer.filled().is_empty() => {
                    this.lingered_bytes += buffer.filled().len();
                }
                Poll::Ready(_) => break,
                Poll::Pending => {
                    let deadline = this.linger_deadline.unwrap_or_else(Instant::now);
                    ready!(this.poll_deadline(cx, deadline));
                    break;
                }
            }
        }
        Poll::Ready(Ok(()))
    }
}
