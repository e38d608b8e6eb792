//! Serves the control channel: votes, heartbeats, read indexes and queries.

use std::io;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use hearthdb_io::codec;
use hearthdb_state::types::id_codec::{LogIdV1, VoteV1};
use hearthdb_state::types::raft::TypeConfig;
use openraft::raft::VoteRequest;
use tokio::sync::mpsc;
use tokio::time::Instant;

use crate::store::rpc_server::RpcServer;
use crate::store::rpc_server::in_flight::{InFlightBudget, QUEUED_RESPONSES_MAX};
use crate::store::verification::local::{quarantine_if_diverged, state_hash};
use crate::transport::frame;
use crate::transport::frame::Frame;
use crate::transport::handshake::message::HandshakeV1;
use crate::transport::handshake::server::InboundConnection;
use crate::transport::rpc::message::{
    CapacityV2, RequestV1, ResponseV1, VoteRequestV1, transfer_leader_request,
};

impl RpcServer {
    /// Serves concurrent requests on the control channel, responding to each as it completes.
    pub(super) async fn serve_control(
        self: Arc<Self>,
        caller: InboundConnection,
    ) -> io::Result<()> {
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

    pub(super) fn report_application(&self) -> ResponseV1 {
        let failed = || ResponseV1::Failed("this node has no application".to_owned());
        self.status.application().map_or_else(failed, ResponseV1::Application)
    }

    async fn handle_request(&self, from: u64, frame: Frame) -> io::Result<ResponseV1> {
        let raft = &self.raft;
        Ok(match codec::decode::<RequestV1<'_>>("request", &frame.body)? {
            RequestV1::Vote(request) => {
                let request = self.checked_vote_request(from, request).await?;
                ResponseV1::Vote(raft.vote(request).await.map_err(io::Error::other)?.into())
            }
            RequestV1::PreVote(request) => {
                let request = self.checked_vote_request(from, request).await?;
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
                self.accept_leadership(from, vote, to, last_log_id).await?;
                ResponseV1::TransferLeader
            }
            RequestV1::ReadIndex { .. } => {
                ResponseV1::ReadIndex(self.read_index.request_index().await)
            }
            RequestV1::UngatedReadIndex { sender_vote } => ResponseV1::ReadIndex(
                self.read_index.ungated_index(Some((from, sender_vote))).await,
            ),
            RequestV1::CurrentVote => self.report_vote(),
            RequestV1::Status => ResponseV1::Status(Box::new(self.status.report())),
            RequestV1::Capacity => ResponseV1::Capacity(self.status.capacity()),
            RequestV1::CapacityV2 => ResponseV1::CapacityV2(CapacityV2 {
                capacity: self.status.capacity(),
                is_short_of_memory: self.state.memory_pressure().is_short(),
            }),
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
            | RequestV1::WriteTracedV2 { .. }
            | RequestV1::Join(_)
            | RequestV1::Policy { .. }
            | RequestV1::ClaimMember { .. }
            | RequestV1::ClaimApplicationMember { .. }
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

    async fn checked_vote_request(
        &self,
        from: u64,
        request: VoteRequestV1,
    ) -> io::Result<VoteRequest<TypeConfig>> {
        self.check_candidate(from, request.vote()).await?;
        let request = request.into_request(self.read_index.current_vote());
        self.check_has_lost_entries(request.last_log_id)?;
        Ok(request)
    }

    /// Passes a leadership transfer to Raft, unless this node is unfit to lead.
    async fn accept_leadership(
        &self,
        from: u64,
        vote: VoteV1,
        to: u64,
        last_log_id: Option<LogIdV1>,
    ) -> io::Result<()> {
        self.check_leader(from, vote, last_log_id.into_iter()).await?;
        if let Some(reason) = self.reason_not_to_lead() {
            return Err(io::Error::other(format!("this node cannot become the leader: {reason}")));
        }
        // openraft waits only one election timeout for that entry to be durable. This node's
        // vote is queued behind it in any case.
        let last_log_id = last_log_id.filter(|id| self.status.log.last_log_id() < Some(*id));
        self.raft
            .handle_transfer_leader(transfer_leader_request(vote, to, last_log_id))
            .await
            .map_err(io::Error::other)?
            .map_err(io::Error::other)
    }

    fn reason_not_to_lead(&self) -> Option<String> {
        if let Some(cause) = self.state.quarantine().cause() {
            Some(cause.to_string())
        } else if !self.state.has_state() {
            Some("it is replacing its data".to_owned())
        } else {
            self.status.log.lost_entries().map(|lost| lost.to_string())
        }
    }
}
