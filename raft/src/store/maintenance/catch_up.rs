//! Detects that a node has caught up after its start, which readiness requires.

use hearthdb_state::types::raft::TypeConfig;
use openraft::async_runtime::WatchReceiver;
use openraft::metrics::{RaftMetrics, WaitError};
use tokio::sync::watch;

use crate::consensus::state_machine::{Raft, StateHandle};
use crate::store::leader_router::READ_INDEX_TIMEOUT;

/// Waits until this node has applied everything that the cluster had committed when the node
/// started.
///
/// openraft's `wait_for_recovery` waits until the entire log is committed. Under continuous writes,
/// the log is always ahead of the commit index, so that may never happen. Anything that this node
/// applied before the restart is in the log that it started with, so only that part must be
/// committed.
pub(crate) async fn run(raft: &Raft, state: &StateHandle, caught_up: &watch::Sender<bool>) {
    // When the first message from a leader arrives, the log contains at least everything it had at
    // startup.
    let Some(initial) = wait_for_metrics(raft, |metrics| metrics.cluster_committed.is_some()).await
    else {
        return;
    };
    let Some(covered) =
        wait_for_metrics(raft, |metrics| is_committed_through(metrics, initial.last_log_index))
            .await
    else {
        return;
    };
    let target = covered.cluster_committed.map_or(0, |id| id.index);
    if state.subscribe().wait_for(|index| *index >= target).await.is_ok() {
        caught_up.send_replace(true);
    }
}

/// Returns whether the cluster has committed the log up to `tail`, or up to its current end if it
/// was truncated since. Entries that a leader truncates were never committed.
fn is_committed_through(metrics: &RaftMetrics<TypeConfig>, tail: Option<u64>) -> bool {
    metrics.cluster_committed.map(|id| id.index) >= tail.min(metrics.last_log_index)
}

/// Waits for metrics that satisfy `predicate`. Returns `None` if Raft has stopped.
async fn wait_for_metrics(
    raft: &Raft,
    predicate: impl Fn(&RaftMetrics<TypeConfig>) -> bool + Send + Sync,
) -> Option<RaftMetrics<TypeConfig>> {
    loop {
        // Wait with a timeout, because the metrics stop changing when Raft fails.
        match raft.wait(Some(READ_INDEX_TIMEOUT)).metrics(&predicate, "catching up").await {
            Ok(metrics) => return Some(metrics),
            Err(WaitError::ShuttingDown) => return None,
            Err(WaitError::Timeout(..)) => {}
        }
        if raft.metrics().borrow_watched().running_state.is_err() {
            return None;
        }
    }
}

#[cfg(test)]
mod tests {
    use hearthdb_state::types::raft::LogId;

    use super::*;

    #[test]
    fn catch_up_requires_only_initial_log_to_be_committed() {
        let covered = |tail, last_log_index, committed: Option<u64>| {
            let mut metrics = RaftMetrics::new_initial(1);
            metrics.last_log_index = last_log_index;
            metrics.cluster_committed = committed.map(|index| LogId::new_term_index(1, index));
            is_committed_through(&metrics, tail)
        };
        assert!(!covered(Some(9), Some(9), Some(8)));
        assert!(covered(Some(9), Some(20), Some(9)), "later entries may still be uncommitted");
        assert!(
            !covered(Some(9), Some(8), Some(7)) && covered(Some(9), Some(8), Some(8)),
            "the log was truncated"
        );
        assert!(covered(None, Some(5), Some(1)), "the log was empty at startup");
    }
}
