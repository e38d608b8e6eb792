//! The openraft network implementation, through which this node's Raft instance reaches its peers.

mod pipeline;
mod replication;

use std::future::Future;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{Stream, stream};
use hearthdb_state::types::member::Member;
use hearthdb_state::types::raft::{TypeConfig, Vote};
use openraft::base::{BoxFuture, BoxStream};
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{Backoff, RPCOption, stream_append_sequential};
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, SnapshotResponse, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::{OptionalSend, RaftNetworkFactory, RaftNetworkV2};
use parking_lot::Mutex;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::consensus::network::replication::ReplicationState;
use crate::consensus::snapshot_data::SnapshotData;
use crate::consensus::snapshot_sender::send_snapshot;
use crate::transport::frame;
use crate::transport::handshake::client::Connection;
use crate::transport::handshake::message::{Channel, PROTOCOL_VERSIONS};
use crate::transport::handshake::registry::check_term;
use crate::transport::peers::Peers;
use crate::transport::peers::match_index::MatchPosition;
use crate::transport::peers::reachability::Reachability;
use crate::transport::rpc::link::CallError;
use crate::transport::rpc::message::{AppendResultV1, RequestV1, ResponseV1};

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

#[cfg(test)]
mod tests;
