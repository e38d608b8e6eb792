//! Leadership transfer on request, or before a change that removes the leader from the voters.

use std::collections::BTreeSet;
use std::time::Duration;

use hearthdb_state::types::raft::TypeConfig;
use openraft::async_runtime::WatchReceiver;
use openraft::metrics::RaftMetrics;
use tokio::time::Instant;

use crate::membership::plan::MembershipView;
use crate::membership::reconfiguration::MembershipManager;
use crate::messages::member_change_error::ChangeError;

impl MembershipManager {
    /// Transfers leadership to another voter, preferring `to`, and returns the new leader's ID.
    ///
    /// openraft accepts any target and rejects writes from then on. If no target takes over within
    /// an election timeout, this node campaigns again.
    pub(super) async fn transfer_leadership(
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
            let is_requested = Some(*candidate) == to;
            match self.peers.is_healthy(*candidate, &member.peer, self.election_timeout_min).await {
                Ok(false) if is_requested => {
                    return Err(ChangeError::Impossible(format!(
                        "{} cannot become leader: its data differs from the majority's",
                        view.member_name(*candidate)
                    )));
                }
                Err(_) if is_requested => {
                    return Err(ChangeError::Unreachable { member: view.member_name(*candidate) });
                }
                Ok(false) => continue,
                // A candidate that does not respond may just be busy. If it does not take over, the
                // next one is tried shortly.
                Ok(true) | Err(_) => {}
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

    /// Waits up to `timeout` for the leader of a term after `term`, and returns its ID.
    async fn wait_for_new_leader(&self, term: u64, timeout: Duration) -> Option<u64> {
        let has_new_leader = |metrics: &RaftMetrics<TypeConfig>| {
            metrics.current_leader.is_some_and(|id| id != metrics.id || metrics.current_term > term)
        };
        let changed = self.raft.wait(Some(timeout)).metrics(has_new_leader, "a new leader").await;
        changed.ok().and_then(|metrics| metrics.current_leader)
    }
}
