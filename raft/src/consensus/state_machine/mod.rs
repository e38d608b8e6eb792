//! The openraft state machine, implemented on top of [`State`].
//!
//! **View publication.** While a view shares tree nodes with the live maps, each update must copy
//! the tree nodes on its path instead of modifying them in place, which costs several times as much
//! as the update itself. A batch therefore publishes a view only if a reader has taken one since
//! the last batch or is waiting for one. Otherwise it drops the previous view, which would keep
//! overwritten values in memory.
//!
//! Under a steady read load, every batch publishes a view and no read takes the lock. Only the
//! first read after an idle period creates its own view, under the lock that is held while a batch
//! is applied. Periodic tasks, such as the TTL timer, must not take views, because each view forces
//! the following updates to copy again.

pub(crate) mod metrics;

use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Instant;

use arc_swap::ArcSwapOption;
use futures_util::{Stream, TryStreamExt};
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::{EntryPayload, OptionalSend, RaftSnapshotBuilder};
use tokio::sync::watch;

use crate::codec::CodecError;
use crate::command::reply::{ApplyResult, Reply};
use crate::consensus::snapshot_data::SnapshotData;
use crate::consensus::state_machine::metrics::StateMetrics;
use crate::state::contents::{State, View};
use crate::state::event::Changes;
use crate::storage::checkpoint::frozen_state::FrozenState;
use crate::storage::checkpoint::{CheckpointPosition, Checkpoints};
use crate::storage::hash_check::HashChecks;
use crate::storage::quarantine::Quarantine;
use crate::telemetry::stages::StageTracker;
use crate::threads::background;
use crate::threads::blocking::blocking;
use crate::types::raft::{Entry, LogId, SnapshotMeta, StoredMembership, TypeConfig};
use crate::watch::Watches;

/// Maximum number of entries applied in one batch before their replies are sent. This limits how
/// long a read can be blocked.
const BATCH_ENTRIES_MAX: usize = 4096;
/// Initial capacity of a batch.
const BATCH_INITIAL_CAPACITY: usize = 32;

/// A shared handle to the live state. Provides the latest view and a way to wait for a newer one.
#[derive(Clone)]
pub(crate) struct StateHandle(Arc<Shared>);

struct Shared {
    /// Locked while a batch is applied or a view is created.
    state: Mutex<State>,
    /// The latest view, or `None` if entries were applied after it was published.
    view: ArcSwapOption<State>,
    /// Whether a reader has taken a view since the last one was published, or is waiting for the
    /// next.
    view_requested: AtomicBool,
    /// Log index of the last entry applied.
    applied: AtomicU64,
    /// The applied index as a channel, for tasks that wait on it.
    applied_index: watch::Sender<u64>,
    applied_bytes: AtomicU64,
    ordinary_writes: AtomicU64,
    data_bytes: AtomicU64,
    cached_responses: AtomicU64,
    cached_response_bytes: AtomicU64,
    clock_ms: AtomicU64,
    next_expiry_ms: AtomicU64,
    raft_started: AtomicBool,
    hash_checks: HashChecks,
    quarantine: Quarantine,
}

impl StateHandle {
    pub(crate) fn new(view: View) -> Self {
        let applied = view.revision();
        let (applied_index, _) = watch::channel(applied);
        Self(Arc::new(Shared {
            state: Mutex::new(State::from_checkpointed(&view)),
            data_bytes: AtomicU64::new(view.data_bytes),
            cached_responses: AtomicU64::new(view.cached_responses.len() as u64),
            cached_response_bytes: AtomicU64::new(view.cached_responses.memory_bytes()),
            clock_ms: AtomicU64::new(view.clock_ms),
            next_expiry_ms: AtomicU64::new(view.next_expiry_ms()),
            view: ArcSwapOption::new(Some(view)),
            view_requested: AtomicBool::new(false),
            applied: AtomicU64::new(applied),
            applied_index,
            applied_bytes: AtomicU64::new(0),
            ordinary_writes: AtomicU64::new(0),
            raft_started: AtomicBool::new(false),
            hash_checks: HashChecks::default(),
            quarantine: Quarantine::new(),
        }))
    }

    /// Returns the hash checks, which hold the full state hash at the latest hash-check entry.
    pub(crate) fn hash_checks(&self) -> &HashChecks {
        &self.0.hash_checks
    }

    /// Returns the quarantine status, which determines whether the state may be read.
    pub(crate) fn quarantine(&self) -> &Quarantine {
        &self.0.quarantine
    }

    /// Returns the log index of the last applied entry.
    pub(crate) fn applied_index(&self) -> u64 {
        self.0.applied.load(Ordering::Acquire)
    }

    /// Returns the total size in bytes of the commands applied since startup.
    pub(crate) fn applied_bytes(&self) -> u64 {
        self.0.applied_bytes.load(Ordering::Relaxed)
    }

    /// Returns [`Changes::ordinary_writes`] as of the last applied entry.
    pub(crate) fn ordinary_writes(&self) -> u64 {
        self.0.ordinary_writes.load(Ordering::Relaxed)
    }

    /// Returns [`State::data_bytes`] as of the last applied entry.
    pub(crate) fn data_bytes(&self) -> u64 {
        self.0.data_bytes.load(Ordering::Relaxed)
    }

    /// Returns the number of cached responses and their memory usage in bytes, as of the last
    /// applied entry.
    pub(crate) fn idempotency_usage(&self) -> (u64, u64) {
        (
            self.0.cached_responses.load(Ordering::Relaxed),
            self.0.cached_response_bytes.load(Ordering::Relaxed),
        )
    }

    /// Returns [`State::clock_ms`] as of the last applied entry.
    pub(crate) fn clock_ms(&self) -> u64 {
        self.0.clock_ms.load(Ordering::Relaxed)
    }

    /// Returns [`State::next_expiry_ms`] as of the last applied entry.
    pub(crate) fn next_expiry_ms(&self) -> u64 {
        self.0.next_expiry_ms.load(Ordering::Relaxed)
    }

    /// Calls `read` on the live state without creating a view, so later updates need not copy
    /// anything. This blocks the apply loop, so use it only to read a few values.
    pub(crate) fn with_state<T>(&self, read: impl FnOnce(&State) -> T) -> T {
        read(&self.0.state.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Freezes the state and its dirty set for a checkpoint. The view is not published, because
    /// readers would retain it.
    ///
    /// # Errors
    /// Fails if applying an entry panicked, because a partially applied entry must not reach the
    /// disk.
    pub(crate) fn freeze(&self) -> io::Result<FrozenState> {
        Ok(self.lock()?.freeze())
    }

    /// Records that openraft has started. From now on, it requests a snapshot only in order to send
    /// it.
    pub(crate) fn mark_started(&self) {
        self.0.raft_started.store(true, Ordering::Relaxed);
    }

    /// Returns the most recently published view, if it is still retained.
    fn latest_view(&self) -> Option<View> {
        self.0.view.load_full()
    }

    /// Returns a view that includes every entry whose reply was sent before the call.
    pub(crate) fn view(&self) -> View {
        self.request_view();
        if let Some(view) = self.latest_view()
            && view.revision() >= self.applied_index()
        {
            return view;
        }
        // If applying an entry panicked, Raft is down. The partially applied entry is never
        // acknowledged, and the node stops.
        let state = self.0.state.lock().unwrap_or_else(PoisonError::into_inner);
        match self.latest_view() {
            // Another reader published a view while this one waited for the lock.
            Some(view) if view.revision() >= state.revision() => view,
            _ => self.publish(&state),
        }
    }

    /// Waits for the first view that includes log index `index`. The caller is responsible for the
    /// timeout.
    pub(crate) async fn view_at(&self, index: u64) -> View {
        self.request_view();
        if self.applied_index() >= index {
            return self.view();
        }
        let mut applied = self.0.applied_index.subscribe();
        // The sender lives in `self`.
        drop(applied.wait_for(|applied| *applied >= index).await);
        self.view()
    }

    /// Returns a receiver that is notified after every applied batch.
    pub(crate) fn subscribe(&self) -> watch::Receiver<u64> {
        self.0.applied_index.subscribe()
    }

    /// Requests that the next batch publish a view.
    fn request_view(&self) {
        // The flag is almost always set already, so checking first avoids writing to its cache
        // line.
        if !self.0.view_requested.load(Ordering::Relaxed) {
            self.0.view_requested.store(true, Ordering::SeqCst);
        }
    }

    fn publish(&self, state: &State) -> View {
        let view = Arc::new(state.clone());
        self.0.view.store(Some(Arc::clone(&view)));
        view
    }

    /// Announces the progress of `state` after a change, and publishes a view if one was requested.
    fn publish_progress(&self, state: &State) {
        self.0.data_bytes.store(state.data_bytes, Ordering::Relaxed);
        self.0
            .cached_responses
            .store(state.cached_responses.len() as u64, Ordering::Relaxed);
        self.0
            .cached_response_bytes
            .store(state.cached_responses.memory_bytes(), Ordering::Relaxed);
        self.0.clock_ms.store(state.clock_ms, Ordering::Relaxed);
        self.0
            .next_expiry_ms
            .store(state.next_expiry_ms(), Ordering::Relaxed);
        // Store the index before publishing the view. Once a reader has seen the view, neither it
        // nor another node may observe a lower index, because a read would then wait only for that
        // lower index.
        self.0.applied.store(state.revision(), Ordering::SeqCst);
        if self.0.view_requested.swap(false, Ordering::SeqCst) {
            self.publish(state);
        } else {
            self.0.view.store(None);
        }
        self.0.applied_index.send_replace(state.revision());
    }

    fn lock(&self) -> io::Result<std::sync::MutexGuard<'_, State>> {
        self.0
            .state
            .lock()
            .map_err(|_| io::Error::other("applying an entry panicked"))
    }
}

/// Applies committed entries, builds checkpoints and installs snapshots.
pub struct StateMachine {
    handle: StateHandle,
    checkpoints: Arc<Checkpoints>,
    watches: Arc<Watches>,
    /// Key changes of the batch being applied.
    changes: Changes,
    metrics: StateMetrics,
    /// Stage timings, if writes are traced.
    stages: Option<Arc<StageTracker>>,
}

impl StateMachine {
    pub(crate) fn new(
        handle: StateHandle,
        checkpoints: Arc<Checkpoints>,
        watches: Arc<Watches>,
        metrics: StateMetrics,
        stages: Option<Arc<StageTracker>>,
    ) -> Self {
        metrics.observe(&handle.view());
        Self {
            handle,
            checkpoints,
            watches,
            changes: Changes::default(),
            metrics,
            stages,
        }
    }

    fn apply_batch(&mut self, batch: &mut Vec<EntryResponder<TypeConfig>>) -> io::Result<()> {
        let mut replies = Vec::with_capacity(batch.len());
        self.metrics.apply_batch_entries.observe(batch.len() as f64);
        // Entries replayed at startup have no waiting client and were already counted when first
        // applied.
        let is_first_apply = self.handle.0.raft_started.load(Ordering::Relaxed);
        let traced = self.stages.as_ref().map(|stages| (stages, Instant::now()));
        let wakeups = {
            let mut state = self.handle.lock()?;
            for (entry, responder) in batch.drain(..) {
                let mut is_hash_check = false;
                if let EntryPayload::Normal(command) = &entry.payload {
                    let bytes = command.bytes().len() as u64;
                    self.handle
                        .0
                        .applied_bytes
                        .fetch_add(bytes, Ordering::Relaxed);
                    is_hash_check = command.is_hash_check() && is_first_apply;
                }
                let reply = apply_entry(&mut state, entry, &mut self.changes)?;
                if let Reply::Expired { keys } = reply.reply
                    && is_first_apply
                {
                    self.metrics.expired_keys.inc_by(keys);
                }
                if is_hash_check {
                    self.handle.0.hash_checks.start(Arc::new(state.clone()));
                }
                if let Some(responder) = responder {
                    replies.push((responder, reply));
                }
            }
            self.handle
                .0
                .ordinary_writes
                .store(self.changes.ordinary_writes, Ordering::Relaxed);
            self.handle.publish_progress(&state);
            self.metrics.observe(&state);
            if let Some((stages, started_at)) = traced {
                stages.record_apply(state.revision(), started_at.elapsed());
            }
            // Record events after publishing, so that a watcher that receives an event finds the
            // change in every view.
            self.watches.record(state.revision(), &mut self.changes)
        };
        for (responder, reply) in replies {
            responder.send(reply);
        }
        wakeups.wake();
        Ok(())
    }
}

/// Applies one log entry to `state`, records its key changes in `changes`, and returns the reply.
///
/// # Errors
/// See [`State::apply_command`].
pub(crate) fn apply_entry(
    state: &mut State,
    entry: Entry,
    changes: &mut Changes,
) -> Result<ApplyResult, CodecError> {
    match entry.payload {
        EntryPayload::Normal(command) => {
            return state.apply_command(entry.log_id, &command, changes);
        }
        EntryPayload::Membership(membership) => state.apply_membership(entry.log_id, membership),
        EntryPayload::Blank => state.apply_empty(entry.log_id),
    }
    Ok(Reply::Nothing.into())
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotData = SnapshotData;
    type SnapshotBuilder = CheckpointBuilder;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        let state = self.handle.lock()?;
        Ok((state.last_applied, (*state.membership).clone()))
    }

    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = Result<EntryResponder<TypeConfig>, io::Error>> + Unpin + OptionalSend,
    {
        let mut batch = Vec::with_capacity(BATCH_INITIAL_CAPACITY);
        while let Some(entry) = entries.try_next().await? {
            batch.push(entry);
            if batch.len() == BATCH_ENTRIES_MAX {
                self.apply_batch(&mut batch)?;
            }
        }
        if !batch.is_empty() {
            self.apply_batch(&mut batch)?;
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> CheckpointBuilder {
        CheckpointBuilder {
            checkpoints: Arc::clone(&self.checkpoints),
            frozen: Some(self.handle.freeze()),
        }
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        data: SnapshotData,
    ) -> io::Result<()> {
        let checkpoints = Arc::clone(&self.checkpoints);
        let meta = meta.clone();
        let state = blocking(move || {
            let view = data.view().cloned().ok_or_else(|| {
                io::Error::other("a checkpoint cannot be installed as a snapshot")
            })?;
            // On restart, openraft passes back the checkpoint that is already loaded.
            if view.snapshot_meta() != meta {
                return Err(io::Error::new(
                    io::ErrorKind::InvalidData,
                    format!(
                        "snapshot metadata mismatch: contents have {:?}, expected {meta:?}",
                        view.snapshot_meta()
                    ),
                ));
            }
            match data {
                // A snapshot from the leader is already on disk. This matters because Raft handles
                // no requests while this runs.
                SnapshotData::Incoming(incoming) => checkpoints.install(incoming)?,
                SnapshotData::View(view) => checkpoints.write_full(view)?,
                SnapshotData::OnDisk => {}
            }
            Ok(view)
        })
        .await
        .map_err(io::Error::other)??;
        let (old, wakeups) = {
            let mut current = self.handle.lock()?;
            // Also take the old view, so that it can be freed once it is unpublished.
            let old = (
                std::mem::replace(&mut *current, State::from_checkpointed(&state)),
                self.handle.latest_view(),
            );
            self.handle.request_view();
            self.handle.publish_progress(&current);
            self.metrics.observe(&current);
            (old, self.watches.restart(current.revision()))
        };
        wakeups.wake();
        self.metrics.snapshot_installs.inc();
        // Free the old state in the background without waiting.
        drop(background::dispose(old));
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        let last = self.checkpoints.last_position();
        if last.last_applied.is_none() {
            return Ok(None);
        }
        // The recipient of a snapshot needs the latest state, and the checkpointed state is not
        // kept in memory. During startup, however, openraft treats the result as the on-disk
        // checkpoint and would purge the log up to it.
        let view = Arc::new(self.handle.lock()?.clone());
        // Only a leader is asked for a snapshot, and a quarantined leader transfers leadership. A
        // checkpoint is never sent.
        if self.handle.quarantine().cause().is_some() {
            return Ok(Some(checkpoint_snapshot(&last)));
        }
        Ok(Some(
            match self.handle.0.raft_started.load(Ordering::Relaxed)
                || view.snapshot_meta() == last.meta()
            {
                true => Snapshot {
                    meta: view.snapshot_meta(),
                    snapshot: SnapshotData::View(view),
                },
                false => checkpoint_snapshot(&last),
            },
        ))
    }
}

type Snapshot = openraft::alias::SnapshotOf<TypeConfig, SnapshotData>;

fn checkpoint_snapshot(position: &CheckpointPosition) -> Snapshot {
    Snapshot {
        meta: position.meta(),
        snapshot: SnapshotData::OnDisk,
    }
}

/// Makes a frozen state durable, then reports it to openraft as a snapshot, which lets the log be
/// purged.
pub struct CheckpointBuilder {
    checkpoints: Arc<Checkpoints>,
    /// `None` once writing has started.
    frozen: Option<io::Result<FrozenState>>,
}

impl RaftSnapshotBuilder<TypeConfig> for CheckpointBuilder {
    type SnapshotData = SnapshotData;

    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        let frozen = self
            .frozen
            .take()
            .ok_or_else(|| io::Error::other("this checkpoint has already been written"))??;
        Ok(checkpoint_snapshot(&*self.checkpoints.write(frozen).await?))
    }
}

/// The openraft instance type for this crate's state machine.
pub type Raft = openraft::Raft<TypeConfig, crate::consensus::state_machine::StateMachine>;

#[cfg(test)]
mod tests;
