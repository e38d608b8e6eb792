//! The openraft network implementation, through which this node's Raft instance reaches its peers.

use std::future::Future;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{Stream, StreamExt, stream};
use hearth_state::codec;
use hearth_state::types::id_codec::{LogIdV1, VoteV1};
use hearth_state::types::member::Member;
use hearth_state::types::raft::{TypeConfig, Vote};
use openraft::base::{BoxFuture, BoxStream};
use openraft::errors::{
    NetworkError, RPCError, ReplicationClosed, StreamingError, Timeout, Unreachable,
};
use openraft::network::{Backoff, RPCOption, stream_append_sequential};
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, SnapshotResponse, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::{OptionalSend, RPCTypes, RaftNetworkFactory, RaftNetworkV2};
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::Instant;

use crate::consensus::snapshot_data::SnapshotData;
use crate::consensus::snapshot_sender::send_snapshot;
use crate::transport::frame;
use crate::transport::frame::{FrameReader, KEEPALIVE};
use crate::transport::handshake::client::Connection;
use crate::transport::handshake::message::{Channel, PROTOCOL_VERSIONS};
use crate::transport::handshake::registry::check_term;
use crate::transport::peers::Peers;
use crate::transport::peers::match_index::MatchPosition;
use crate::transport::peers::reachability::Reachability;
use crate::transport::rpc::link::CallError;
use crate::transport::rpc::message::{AppendResultV1, RequestV1, ResponseV1, StreamAppendV1};
use crate::transport::socket::stream::PeerReader;

/// Maximum number of in-flight append requests per replication session.
const PIPELINE_DEPTH: usize = 32;

/// Time after which a replication session is restarted if a request has no response. Long enough
/// for a slow fsync on the follower, and short enough to detect a connection whose host has died.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(3);

/// Maximum extension of [`PROGRESS_TIMEOUT`] for a follower whose previous response was slow.
const PROGRESS_EXTENSION_MAX: Duration = Duration::from_secs(12);

/// Minimum duration of a replication session without entries. While openraft sends a snapshot, it
/// starts such a session on every commit, and nothing on the follower waits for them.
const EMPTY_SESSION_DURATION_MIN: Duration = Duration::from_millis(10);

/// Timeout for a heartbeat response on a fast network. Short enough to report a lost peer promptly.
const HEARTBEAT_TIMEOUT: Duration = Duration::from_millis(500);

/// Timeout for the response to a vote request or a leadership transfer. openraft uses a late
/// response for as long as it is relevant, so this only bounds the number of pending requests.
const VOTE_TIMEOUT: Duration = Duration::from_secs(30);

/// Delay before retrying a vote request.
const VOTE_RETRY_DELAY: Duration = Duration::from_millis(20);

/// Creates a [`Peer`] for each target and purpose that openraft requests.
pub(crate) struct NetworkFactory(pub(crate) Arc<Peers>);

impl RaftNetworkFactory<TypeConfig> for NetworkFactory {
    type Network = Peer;

    async fn new_client(&mut self, target: u64, node: &Member) -> Peer {
        let reachability = self.0.reachability_of(target, node);
        Peer {
            peers: Arc::clone(&self.0),
            target,
            reachability,
            append_mode: AppendMode::Entries,
            heartbeats: JoinSet::new(),
            last_append_wait: Mutex::default(),
        }
    }

    async fn new_heartbeat_client(&mut self, target: u64, node: &Member) -> Peer {
        Peer { append_mode: AppendMode::Heartbeats, ..self.new_client(target, node).await }
    }
}

/// The openraft client for one member. Heartbeats and votes share the control link. Each
/// replication session and each snapshot uses its own connection.
pub(crate) struct Peer {
    peers: Arc<Peers>,
    target: u64,
    reachability: Arc<Reachability>,
    append_mode: AppendMode,
    /// Heartbeats that are still in flight.
    heartbeats: JoinSet<Result<AppendResult<TypeConfig>, RpcError>>,
    /// The time until the previous append had a response or timed out.
    last_append_wait: Mutex<Duration>,
}

/// The kind of append requests that openraft sends through a [`Peer`]. It opens a stream for both
/// kinds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum AppendMode {
    /// Pipelined log entries on a dedicated connection.
    Entries,
    /// Requests without entries, one at a time, on the control link.
    Heartbeats,
}

type RpcError = RPCError<TypeConfig>;

fn unreachable_error(error: impl std::fmt::Display) -> RpcError {
    RPCError::Unreachable(Unreachable::from_string(error.to_string()))
}

fn network_error(error: impl std::fmt::Display) -> RpcError {
    RPCError::Network(NetworkError::from_string(error.to_string()))
}

/// The clone does not share the in-flight heartbeats.
impl Clone for Peer {
    fn clone(&self) -> Self {
        Self {
            peers: Arc::clone(&self.peers),
            target: self.target,
            reachability: Arc::clone(&self.reachability),
            append_mode: self.append_mode,
            heartbeats: JoinSet::new(),
            last_append_wait: Mutex::default(),
        }
    }
}

impl Peer {
    async fn call(
        &self,
        request: &RequestV1<'_>,
        timeout: Duration,
    ) -> Result<ResponseV1, RpcError> {
        self.call_frame(|id| frame::encode("request", id, request), timeout).await
    }

    /// Sends a request on the control link. The request must be supported by every protocol
    /// version.
    async fn call_frame(
        &self,
        encode: impl FnOnce(u64) -> io::Result<Bytes>,
        timeout: Duration,
    ) -> Result<ResponseV1, RpcError> {
        let link = self.peers.link(Channel::Control, self.target, self.address());
        let result = match link.call_frame(*PROTOCOL_VERSIONS.start(), encode, timeout).await {
            Ok(ResponseV1::Failed(reason)) => Err(network_error(reason)),
            Ok(response) => Ok(response),
            Err(CallError::NotSent(reason) | CallError::UnsupportedByPeer(reason)) => {
                Err(unreachable_error(reason))
            }
            Err(CallError::NoResponse(reason)) => Err(network_error(reason)),
        };
        match &result {
            Ok(_) => self.reachability.record_success(Channel::Control),
            Err(error) => self.reachability.record_failure(Channel::Control, error),
        }
        result
    }

    /// Sends an append request without entries on the control link.
    async fn append_empty(
        &self,
        request: &AppendEntriesRequest<TypeConfig>,
        timeout: Duration,
    ) -> Result<AppendResult<TypeConfig>, RpcError> {
        self.peers.record_advertised_commit(request);
        let (term, prev) = (request.vote.leader_id.term, request.prev_log_id);
        let confirmed = self.peers.match_positions.get(self.target);
        let encode = |id| RequestV1::encode_append_frame(id, request);
        match (self.call_frame(encode, timeout).await?, prev) {
            (ResponseV1::Append(AppendResultV1::Success), _) => {
                self.record_match(term, prev.map(|id| id.index));
                Ok(Ok(prev))
            }
            (ResponseV1::Append(AppendResultV1::Conflict), Some(log_id)) => {
                self.check_conflict(term, log_id.index, confirmed)?;
                Ok(Err(AppendError::Conflict { log_id, hint: None }))
            }
            (ResponseV1::Append(AppendResultV1::HigherVote(vote)), _) => {
                check_term(vote, term).map_err(network_error)?;
                Ok(Err(AppendError::HigherVote(vote.into())))
            }
            (other, _) => {
                Err(network_error(format!("the response does not match the request: {other:?}")))
            }
        }
    }

    /// Records that the peer's log matches that of the leader of `term` up to `index`.
    fn record_match(&self, term: u64, index: Option<u64>) {
        if let Some(index) = index {
            self.peers.match_positions.record(self.target, MatchPosition { term, index });
        }
    }

    /// Checks whether a conflict at `index` can safely be passed to openraft. `confirmed` is the
    /// peer's match position from before the request was sent.
    #[expect(
        clippy::result_large_err,
        reason = "the error type is defined by openraft and returned to it"
    )]
    fn check_conflict(
        &self,
        term: u64,
        index: u64,
        confirmed: Option<MatchPosition>,
    ) -> Result<(), RpcError> {
        let covers_index = |confirmed: Option<MatchPosition>| {
            confirmed.is_some_and(|confirmed| confirmed.covers(term, index))
        };
        if covers_index(confirmed) {
            self.peers.registry.record_log_regression(self.target, &self.reachability.member);
            return Err(unreachable_error(
                "the peer's log is missing entries that it had acknowledged",
            ));
        }
        // The peer may have acknowledged the entry on another connection in the meantime.
        if covers_index(self.peers.match_positions.get(self.target)) {
            Err(network_error("the response is stale"))
        } else {
            Ok(())
        }
    }

    async fn request_vote(
        &self,
        request: &RequestV1<'_>,
        term: u64,
        retry_period: Duration,
    ) -> Result<VoteResponse<TypeConfig>, RpcError> {
        let deadline = Instant::now() + retry_period;
        // openraft requests a vote only once per term, but a link can fail. Retrying is safe
        // because vote requests are idempotent.
        let reply = loop {
            match self.call(request, VOTE_TIMEOUT).await {
                Err(_) if Instant::now() + VOTE_RETRY_DELAY < deadline => {
                    tokio::time::sleep(VOTE_RETRY_DELAY).await
                }
                reply => break reply?,
            }
        };
        match reply {
            ResponseV1::Vote(response) => {
                check_term(response.vote(), term).map_err(network_error)?;
                Ok(response.into())
            }
            other => {
                Err(network_error(format!("unexpected response to a vote request: {other:?}")))
            }
        }
    }

    fn progress_timeout(&self) -> Duration {
        PROGRESS_TIMEOUT + PROGRESS_EXTENSION_MAX.min(2 * *self.last_append_wait.lock())
    }

    /// Returns the error that ends a session which has reached `index`, if it delays a purge.
    fn lag_error(&self, index: u64) -> Option<RpcError> {
        if index >= self.peers.purge_index.load(Ordering::Relaxed) {
            return None;
        }
        let reason = "the peer lags by more than the retained log and needs a snapshot";
        tracing::warn!(peer = %self.reachability.member, "{reason}");
        Some(network_error(reason))
    }

    fn address(&self) -> &str {
        &self.reachability.member.peer
    }

    async fn connect(&self, channel: Channel) -> Result<Connection, RpcError> {
        let handshake = self.peers.handshake(channel, self.target);
        let connected = self.peers.registry.connect(self.address(), &handshake).await;
        connected.map_err(|error| {
            self.reachability.record_failure(channel, &error);
            unreachable_error(error)
        })
    }
}

impl RaftNetworkV2<TypeConfig> for Peer {
    type SnapshotData = SnapshotData;

    /// Sends a heartbeat, which has no entries.
    ///
    /// openraft sends one heartbeat at a time, and rejects writes unless a quorum has acknowledged
    /// one sent within the election timeout. A round trip of half that timeout would block writes.
    /// So if a heartbeat is not answered in time, the latest response to an earlier one is returned
    /// instead. openraft then overestimates how recent the last contact was, which here only
    /// affects whether a write is attempted.
    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<AppendResult<TypeConfig>, RpcError> {
        let mut last_result = None;
        while let Some(result) = self.heartbeats.try_join_next() {
            last_result = Some(result);
        }
        let (peer, prev_log_id) = (self.clone(), rpc.prev_log_id);
        let timeout = self.peers.timeout(HEARTBEAT_TIMEOUT);
        self.heartbeats.spawn(async move { peer.append_empty(&rpc, timeout).await });
        let wait_for_response = async {
            while let Some(result) = self.heartbeats.join_next().await {
                let is_success = matches!(result, Ok(Ok(_)));
                last_result = Some(result);
                if is_success {
                    break;
                }
            }
        };
        // On timeout, fall back to the previous result.
        drop(tokio::time::timeout(option.soft_ttl(), wait_for_response).await);
        match last_result {
            // openraft asserts that the log ID belongs to this request, but does not use it.
            Some(Ok(response)) => Ok(response?.map(|_| prev_log_id)),
            Some(Err(error)) => Err(network_error(error)),
            None => Err(network_error(format!("{}: no response yet", self.address()))),
        }
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, Result<AppendResult<TypeConfig>, RpcError>>, RpcError>>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + OptionalSend + Unpin + 'static,
    {
        if self.append_mode == AppendMode::Heartbeats {
            return stream_append_sequential(self, input, option);
        }
        let peer: &'s Self = self;
        let responses =
            stream::unfold(Some(ReplicationState::new(input)), move |state| async move {
                state?.next_step(peer).await
            });
        let responses: BoxStream<'s, _> = Box::pin(responses);
        Box::pin(std::future::ready(Ok(responses)))
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RpcError> {
        let term = rpc.vote.leader_id.term;
        self.request_vote(&RequestV1::Vote(rpc.into()), term, option.soft_ttl()).await
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RpcError> {
        let term = rpc.vote.leader_id.term;
        self.request_vote(&RequestV1::PreVote(rpc.into()), term, option.soft_ttl()).await
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: openraft::alias::SnapshotOf<TypeConfig, SnapshotData>,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let SnapshotData::Outgoing(checkpoint) = snapshot.snapshot else {
            return Err(StreamingError::Network(NetworkError::from_string(
                "a quarantined node does not send snapshots",
            )));
        };
        let mut connection =
            self.connect(Channel::Snapshot).await.map_err(|error| match error {
                RPCError::Unreachable(error) => StreamingError::Unreachable(error),
                other => StreamingError::Network(NetworkError::from_string(other)),
            })?;
        let term = vote.leader_id.term;
        let last = snapshot.meta.last_log_id.map(|id| id.index);
        tokio::select! {
            closed = cancel => Err(StreamingError::Closed(closed)),
            sent = send_snapshot(&mut connection, vote, checkpoint, &self.peers.metrics) => {
                match &sent {
                    Ok(_) => {
                        self.record_match(term, last);
                        self.reachability.record_success(Channel::Snapshot);
                    }
                    Err(error) => {
                        let peer = &self.reachability.member;
                        tracing::warn!(%peer, %error, "failed to send a snapshot");
                    }
                }
                sent.map_err(|error| StreamingError::Network(NetworkError::from_string(error)))
            }
        }
    }

    async fn transfer_leader(
        &mut self,
        req: TransferLeaderRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, RpcError> {
        let request = RequestV1::TransferLeader {
            from: (*req.from_leader()).into(),
            to: *req.to_node_id(),
            last_log_id: req.last_log_id().copied().map(Into::into),
        };
        match self.call(&request, VOTE_TIMEOUT).await? {
            ResponseV1::TransferLeader => Ok(Ok(())),
            other => Err(network_error(format!(
                "unexpected response to a leadership transfer: {other:?}"
            ))),
        }
    }

    /// Retries quickly at first so that a restarted peer is noticed soon, then backs off so that a
    /// dead peer costs little.
    fn backoff(&self) -> Option<Backoff> {
        let steps =
            [50, 100, 200].into_iter().chain(std::iter::repeat(400)).map(Duration::from_millis);
        Some(Backoff::new(steps))
    }
}

/// The state of a replication session.
enum ReplicationState<S> {
    /// No connection has been opened because no entries have been sent. Requests that only carry
    /// the commit index use the control link. While sending a snapshot, openraft starts a session
    /// for each such request.
    Unconnected {
        input: S,
        since: Instant,
        has_sent: bool,
    },
    Connected(ReplicationSession),
}

/// One response of a replication session, and the session's next state.
type ReplicationStep<S> = (Result<AppendResult<TypeConfig>, RpcError>, Option<ReplicationState<S>>);

impl<S> ReplicationState<S>
where
    S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + Unpin + 'static,
{
    fn new(input: S) -> Self {
        Self::Unconnected { input, since: Instant::now(), has_sent: false }
    }

    /// Returns the next response, or `None` once the input has ended and every request has a
    /// response.
    async fn next_step(self, peer: &Peer) -> Option<ReplicationStep<S>> {
        let mut session = match self {
            Self::Connected(session) => session,
            Self::Unconnected { mut input, since, has_sent } => {
                let Some(request) = input.next().await else {
                    tokio::time::sleep_until(since + EMPTY_SESSION_DURATION_MIN).await;
                    return None;
                };
                if request.entries.is_empty() {
                    // The log withholds a damaged entry, so this session would never end.
                    let index = request.prev_log_id.map_or(0, |id| id.index);
                    if has_sent && let Some(error) = peer.lag_error(index) {
                        return Some((Err(error), None));
                    }
                    // Do not use openraft's timeout, which is shorter than the heartbeat interval.
                    // On a link with a longer round trip, no session would ever start.
                    let response = peer.append_empty(&request, peer.progress_timeout()).await;
                    let next = matches!(response, Ok(Ok(_))).then_some(Self::Unconnected {
                        input,
                        since,
                        has_sent: true,
                    });
                    return Some((response, next));
                }
                let input = stream::iter([request]).chain(input);
                match peer.connect(Channel::Append).await {
                    Ok(connection) => {
                        let confirmed = peer.peers.match_positions.get(peer.target);
                        ReplicationSession::start(
                            Arc::clone(&peer.peers),
                            connection,
                            input,
                            confirmed,
                        )
                    }
                    Err(error) => return Some((Err(error), None)),
                }
            }
        };
        match session.next_response(peer).await {
            Ok(None) => None,
            Ok(Some(response)) => {
                peer.reachability.record_success(Channel::Append);
                if let Ok(Some(matched)) = &response
                    && let Some(error) = peer.lag_error(matched.index)
                {
                    return Some((Err(error), None));
                }
                Some((Ok(response), Some(Self::Connected(session))))
            }
            Err(error) => {
                peer.reachability.record_failure(Channel::Append, &error);
                Some((Err(error), None))
            }
        }
    }
}

/// A pipelined replication session on a dedicated connection. Responses arrive in request order.
struct ReplicationSession {
    reader: FrameReader<PeerReader>,
    /// In-flight requests. The channel closes when no more will be sent, and its capacity limits
    /// the pipeline depth.
    in_flight: mpsc::Receiver<SentAppend>,
    writer: AbortHandle,
    /// The peer's match position before this session started.
    confirmed: Option<MatchPosition>,
}

/// The parts of an append request that are needed to validate its response.
struct SentAppend {
    vote: VoteV1,
    /// ID of the entry that precedes the sent entries.
    prev: Option<LogIdV1>,
    /// ID of the last sent entry, or of the preceding entry if none were sent.
    last: Option<LogIdV1>,
}

impl SentAppend {
    fn new(request: &AppendEntriesRequest<TypeConfig>) -> Self {
        let prev = request.prev_log_id.map(Into::into);
        let last = request.entries.last().map(|entry| entry.log_id.into()).or(prev);
        Self { vote: request.vote.into(), prev, last }
    }

    /// Checks that `response` is consistent with the request. openraft trusts responses and commits
    /// whatever peers acknowledge.
    fn check(&self, response: &StreamAppendV1) -> io::Result<()> {
        let is_consistent = match response {
            StreamAppendV1::Matched(id) => *id == self.last,
            StreamAppendV1::Conflict(id) => Some(*id) == self.prev,
            StreamAppendV1::HigherVote(vote) => return check_term(*vote, self.vote.term),
        };
        if is_consistent {
            Ok(())
        } else {
            Err(io::Error::other(format!("the response does not match the request: {response:?}")))
        }
    }
}

impl Drop for ReplicationSession {
    fn drop(&mut self) {
        self.writer.abort();
    }
}

impl ReplicationSession {
    fn start<S>(
        peers: Arc<Peers>,
        connection: Connection,
        mut input: S,
        confirmed: Option<MatchPosition>,
    ) -> Self
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + Unpin + 'static,
    {
        let Connection { reader, mut writer, .. } = connection;
        let (sent, in_flight) = mpsc::channel(PIPELINE_DEPTH);
        let write = tokio::spawn(async move {
            let mut keepalive = frame::keepalive_interval();
            loop {
                let request = tokio::select! {
                    biased;
                    request = input.next() => request,
                    _ = keepalive.tick() => {
                        // A failed write is detected by the reader, as below.
                        drop(writer.write_all(&KEEPALIVE).await);
                        continue;
                    }
                };
                let Some(request) = request else { break };
                peers.record_advertised_commit(&request);
                let frame = match RequestV1::encode_append_frame(0, &request) {
                    Ok(frame) => frame,
                    Err(error) => {
                        tracing::error!(%error, "cannot encode log entries for a peer");
                        return;
                    }
                };
                // The reader detects a failed write, because the response never arrives.
                if sent.send(SentAppend::new(&request)).await.is_err()
                    || writer.write_all(&frame).await.is_err()
                {
                    return;
                }
            }
            // Keep the write half open until all responses have arrived. Dropping the session
            // aborts this task.
            drop(sent);
            std::future::pending::<()>().await;
        });
        Self { reader, in_flight, writer: write.abort_handle(), confirmed }
    }

    /// Returns the response to the oldest in-flight request, or `None` if there is none and no more
    /// will be sent.
    async fn next_response(
        &mut self,
        peer: &Peer,
    ) -> Result<Option<AppendResult<TypeConfig>>, RpcError> {
        let Some(sent) = self.in_flight.recv().await else {
            return Ok(None);
        };
        let (timeout, started) = (peer.progress_timeout(), Instant::now());
        let frame = tokio::time::timeout(timeout, self.reader.next_frame()).await;
        *peer.last_append_wait.lock() = started.elapsed();
        let frame = frame
            .map_err(|_| {
                RPCError::Timeout(Timeout {
                    action: RPCTypes::AppendEntries,
                    id: peer.peers.node_id,
                    target: peer.target,
                    timeout,
                })
            })?
            .map_err(network_error)?
            .ok_or_else(|| network_error("the peer closed the replication session"))?;
        match codec::decode::<ResponseV1>("response", &frame.body).map_err(network_error)? {
            ResponseV1::StreamAppend(result) => {
                sent.check(&result).map_err(network_error)?;
                let term = sent.vote.term;
                match result {
                    StreamAppendV1::Matched(last) => {
                        peer.record_match(term, last.map(|id| id.index))
                    }
                    StreamAppendV1::Conflict(id) => {
                        peer.check_conflict(term, id.index, self.confirmed)?
                    }
                    StreamAppendV1::HigherVote(_) => {}
                }
                Ok(Some(result.into()))
            }
            ResponseV1::Failed(reason) => Err(network_error(reason)),
            other => {
                Err(network_error(format!("unexpected response to an append request: {other:?}")))
            }
        }
    }
}

#[cfg(test)]
mod tests;
