//! openraft's network: how this node's Raft reaches the others.

use std::future::Future;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{Stream, StreamExt, stream};
use openraft::base::{BoxFuture, BoxStream};
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Timeout, Unreachable};
use openraft::network::{Backoff, RPCOption, stream_append_sequential};
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, StreamAppendResult, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::{OptionalSend, RPCTypes, RaftNetworkFactory, RaftNetworkV2};
use tokio::sync::mpsc;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::Instant;

use crate::codec;
use crate::consensus::ids::{LogIdV1, VoteV1};
use crate::consensus::member::Member;
use crate::consensus::types::{TypeConfig, Vote};
use crate::peer::connect::Connection;
use crate::peer::frame::{self, ALIVE, FrameReader};
use crate::peer::hello::{Lane, PROTOCOL_VERSIONS};
use crate::peer::link::CallError;
use crate::peer::matched::Matched;
use crate::peer::members::check_term;
use crate::peer::message::{AppendResultV1, RequestV1, ResponseV1, StreamAppendV1};
use crate::peer::peers::Peers;
use crate::peer::reach::Reach;
use crate::peer::sending::send_snapshot;
use crate::peer::stream::Input;
use crate::snapshot::data::SnapshotData;

/// Append requests that may be sent and not yet answered on one replication session.
const PIPELINE: usize = 32;

/// A replication session on which a request stays unanswered this long is given up and begun anew.
/// Long enough for a slow fsync on the other side, short enough to notice a connection that died
/// with its host.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(3);

/// A replication session without entries lasts so long at least. While openraft sends a snapshot it begins one
/// whenever something is committed, and nobody there waits for that.
const BARE_SESSION_MIN: Duration = Duration::from_millis(10);

/// How long the answer to a heartbeat may take: longer than the longest line on this planet needs, and less than a
/// person on call would want to wait for the news that a peer is lost.
const HEARTBEAT_TIMEOUT: Duration = Duration::from_millis(500);

/// Pause before a vote is asked for again.
const VOTE_PAUSE: Duration = Duration::from_millis(20);

/// Hands openraft a [`Peer`] for each target and purpose.
pub(crate) struct Factory(pub(crate) Arc<Peers>);

impl RaftNetworkFactory<TypeConfig> for Factory {
    type Network = Peer;

    async fn new_client(&mut self, target: u64, node: &Member) -> Peer {
        let reach = self.0.reach(target, node);
        Peer {
            peers: Arc::clone(&self.0),
            target,
            reach,
            appends: Appends::Entries,
            heartbeats: JoinSet::new(),
        }
    }

    async fn new_heartbeat_client(&mut self, target: u64, node: &Member) -> Peer {
        Peer { appends: Appends::Heartbeats, ..self.new_client(target, node).await }
    }
}

/// One member as openraft talks to it. Heartbeats and votes share the vital link; every replication
/// session and every snapshot connects for itself.
pub(crate) struct Peer {
    peers: Arc<Peers>,
    target: u64,
    reach: Arc<Reach>,
    appends: Appends,
    /// Those that are not answered yet.
    heartbeats: JoinSet<Result<AppendEntriesResponse<TypeConfig>, RpcError>>,
}

/// What openraft appends through a [`Peer`]: it asks for a stream for either.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Appends {
    /// Log entries, pipelined, on a connection of their own.
    Entries,
    /// One request without entries at a time, on the vital link.
    Heartbeats,
}

type RpcError = RPCError<TypeConfig>;

fn unreachable(error: impl std::fmt::Display) -> RpcError {
    RPCError::Unreachable(Unreachable::from_string(error.to_string()))
}

fn network(error: impl std::fmt::Display) -> RpcError {
    RPCError::Network(NetworkError::from_string(error.to_string()))
}

/// Without its heartbeats.
impl Clone for Peer {
    fn clone(&self) -> Self {
        Self {
            peers: Arc::clone(&self.peers),
            target: self.target,
            reach: Arc::clone(&self.reach),
            appends: self.appends,
            heartbeats: JoinSet::new(),
        }
    }
}

impl Peer {
    async fn ask(&self, request: &RequestV1<'_>, timeout: Duration) -> Result<ResponseV1, RpcError> {
        self.ask_frame(|id| frame::encode("request", id, request), timeout).await
    }

    /// Of what every version knows.
    async fn ask_frame(
        &self,
        encode: impl FnOnce(u64) -> io::Result<Bytes>,
        timeout: Duration,
    ) -> Result<ResponseV1, RpcError> {
        let link = self.peers.link(Lane::Vital, self.target, self.address());
        let answer = match link.call_frame(*PROTOCOL_VERSIONS.start(), encode, timeout).await {
            Ok(ResponseV1::Failed(reason)) => Err(network(reason)),
            Ok(response) => Ok(response),
            Err(CallError::NotSent(reason) | CallError::TooOld(reason)) => Err(unreachable(reason)),
            Err(CallError::Unanswered(reason)) => Err(network(reason)),
        };
        match &answer {
            Ok(_) => self.reach.answered(Lane::Vital),
            Err(error) => self.reach.failed(Lane::Vital, error),
        }
        answer
    }

    /// An append request without entries, on the vital link.
    async fn append_nothing(
        &self,
        request: &AppendEntriesRequest<TypeConfig>,
        timeout: Duration,
    ) -> Result<AppendEntriesResponse<TypeConfig>, RpcError> {
        self.peers.tell(request);
        let (term, at) = (request.vote.leader_id.term, request.prev_log_id.map(|id| id.index));
        let confirmed = self.peers.matched.of(self.target);
        match self.ask_frame(|id| RequestV1::append_frame(id, request), timeout).await? {
            // openraft takes it for impossible, and would panic.
            ResponseV1::Append(AppendResultV1::Conflict) if request.prev_log_id.is_none() => {
                Err(network("a conflict with nothing"))
            }
            ResponseV1::Append(result) => {
                match result {
                    AppendResultV1::HigherVote(vote) => check_term(vote, term).map_err(network)?,
                    AppendResultV1::Success => self.note_confirmed(term, at),
                    // openraft would count entries as replicated that there are not, or panic.
                    AppendResultV1::PartialSuccess(last) if last.map(|id| id.index) > at => {
                        return Err(network(format!("an answer to what was not sent: {result:?}")));
                    }
                    AppendResultV1::PartialSuccess(last) => {
                        self.note_confirmed(term, last.map(|id| id.index))
                    }
                    AppendResultV1::Conflict => self.check_conflict(term, at.unwrap_or(0), confirmed)?,
                }
                Ok(result.into())
            }
            other => Err(network(format!("unexpected answer to an append: {other:?}"))),
        }
    }

    /// The peer has the log of the leader of `term` up to `index`.
    fn note_confirmed(&self, term: u64, index: Option<u64>) {
        if let Some(index) = index {
            self.peers.matched.note(self.target, Matched { term, index });
        }
    }

    /// Whether openraft may hear that the peer lacks the entry at `index`, when it had `confirmed` so much before it was
    /// asked.
    #[expect(clippy::result_large_err, reason = "the error is openraft's, and goes on to it")]
    fn check_conflict(&self, term: u64, index: u64, confirmed: Option<Matched>) -> Result<(), RpcError> {
        let has = |confirmed: Option<Matched>| confirmed.is_some_and(|confirmed| confirmed.has(term, index));
        if has(confirmed) {
            self.peers.processes.note_shortened(self.target, &self.reach.member);
            return Err(unreachable("its log lacks entries that it had confirmed"));
        }
        // On another connection it has confirmed the entry since.
        match has(self.peers.matched.of(self.target)) {
            true => Err(network("the answer is late")),
            false => Ok(()),
        }
    }

    async fn ask_for_vote(
        &self,
        request: &RequestV1<'_>,
        term: u64,
        timeout: Duration,
    ) -> Result<VoteResponse<TypeConfig>, RpcError> {
        let deadline = Instant::now() + timeout;
        // openraft asks once in a term, and a link may break. To be asked twice for the same vote changes nothing.
        let answer = loop {
            match self.ask(request, deadline.saturating_duration_since(Instant::now())).await {
                Err(_) if Instant::now() + VOTE_PAUSE < deadline => tokio::time::sleep(VOTE_PAUSE).await,
                answer => break answer?,
            }
        };
        match answer {
            ResponseV1::Vote(response) => {
                check_term(response.vote(), term).map_err(network)?;
                Ok(response.into())
            }
            other => Err(network(format!("unexpected answer to a vote request: {other:?}"))),
        }
    }

    fn address(&self) -> &str {
        &self.reach.member.peer
    }

    fn timed_out(&self, action: RPCTypes, timeout: Duration) -> Timeout<TypeConfig> {
        Timeout { action, id: self.peers.node_id, target: self.target, timeout }
    }

    async fn connect(&self, lane: Lane) -> Result<Connection, RpcError> {
        let hello = self.peers.hello(lane, self.target);
        let connected = self.peers.processes.connect(self.address(), &hello).await;
        connected.map_err(|error| {
            self.reach.failed(lane, &error);
            unreachable(error)
        })
    }
}

impl RaftNetworkV2<TypeConfig> for Peer {
    type SnapshotData = SnapshotData;

    /// Heartbeats, which have no entries.
    ///
    /// openraft gives up on each before the next is due, and takes no writes while a majority leaves them unanswered. Over
    /// a line that takes longer, that would be for good. So when a heartbeat is not answered in time, the last answer to one
    /// before it counts: what openraft takes for the time of the last contact is too late by as much, which decides nothing
    /// here but whether a write is tried.
    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<AppendEntriesResponse<TypeConfig>, RpcError> {
        let mut last = None;
        while let Some(ended) = self.heartbeats.try_join_next() {
            last = Some(ended);
        }
        let peer = self.clone();
        self.heartbeats.spawn(async move { peer.append_nothing(&rpc, HEARTBEAT_TIMEOUT).await });
        let answered = async {
            while let Some(ended) = self.heartbeats.join_next().await {
                let is_answer = matches!(ended, Ok(Ok(_)));
                last = Some(ended);
                if is_answer {
                    break;
                }
            }
        };
        // When time is up, there is what came before.
        drop(tokio::time::timeout(option.soft_ttl(), answered).await);
        match last {
            Some(Ok(answer)) => answer,
            Some(Err(ended)) => Err(network(ended)),
            None => Err(network(format!("{}: no answer yet", self.address()))),
        }
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, Result<StreamAppendResult<TypeConfig>, RpcError>>, RpcError>>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + OptionalSend + Unpin + 'static,
    {
        if self.appends == Appends::Heartbeats {
            return stream_append_sequential(self, input, option);
        }
        let peer: &'s Self = self;
        let answers =
            stream::unfold(Some(Stage::begin(input)), move |stage| async move { stage?.next(peer).await });
        let answers: BoxStream<'s, _> = Box::pin(answers);
        Box::pin(std::future::ready(Ok(answers)))
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RpcError> {
        let term = rpc.vote.leader_id.term;
        self.ask_for_vote(&RequestV1::Vote(rpc.into()), term, option.soft_ttl()).await
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RpcError> {
        let term = rpc.vote.leader_id.term;
        self.ask_for_vote(&RequestV1::PreVote(rpc.into()), term, option.soft_ttl()).await
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: openraft::alias::SnapshotOf<TypeConfig, SnapshotData>,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let SnapshotData::View(view) = snapshot.snapshot else {
            // Only `get_current_snapshot` makes what is sent, and it hands out views.
            return Err(StreamingError::Network(NetworkError::from_string(
                "a received snapshot is not sent on",
            )));
        };
        let mut connection = self.connect(Lane::Snapshot).await.map_err(|error| match error {
            RPCError::Unreachable(error) => StreamingError::Unreachable(error),
            other => StreamingError::Network(NetworkError::from_string(other)),
        })?;
        let (term, last) = (vote.leader_id.term, view.last_applied.map(|id| id.index));
        tokio::select! {
            closed = cancel => Err(StreamingError::Closed(closed)),
            sent = send_snapshot(&mut connection, vote, view, &self.peers.metrics) => {
                match &sent {
                    Ok(_) => {
                        self.note_confirmed(term, last);
                        self.reach.answered(Lane::Snapshot);
                    }
                    Err(error) => tracing::warn!(peer = %self.reach.member, %error, "a snapshot was not sent"),
                }
                sent.map_err(|error| StreamingError::Network(NetworkError::from_string(error)))
            }
        }
    }

    async fn transfer_leader(
        &mut self,
        req: TransferLeaderRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, RpcError> {
        let request = RequestV1::TransferLeader {
            from: (*req.from_leader()).into(),
            to: *req.to_node_id(),
            last_log_id: req.last_log_id().copied().map(Into::into),
        };
        match self.ask(&request, option.soft_ttl()).await? {
            ResponseV1::TransferLeader => Ok(Ok(())),
            other => Err(network(format!("unexpected answer to a leader transfer: {other:?}"))),
        }
    }

    /// A peer that came back is noticed soon, and one that stays away costs little.
    fn backoff(&self) -> Option<Backoff> {
        let steps = [50, 100, 200].into_iter().chain(std::iter::repeat(400)).map(Duration::from_millis);
        Some(Backoff::new(steps))
    }
}

/// How far a replication session is.
enum Stage<S> {
    /// It has no connection, because there were no entries: those take the vital link which say only what is
    /// committed. openraft has a session for each of those while it sends a snapshot.
    Bare {
        input: S,
        since: Instant,
    },
    Connected(Session),
}

/// What a replication session yields, and how it goes on.
type Answered<S> = (Result<StreamAppendResult<TypeConfig>, RpcError>, Option<Stage<S>>);

impl<S> Stage<S>
where
    S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + Unpin + 'static,
{
    fn begin(input: S) -> Self {
        Self::Bare { input, since: Instant::now() }
    }

    /// The next answer; `None` when all are answered and there will be no more requests.
    async fn next(self, peer: &Peer) -> Option<Answered<S>> {
        let mut session = match self {
            Self::Connected(session) => session,
            Self::Bare { mut input, since } => {
                // Before the connection: openraft waits out its backoff within this, and without it would
                // try a node that is down a thousand times a second.
                let Some(request) = input.next().await else {
                    tokio::time::sleep_until(since + BARE_SESSION_MIN).await;
                    return None;
                };
                if request.entries.is_empty() {
                    let at = request.prev_log_id;
                    // Not openraft's time for an answer, which is less than a heartbeat's interval: over a line that
                    // takes longer no session would ever begin.
                    let answer = peer.append_nothing(&request, PROGRESS_TIMEOUT).await;
                    let answer = answer.map(|answer| answer.into_stream_result(at, at));
                    let next = matches!(answer, Ok(Ok(_))).then_some(Self::Bare { input, since });
                    return Some((answer, next));
                }
                let input = stream::iter([request]).chain(input);
                match peer.connect(Lane::Append).await {
                    Ok(connection) => {
                        let confirmed = peer.peers.matched.of(peer.target);
                        Session::start(Arc::clone(&peer.peers), connection, input, confirmed)
                    }
                    Err(error) => return Some((Err(error), None)),
                }
            }
        };
        match session.answer(peer).await {
            Ok(None) => None,
            Ok(Some(answer)) => {
                peer.reach.answered(Lane::Append);
                Some((Ok(answer), Some(Self::Connected(session))))
            }
            Err(error) => {
                peer.reach.failed(Lane::Append, &error);
                Some((Err(error), None))
            }
        }
    }
}

/// A pipelined replication session: its own connection, answers in the order of the requests.
struct Session {
    reader: FrameReader<Input>,
    /// What was sent and not answered; closed when there will be no more. Its capacity is what bounds the pipeline.
    unanswered: mpsc::Receiver<Sent>,
    writer: AbortHandle,
    /// What the peer had confirmed before this began.
    confirmed: Option<Matched>,
}

/// What an append request says, as far as its answer must fit it.
struct Sent {
    vote: VoteV1,
    /// The entry before those that were sent.
    before: Option<LogIdV1>,
    /// The last one that was sent, or the one before when there was none.
    last: Option<LogIdV1>,
}

impl Sent {
    fn new(request: &AppendEntriesRequest<TypeConfig>) -> Self {
        let before = request.prev_log_id.map(Into::into);
        let last = request.entries.last().map(|entry| entry.log_id.into()).or(before);
        Self { vote: request.vote.into(), before, last }
    }

    /// openraft counts on answers that fit: what a peer confirms is committed.
    fn check(&self, answer: &StreamAppendV1) -> io::Result<()> {
        let fits = match answer {
            StreamAppendV1::Matched(id) => *id == self.last,
            StreamAppendV1::Conflict(id) => Some(*id) == self.before,
            StreamAppendV1::HigherVote(vote) => return check_term(*vote, self.vote.term),
        };
        if fits {
            Ok(())
        } else {
            Err(io::Error::other(format!("an answer to what was not sent: {answer:?}")))
        }
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        self.writer.abort();
    }
}

impl Session {
    fn start<S>(peers: Arc<Peers>, connection: Connection, mut input: S, confirmed: Option<Matched>) -> Self
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + Unpin + 'static,
    {
        let Connection { reader, mut writer, .. } = connection;
        let (sent, unanswered) = mpsc::channel(PIPELINE);
        let write = tokio::spawn(async move {
            let mut alive = frame::alive_interval();
            loop {
                let request = tokio::select! {
                    biased;
                    request = input.next() => request,
                    _ = alive.tick() => {
                        // A failed write is noticed as below.
                        drop(writer.write_all(&ALIVE).await);
                        continue;
                    }
                };
                let Some(request) = request else { break };
                peers.tell(&request);
                let frame = match RequestV1::append_frame(0, &request) {
                    Ok(frame) => frame,
                    Err(error) => {
                        tracing::error!(%error, "cannot encode log entries for a peer");
                        return;
                    }
                };
                // The reader notices a failed write: the answer never comes.
                if sent.send(Sent::new(&request)).await.is_err() || writer.write_all(&frame).await.is_err() {
                    return;
                }
            }
            // No more requests, but the sending half stays open until every answer is in: the session
            // ends this task when it is dropped.
            drop(sent);
            std::future::pending::<()>().await;
        });
        Self { reader, unanswered, writer: write.abort_handle(), confirmed }
    }

    /// The answer to the oldest request, or `None` when all are answered and no more will come.
    async fn answer(&mut self, peer: &Peer) -> Result<Option<StreamAppendResult<TypeConfig>>, RpcError> {
        let Some(sent) = self.unanswered.recv().await else { return Ok(None) };
        let frame = tokio::time::timeout(PROGRESS_TIMEOUT, self.reader.next())
            .await
            .map_err(|_| RPCError::Timeout(peer.timed_out(RPCTypes::AppendEntries, PROGRESS_TIMEOUT)))?
            .map_err(network)?
            .ok_or_else(|| network("the peer closed the replication session"))?;
        match codec::decode::<ResponseV1>("response", &frame.body).map_err(network)? {
            ResponseV1::StreamAppend(result) => {
                sent.check(&result).map_err(network)?;
                let term = sent.vote.term;
                match result {
                    StreamAppendV1::Matched(last) => peer.note_confirmed(term, last.map(|id| id.index)),
                    StreamAppendV1::Conflict(id) => peer.check_conflict(term, id.index, self.confirmed)?,
                    StreamAppendV1::HigherVote(_) => {}
                }
                Ok(Some(result.into()))
            }
            ResponseV1::Failed(reason) => Err(network(reason)),
            other => Err(network(format!("unexpected answer to an append: {other:?}"))),
        }
    }
}

#[cfg(test)]
mod tests;
