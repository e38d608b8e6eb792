//! Background tasks that run while a store is open.

pub(crate) mod application;
pub(crate) mod capacity;
pub(crate) mod clock_sync;
pub(crate) mod disk_stall;
pub(crate) mod election_backoff;
pub(crate) mod failure_detector;
pub(crate) mod file_scrub;
pub(crate) mod history;
pub(crate) mod key_expiry;
mod leader_delays;
pub(crate) mod leader_placement;
pub(crate) mod log_recovery;
pub(crate) mod log_regression;
pub(crate) mod repair;
pub(crate) mod scrub;
pub(crate) mod staleness;
pub(crate) mod superseded;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::FutureExt;
use hearth_state::types::raft::TypeConfig;
use hearth_storage::checkpoint::Checkpoints;
use hearth_storage::disk::space::DiskMonitor;
use hearth_storage::log::LogStore;
use openraft::Instant as _;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::Fatal;
use openraft::metrics::{RaftMetrics, WaitError};
use openraft::type_config::alias::WatchReceiverOf;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::consensus::capacity::ClusterCapacity;
use crate::consensus::state_machine::{Raft, StateHandle};
use crate::store::leader_router::READ_INDEX_TIMEOUT;
use crate::store::options::StoreOptions;
use crate::transport::peers::Peers;

/// Interval between checks for a Raft failure. The check is not urgent, because a failed Raft
/// instance immediately stops serving requests.
const FAILURE_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Interval between checks for whether a checkpoint is due.
const CHECKPOINT_CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// The log between two checkpoints is limited to the free disk space, or `storage.disk_free_min` if
/// that is more, divided by this. The history and the journal each hold its data once more.
const CHECKPOINT_SPACE_DIVISOR: u64 = 8;

/// Maximum delay of the checkpoint after a compaction while a member needs a snapshot. The member
/// may have room only for the smaller one.
const SNAPSHOT_REFRESH_INTERVAL: Duration = Duration::from_secs(5);

/// Lower bound on the log size between checkpoints that a small history or memory limit causes.
const HISTORY_CHECKPOINT_BYTES_MIN: u64 = 16 << 20;

/// Interval between checks for whether the log can be purged.
const PURGE_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// A follower that has not responded for this long is not considered to be catching up, and no log
/// is retained for it.
const CATCHING_UP_SILENCE_MAX: Duration = Duration::from_secs(5);

/// Reports a fatal failure of openraft. Polls periodically instead of reacting to every metrics
/// change, because the metrics change several times per write.
pub(super) async fn monitor_raft_failure(
    mut metrics: WatchReceiverOf<TypeConfig, RaftMetrics<TypeConfig>>,
    log_failure: impl Fn() -> Option<String>,
    failure_sender: watch::Sender<Option<String>>,
) {
    let mut tick = tokio::time::interval(FAILURE_CHECK_INTERVAL);
    tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        tick.tick().await;
        // Check for a closed channel first, so that the state read below is the final one.
        let has_ended = matches!(metrics.changed().now_or_never(), Some(Err(_)));
        let state = metrics.borrow_watched().running_state.clone();
        let reason = match state {
            // A task that panics cannot report its state.
            Ok(()) if has_ended => "Raft panicked".to_owned(),
            // Check the log directly: nothing awaits the result of a purge, and a partitioned node
            // may not write anything else for a long time.
            Ok(()) => match log_failure() {
                Some(reason) => reason,
                None => continue,
            },
            Err(Fatal::Stopped) => return,
            Err(fatal) => fatal.to_string(),
        };
        failure_sender.send_replace(Some(reason));
        return;
    }
}

/// Waits until this node has applied everything that the cluster had committed when the node
/// started.
///
/// openraft's `wait_for_recovery` waits until the entire log is committed. Under continuous writes,
/// the log is always ahead of the commit index, so that may never happen. Anything that this node
/// applied before the restart is in the log that it started with, so only that part must be
/// committed.
pub(super) async fn wait_for_catch_up(
    raft: &Raft,
    state: &StateHandle,
    caught_up: &watch::Sender<bool>,
) {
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

/// Purges checkpointed log entries that no lagging follower needs.
///
/// By default, openraft retains a fixed number of entries behind the latest checkpoint. Under load,
/// more entries than that are written while a follower receives and installs a snapshot, so the
/// follower would need another snapshot immediately and never catch up. openraft still refuses to
/// purge entries that no checkpoint covers.
///
/// The newest `log_keep_bytes` of the log are retained for followers that were briefly unavailable,
/// and up to `log_catch_up_bytes` for one that is catching up. While disk space is low, only a
/// little is retained, and only for the latter. A full disk would block the log, and also the
/// checkpoint that allows purging it. A member that needs a snapshot gets one only if the entry
/// after its last one is purged. The files are at most one segment larger than the retained and the
/// uncheckpointed entries.
pub(super) async fn purge_log(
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

/// Requests a checkpoint from openraft once enough commands or bytes have been applied, or the
/// checkpoint interval has elapsed, or the last one is corrupt. While disk space is low, also
/// requests one after the history has been compacted, because value files are collected only once
/// that is durable.
pub(super) async fn trigger_checkpoints(
    raft: Raft,
    state: StateHandle,
    checkpoints: Arc<Checkpoints>,
    disk: Arc<DiskMonitor>,
    capacity: Arc<ClusterCapacity>,
    options: StoreOptions,
) {
    let mut tick = tokio::time::interval(CHECKPOINT_CHECK_INTERVAL);
    tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let mut schedule = CheckpointSchedule::new(Instant::now());
    loop {
        tick.tick().await;
        let is_disk_low = disk.is_low();
        checkpoints.set_disk_low(is_disk_low);
        // While a snapshot is being received, nothing is applied and the checkpoint is about to be
        // replaced. A lost sender is detected within seconds by the read timeout.
        if checkpoints.is_receiving() || state.is_discarded() {
            continue;
        }
        let durable = checkpoints.last_position();
        let mut limits = CheckpointLimits {
            commands: options.checkpoint_commands,
            // Until a checkpoint, compacted history stays on disk and deleted keys stay in memory,
            // so scale checkpoints with both limits.
            bytes: (options.history_bytes_max / 4)
                .min(options.memory_bytes_max / 4)
                .max(HISTORY_CHECKPOINT_BYTES_MIN)
                .min(options.checkpoint_bytes),
            interval: options.checkpoint_interval,
        };
        let space_bytes = disk.free_bytes().max(options.disk_free_min);
        limits.bytes = limits.bytes.min(space_bytes / CHECKPOINT_SPACE_DIVISOR);
        let is_compacted = state.compacted_revision() > durable.compacted_revision;
        match capacity.snapshot_needed_after() {
            _ if is_disk_low && is_compacted => limits.interval = Duration::ZERO,
            Some(last) if (durable.index()..state.applied_index()).contains(&last) => {
                limits.interval = Duration::ZERO;
            }
            Some(_) if is_compacted => {
                limits.interval = limits.interval.min(SNAPSHOT_REFRESH_INTERVAL);
            }
            _ => {}
        }
        let applied = ApplyProgress {
            index: state.applied_index(),
            commands: state.applied_commands(),
            bytes: state.applied_bytes(),
            at: Instant::now(),
        };
        if is_disk_low || schedule.is_next_due(applied, durable.index(), limits) {
            checkpoints.unthrottle();
        }
        if (schedule.should_request(applied, durable.index(), limits)
            || checkpoints.is_index_corrupt())
            && raft.trigger().snapshot().await.is_err()
        {
            // Raft has stopped.
            return;
        }
    }
}

/// The progress since the last checkpoint request that makes the next one due. Any one suffices.
#[derive(Clone, Copy)]
struct CheckpointLimits {
    commands: u64,
    bytes: u64,
    interval: Duration,
}

/// The applied log index at one moment, and the commands and bytes applied since startup.
#[derive(Clone, Copy)]
struct ApplyProgress {
    index: u64,
    commands: u64,
    bytes: u64,
    at: Instant,
}

/// Tracks when the next checkpoint is due.
struct CheckpointSchedule {
    /// The progress at the last request. The requested checkpoint covers at least its index.
    requested: ApplyProgress,
}

impl CheckpointSchedule {
    /// Counts from zero, so that the log replayed at startup counts towards the first checkpoint.
    fn new(started: Instant) -> Self {
        Self { requested: ApplyProgress { index: 0, commands: 0, bytes: 0, at: started } }
    }

    /// Returns whether to request a checkpoint now. `durable` is the log index of the last one.
    ///
    /// openraft builds one checkpoint at a time and silently drops requests while it does, and for
    /// a moment after the checkpoint is durable. A request is therefore repeated until the
    /// checkpoint exists.
    fn should_request(
        &mut self,
        applied: ApplyProgress,
        durable: u64,
        limits: CheckpointLimits,
    ) -> bool {
        // `applied` can be lower while a received snapshot is durable but not yet installed.
        if applied.index <= durable {
            return false;
        }
        if durable < self.requested.index {
            return true;
        }
        let is_due = self.is_due(applied, limits);
        if is_due {
            self.requested = applied;
        }
        is_due
    }

    /// Returns whether the next checkpoint is already due while the requested one is still pending.
    fn is_next_due(&self, applied: ApplyProgress, durable: u64, limits: CheckpointLimits) -> bool {
        durable < self.requested.index && self.is_due(applied, limits)
    }

    fn is_due(&self, applied: ApplyProgress, limits: CheckpointLimits) -> bool {
        applied.commands - self.requested.commands >= limits.commands
            || applied.bytes - self.requested.bytes >= limits.bytes
            || applied.at - self.requested.at >= limits.interval
    }
}

#[cfg(test)]
mod tests {
    use hearth_state::types::raft::LogId;
    use openraft::async_runtime::WatchSender;
    use openraft::type_config::TypeConfigExt;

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

    /// Otherwise, the node would keep running and claim to be the leader indefinitely.
    #[tokio::test]
    async fn raft_panic_fails_node_but_clean_stop_does_not() {
        for (last, expected) in [
            (Ok(()), Some("Raft panicked")),
            (Err(Fatal::Panicked), Some("panicked")),
            (Err(Fatal::Stopped), None),
        ] {
            let log_failure = || None;
            let (sender, metrics) =
                TypeConfig::watch_channel(RaftMetrics::<TypeConfig>::new_initial(1));
            let (failure_sender, failure) = watch::channel(None);
            let task = tokio::spawn(monitor_raft_failure(metrics, log_failure, failure_sender));
            tokio::time::sleep(2 * FAILURE_CHECK_INTERVAL).await;
            assert!(!task.is_finished() && failure.borrow().is_none());
            let mut metrics = RaftMetrics::new_initial(1);
            metrics.running_state = last;
            assert!(sender.send(metrics).is_ok());
            drop(sender);
            task.await.unwrap();
            assert_eq!(failure.borrow().as_deref(), expected);
        }
    }

    /// Regression test: `chaos nemesis` found a partitioned node that kept running after a log
    /// purge had failed.
    #[tokio::test]
    async fn unawaited_log_failure_fails_node() {
        let (_sender, metrics) =
            TypeConfig::watch_channel(RaftMetrics::<TypeConfig>::new_initial(1));
        let (failure_sender, failure) = watch::channel(None);
        monitor_raft_failure(metrics, || Some("the disk is broken".to_owned()), failure_sender)
            .await;
        assert_eq!(failure.borrow().as_deref(), Some("the disk is broken"));
    }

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

    #[test]
    fn repeats_checkpoint_request_until_durable() {
        let limits =
            CheckpointLimits { commands: 30, bytes: 1000, interval: Duration::from_secs(60) };
        let started = Instant::now();
        // Each entry holds three commands.
        let progress = |index, bytes, seconds| ApplyProgress {
            index,
            commands: 3 * index,
            bytes,
            at: started + Duration::from_secs(seconds),
        };
        let mut schedule = CheckpointSchedule::new(started);
        let mut should_request = |applied, durable, bytes, seconds| {
            schedule.should_request(progress(applied, bytes, seconds), durable, limits)
        };
        assert!(!should_request(0, 0, 0, 100), "nothing to write");
        assert!(!should_request(9, 0, 90, 1));
        assert!(should_request(10, 0, 100, 1));
        // The request may have been dropped, so it is repeated until the durable index catches up.
        assert!(should_request(11, 0, 110, 1) && should_request(25, 9, 250, 2));
        assert!(!should_request(19, 10, 250, 3), "the checkpoint is durable");
        assert!(
            should_request(19, 10, 1100, 3),
            "enough bytes were applied since the last request"
        );
        assert!(!should_request(20, 19, 1200, 4));
        assert!(!should_request(20, 19, 1200, 62));
        assert!(should_request(20, 19, 1200, 63), "enough time has passed since the last request");
        assert!(!should_request(20, 20, 1200, 200));
        assert!(!should_request(20, 30, 1200, 200), "a snapshot is being installed");

        let schedule = CheckpointSchedule { requested: progress(20, 0, 0) };
        let is_next_due = |applied, durable, seconds| {
            schedule.is_next_due(progress(applied, 0, seconds), durable, limits)
        };
        assert!(!is_next_due(29, 10, 1), "the next checkpoint is not due yet");
        assert!(is_next_due(30, 10, 1) && is_next_due(21, 10, 60));
        assert!(!is_next_due(30, 20, 60), "the requested checkpoint is durable");
    }
}
