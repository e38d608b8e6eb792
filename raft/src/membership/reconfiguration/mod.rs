//! Execution of membership changes on the leader.
//!
//! A change takes the change lock, is planned from a [`view`] of the members, and is replicated only
//! if the membership is still that of the view. A leader that would lose its vote first attempts a
//! [`transfer`]. [`maintenance`] makes the changes that no client requests.

mod maintenance;
mod transfer;
mod view;

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use hearthdb_state::types::member::{Member, MemberRole};
use hearthdb_state::types::raft::{Membership, TypeConfig};
use hearthdb_storage::disk::data_dir::ADDED_MEMBER_ID_MIN;
use openraft::errors::{ChangeMembershipError, ClientWriteError, RaftError};
use openraft::metrics::RaftMetrics;
use openraft::{ChangeMembers, Precondition};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::consensus::election_gate::ElectionGate;
use crate::consensus::state_machine::{Raft, committed_membership, latest_membership};
use crate::membership::plan::{ChangePlan, Members, MembershipView};
use crate::messages::member_change::{Change, ChangeMode, ChangeOutcome, ChangeRequest};
use crate::messages::member_change_error::ChangeError;
use crate::transport::handshake::registry::NodeAddresses;
use crate::transport::peers::Peers;

/// Timeout for a change that no client waits for. No disk that serves writes is nearly as slow.
pub(super) const BACKGROUND_CHANGE_TIMEOUT: Duration = Duration::from_secs(600);
/// Time after which an operator is told about the change that delays the requested one.
const CHANGE_LOCK_TIMEOUT: Duration = Duration::from_secs(4);
/// Delay before retrying while openraft is still completing the previous change.
const RETRY_DELAY: Duration = Duration::from_millis(20);

/// Options for automatic membership changes.
#[derive(Debug, Clone)]
pub struct MembershipOptions {
    /// The role that this node requests when it joins.
    pub role: MemberRole,
    /// Whether the leader automatically promotes learners that have the voter role. Only the
    /// simulation turns this off.
    pub auto_promote: bool,
    /// Maximum number of log entries by which a learner may lag and still be promoted. Each entry
    /// holds a batch of commands.
    pub promote_lag_entries: u64,
    /// Time after which an unresponsive voter is removed. `None` disables removal.
    pub remove_dead_after: Option<Duration>,
}

/// Executes membership changes, one at a time, while this node is the leader.
pub(crate) struct MembershipManager {
    raft: Raft,
    peers: Arc<Peers>,
    election_gate: Arc<ElectionGate>,
    options: MembershipOptions,
    election_timeout_min: Duration,
    /// A member that has not responded for this long is considered unreachable.
    reachability_timeout: Duration,
    /// Held for the duration of a change.
    change_lock: Arc<tokio::sync::Mutex<()>>,
    /// Description of the change in progress, reported to callers that time out waiting for the
    /// lock.
    current_change: Mutex<String>,
    /// Reserved member IDs that no node has received yet.
    pub(crate) undelivered_ids: Mutex<BTreeSet<u64>>,
    /// Time at which this leader first found each unresponsive member unreachable.
    unreachable_since: Mutex<HashMap<u64, Instant>>,
    /// The addresses that members are about to leave, and when that was announced. Peers still dial
    /// them, but this leader does not store them again.
    moving: Mutex<HashMap<u64, (NodeAddresses, Instant)>>,
}

impl MembershipManager {
    pub(crate) fn new(
        raft: Raft,
        peers: Arc<Peers>,
        elections: Arc<ElectionGate>,
        options: MembershipOptions,
        election_timeouts: (Duration, Duration),
    ) -> Arc<Self> {
        let (election_timeout_min, election_timeout_max) = election_timeouts;
        Arc::new(Self {
            raft,
            peers,
            election_gate: elections,
            options,
            election_timeout_min,
            reachability_timeout: 2 * election_timeout_max,
            change_lock: Arc::default(),
            current_change: Mutex::default(),
            undelivered_ids: Mutex::default(),
            unreachable_since: Mutex::default(),
            moving: Mutex::default(),
        })
    }

    /// Applies `request`, or only plans it if it is a dry run. Gives up at `deadline`.
    ///
    /// # Errors
    /// Returns a [`ChangeError`], which is `NotLeader` if the request must be sent to another node.
    pub(crate) async fn execute(
        &self,
        request: &ChangeRequest,
        deadline: Instant,
    ) -> Result<ChangeOutcome, ChangeError> {
        let lag_max = self.options.promote_lag_entries;
        let lock_deadline = deadline.min(Instant::now() + CHANGE_LOCK_TIMEOUT);
        let change_guard = self.lock_changes(&request.change.to_string(), lock_deadline).await?;
        let mut view = match request.change {
            // A new member does not vote yet, so reachability is irrelevant. The member that it
            // replaces may also never respond again.
            Change::Add { .. } => self.view()?,
            _ => self.fresh_view(deadline).await?,
        };
        // etcd's procedure announces the new address first, and then restarts the member.
        let mut moving = None;
        if let (Change::UpdateAddress { member, .. }, Some(_)) = (&request.change, request.accepted)
        {
            moving = view.advertised_addresses.remove_entry(&view.find_member(member)?);
        }
        let mut plan = view.plan(request, 0, lag_max)?;
        let leader = view.member_name(view.leader);
        let mut outcome = ChangeOutcome {
            before: view.member_summaries(&view.members),
            after: view.member_summaries(&view.members),
            leader_before: leader.clone(),
            leader_after: leader,
            log_index: None,
        };
        if request.mode == ChangeMode::Apply && matches!(request.change, Change::Add { .. }) {
            let new_id = self.allocate_member_id(deadline).await?;
            plan = view.plan(request, new_id, lag_max)?;
        }
        if let ChangePlan::Reconfigure(next) | ChangePlan::ReconfigureAfterTransfer(next) = &plan {
            outcome.after = view.member_summaries(next);
        }
        if request.mode == ChangeMode::DryRun {
            return Ok(outcome);
        }
        self.moving.lock().extend(moving.map(|(id, old)| (id, (old, Instant::now()))));
        match plan {
            ChangePlan::Reconfigure(next) => {
                outcome.log_index =
                    Some(self.replicate_membership(change_guard, &view, next, deadline).await?);
            }
            ChangePlan::TransferLeadership(to) => {
                let leader =
                    self.transfer_leadership(&view, to, &BTreeSet::new(), deadline).await?;
                outcome.leader_after = view.member_name(leader);
            }
            ChangePlan::ReconfigureAfterTransfer(next) => {
                let leaving = view.members.voters.difference(&next.voters).copied().collect();
                let leader = self.transfer_leadership(&view, None, &leaving, deadline).await?;
                return Err(ChangeError::NotLeader(Some(leader)));
            }
        }
        Ok(outcome)
    }

    /// Acquires the change lock. Callers must read the membership only after acquiring it.
    ///
    /// # Errors
    /// Returns [`ChangeError::InProgress`] if another change still holds the lock at `deadline`.
    pub(crate) async fn lock_changes(
        &self,
        description: &str,
        deadline: Instant,
    ) -> Result<tokio::sync::OwnedMutexGuard<()>, ChangeError> {
        let change_guard =
            tokio::time::timeout_at(deadline, Arc::clone(&self.change_lock).lock_owned()).await;
        let mut current_change = self.current_change.lock();
        let change_guard =
            change_guard.map_err(|_| ChangeError::InProgress(current_change.clone()))?;
        description.clone_into(&mut current_change);
        Ok(change_guard)
    }

    /// Returns the gate that controls whether this node campaigns.
    pub(crate) fn election_gate(&self) -> &ElectionGate {
        &self.election_gate
    }

    /// Returns the leader stickiness period: the time after the last contact with the leader during
    /// which a voter rejects other candidates.
    pub(crate) fn leader_stickiness(&self) -> Duration {
        self.reachability_timeout / 2
    }

    /// Allocates a member ID that has never been used, derived from the log index of a blank entry.
    pub(crate) async fn allocate_member_id(&self, deadline: Instant) -> Result<u64, ChangeError> {
        match tokio::time::timeout_at(deadline, self.raft.write_blank()).await {
            Ok(Ok(written)) => Ok(ADDED_MEMBER_ID_MIN + written.log_id.index),
            // Whether or not the entry was committed, no member has this ID.
            Ok(Err(_)) | Err(_) => Err(ChangeError::NotLeader(None)),
        }
    }

    /// Replicates `next` as the new membership and returns the log index of its entry. The change
    /// continues even if the caller stops waiting. `change_guard` must have been held since before
    /// `next` was planned. Nothing changes if the membership no longer matches `view`.
    pub(super) async fn replicate_membership(
        &self,
        change_guard: tokio::sync::OwnedMutexGuard<()>,
        view: &MembershipView,
        next: Members,
        deadline: Instant,
    ) -> Result<u64, ChangeError> {
        let changes = to_raft_changes(next);
        // The plan is only valid for the membership that it was based on.
        let precondition =
            Precondition::LastMembershipLogId { last_membership_log_id: view.membership_log_id };
        let raft = self.raft.clone();
        let task = tokio::spawn(async move {
            let _change_guard = change_guard;
            loop {
                match raft.change_membership_if(changes.clone(), true, [precondition.clone()]).await
                {
                    Ok(response) => {
                        wait_until_published(&raft, response.log_id.index).await;
                        return Ok(response.log_id.index);
                    }
                    // The previous change is not committed yet, or this leader has not committed
                    // any entry.
                    Err(RaftError::APIError(ClientWriteError::ChangeMembershipError(
                        ChangeMembershipError::InProgress(_)
                        | ChangeMembershipError::UncommittedLeaderLog(_),
                    ))) if Instant::now() < deadline => tokio::time::sleep(RETRY_DELAY).await,
                    Err(error) => return Err(error),
                }
            }
        });
        match tokio::time::timeout_at(deadline, task).await {
            Ok(Ok(Ok(index))) => Ok(index),
            Ok(Ok(Err(RaftError::APIError(ClientWriteError::ChangeMembershipError(error))))) => {
                Err(ChangeError::Impossible(error.to_string()))
            }
            Ok(Ok(Err(RaftError::APIError(ClientWriteError::ForwardToLeader(_))))) => {
                Err(ChangeError::OutcomeUnknown("the leader lost contact with a quorum".to_owned()))
            }
            Ok(Ok(Err(error))) => Err(ChangeError::OutcomeUnknown(error.to_string())),
            Ok(Err(error)) => Err(ChangeError::OutcomeUnknown(error.to_string())),
            Err(_) => Err(ChangeError::OutcomeUnknown(
                "timed out waiting for a quorum to commit the change".to_owned(),
            )),
        }
    }

    /// Returns the peer address of member `id`.
    pub(crate) fn peer_address(&self, id: u64) -> Option<String> {
        let advertised =
            self.peers.registry.advertised_addresses(id).map(|addresses| addresses.peer);
        advertised.or_else(|| self.membership().get_node(&id).map(|member| member.peer.clone()))
    }

    fn membership(&self) -> Membership {
        latest_membership(&self.raft).membership().clone()
    }

    /// Returns the reason why this node is no longer a member, or `None` if it still is as far as
    /// it knows.
    pub(crate) fn removal_reason(&self) -> Option<String> {
        // Until its removal commits, this node may be the only one that can win an election
        // (Ongaro's dissertation, section 4.2.2).
        let stored = committed_membership(&self.raft);
        let (id, index) = (*self.raft.node_id(), stored.log_id().map_or(0, |id| id.index));
        // While catching up, a node replays memberships from before it joined.
        let has_joined = index > id.saturating_sub(ADDED_MEMBER_ID_MIN);
        if has_joined && stored.nodes().next().is_some() && stored.get_node(&id).is_none() {
            return Some(format!("removed at log index {index}"));
        }
        let rejecting_peers = self.peers.registry.rejecting_members();
        if rejecting_peers.is_empty() {
            None
        } else {
            Some(format!("rejected as a non-member by {}", rejecting_peers.join(", ")))
        }
    }
}

/// Waits until the metrics, which every view is based on, include the committed membership at
/// `index`. openraft 0.10.2 publishes them once per iteration of `RaftCore::runtime_loop`,
/// and one iteration can append a change, commit it and have its response sent.
async fn wait_until_published(raft: &Raft, index: u64) {
    let is_published = |metrics: &RaftMetrics<TypeConfig>| {
        metrics.committed_membership_config.log_id().is_some_and(|id| id.index >= index)
    };
    // This fails only if Raft has stopped, which does not undo the change.
    drop(raft.wait(None).metrics(is_published, "the new membership").await);
}

/// Returns the openraft changes that lead to `next`.
fn to_raft_changes(next: Members) -> ChangeMembers<u64, Member> {
    ChangeMembers::Batch(vec![
        ChangeMembers::ReplaceAllNodes(next.all),
        ChangeMembers::ReplaceAllVoters(next.voters),
    ])
}

#[cfg(test)]
mod tests;
