//! The openraft state machine, implemented on top of [`State`].
//!
//! This file applies entries. [`adapter`] implements openraft's traits, [`values`] reads large values
//! outside the lock, and [`handle`] gives readers access to the state. [`replacement`] replaces the
//! state with another member's.

mod adapter;
mod handle;
pub(crate) mod metrics;
pub(crate) mod replacement;
mod slot;
mod values;

use std::io;
use std::sync::Arc;
use std::time::Duration;

use hearthdb_io::codec::CodecError;
use hearthdb_io::threads::blocking::in_place;
use hearthdb_state::command::DecodedCommand;
use hearthdb_state::command::reply::Reply;
use hearthdb_state::state::contents::State;
use hearthdb_state::state::history::Changes;
use hearthdb_state::state::indexes::Indexes;
use hearthdb_state::state::value_reads::ReadMode;
use hearthdb_state::types::raft::{Entry, StoredMembership, TypeConfig};
use hearthdb_state::types::write_outcome::CommittedWrite;
use hearthdb_state::value_log::ValueLog;
use hearthdb_state::value_log::writer::BackgroundWriter;
use hearthdb_state::watch::Watches;
use hearthdb_storage::checkpoint::Checkpoints;
use hearthdb_storage::log::LogStore;
use openraft::EntryPayload;
use openraft::async_runtime::WatchReceiver;
use openraft::storage::ApplyResponder;
use tokio::time::Instant;

pub(crate) use crate::consensus::state_machine::handle::StateHandle;
use crate::consensus::state_machine::metrics::StateMetrics;
use crate::consensus::state_machine::slot::Slot;

/// Size of the changes after which a batch ends early. Small commands can make large changes, which
/// stay in memory until the value log is written.
const BATCH_CHANGE_BYTES_MAX: u64 = 4 << 20;
/// After this time, the rest of a batch is applied off the runtime, so that heartbeats continue.
const ON_RUNTIME_TIME_MAX: Duration = Duration::from_millis(20);

/// A log entry whose commands are decoded.
pub(crate) struct DecodedEntry {
    entry: Entry,
    /// An error is raised only when the entry is applied, so that its predecessors still are.
    commands: Result<Vec<DecodedCommand>, CodecError>,
}

impl DecodedEntry {
    pub(crate) fn new(entry: Entry) -> Self {
        let commands = match &entry.payload {
            EntryPayload::Normal(batch) => batch.decode(),
            EntryPayload::Blank | EntryPayload::Membership(_) => Ok(Vec::new()),
        };
        Self { entry, commands }
    }

    pub(crate) fn commands(&self) -> &[DecodedCommand] {
        self.commands.as_deref().unwrap_or_default()
    }
}

/// An entry to apply and, on the leader that has proposed it, the recipient of its results.
type PendingEntry = (DecodedEntry, Option<ApplyResponder<TypeConfig>>);

/// Applies committed entries, builds checkpoints and installs snapshots.
pub struct StateMachine {
    handle: StateHandle,
    log: LogStore,
    checkpoints: Arc<Checkpoints>,
    watches: Arc<Watches>,
    /// Key changes of the batch being applied.
    changes: Changes,
    /// Whether the last batch had a write that was not part of a bulk request.
    had_ordinary_write: bool,
    value_writer: BackgroundWriter,
    metrics: StateMetrics,
}

impl StateMachine {
    pub(crate) fn new(
        handle: StateHandle,
        log: LogStore,
        checkpoints: Arc<Checkpoints>,
        watches: Arc<Watches>,
        metrics: StateMetrics,
    ) -> Self {
        handle.with_state(|state| metrics.observe(state));
        let mut changes = Changes::default();
        changes.reads.mode = ReadMode::Deferred;
        changes.progress = handle.progress().clone();
        Self {
            handle,
            log,
            value_writer: BackgroundWriter::new(Arc::clone(checkpoints.value_directory())),
            checkpoints,
            watches,
            changes,
            had_ordinary_write: false,
            metrics,
        }
    }

    /// Calls [`StateMachine::apply_batch`], and does the disk I/O before and after it on other
    /// threads.
    async fn apply_with_io(&mut self, batch: &mut Vec<PendingEntry>) -> io::Result<()> {
        let deciding = values::deciding_values(&self.handle, batch);
        let directory = self.checkpoints.value_directory();
        self.changes.reads.prefetched = values::prefetch(&self.handle, directory, deciding).await?;
        let (data_bytes, revision) = (self.handle.data_bytes(), self.handle.revision());
        let log = self.apply_batch(batch)?;
        self.changes.reads.prefetched.clear();
        let is_shrinking =
            self.handle.data_bytes() < data_bytes || self.handle.revision() == revision;
        self.value_writer.write(&log, is_shrinking).await
    }

    /// Applies and removes the entries of `batch` until their changes reach
    /// [`BATCH_CHANGE_BYTES_MAX`]. Sends their replies, and returns the unwritten part of the value
    /// log.
    fn apply_batch(&mut self, batch: &mut Vec<PendingEntry>) -> io::Result<ValueLog> {
        let mut replies = Vec::with_capacity(batch.len());
        // Entries replayed at startup have no waiting client and were already counted when first
        // applied.
        let is_first_apply = self.handle.has_started();
        let (log, wakeups) = {
            let mut slot = self.handle.lock()?;
            let state = match &mut *slot {
                Slot::Loaded(state) => &mut **state,
                Slot::Absent(absent) => {
                    // The responders are dropped, so the callers are told that the outcomes are unknown.
                    batch.drain(..).for_each(|(decoded, _)| absent.skip(decoded.entry));
                    self.handle.publish_slot(&slot);
                    return Ok(ValueLog::default());
                }
            };
            // Batches of requests can follow each other before any of their readers has run.
            if !self.had_ordinary_write {
                self.handle.withdraw_rare_view();
            }
            let (ordinary_writes, started) = (self.changes.ordinary_writes, Instant::now());
            let end_max = state.history.log.end() + BATCH_CHANGE_BYTES_MAX;
            let (count, mut entries) = (batch.len(), batch.drain(..));
            while state.history.log.end() < end_max
                && let Some((entry, responder)) = entries.next()
            {
                let ((commands, bytes), start) =
                    (entry_size(&entry.entry), state.history.log.end());
                // A new cluster is at revision 1, so compacting that discards nothing.
                let compacted_revision = state.compacted_revision().max(1);
                // A hold that follows a compaction in the same entry has not been overridden.
                let was_held = state.history_hold_ms(state.clock_ms).is_some();
                let applied = apply_entry(state, entry, &mut self.changes, started);
                let outcomes = applied.inspect_err(|_| self.handle.mark_failed())?;
                let bytes = (state.history.log.end() - start).max(bytes as u64);
                self.handle.count_applied(commands as u64, bytes);
                if is_first_apply
                    && was_held
                    && state.compacted_revision() > compacted_revision
                    && state.history_hold_ms(state.clock_ms).is_some()
                {
                    let revision = state.compacted_revision();
                    tracing::warn!(revision, "the history was compacted although it is held");
                    self.metrics.held_compactions.inc();
                }
                let mut is_hash_check = false;
                for outcome in outcomes.iter().filter(|_| is_first_apply) {
                    match outcome.reply {
                        Reply::Expired { keys } => self.metrics.expired_keys.inc_by(keys),
                        Reply::HashCheck { .. } => is_hash_check = true,
                        _ => {}
                    }
                }
                if is_hash_check {
                    self.handle.hash_checks().start(state.clone(), self.handle.held_views());
                }
                let deferred = std::mem::take(&mut self.changes.reads.deferred);
                replies.extend(responder.map(|responder| (responder, outcomes, deferred)));
            }
            let rest: Vec<_> = entries.collect();
            batch.extend(rest);
            let applied_entries = count - batch.len();
            self.metrics.apply_batch_entries.observe(applied_entries as f64);
            self.had_ordinary_write = self.changes.ordinary_writes > ordinary_writes;
            self.handle.set_ordinary_writes(self.changes.ordinary_writes);
            self.handle.publish_progress(state);
            self.metrics.observe(state);
            // Record events after publishing, so that a watcher that receives an event finds the
            // change in every view.
            let wakeups = self.watches.record(state, &mut self.changes);
            (state.history.log.unfinished_tail(), wakeups)
        };
        for (responder, outcomes, deferred) in replies {
            let directory = self.checkpoints.value_directory();
            let results = outcomes.into_iter().map(Ok).collect();
            values::complete_replies(directory, results, deferred, |it| responder.send(it));
        }
        wakeups.wake();
        Ok(log)
    }
}

/// Returns the size above which a command is checked and applied off the runtime. Each index reads its rows again.
pub(crate) fn quick_command_bytes_max(indexes: &Indexes) -> usize {
    (256 << 10) / (1 + indexes.per_row_max())
}

/// Returns the number of commands in `entry`, counting any other entry as one, and their size.
fn entry_size(entry: &Entry) -> (usize, usize) {
    match &entry.payload {
        EntryPayload::Normal(batch) => (batch.len(), batch.bytes().len()),
        EntryPayload::Blank | EntryPayload::Membership(_) => (1, 0),
    }
}

/// Applies one log entry to `state`, adds its events to `changes`, and returns the outcome of each
/// of its commands. `started` is the time since which this thread has not yielded to its runtime.
///
/// # Errors
/// See [`State::apply_command`]. Also fails if a command could not be decoded.
pub(crate) fn apply_entry(
    state: &mut State,
    DecodedEntry { entry, commands }: DecodedEntry,
    changes: &mut Changes,
    started: Instant,
) -> io::Result<Vec<CommittedWrite>> {
    let Entry { log_id, payload } = entry;
    let mut outcomes = Vec::new();
    match payload {
        EntryPayload::Normal(batch) => {
            outcomes.reserve_exact(batch.len());
            let bytes_max = quick_command_bytes_max(&state.indexes);
            let is_quick = |command: &DecodedCommand| {
                command.encoded_bytes <= bytes_max && started.elapsed() < ON_RUNTIME_TIME_MAX
            };
            let mut apply = |command| {
                let outcome = state.apply_command(log_id, command, changes)?;
                changes.reads.finish_command(outcomes.len(), &outcome.reply);
                outcomes.push(outcome);
                io::Result::Ok(())
            };
            let mut commands = commands?.into_iter().peekable();
            while let Some(command) = commands.next_if(is_quick) {
                apply(command)?;
            }
            if commands.peek().is_some() {
                in_place(|| commands.try_for_each(apply))?;
            }
        }
        EntryPayload::Membership(membership) => state.apply_membership(log_id, membership),
        EntryPayload::Blank => state.apply_empty(log_id),
    }
    Ok(outcomes)
}

/// Returns the error of work that needs this node's state while it has none.
pub(crate) fn no_state() -> io::Error {
    io::Error::other("the node is replacing its data")
}

/// The openraft instance type for this crate's state machine.
pub type Raft = openraft::Raft<TypeConfig, StateMachine>;

/// Returns the latest membership in this node's log, which may not be committed yet.
///
/// openraft publishes it once per iteration of its main loop, so it can trail the applied state. A
/// leader appends at most one membership per iteration, whose quorums intersect those of this one.
pub(crate) fn latest_membership(raft: &Raft) -> Arc<StoredMembership> {
    Arc::clone(&raft.server_metrics().borrow_watched().membership_config)
}

/// Returns the latest membership that this node knows to be committed. A later one may still be
/// truncated.
pub(crate) fn committed_membership(raft: &Raft) -> Arc<StoredMembership> {
    Arc::clone(&raft.server_metrics().borrow_watched().committed_membership_config)
}

#[cfg(test)]
mod replacement_tests;
#[cfg(test)]
mod storage_tests;
#[cfg(test)]
mod tests;
