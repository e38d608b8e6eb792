//! Decides when a checkpoint is due.

use std::sync::Arc;
use std::time::Duration;

use hearthdb_storage::checkpoint::Checkpoints;
use hearthdb_storage::disk::space::DiskMonitor;
use tokio::time::Instant;

use crate::consensus::capacity::ClusterCapacity;
use crate::consensus::state_machine::{Raft, StateHandle};
use crate::store::options::StoreOptions;

/// Interval between checks for whether a checkpoint is due.
const CHECKPOINT_CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// The log between two checkpoints is limited to the free disk space, or `storage.disk_free_min` if
/// that is more, divided by this. The history and the journal each hold its data once more.
pub(super) const CHECKPOINT_SPACE_DIVISOR: u64 = 8;

/// Maximum delay of the checkpoint after a compaction while a member needs a snapshot. The member
/// may have room only for the smaller one.
const SNAPSHOT_REFRESH_INTERVAL: Duration = Duration::from_secs(5);

/// Lower bound on the log size between checkpoints that a small history or memory limit causes.
const HISTORY_CHECKPOINT_BYTES_MIN: u64 = 16 << 20;

/// Requests a checkpoint from openraft once enough commands or bytes have been applied, or the
/// checkpoint interval has elapsed, or the last one is corrupt. While disk space is low, also
/// requests one after the history has been compacted, because value files are collected only once
/// that is durable.
pub(crate) async fn run(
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
        if checkpoints.is_receiving() || !state.has_state() || state.are_checkpoints_suspended() {
            continue;
        }
        let durable = checkpoints.last_position();
        let mut limits = CheckpointLimits {
            commands: options.checkpoint_commands,
            // Until a checkpoint, compacted history stays on disk and deleted keys stay in memory,
            // so scale checkpoints with both limits.
            bytes: (options.history_bytes_max.unwrap_or(super::history_size::DEFAULT_BYTES_MIN)
                / 4)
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
    use super::*;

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
