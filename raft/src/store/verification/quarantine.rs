//! The behaviour of a node that learns that its state is wrong. See
//! [`hearthdb_storage::quarantine`].
//!
//! The node does not campaign as long as another node can become leader. If no election succeeds,
//! this node may hold the only remaining copy of the latest committed entries, and it does not vote
//! for a candidate that is missing them. After a period without a leader, it therefore campaigns,
//! replicates its log, and transfers leadership. It serves no reads and accepts no writes in the
//! meantime.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use hearthdb_io::threads::blocking::blocking;
use hearthdb_state::watch::Watches;
use hearthdb_storage::quarantine;
use hearthdb_storage::quarantine::Divergence;
use openraft::async_runtime::WatchReceiver;
use openraft::{Instant as _, ServerState};

use crate::consensus::election_gate::{ElectionBlocker, ElectionGate};
use crate::consensus::state_machine::{Raft, StateHandle};
use crate::store::failover::disk_stall::CORE_PROBE_TIMEOUT;
use crate::store::leadership_transfer::LeadershipTransfer;
use crate::store::verification::metrics::VerifyMetrics;

/// Interval between attempts to transfer leadership or write the quarantine marker, and between
/// checks for a leader.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The dependencies of the task that enforces quarantine.
pub(in crate::store) struct QuarantineContext {
    pub(in crate::store) state: StateHandle,
    pub(in crate::store) watches: Arc<Watches>,
    pub(in crate::store) raft: Raft,
    pub(in crate::store) elections: Arc<ElectionGate>,
    pub(in crate::store) transfer: LeadershipTransfer,
    pub(in crate::store) metrics: VerifyMetrics,
    /// Path of the marker file that preserves the quarantine across restarts.
    pub(in crate::store) marker_path: PathBuf,
    /// Time without a message from a leader after which the other nodes are assumed to have failed
    /// to elect one.
    pub(in crate::store) leaderless_timeout: Duration,
}

/// Waits until this node is quarantined, then ensures that another node is the leader whenever
/// possible.
pub(in crate::store) async fn enforce_quarantine(context: QuarantineContext) {
    let cause = context.state.quarantine().wait_until_quarantined().await;
    context.metrics.quarantined.set(1);
    context.elections.block(ElectionBlocker::Quarantine);
    // Watchers would otherwise receive wrong values.
    context.watches.stop();
    tracing::error!("this node is out of service: {cause}");
    let (mut is_persisted, mut may_campaign, mut tried) = (false, false, Vec::new());
    loop {
        if !is_persisted {
            match persist_marker(context.marker_path.clone(), cause).await {
                Ok(()) => is_persisted = true,
                Err(error) => {
                    tracing::error!(
                        %error,
                        path = %context.marker_path.display(),
                        "failed to write the quarantine marker. Do not restart this node"
                    );
                }
            }
        }
        match context.transfer.start(&tried).await {
            Some(successor) => tried.push(successor),
            // This node is not the leader, or no eligible voter is left. Start over.
            None => tried.clear(),
        }
        let can_lead = matches!(cause, Divergence::State { .. })
            && context.raft.server_metrics().borrow_watched().state != ServerState::Learner;
        let must_campaign = can_lead
            && !context.transfer.is_leader()
            && is_leaderless(&context.raft, context.leaderless_timeout).await;
        if must_campaign != may_campaign {
            may_campaign = must_campaign;
            if may_campaign {
                tracing::warn!(
                    "no other node can become leader; this quarantined node is campaigning in \
                     order to replicate its log"
                );
                context.elections.unblock(ElectionBlocker::Quarantine);
            } else {
                context.elections.block(ElectionBlocker::Quarantine);
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Returns whether this follower has neither heard from a leader nor voted for longer than
/// `leaderless_timeout`.
async fn is_leaderless(raft: &Raft, leaderless_timeout: Duration) -> bool {
    // Every message from the leader refreshes the vote's timestamp.
    let has_recent_contact = raft.with_raft_state(move |state| {
        state.vote_last_modified().is_some_and(|renewed| renewed.elapsed() <= leaderless_timeout)
    });
    // A node that is blocked on the disk cannot lead, so a timeout counts as `false`.
    matches!(tokio::time::timeout(CORE_PROBE_TIMEOUT, has_recent_contact).await, Ok(Ok(false)))
}

async fn persist_marker(path: PathBuf, cause: Divergence) -> std::io::Result<()> {
    let writing = blocking(move || quarantine::write_marker(&path, cause));
    writing.await.map_err(std::io::Error::other)?
}
