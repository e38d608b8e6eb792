//! The periodic membership task. The leader makes automatic changes, and every other node checks
//! that it is still a member.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use hearthdb_state::command::level::LEVEL_OLDEST;
use hearthdb_state::types::member::MemberRole;
use hearthdb_state::types::raft::Membership;
use openraft::async_runtime::WatchReceiver;
use tokio::time::Instant;

use crate::consensus::election_gate::ElectionBlocker;
use crate::consensus::state_machine::latest_membership;
use crate::membership::autopilot::Autopilot;
use crate::membership::plan::{AddressConflict, Members, MembershipView, feature_level};
use crate::membership::reconfiguration::{BACKGROUND_CHANGE_TIMEOUT, MembershipManager};
use crate::messages::member_change_error::ChangeError;
use crate::transport::handshake::message::Channel;

/// Interval at which the leader checks for automatic membership changes.
const MAINTENANCE_INTERVAL: Duration = Duration::from_millis(250);
const MAINTENANCE_FAILURE: &str = "automatic membership change failed; will retry";
/// Interval at which a non-leader checks with a peer that it is still a member.
const MEMBERSHIP_PROBE_INTERVAL: Duration = Duration::from_secs(2);
/// Timeout for that membership check.
const MEMBERSHIP_PROBE_TIMEOUT: Duration = Duration::from_secs(1);

impl MembershipManager {
    /// Runs membership maintenance for the lifetime of the node. See
    /// [`crate::membership::autopilot`].
    pub(crate) async fn run_maintenance(self: Arc<Self>) {
        let mut tick = tokio::time::interval(MAINTENANCE_INTERVAL);
        tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut is_member = true;
        let (mut last_probed_id, mut last_probed_at) = (0, Instant::now());
        loop {
            tick.tick().await;
            self.publish_membership();
            let removal_reason = self.removal_reason();
            if is_member != removal_reason.is_none() {
                is_member = !is_member;
                self.record_removal(removal_reason);
            }
            let view = self.view().ok();
            self.record_unreachable(view.as_ref());
            let Some(view) = view else {
                if last_probed_at.elapsed() >= MEMBERSHIP_PROBE_INTERVAL {
                    last_probed_at = Instant::now();
                    last_probed_id = self.probe_membership(last_probed_id).await;
                }
                continue;
            };
            if let Err(error) = self.maintain_once(&view).await {
                tracing::warn!(%error, "{MAINTENANCE_FAILURE}");
            }
        }
    }

    /// Stops campaigning if there is a removal `reason`, and resumes if there no longer is one.
    fn record_removal(&self, reason: Option<String>) {
        if let Some(reason) = reason {
            self.election_gate.block(ElectionBlocker::Removal);
            tracing::warn!(
                reason,
                "this node is no longer a cluster member; stop it. Before you add it again, delete \
                 the contents of data_dir"
            );
        } else {
            self.election_gate.unblock(ElectionBlocker::Removal);
            tracing::info!("this node is a cluster member again");
        }
    }

    /// Connects to the member with the next ID after `last_probed_id` and returns that member's ID.
    /// The peer rejects the handshake if this node has been removed.
    ///
    /// No peer contacts a removed node, and a learner has no other reason to contact a peer.
    /// Without this probe, a removed learner would wait for a leader forever.
    async fn probe_membership(&self, last_probed_id: u64) -> u64 {
        let (membership, own_id) = (self.membership(), *self.raft.node_id());
        let others = || membership.nodes().filter(|(id, _)| **id != own_id);
        let Some((id, member)) =
            others().find(|(id, _)| **id > last_probed_id).or_else(|| others().next())
        else {
            return 0;
        };
        let handshake = self.peers.handshake(Channel::Control, *id);
        // `connect` records a rejection itself, and a timeout carries no information.
        drop(
            tokio::time::timeout(
                MEMBERSHIP_PROBE_TIMEOUT,
                self.peers.registry.connect(&member.peer, &handshake),
            )
            .await,
        );
        *id
    }

    async fn maintain_once(self: &Arc<Self>, view: &MembershipView) -> Result<(), ChangeError> {
        // A change already in progress takes precedence. Hold the lock until done, because a plan
        // based on an older membership would undo concurrent changes.
        let Ok(change_guard) = Arc::clone(&self.change_lock).try_lock_owned() else {
            return Ok(());
        };
        let membership = self.membership();
        let deadline = Instant::now() + self.reachability_timeout;
        if membership.get_joint_config().len() > 1 {
            // A previous leader did not complete this change.
            "complete an interrupted change".clone_into(&mut self.current_change.lock());
            let message = "completed an interrupted membership change".to_owned();
            self.replicate_in_background(change_guard, view, resolve_joint(&membership), message);
            return Ok(());
        }
        self.warn_about_address_conflicts(view);
        self.warn_if_level_cannot_be_raised(view);
        let remove_after = self.options.remove_dead_after;
        let is_dead =
            |id: &u64| remove_after.is_some_and(|after| self.unreachable_for(*id) >= after);
        let unreachable_voters = view.members.voters.difference(&view.reachable);
        let autopilot = Autopilot {
            dead_voters: unreachable_voters.copied().filter(is_dead).collect(),
            auto_promote: self.options.auto_promote,
            lag_entries_max: self.options.promote_lag_entries,
            view,
        };
        let Some((description, next)) = autopilot.next_change() else {
            return Ok(());
        };
        description.clone_into(&mut self.current_change.lock());
        if !next.voters.contains(&view.leader) {
            // Let the next leader make the change, which avoids an election. Exclude voters that
            // are also being replaced.
            let leaving = view.members.all.values().filter_map(|member| member.replaces).collect();
            match self.transfer_leadership(view, None, &leaving, deadline).await {
                Ok(leader) => {
                    tracing::info!(
                        leader,
                        "transferred leadership so that this node can be removed: {description}"
                    );
                    return Ok(());
                }
                // No other voter can take over, so an election will follow the change.
                Err(ChangeError::Impossible(_)) => {}
                Err(error) => return Err(error),
            }
        }
        let message = format!("membership changed: {description}");
        self.replicate_in_background(change_guard, view, next, message);
        Ok(())
    }

    /// Replicates `next`, and logs `message` once it is committed.
    fn replicate_in_background(
        self: &Arc<Self>,
        change_guard: tokio::sync::OwnedMutexGuard<()>,
        view: &MembershipView,
        next: Members,
        message: String,
    ) {
        let (manager, view) = (Arc::clone(self), view.clone());
        let deadline = Instant::now() + BACKGROUND_CHANGE_TIMEOUT;
        tokio::spawn(async move {
            match manager.replicate_membership(change_guard, &view, next, deadline).await {
                Ok(index) => tracing::info!(index, "{message}"),
                // A stopping node does not retry, and a failure of Raft is reported elsewhere.
                Err(_) if manager.raft.metrics().borrow_watched().running_state.is_err() => {}
                Err(error) => tracing::warn!(%error, "{MAINTENANCE_FAILURE}"),
            }
        });
    }

    fn warn_about_address_conflicts(&self, view: &MembershipView) {
        for AddressConflict { name, peer, other_name: other } in view.address_conflicts() {
            if self.peers.registry.log_throttle.should_log(format!("{name} at {peer}")) {
                tracing::warn!(
                    "{name} advertises {peer}, which is the address of {other}. Correct \
                     peer_advertise on {name} and restart it"
                );
            }
        }
    }

    fn warn_if_level_cannot_be_raised(&self, view: &MembershipView) {
        let level = feature_level(&view.members);
        if level < LEVEL_OLDEST
            && let blocked_by = view.upgrade_blockers().join(", ")
            && !blocked_by.is_empty()
            && self.peers.registry.log_throttle.should_log(format!("level: {blocked_by}"))
        {
            tracing::warn!(
                blocked_by,
                "the cluster is at feature level {level}, and serves nothing until it is raised to \
                 {LEVEL_OLDEST}. Start every member with this version"
            );
        }
    }

    /// Passes the current membership to the peer layer, which reports it to peers and uses it to
    /// locate them.
    fn publish_membership(&self) {
        let stored = latest_membership(&self.raft);
        self.peers.registry.record_membership(&stored);
    }
}

/// Returns the membership that results from completing a joint configuration, in which a departing
/// voter has its old record and a demoted one has the learner role.
pub(super) fn resolve_joint(membership: &Membership) -> Members {
    let mut members = Members::from(membership);
    let old_voters: BTreeSet<u64> = membership.voter_ids().collect();
    let voters = members.voters.clone();
    members.all.retain(|id, member| {
        voters.contains(id) || !old_voters.contains(id) || member.role == MemberRole::Learner
    });
    members
}
