//! Closes the watchers of a node that may be missing writes.
//!
//! An idle cluster and a partitioned node look the same to a watcher. While watchers are open, the
//! node therefore checks periodically that it is up to date: it obtains a read index and applies
//! the log up to it. Heartbeats would not show this, because they continue when only log
//! replication is broken.

use std::sync::Arc;
use std::time::Duration;

use hearthdb_state::watch::Watches;

use crate::membership::reconfiguration::MembershipManager;
use crate::store::leader_router::LeaderRouter;
use crate::store::read_barrier::ReadBarrier;

/// Maximum duration of a staleness check, in election timeouts. Replacing an unresponsive leader
/// takes two, and a split vote two more, so watchers survive an ordinary failover.
const CHECK_ELECTION_TIMEOUTS_MAX: u32 = 5;

/// Interrupts the open watchers whenever a staleness check fails. Runs until it is aborted.
pub(crate) async fn monitor(
    watches: Arc<Watches>,
    reads: Arc<ReadBarrier>,
    router: Arc<LeaderRouter>,
    membership: Arc<MembershipManager>,
    election_timeout: Duration,
) {
    loop {
        // An idle node must learn the policy while it can, to serve local reads if it is partitioned.
        if !reads.state.is_confirmed() {
            reads.refresh_in_background();
        }
        tokio::time::sleep(election_timeout).await;
        if !watches.has_watchers() {
            continue;
        }
        let check = tokio::time::timeout(CHECK_ELECTION_TIMEOUTS_MAX * election_timeout, async {
            while reads.view().await.is_none() {
                router.wait_before_retry().await;
            }
        });
        if membership.removal_reason().is_some() || check.await.is_err() {
            tracing::warn!(
                "this node cannot confirm that it is up to date; closing the watches and lock waits \
                 that require a leader"
            );
            watches.interrupt_as_stale();
        }
    }
}
