//! Responses to bootstrap requests from empty nodes. The bootstrap node also tracks which members
//! have joined.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use hearthdb_state::types::member::Member;
use hearthdb_state::types::raft::{Entry, LogId, Payload, StoredMembership, Vote};
use hearthdb_storage::disk::data_dir::{DataDir, Identity};
use hearthdb_storage::log::LogStore;
use openraft::storage::{RaftLogReader, RaftLogStorage, RaftLogStorageExt};
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::consensus::state_machine::{Raft, StateHandle};
use crate::membership::bootstrap::policy::{
    WAIT_LOG_INTERVAL, feature_level_for_version, format_members, members_to_wire,
};
use crate::messages::member_change::quorum;
use crate::transport::rpc::message::{BootstrapRequestV1, BootstrapResponseV1};

/// Delay before retrying to start the first term.
const INITIALIZE_RETRY_DELAY: Duration = Duration::from_millis(50);

/// Handles bootstrap requests on a member. The bootstrap node invites and admits nodes. Other
/// members only report that a cluster exists.
pub(crate) struct BootstrapAdmission {
    dir: Arc<DataDir>,
    /// Locked during writes, so that no node is admitted before its admission is durable.
    identity: Mutex<Identity>,
    /// Publishes [`Identity::pending_members`] to waiting tasks.
    pending_members: watch::Sender<Vec<u64>>,
}

impl BootstrapAdmission {
    pub(crate) fn new(dir: Arc<DataDir>, identity: Identity) -> Self {
        let (pending_members, _) = watch::channel(identity.pending_members.clone());
        Self { dir, identity: Mutex::new(identity), pending_members }
    }

    /// Handles a bootstrap request from node `name`, which has no identity and uses protocol
    /// `version`. Blocks on disk I/O when it admits the node.
    ///
    /// # Errors
    /// Fails if the node's version is too old for the cluster, or if the admission cannot be
    /// persisted. In the latter case the node is not admitted and may retry.
    pub(crate) fn handle_request(
        &self,
        name: &str,
        version: u16,
        request: &BootstrapRequestV1,
        applied_membership: &StoredMembership,
    ) -> io::Result<BootstrapResponseV1> {
        let mut identity = self.identity.lock();
        let cluster_id = identity.cluster_id;
        let is_invited = request.cluster_id == Some(cluster_id);
        // Any node can send this request, so disclose the cluster ID only to nodes that may join.
        let disclosed_cluster_id = if is_invited { cluster_id } else { 0 };
        if request.members != members_to_wire(&identity.initial_members) {
            let members = format_members(&identity.current_members(applied_membership));
            return Ok(BootstrapResponseV1::FormedWith {
                cluster_id: disclosed_cluster_id,
                members,
            });
        }
        let caller_id = identity.initial_members.iter().find(|(_, member)| member.name == name);
        let caller_id = caller_id.map(|(id, _)| *id).filter(|id| *id != identity.node_id);
        let Some(caller_id) = caller_id.filter(|_| identity.is_bootstrap_node()) else {
            return Ok(BootstrapResponseV1::Member { cluster_id: disclosed_cluster_id });
        };
        // The ID is retired, even if the node was invited earlier. No leader would replicate to it.
        if was_removed(caller_id, applied_membership) {
            return Ok(BootstrapResponseV1::Lost { cluster_id: disclosed_cluster_id });
        }
        if !identity.pending_members.contains(&caller_id) {
            return Ok(if is_invited {
                BootstrapResponseV1::Admitted { cluster_id }
            } else {
                BootstrapResponseV1::Lost { cluster_id: disclosed_cluster_id }
            });
        }
        if feature_level_for_version(version) < identity.feature_level {
            let reason = format!(
                "{name} runs an older release than the one that bootstrapped the cluster: upgrade \
                 it first"
            );
            return Err(io::Error::other(reason));
        }
        if !is_invited {
            return Ok(BootstrapResponseV1::Invited { cluster_id });
        }
        let mut updated_identity = identity.clone();
        updated_identity.pending_members.retain(|id| *id != caller_id);
        self.dir.write_identity(&updated_identity).map_err(io::Error::other)?;
        self.pending_members.send_replace(updated_identity.pending_members.clone());
        *identity = updated_identity;
        Ok(BootstrapResponseV1::Admitted { cluster_id })
    }

    /// Starts the first term once a majority has joined. Returns when every initial member has
    /// joined or been removed.
    pub(crate) async fn finish_bootstrap(self: Arc<Self>, raft: Raft, state_handle: StateHandle) {
        let members = {
            let identity = self.identity.lock();
            if !identity.is_bootstrap_node() {
                return;
            }
            initial_voters(&identity)
        };
        self.wait_for_members(&members, &state_handle, members.len() - quorum(members.len())).await;
        // An error means that Raft has stopped because the node is shutting down.
        while let Ok(false) = raft.is_initialized().await {
            let voters: BTreeMap<u64, Member> = members.iter().cloned().collect();
            if let Err(error) = raft.initialize(voters).await {
                tracing::warn!(%error, "cannot start the first term yet");
                tokio::time::sleep(INITIALIZE_RETRY_DELAY).await;
            }
        }
        self.wait_for_members(&members, &state_handle, 0).await;
    }

    /// Waits until at most `absent_max` of `members` have yet to join, and logs their names
    /// periodically.
    async fn wait_for_members(
        &self,
        members: &[(u64, Member)],
        state_handle: &StateHandle,
        absent_max: usize,
    ) {
        let mut pending_changes = self.pending_members.subscribe();
        let mut is_warning_due = false;
        loop {
            let applied_membership = state_handle.membership();
            let absent =
                absent_members(members, &self.pending_members.borrow(), &applied_membership);
            if absent.len() <= absent_max {
                return;
            }
            if is_warning_due {
                tracing::warn!(
                    missing = format_members(&absent),
                    "some initial members have not joined yet"
                );
            }
            is_warning_due =
                tokio::time::timeout(WAIT_LOG_INTERVAL, pending_changes.changed()).await.is_err();
        }
    }
}

fn initial_voters(identity: &Identity) -> Vec<(u64, Member)> {
    let with_level = |member: &Member| Member { level: identity.feature_level, ..member.clone() };
    identity.initial_members.iter().map(|(id, member)| (*id, with_level(member))).collect()
}

/// Writes the first entry again if the bootstrap node stopped with only its first vote on disk.
///
/// The log's metadata is synced in parallel with the log, so the vote can overtake the entry.
/// openraft 0.10.2 refuses to initialize a node that has voted, and a node without a membership
/// never campaigns. A leader's entries are on its disk, so this node has not led.
pub(crate) async fn rewrite_first_entry(identity: &Identity, log: &mut LogStore) -> io::Result<()> {
    let is_interrupted = identity.is_bootstrap_node()
        && log.lost_entries().is_none()
        && log.read_vote().await? == Some(Vote::new(1, identity.node_id))
        && log.get_log_state().await?.last_log_id.is_none();
    if !is_interrupted {
        return Ok(());
    }
    let voters: BTreeMap<u64, Member> = initial_voters(identity).into_iter().collect();
    let payload = Payload::Membership(voters.into());
    let entry = Entry { log_id: LogId::new_term_index(0, 0), payload };
    log.blocking_append([entry]).await.map_err(io::Error::other)
}

/// Returns the `members` that have not joined but are still allowed to.
pub(crate) fn absent_members(
    members: &[(u64, Member)],
    pending_members: &[u64],
    applied_membership: &StoredMembership,
) -> Vec<(u64, Member)> {
    let absent = members
        .iter()
        .filter(|(id, _)| pending_members.contains(id) && !was_removed(*id, applied_membership));
    absent.cloned().collect()
}

/// Returns whether the initial member `id` has been removed. The replicated membership is empty
/// before the first term.
fn was_removed(id: u64, applied_membership: &StoredMembership) -> bool {
    applied_membership.nodes().next().is_some() && applied_membership.get_node(&id).is_none()
}
