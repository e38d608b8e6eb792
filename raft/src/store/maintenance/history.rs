//! Keeps the history within its limits: the leader proposes compactions, and every node frees the
//! memory and the disk space that they make obsolete.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use hearthdb_io::sys::is_disk_full_error;
use hearthdb_io::threads::background::{Priority, run_with_priority};
use hearthdb_io::threads::blocking::blocking;
use hearthdb_state::command::Command;
use hearthdb_state::command::context::WriteContext;
use hearthdb_state::command::op::Op;
use hearthdb_state::state::contents::State;
use hearthdb_state::state::deletion_summary::DeletionSummaryV1;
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
use crate::consensus::state_machine::{StateHandle, no_state};
use crate::store::maintenance::history_size::SizeLimiter;

/// Interval between checks for work.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Number of compactions by age per retention period. History is kept up to this fraction longer.
const COMPACTIONS_PER_RETENTION: u32 = 10;
/// Maximum time after a start without compaction by age. Nodes that restart daily must compact too.
const STARTUP_GRACE_MAX: Duration = Duration::from_secs(60 * 60);
/// Pause before a collection that could not finish is repeated.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// Number of tombstones removed per acquisition of the state lock, which takes about 1 ms.
const TOMBSTONES_PER_LOCK: usize = 2048;

/// Proposes compactions while this node is the leader. If a scan of the history panics, sends the
/// reason to `failure`, which stops the node.
pub(crate) async fn compact(
    mut limiter: SizeLimiter,
    clock: Arc<Clock>,
    failure: watch::Sender<Option<String>>,
) {
    let mut tick = tokio::time::interval(CHECK_INTERVAL);
    tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let router = Arc::clone(&limiter.router);
    let state = limiter.collector.state.clone();
    let retention = limiter.limits.retention;
    let started_at = Instant::now();
    let mut age_checked_at = None::<Instant>;
    loop {
        tick.tick().await;
        let is_leader = router.leadership.borrow().is_leader;
        let Some(now_ms) = clock.now_ms().filter(|_| is_leader) else {
            continue;
        };
        let Some(is_held) = state.with_state(|state| state.history_hold_ms(now_ms).is_some())
        else {
            continue;
        };
        let mut revision = match limiter.compaction_target(is_held).await {
            Ok(target) => target.unwrap_or(0),
            Err(error) => {
                tracing::warn!(%error, "failed to measure the disk space for the history; will retry");
                0
            }
        };
        let Some((history, current)) =
            state.with_state(|state| (state.history.clone(), state.revision()))
        else {
            continue;
        };
        let compacted_revision = history.compacted_revision;
        if revision > compacted_revision {
            tracing::info!(
                revision,
                "compacting the history early, because it exceeds history.bytes_max or the disk space"
            );
        }
        // The downtime before this start may be an error of the wall clock, and no watcher could
        // catch up during it, so it does not age the history at once.
        if !is_held
            && started_at.elapsed() >= retention.min(STARTUP_GRACE_MAX)
            && age_checked_at.is_none_or(|at| at.elapsed() >= retention / COMPACTIONS_PER_RETENTION)
        {
            age_checked_at = Some(Instant::now());
            let retention_ms = u64::try_from(retention.as_millis()).unwrap_or(u64::MAX);
            let cutoff_ms = now_ms.saturating_sub(retention_ms);
            // Keep the last changes before the cutoff, however old. A client may start a watch
            // there, and only their time tells which revision was current in the idle period after.
            let expired = history.log.revision_at_time(cutoff_ms).min(current);
            revision = revision.max(expired.saturating_sub(1));
        }
        if !is_held {
            revision = revision.max(state.with_state(State::deferred_compaction).unwrap_or(0));
        }
        // A snapshot must end after its receiver's log, so an idle cluster needs one more entry. A
        // compaction that changes nothing provides it.
        let needs_entry = limiter.capacity.snapshot_needed_after() == Some(state.applied_index());
        if revision <= compacted_revision && !needs_entry {
            continue;
        }
        let Some(view) = state.with_state(State::clone) else { continue };
        let encoded = blocking(move || encode_compaction(&view, revision, is_held)).await;
        let command = match encoded.map_err(io::Error::other).flatten() {
            Ok(command) => command,
            Err(error) => {
                failure.send_replace(Some(format!("failed to compact the history: {error}")));
                return;
            }
        };
        if let Err(rejection) = router.proposer.propose(command).await {
            // The node is overloaded or no longer the leader. A later check tries again.
            tracing::debug!(?rejection, "failed to propose a compaction");
        }
    }
}

/// Encodes a compaction to `revision`, with a summary of its deletions if all of them are known.
/// Unless `revision` was chosen in the knowledge of a hold, one that is placed meanwhile prevents it.
fn encode_compaction(state: &State, revision: u64, is_held: bool) -> io::Result<Command> {
    // A compaction that discards nothing must not replace the summary of a migration. A client's has none
    // even if it was deferred, so that it does not count as a shortfall.
    let has_summary =
        revision > state.compacted_revision() && revision != state.deferred_compaction();
    let deletions = if has_summary {
        DeletionSummaryV1::encode_through(state, revision).unwrap_or_else(|error| {
            tracing::warn!(%error, "discarding the summary of compacted deletions");
            Bytes::new()
        })
    } else {
        Bytes::new()
    };
    let mut context = WriteContext::default();
    if is_held {
        context.override_hold();
    }
    Ok(Command::encode_with_context(&context, &Op::Compact { revision, deletions })?)
}

/// The callers that wait for a thorough collection. Each is told whether it was complete.
pub(crate) type CollectionRequests = Arc<Mutex<Vec<oneshot::Sender<bool>>>>;

/// Frees what compactions have made obsolete on this node.
pub(crate) struct GarbageCollector {
    pub(crate) state: StateHandle,
    pub(crate) checkpoints: Arc<Checkpoints>,
    pub(crate) watches: Arc<Watches>,
    pub(crate) disk: Arc<DiskMonitor>,
    /// The memory above which the history is evicted.
    pub(crate) resident_bytes_max: u64,
    pub(crate) last_collection: Mutex<CollectionResult>,
}

/// The result of the last garbage collection.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct CollectionResult {
    /// The compaction whose garbage it has collected.
    pub(super) compacted_revision: u64,
    pub(super) garbage_bytes: u64,
    /// Whether it has tolerated as little garbage as on a low disk.
    pub(super) was_thorough: bool,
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
            let obsolete_revision = self.state.update_local_state(|state| {
                state.history.evict(self.resident_bytes_max);
                state.history.obsolete_revision()
            });
            let Some(obsolete_revision) = obsolete_revision else { continue };
            if std::mem::replace(&mut pruned_revision, obsolete_revision) != obsolete_revision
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
            let conditions = (durable_revision, self.needs_space());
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
        let Some(history) = history.filter(|history| !history.deletions.is_empty()) else {
            return Ok(());
        };
        let obsolete = blocking(move || {
            let deletions = history.deletions.keys();
            let obsolete =
                deletions.filter(|(_, revision)| *revision <= history.obsolete_revision());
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
    pub(in crate::store) fn view(&self) -> Option<(State, u64)> {
        let view = self.state.with_state(State::clone)?;
        // Read this after the view. A snapshot may lack values that an older revision needs.
        let durable_revision = self.checkpoints.last_position().compacted_revision;
        // A snapshot may be durable but not yet installed.
        let revision = durable_revision.min(view.compacted_revision());
        Some((view, revision))
    }

    /// Returns whether the disk is low, or has less to spare than the garbage takes. The history's limit
    /// counts the garbage as free, so it must be collected before the history needs its space.
    fn needs_space(&self) -> bool {
        let disk = self.disk.space();
        let garbage_bytes = self.last_collection.lock().garbage_bytes;
        disk.free_bytes < disk.free_min.saturating_add(garbage_bytes)
    }

    /// Rewrites value files until no more are worth it. Returns `false` if some had to be skipped.
    /// If `is_thorough`, as little garbage is tolerated as on a low disk.
    async fn collect(self: &Arc<Self>, is_thorough: bool) -> io::Result<bool> {
        loop {
            let Some((view, revision)) = self.view() else { return Ok(false) };
            let low_free_bytes =
                (is_thorough || self.needs_space()).then(|| self.disk.free_bytes());
            let plan = blocking(move || {
                let log = &view.history.log;
                log.plan_collection(revision, low_free_bytes, || view.stored_values())
            });
            let plan = match plan.await.map_err(io::Error::other)? {
                Ok(plan) => plan,
                Err(error) => {
                    tracing::warn!(%error, "failed to find the garbage in value files; will retry");
                    return Ok(false);
                }
            };
            let is_done = plan.rewrites.is_empty();
            let mut has_progressed = false;
            for rewrite in plan.rewrites {
                let collector = Arc::clone(self);
                let work = move || collector.rewrite(rewrite);
                has_progressed |= run_with_priority("collection", Priority::Normal, work).await?;
            }
            if !has_progressed {
                *self.last_collection.lock() = CollectionResult {
                    compacted_revision: revision,
                    garbage_bytes: plan.garbage_bytes,
                    was_thorough: low_free_bytes.is_some(),
                };
                return Ok(is_done);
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
        let checked = self.view().ok_or_else(no_state).and_then(|(view, revision)| {
            let log = &view.history.log;
            log.check_rewrite(rewrite, output.as_ref(), revision, view.stored_values())
        });
        if let Err(error) = checked {
            tracing::error!(%error, "refusing to delete value files that may be in use");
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
        wakeups.unwrap_or_default().wake();
        Ok(true)
    }
}
