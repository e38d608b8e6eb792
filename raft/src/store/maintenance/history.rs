//! Keeps the history within its limits: the leader proposes compactions, and every node frees the
//! memory and the disk space that they make obsolete.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use hearthdb_state::command::Command;
use hearthdb_state::command::key::KeyRange;
use hearthdb_state::command::op::Op;
use hearthdb_state::state::contents::State;
use hearthdb_state::state::deletion_summary::DeletionSummaryV1;
use hearthdb_state::state::history::{DeletionCost, History};
use hearthdb_state::state::memory::history_allowance_bytes;
use hearthdb_state::sys::is_disk_full_error;
use hearthdb_state::threads::background::{Priority, run_with_priority};
use hearthdb_state::threads::blocking::blocking;
use hearthdb_state::value_log::Segment;
use hearthdb_state::value_log::collection::Rewrite;
use hearthdb_state::watch::Watches;
use hearthdb_storage::checkpoint::Checkpoints;
use hearthdb_storage::disk::space::DiskMonitor;
use parking_lot::Mutex;
use tokio::sync::{oneshot, watch};
use tokio::task::JoinError;
use tokio::time::{Instant, MissedTickBehavior};

use crate::clock::cluster_clock::Clock;
use crate::consensus::capacity::ClusterCapacity;
use crate::consensus::proposer::Proposer;
use crate::consensus::state_machine::StateHandle;
use crate::store::leader_router::Leadership;

/// Interval between checks for work.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Number of compactions by age per retention period. History is kept up to this fraction longer.
const COMPACTIONS_PER_RETENTION: u32 = 10;
/// Maximum time after a start without compaction by age. Nodes that restart daily must compact too.
const STARTUP_GRACE_MAX: Duration = Duration::from_secs(60 * 60);
/// Minimum retention within which a person can undo a delete.
const UNDO_RETENTION_MIN: Duration = Duration::from_secs(60);
/// Retention while a majority is short of disk space, so that deleting data frees space.
const LOW_DISK_RETENTION: Duration = Duration::from_secs(2);
/// Pause before a collection that could not finish is repeated.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum number of retained deletions, however much memory there is.
const DELETIONS_MAX: usize = 1_000_000;
/// Number of tombstones removed per acquisition of the state lock, which takes about 1 ms.
const TOMBSTONES_PER_LOCK: usize = 2048;

/// The limits of the history. Exceeding any of them causes a compaction.
#[derive(Debug, Clone, Copy)]
pub(crate) struct HistoryLimits {
    pub(crate) retention: Duration,
    pub(crate) bytes_max: u64,
}

/// Proposes compactions while this node is the leader. If a scan of the history panics, sends the
/// reason to `failure`, which stops the node.
pub(crate) async fn compact(
    proposer: Arc<Proposer>,
    state: StateHandle,
    clock: Arc<Clock>,
    capacity: Arc<ClusterCapacity>,
    leadership: watch::Receiver<Leadership>,
    limits: HistoryLimits,
    failure: watch::Sender<Option<String>>,
) {
    let mut tick = tokio::time::interval(CHECK_INTERVAL);
    tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let started_at = Instant::now();
    let mut age_checked_at = None::<Instant>;
    loop {
        tick.tick().await;
        let is_leader = leadership.borrow().is_leader;
        let Some(now_ms) = clock.now_ms().filter(|_| is_leader) else {
            continue;
        };
        let low_disk_bytes_max = capacity.low_disk_history_bytes_max();
        let is_disk_low = low_disk_bytes_max.is_some();
        let bytes_max = limits.bytes_max.min(low_disk_bytes_max.unwrap_or(u64::MAX));
        let retention =
            if is_disk_low { limits.retention.min(LOW_DISK_RETENTION) } else { limits.retention };
        let (history, current) =
            state.with_state(|state| (state.history.clone(), state.revision()));
        let compacted_revision = history.compacted_revision;
        let memory_bytes_max = history_allowance_bytes(capacity.memory_bytes_max());
        let bytes_max = bytes_max.min(size_limit(&history, memory_bytes_max));
        let mut revision = revision_by_size(&history, bytes_max);
        // Clients can recover from a compaction, but not from unreadable history. The other members
        // are damaged too, and may have lost later changes than this one.
        if history.log.lost_revision() > compacted_revision {
            revision = current;
        }
        // The downtime before this start may be an error of the wall clock, and no watcher could
        // catch up during it, so it does not age the history at once.
        if started_at.elapsed() >= retention.min(STARTUP_GRACE_MAX)
            && age_checked_at.is_none_or(|at| at.elapsed() >= retention / COMPACTIONS_PER_RETENTION)
        {
            age_checked_at = Some(Instant::now());
            let retention_ms = u64::try_from(retention.as_millis()).unwrap_or(u64::MAX);
            let cutoff_ms = now_ms.saturating_sub(retention_ms);
            // Keep the last changes before the cutoff, however old. A client may start a watch
            // there, and only their time tells which revision was current in the idle period after.
            let expired = history.log.revision_at_time(cutoff_ms).min(current);
            revision = revision.max(expired.saturating_sub(u64::from(!is_disk_low)));
        }
        let deletions_max =
            deletion_limit(history.deletions.len(), history.tombstone_bytes, memory_bytes_max);
        if history.deletions.len() > deletions_max {
            let found = blocking(move || revision_by_deletions(&history, deletions_max));
            match found.await {
                Ok(found) => revision = revision.max(found),
                Err(error) => {
                    failure.send_replace(Some(format!("failed to compact the history: {error}")));
                    return;
                }
            }
        }
        // A snapshot must end after its receiver's log, so an idle cluster needs one more entry. A
        // compaction that changes nothing provides it.
        let needs_entry = capacity.snapshot_needed_after() == Some(state.applied_index());
        if revision <= compacted_revision && !needs_entry {
            continue;
        }
        let view = state.with_state(State::clone);
        let encoded = blocking(move || encode_compaction(&view, revision)).await;
        let command = match encoded.map_err(io::Error::other).flatten() {
            Ok(command) => command,
            Err(error) => {
                failure.send_replace(Some(format!("failed to compact the history: {error}")));
                return;
            }
        };
        if let Err(rejection) = proposer.propose(command).await {
            // The node is overloaded or no longer the leader. A later check tries again.
            tracing::debug!(?rejection, "failed to propose a compaction");
        }
    }
}

/// Encodes a compaction to `revision`, with a summary of its deletions if all of them are known.
fn encode_compaction(state: &State, revision: u64) -> io::Result<Command> {
    let is_complete = state.history.log.lost_revision() <= state.compacted_revision();
    // A compaction that discards nothing must not replace the summary of a migration.
    let has_summary = is_complete && revision > state.compacted_revision();
    let deletions = if has_summary && !state.is_discarded {
        DeletionSummaryV1::encode_through(state, revision).unwrap_or_else(|error| {
            tracing::warn!(%error, "discarding the summary of compacted deletions");
            Bytes::new()
        })
    } else {
        Bytes::new()
    };
    Ok(Command::encode(&Op::Compact { revision, deletions })?)
}

/// Returns whether [`compact`] would keep the deletion of `range` while the disks have space. The
/// deletion must leave a quarter of each limit for the writes that follow it.
pub(crate) fn retains_deletion(
    state: &State,
    range: &KeyRange,
    limits: HistoryLimits,
    memory_quota: u64,
) -> bool {
    let mut cost = DeletionCost::default();
    state.client_keys(range).take(DELETIONS_MAX).for_each(|(key, record)| cost.add(key, record));
    let (history, memory_bytes_max) = (&state.history, history_allowance_bytes(memory_quota));
    let list_bytes_max = memory_bytes_max.saturating_sub(cost.replaced_list_bytes);
    let bytes_max = size_limit(history, list_bytes_max).min(limits.bytes_max);
    let tombstone_bytes = history.tombstone_bytes + cost.tombstone_bytes;
    let deletions_max =
        deletion_limit(history.deletions.len() + cost.keys, tombstone_bytes, memory_bytes_max);
    let usage = [
        (cost.log_bytes, bytes_max),
        (cost.tombstone_bytes, memory_bytes_max),
        (cost.keys as u64, deletions_max as u64),
    ];
    limits.retention >= UNDO_RETENTION_MIN && usage.iter().all(|&(used, max)| used <= max - max / 4)
}

/// Returns half the size of the history if its lists of replaced values take more than
/// `memory_bytes_max`, and otherwise no limit.
fn size_limit(history: &History, memory_bytes_max: u64) -> u64 {
    let segments = history.log.segments().iter();
    let lists = segments.map(|segment| segment.replaced_list_bytes(history.compacted_revision));
    if lists.sum::<u64>() > memory_bytes_max { history.bytes() / 2 } else { u64::MAX }
}

/// Returns how many tombstones fit in `memory_bytes_max`, if `count` of them take `bytes`.
fn deletion_limit(count: usize, bytes: u64, memory_bytes_max: u64) -> usize {
    let fitting = memory_bytes_max / bytes.div_ceil(count.max(1) as u64).max(1);
    usize::try_from(fitting).map_or(DELETIONS_MAX, |fitting| fitting.min(DELETIONS_MAX))
}

/// Returns the revision that brings the history to 7/8 of `bytes_max`, or 0 if it is within the
/// limit.
fn revision_by_size(history: &History, bytes_max: u64) -> u64 {
    if history.bytes() <= bytes_max {
        return 0;
    }
    let address = history.log.end() - (bytes_max - bytes_max / 8);
    history.log.revision_at_address(address)
}

/// Returns the revision that leaves half of `deletions_max`, or 0 if the limit is not exceeded.
/// A bulk delete that straddles the half is kept if it fits the limit, so that it can be undone.
fn revision_by_deletions(history: &History, deletions_max: usize) -> u64 {
    let revisions = history.deletions.keys().map(|(_, revision)| *revision);
    let mut retained: Vec<u64> =
        revisions.filter(|revision| *revision > history.compacted_revision).collect();
    let count = retained.len();
    if count <= deletions_max {
        return 0;
    }
    let middle = *retained.select_nth_unstable(count - deletions_max / 2 - 1).1;
    let from_middle = retained.iter().filter(|revision| **revision >= middle).count();
    let older = retained.into_iter().filter(|revision| *revision < middle).max();
    older.filter(|_| from_middle <= deletions_max).unwrap_or(middle)
}

/// The callers that wait for a thorough collection. Each is told whether it was complete.
pub(crate) type CollectionRequests = Arc<Mutex<Vec<oneshot::Sender<bool>>>>;

/// Frees what compactions have made obsolete on this node.
pub(crate) struct GarbageCollector {
    pub(crate) state: StateHandle,
    pub(crate) checkpoints: Arc<Checkpoints>,
    pub(crate) watches: Arc<Watches>,
    pub(crate) disk: Arc<DiskMonitor>,
}

impl GarbageCollector {
    /// Runs until the manifest cannot be written or a scan panics, and then sends the reason, which
    /// stops the node.
    ///
    /// The work runs at normal priority. If writes could starve it, they would fill the disk. For
    /// the same reason it continues on a quarantined node, which still applies writes.
    pub(crate) async fn run(
        self: Arc<Self>,
        requests: CollectionRequests,
        failure: watch::Sender<Option<String>>,
    ) {
        let mut tick = tokio::time::interval(CHECK_INTERVAL);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let (mut pruned_revision, mut collected) = (0, (0, false));
        let mut retry_at = None;
        loop {
            tick.tick().await;
            let compacted_revision = self.state.compacted_revision();
            if std::mem::replace(&mut pruned_revision, compacted_revision) != compacted_revision
                && let Err(error) = self.remove_tombstones().await
            {
                failure.send_replace(Some(format!("failed to remove tombstones: {error}")));
                return;
            }
            let directory = Arc::clone(self.checkpoints.value_directory());
            if directory.has_pending_removals()
                && let Err(error) = blocking(move || directory.retry_removals()).await
            {
                failure.send_replace(Some(format!("failed to remove obsolete files: {error}")));
                return;
            }
            // After a crash, the node returns to the last checkpoint and needs all of its history.
            let durable_revision = self.checkpoints.last_position().compacted_revision;
            let conditions = (durable_revision, self.disk.is_low());
            let requests = std::mem::take(&mut *requests.lock());
            if requests.is_empty()
                && conditions == collected
                && retry_at.is_none_or(|at| Instant::now() < at)
            {
                continue;
            }
            collected = conditions;
            match self.collect(!requests.is_empty()).await {
                Ok(is_done) => {
                    retry_at = (!is_done).then(|| Instant::now() + RETRY_INTERVAL);
                    for request in requests {
                        // The caller may have stopped waiting.
                        let _ = request.send(is_done);
                    }
                }
                Err(error) => {
                    failure.send_replace(Some(format!("failed to collect value files: {error}")));
                    return;
                }
            }
        }
    }

    async fn remove_tombstones(&self) -> Result<(), JoinError> {
        let history = self.state.with_state(|state| state.history.clone());
        if history.deletions.is_empty() {
            return Ok(());
        }
        let obsolete = blocking(move || {
            let deletions = history.deletions.keys();
            let obsolete =
                deletions.filter(|(_, revision)| *revision <= history.compacted_revision);
            obsolete.cloned().collect::<Vec<_>>()
        });
        for chunk in obsolete.await?.chunks(TOMBSTONES_PER_LOCK) {
            self.state.update_local_state(|state| {
                for deletion in chunk {
                    state.history.remove_deletion(deletion);
                }
            });
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        Ok(())
    }

    /// Returns the current state, and the revision up to which its history is garbage.
    pub(in crate::store) fn view(&self) -> (State, u64) {
        let view = self.state.with_state(State::clone);
        // Read this after the view. A snapshot may lack values that an older revision needs.
        let durable_revision = self.checkpoints.last_position().compacted_revision;
        // A snapshot may be durable but not yet installed.
        let revision = durable_revision.min(view.compacted_revision());
        (view, revision)
    }

    /// Rewrites value files until no more are worth it. Returns `false` if some had to be skipped.
    /// If `is_thorough`, as little garbage is tolerated as on a low disk.
    async fn collect(self: &Arc<Self>, is_thorough: bool) -> io::Result<bool> {
        loop {
            let (view, revision) = self.view();
            let low_free_bytes =
                (is_thorough || self.disk.is_low()).then(|| self.disk.free_bytes());
            let plan = blocking(move || {
                let log = &view.history.log;
                log.plan_collection(revision, low_free_bytes, || view.stored_values())
            });
            let plan = plan.await.map_err(io::Error::other)?;
            if plan.is_empty() {
                return Ok(true);
            }
            let mut has_progressed = false;
            for rewrite in plan {
                let collector = Arc::clone(self);
                let work = move || collector.rewrite(rewrite);
                has_progressed |= run_with_priority("collection", Priority::Normal, work).await?;
            }
            if !has_progressed {
                return Ok(false);
            }
        }
    }

    /// Performs one rewrite. Returns `false` if it was skipped, for example because the disk is
    /// full or a snapshot has replaced its files. Blocks on disk I/O.
    fn rewrite(&self, mut rewrite: Rewrite) -> io::Result<bool> {
        // Do not take the remaining space from the Raft log only to give up.
        let copied = if 2 * rewrite.live_bytes() > self.disk.free_bytes() {
            Err(io::ErrorKind::StorageFull.into())
        } else {
            rewrite.copy_live_values(self.checkpoints.value_directory())
        };
        let output = match copied {
            Ok(output) => output,
            // The partial output is gone, so another attempt starts with a new file.
            Err(error) => {
                tracing::warn!(%error, "failed to collect value files; will retry");
                return Ok(false);
            }
        };
        self.replace(&rewrite, output)
    }

    /// Durably replaces the inputs of `rewrite` with `output`. Returns `false`, and deletes `output`,
    /// if that is not possible now. Blocks on disk I/O.
    pub(in crate::store) fn replace(
        &self,
        rewrite: &Rewrite,
        output: Option<Arc<Segment>>,
    ) -> io::Result<bool> {
        let file = output.as_ref().and_then(|segment| segment.file());
        let checked = {
            let (view, revision) = self.view();
            let log = &view.history.log;
            log.check_rewrite(rewrite, output.as_ref(), revision, view.stored_values())
        };
        if let Err(error) = checked {
            tracing::error!(%error, "refusing to delete value files that are in use; report this bug");
            file.inspect(|file| file.mark_obsolete());
            return Ok(false);
        }
        let replaced = self.checkpoints.replace_value_files(&rewrite.input_files(), file.cloned());
        match replaced {
            Ok(true) => {}
            // After any other error, the manifest on disk may list the new file.
            Err(error) if !is_disk_full_error(&error) => return Err(error),
            Ok(false) | Err(_) => {
                file.inspect(|file| file.mark_obsolete());
                return Ok(false);
            }
        }
        let wakeups = self.state.update_local_state(|state| {
            state.history.log.apply_rewrite(rewrite, output);
            self.watches.restart(state)
        });
        wakeups.wake();
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::fixtures::{apply_next, put, state_after};

    #[test]
    fn compaction_by_size_returns_below_the_limit() {
        // The history is large compared with the distance between its marks.
        let mut history = state_after((0..200).map(|_| put("k", &[7; 16_000]))).history;
        let bytes = history.bytes();
        assert_eq!(revision_by_size(&history, bytes), 0);
        history.compacted_revision = revision_by_size(&history, bytes / 2);
        assert!((bytes / 3..=bytes / 2).contains(&history.bytes()));
        history.compacted_revision = revision_by_size(&history, 0);
        assert_eq!((history.compacted_revision, history.bytes()), (200, 0));
    }

    #[test]
    fn history_is_limited_by_its_memory() {
        let key = "k".repeat(1000);
        let churn = |_| [put(&key, &[7; 1000]), Op::delete(&key)];
        let mut history = state_after((0..10).flat_map(churn)).history;
        assert_eq!(size_limit(&history, 320), u64::MAX);
        assert_eq!(size_limit(&history, 319), history.bytes() / 2);
        assert_eq!(deletion_limit(10, history.tombstone_bytes, 5000), 4);
        assert_eq!(deletion_limit(10, history.tombstone_bytes, u64::MAX), DELETIONS_MAX);
        for id in history.deletions.clone().keys() {
            history.remove_deletion(id);
        }
        assert_eq!(history.tombstone_bytes, 0);
    }

    #[test]
    fn bulk_delete_is_kept_while_it_fits() {
        let puts = ["a", "b", "p1", "p2", "p3", "p4"].map(|key| put(key, b"v"));
        let deletes = [Op::delete("a"), Op::DeletePrefix { prefix: "p".into() }, Op::delete("b")];
        let history = state_after(puts.into_iter().chain(deletes)).history;
        assert_eq!([6, 5, 4].map(|max| revision_by_deletions(&history, max)), [0, 7, 8]);
    }

    #[test]
    fn estimate_of_a_deletion_agrees_with_compaction() {
        let mut state = state_after((0..300).map(|n| put(&format!("p{n:016000}"), b"v")));
        let before = state.clone();
        apply_next(&mut state, Op::DeletePrefix { prefix: "p".into() });
        let history = &state.history;
        for (bytes_max, quota, is_kept) in
            [(7 << 20, 64 << 20, true), (4 << 20, 64 << 20, false), (7 << 20, 32 << 20, false)]
        {
            let limits = HistoryLimits { retention: UNDO_RETENTION_MIN, bytes_max };
            assert_eq!(retains_deletion(&before, &KeyRange::prefix("p"), limits, quota), is_kept);
            let max = deletion_limit(300, history.tombstone_bytes, history_allowance_bytes(quota));
            let oldest =
                revision_by_size(history, bytes_max).max(revision_by_deletions(history, max));
            assert_eq!(oldest <= before.revision(), is_kept);
        }
    }

    #[test]
    fn compaction_by_deletions_keeps_half_of_the_limit() {
        let put_and_delete = |_| [put("k", b"v"), Op::delete("k")];
        let mut history = state_after((0..10).flat_map(put_and_delete)).history;
        assert_eq!(revision_by_deletions(&history, 10), 0);
        assert_eq!(revision_by_deletions(&history, 8), 10);
        history.compacted_revision = 12;
        assert_eq!(revision_by_deletions(&history, 4), 0);
    }
}
