//! A connection to `app.listen`. hyper-util serves it with the settings of `axum::serve`, but with
//! the smaller buffers of Hearth's own listener, because anyone can fill them with unfinished headers.
//!
//! There are two timeouts, and neither limits the application. The headers of an HTTP/1 request must
//! arrive within the header timeout. And a connection that waits only for its client must move some
//! data within the idle timeout. Both count the ticks of one timer, so a request sets no timer.
//!
//! A [stream](IsStream) is treated differently in two ways. Its next event is not requested while the
//! socket is full, so a slow client gets the latest result instead of a backlog. And a stopping node does
//! not wait for a client that has stopped reading it.

use std::io::{self, IoSlice};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::atomic::{AtomicBool, AtomicI32, AtomicU32};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::BoxError;
use axum::body::Body;
use axum::http::header::{CONNECTION, CONTENT_TYPE};
use axum::http::{HeaderValue, Method, Request, Response, Version};
use axum::response::IntoResponse;
use futures_util::future::{Either, select};
use futures_util::stream::{FuturesUnordered, StreamExt};
use hearthdb_store::{Code, Error};
use hyper::body::{Body as HttpBody, Frame, Incoming, SizeHint};
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto::Builder;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::futures::OwnedNotified;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, watch};
use tokio::task::unconstrained;

use crate::connections::STREAM_STOP_GRACE;
use crate::connections::connection::Connection;
use crate::connections::stream::preface::HTTP2_PREFACE;
use crate::connections::stream::transport::ClientStream;
use crate::limits::BUFFER_BYTES;
use crate::request::streams::IsStream;

/// Number of ticks in the shorter timeout. A timeout takes effect up to one tick late.
const TICKS_PER_TIMEOUT: u32 = 4;
/// Time for which a request may stall near the connection limit. A slow download shows progress only
/// when a large part of the kernel's send buffer has drained.
const STALL_TIMEOUT_MIN: Duration = Duration::from_secs(30);
/// Time in which an evicted HTTP/2 client can acknowledge the shutdown. hyper would wait indefinitely.
const EVICTION_GRACE: Duration = Duration::from_millis(100);
/// Maximum number of HTTP/2 requests of all connections that wait for a file descriptor. Each holds its
/// headers, and up to 1 MiB of its body.
pub(super) const WAITING_STREAMS_MAX: usize = 256;

/// The state of a connection from which its timeouts follow.
pub(super) struct Activity {
    connection: Arc<Connection>,
    /// Number of handlers and bodies that exist.
    parts: AtomicU32,
    /// Number of those that are streams.
    streams: AtomicU32,
    /// Wakes the streams when the socket takes data again.
    writable: Arc<Notify>,
    /// Number of requests that wait for the application. If there is none, the connection waits only
    /// for its client.
    awaited: AtomicI32,
    /// Ticks since data last moved, or the application was last awaited.
    idle_ticks: AtomicU32,
    /// Ticks since the first byte of incomplete headers, plus one. 0 if there are none.
    header_ticks: AtomicU32,
    is_http2: AtomicBool,
    /// The permit for one HTTP/2 request, so that no other client can block this connection.
    first_stream: Arc<Semaphore>,
    is_evicted: AtomicBool,
    eviction: Notify,
}

impl Activity {
    /// Tells the connection to close if it has no request, and returns whether it did.
    pub(super) fn evict_if_idle(&self) -> bool {
        let is_evicted = self.is_idle() && !self.is_evicted.swap(true, Relaxed);
        if is_evicted {
            self.eviction.notify_one();
        }
        is_evicted
    }

    fn is_idle(&self) -> bool {
        self.parts.load(Relaxed) == 0 && self.awaited.load(Relaxed) == 0
    }

    /// Returns whether nothing is left to do but to send streams, for which the client is awaited.
    fn has_only_unread_streams(&self) -> bool {
        self.parts.load(Relaxed) == self.streams.load(Relaxed) && self.awaited.load(Relaxed) == 0
    }
}

/// Serves a connection until it ends, is upgraded or times out, or until `stop` becomes true and its
/// requests have completed.
pub(super) async fn serve(
    stream: impl ClientStream + Send + 'static,
    connection: Arc<Connection>,
    mut stop: watch::Receiver<bool>,
) -> Result<(), BoxError> {
    let server = Arc::clone(&connection.server);
    let limits = server.limits;
    let tick = limits.header_timeout.min(limits.idle_timeout) / TICKS_PER_TIMEOUT;
    let activity = Arc::new(Activity {
        connection,
        parts: 0.into(),
        streams: 0.into(),
        writable: Arc::default(),
        awaited: 0.into(),
        idle_ticks: 0.into(),
        header_ticks: 0.into(),
        is_http2: false.into(),
        first_stream: Arc::new(Semaphore::new(1)),
        is_evicted: false.into(),
        eviction: Notify::new(),
    });
    let _registration = server.open_connections.insert(activity.connection.client, &activity);
    let stream = TrackedStream { stream, activity: Arc::clone(&activity), has_read: false };
    let service = service_fn(|request| handle(Part::new(&activity), request));
    let mut builder = Builder::new(TokioExecutor::new());
    builder.http1().max_buf_size(BUFFER_BYTES);
    // For WebSockets (RFC 8441).
    builder.http2().enable_connect_protocol();
    let mut served = pin!(builder.serve_connection_with_upgrades(TokioIo::new(stream), service));
    let mut is_closing = false;
    loop {
        let is_leaving = is_closing
            && activity.is_evicted.load(Relaxed)
            && activity.is_http2.load(Relaxed)
            && activity.is_idle();
        let is_draining_streams =
            is_closing && activity.connection.is_stream.load(Relaxed) && *stop.borrow();
        let pause = match (is_leaving, is_draining_streams) {
            (true, _) => EVICTION_GRACE,
            (_, true) => STREAM_STOP_GRACE,
            _ => tick,
        };
        let event = async {
            tokio::select! {
                _ = stop.wait_for(|stop| *stop), if !is_closing => true,
                () = activity.eviction.notified(), if !is_closing => true,
                () = tokio::time::sleep(pause) => false,
            }
        };
        // The set polls the event only when it was woken, which saves a shared lock per request.
        let mut event = FuturesUnordered::from_iter([event]);
        let is_stopping = match select(served.as_mut(), event.next()).await {
            Either::Left((result, _)) => return result,
            Either::Right((is_stopping, _)) => is_stopping == Some(true),
        };
        drop(event);
        // A graceful shutdown would wait for the rest of the headers.
        let has_partial_headers = activity.header_ticks.load(Relaxed) > 0;
        if (is_leaving && activity.is_idle())
            || (has_partial_headers && activity.is_evicted.load(Relaxed))
        {
            return Err("it was evicted, because app.connections_max was reached".into());
        }
        if is_draining_streams {
            if activity.has_only_unread_streams() {
                return Err("the client did not read its stream".into());
            }
            continue;
        }
        let ticks =
            activity.header_ticks.try_update(Relaxed, Relaxed, |n| (n > 0).then_some(n + 1));
        if ticks.is_ok_and(|ticks| tick * ticks > limits.header_timeout) {
            return Err("the headers were not received within http.header_timeout".into());
        }
        if activity.awaited.load(Relaxed) > 0 {
            activity.idle_ticks.store(0, Relaxed);
        }
        let idle = tick * activity.idle_ticks.fetch_add(1, Relaxed);
        let is_idle = idle >= activity.connection.idle_timeout();
        if !is_closing && (is_stopping || is_idle) {
            is_closing = true;
            served.as_mut().graceful_shutdown();
        } else if is_idle && idle >= limits.idle_timeout.min(STALL_TIMEOUT_MIN) {
            return Err("the client was inactive for too long".into());
        }
    }
}

async fn handle(
    mut part: Part,
    request: Request<Incoming>,
) -> Result<Response<TrackedBody<Body>>, !> {
    let is_http2 = request.version() == Version::HTTP_2;
    let is_connect = request.method() == Method::CONNECT;
    part.activity.connection.begin_request();
    if is_http2 {
        // The first read may have had only a part of the preface.
        part.activity.is_http2.store(true, Relaxed);
        // Boxed, so that it does not enlarge the future of HTTP/1 requests.
        part.permit = Box::pin(stream_permit(&part.activity)).await;
        if part.permit.is_none() {
            let detail =
                "the node has no file descriptors for further HTTP/2 requests. Retry later";
            let response = Error::new(Code::Overloaded, detail).into_response();
            return Ok(response.map(|body| TrackedBody { body, part, pending_weight: 1 }));
        }
    }
    // The client of a gRPC stream may have nothing to send.
    let is_grpc = |it: &HeaderValue| it.as_bytes().starts_with(b"application/grpc");
    let may_pause = is_http2 && request.headers().get(CONTENT_TYPE).is_some_and(is_grpc);
    let request = request.map(|body| match body.is_end_stream() {
        true if body.size_hint().exact() == Some(0) => Body::empty(),
        _ if may_pause => Body::new(body),
        _ => Body::new(TrackedBody { body, part: part.split(), pending_weight: -1 }),
    });
    part.set_weight(1);
    let (activity, connection) = (&part.activity, &part.activity.connection);
    let Ok(mut response) = connection.route(request).await;
    let is_tunnel = is_connect && response.status().is_success();
    if is_tunnel || response.status().is_informational() {
        connection.mark_upgraded();
    }
    if is_tunnel {
        // hyper does not report the end of a tunnel, so the connection is never idle again.
        activity.awaited.fetch_add(1, Relaxed);
    } else if connection.server.node.is_stopping()
        && !is_http2
        && !response.status().is_informational()
    {
        // Closing the connection later could race with the client's next request.
        response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
    }
    let is_stream = response.extensions().get::<IsStream>().is_some();
    // On HTTP/2, the streams of earlier requests may continue.
    if is_stream || !is_http2 {
        connection.set_streaming(is_stream);
    }
    if is_stream {
        part.mark_as_stream();
    }
    part.set_weight(0);
    Ok(response.map(|body| TrackedBody { body, part, pending_weight: 1 }))
}

/// Waits until an HTTP/2 request may run. Its handler may open a file, and one connection carries 200
/// requests.
async fn stream_permit(activity: &Activity) -> Option<OwnedSemaphorePermit> {
    let server = &activity.connection.server;
    let wait = async {
        if let Ok(_waiting) = server.waiting_streams.try_acquire() {
            tokio::time::sleep(server.node.timeouts.request_timeout).await;
        }
    };
    tokio::select! {
        biased;
        // A task that has used up its budget must not look as if it had to wait.
        permit = unconstrained(Arc::clone(&activity.first_stream).acquire_owned()) => permit.ok(),
        permit = unconstrained(server.extra_streams.clone()?.acquire_owned()) => permit.ok(),
        () = wait => None,
    }
}

/// A handler or a body, as [`Activity`] counts it.
struct Part {
    activity: Arc<Activity>,
    /// 1 while the application is awaited, and -1 while it awaits the client in turn.
    weight: i32,
    /// The sum of the weights of its request, if that has two parts.
    total: Option<Arc<AtomicI32>>,
    permit: Option<OwnedSemaphorePermit>,
    is_stream: bool,
    /// Set while a stream waits for the socket.
    writable: Option<Pin<Box<OwnedNotified>>>,
}

impl Part {
    fn new(activity: &Arc<Activity>) -> Self {
        activity.parts.fetch_add(1, Relaxed);
        activity.header_ticks.store(0, Relaxed);
        Self {
            activity: Arc::clone(activity),
            weight: 0,
            total: None,
            permit: None,
            is_stream: false,
            writable: None,
        }
    }

    fn mark_as_stream(&mut self) {
        self.is_stream = true;
        self.activity.streams.fetch_add(1, Relaxed);
    }

    /// Waits until the socket has taken the earlier data of the connection.
    fn poll_writable(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let Activity { connection, writable, .. } = &*self.activity;
        while connection.is_stalled.load(SeqCst) {
            match &mut self.writable {
                // The flag is read again, because the notification may have come before this.
                None => self.writable = Some(Box::pin(Arc::clone(writable).notified_owned())),
                Some(notified) => {
                    ready!(notified.as_mut().poll(cx));
                    self.writable = None;
                }
            }
        }
        self.writable = None;
        Poll::Ready(())
    }

    /// Returns the second part of this request.
    fn split(&mut self) -> Self {
        let mut other = Self::new(&self.activity);
        self.total = Some(Arc::new(self.weight.into()));
        other.total.clone_from(&self.total);
        other
    }

    fn set_weight(&mut self, weight: i32) {
        let change = weight - self.weight;
        if change != 0 {
            let before =
                self.total.as_ref().map_or(self.weight, |it| it.fetch_add(change, Relaxed));
            self.activity.awaited.fetch_add((before + change).max(0) - before.max(0), Relaxed);
            self.weight = weight;
        }
    }
}

impl Drop for Part {
    fn drop(&mut self) {
        self.set_weight(0);
        self.activity.parts.fetch_sub(1, Relaxed);
        if self.is_stream {
            self.activity.streams.fetch_sub(1, Relaxed);
        }
    }
}

/// A body that has `pending_weight` while its next frame is awaited.
struct TrackedBody<B> {
    body: B,
    part: Part,
    pending_weight: i32,
}

impl<B: HttpBody + Unpin> HttpBody for TrackedBody<B> {
    type Data = B::Data;
    type Error = B::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<B::Data>, B::Error>>> {
        let Self { body, part, pending_weight } = self.get_mut();
        // Only between two frames: a query that has begun to run must be polled to its end.
        if part.is_stream && part.weight == 0 {
            ready!(part.poll_writable(cx));
        }
        let frame = Pin::new(body).poll_frame(cx);
        part.set_weight(if frame.is_pending() { *pending_weight } else { 0 });
        frame
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// A stream that reports its progress. It keeps the connection's permit after an upgrade.
struct TrackedStream<S> {
    stream: S,
    activity: Arc<Activity>,
    has_read: bool,
}

impl<S: AsyncRead + Unpin> AsyncRead for TrackedStream<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let Self { stream, activity, has_read } = self.get_mut();
        ready!(Pin::new(stream).poll_read(cx, buffer))?;
        activity.idle_ticks.store(0, Relaxed);
        if !std::mem::replace(has_read, true) {
            activity.is_http2.store(buffer.filled().starts_with(HTTP2_PREFACE), Relaxed);
        }
        if !activity.is_http2.load(Relaxed) && activity.parts.load(Relaxed) == 0 {
            activity.header_ticks.fetch_max(1, Relaxed);
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: ClientStream> AsyncWrite for TrackedStream<S> {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        // Pipelined headers may have arrived, but the previous response is not complete.
        self.activity.header_ticks.store(0, Relaxed);
        self.activity.connection.prepare_write(self.stream.socket())?;
        let written = match slices {
            // send(2) is cheaper than writev(2).
            [bytes] => Pin::new(&mut self.stream).poll_write(cx, bytes),
            _ => Pin::new(&mut self.stream).poll_write_vectored(cx, slices),
        };
        match written {
            Poll::Ready(_) => self.activity.idle_ticks.store(0, Relaxed),
            Poll::Pending => self.activity.connection.is_stalled.store(true, SeqCst),
        }
        written
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let flushed = Pin::new(&mut self.stream).poll_flush(cx);
        let is_stalled = &self.activity.connection.is_stalled;
        if flushed.is_pending() != is_stalled.load(Relaxed) {
            is_stalled.store(flushed.is_pending(), SeqCst);
            self.activity.writable.notify_waiters();
        }
        flushed
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
