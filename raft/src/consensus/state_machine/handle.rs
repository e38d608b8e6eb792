//! Shares the live [`State`] between the state machine and its readers.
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

use std::io;
use std::mem::DropGuard;
use std::ops::{Deref, DerefMut};
use std::sync::atomic::{AtomicBool, AtomicU16, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use arc_swap::{ArcSwap, ArcSwapOption, Guard};
use hearthdb_io::threads::background;
use hearthdb_io::threads::blocking::in_place;
use hearthdb_io::threads::throttle::Activity;
use hearthdb_state::command::DecodedCommand;
use hearthdb_state::snapshot::frozen_state::FrozenState;
use hearthdb_state::state::contents::{State, View};
use hearthdb_state::state::indexes::Indexes;
use hearthdb_state::state::policy::Policy;
use hearthdb_state::state::record::PinnedRecord;
use hearthdb_state::watch::Watches;
use hearthdb_storage::checkpoint::Checkpoints;
use hearthdb_storage::hash_check::HashChecks;
use hearthdb_storage::held_views::HeldViews;
use hearthdb_storage::quarantine::Quarantine;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, OwnedMutexGuard, watch};

/// Time after which a task that waits for the state hands its thread's other tasks over.
const LOCK_WAIT_MAX: Duration = Duration::from_millis(20);

/// A shared handle to the live state. Provides the latest view and a way to wait for a newer one.
#[derive(Clone)]
pub(crate) struct StateHandle(Arc<Shared>);

#[derive(Default)]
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
    revision: AtomicU64,
    compacted_revision: AtomicU64,
    indexes: ArcSwap<Indexes>,
    index_changes: Notify,
    policy: ArcSwap<Policy>,
    policy_changes: watch::Sender<()>,
    /// Whether a linearizable read has completed since the state was loaded or replaced.
    is_confirmed: AtomicBool,
    feature_level: AtomicU16,
    applied_commands: AtomicU64,
    applied_bytes: AtomicU64,
    ordinary_writes: AtomicU64,
    data_bytes: AtomicU64,
    memory_bytes: AtomicU64,
    tombstone_bytes: AtomicU64,
    cached_responses: AtomicU64,
    cached_response_bytes: AtomicU64,
    clock_ms: AtomicU64,
    next_expiry_ms: AtomicU64,
    is_discarded: AtomicBool,
    /// See [`StateHandle::blocked_index`].
    blocked_index: AtomicU64,
    raft_started: AtomicBool,
    /// Whether applying an entry failed, which may have left it partially applied. Read it
    /// only while `state` is locked.
    has_failed: AtomicBool,
    hash_checks: HashChecks,
    held_views: HeldViews,
    /// The [`State::lineage`] of the state that was last discarded.
    discarded: Mutex<Weak<()>>,
    quarantine: Quarantine,
    activity: Arc<Activity>,
    apply_lock: Arc<tokio::sync::Mutex<ApplyLock>>,
    are_checkpoints_suspended: AtomicBool,
}

/// The exclusive right to apply entries to the state, to freeze it or to replace it with a checkpoint.
/// Unlike the lock of the state, it is held during I/O.
#[derive(Default)]
pub(crate) struct ApplyLock {
    /// The log index at which the state was last frozen for a checkpoint.
    pub(crate) frozen_index: u64,
}

/// The locked state. A panic marks it as failed, because the mutex has no poisoning.
pub(super) struct StateGuard<'a> {
    guard: MutexGuard<'a, State>,
    has_failed: &'a AtomicBool,
}

impl StateGuard<'_> {
    /// Calls `update`, and marks the state as failed if it fails, because it may be partly changed.
    pub(super) fn try_update<T>(
        &mut self,
        update: impl FnOnce(&mut State) -> io::Result<T>,
    ) -> io::Result<T> {
        update(&mut self.guard).inspect_err(|_| self.has_failed.store(true, Ordering::Relaxed))
    }
}

impl Deref for StateGuard<'_> {
    type Target = State;

    fn deref(&self) -> &State {
        &self.guard
    }
}

impl DerefMut for StateGuard<'_> {
    fn deref_mut(&mut self) -> &mut State {
        &mut self.guard
    }
}

impl Drop for StateGuard<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.has_failed.store(true, Ordering::Relaxed);
        }
    }
}

impl StateHandle {
    pub(crate) fn new(view: View) -> Self {
        let handle = Self(Arc::new(Shared {
            state: Mutex::new(State::from_checkpointed(&view)),
            applied_index: watch::Sender::new(view.applied_index()),
            ..Shared::default()
        }));
        handle.store_counters(&view);
        handle.0.view.store(Some(view));
        handle
    }

    /// Returns the hash checks, which hold the full state hash at the latest hash-check entry.
    pub(crate) fn hash_checks(&self) -> &HashChecks {
        &self.0.hash_checks
    }

    /// Returns the views of backups and hash checks.
    pub(crate) fn held_views(&self) -> &HeldViews {
        &self.0.held_views
    }

    /// Returns the quarantine status, which determines whether the state may be read.
    pub(crate) fn quarantine(&self) -> &Quarantine {
        &self.0.quarantine
    }

    /// Returns the counter that tells background work whether it competes with requests.
    pub(crate) fn activity(&self) -> &Arc<Activity> {
        &self.0.activity
    }

    /// Waits for the [`ApplyLock`].
    pub(crate) async fn lock_apply(&self) -> OwnedMutexGuard<ApplyLock> {
        Arc::clone(&self.0.apply_lock).lock_owned().await
    }

    /// Postpones the scheduled checkpoints until the result is dropped. Only one task may use this.
    #[must_use]
    pub(crate) fn suspend_checkpoints(&self) -> impl Sized {
        let is_suspended = &self.0.are_checkpoints_suspended;
        is_suspended.store(true, Ordering::Relaxed);
        DropGuard::new(is_suspended, |it| it.store(false, Ordering::Relaxed))
    }

    pub(crate) fn are_checkpoints_suspended(&self) -> bool {
        self.0.are_checkpoints_suspended.load(Ordering::Relaxed)
    }

    /// Returns the log index of the last applied entry.
    pub(crate) fn applied_index(&self) -> u64 {
        self.0.applied.load(Ordering::Acquire)
    }

    /// Returns [`State::revision`] as of the last applied entry.
    pub(crate) fn revision(&self) -> u64 {
        self.0.revision.load(Ordering::Acquire)
    }

    /// Returns [`State::compacted_revision`] as of the last applied entry.
    pub(crate) fn compacted_revision(&self) -> u64 {
        self.0.compacted_revision.load(Ordering::Relaxed)
    }

    /// Returns [`State::indexes`] as of the last applied entry.
    pub(crate) fn indexes(&self) -> Guard<Arc<Indexes>> {
        self.0.indexes.load()
    }

    /// Waits until the indexes have changed since the previous call. Only one task may use this.
    pub(crate) async fn indexes_changed(&self) {
        self.0.index_changes.notified().await;
    }

    /// Returns [`State::policy`] as of the last applied entry.
    pub(crate) fn policy(&self) -> Guard<Arc<Policy>> {
        self.0.policy.load()
    }

    pub(crate) fn policy_changes(&self) -> watch::Receiver<()> {
        self.0.policy_changes.subscribe()
    }

    /// Records that a linearizable read has returned `view`.
    pub(crate) fn confirm(&self, view: &State) {
        if !view.is_discarded && !self.is_confirmed() {
            self.0.is_confirmed.store(true, Ordering::SeqCst);
        }
    }

    pub(crate) fn is_confirmed(&self) -> bool {
        self.0.is_confirmed.load(Ordering::SeqCst) && !self.is_discarded()
    }

    pub(crate) fn feature_level(&self) -> u16 {
        self.0.feature_level.load(Ordering::SeqCst)
    }

    /// Returns the number of commands applied since startup. Any other entry counts as one.
    pub(crate) fn applied_commands(&self) -> u64 {
        self.0.applied_commands.load(Ordering::Relaxed)
    }

    /// Returns the total size in bytes of the entries applied since startup. An entry counts with
    /// the size of its changes if they are larger than its commands.
    pub(crate) fn applied_bytes(&self) -> u64 {
        self.0.applied_bytes.load(Ordering::Relaxed)
    }

    /// Adds an entry to [`StateHandle::applied_commands`] and [`StateHandle::applied_bytes`].
    pub(super) fn count_applied(&self, commands: u64, bytes: u64) {
        self.0.applied_commands.fetch_add(commands, Ordering::Relaxed);
        self.0.applied_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Returns the number of commands applied since startup that were not bulk writes.
    pub(crate) fn ordinary_writes(&self) -> u64 {
        self.0.ordinary_writes.load(Ordering::Relaxed)
    }

    pub(super) fn set_ordinary_writes(&self, count: u64) {
        self.0.ordinary_writes.store(count, Ordering::Relaxed);
    }

    /// Returns [`State::data_bytes`] as of the last applied entry.
    pub(crate) fn data_bytes(&self) -> u64 {
        self.0.data_bytes.load(Ordering::Relaxed)
    }

    /// Returns [`State::memory_bytes`] and the memory of the tombstones, in bytes.
    pub(crate) fn memory_usage(&self) -> (u64, u64) {
        (
            self.0.memory_bytes.load(Ordering::Relaxed),
            self.0.tombstone_bytes.load(Ordering::Relaxed),
        )
    }

    fn publish_memory_usage(&self, state: &State) {
        let (shared, order) = (&self.0, Ordering::Relaxed);
        shared.memory_bytes.store(state.memory_bytes, order);
        shared.tombstone_bytes.store(state.history.tombstone_bytes, order);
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

    /// Returns the log index of the entry that cannot be applied because no member has a value that
    /// decides it, if there is one.
    pub(crate) fn blocked_index(&self) -> Option<u64> {
        Some(self.0.blocked_index.load(Ordering::Relaxed)).filter(|index| *index > 0)
    }

    pub(super) fn set_blocked_index(&self, index: Option<u64>) {
        self.0.blocked_index.store(index.unwrap_or(0), Ordering::Relaxed);
    }

    /// Returns whether the state is a [placeholder](State::placeholder).
    pub(crate) fn is_discarded(&self) -> bool {
        self.0.is_discarded.load(Ordering::Relaxed)
    }

    /// Replaces the state with what `new` makes of it, and deletes its value files once nothing
    /// uses them. No manifest may list them.
    ///
    /// # Errors
    /// Fails if applying an entry has failed.
    pub(crate) fn replace(
        &self,
        watches: &Watches,
        new: impl FnOnce(&State) -> State,
    ) -> io::Result<()> {
        // Free the old state in the background without waiting.
        drop(background::dispose(self.swap(watches, new)?));
        Ok(())
    }

    /// Like [`StateHandle::replace`], but returns the old state and its view.
    fn swap(
        &self,
        watches: &Watches,
        new: impl FnOnce(&State) -> State,
    ) -> io::Result<(State, Option<View>)> {
        let (old, old_view, wakeups) = {
            let mut current = self.lock()?;
            let new = new(&current);
            // A swapped checkpoint has the same contents, which need no new confirmation.
            if new.is_discarded || new.last_applied != current.last_applied {
                self.0.is_confirmed.store(false, Ordering::SeqCst);
            }
            let old = std::mem::replace(&mut *current, new);
            // Also take the old view, so that it can be freed once it is unpublished.
            let old_view = self.latest_view();
            self.request_view();
            self.publish_progress(&current);
            (old, old_view, watches.restart(&current))
        };
        wakeups.wake();
        // This includes the value files that no checkpoint has listed yet.
        old.history.log.mark_obsolete();
        Ok((old, old_view))
    }

    /// Discards the checkpoint and replaces the state with a placeholder until a snapshot arrives.
    /// Blocks on I/O. See `hearthdb_storage::checkpoint::discard` for when this is safe.
    pub(crate) fn discard(&self, checkpoints: &Checkpoints, watches: &Watches) -> io::Result<()> {
        checkpoints.discard()?;
        let (old, _) = self.swap(watches, |old| {
            State::placeholder(old.last_applied, Arc::clone(&old.membership))
        })?;
        *self.0.discarded.lock() = Arc::downgrade(&old.lineage);
        self.held_views()
            .abort_all("aborted, because this node needs a snapshot. Use another node");
        Ok(())
    }

    /// Returns whether a view still keeps a discarded state in memory.
    pub(crate) fn has_discarded_view(&self) -> bool {
        self.0.discarded.lock().strong_count() > 0
    }

    /// Calls `read` on the live state without creating a view, so later updates need not copy
    /// anything. This blocks the apply loop, so use it only to read a few values.
    pub(crate) fn with_state<T>(&self, read: impl FnOnce(&State) -> T) -> T {
        read(&self.lock_unchecked())
    }

    /// Returns the records whose stored values may decide `command`, as of the last applied entry.
    pub(crate) fn deciding_values(&self, command: &DecodedCommand) -> Vec<PinnedRecord> {
        match &command.deciding_ranges()[..] {
            [] => Vec::new(),
            ranges => self.with_state(|state| state.deciding_values(ranges)),
        }
    }

    /// Calls `update` on the live state. It may change only what is local to this node, such as the
    /// files of the value log. Unpublishes the view, which would keep the previous ones.
    pub(crate) fn update_local_state<T>(&self, update: impl FnOnce(&mut State) -> T) -> T {
        let mut state = self.lock_unchecked();
        self.0.view.store(None);
        let result = update(&mut state);
        self.publish_memory_usage(&state);
        result
    }

    /// Freezes the state and its dirty set for a checkpoint. The view is not published, because
    /// readers would retain it.
    ///
    /// # Errors
    /// Fails if applying an entry failed or panicked, because a partially applied entry must not
    /// reach the disk.
    pub(crate) fn freeze(&self) -> io::Result<FrozenState> {
        Ok(self.lock()?.freeze())
    }

    /// Records that openraft has started. Entries applied from now on are new, not replayed.
    pub(crate) fn mark_started(&self) {
        self.0.raft_started.store(true, Ordering::Relaxed);
    }

    pub(super) fn has_started(&self) -> bool {
        self.0.raft_started.load(Ordering::Relaxed)
    }

    /// Returns the most recently published view, if it is still retained.
    pub(super) fn latest_view(&self) -> Option<View> {
        self.0.view.load_full()
    }

    /// Returns a view that includes every entry whose reply was sent before the call.
    pub(crate) fn view(&self) -> View {
        self.0.activity.record();
        self.request_view();
        if let Some(view) = self.latest_view()
            && view.applied_index() >= self.applied_index()
        {
            return view;
        }
        // If applying an entry panicked, Raft is down. The partially applied entry is never
        // acknowledged, and the node stops.
        let state = self.lock_unchecked();
        match self.latest_view() {
            // Another reader published a view while this one waited for the lock.
            Some(view) if view.applied_index() >= state.applied_index() => view,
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

    /// Waits for the first view that includes `revision`. The caller is responsible for the
    /// timeout.
    pub(crate) async fn view_at_revision(&self, revision: u64) -> View {
        self.request_view();
        // The sender lives in `self`.
        drop(self.subscribe().wait_for(|_| self.revision() >= revision).await);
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

    /// Copies the parts of `state` that can be read without the lock.
    fn store_counters(&self, state: &State) {
        // A placeholder has an empty policy, which would be taken for open access.
        if !state.is_discarded && !Arc::ptr_eq(&state.policy, &self.policy()) {
            self.0.policy.store(Arc::clone(&state.policy));
            self.0.policy_changes.send_replace(());
        }
        if !Arc::ptr_eq(&state.indexes, &self.indexes()) {
            self.0.indexes.store(Arc::clone(&state.indexes));
            self.0.index_changes.notify_one();
        }
        self.0.feature_level.store(state.feature_level(), Ordering::SeqCst);
        self.0.data_bytes.store(state.data_bytes, Ordering::Relaxed);
        self.publish_memory_usage(state);
        self.0.cached_responses.store(state.cached_responses.len() as u64, Ordering::Relaxed);
        self.0.cached_response_bytes.store(state.idempotency_bytes(), Ordering::Relaxed);
        self.0.clock_ms.store(state.clock_ms, Ordering::Relaxed);
        self.0.is_discarded.store(state.is_discarded, Ordering::Relaxed);
        self.0.next_expiry_ms.store(state.next_expiry_ms(), Ordering::Relaxed);
        self.0.applied.store(state.applied_index(), Ordering::SeqCst);
        self.0.revision.store(state.revision(), Ordering::SeqCst);
        self.0.compacted_revision.store(state.compacted_revision(), Ordering::Relaxed);
    }

    /// Announces the progress of `state` after a change, and publishes a view if one was requested.
    pub(super) fn publish_progress(&self, state: &State) {
        self.0.activity.record();
        // Store the index before publishing the view. Once a reader has seen the view, neither it
        // nor another node may observe a lower index, because a read would then wait only for that
        // lower index.
        self.store_counters(state);
        if self.0.view_requested.swap(false, Ordering::SeqCst) {
            self.publish(state);
        } else {
            self.0.view.store(None);
        }
        self.0.applied_index.send_replace(state.applied_index());
    }

    /// A large delete holds the lock for seconds. Its waiters must not occupy every worker thread,
    /// because heartbeats would stop.
    fn lock_unchecked(&self) -> StateGuard<'_> {
        let state = &self.0.state;
        let guard = state.try_lock_for(LOCK_WAIT_MAX).unwrap_or_else(|| in_place(|| state.lock()));
        StateGuard { guard, has_failed: &self.0.has_failed }
    }

    pub(super) fn lock(&self) -> io::Result<StateGuard<'_>> {
        let state = self.lock_unchecked();
        if self.0.has_failed.load(Ordering::Relaxed) {
            return Err(io::Error::other("applying an entry failed"));
        }
        Ok(state)
    }
}
