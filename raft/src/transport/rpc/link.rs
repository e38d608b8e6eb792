//! A multiplexed RPC connection to one peer.
//!
//! A link connects on first use and reconnects after a failure. Queued frames are written together.
//! A caller that times out does not affect other callers, and a connection attempt continues for
//! the next caller. Connecting takes several round trips, which on a high-latency network is longer
//! than most callers wait. A connection that accepts requests but never responds receives no new
//! requests after [`READ_TIMEOUT`].

use std::collections::HashMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures_util::future::BoxFuture;
use hearthdb_io::codec;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::{Notify, mpsc, oneshot};
use tokio::task::{AbortHandle, JoinHandle};
use tokio::time::Instant;

use crate::transport::frame;
use crate::transport::frame::{KEEPALIVE, READ_TIMEOUT};
use crate::transport::handshake::client::{ConnectError, Connection};
use crate::transport::handshake::message::{Channel, HandshakeV1};
use crate::transport::handshake::registry::PeerRegistry;
use crate::transport::rpc::message::{RequestV1, ResponseV1};

/// Maximum number of frames queued for writing. Callers wait when the queue is full.
const QUEUE_FRAMES_MAX: usize = 1024;

/// The reason why an RPC produced no response.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CallError {
    /// The request was never sent, or the peer reported that it did not accept it. It is safe to
    /// retry.
    #[error("not sent: {0}")]
    NotSent(String),
    /// The request may have been received and executed.
    #[error("no response: {0}")]
    NoResponse(String),
    /// The request was not sent because the peer runs an older release. That peer would close the
    /// connection and fail all other requests on it.
    #[error("{0}: the peer runs an older release that does not support this request")]
    UnsupportedByPeer(String),
}

impl From<ConnectError> for CallError {
    fn from(error: ConnectError) -> Self {
        Self::NotSent(error.to_string())
    }
}

/// An RPC client for one channel to one peer.
pub(crate) struct Link {
    address: String,
    handshake: HandshakeV1,
    registry: Arc<PeerRegistry>,
    state: tokio::sync::Mutex<ConnectionState>,
    next_id: AtomicU64,
    /// Wakes the callers that are waiting for a connection. See [`Link::abort_calls`].
    aborted: Notify,
    /// Runs the connection, which must not depend on the runtime of its first caller.
    runtime: Handle,
}

/// A link's current connection and any connection attempt in progress.
#[derive(Default)]
struct ConnectionState {
    live: Option<Arc<LiveConnection>>,
    attempt: Option<JoinHandle<Result<Arc<LiveConnection>, ConnectError>>>,
}

/// An established connection that is not known to have failed.
struct LiveConnection {
    /// The negotiated protocol version.
    version: u16,
    frames: mpsc::Sender<Bytes>,
    pending: Arc<PendingRequests>,
    tasks: [AbortHandle; 2],
}

impl Drop for LiveConnection {
    fn drop(&mut self) {
        for task in &self.tasks {
            task.abort();
        }
    }
}

/// The requests that are awaiting a response on one connection.
struct PendingRequests(Mutex<PendingState>);

struct PendingState {
    /// Response senders by request ID. `None` once the connection has failed.
    senders: Option<HashMap<u64, oneshot::Sender<ResponseV1>>>,
    /// Send time of the first request that timed out since the last response.
    timed_out_since: Option<Instant>,
    /// Whether the connection has stopped responding. Pending requests may still complete, but new
    /// ones use another connection.
    is_unresponsive: bool,
    /// Whether the peer announced that it is shutting down. If so, any request without a response
    /// was not accepted.
    is_peer_shutting_down: bool,
}

impl PendingRequests {
    fn new() -> Self {
        Self(Mutex::new(PendingState {
            senders: Some(HashMap::new()),
            timed_out_since: None,
            is_unresponsive: false,
            is_peer_shutting_down: false,
        }))
    }

    /// Registers a request. Returns false if the connection has failed.
    fn add(&self, id: u64, sender: oneshot::Sender<ResponseV1>) -> bool {
        let senders = &mut self.0.lock().senders;
        senders.as_mut().map(|it| it.insert(id, sender)).is_some()
    }

    fn remove(&self, id: u64) -> Option<oneshot::Sender<ResponseV1>> {
        self.0.lock().senders.as_mut()?.remove(&id)
    }

    /// Records that the response to `id` has arrived, and returns the sender for its caller.
    fn complete(&self, id: u64) -> Option<oneshot::Sender<ResponseV1>> {
        let mut state = self.0.lock();
        state.timed_out_since = None;
        state.senders.as_mut()?.remove(&id)
    }

    /// Records that a request sent at `sent_at` has timed out.
    fn record_timeout(&self, sent_at: Instant) {
        let mut state = self.0.lock();
        let since = *state.timed_out_since.get_or_insert(sent_at);
        state.is_unresponsive |= since.elapsed() >= READ_TIMEOUT;
    }

    fn is_open(&self) -> bool {
        let state = self.0.lock();
        state.senders.is_some() && !state.is_unresponsive
    }

    /// Fails all pending requests.
    fn close(&self) {
        let senders = self.0.lock().senders.take();
        // Wake the callers without holding the lock.
        drop(senders);
    }
}

/// Guard that unregisters a request if its caller gives up before the response arrives.
struct PendingGuard<'a> {
    pending: &'a PendingRequests,
    id: u64,
    is_complete: bool,
}

impl Drop for PendingGuard<'_> {
    fn drop(&mut self) {
        if !self.is_complete {
            self.pending.remove(self.id);
        }
    }
}

impl Link {
    /// Creates a link to `address` without connecting.
    pub(crate) fn new(
        address: String,
        handshake: HandshakeV1,
        registry: Arc<PeerRegistry>,
    ) -> Self {
        Self {
            address,
            handshake,
            registry,
            state: tokio::sync::Mutex::default(),
            next_id: AtomicU64::new(1),
            aborted: Notify::new(),
            runtime: Handle::current(),
        }
    }

    /// Sends `request` and waits for the response. `timeout` includes the time to connect.
    ///
    /// # Errors
    /// Returns a [`CallError`], which indicates whether the request may have been received.
    pub(crate) async fn call(
        &self,
        request: &RequestV1<'_>,
        timeout: Duration,
    ) -> Result<ResponseV1, CallError> {
        self.call_frame(
            request.min_protocol_version(),
            |id| frame::encode("request", id, request),
            timeout,
        )
        .await
    }

    /// Like [`Link::call`], but `encode` builds the frame from the request ID. `version` is the
    /// minimum protocol version that supports the request.
    pub(crate) async fn call_frame(
        &self,
        version: u16,
        encode: impl FnOnce(u64) -> io::Result<Bytes>,
        timeout: Duration,
    ) -> Result<ResponseV1, CallError> {
        let id = self.next_id.fetch_add(1, Ordering::Relaxed);
        let frame = encode(id).map_err(|error| CallError::NotSent(error.to_string()))?;
        let started = Instant::now();
        let deadline = started + timeout;
        let timed_out = |_| {
            CallError::NotSent(format!("{}: could not connect within {timeout:?}", self.address))
        };

        // Fast path: a connection with queue capacity almost always exists, so create a timer only
        // when it does not.
        let live = match self.try_connection() {
            Some(live) => live,
            None => tokio::select! {
                biased;
                () = self.aborted.notified() => {
                    return Err(CallError::NotSent(format!("{}: aborted", self.address)));
                }
                live = tokio::time::timeout_at(deadline, self.get_or_connect()) => {
                    live.map_err(timed_out)??
                }
            },
        };
        if live.version < version {
            return Err(CallError::UnsupportedByPeer(self.address.clone()));
        }
        let permit = match live.frames.try_reserve() {
            Ok(permit) => Ok(permit),
            Err(_) => {
                tokio::time::timeout_at(deadline, live.frames.reserve()).await.map_err(timed_out)?
            }
        };
        let lost = || format!("{}: connection lost", self.address);
        let permit = permit.map_err(|_| CallError::NotSent(lost()))?;
        let (sender, receiver) = oneshot::channel();
        if !live.pending.add(id, sender) {
            return Err(CallError::NotSent(lost()));
        }
        let mut guard = PendingGuard { pending: &live.pending, id, is_complete: false };
        permit.send(frame);

        match tokio::time::timeout_at(deadline, receiver).await {
            Ok(Ok(response)) => {
                guard.is_complete = true;
                Ok(response)
            }
            Ok(Err(_)) if live.pending.0.lock().is_peer_shutting_down => {
                Err(CallError::NotSent(format!("{}: the node is shutting down", self.address)))
            }
            Ok(Err(_)) => Err(CallError::NoResponse(lost())),
            Err(_) => {
                live.pending.record_timeout(started);
                Err(CallError::NoResponse(format!(
                    "{}: no response within {timeout:?}",
                    self.address
                )))
            }
        }
    }

    /// Fails the calls in progress as if the connection had been lost. Later calls reconnect.
    pub(crate) async fn abort_calls(&self) {
        self.aborted.notify_waiters();
        let Some(live) = self.state.lock().await.live.take() else { return };
        live.pending.close();
        // Callers that wait for room in the queue keep the connection from being dropped.
        live.tasks.iter().for_each(AbortHandle::abort);
    }

    /// Returns the open connection without waiting, or `None` if there is none or the connection
    /// state is locked.
    fn try_connection(&self) -> Option<Arc<LiveConnection>> {
        clone_if_open(&self.state.try_lock().ok()?.live)
    }

    /// Returns the open connection, connecting if necessary. Concurrent callers share one attempt.
    async fn get_or_connect(&self) -> Result<Arc<LiveConnection>, CallError> {
        let mut state = self.state.lock().await;
        if let Some(live) = clone_if_open(&state.live) {
            return Ok(live);
        }
        state.live = None;
        loop {
            // An attempt that finished while no caller was waiting may be stale.
            let is_stale = state.attempt.as_ref().is_some_and(JoinHandle::is_finished);
            let result = state
                .attempt
                .get_or_insert_with(|| self.runtime.spawn(self.connect_attempt()))
                .await;
            state.attempt = None;
            let live = match result {
                Ok(Ok(live)) => live,
                _ if is_stale => continue,
                Ok(Err(error)) => return Err(error.into()),
                Err(error) => {
                    return Err(CallError::NotSent(format!("{}: {error}", self.address)));
                }
            };
            if is_stale && !live.is_open() {
                continue;
            }
            state.live = Some(Arc::clone(&live));
            return Ok(live);
        }
    }

    /// Returns a connection attempt that can outlive its caller.
    fn connect_attempt(&self) -> BoxFuture<'static, Result<Arc<LiveConnection>, ConnectError>> {
        let (address, handshake, registry) =
            (self.address.clone(), self.handshake.clone(), Arc::clone(&self.registry));
        Box::pin(async move {
            let connection = registry.connect(&address, &handshake).await?;
            Ok(Arc::new(LiveConnection::start(connection, handshake.channel)))
        })
    }
}

/// Returns `connection` unless it has failed.
fn clone_if_open(connection: &Option<Arc<LiveConnection>>) -> Option<Arc<LiveConnection>> {
    connection.as_ref().filter(|live| live.is_open()).map(Arc::clone)
}

impl LiveConnection {
    fn is_open(&self) -> bool {
        self.pending.is_open() && !self.frames.is_closed()
    }

    fn start(connection: Connection, channel: Channel) -> Self {
        let Connection { mut reader, mut writer, version, .. } = connection;
        let pending = Arc::new(PendingRequests::new());
        let (frames, mut queue) = mpsc::channel::<Bytes>(QUEUE_FRAMES_MAX);

        let write = tokio::spawn(async move {
            let (mut buffer, mut keepalive) = (BytesMut::new(), frame::keepalive_interval());
            loop {
                let frame = tokio::select! {
                    biased;
                    frame = queue.recv() => frame,
                    _ = keepalive.tick() => Some(KEEPALIVE),
                };
                let Some(frame) = frame else { break };
                // Yield so that other tasks can queue their frames first. The whole batch then
                // costs one system call and one wakeup on the peer. Only writes come in such
                // numbers.
                if channel == Channel::Forward {
                    tokio::task::yield_now().await;
                }
                buffer.clear();
                frame::coalesce_frames(frame, &mut queue, &mut buffer);
                // The read task reports the failure to callers, after delivering any responses that
                // arrived first.
                if writer.write_all(&buffer).await.is_err() {
                    break;
                }
            }
        });

        let reader_pending = Arc::clone(&pending);
        let read = tokio::spawn(async move {
            let failure = loop {
                match reader.next_frame().await {
                    Ok(None) => break None,
                    Err(error) => break Some(error),
                    Ok(Some(frame)) => match codec::decode::<ResponseV1>("response", &frame.body) {
                        Ok(ResponseV1::Stopped) => {
                            reader_pending.0.lock().is_peer_shutting_down = true;
                            break None;
                        }
                        // A caller that gave up is no longer registered.
                        Ok(response) => drop(
                            reader_pending.complete(frame.id).map(|sender| sender.send(response)),
                        ),
                        Err(error) => break Some(io::Error::from(error)),
                    },
                }
            };
            if let Some(error) = failure {
                tracing::debug!(%error, "peer connection lost");
            }
            reader_pending.close();
        });
        Self { version, frames, pending, tasks: [write.abort_handle(), read.abort_handle()] }
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    /// A leader without a quorum does not respond to writes, but may respond later.
    #[tokio::test]
    async fn pending_request_can_complete_on_unresponsive_connection() {
        let pending = PendingRequests::new();
        let (sender, receiver) = oneshot::channel();
        assert!(pending.add(7, sender) && pending.is_open());
        pending.record_timeout(Instant::now());
        assert!(pending.is_open());
        pending.complete(1);
        pending.record_timeout(Instant::now().checked_sub(READ_TIMEOUT).unwrap());
        assert!(!pending.is_open(), "the next request must use a new connection");
        pending.complete(7).unwrap().send(ResponseV1::TransferLeader).unwrap();
        assert_matches!(receiver.await, Ok(ResponseV1::TransferLeader));
    }
}
