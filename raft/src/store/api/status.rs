//! The status of this node and of the cluster, and the gauges.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures_util::future::BoxFuture;
use hearthdb_state::command::level::LEVEL_LATEST;
use hearthdb_state::state::contents::State;
use hearthdb_state::state::wall_clock::{TOLERANCE_MS, WallClock};
use hearthdb_state::types::member::{Member, cluster_feature_level};
use hearthdb_state::types::raft::TypeConfig;
use openraft::async_runtime::WatchReceiver;
use openraft::metrics::RaftMetrics;
use openraft::{Instant as _, ServerState};

use crate::membership::join::has_taken_over;
use crate::store::leader_router::Leadership;
use crate::store::maintenance::wall_time;
use crate::store::repair::history;
use crate::store::status::{ClusterStatus, MemberStatus, NodeStatus};
use crate::store::{RaftStore, replicas};

impl RaftStore {
    /// Returns this node's status.
    pub fn status(&self) -> NodeStatus {
        let removed = self.membership.removal_reason();
        let mut leadership = self.router.leadership.borrow().clone();
        if removed.is_some() {
            leadership = Leadership::default();
        }
        let metrics = self.raft.metrics().borrow_watched().clone();
        let committed =
            metrics.cluster_committed.max(metrics.local_committed).map_or(0, |id| id.index);
        NodeStatus {
            term: metrics.current_term,
            leader: leadership.leader.map(|(id, member)| (id, member.name.clone())),
            is_leader: leadership.is_leader,
            is_running: metrics.running_state.is_ok(),
            is_caught_up: *self.caught_up.borrow()
                && self.is_application_checked.load(Ordering::Relaxed)
                && self.state.has_state(),
            apply_lag: committed.saturating_sub(self.state.applied_index()),
            is_disk_low: self.disk.is_low(),
            fsync_stall: self.stall_detector.stalled_for(),
            apply_stall: self.stall_detector.apply_stalled_for(),
            is_learner: metrics.state == ServerState::Learner && removed.is_none(),
            is_replacing: self.identity.joined_after_bootstrap()
                && !has_taken_over(metrics.committed_membership_config.membership(), metrics.id),
            removal_reason: removed,
            lost_entries: self.log.lost_entries(),
            quarantine: self.state.quarantine().cause(),
        }
    }

    /// Returns the cluster status as seen by this node. All members are queried concurrently, and a
    /// member that does not respond within half a second is reported with the error. Everything
    /// else is captured before the queries, so that the member list and the change-in-progress flag
    /// refer to the same moment.
    pub fn cluster_status(&self) -> BoxFuture<'_, ClusterStatus> {
        Box::pin(async move {
            let node = self.status();
            let metrics = self.raft.metrics().borrow_watched().clone();
            let membership = metrics.membership_config.membership();
            let reports =
                membership.nodes().map(|(id, member)| self.member_status(*id, member, &metrics));
            let mut members = futures_util::future::join_all(reports).await;
            let wall_clock = self.state.with_state(State::wall_clock).unwrap_or_default();
            subtract_median_offset(&mut members, &wall_clock);
            ClusterStatus {
                node,
                feature_level: cluster_feature_level(membership.nodes().map(|(_, member)| member)),
                is_change_in_progress: membership.get_joint_config().len() > 1
                    || !metrics.committed_membership_config.voter_ids().eq(membership.voter_ids()),
                members,
            }
        })
    }

    async fn member_status(
        &self,
        id: u64,
        member: &Member,
        metrics: &RaftMetrics<TypeConfig>,
    ) -> MemberStatus {
        let is_local = id == self.identity.node_id;
        let (report, repairs, damage, aside_directories, application, clock_offset_ms) = if is_local
        {
            let repairs = self.repair_metrics.report();
            (
                Ok(self.reporter.report().into()),
                Some(repairs),
                history::damaged_revision(&self.state),
                self.reporter.aside_directories(),
                self.reporter.application(),
                self.clock.wall_offset_ms(),
            )
        } else {
            let repairs = replicas::fetch_report(&self.router.peers, id, member);
            let damage = history::fetch_damage(&self.router, id, member);
            let aside = self.router.fetch_aside_directories(id, member);
            let application = self.router.fetch_application(id, member);
            let offset = wall_time::fetch_offset(&self.router, id, member);
            let report = self.router.fetch_report(id, member);
            tokio::join!(report, repairs, damage, aside, application, offset)
        };
        let last_contact = metrics
            .heartbeat
            .as_ref()
            .and_then(|heartbeats| heartbeats.get(&id).cloned().flatten())
            .map(|instant| instant.into_inner().elapsed());
        // Read this after the report, which may have been the first contact with the member.
        let feature_level_max =
            if is_local { Some(LEVEL_LATEST) } else { self.router.peers.registry.level_max(id) };
        MemberStatus {
            id,
            member: member.clone(),
            is_voter: metrics.membership_config.voter_ids().any(|voter| voter == id),
            feature_level_max,
            report,
            repairs,
            damaged_history_revision: damage,
            aside_directories,
            application: application.map(|it| (it.name, it.version)),
            last_contact,
            clock_skew_ms: clock_offset_ms,
        }
    }

    /// Returns only the members from [`RaftStore::cluster_status`].
    pub async fn members(&self) -> Vec<MemberStatus> {
        self.cluster_status().await.members
    }

    /// Returns whether some retained changes are known to be unreadable on this node. It is for
    /// probes, so it returns false instead of waiting for a long entry.
    pub fn is_history_damaged(&self) -> bool {
        self.state.try_with_state(|state| state.history.damaged_revision().is_some()) == Some(true)
    }

    /// Returns the free space in bytes on the data directory's disk.
    pub fn disk_free_bytes(&self) -> u64 {
        self.disk.free_bytes()
    }

    /// Returns whether less than `storage.disk_free_min` is free on that disk.
    pub fn is_disk_low(&self) -> bool {
        self.disk.is_low()
    }

    /// Returns the path of the data directory, which this store has locked.
    pub fn data_dir(&self) -> &std::path::Path {
        self.data_dir.path()
    }

    /// Updates the gauges. Call this before reading them.
    pub fn refresh_metrics(&self) {
        let metrics = self.raft.metrics().borrow_watched().clone();
        let own = self.state.summary().unwrap_or_default();
        self.gauges.observe(
            &metrics,
            self.leader_with_quorum(&metrics),
            own.applied_index,
            own.hash,
        );
        let of_state = self.state.with_state(|state| {
            let oldest_ms = state.timeline().oldest_clock_ms();
            (state.history.clone(), oldest_ms, self.history_shortfall_ms(state))
        });
        if let Some((history, oldest_ms, shortfall_ms)) = of_state {
            // The clock of a new cluster is 0 until its first command.
            let age_ms = if oldest_ms == 0 { 0 } else { self.now_ms().saturating_sub(oldest_ms) };
            let directory = self.checkpoints.value_directory();
            self.gauges.history.observe(&history, age_ms, directory);
            self.gauges.history.observe_times(shortfall_ms, self.clock.wall_offset_ms());
        }
        self.gauges.log.observe(self.log.disk_bytes());
        self.gauges.disk.observe(self.disk_free_bytes());
        self.sessions.refresh_metrics();
    }

    /// Returns the member ID of the leader, if known.
    pub fn leader_id(&self) -> Option<u64> {
        self.router.leadership.borrow().leader_id()
    }

    /// Waits until this node no longer takes the member `id` for the leader.
    pub async fn wait_for_leader_change(&self, id: u64) {
        let mut leadership = self.router.leadership.clone();
        // An error means that Raft has stopped, so there is no leader.
        drop(leadership.wait_for(|leadership| leadership.leader_id() != Some(id)).await);
    }

    /// Returns the leader, if known.
    pub fn leader(&self) -> Option<Arc<Member>> {
        self.router.leadership.borrow().leader.as_ref().map(|(_, member)| Arc::clone(member))
    }
}

/// Turns the offset of each member's clock into its skew.
fn subtract_median_offset(members: &mut [MemberStatus], recorded: &WallClock) {
    let offsets = members.iter().filter_map(|member| member.clock_skew_ms);
    let median_ms = wall_time::median(offsets.collect(), recorded).unwrap_or(0);
    for member in members {
        let skew_ms = member.clock_skew_ms.map(|offset_ms| offset_ms.saturating_sub(median_ms));
        member.clock_skew_ms = skew_ms.filter(|it| it.unsigned_abs() > TOLERANCE_MS);
    }
}
