//! Execution of membership changes on the leader.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use hearth_state::command::level::LEVEL_LATEST;
use hearth_state::types::member::{Member, MemberRole};
use hearth_state::types::member_change::{Change, ChangeMode, ChangeOutcome, ChangeRequest};
use hearth_state::types::member_change_error::ChangeError;
use hearth_state::types::raft::{Membership, TypeConfig};
use hearth_storage::disk::data_dir::ADDED_MEMBER_ID_MIN;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::{ChangeMembershipError, ClientWriteError, RaftError};
use openraft::metrics::RaftMetrics;
use openraft::{ChangeMembers, Instant as _, Precondition, ServerState};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::consensus::election_gate::{ElectionBlocker, ElectionGate};
use crate::consensus::state_machine::{Raft, committed_membership, latest_membership};
use crate::membership::autopilot::Autopilot;
use crate::membership::plan::{AddressConflict, ChangePlan, Members, MembershipView};
use crate::transport::handshake::message::Channel;
use crate::transport::handshake::registry::NodeAddresses;
use crate::transport::peers::Peers;

/// Interval at which the leader checks for automatic membership changes.
const MAINTENANCE_INTERVAL: Duration = Duration::from_millis(250);
const MAINTENANCE_FAILURE: &str = "automatic membership change failed; will retry";
/// Timeout for a change that no client waits for. No disk that serves writes is nearly as slow.
pub(super) const BACKGROUND_CHANGE_TIMEOUT: Duration = Duration::from_secs(600);
/// Time after which an operator is told about the change that delays the requested one.
const CHANGE_LOCK_TIMEOUT: Duration = Duration::from_secs(4);
/// Delay before retrying while openraft is still completing the previous change.
const RETRY_DELAY: Duration = Duration::from_millis(20);

/// Time that a running member has to restart at the address that was announced for it.
const MOVE_TIMEOUT: Duration = Duration::from_secs(600);

/// Interval at which a non-leader checks with a peer that it is still a member.
const MEMBERSHIP_PROBE_INTERVAL: Duration = Duration::from_secs(2);
/// Timeout for that membership check.
const MEMBERSHIP_PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// Options for automatic membership changes.
#[derive(Debug, Clone)]
pub struct MembershipOptions {
    /// The role that this node requests when it joins.
    pub role: MemberRole,
    /// Whether the leader automatically promotes learners that have the voter role.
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

    /// Returns the time since this leader found member `id` unreachable, or zero if it has not.
    pub(super) fn unreachable_for(&self, id: u64) -> Duration {
        let since = self.unreachable_since.lock();
        since.get(&id).map_or(Duration::ZERO, Instant::elapsed)
    }

    /// Records which members are unreachable in `view`, which is `None` if this node does not lead.
    fn record_unreachable(&self, view: Option<&MembershipView>) {
        let mut since = self.unreachable_since.lock();
        let unreachable = view.into_iter().flat_map(|view| {
            let members = view.members.all.keys();
            members.filter(|id| !view.reachable.contains(id))
        });
        *since = unreachable
            .map(|id| (*id, since.get(id).copied().unwrap_or_else(Instant::now)))
            .collect();
    }

    /// Returns the leader's current view of the membership.
    ///
    /// # Errors
    /// Returns `NotLeader` if this node is not the leader.
    pub(super) fn view(&self) -> Result<MembershipView, ChangeError> {
        self.view_with_timeout(self.reachability_timeout)
    }

    /// Returns whether `view` shows the committed membership.
    pub(super) fn is_committed(&self, view: &MembershipView) -> bool {
        *committed_membership(&self.raft).log_id() == view.membership_log_id
    }

    /// Returns the membership view, counting only members that responded within `silence_max` as
    /// reachable.
    fn view_with_timeout(&self, silence_max: Duration) -> Result<MembershipView, ChangeError> {
        let metrics = self.raft.metrics().borrow_watched().clone();
        // A leader that has removed itself remains leader briefly, and openraft panics if it
        // receives another change.
        let is_voter =
            metrics.membership_config.membership().voter_ids().any(|id| id == metrics.id);
        if metrics.state != ServerState::Leader
            || metrics.current_leader != Some(metrics.id)
            || !is_voter
        {
            let leader = metrics.current_leader.filter(|leader| *leader != metrics.id);
            return Err(ChangeError::NotLeader(leader));
        }
        let last_log_index = metrics.last_log_index.unwrap_or(0);
        let matched = metrics.replication.iter().flatten();
        let lag = |matched: u64| last_log_index.saturating_sub(matched);
        let lag_entries = matched
            .filter_map(|(id, matched_log_id)| Some((*id, lag(matched_log_id.as_ref()?.index))))
            .collect();
        let members = Members::from(metrics.membership_config.membership());
        let others = members.all.keys().copied().filter(|id| *id != metrics.id);
        let outdated = others
            .filter(|id| self.peers.registry.may_not_support_level(LEVEL_LATEST, *id))
            .collect();
        let reachable = reachable_members(&metrics, silence_max);
        let mut advertised_addresses = self.advertised_addresses(&reachable);
        self.moving.lock().retain(|id, (old, since)| {
            let has_moved = advertised_addresses.get(id).is_some_and(|new| new != old);
            let is_pending = !has_moved && since.elapsed() < MOVE_TIMEOUT;
            if is_pending {
                advertised_addresses.remove(id);
            }
            is_pending
        });
        Ok(MembershipView {
            leader: metrics.id,
            membership_log_id: *metrics.membership_config.log_id(),
            advertised_addresses,
            reachable,
            lag_entries,
            outdated_members: outdated,
            members,
        })
    }

    /// Returns a view based only on responses received after this call, once all members have
    /// responded or timed out.
    ///
    /// [`MembershipManager::view`] would still count a member that just failed as reachable, and a
    /// change that depends on its vote would make the cluster unavailable. A newly elected leader
    /// also has not heard from any member yet.
    pub(super) async fn fresh_view(
        &self,
        deadline: Instant,
    ) -> Result<MembershipView, ChangeError> {
        let started = Instant::now();
        // Leave time for the change itself, however long the election timeouts are.
        let wait_deadline = started
            + self.reachability_timeout.min(deadline.saturating_duration_since(started) / 2);
        loop {
            let view = self.view_with_timeout(started.elapsed())?;
            let mut expected = view.members.all.iter().filter(|(_, member)| !member.reserved);
            if expected.all(|(id, _)| view.reachable.contains(id))
                || Instant::now() >= wait_deadline
            {
                return Ok(view);
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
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
            Ok(Ok(Err(error))) => Err(ChangeError::OutcomeUnknown(error.to_string())),
            Ok(Err(error)) => Err(ChangeError::OutcomeUnknown(error.to_string())),
            Err(_) => Err(ChangeError::OutcomeUnknown(
                "timed out waiting for a quorum to commit the change".to_owned(),
            )),
        }
    }

    /// Waits up to `timeout` for the leader of a term after `term`, and returns its ID.
    async fn wait_for_new_leader(&self, term: u64, timeout: Duration) -> Option<u64> {
        let has_new_leader = |metrics: &RaftMetrics<TypeConfig>| {
            metrics.current_leader.is_some_and(|id| id != metrics.id || metrics.current_term > term)
        };
        let changed = self.raft.wait(Some(timeout)).metrics(has_new_leader, "a new leader").await;
        changed.ok().and_then(|metrics| metrics.current_leader)
    }

    /// Transfers leadership to another voter, preferring `to`, and returns the new leader's ID.
    ///
    /// openraft accepts any target and rejects writes from then on. If no target takes over within
    /// an election timeout, this node campaigns again.
    async fn transfer_leadership(
        &self,
        view: &MembershipView,
        to: Option<u64>,
        leaving: &BTreeSet<u64>,
        deadline: Instant,
    ) -> Result<u64, ChangeError> {
        let timed_out =
            || ChangeError::OutcomeUnknown("no other voter took over in time".to_owned());
        let check_target = |leader: u64| match to {
            Some(to) if to != leader => Err(ChangeError::Impossible(format!(
                "{} did not take over in time; {} is now the leader",
                view.member_name(to),
                view.member_name(leader)
            ))),
            _ if leader == view.leader => Err(timed_out()),
            _ => Ok(leader),
        };
        let mut candidates: Vec<u64> = view.members.voters.difference(leaving).copied().collect();
        candidates.retain(|id| *id != view.leader && view.reachable.contains(id));
        candidates.sort_by_key(|id| {
            (Some(*id) != to, view.lag_entries.get(id).copied().unwrap_or(u64::MAX))
        });
        let mut attempted_term = None;
        for candidate in &candidates {
            let Some(member) = view.members.all.get(candidate) else {
                continue;
            };
            let rejection = match self
                .peers
                .is_healthy(*candidate, &member.peer, self.election_timeout_min)
                .await
            {
                Ok(true) => None,
                // The candidate may just be busy. If it does not take over, the next one is tried
                // shortly.
                Err(_) if Some(*candidate) != to => None,
                Ok(false) => Some(ChangeError::Impossible(format!(
                    "{} cannot become leader: its data differs from the majority's",
                    view.member_name(*candidate)
                ))),
                Err(_) => Some(ChangeError::Unreachable { member: view.member_name(*candidate) }),
            };
            match rejection {
                Some(rejection) if Some(*candidate) == to => return Err(rejection),
                Some(_) => continue,
                None => {}
            }
            let term = self.raft.metrics().borrow_watched().current_term;
            attempted_term = Some(term);
            if let Err(error) = self.raft.trigger().transfer_leader(*candidate).await {
                return Err(ChangeError::OutcomeUnknown(error.to_string()));
            }
            if let Some(leader) = self.wait_for_new_leader(term, self.election_timeout_min).await {
                return check_target(leader);
            }
        }
        let Some(term) = attempted_term else {
            return Err(ChangeError::Impossible("no other voter can become leader".to_owned()));
        };
        // A candidate may still be persisting its vote.
        match self
            .wait_for_new_leader(term, deadline.saturating_duration_since(Instant::now()))
            .await
        {
            Some(leader) => check_target(leader),
            None => Err(timed_out()),
        }
    }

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
            if is_member != self.removal_reason().is_none() {
                is_member = !is_member;
                if is_member {
                    self.election_gate.unblock(ElectionBlocker::Removal)
                } else {
                    self.election_gate.block(ElectionBlocker::Removal)
                }
                match self.removal_reason() {
                    Some(reason) => {
                        tracing::warn!(
                            reason,
                            "this node is no longer a cluster member; stop it. Before you add it \
                             again, delete the contents of data_dir"
                        )
                    }
                    None => tracing::info!("this node is a cluster member again"),
                }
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

    /// Returns the addresses advertised by the members in `reachable_ids`. An unreachable member
    /// may have moved since it last advertised.
    fn advertised_addresses(&self, reachable_ids: &BTreeSet<u64>) -> BTreeMap<u64, NodeAddresses> {
        let (own_id, registry) = (*self.raft.node_id(), &self.peers.registry);
        let own = registry.node_info();
        let own = NodeAddresses { peer: own.peer, http: own.http };
        let own = (!own.peer.is_empty()).then_some((own_id, own));
        let others = reachable_ids.iter().filter(|id| **id != own_id);
        others
            .filter_map(|id| Some((*id, registry.advertised_addresses(*id)?)))
            .chain(own)
            .collect()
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

    /// Passes the current membership to the peer layer, which reports it to peers and uses it to
    /// locate them.
    fn publish_membership(&self) {
        let stored = latest_membership(&self.raft);
        self.peers.registry.record_membership(&stored);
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

/// Returns the members that responded to the leader within `silence_max`, including the leader
/// itself.
fn reachable_members(metrics: &RaftMetrics<TypeConfig>, silence_max: Duration) -> BTreeSet<u64> {
    let heartbeats = metrics.heartbeat.iter().flatten();
    let heartbeats = heartbeats.filter(|(_, last_ack)| {
        last_ack.is_some_and(|last_ack| last_ack.into_inner().elapsed() <= silence_max)
    });
    heartbeats.map(|(id, _)| *id).chain([metrics.id]).collect()
}

/// Returns the openraft changes that lead to `next`.
fn to_raft_changes(next: Members) -> ChangeMembers<u64, Member> {
    ChangeMembers::Batch(vec![
        ChangeMembers::ReplaceAllNodes(next.all),
        ChangeMembers::ReplaceAllVoters(next.voters),
    ])
}

/// Returns the membership that results from completing a joint configuration, in which a departing
/// voter has its old record and a demoted one has the learner role.
fn resolve_joint(membership: &Membership) -> Members {
    let mut members = Members::from(membership);
    let old_voters: BTreeSet<u64> = membership.voter_ids().collect();
    let voters = members.voters.clone();
    members.all.retain(|id, member| {
        voters.contains(id) || !old_voters.contains(id) || member.role == MemberRole::Learner
    });
    members
}

#[cfg(test)]
mod tests;
