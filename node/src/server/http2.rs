//! Cleartext HTTP/2 with prior knowledge (RFC 9113, section 3.3): concurrent requests on one
//! connection, with the same responses as HTTP/1.
//!
//! The HTTP/1 connection limits also apply here. hyper limits concurrent requests and header size,
//! and [`RequestBody`] enforces the body timeout. [`ActivityTracker`] tracks the rest: a connection
//! is closed if it is idle, if the client stops reading a response, or if the client cancels
//! requests at an abusive rate.

use std::collections::HashMap;
use std::convert::Infallible;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::body::Body;
use axum::http::{Request, Response};
use bytes::{Buf, Bytes};
use hyper::body::{Body as HttpBody, Frame, Incoming, SizeHint};
use hyper::server::conn::http2;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use crate::limits::RequestLimits;
use crate::request::streams::IsStream;
use crate::server::authority_repair::AuthorityRepair;
use crate::server::body::{DrainLimits, RequestBody, UnreadBodySlot};
use crate::server::connection::Connection;
use crate::server::timeout_stream::{ClientStream, TIMEOUT_CHECK_INTERVAL, TimeoutStream};
use crate::server::write_batcher::WriteBatcher;

/// Limits of one connection.
#[derive(Clone, Copy)]
struct ConnectionLimits {
    /// Maximum number of concurrent requests.
    streams_max: u32,
    /// Flow-control window of each request.
    stream_window_bytes: u32,
    /// Flow-control window of the connection. It bounds the data that no handler has read yet.
    window_bytes: u32,
    /// Maximum number of requests that a client may cancel per second before its connection is
    /// closed. A cancelled request costs the node more than the client.
    resets_per_second_max: u32,
}

/// 100 streams is the minimum that RFC 9113 recommends. The windows match the HTTP/1 buffer size.
const HTTP_LIMITS: ConnectionLimits = ConnectionLimits {
    streams_max: 100,
    stream_window_bytes: 64 * 1024,
    window_bytes: 64 * 1024,
    resets_per_second_max: 200,
};
/// A gRPC client sends all its calls over one connection, and ends a stream by cancelling it. One
/// stream that is not being read must not use up the window of the others.
const GRPC_LIMITS: ConnectionLimits = ConnectionLimits {
    streams_max: 1024,
    stream_window_bytes: 256 * 1024,
    window_bytes: 512 * 1024,
    resets_per_second_max: 2048,
};
/// Maximum number of bytes buffered per response while the client is not reading.
const SEND_BUFFER_BYTES_MAX: usize = 64 * 1024;
/// Time that a client has to close the connection after GOAWAY.
const GOAWAY_TIMEOUT: Duration = Duration::from_secs(1);

/// Serves a connection until the client disconnects or times out, or until `stop` becomes true and
/// all requests have completed.
pub(super) async fn serve<S>(
    stream: TimeoutStream<S>,
    connection: Arc<Connection>,
    mut stop: watch::Receiver<bool>,
) -> hyper::Result<()>
where
    S: ClientStream + Send + 'static,
{
    connection.set_multiplexed();
    let limits = match connection.server.service.serves_grpc {
        true => GRPC_LIMITS,
        false => HTTP_LIMITS,
    };
    let activity = Arc::new(ActivityTracker::new(limits.resets_per_second_max));
    let mut builder = http2_builder(&connection.server.limits, limits);
    if connection.server.service.serves_grpc {
        // A burst of calls whose deadlines have passed must not end the client's watches.
        builder.max_pending_accept_reset_streams(limits.streams_max as usize);
    }
    let service = {
        let (connection, activity) = (Arc::clone(&connection), Arc::clone(&activity));
        service_fn(move |request| {
            handle_stream(Arc::clone(&connection), Arc::clone(&activity), request)
        })
    };
    let is_grpc = connection.server.service.serves_grpc;
    let stream = WriteBatcher::new(AuthorityRepair::new(stream, is_grpc), is_grpc);
    let mut connection_future = pin!(builder.serve_connection(TokioIo::new(stream), service));
    let mut closing_since = None;
    loop {
        let now = Instant::now();
        let wake_at = match activity.pending_event(connection.server.limits.write_timeout) {
            PendingEvent::WriteProgress { deadline, is_stream } if deadline <= now => {
                if is_stream {
                    connection.server.app.streams.record_write_timeout();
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
                    connection_future.as_mut().graceful_shutdown();
                    closing_since = Some(now);
                    continue;
                }
                deadline
            }
        };
        tokio::select! {
            result = connection_future.as_mut() => return result,
            () = activity.too_many_resets.notified() => return Ok(()),
            // Also completes if the sender is dropped.
            _ = stop.wait_for(|stop| *stop), if closing_since.is_none() => {
                connection_future.as_mut().graceful_shutdown();
                closing_since = Some(Instant::now());
            }
            () = tokio::time::sleep_until(wake_at.min(now + TIMEOUT_CHECK_INTERVAL)) => {}
        }
    }
}

fn http2_builder(
    limits: &RequestLimits,
    connection: ConnectionLimits,
) -> http2::Builder<TokioExecutor> {
    let mut builder = http2::Builder::new(TokioExecutor::new());
    builder
        .max_concurrent_streams(connection.streams_max)
        .max_header_list_size(u32::try_from(limits.header_bytes_max).unwrap_or(u32::MAX))
        .initial_stream_window_size(connection.stream_window_bytes)
        .initial_connection_window_size(connection.window_bytes)
        .max_send_buf_size(SEND_BUFFER_BYTES_MAX);
    builder
}

/// Handles one request on an HTTP/2 connection.
async fn handle_stream(
    connection: Arc<Connection>,
    activity: Arc<ActivityTracker>,
    request: Request<Incoming>,
) -> Result<Response<ResponseBody>, Infallible> {
    let guard = RequestGuard::new(activity);
    let body_timeout = connection.server.body_timeout(request.uri());
    let unread = Arc::<UnreadBodySlot>::default();
    let request = request.map(|body| match body.is_end_stream() {
        true => Body::empty(),
        false => Body::new(RequestBody::new(body, body_timeout, Arc::clone(&unread))),
    });
    let response = connection.dispatch(request).await;
    if let Some(rest) = unread.take() {
        // Dropping the body immediately would reset the stream after the response. RFC 9113,
        // section 8.1, requires clients to read the response anyway, but curl 7.88 does not.
        tokio::spawn(DrainLimits::LINGER.drain(rest));
    }
    let is_stream = response.extensions().get::<IsStream>().is_some();
    Ok(response.map(|body| ResponseBody { body, guard, is_stream }))
}

/// Tracks the activity on a connection in order to enforce its timeouts and reset limit.
struct ActivityTracker {
    state: Mutex<ActivityState>,
    resets_per_second_max: u32,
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
    fn new(resets_per_second_max: u32) -> Self {
        let now = Instant::now();
        let state = ActivityState {
            in_flight_requests: 0,
            idle_since: now,
            chunks: HashMap::new(),
            next_chunk_id: 0,
            resets: 0,
            window_start: now,
        };
        Self { state: Mutex::new(state), resets_per_second_max, too_many_resets: Notify::new() }
    }

    fn state(&self) -> MutexGuard<'_, ActivityState> {
        self.state.lock()
    }

    /// Returns the event that the connection is waiting for. A response may stall for
    /// `write_timeout`.
    fn pending_event(&self, write_timeout: Duration) -> PendingEvent {
        let state = self.state();
        match state.chunks.values().min_by_key(|chunk| chunk.last_read_at) {
            Some(oldest) => PendingEvent::WriteProgress {
                deadline: oldest.last_read_at + write_timeout,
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
        if state.window_start.elapsed() > Duration::from_secs(1) {
            (state.resets, state.window_start) = (0, Instant::now());
        }
        state.resets += 1;
        if state.resets > self.resets_per_second_max {
            self.too_many_resets.notify_one();
        }
    }
}

/// Guard that tracks a request from its headers until the whole response has been passed to hyper.
struct RequestGuard {
    activity: Arc<ActivityTracker>,
    is_complete: bool,
}

impl RequestGuard {
    fn new(activity: Arc<ActivityTracker>) -> Self {
        activity.state().in_flight_requests += 1;
        Self { activity, is_complete: false }
    }
}

impl Drop for RequestGuard {
    fn drop(&mut self) {
        if !self.is_complete {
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
}

impl HttpBody for ResponseBody {
    type Data = ResponseChunk;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<ResponseChunk>, axum::Error>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(cx));
        self.guard.is_complete |= frame.is_none();
        let (activity, is_stream) = (&self.guard.activity, self.is_stream);
        let to_chunk = |bytes| ResponseChunk::new(bytes, Arc::clone(activity), is_stream);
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
struct ResponseChunk {
    bytes: Bytes,
    activity: Arc<ActivityTracker>,
    id: u64,
}

impl ResponseChunk {
    fn new(bytes: Bytes, activity: Arc<ActivityTracker>, is_stream: bool) -> Self {
        let mut state = activity.state();
        let id = state.next_chunk_id;
        state.next_chunk_id += 1;
        state.chunks.insert(id, PendingChunk { last_read_at: Instant::now(), is_stream });
        drop(state);
        Self { bytes, activity, id }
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
        if let Some(pending) = self.activity.state().chunks.get_mut(&self.id) {
            pending.last_read_at = Instant::now();
        }
    }
}

impl Drop for ResponseChunk {
    fn drop(&mut self) {
        let mut state = self.activity.state();
        state.chunks.remove(&self.id);
        state.idle_since = Instant::now();
    }
}
