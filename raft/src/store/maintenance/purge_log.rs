//! Purges checkpointed log entries that no lagging follower needs.
//!
//! By default, openraft retains a fixed number of entries behind the latest checkpoint. Under load,
//! more entries than that are written while a follower receives and installs a snapshot, so the
//! follower would need another snapshot immediately and never catch up. openraft still refuses to
//! purge entries that no checkpoint covers.
//!
//! The newest `log_keep_bytes` of the log are retained for followers that were briefly unavailable,
//! and up to `log_catch_up_bytes` for one that is catching up. While disk space is low, only a
//! little is retained, and only for the latter. A full disk would block the log, and also the
//! checkpoint that allows purging it. A member that needs a snapshot gets one only if the entry
//! after its last one is purged. The files are at most one segment larger than the retained and the
//! uncheckpointed entries.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use hearthdb_storage::checkpoint::Checkpoints;
use hearthdb_storage::disk::space::DiskMonitor;
use hearthdb_storage::log::LogStore;
use openraft::Instant as _;
use openraft::async_runtime::WatchReceiver;

use crate::consensus::capacity::ClusterCapacity;
use crate::consensus::state_machine::Raft;
use crate::store::maintenance::checkpoint_schedule::CHECKPOINT_SPACE_DIVISOR;
use crate::store::options::StoreOptions;
use crate::transport::peers::Peers;

/// Interval between checks for whether the log can be purged.
const PURGE_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// A follower that has not responded for this long is not considered to be catching up, and no log
/// is retained for it.
const CATCHING_UP_SILENCE_MAX: Duration = Duration::from_secs(5);

/// Purges the log periodically until Raft stops.
pub(crate) async fn run(
    raft: Raft,
    log: LogStore,
    checkpoints: Arc<Checkpoints>,
    disk: Arc<DiskMonitor>,
    capacity: Arc<ClusterCapacity>,
    peers: Arc<Peers>,
    options: StoreOptions,
) {
    let mut tick = tokio::time::interval(PURGE_CHECK_INTERVAL);
    tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        tick.tick().await;
        log.set_disk_low(disk.is_low());
        let metrics = raft.metrics().borrow_watched().clone();
        // openraft silently shortens a purge to the last checkpoint that it has learned of, which
        // would leave `Peers::purge_index` too high.
        let reported_index = metrics.snapshot.map_or(0, |id| id.index);
        let checkpoint_index = checkpoints.last_position().index().min(reported_index);
        let purged_index = log.last_purged_log_id().map_or(0, |id| id.index);
        if checkpoint_index <= purged_index {
            continue;
        }
        let (mut keep_bytes, mut bytes_max) = (options.log_keep_bytes, options.log_catch_up_bytes);
        if disk.is_low() {
            keep_bytes = 0;
            bytes_max = bytes_max.min(disk.free_bytes() / CHECKPOINT_SPACE_DIVISOR);
        }
        let snapshot_index = (capacity.snapshot_needed_after()).map(|last| last.saturating_add(1));
        let is_reachable = |id: &u64| {
            let last_ack =
                metrics.heartbeat.as_ref().and_then(|acks| acks.get(id).cloned().flatten());
            last_ack.is_some_and(|at| at.into_inner().elapsed() < CATCHING_UP_SILENCE_MAX)
        };
        let followers = metrics.replication.iter().flatten().filter(|(id, _)| is_reachable(id));
        let retention = LogRetention {
            unneeded_index: log.purge_index_for_size(keep_bytes),
            slowest_match_index: followers
                .map(|(_, matched)| matched.map_or(0, |id| id.index))
                .min(),
            over_limit_index: (log.purge_index_for_size(bytes_max))
                .max(snapshot_index.unwrap_or(0)),
        };
        let purge_index = retention.purgeable_index(checkpoint_index);
        assert!(purge_index <= checkpoint_index, "cannot purge entries that no checkpoint has");
        if purge_index > purged_index && raft.trigger().purge_log(purge_index).await.is_err() {
            // Raft has stopped.
            return;
        }
        peers.purge_index.fetch_max(purge_index, Ordering::Relaxed);
    }
}

/// The rules for retaining checkpointed log entries.
struct LogRetention {
    /// Entries after this index are recent enough to be retained for any follower.
    unneeded_index: u64,
    /// The match index of the slowest reachable follower. Later entries are retained.
    slowest_match_index: Option<u64>,
    /// Entries up to this index exceed the size limit and are purged regardless of the other rules.
    over_limit_index: u64,
}

impl LogRetention {
    /// Returns the last index that may be purged once `checkpoint` is durable.
    fn purgeable_index(&self, checkpoint: u64) -> u64 {
        let unneeded = self.unneeded_index.min(self.slowest_match_index.unwrap_or(u64::MAX));
        unneeded.max(self.over_limit_index).min(checkpoint)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retains_log_for_followers_within_size_limit() {
        let purgeable = |slowest_match, over_limit_index| {
            LogRetention {
                unneeded_index: 90,
                slowest_match_index: slowest_match,
                over_limit_index,
            }
            .purgeable_index(100)
        };
        assert_eq!(purgeable(None, 0), 90);
        assert_eq!(purgeable(Some(95), 0), 90);
        assert_eq!(purgeable(Some(40), 0), 40, "a follower is catching up");
        assert_eq!(
            purgeable(Some(40), 60),
            60,
            "the follower needs more than the size limit allows"
        );
        assert_eq!(purgeable(Some(95), 98), 98, "the disk is low");
        assert_eq!(
            purgeable(Some(40), 130),
            100,
            "entries after the checkpoint must not be purged"
        );
    }
}
