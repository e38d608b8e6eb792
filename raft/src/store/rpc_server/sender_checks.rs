//! Decides whether a caller is a member, and whether Raft may hear it as a leader or a candidate.

use std::io;

use hearthdb_state::types::id_codec::{LogIdV1, VoteV1};
use hearthdb_state::types::member::Member;
use hearthdb_state::types::raft::LogId;
use openraft::async_runtime::WatchReceiver;
use openraft::{Instant as _, ServerState};

use crate::consensus::state_machine::{committed_membership, latest_membership};
use crate::store::rpc_server::RpcServer;
use crate::transport::frame::invalid_data;
use crate::transport::handshake::message::{Channel, HandshakeRejection, HandshakeV1};
use crate::transport::handshake::registry;
use crate::transport::handshake::registry::ConnectionPermit;
use crate::transport::handshake::server::InboundConnection;

impl RpcServer {
    /// Checks that the caller is a member and is that member's current process. See [`registry`].
    pub(super) async fn admit(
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
        // A node whose Raft has failed may call itself as its leader, and must not take that for a copy.
        if node_info.process == self.peers.registry.local_process {
            return Err(io::Error::other("this process has connected to itself"));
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

    pub(super) async fn check_candidate(&self, from: u64, vote: VoteV1) -> io::Result<()> {
        registry::check_candidate(from, vote, self.read_index.current_vote())?;
        self.history.check_not_diverged()?;
        // Raft enforces leader stickiness itself, except when the candidate claims a leadership
        // transfer.
        self.check_unknown_sender(from, vote).await
    }

    /// Checks that a candidate's log is as recent as this node's was before it lost entries.
    pub(super) fn check_has_lost_entries(&self, candidate_last: Option<LogId>) -> io::Result<()> {
        match self.status.log.lost_entries() {
            Some(lost) if candidate_last.map(Into::into) < Some(lost.last) => {
                Err(io::Error::other(format!("{lost}, and the candidate may lack them too")))
            }
            _ => Ok(()),
        }
    }
}
