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
//!
//! Bulk work alternates between reading a page and writing it, and would make every page copy. A view
//! that so few readers have taken is therefore withdrawn before the next batch, unless the last one had an
//! ordinary write. The checks that admit a write [peek](StateHandle::peek) instead of taking one.
//!
//! **No state.** A node can be [without a state](Slot). Every method that reads one then returns `None`,
//! and the counters keep their last values, except for the memory, the applied index and the feature level.

use std::io;
use std::mem::DropGuard;
use std::ops::{Deref, DerefMut};
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU8, AtomicU16, AtomicU64, Ordering};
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
use hearthdb_state::state::progress::Progress;
use hearthdb_state::state::record::PinnedRecord;
use hearthdb_state::types::member::cluster_feature_level;
use hearthdb_state::types::raft::{SnapshotMeta, StoredMembership};
use hearthdb_state::watch::Watches;
use hearthdb_storage::checkpoint::Checkpoints;
use hearthdb_storage::hash_check::HashChecks;
use hearthdb_storage::held_views::HeldViews;
use hearthdb_storage::quarantine::Quarantine;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, OwnedMutexGuard, watch};

use crate::clock::cluster_clock::BootTime;
use crate::consensus::memory_pressure::MemoryPressure;
use crate::consensus::state_machine::slot::{Absent, Slot, StateSummary};

/// Time after which a task that waits for the state hands its thread's other tasks over.
const LOCK_WAIT_MAX: Duration = Duration::from_millis(20);

/// A view that was taken more often than this since the last batch stays published during the next one.
/// One client takes up to two between its writes.
const RARE_VIEWS_MAX: u8 = 2;

/// A shared handle to the live state. Provides the latest view and a way to wait for a newer one.
#[derive(Clone)]
pub(crate) struct StateHandle(Arc<Shared>);

#[derive(Default)]
struct Shared {
    /// Locked while a batch is applied or a view is created.
    slot: Mutex<Slot>,
    /// The latest view, or `None` if entries were applied after it was published.
    view: ArcSwapOption<State>,
    /// Whether a reader has taken a view since the last one was published, or is waiting for the
    /// next.
    view_requested: AtomicBool,
    /// The approximate number of views taken since the last batch, up to one above [`RARE_VIEWS_MAX`].
    views_taken: AtomicU8,
    /// Log index of the last entry applied.
    applied: AtomicU64,
    /// The applied index as a channel, for tasks that wait on it.
    applied_index: watch::Sender<u64>,
    progress: Progress,
    /// Whether a task has waited for `slot` for [`LOCK_WAIT_MAX`], and none has got it since.
    is_lock_slow: AtomicBool,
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
    /// The [`BootTime`] of the last ordinary write, or of the last read by a client of this node.
    last_request_ms: AtomicI64,
    data_bytes: AtomicU64,
    memory_bytes: AtomicU64,
    tombstone_bytes: AtomicU64,
    freed_bytes: AtomicU64,
    memory_pressure: MemoryPressure,
    cached_responses: AtomicU64,
    cached_response_bytes: AtomicU64,
    clock_ms: AtomicU64,
    next_expiry_ms: AtomicU64,
    has_state: AtomicBool,
    /// See [`StateHandle::frozen_index`].
    frozen_index: AtomicU64,
    /// See [`StateHandle::blocked_index`].
    blocked_index: AtomicU64,
    raft_started: AtomicBool,
    /// Whether applying an entry failed, which may have left it partially applied. Read it
    /// only while `slot` is locked.
    has_failed: AtomicBool,
    hash_checks: HashChecks,
    held_views: HeldViews,
    /// The [`State::lineage`] of the state that was last unloaded.
    unloaded: Mutex<Weak<()>>,
    quarantine: Quarantine,
    activity: Arc<Activity>,
    apply_lock: Arc<tokio::sync::Mutex<()>>,
    are_checkpoints_suspended: AtomicBool,
}

/// The locked slot. A panic marks it as failed, because the mutex has no poisoning.
pub(super) struct StateGuard<'a> {
    guard: MutexGuard<'a, Slot>,
    has_failed: &'a AtomicBool,
}

impl Deref for StateGuard<'_> {
    type Target = Slot;

    fn deref(&self) -> &Slot {
        &self.guard
    }
}

impl DerefMut for StateGuard<'_> {
    fn deref_mut(&mut self) -> &mut Slot {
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
            slot: Mutex::new(Slot::Loaded(Box::new(State::from_checkpointed(&view)))),
            applied_index: watch::Sender::new(view.applied_index()),
            ..Shared::default()
        }));
        handle.store_counters(&view);
        handle.0.view.store(Some(view));
        handle
    }

    /// Creates the handle of a node that has discarded the checkpoint `meta`.
    pub(crate) fn without_state(meta: SnapshotMeta) -> Self {
        let slot = Mutex::new(Slot::Absent(Absent::after(meta)));
        let handle = Self(Arc::new(Shared { slot, ..Shared::default() }));
        handle.publish_slot(&handle.lock_unchecked());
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

    /// Waits for the exclusive right to apply entries to the state, to freeze it or to replace it. Unlike
    /// the lock of the state, it is held during I/O.
    pub(crate) async fn lock_apply(&self) -> OwnedMutexGuard<()> {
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

    /// Returns the count that also advances within an entry.
    pub(crate) fn progress(&self) -> &Progress {
        &self.0.progress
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

    /// Records that a linearizable read has returned a view.
    pub(crate) fn confirm(&self) {
        if !self.is_confirmed() {
            self.0.is_confirmed.store(true, Ordering::SeqCst);
        }
    }

    pub(crate) fn is_confirmed(&self) -> bool {
        self.0.is_confirmed.load(Ordering::SeqCst) && self.has_state()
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
        if self.0.ordinary_writes.swap(count, Ordering::Relaxed) != count {
            self.record_request();
        }
    }

    pub(crate) fn record_request(&self) {
        let now_ms = BootTime::now().as_ms();
        // Most requests find it set, and need not write to the cache line.
        if self.0.last_request_ms.load(Ordering::Relaxed) != now_ms {
            self.0.last_request_ms.store(now_ms, Ordering::Relaxed);
        }
    }

    /// Returns the time since the last ordinary write, or the last read by a client of this node.
    pub(crate) fn time_since_request(&self) -> Duration {
        let last_ms = self.0.last_request_ms.load(Ordering::Relaxed);
        Duration::from_millis(BootTime::now().as_ms().abs_diff(last_ms))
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

    /// Returns [`State::freed_bytes`] as of the last applied entry.
    pub(crate) fn freed_bytes(&self) -> u64 {
        self.0.freed_bytes.load(Ordering::Relaxed)
    }

    pub(crate) fn memory_pressure(&self) -> &MemoryPressure {
        &self.0.memory_pressure
    }

    fn publish_memory_usage(&self, state: &State) {
        let (shared, order) = (&self.0, Ordering::Relaxed);
        shared.memory_bytes.store(state.memory_bytes, order);
        shared.tombstone_bytes.store(state.history.tombstone_bytes, order);
        shared.freed_bytes.store(state.freed_bytes, order);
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

    /// Returns whether this node has a state. It may lose it at any time.
    pub(crate) fn has_state(&self) -> bool {
        self.0.has_state.load(Ordering::SeqCst)
    }

    /// Returns the log index at which the state was last frozen for a checkpoint.
    pub(crate) fn frozen_index(&self) -> u64 {
        self.0.frozen_index.load(Ordering::SeqCst)
    }

    /// Returns the last membership that was applied or skipped.
    pub(crate) fn membership(&self) -> Arc<StoredMembership> {
        Arc::clone(self.lock_unchecked().position().1)
    }

    /// Returns the summary of the state, or of the one that was unloaded. Its index is behind
    /// [`StateHandle::applied_index`] once entries have been skipped.
    pub(crate) fn summary(&self) -> Option<StateSummary> {
        self.lock_unchecked().summary()
    }

    /// Makes `new` the live state, and deletes the previous one's value files once nothing uses them. No
    /// manifest may list them.
    ///
    /// # Errors
    /// Fails if applying an entry has failed.
    pub(crate) fn replace(&self, watches: &Watches, new: State) -> io::Result<()> {
        let old = self.swap(self.lock()?, watches, Slot::Loaded(Box::new(new)));
        // This includes the value files that no checkpoint has listed yet.
        old.0.value_log().mark_obsolete();
        // Free the old state in the background without waiting.
        drop(background::dispose(old));
        Ok(())
    }

    /// Frees the state, if there is one, and keeps its files. Aborts the backups and hash checks.
    /// Blocks while it frees the memory.
    ///
    /// # Errors
    /// Fails if applying an entry has failed.
    pub(crate) fn unload(&self, watches: &Watches) -> io::Result<()> {
        let slot = self.lock()?;
        let Some(state) = slot.state() else { return Ok(()) };
        *self.0.unloaded.lock() = Arc::downgrade(&state.lineage);
        let absent = Slot::Absent(Absent::in_place_of(state));
        self.swap(slot, watches, absent);
        self.held_views()
            .abort_all("aborted, because this node replaces its data. Use another node");
        Ok(())
    }

    /// Discards the checkpoint and the state, until a snapshot arrives. Blocks on I/O. See
    /// `hearthdb_storage::checkpoint::discard` for when this is safe.
    pub(crate) fn discard(&self, checkpoints: &Checkpoints, watches: &Watches) -> io::Result<()> {
        checkpoints.discard()?;
        self.unload(watches)?;
        self.delete_unloaded_values(0);
        Ok(())
    }

    /// Deletes the unloaded state's value files from `address` on, and keeps the others on disk.
    pub(crate) fn delete_unloaded_values(&self, address: u64) {
        let log = match &mut *self.lock_unchecked() {
            Slot::Loaded(_) => return,
            Slot::Absent(absent) => std::mem::take(&mut absent.value_log),
        };
        log.tail(address).mark_obsolete();
    }

    /// Puts `new` in `slot`, and returns the old contents and their view.
    fn swap(&self, mut slot: StateGuard<'_>, watches: &Watches, new: Slot) -> (Slot, Option<View>) {
        // A swapped checkpoint has the same contents, which need no new confirmation.
        if new.state().is_none() || new.summary() != slot.summary() {
            self.0.is_confirmed.store(false, Ordering::SeqCst);
        }
        let old = (std::mem::replace(&mut *slot, new), self.latest_view());
        self.request_view();
        self.publish_slot(&slot);
        // Without a history, the watchers wait where they are.
        let wakeups = watches.restart(slot.state().unwrap_or(&State::default()));
        drop(slot);
        wakeups.wake();
        old
    }

    /// Returns whether a view still keeps an unloaded state in memory.
    pub(crate) fn has_unloaded_view(&self) -> bool {
        self.0.unloaded.lock().strong_count() > 0
    }

    /// Calls `read` on the live state without creating a view, so later updates need not copy
    /// anything. This blocks the apply loop, so use it only to read a few values.
    pub(crate) fn with_state<T>(&self, read: impl FnOnce(&State) -> T) -> Option<T> {
        self.lock_unchecked().state().map(read)
    }

    /// Like [`StateHandle::with_state`], but returns `None` instead of waiting for a long entry.
    pub(crate) fn try_with_state<T>(&self, read: impl FnOnce(&State) -> T) -> Option<T> {
        self.0.slot.try_lock_for(LOCK_WAIT_MAX)?.state().map(read)
    }

    /// Calls `read` on the published view if that is current, or else like [`StateHandle::with_state`].
    /// It makes no later batch publish one.
    pub(crate) fn peek<T>(&self, read: impl FnOnce(&State) -> T) -> Option<T> {
        match self.latest_view().filter(|view| view.applied_index() >= self.applied_index()) {
            Some(view) => Some(read(&view)),
            None => self.with_state(read),
        }
    }

    /// Withdraws the view if few readers have taken it, so that the next batch need not copy the trees.
    /// The state must be locked.
    pub(super) fn withdraw_rare_view(&self) {
        if self.0.views_taken.swap(0, Ordering::Relaxed) <= RARE_VIEWS_MAX {
            self.0.view.store(None);
        }
    }

    /// Returns the records whose stored values may decide `command`, as of the last applied entry.
    pub(crate) fn deciding_values(&self, command: &DecodedCommand) -> Vec<PinnedRecord> {
        match &command.deciding_ranges()[..] {
            [] => Vec::new(),
            ranges => self.with_state(|state| state.deciding_values(ranges)).unwrap_or_default(),
        }
    }

    /// Calls `update` on the live state. It may change only what is local to this node, such as the
    /// files of the value log. Unpublishes the view, which would keep the previous ones.
    pub(crate) fn update_local_state<T>(&self, update: impl FnOnce(&mut State) -> T) -> Option<T> {
        let mut slot = self.lock_unchecked();
        let state = slot.state_mut()?;
        self.0.view.store(None);
        let result = update(state);
        self.publish_memory_usage(state);
        Some(result)
    }

    /// Freezes the state and its dirty set for a checkpoint. The view is not published, because
    /// readers would retain it.
    ///
    /// # Errors
    /// Fails if applying an entry failed or panicked, because a partially applied entry must not
    /// reach the disk.
    pub(crate) fn freeze(&self) -> io::Result<Option<FrozenState>> {
        Ok(self.lock()?.state_mut().map(|state| {
            self.0.frozen_index.store(state.applied_index(), Ordering::SeqCst);
            state.freeze()
        }))
    }

    /// Records that an entry may be partly applied. The state must be locked.
    pub(super) fn mark_failed(&self) {
        self.0.has_failed.store(true, Ordering::Relaxed);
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
    pub(crate) fn view(&self) -> Option<View> {
        self.0.activity.record();
        if let taken @ ..=RARE_VIEWS_MAX = self.0.views_taken.load(Ordering::Relaxed) {
            self.0.views_taken.store(taken + 1, Ordering::Relaxed);
        }
        self.request_view();
        if let Some(view) = self.latest_view()
            && view.applied_index() >= self.applied_index()
        {
            return Some(view);
        }
        // If applying an entry panicked, Raft is down. The partially applied entry is never
        // acknowledged, and the node stops.
        let slot = self.lock_unchecked();
        let state = slot.state()?;
        Some(match self.latest_view() {
            // Another reader published a view while this one waited for the lock.
            Some(view) if view.applied_index() >= state.applied_index() => view,
            _ => self.publish(state),
        })
    }

    /// Waits for the first view that includes log index `index`. The caller is responsible for the
    /// timeout.
    pub(crate) async fn view_at(&self, index: u64) -> Option<View> {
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
    pub(crate) async fn view_at_revision(&self, revision: u64) -> Option<View> {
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
        if !Arc::ptr_eq(&state.policy, &self.policy()) {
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
        self.0.has_state.store(true, Ordering::SeqCst);
        self.0.next_expiry_ms.store(state.next_expiry_ms(), Ordering::Relaxed);
        self.0.applied.store(state.applied_index(), Ordering::SeqCst);
        self.0.revision.store(state.revision(), Ordering::SeqCst);
        self.0.compacted_revision.store(state.compacted_revision(), Ordering::Relaxed);
    }

    /// Like [`StateHandle::publish_progress`], for a node that may have no state.
    pub(super) fn publish_slot(&self, slot: &Slot) {
        if let Some(state) = slot.state() {
            return self.publish_progress(state);
        }
        let (last_skipped, membership) = slot.position();
        let level = cluster_feature_level(membership.nodes().map(|(_, member)| member));
        let index = last_skipped.map_or(0, |id| id.index);
        self.0.has_state.store(false, Ordering::SeqCst);
        self.0.view.store(None);
        self.publish_memory_usage(&State::default());
        self.0.feature_level.store(level, Ordering::SeqCst);
        self.0.applied.store(index, Ordering::SeqCst);
        self.0.applied_index.send_replace(index);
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
        let Shared { slot, is_lock_slow, .. } = &*self.0;
        // The waits of many tasks would add up.
        let wait =
            || (!is_lock_slow.load(Ordering::Relaxed)).then(|| slot.try_lock_for(LOCK_WAIT_MAX))?;
        let guard = slot.try_lock().or_else(wait).unwrap_or_else(|| {
            is_lock_slow.store(true, Ordering::Relaxed);
            let guard = in_place(|| slot.lock());
            is_lock_slow.store(false, Ordering::Relaxed);
            guard
        });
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
