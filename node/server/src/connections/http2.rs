//! Cleartext HTTP/2 with prior knowledge (RFC 9113, section 3.3): concurrent requests on one
//! connection, with the same responses as HTTP/1.
//!
//! The HTTP/1 connection limits also apply here. h2 limits concurrent requests and header size,
//! and [`RequestBody`] enforces the body timeout. [`ActivityTracker`] tracks the rest: a connection
//! is closed if it is idle, if the client stops reading a response, or if the client cancels
//! requests at an abusive rate. A gRPC stream may stay unread indefinitely, because closing its
//! connection would end all watches and leases of the client.

use std::collections::HashMap;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::{Duration, SystemTime};

use axum::body::Body;
use axum::http::header::{CONTENT_TYPE, DATE};
use axum::http::{HeaderValue, Request, Response};
use bytes::{Buf, Bytes};
use futures_util::FutureExt;
use futures_util::future::OptionFuture;
use h2::RecvStream;
use h2::server::SendResponse;
use http_body_util::Either;
use hyper::body::{Body as HttpBody, Frame, SizeHint};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use crate::connections::STREAM_STOP_GRACE;
use crate::connections::authority_repair::AuthorityRepair;
use crate::connections::body::{DrainLimits, RequestBody, UnreadBodySlot};
use crate::connections::connection::Connection;
use crate::connections::flow_control::grown_window;
use crate::connections::http2_stream::{IncomingStream, send_response};
use crate::connections::stream::HttpStream;
use crate::connections::stream::timeouts::TIMEOUT_CHECK_INTERVAL;
use crate::connections::stream::transport::ClientStream;
use crate::connections::stream_executor::StreamSet;
use crate::connections::write_batcher::WriteBatcher;
use crate::limits::STREAM_WINDOW_BYTES;
use crate::request::arrivals::head_bytes;
use crate::request::budget::Permit;
use crate::request::buffers::BACKLOG_BYTES_MAX;
use crate::request::rejections::Limit;
use crate::request::streams::IsStream;

/// Limits of one connection.
#[derive(Clone, Copy)]
struct ConnectionLimits {
    /// Maximum number of concurrent requests.
    streams_max: u32,
    /// Flow-control window of the connection. It bounds the data that no handler has read yet.
    window_bytes: u32,
    /// Maximum number of requests that a client may cancel per `reset_period` before its connection
    /// is closed. A cancelled request costs the node more than the client.
    resets_max: u32,
    reset_period: Duration,
    /// Whether a cancellation counts only if the client has not waited for the response.
    allows_late_resets: bool,
}

/// 100 streams is the minimum that RFC 9113 recommends. The windows match the HTTP/1 buffer size.
const HTTP_LIMITS: ConnectionLimits = ConnectionLimits {
    streams_max: 100,
    window_bytes: STREAM_WINDOW_BYTES,
    resets_max: 200,
    reset_period: Duration::from_secs(1),
    allows_late_resets: false,
};
/// A gRPC client sends all its calls over one connection, and ends a stream by cancelling it.
const GRPC_LIMITS: ConnectionLimits = ConnectionLimits {
    // In addition to `watch.streams_max`. A client queues calls silently at this limit, so the
    // backlog, which fails explicitly, is reached first.
    streams_max: 49_152,
    // The calls in the backlog must leave a window for those that are being read. h2 0.4.20 also
    // closes a connection that has more unread small frames than a 512th of this window.
    window_bytes: 320 << 20,
    resets_max: 20_000,
    reset_period: Duration::from_secs(10),
    allows_late_resets: true,
};
const _: () = assert!(GRPC_LIMITS.window_bytes as usize > BACKLOG_BYTES_MAX);
/// Memory for the unread small frames of an HTTP connection, about 1,000. h2 closes the connection
/// beyond it, and its default is too small for a body that is sent line by line.
const HTTP_FRAME_OVERHEAD_BYTES_MAX: usize = 256 * 1024;
/// A request that is cancelled later than this has been waited for.
const EARLY_RESET_AGE_MAX: Duration = Duration::from_millis(10);
/// Maximum number of stream errors in the life of a gRPC connection. h2 counts every frame that
/// was in transit when a call was refused.
const GRPC_STREAM_ERRORS_MAX: usize = 1 << 20;
/// Number of unread chunks of unary responses that a gRPC connection may keep indefinitely.
const GRPC_UNREAD_CHUNKS_MAX: usize = 64;
/// Time before the expiry of a client certificate at which the client is asked to reconnect.
const CERTIFICATE_MARGIN: Duration = Duration::from_secs(3);
/// Maximum number of bytes buffered per response while the client is not reading.
const SEND_BUFFER_BYTES_MAX: usize = 64 * 1024;
/// Time that a client has to close the connection after GOAWAY.
const GOAWAY_TIMEOUT: Duration = Duration::from_secs(1);

/// Serves a connection until the client disconnects or times out, or until `stop` becomes true and
/// all requests have completed.
pub(super) async fn serve<S>(
    stream: HttpStream<S>,
    connection: Arc<Connection>,
    mut stop: watch::Receiver<bool>,
) -> Result<(), h2::Error>
where
    S: ClientStream + Send + 'static,
{
    connection.set_multiplexed();
    let (server, is_grpc) = (&connection.server, connection.server.service.serves_grpc);
    let limits = if is_grpc { GRPC_LIMITS } else { HTTP_LIMITS };
    let activity = Arc::new(ActivityTracker::new(limits));
    let (mut streams, executor) = StreamSet::new(is_grpc);
    let mut builder = h2::server::Builder::new();
    builder
        .max_concurrent_streams(limits.streams_max)
        .max_header_list_size(u32::try_from(server.limits.header_bytes_max).unwrap_or(u32::MAX))
        .initial_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(limits.window_bytes)
        .max_send_buffer_size(SEND_BUFFER_BYTES_MAX);
    if is_grpc {
        let watches_max = u32::try_from(server.node.streams.streams_max()).unwrap_or(u32::MAX);
        builder
            .max_concurrent_streams(limits.streams_max.saturating_add(watches_max))
            .max_local_error_reset_streams(Some(GRPC_STREAM_ERRORS_MAX))
            // A burst of calls whose deadlines have passed must not end the client's watches.
            .max_pending_accept_reset_streams(limits.resets_max as usize);
    } else {
        builder.data_frame_budget(HTTP_FRAME_OVERHEAD_BYTES_MAX);
    }
    let may_stall = || {
        is_grpc
            && activity.state().chunks.len() <= GRPC_UNREAD_CHUNKS_MAX
            && !server.node.store.get().is_some_and(|store| store.buffers.is_short_for_reads())
    };
    let mut expiry = pin!(certificate_expiry(&connection));
    let stream = WriteBatcher::new(AuthorityRepair::new(stream, is_grpc), is_grpc);
    let mut http2 = builder.handshake(stream).await?;
    let growth = OptionFuture::from(http2.ping_pong().map(|it| grown_window(&connection, it)));
    let (mut growth, mut _window_permit) = (pin!(growth.fuse()), None);
    let mut closing_since = None;
    loop {
        let now = Instant::now();
        let write_timeout = server.limits.write_timeout;
        let is_stopping = *stop.borrow() && !is_grpc;
        let stream_timeout = if is_stopping { STREAM_STOP_GRACE } else { write_timeout };
        let wake_at = match activity.pending_event(write_timeout, stream_timeout) {
            PendingEvent::WriteProgress { deadline, .. } if deadline <= now && may_stall() => {
                now + TIMEOUT_CHECK_INTERVAL
            }
            PendingEvent::WriteProgress { deadline, is_stream } if deadline <= now => {
                if is_stream {
                    connection.server.node.streams.record_write_timeout();
                }
                return Ok(());
            }
            PendingEvent::WriteProgress { deadline, .. } => deadline,
            PendingEvent::Request { idle_since } => {
                let deadline = match closing_since {
                    None => idle_since + connection.idle_timeout(),
                    Some(since) => idle_since.max(since) + GOAWAY_TIMEOUT,
                };
                if deadline <= now && closing_since.is_some() {
                    return Ok(());
                }
                if deadline <= now {
                    http2.graceful_shutdown();
                    closing_since = Some(now);
                    continue;
                }
                deadline
            }
        };
        let accept_streams = poll_fn(|cx| {
            if let Poll::Ready(Some(Some((bytes, permit)))) = growth.poll_unpin(cx) {
                _window_permit = permit;
                http2.set_target_window_size(bytes.max(limits.window_bytes));
                if let Err(error) = http2.set_initial_window_size(bytes) {
                    tracing::debug!(%error, "the client has not acknowledged the first settings");
                }
            }
            while let Some((request, mut sender)) = ready!(http2.poll_accept(cx)?) {
                let permit = server.node.streams.arrivals.admit(head_bytes(&request), 0);
                // The only request of a connection may be a probe. Clients repeat a refused stream.
                if permit.is_none() && Arc::strong_count(&activity) > 1 {
                    server.node.http_metrics.rejections.record(Some(Limit::Connections));
                    // h2 keeps the memory of a connection's streams until that ends.
                    if server.node.streams.reserve.is_in_use() {
                        return Poll::Ready(Ok(()));
                    }
                    sender.send_reset(h2::Reason::REFUSED_STREAM);
                    continue;
                }
                let (connection, activity) = (Arc::clone(&connection), Arc::clone(&activity));
                executor.execute(serve_stream(connection, activity, request, sender, permit));
            }
            Poll::Ready(Ok(()))
        });
        tokio::select! {
            result = streams.run(accept_streams) => return result,
            () = activity.too_many_resets.notified() => return Ok(()),
            // Also completes if the sender is dropped.
            _ = stop.wait_for(|stop| *stop), if closing_since.is_none() => {
                http2.graceful_shutdown();
                closing_since = Some(Instant::now());
            }
            () = expiry.as_mut(), if closing_since.is_none() => {
                http2.graceful_shutdown();
                closing_since = Some(Instant::now());
            }
            () = tokio::time::sleep_until(wake_at.min(now + TIMEOUT_CHECK_INTERVAL)) => {}
        }
    }
}

/// Waits until the client should reconnect, in order to present a renewed certificate.
async fn certificate_expiry(connection: &Connection) {
    let Some(certificate) = connection.certificate() else {
        return std::future::pending().await;
    };
    let left = || certificate.expires_at().duration_since(SystemTime::now()).unwrap_or_default();
    // A client that has no other certificate must not reconnect in a loop.
    let margin = if left() > CERTIFICATE_MARGIN { CERTIFICATE_MARGIN } else { Duration::ZERO };
    while left() > margin && certificate.check().is_ok() {
        // The wall clock may jump.
        tokio::time::sleep(left().saturating_sub(margin).min(TIMEOUT_CHECK_INTERVAL)).await;
    }
}

/// Handles one request and sends its response, unless the client cancels it.
async fn serve_stream(
    connection: Arc<Connection>,
    activity: Arc<ActivityTracker>,
    request: Request<RecvStream>,
    mut sender: SendResponse<ResponseChunk>,
    _permit: Option<Permit>,
) {
    let response = {
        let mut response = pin!(handle_request(connection, activity, request));
        poll_fn(|cx| match response.poll_unpin(cx) {
            Poll::Ready(response) => Poll::Ready(Some(response)),
            Poll::Pending => sender.poll_reset(cx).map(|_| None),
        })
        .await
    };
    let Some(response) = response else { return };
    if let Err(error) = send_response(sender, response).await {
        tracing::trace!(%error, "an HTTP/2 response ended early");
    }
}

async fn handle_request(
    connection: Arc<Connection>,
    activity: Arc<ActivityTracker>,
    request: Request<RecvStream>,
) -> Response<ResponseBody> {
    let guard = RequestGuard::new(activity);
    let body_timeout = connection.server.body_timeout();
    let unread = Arc::<UnreadBodySlot>::default();
    let request = {
        let (head, stream) = request.into_parts();
        let stream = Either::Right(IncomingStream::new(stream, &head.headers));
        let body = match stream.is_end_stream() {
            true => Body::empty(),
            false => Body::new(RequestBody::new(stream, body_timeout, Arc::clone(&unread))),
        };
        Request::from_parts(head, body)
    };
    let mut response = connection.dispatch(request).await;
    if !connection.server.service.serves_grpc
        && let Ok(date) = HeaderValue::try_from(httpdate::fmt_http_date(SystemTime::now()))
    {
        response.headers_mut().entry(DATE).or_insert(date);
    }
    if let Some(rest) = unread.take() {
        // Dropping the body immediately would reset the stream after the response. RFC 9113,
        // section 8.1, requires clients to read the response anyway, but curl 7.88 does not.
        tokio::spawn(DrainLimits::LINGER.drain(rest));
    }
    let is_stream = response.extensions().get::<IsStream>().is_some();
    let is_timed = !is_stream
        || response.headers().get(CONTENT_TYPE).is_none_or(|it| it != "application/grpc");
    response.map(|body| ResponseBody { body, guard, is_stream, is_timed })
}

/// Tracks the activity on a connection in order to enforce its timeouts and reset limit.
struct ActivityTracker {
    state: Mutex<ActivityState>,
    limits: ConnectionLimits,
    too_many_resets: Notify,
}

struct ActivityState {
    in_flight_requests: usize,
    /// Time at which the last request ended or the connection was opened.
    idle_since: Instant,
    /// Response chunks that the client has not fully read, by ID.
    chunks: HashMap<u64, PendingChunk>,
    next_chunk_id: u64,
    /// Number of requests cancelled since `window_start`.
    resets: u32,
    window_start: Instant,
}

/// Response chunk that the client has not fully read.
#[derive(Clone, Copy)]
struct PendingChunk {
    /// Time at which the client last read part of the chunk.
    last_read_at: Instant,
    is_stream: bool,
}

/// Event that a connection is waiting for.
enum PendingEvent {
    /// The client must read more of a response by `deadline`.
    WriteProgress { deadline: Instant, is_stream: bool },
    /// The next request.
    Request { idle_since: Instant },
}

impl ActivityTracker {
    fn new(limits: ConnectionLimits) -> Self {
        let now = Instant::now();
        let state = ActivityState {
            in_flight_requests: 0,
            idle_since: now,
            chunks: HashMap::new(),
            next_chunk_id: 0,
            resets: 0,
            window_start: now,
        };
        Self { state: Mutex::new(state), limits, too_many_resets: Notify::new() }
    }

    fn state(&self) -> MutexGuard<'_, ActivityState> {
        self.state.lock()
    }

    /// Returns the event that the connection is waiting for. A response may stall for
    /// `write_timeout`.
    fn pending_event(&self, write_timeout: Duration, stream_timeout: Duration) -> PendingEvent {
        let state = self.state();
        match state.chunks.values().min_by_key(|chunk| chunk.last_read_at) {
            Some(oldest) => PendingEvent::WriteProgress {
                deadline: oldest.last_read_at
                    + if oldest.is_stream { stream_timeout } else { write_timeout },
                is_stream: oldest.is_stream,
            },
            // A handler is still running. Handlers have their own timeouts.
            None if state.in_flight_requests > 0 => PendingEvent::WriteProgress {
                deadline: Instant::now() + write_timeout,
                is_stream: false,
            },
            None => PendingEvent::Request { idle_since: state.idle_since },
        }
    }

    fn record_reset(&self) {
        let mut state = self.state();
        if state.window_start.elapsed() > self.limits.reset_period {
            (state.resets, state.window_start) = (0, Instant::now());
        }
        state.resets += 1;
        if state.resets > self.limits.resets_max {
            self.too_many_resets.notify_one();
        }
    }
}

/// Guard that tracks a request from its headers until the whole response has been passed to h2.
struct RequestGuard {
    activity: Arc<ActivityTracker>,
    started: Instant,
    /// Whether dropping the guard does not count as a cancellation.
    is_complete: bool,
}

impl RequestGuard {
    fn new(activity: Arc<ActivityTracker>) -> Self {
        activity.state().in_flight_requests += 1;
        Self { activity, started: Instant::now(), is_complete: false }
    }
}

impl Drop for RequestGuard {
    fn drop(&mut self) {
        let is_late = || {
            self.activity.limits.allows_late_resets && self.started.elapsed() > EARLY_RESET_AGE_MAX
        };
        if !self.is_complete && !is_late() {
            self.activity.record_reset();
        }
        let mut state = self.activity.state();
        state.in_flight_requests -= 1;
        state.idle_since = Instant::now();
    }
}

/// Response body that reports its progress to the activity tracker.
struct ResponseBody {
    body: Body,
    guard: RequestGuard,
    is_stream: bool,
    /// Whether the write timeout applies.
    is_timed: bool,
}

impl HttpBody for ResponseBody {
    type Data = ResponseChunk;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<ResponseChunk>, axum::Error>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(cx));
        let is_last = frame.as_ref().is_none_or(|it| it.as_ref().is_ok_and(Frame::is_trailers));
        self.guard.is_complete |= is_last || self.guard.activity.limits.allows_late_resets;
        let (activity, is_stream) = (&self.guard.activity, self.is_stream);
        let to_chunk = |bytes| match self.is_timed {
            true => ResponseChunk::new(bytes, Arc::clone(activity), is_stream),
            false => ResponseChunk { bytes, tracking: None },
        };
        Poll::Ready(frame.map(|frame| frame.map(|frame| frame.map_data(to_chunk))))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

impl Drop for ResponseBody {
    fn drop(&mut self) {
        self.guard.is_complete |= self.body.is_end_stream();
    }
}

/// Chunk of a response, dropped once its last byte has been sent to the client.
#[derive(Default)]
struct ResponseChunk {
    bytes: Bytes,
    /// The tracker and the key in [`ActivityState::chunks`], if the write timeout applies.
    tracking: Option<(Arc<ActivityTracker>, u64)>,
}

impl ResponseChunk {
    fn new(bytes: Bytes, activity: Arc<ActivityTracker>, is_stream: bool) -> Self {
        let mut state = activity.state();
        let id = state.next_chunk_id;
        state.next_chunk_id += 1;
        state.chunks.insert(id, PendingChunk { last_read_at: Instant::now(), is_stream });
        drop(state);
        Self { bytes, tracking: Some((activity, id)) }
    }
}

impl Buf for ResponseChunk {
    fn remaining(&self) -> usize {
        self.bytes.remaining()
    }

    fn chunk(&self) -> &[u8] {
        self.bytes.chunk()
    }

    fn advance(&mut self, count: usize) {
        self.bytes.advance(count);
        if let Some((activity, id)) = &self.tracking
            && let Some(pending) = activity.state().chunks.get_mut(id)
        {
            pending.last_read_at = Instant::now();
        }
    }
}

impl Drop for ResponseChunk {
    fn drop(&mut self) {
        let Some((activity, id)) = &self.tracking else { return };
        let mut state = activity.state();
        state.chunks.remove(id);
        state.idle_since = Instant::now();
    }
}
