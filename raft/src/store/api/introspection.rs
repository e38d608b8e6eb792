//! Internal node state that the simulation inspects between steps. Not exposed to clients.

use hearthdb_state::command::level::LEVEL_LATEST;
use hearthdb_state::types::id_codec::LogIdV1;
use hearthdb_state::types::member::Member;
use hearthdb_state::types::raft::StoredMembership;
use openraft::async_runtime::WatchReceiver;
use openraft::{ChangeMembers, ServerState};

use crate::consensus::state_machine::{committed_membership, latest_membership};
use crate::messages::join::{JoinRequest, JoinResponse};
use crate::store::RaftStore;

/// A node's current internal state. A log index is 0 if there is no such entry.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct NodeInternals {
    pub(crate) cluster_id: u128,
    pub(crate) term: u64,
    pub(crate) is_leader: bool,
    pub(crate) last_log_index: u64,
    pub(crate) applied_index: u64,
    pub(crate) revision: u64,
    pub(crate) compacted_revision: u64,
    pub(crate) hash: u64,
    pub(crate) is_quarantined: bool,
    /// If not, the revisions and the hash are 0.
    pub(crate) has_state: bool,
    /// Index of the last purged entry.
    pub(crate) purged_index: u64,
    /// Index of the last checkpointed entry.
    pub(crate) checkpoint_index: u64,
}

impl RaftStore {
    /// Returns the number of log syncs since startup.
    pub(crate) fn log_sync_count(&self) -> u64 {
        self.log.synced_group_count()
    }

    /// Writes a checkpoint whose completion openraft does not learn of.
    pub(crate) async fn write_unreported_checkpoint(&self) -> std::io::Result<()> {
        let Some(frozen) = self.state.freeze()? else { return Ok(()) };
        self.checkpoints.write(frozen).await.map(drop)
    }

    /// Removes the voter `name` without planning the change, and waits until that is committed.
    pub(crate) async fn remove_unchecked(&self, name: &str) {
        let change = ChangeMembers::RemoveVoters([self.committed_member(name).0].into());
        self.raft.change_membership(change, false).await.unwrap();
    }

    /// Responds as if the member `name` had claimed its ID again.
    pub(crate) async fn repeat_claim(&self, name: &str) -> JoinResponse {
        let (id, Member { name, peer, http, role, .. }) = self.committed_member(name);
        let (reserved_id, level) = (Some(id), LEVEL_LATEST);
        let request = JoinRequest { name, peer, http, role, replaces: None, reserved_id, level };
        let deadline = tokio::time::Instant::now() + self.options.request_timeout;
        self.membership.handle_join(self.identity.cluster_id, request, deadline).await
    }

    /// Returns the committed and the latest membership.
    pub(crate) fn memberships(&self) -> (StoredMembership, StoredMembership) {
        ((*committed_membership(&self.raft)).clone(), (*latest_membership(&self.raft)).clone())
    }

    /// Decides in place of the defragmenter, which does not run in a simulation.
    pub(crate) fn set_memory_pressure(&self, is_short: bool, are_writes_paused: bool) {
        self.state.memory_pressure().set_short(is_short);
        self.state.memory_pressure().set_writes_paused(are_writes_paused);
    }

    pub(crate) fn log_backlog_frames(&self) -> usize {
        self.log.backlog_frames()
    }

    pub(crate) fn last_log_id(&self) -> Option<LogIdV1> {
        self.log.last_log_id()
    }

    fn committed_member(&self, name: &str) -> (u64, Member) {
        let membership = committed_membership(&self.raft);
        let (id, member) = membership.nodes().find(|(_, member)| member.name == name).unwrap();
        (*id, member.clone())
    }

    pub(crate) fn internals(&self) -> NodeInternals {
        let metrics = self.raft.metrics().borrow_watched().clone();
        let purged_index = self.log.last_purged_log_id().map_or(0, |id| id.index);
        let of_state = self.state.with_state(|state| NodeInternals {
            applied_index: state.applied_index(),
            revision: state.revision(),
            compacted_revision: state.compacted_revision(),
            hash: state.hash,
            has_state: true,
            ..NodeInternals::default()
        });
        let applied_index = self.state.applied_index();
        NodeInternals {
            cluster_id: self.identity.cluster_id,
            term: metrics.current_term,
            is_leader: metrics.state == ServerState::Leader,
            last_log_index: metrics.last_log_index.unwrap_or(0),
            is_quarantined: self.state.quarantine().cause().is_some(),
            purged_index,
            checkpoint_index: self.checkpoints.last_position().index(),
            ..of_state.unwrap_or(NodeInternals { applied_index, ..NodeInternals::default() })
        }
    }
}
