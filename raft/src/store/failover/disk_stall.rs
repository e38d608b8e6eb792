//! Handling of disk stalls.
//!
//! A failed fdatasync stops the node, but a hung fdatasync does not. A leader keeps running,
//! because its followers form a majority without it, and buffers unwritten entries in memory.
//! Therefore, a leader whose log sync takes longer than `storage.stall_timeout` stops accepting
//! writes and transfers leadership to the most up-to-date voter. It can do so despite the stall,
//! because appends are only queued and openraft's core waits for the disk only when it saves a
//! vote.
//!
//! To follow the new leader, the node must then save a vote, which blocks the core until the disk
//! recovers. In the meantime, this node neither votes nor campaigns, and the other nodes serve all
//! clients. If the core blocks earlier, the other nodes miss its heartbeats and elect a new leader.
//!
//! No acknowledged write depends on the stalled disk, because this node's log counts towards a
//! majority only up to the last completed fdatasync.

use std::sync::Arc;
use std::time::Duration;

use hearthdb_storage::log::in_flight_sync::StallDetector;
use tokio::time::{Instant, MissedTickBehavior};

use crate::consensus::election_gate::{ElectionBlocker, ElectionGate};
use crate::consensus::state_machine::Raft;
use crate::store::leadership_transfer::LeadershipTransfer;
use crate::store::metrics::RaftGauges;

/// Number of stall checks per stall timeout.
const CHECKS_PER_TIMEOUT: u32 = 20;
/// If a successor has not taken over within this time, the next voter is tried.
const SUCCESSOR_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout for a probe of the Raft core, which responds within microseconds unless it is blocked on
/// the disk.
pub(crate) const CORE_PROBE_TIMEOUT: Duration = Duration::from_millis(500);

/// Detects and logs disk stalls, and transfers leadership. Runs as a separate task, because the
/// thread that is blocked on the disk cannot detect anything.
pub(crate) async fn run(
    stall: StallDetector,
    raft: Raft,
    elections: Arc<ElectionGate>,
    transfer: LeadershipTransfer,
    gauges: RaftGauges,
) {
    let mut tick =
        tokio::time::interval((stall.timeout / CHECKS_PER_TIMEOUT).max(Duration::from_millis(5)));
    tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tick.tick().await;
        let Some(duration) = stall.stalled_for() else {
            continue;
        };
        let started = Instant::now() - duration;
        gauges.log.fsync_stalled.set(1);
        elections.block(ElectionBlocker::DiskStall);
        tracing::warn!(
            ms = u64::try_from(duration.as_millis()).unwrap_or(u64::MAX),
            "disk stall detected: an fsync of the log has not completed"
        );
        let mut tried = Vec::new();
        let mut last_attempt: Option<Instant> = None;
        while stall.stalled_for().is_some() {
            if last_attempt.is_none_or(|last_attempt| last_attempt.elapsed() >= SUCCESSOR_TIMEOUT)
                && is_core_responsive(&raft).await
            {
                if let Some(successor) = transfer.start(&tried).await {
                    tracing::warn!(
                        successor,
                        after = ?started.elapsed(),
                        "transferring leadership because of a disk stall"
                    );
                    gauges.stall_transfers.inc();
                    tried.push(successor);
                } else {
                    // No eligible voter is left. Start over, in case this node is still the leader.
                    tried.clear();
                }
                last_attempt = Some(Instant::now());
            }
            tick.tick().await;
        }
        elections.unblock(ElectionBlocker::DiskStall);
        gauges.log.fsync_stalled.set(0);
        tracing::info!(after = ?started.elapsed(), "the log's disk has recovered from the stall");
    }
}

/// Returns whether the Raft core is responsive. If not, it is saving a vote and is no longer the
/// leader.
async fn is_core_responsive(raft: &Raft) -> bool {
    matches!(
        tokio::time::timeout(CORE_PROBE_TIMEOUT, raft.with_raft_state(|_| ())).await,
        Ok(Ok(()))
    )
}
