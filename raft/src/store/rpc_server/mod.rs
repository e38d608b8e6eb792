//! The peer server, which accepts connections from other nodes and handles their requests.
//!
//! **Limits.** At most 4 KiB is read from a caller that has not been admitted as a member (64 KiB
//! on the bootstrap channel, plus TLS overhead). Such a connection times out within seconds, and is
//! evicted in favor of newer ones when there are many, since a real member sends its handshake
//! immediately. Members have a separate connection limit; see
//! [`crate::transport::handshake::registry`]. In-flight requests are limited in bytes per
//! connection.

mod bootstrap_server;
mod checkpoint_server;
mod policy_server;
mod snapshot_receiver;
pub(crate) mod snapshot_slot;

use std::collections::VecDeque;
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures_util::StreamExt;
use hearth_monitoring::traces::TraceContext;
use hearth_state::codec;
use hearth_state::command::Command;
use hearth_state::command::check::InvalidCommand;
use hearth_state::types::id_codec::{LogIdV1, VoteV1};
use hearth_state::types::member::Member;
use hearth_state::types::raft::LogId;
use hearth_state::types::write_outcome::ProposeResult;
use hearth_state::watch::Watches;
use hearth_storage::checkpoint::Checkpoints;
use hearth_storage::disk::data_dir::Identity;
use hearth_storage::spare::SpareFiles;
use openraft::async_runtime::WatchReceiver;
use openraft::{Instant as _, ServerState};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, watch};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::Instant;

use crate::clock::cluster_clock::Clock;
use crate::consensus::history_check::HistoryCheck;
use crate::consensus::proposer::Proposer;
use crate::consensus::read_index::ReadIndex;
use crate::consensus::snapshot_sender::with_keepalives;
use crate::consensus::state_machine::{Raft, StateHandle, committed_membership, latest_membership};
use crate::membership::bootstrap::admission::BootstrapAdmission;
use crate::membership::reconfiguration::MembershipManager;
use crate::store::background::superseded::ClusterPrecedence;
use crate::store::read_barrier::ReadBarrier;
use crate::store::rpc_server::snapshot_slot::SnapshotSlot;
use crate::store::sessions::manager::SessionManager;
use crate::store::status::StatusReporter;
use crate::store::verification::local::{quarantine_if_diverged, state_hash};
use crate::transport::frame;
use crate::transport::frame::{Frame, invalid_data};
use crate::transport::handshake::message::{
    AdmissionV1, Channel, HandshakeRejection, HandshakeV1, LocalIdentity,
};
use crate::transport::handshake::registry;
use crate::transport::handshake::registry::ConnectionPermit;
use crate::transport::handshake::server::{
    ACCEPT_RETRY_DELAY, InboundConnection, UNIDENTIFIED_CONNECTIONS_MAX, accept_handshake,
    log_rejection,
};
use crate::transport::metrics::PeerMetrics;
use crate::transport::peers::Peers;
use crate::transport::rpc::admin::AdminDispatcher;
use crate::transport::rpc::message::{
    RequestV1, ResponseV1, WriteRejectionV1, transfer_leader_request,
};
use crate::transport::socket::tcp::{TcpListener, TcpStream};
use crate::transport::socket::tls::PeerSecurity;

/// Maximum total size of in-flight requests per connection, in bytes. Reading pauses at this limit.
const IN_FLIGHT_BYTES_MAX: usize = 64 * 1024 * 1024;
/// Minimum number of bytes that each request counts toward that limit.
const REQUEST_BYTES_MIN: usize = 16 * 1024;
/// Maximum number of append requests per connection that are queued for the Raft core.
const QUEUED_APPENDS_MAX: usize = 32;
/// Maximum number of responses per connection that are queued for writing.
const QUEUED_RESPONSES_MAX: usize = 1024;

/// A connection whose caller had not been identified as a member when last checked.
struct UnidentifiedConnection {
    is_member: Arc<AtomicBool>,
    task: AbortHandle,
}

impl UnidentifiedConnection {
    fn is_still_unidentified(&self) -> bool {
        !self.task.is_finished() && !self.is_member.load(Ordering::Relaxed)
    }
}

/// Accepts peer connections until the future is dropped.
pub(crate) async fn serve(listener: TcpListener, service: Arc<RpcServer>) {
    let mut tasks = JoinSet::new();
    let mut unidentified: VecDeque<UnidentifiedConnection> = VecDeque::new();
    loop {
        while tasks.try_join_next().is_some() {}
        let stream = match listener.accept().await {
            Ok((stream, _)) => stream,
            Err(error) => {
                if service.peers.registry.log_throttle.should_log("accept") {
                    tracing::warn!(%error, "cannot accept a peer connection");
                }
                tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                continue;
            }
        };
        unidentified.retain(UnidentifiedConnection::is_still_unidentified);
        if unidentified.len() >= UNIDENTIFIED_CONNECTIONS_MAX
            && let Some(oldest) = unidentified.pop_front()
        {
            oldest.task.abort();
            if service.peers.registry.log_throttle.should_log("unidentified peers") {
                tracing::warn!(
                    connections_max = UNIDENTIFIED_CONNECTIONS_MAX,
                    "too many unidentified connections on the peer port; closing the oldest"
                );
            }
        }
        let (service, is_member) = (Arc::clone(&service), Arc::new(AtomicBool::new(false)));
        let task_is_member = Arc::clone(&is_member);
        let task = tasks.spawn(async move {
            if let Err(error) = service.serve_connection(stream, &task_is_member).await {
                tracing::debug!(%error, "peer connection closed");
            }
        });
        unidentified.push_back(UnidentifiedConnection { is_member, task });
    }
}

/// The state needed to handle peer requests.
pub(crate) struct RpcServer {
    pub(super) membership: Arc<MembershipManager>,
    /// Timeout for a membership change forwarded by another node, which waits a little longer.
    pub(super) change_timeout: Duration,
    pub(super) identity: Identity,
    pub(super) admission: Arc<BootstrapAdmission>,
    pub(super) precedence: Arc<ClusterPrecedence>,
    pub(super) raft: Raft,
    pub(super) state: StateHandle,
    pub(super) proposer: Arc<Proposer>,
    pub(super) read_index: Arc<ReadIndex>,
    pub(super) reads: Arc<ReadBarrier>,
    pub(super) history: Arc<HistoryCheck>,
    pub(super) sessions: Arc<SessionManager>,
    pub(super) clock: Arc<Clock>,
    pub(super) status: Arc<StatusReporter>,
    pub(super) peers: Arc<Peers>,
    /// The store into which snapshots are received.
    pub(super) checkpoints: Arc<Checkpoints>,
    pub(super) spares: SpareFiles,
    pub(super) watches: Arc<Watches>,
    pub(super) snapshot_slot: SnapshotSlot,
    pub(super) admin: Arc<AdminDispatcher>,
    /// Whether this node is shutting down and no longer accepts forwarded writes. Each forward
    /// connection stays subscribed until it has responded to all accepted writes.
    pub(super) stopping: watch::Sender<bool>,
    pub(super) metrics: PeerMetrics,
}

impl RpcServer {
    async fn serve_connection(
        self: Arc<Self>,
        stream: TcpStream,
        is_member: &AtomicBool,
    ) -> io::Result<()> {
        let registry = &self.peers.registry;
        let accepted =
            accept_handshake(stream, &LocalIdentity::from(&self.identity), registry).await?;
        let Some(mut caller) = accepted else {
            return Ok(());
        };
        // An authenticated caller must never be evicted in favor of an unauthenticated one.
        is_member
            .store(registry.security().is_some_and(PeerSecurity::is_required), Ordering::Relaxed);
        if caller.handshake.channel == Channel::Bootstrap {
            return self.serve_bootstrap(caller).await;
        }
        let permit = match self.admit(&mut caller).await? {
            Ok(permit) => permit,
            Err(rejection) => {
                // A log regression was already logged when it was detected.
                if !matches!(rejection, HandshakeRejection::EmptyNode { .. }) {
                    log_rejection(
                        &registry.log_throttle,
                        &caller.writer.peer_address,
                        &caller.handshake,
                        &rejection,
                    );
                }
                return caller.send_admission(&AdmissionV1::Rejected(rejection)).await;
            }
        };
        is_member.store(true, Ordering::Relaxed);
        let _gauge_guard = self.metrics.track_connection(caller.handshake.channel);
        caller.send_admission(&AdmissionV1::Admitted).await?;
        let service = Arc::clone(&self);
        let served = async move {
            match caller.handshake.channel {
                Channel::Control | Channel::Bootstrap => service.serve_control(caller).await,
                Channel::Forward => service.serve_writes(caller).await,
                Channel::Append => service.serve_replication(caller).await,
                Channel::Snapshot => service.serve_snapshots(caller).await,
                Channel::Admin => service.admin.serve(caller).await,
            }
        };
        tokio::select! {
            served = served => served,
            () = permit.wait_until_superseded() => {
                Err(io::Error::other("another process has taken over as this member"))
            },
        }
    }

    /// Checks that the caller is a member and is that member's current process. See [`registry`].
    async fn admit(
        &self,
        caller: &mut InboundConnection,
    ) -> io::Result<Result<ConnectionPermit, HandshakeRejection>> {
        let node_info = caller.read_node_info().await?;
        let (id, local) = (caller.handshake.from, &self.identity);
        let committed_index = committed_membership(&self.raft).log_id().map_or(0, |id| id.index);
        let newer = Some(&node_info).filter(|caller| caller.membership > committed_index);
        let newcomer = || {
            newer.map(|newer| Member::new(caller.handshake.from_name.clone(), newer.peer.clone()))
        };
        let Some(member) = self.member(id).or_else(newcomer) else {
            return Ok(Err(HandshakeRejection::NotMember { name: local.name.clone() }));
        };
        // The caller may have a valid certificate but claim another member's ID.
        if !caller.peer_identity.allows_name(&member.name) {
            return Ok(Err(HandshakeRejection::CertificateMismatch { name: member.name }));
        }
        if id == local.node_id {
            return Ok(Err(HandshakeRejection::DuplicateProcess { address: member.peer }));
        }
        // The probe finds out which process listens at the address, and requests no admission.
        let probe =
            HandshakeV1::new(Channel::Control, local.cluster_id, local.node_id, &local.name, id);
        self.peers.registry.admit(id, &member, &node_info, &probe).await
    }

    /// Returns whether `id` is a member. Avoids a clone, because every append calls it.
    fn is_member(&self, id: u64) -> bool {
        latest_membership(&self.raft).get_node(&id).is_some() || self.member(id).is_some()
    }

    /// Looks up member `id` in the latest and the committed membership, or in the initial members
    /// if there is none yet.
    fn member(&self, id: u64) -> Option<Member> {
        let (committed, latest) = (committed_membership(&self.raft), latest_membership(&self.raft));
        match latest.nodes().next() {
            Some(_) => latest.get_node(&id).or(committed.get_node(&id)).cloned(),
            None => {
                let mut initial = self.identity.initial_members.iter();
                initial.find(|(initial, _)| *initial == id).map(|(_, member)| member.clone())
            }
        }
    }

    /// Checks that `from` may act as leader under `vote`, with a log that has the entries `ids`. See
    /// [`RpcServer::check_unknown_sender`].
    pub(crate) async fn check_leader(
        &self,
        from: u64,
        vote: VoteV1,
        ids: impl Iterator<Item = LogIdV1>,
    ) -> io::Result<()> {
        registry::check_leader(from, vote, self.read_index.current_vote())?;
        self.check_unknown_sender(from, vote).await?;
        self.peers.registry.clear_rejections();
        self.history.check_request(vote, ids).await
    }

    /// Checks a sender that is not in this node's membership. It may have joined while this node
    /// was offline, in which case either no other leader is active or the known voters follow it.
    /// Otherwise it may be a removed node that only claims to have a newer membership.
    async fn check_unknown_sender(&self, from: u64, vote: VoteV1) -> io::Result<()> {
        // A stale vote has no effect, and Raft responds with the newer one.
        let is_harmless = self.is_member(from) || vote < self.read_index.current_vote();
        if is_harmless
            || !self.has_other_leader(from).await
            || self.read_index.has_quorum_for(vote).await
        {
            return Ok(());
        }
        Err(invalid_data(format!("node {from} is not a member, and another node is the leader")))
    }

    /// Returns whether a leader other than `from` has been active within the leader stickiness
    /// period.
    async fn has_other_leader(&self, from: u64) -> bool {
        let stickiness = self.membership.leader_stickiness();
        let metrics = self.raft.metrics().borrow_watched().clone();
        // A leader's own vote is never refreshed, and a sole voter receives no acknowledgements, so
        // check both cases separately.
        let is_acknowledged =
            metrics.last_quorum_acked.is_some_and(|at| at.into_inner().elapsed() <= stickiness);
        let is_sole_voter =
            metrics.membership_config.membership().voter_ids().all(|id| id == metrics.id);
        if is_acknowledged || (metrics.state == ServerState::Leader && is_sole_voter) {
            return true;
        }
        let heard = self.raft.with_raft_state(move |state| {
            let vote = state.vote_ref();
            let is_recent =
                state.vote_last_modified().is_some_and(|heard| heard.elapsed() <= stickiness);
            vote.committed && vote.leader_id.voted_for != from && is_recent
        });
        heard.await.unwrap_or(true)
    }

    async fn check_candidate(&self, from: u64, vote: VoteV1) -> io::Result<()> {
        registry::check_candidate(from, vote, self.read_index.current_vote())?;
        self.history.check_not_diverged()?;
        // Raft enforces leader stickiness itself, except when the candidate claims a leadership
        // transfer.
        self.check_unknown_sender(from, vote).await
    }

    /// Checks that a candidate's log is as recent as this node's was before it lost entries.
    fn check_has_lost_entries(&self, candidate_last: Option<LogId>) -> io::Result<()> {
        match self.status.log.lost_entries() {
            Some(lost) if candidate_last.map(Into::into) < Some(lost.last) => {
                Err(io::Error::other(format!("{lost}, and the candidate may lack them too")))
            }
            _ => Ok(()),
        }
    }

    /// Receives or sends a snapshot, depending on the first request.
    async fn serve_snapshots(self: Arc<Self>, mut caller: InboundConnection) -> io::Result<()> {
        let first = with_keepalives(&mut caller.writer, caller.reader.next_frame()).await?;
        let Some(first) = first else { return Ok(()) };
        match codec::decode("request", &first.body) {
            Ok(RequestV1::FetchCheckpoint { index_min }) => {
                self.send_checkpoint(caller, index_min).await
            }
            _ => self.receive_snapshot(caller, &first.body).await,
        }
    }

    /// Serves writes forwarded by another node. Many may be in flight, and each response is sent
    /// when its write is applied. No task waits for a response: a callback encodes it and passes
    /// it to the write half.
    ///
    /// On shutdown, the responses to all accepted writes are sent first, followed by a final
    /// `Stopped` response. The peer retries any later writes on the next leader.
    async fn serve_writes(self: Arc<Self>, caller: InboundConnection) -> io::Result<()> {
        let InboundConnection { mut reader, mut writer, .. } = caller;
        let mut stopping = self.stopping.subscribe();
        let shutdown = stopping.clone();
        // Bounded by the in-flight budget, because each response holds its permit until it is
        // written.
        let (responses, mut queue) = mpsc::unbounded_channel::<(Bytes, OwnedSemaphorePermit)>();
        let write = async move {
            let (mut batch, mut buffer) = (Vec::new(), BytesMut::new());
            while queue.recv_many(&mut batch, QUEUED_RESPONSES_MAX).await > 0 {
                buffer.clear();
                for (reply, _) in &batch {
                    buffer.extend_from_slice(reply);
                }
                writer.write_all(&buffer).await?;
                batch.clear();
            }
            if *shutdown.borrow() {
                writer.write_all(&frame::encode("response", 0, &ResponseV1::Stopped)?).await?;
            }
            io::Result::Ok(())
        };
        let read = async move {
            let budget = InFlightBudget::new();
            let mut shutdown = pin!(stopping.wait_for(|shutdown| *shutdown));
            loop {
                let frame = tokio::select! {
                    biased;
                    _ = &mut shutdown => break,
                    frame = reader.next_frame() => frame?,
                };
                let Some(frame) = frame else { break };
                let (command, request) = match codec::decode("request", &frame.body)? {
                    RequestV1::Write { command } => (command, None),
                    RequestV1::WriteTraced { command, trace_id, span_id } => {
                        (command, Some(TraceContext { trace_id, span_id }))
                    }
                    _ => {
                        return Err(invalid_data("unexpected request type on the forward channel"));
                    }
                };
                let permit = budget.acquire(&frame).await?;
                let (responses, id) = (responses.clone(), frame.id);
                let reply = move |outcome: ProposeResult| {
                    let outcome = outcome.map(Into::into).map_err(WriteRejectionV1::from);
                    match frame::encode("response", id, &ResponseV1::Write(outcome)) {
                        // If the connection is gone, the peer reports the outcome as unknown.
                        Ok(reply) => drop(responses.send((reply, permit))),
                        Err(error) => {
                            tracing::error!(%error, "failed to encode a response to a peer")
                        }
                    }
                };
                match Command::from_bytes(frame.body.slice_ref(command)) {
                    Ok(command) => self.proposer.propose_with(command, request, reply),
                    Err(error) => {
                        reply(Err(InvalidCommand::new("command", error.to_string()).into()))
                    }
                }
            }
            io::Result::Ok(())
        };
        tokio::try_join!(read, write).map(|_| ())
    }

    /// Serves concurrent requests on the control channel, responding to each as it completes.
    async fn serve_control(self: Arc<Self>, caller: InboundConnection) -> io::Result<()> {
        let InboundConnection {
            handshake: HandshakeV1 { from, .. }, mut reader, mut writer, ..
        } = caller;
        let (responses, mut queue) = mpsc::channel::<Bytes>(QUEUED_RESPONSES_MAX);
        let write = async move {
            let mut buffer = BytesMut::new();
            while let Some(encoded) = queue.recv().await {
                buffer.clear();
                frame::coalesce_frames(encoded, &mut queue, &mut buffer);
                writer.write_all(&buffer).await?;
            }
            io::Result::Ok(())
        };
        let read = async move {
            let budget = InFlightBudget::new();
            while let Some(frame) = reader.next_frame().await? {
                if let Some(response) = self.try_handle_inline(from, &frame)? {
                    // If the write half has failed, this half ends with it.
                    drop(responses.send(frame::encode("response", frame.id, &response)?).await);
                    continue;
                }
                let permit = budget.acquire(&frame).await?;
                let (service, responses) = (Arc::clone(&self), responses.clone());
                tokio::spawn(async move {
                    let id = frame.id;
                    let response = service
                        .handle_request(from, frame)
                        .await
                        .unwrap_or_else(|error| ResponseV1::Failed(error.to_string()));
                    match frame::encode("response", id, &response) {
                        // If the connection is gone, no one is waiting for the response.
                        Ok(encoded) => drop(responses.send(encoded).await),
                        Err(error) => {
                            tracing::error!(%error, "failed to encode a response to a peer")
                        }
                    }
                    drop(permit);
                });
            }
            io::Result::Ok(())
        };
        tokio::try_join!(read, write).map(|_| ())
    }

    /// Handles requests on the read path inline, without spawning a task, if no other node has to
    /// be contacted.
    fn try_handle_inline(&self, from: u64, frame: &Frame) -> io::Result<Option<ResponseV1>> {
        Ok(match codec::decode::<RequestV1<'_>>("request", &frame.body)? {
            RequestV1::CurrentVote => Some(self.report_vote()),
            RequestV1::ReadIndex { sender_vote } => {
                self.state.activity().record();
                self.read_index
                    .index_for_follower_vote(from, sender_vote)
                    .map(|index| ResponseV1::ReadIndex(Ok(index)))
            }
            _ => None,
        })
    }

    /// A node with another history must not confirm the leader's reads.
    fn report_vote(&self) -> ResponseV1 {
        match self.history.check_not_diverged() {
            Ok(()) => ResponseV1::CurrentVote(self.read_index.current_vote()),
            Err(error) => ResponseV1::Failed(error.to_string()),
        }
    }

    fn report_application(&self) -> ResponseV1 {
        let failed = || ResponseV1::Failed("this node has no application".to_owned());
        self.status.application().map_or_else(failed, ResponseV1::Application)
    }

    async fn handle_request(&self, from: u64, frame: Frame) -> io::Result<ResponseV1> {
        let raft = &self.raft;
        Ok(match codec::decode::<RequestV1<'_>>("request", &frame.body)? {
            RequestV1::Vote(request) => {
                self.check_candidate(from, request.vote()).await?;
                let request = request.into_request(self.read_index.current_vote());
                self.check_has_lost_entries(request.last_log_id)?;
                ResponseV1::Vote(raft.vote(request).await.map_err(io::Error::other)?.into())
            }
            RequestV1::PreVote(request) => {
                self.check_candidate(from, request.vote()).await?;
                let request = request.into_request(self.read_index.current_vote());
                self.check_has_lost_entries(request.last_log_id)?;
                ResponseV1::Vote(raft.pre_vote(request).await.map_err(io::Error::other)?.into())
            }
            RequestV1::Append(append) => {
                self.check_leader(from, append.vote(), append.log_ids()).await?;
                let request = append.into_request()?;
                let result = raft.append_entries(request).await.map_err(io::Error::other)?;
                // openraft acknowledges a heartbeat without waiting for the disk. The leader would
                // count this node as available, although it cannot persist an entry or a vote.
                if result.is_ok() && self.status.stall.stalled_for().is_some() {
                    return Err(io::Error::other("an fsync of this node's log is stalled"));
                }
                ResponseV1::Append(result.into())
            }
            RequestV1::TransferLeader { from: vote, to, last_log_id } => {
                self.check_leader(from, vote, last_log_id.into_iter()).await?;
                if let Some(cause) = self.state.quarantine().cause() {
                    return Err(io::Error::other(format!(
                        "this node cannot become the leader: {cause}"
                    )));
                }
                if self.state.is_discarded() {
                    return Err(io::Error::other(
                        "this node cannot become the leader: it awaits a snapshot",
                    ));
                }
                if let Some(lost) = self.status.log.lost_entries() {
                    return Err(io::Error::other(format!(
                        "this node cannot become the leader: {lost}"
                    )));
                }
                // openraft waits only one election timeout for that entry to be durable. This node's
                // vote is queued behind it in any case.
                let last_log_id =
                    last_log_id.filter(|id| self.status.log.last_log_id() < Some(*id));
                raft.handle_transfer_leader(transfer_leader_request(vote, to, last_log_id))
                    .await
                    .map_err(io::Error::other)?
                    .map_err(io::Error::other)?;
                ResponseV1::TransferLeader
            }
            RequestV1::ReadIndex { .. } => {
                ResponseV1::ReadIndex(self.read_index.request_index().await)
            }
            RequestV1::CurrentVote => self.report_vote(),
            RequestV1::Status => ResponseV1::Status(Box::new(self.status.report())),
            RequestV1::Capacity => ResponseV1::Capacity(self.status.capacity()),
            RequestV1::Connectivity => {
                ResponseV1::Connectivity(self.peers.connectivity.own_report.lock().clone())
            }
            RequestV1::CompareLog(sample) => {
                ResponseV1::CompareLog(self.history.find_difference(sample).await?)
            }
            RequestV1::AsideDirectories => {
                ResponseV1::AsideDirectories(self.status.aside_directories())
            }
            RequestV1::Application => self.report_application(),
            RequestV1::Clock => ResponseV1::Clock(self.clock.report(self.state.clock_ms())),
            RequestV1::Change(request) => ResponseV1::Change(
                self.membership.execute(&request, Instant::now() + self.change_timeout).await,
            ),
            RequestV1::StateHash { index } => ResponseV1::StateHash(state_hash(&self.state, index)),
            RequestV1::StateDiffers { index, agreed } => {
                quarantine_if_diverged(&self.state, index, agreed.into())
                    .map_err(io::Error::other)?;
                ResponseV1::StateDiffers
            }
            RequestV1::RenewSessions { sender_vote, ids } => ResponseV1::RenewSessions(
                self.sessions.renew(&ids, Some((from, sender_vote))).await,
            ),
            RequestV1::SessionTimeLeft { id } => match self.sessions.time_left(id).await {
                Some(left) => ResponseV1::SessionTimeLeft(left.ms()),
                None => ResponseV1::Failed("this node is not the leader".to_owned()),
            },
            RequestV1::Bootstrap(_)
            | RequestV1::Admin { .. }
            | RequestV1::Write { .. }
            | RequestV1::WriteTraced { .. }
            | RequestV1::Join(_)
            | RequestV1::Policy { .. }
            | RequestV1::ClaimMember { .. }
            | RequestV1::Superseded { .. }
            | RequestV1::FetchCheckpoint { .. }
            | RequestV1::SnapshotBegin { .. }
            | RequestV1::SnapshotManifest { .. }
            | RequestV1::SnapshotChunk { .. }
            | RequestV1::SnapshotEnd => ResponseV1::Failed(
                "bootstrap, write, snapshot and admin requests must use their own channels"
                    .to_owned(),
            ),
        })
    }

    /// Serves one replication session, receiving entries and responding with log positions in
    /// order.
    async fn serve_replication(self: Arc<Self>, caller: InboundConnection) -> io::Result<()> {
        self.history.verify_if_reachable(caller.handshake.from).await?;
        if self.status.needs_snapshot() {
            return self.refuse_entries(caller).await;
        }
        let InboundConnection {
            handshake: HandshakeV1 { from, .. }, mut reader, mut writer, ..
        } = caller;
        let (requests, queue) = mpsc::channel(QUEUED_APPENDS_MAX);
        let queue = futures_util::stream::unfold(queue, |mut queue| async move {
            queue.recv().await.map(|request| (request, queue))
        });
        let mut results = Box::pin(self.raft.stream_append(queue));
        // Bounded by the in-flight budget. Each permit is held until its response is ready.
        let (permit_sender, mut permit_receiver) = mpsc::unbounded_channel();
        let read = async move {
            let budget = InFlightBudget::new();
            while let Some(frame) = reader.next_frame().await? {
                let RequestV1::Append(append) = codec::decode("request", &frame.body)? else {
                    return Err(invalid_data("unexpected request type on the append channel"));
                };
                self.check_leader(from, append.vote(), append.log_ids()).await?;
                // The next session is refused, which makes the leader send a snapshot.
                if self.state.is_discarded() {
                    return Ok(());
                }
                if permit_sender.send(budget.acquire(&frame).await?).is_err() {
                    return Ok(());
                }
                if requests.send(append.into_request()?).await.is_err() {
                    // The session ended with a conflict or a higher vote, which has already been
                    // reported.
                    return Ok(());
                }
            }
            Ok(())
        };
        let write = async move {
            while let Some(outcome) = results.next().await {
                drop(permit_receiver.try_recv());
                let response = match outcome {
                    Ok(result) => ResponseV1::StreamAppend(result.into()),
                    Err(fatal) => ResponseV1::Failed(fatal.to_string()),
                };
                writer.write_all(&frame::encode("response", 0, &response)?).await?;
            }
            Ok(())
        };
        // The session is over when either half ends, but pending responses are written first.
        let (read, write) = tokio::join!(read, write);
        read.and(write)
    }
}

/// Limits the total size of the in-flight requests on one connection.
struct InFlightBudget(Arc<Semaphore>);

impl InFlightBudget {
    fn new() -> Self {
        Self(Arc::new(Semaphore::new(IN_FLIGHT_BYTES_MAX)))
    }

    /// Waits for capacity for the request in `frame`, and holds it until the permit is dropped.
    async fn acquire(&self, frame: &Frame) -> io::Result<OwnedSemaphorePermit> {
        const { assert!(frame::FRAME_BYTES_MAX <= IN_FLIGHT_BYTES_MAX) };
        let bytes =
            u32::try_from(frame.body.len().max(REQUEST_BYTES_MIN)).map_err(io::Error::other)?;
        Arc::clone(&self.0).acquire_many_owned(bytes).await.map_err(io::Error::other)
    }
}
