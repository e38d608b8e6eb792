//! Decides whether the store is ready to serve, which also lets a rollout proceed to the next node.

use std::time::Duration;

use hearthdb_state::types::raft::TypeConfig;
use openraft::Instant as _;
use openraft::async_runtime::WatchReceiver;
use openraft::metrics::RaftMetrics;

use crate::consensus::read_index::is_quorum;
use crate::store::RaftStore;
use crate::store::errors::ReadError;

/// Maximum number of committed but unapplied entries for a node to count as caught up.
const APPLY_LAG_MAX: u64 = 1000;

/// Maximum time since the last response from a leader for this node to count as ready.
const LEADER_CONTACT_AGE_MAX: Duration = Duration::from_secs(1);
/// Timeout for contacting the leader if it has not responded recently. Shorter than a load
/// balancer's health check timeout.
const LEADER_TIMEOUT: Duration = Duration::from_millis(500);
/// A batch of entries is *long* if it advances for this time without ending.
const LONG_ENTRY_TIME: Duration = Duration::from_millis(50);

impl RaftStore {
    /// Returns the name and the result of each readiness check. The store is ready if all pass.
    pub async fn ready_checks(&self) -> Vec<(&'static str, Result<(), String>)> {
        let check_result = |ok: bool, reason: &str| ok.ok_or_else(|| reason.to_owned());
        let status = self.status();
        let mut checks = vec![("store", check_result(status.is_running, "Raft has stopped"))];
        if let Some(reason) = status.removal_reason {
            // The last known leader is no longer relevant to a removed node.
            checks.push(("member", Err(reason)));
            checks.push(("leader", Err("this node is no longer a member".to_owned())));
            return checks;
        }
        checks.push(("member", Ok(())));
        let contact = self.leader_contact_error().await.map_or(Ok(()), Err);
        checks.push((
            "leader",
            check_result(status.leader.is_some(), "no leader is known").and(contact),
        ));
        let caught_up = match (status.is_caught_up, status.apply_lag) {
            (false, _) => Err("entries committed before startup are not applied yet".to_owned()),
            (true, lag) if lag > APPLY_LAG_MAX => {
                Err(format!("{lag} committed entries are not applied yet"))
            }
            // A rollout would stop the next node while the old member still counts as a voter.
            (true, _) if status.is_replacing => {
                Err("the old member is not replaced yet".to_owned())
            }
            (true, _) => Ok(()),
        };
        let caught_up = status.apply_stall.map_or(caught_up, |duration| {
            let seconds = duration.as_secs_f64();
            Err(format!("the apply loop has been blocked for {seconds:.1} s"))
        });
        let caught_up = status
            .lost_entries
            .map_or(caught_up, |lost| Err(format!("{lost}; waiting for a leader that has them")));
        checks.push(("caught_up", caught_up));
        let stall = status.fsync_stall.map_or(Ok(()), |duration| {
            Err(format!("an fsync of the log has been blocked for {:.1} s", duration.as_secs_f64()))
        });
        checks.push(("fsync", stall));
        let state = status.quarantine.map_or(Ok(()), |cause| Err(cause.to_string()));
        checks.push(("state", state));
        checks.push((
            "disk",
            check_result(!status.is_disk_low, "free space is below storage.disk_free_min"),
        ));
        checks
    }

    /// Returns the reason why this node cannot reach a leader, or `None` if it can. The known leader
    /// changes only with an election, which needs a quorum, so it does not show that the quorum is
    /// lost. It takes no view, because a long entry holds the lock of the state.
    pub async fn leader_contact_error(&self) -> Option<String> {
        let staleness = self.read_barrier.freshness.staleness_max();
        if staleness.is_some_and(|age| age <= LEADER_CONTACT_AGE_MAX) {
            return None;
        }
        tokio::select! {
            biased;
            result = self.catch_up_ungated() => match result {
                // The `state` check reports quarantine.
                Ok(()) | Err(ReadError::Quarantined(_)) => None,
                Err(error) => Some(error.to_string()),
            },
            () = self.wait_for_long_entry_with_quorum() => None,
            () = tokio::time::sleep(LEADER_TIMEOUT) => {
                Some(format!("no leader with a quorum responded within {LEADER_TIMEOUT:?}"))
            }
        }
    }

    /// Returns once this node, which has a leader, is seen to advance within an entry. No read index can be
    /// reached before that entry ends, on any node.
    async fn wait_for_long_entry_with_quorum(&self) {
        loop {
            let (applied, steps) = (self.state.applied_index(), self.state.progress().steps());
            tokio::time::sleep(LONG_ENTRY_TIME).await;
            if self.state.progress().steps() != steps
                && self.state.applied_index() == applied
                && self.leader_with_quorum(&self.raft.metrics().borrow_watched().clone()).is_some()
            {
                return;
            }
        }
    }

    /// Returns the known leader if recent responses show that it has a quorum. Unlike
    /// [`Self::leader_contact_error`], this sends no request.
    pub(super) fn leader_with_quorum(&self, metrics: &RaftMetrics<TypeConfig>) -> Option<u64> {
        let leader = metrics.current_leader?;
        let mut reports = self.router.peers.connectivity.valid_reports();
        let (reached, confirmation_age) = if metrics.state.is_leader() {
            let age = metrics.last_quorum_acked.map(|at| at.into_inner().elapsed());
            (reports.into_keys().chain([leader]).collect(), age)
        } else {
            let reached = reports.remove(&leader).unwrap_or_default().reached;
            (reached, self.read_barrier.freshness.staleness_max().filter(|_| leader != metrics.id))
        };
        // An election can finish before the first connectivity reports arrive.
        let is_confirmed = confirmation_age.is_some_and(|age| age <= LEADER_CONTACT_AGE_MAX);
        (is_confirmed || is_quorum(&metrics.membership_config, &reached)).then_some(leader)
    }
}
