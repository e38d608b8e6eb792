//! The leader's view of the members, from which changes are planned: which are reachable, how far
//! they lag, and which addresses they advertise.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use hearthdb_state::command::level::LEVEL_LATEST;
use hearthdb_state::types::raft::TypeConfig;
use openraft::async_runtime::WatchReceiver;
use openraft::metrics::RaftMetrics;
use openraft::{Instant as _, ServerState};
use tokio::time::Instant;

use crate::consensus::state_machine::committed_membership;
use crate::membership::plan::{Members, MembershipView};
use crate::membership::reconfiguration::{MembershipManager, RETRY_DELAY};
use crate::messages::member_change_error::ChangeError;
use crate::transport::handshake::registry::NodeAddresses;

/// Time that a running member has to restart at the address that was announced for it.
const MOVE_TIMEOUT: Duration = Duration::from_secs(600);

impl MembershipManager {
    /// Returns the time since this leader found member `id` unreachable, or zero if it has not.
    pub(in crate::membership) fn unreachable_for(&self, id: u64) -> Duration {
        let since = self.unreachable_since.lock();
        since.get(&id).map_or_default(Instant::elapsed)
    }

    /// Records which members are unreachable in `view`, which is `None` if this node does not lead.
    pub(super) fn record_unreachable(&self, view: Option<&MembershipView>) {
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
    pub(in crate::membership) fn view(&self) -> Result<MembershipView, ChangeError> {
        self.view_with_timeout(self.reachability_timeout)
    }

    /// Returns whether `view` shows the committed membership.
    pub(in crate::membership) fn is_committed(&self, view: &MembershipView) -> bool {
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
    pub(in crate::membership) async fn fresh_view(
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
