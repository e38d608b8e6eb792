//! The stream of a client under the clock: how long it may take over anything, and problem details also for what hyper
//! refuses by itself.
//!
//! hyper answers a head that it cannot parse with a bare status, and has no hook for that. But it
//! writes to a [`Guarded`] stream, which knows when nothing may be written: after the last answer is
//! encoded *and* handed to the kernel, and until the next request reaches the service, the
//! connection is [`Phase::Quiet`]. Whatever hyper writes then is its own refusal, and a problem with
//! the same status takes its place. Where the refusal shares a write with the end of an earlier
//! answer that the client was slow to take, it goes out as hyper made it.
//!
//! The stream also keeps time: for the head from its first byte on, between requests, and while the
//! client takes nothing of an answer. The first bytes are read here, under the same clock, because they say whether
//! HTTP/2 is spoken; [`http2`](crate::http::edge::http2) keeps the time of that. hyper's own timer would be registered
//! and removed with every request; this one is armed once per wait and looks at the clock when it fires.

use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::mem::MaybeUninit;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::http::StatusCode;
use bytes::{Buf, Bytes};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::{Instant, Sleep};
use tokio_rustls::server::TlsStream;

use crate::http::edge::body::{LINGER_BYTES, LINGER_TIME};
use crate::http::edge::connection::{Connection, Phase};

/// hyper offers at most so many slices; with as many there may be more to come.
const SLICES_MAX: usize = 64;
/// How often a waiting connection looks whether it may still wait.
pub(super) const LOOK_INTERVAL: Duration = Duration::from_secs(5);
/// What is thrown away is read in pieces of so many bytes.
const SCRATCH_BYTES: usize = 8 * 1024;
/// What a client that speaks HTTP/2 begins with (RFC 9113, section 3.4).
const HTTP2_PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
/// Bytes that are read before it is known what is spoken: most heads fit, and need no second read.
const OPENING_BYTES: usize = 4 * 1024;

/// What a client is served on.
pub(super) trait ClientStream: AsyncRead + AsyncWrite + Unpin {
    /// The socket below it.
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

/// Whether there is something to read, by the kernel itself: the runtime knows only what it was told.
fn has_something(socket: &TcpStream) -> bool {
    let mut asked = [PollFd::new(socket, PollFlags::IN)];
    // What cannot be asked may have something.
    poll(&mut asked, Some(&Timespec::default())).map_or(true, |count| count > 0)
}

/// A client's stream under the clock; see the module.
pub(super) struct Guarded<S> {
    stream: S,
    connection: Arc<Connection>,
    /// What was read to see what is spoken, and is to be read again.
    ahead: Bytes,
    /// The client said nothing more while that was read.
    has_ended: bool,
    /// Since when the client is waited for; `None` while it is not.
    waiting_since: Option<Instant>,
    /// Part of a head has arrived.
    in_head: bool,
    /// The timer of whatever is waited for; it may fire early.
    timer: Option<Pin<Box<Sleep>>>,
    /// Since when the kernel takes nothing more of an answer.
    stalled_since: Option<Instant>,
    /// Our words in place of hyper's; after them nothing else is written.
    refusal: Option<Bytes>,
    lingered_bytes: usize,
    lingering_until: Option<Instant>,
}

impl<S> Guarded<S> {
    pub(super) fn new(stream: S, connection: Arc<Connection>) -> Self {
        Self {
            stream,
            connection,
            ahead: Bytes::new(),
            has_ended: false,
            waiting_since: None,
            in_head: false,
            timer: None,
            stalled_since: None,
            refusal: None,
            lingered_bytes: 0,
            lingering_until: None,
        }
    }

    /// Ready when `deadline` has passed; else woken then, or a little earlier.
    fn poll_deadline(&mut self, cx: &mut Context<'_>, deadline: Instant) -> Poll<()> {
        loop {
            let now = Instant::now();
            if now >= deadline {
                return Poll::Ready(());
            }
            let wake_at = deadline.min(now + LOOK_INTERVAL);
            let timer = self.timer.get_or_insert_with(|| Box::pin(tokio::time::sleep_until(wake_at)));
            if timer.deadline() > wake_at || timer.is_elapsed() {
                timer.as_mut().reset(wake_at);
            }
            ready!(timer.as_mut().poll(cx));
        }
    }

    /// Called while the client sends nothing: whether its time is up, and for what.
    fn poll_patience(&mut self, cx: &mut Context<'_>) -> Poll<StatusCode> {
        if !self.connection.is(Phase::Quiet) {
            self.waiting_since = None;
            return Poll::Pending;
        }
        let since = *self.waiting_since.get_or_insert_with(Instant::now);
        let patience = match self.in_head {
            true => self.connection.edge.limits.header_timeout,
            false => self.connection.idle_time(),
        };
        ready!(self.poll_deadline(cx, since + patience));
        Poll::Ready(if self.in_head { StatusCode::REQUEST_TIMEOUT } else { StatusCode::OK })
    }
}

impl<S: ClientStream> Guarded<S> {
    /// Waits for the client's first bytes, as long as for any head, and says whether they begin HTTP/2. They are read
    /// again by whoever reads next.
    ///
    /// # Errors
    /// Those of reading.
    pub(super) async fn speaks_http2(&mut self) -> io::Result<bool> {
        poll_fn(|cx| self.poll_opening(cx)).await
    }

    fn poll_opening(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<bool>> {
        loop {
            let mut room = [const { MaybeUninit::uninit() }; OPENING_BYTES];
            let mut buffer = ReadBuf::uninit(&mut room);
            ready!(self.poll_client(cx, &mut buffer))?;
            if buffer.filled().is_empty() {
                self.has_ended = true;
                return Poll::Ready(Ok(false));
            }
            // Nearly always all of it comes at once.
            self.ahead = match self.ahead.is_empty() {
                true => Bytes::copy_from_slice(buffer.filled()),
                false => [&self.ahead, buffer.filled()].concat().into(),
            };
            let length = self.ahead.len().min(HTTP2_PREFACE.len());
            let may_be = self.ahead[..length] == HTTP2_PREFACE[..length];
            if !may_be || length == HTTP2_PREFACE.len() {
                return Poll::Ready(Ok(may_be));
            }
        }
    }

    /// Reads what the client sends, for as long as it may take.
    fn poll_client(&mut self, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        if let Poll::Ready(read) = Pin::new(&mut self.stream).poll_read(cx, buffer) {
            if buffer.filled().len() > before && !self.in_head {
                // No text begins with a zero, and every frame of a peer does.
                if buffer.filled()[before] == 0
                    && buffer.filled().windows(8).any(|bytes| bytes == b"HEARTHPR")
                {
                    self.connection.edge.note_peer();
                }
                self.in_head = true;
                self.waiting_since = None;
            }
            return Poll::Ready(read);
        }
        self.connection.waiting.found_nothing(|| !has_something(self.stream.socket()));
        if ready!(self.poll_patience(cx)) == StatusCode::REQUEST_TIMEOUT {
            // hyper says nothing at the end of half a head. One attempt: nothing else is in the way.
            self.refusal = Some(self.connection.edge.reject(StatusCode::REQUEST_TIMEOUT));
            let _ = self.poll_refusal(cx)?;
        }
        // The end, as if the client had closed.
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncRead + Unpin> Guarded<S> {
    /// Fails if the client of a long poll has closed the connection.
    ///
    /// With half-closed connections allowed, hyper 1 does not read while a request is in progress. It does flush
    /// each time that it is polled, which is where this check runs.
    fn check_connected(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        let is_waiting =
            self.connection.is_long_poll.load(Ordering::Relaxed) && self.connection.is(Phase::Answering);
        let mut byte = [0];
        let mut buffer = ReadBuf::new(&mut byte);
        if is_waiting
            && self.ahead.is_empty()
            && Pin::new(&mut self.stream).poll_read(cx, &mut buffer)?.is_ready()
        {
            if buffer.filled().is_empty() {
                return Err(io::ErrorKind::ConnectionAborted.into());
            }
            // The byte belongs to the body or to a pipelined request, and hyper may be waiting for it.
            self.ahead = Bytes::copy_from_slice(buffer.filled());
            cx.waker().wake_by_ref();
        }
        Ok(())
    }
}

impl<S: AsyncWrite + Unpin> Guarded<S> {
    /// Writes what is left of the refusal.
    fn poll_refusal(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while let Some(refusal) = self.refusal.as_mut().filter(|refusal| !refusal.is_empty()) {
            let written = ready!(Pin::new(&mut self.stream).poll_write(cx, refusal))?;
            if written == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            refusal.advance(written);
        }
        Poll::Ready(Ok(()))
    }

    /// Whether `first`, which hyper wants to write, is a refusal of its own; ours is ready then.
    fn replaces(&mut self, first: &[u8]) -> bool {
        if self.refusal.is_some() {
            return true;
        }
        if !self.connection.is(Phase::Quiet) {
            return false;
        }
        let status = first.strip_prefix(b"HTTP/1.1 ").and_then(|rest| rest.get(..3));
        let Some(status) = status.and_then(|digits| StatusCode::from_bytes(digits).ok()) else {
            return false;
        };
        self.refusal = Some(self.connection.edge.reject(status));
        self.connection.linger();
        true
    }

    /// What became of writing `length` bytes, which were `all` there are.
    fn wrote(
        &mut self,
        cx: &mut Context<'_>,
        result: Poll<io::Result<usize>>,
        length: usize,
        all: bool,
    ) -> Poll<io::Result<usize>> {
        match result {
            Poll::Ready(Ok(written)) => {
                self.stalled_since = None;
                if all && written == length && self.connection.is(Phase::Encoded) {
                    self.connection.enter(Phase::Quiet);
                    self.waiting_since = None;
                    self.in_head = false;
                }
                Poll::Ready(Ok(written))
            }
            Poll::Pending => {
                let since = *self.stalled_since.get_or_insert_with(Instant::now);
                let timeout = self.connection.edge.limits.write_timeout;
                ready!(self.poll_deadline(cx, since + timeout));
                // Once: whoever asks again gets the same error.
                if self.connection.is_stream.swap(false, Ordering::Relaxed) {
                    self.connection.edge.app.streams.note_write_timeout();
                }
                Poll::Ready(Err(io::Error::new(
                    io::ErrorKind::TimedOut,
                    format!("the client took nothing of the answer within {timeout:?} (http.write_timeout)"),
                )))
            }
            failed => failed,
        }
    }
}

impl<S: ClientStream> AsyncRead for Guarded<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if !this.ahead.is_empty() {
            let length = this.ahead.len().min(buffer.remaining());
            buffer.put_slice(&this.ahead.split_to(length));
            return Poll::Ready(Ok(()));
        }
        if this.has_ended {
            return Poll::Ready(Ok(()));
        }
        this.poll_client(cx, buffer)
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncWrite for Guarded<S> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        if this.replaces(bytes) {
            return Poll::Ready(Ok(bytes.len()));
        }
        let result = Pin::new(&mut this.stream).poll_write(cx, bytes);
        this.wrote(cx, result, bytes.len(), true)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        let length = slices.iter().map(|slice| slice.len()).sum();
        if this.replaces(slices.first().map_or(&[], |slice| slice)) {
            return Poll::Ready(Ok(length));
        }
        let result = Pin::new(&mut this.stream).poll_write_vectored(cx, slices);
        this.wrote(cx, result, length, slices.len() < SLICES_MAX)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        ready!(this.poll_refusal(cx))?;
        this.check_connected(cx)?;
        Pin::new(&mut this.stream).poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if this.lingering_until.is_none() {
            ready!(this.poll_refusal(cx))?;
            ready!(Pin::new(&mut this.stream).poll_shutdown(cx))?;
            if !this.connection.linger.load(Ordering::Relaxed) {
                return Poll::Ready(Ok(()));
            }
            this.lingering_until = Some(Instant::now() + LINGER_TIME);
        }
        let mut scratch = [0; SCRATCH_BYTES];
        while this.lingered_bytes < LINGER_BYTES {
            let mut buffer = ReadBuf::new(&mut scratch);
            match Pin::new(&mut this.stream).poll_read(cx, &mut buffer) {
                Poll::Ready(Ok(())) if !buffer.filled().is_empty() => {
                    this.lingered_bytes += buffer.filled().len();
                }
                Poll::Ready(_) => break,
                Poll::Pending => {
                    let until = this.lingering_until.unwrap_or_else(Instant::now);
                    ready!(this.poll_deadline(cx, until));
                    break;
                }
            }
        }
        Poll::Ready(Ok(()))
    }
}
