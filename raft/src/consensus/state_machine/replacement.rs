//! Replaces this node's state with another member's checkpoint. A snapshot and a repair both take
//! these steps:
//!
//! 1. The caller receives the files beside the node's own, and verifies them on disk.
//! 2. If two states do not fit in memory, the node [unloads](StateHandle::unload) its own. It then
//!    serves no reads and skips the entries that it would apply, but its log keeps accepting them.
//! 3. It loads the checkpoint.
//! 4. It installs the checkpoint, by replacing the manifest. Raft does that for a snapshot, which is
//!    ahead of the node. For a repair, the node [swaps](Replacer::swap) it in without Raft noticing.
//!
//! Until the last step, the node's own files are untouched. After a failure it therefore loads them
//! again, and so does a restart.
//!
//! **Swapping.** If the checkpoint ends at entry 100 and the node has reached 130, it applies entries
//! 101 to 130 of its log to the loaded state. Both states are then equal, except for their files.
//!
//! **Safety.** The checkpoint must be newer than every state that this node has frozen. A checkpoint in
//! progress then finds itself outdated, and never adds the old state's addresses to the new manifest.
//! Nor can the log have been purged beyond the checkpoint.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use hearthdb_io::threads::background::{Priority, run_with_priority};
use hearthdb_io::threads::blocking::blocking;
use hearthdb_state::state::contents::State;
use hearthdb_state::state::history::Changes;
use hearthdb_state::state::value_reads::ReadMode;
use hearthdb_state::watch::Watches;
use hearthdb_storage::checkpoint::Checkpoints;
use hearthdb_storage::checkpoint::incoming::{ReceivedSnapshot, StagedCheckpoint};
use hearthdb_storage::log::LogStore;
use hearthdb_storage::spare::SpareFiles;
use tokio::sync::{Mutex, Notify, watch};
use tokio::time::{Instant, sleep, timeout};

use crate::consensus::state_machine::{DecodedEntry, StateHandle, apply_entry};

/// Size of the replayed changes at which they are written to disk.
const BUFFERED_BYTES_MAX: u64 = 32 << 20;
/// Time for the views of an unloaded state to end. Only an application's closure keeps one for long.
const VIEW_TIMEOUT: Duration = Duration::from_secs(60);
/// Time for this node to reach the last entry of another member's checkpoint.
const APPLY_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Replaces the state, one checkpoint at a time.
pub(crate) struct Replacer {
    pub(crate) live: StateHandle,
    pub(crate) log: LogStore,
    pub(crate) checkpoints: Arc<Checkpoints>,
    pub(crate) watches: Arc<Watches>,
    pub(crate) spares: SpareFiles,
    /// Maximum memory of a state that is kept while another is loaded.
    pub(crate) second_state_bytes_max: u64,
    pub(crate) scrub_request: Arc<Notify>,
    /// Receives the reason to stop the node.
    pub(crate) failure: watch::Sender<Option<String>>,
    /// Held during a replacement, including the return to the node's own files.
    pub(crate) turn: Mutex<()>,
    /// Notified when the leader offers a snapshot that is ahead of this node's log.
    pub(crate) snapshot_offered: Notify,
}

impl Replacer {
    /// Returns whether a replacement would unload the state.
    pub(crate) fn must_unload(&self) -> bool {
        self.live.with_state(|state| state.memory_bytes) > Some(self.second_state_bytes_max)
    }

    /// Waits until no replacement is in progress.
    pub(crate) async fn wait_until_idle(&self) {
        drop(self.turn.lock().await);
    }

    /// Fails if `staged` lacks a value that this node can still read, because that may be the last copy.
    /// The sender's repair requests it, and a later checkpoint has it. Blocks on disk I/O.
    pub(crate) fn check_no_value_is_lost(&self, staged: &StagedCheckpoint) -> io::Result<()> {
        let own = self.live.with_state(State::clone).filter(|own| own.stored_bytes > 0);
        let Some(own) = own else { return Ok(()) };
        let is_shared =
            |key: &[u8], revision| own.get(key).is_some_and(|it| it.revision == revision);
        for key in self.checkpoints.unreadable_values(staged, is_shared)?.keys() {
            if own.pin(key).is_some_and(|it| it.read_uncached().is_ok()) {
                return Err(last_copy_error("the checkpoint", &key.to_string_lossy()));
            }
        }
        Ok(())
    }

    /// Loads `staged`, which the caller has verified, and passes it to `install`. Returns to this node's
    /// own files if that does not replace the state. Continues even if the result is dropped.
    pub(crate) async fn replace<T, F>(
        self: &Arc<Self>,
        staged: StagedCheckpoint,
        install: impl FnOnce(ReceivedSnapshot) -> F + Send + 'static,
    ) -> io::Result<T>
    where
        T: Send + 'static,
        F: Future<Output = io::Result<T>> + Send,
    {
        let this = Arc::clone(self);
        let replace = async move {
            let _turn = this.turn.lock().await;
            let installed = async {
                let received = this.load(staged).await?;
                tokio::select! {
                    biased;
                    installed = install(received) => installed,
                    error = this.unload_when_blocked() => Err(error),
                }
            };
            let installed = installed.await;
            if let Err(error) = this.return_to_own_files().await {
                tracing::error!(%error, "failed to load this node's own checkpoint again");
            }
            // Only the scrub finds damage in files that were just opened.
            this.scrub_request.notify_one();
            installed
        };
        tokio::spawn(replace).await?
    }

    async fn load(self: &Arc<Self>, staged: StagedCheckpoint) -> io::Result<ReceivedSnapshot> {
        self.check_is_newer(staged.index())?;
        if self.must_unload() {
            let this = Arc::clone(self);
            blocking(move || this.live.unload(&this.watches)).await??;
            tracing::warn!(
                "unloaded this node's state, because a second one does not fit in memory"
            );
        }
        self.wait_for_unloaded_views().await;
        let this = Arc::clone(self);
        blocking(move || {
            let received = this.checkpoints.load_received(staged)?;
            this.spares.save_from_log(&this.log, received.view()).map(|()| received)
        })
        .await?
    }

    fn check_is_newer(&self, index: u64) -> io::Result<()> {
        (index >= self.index_min())
            .ok_or_else(|| io::Error::other("this node has started a newer checkpoint meanwhile"))
    }

    /// Returns the lowest log index of a checkpoint that can replace this node's.
    pub(crate) fn index_min(&self) -> u64 {
        self.live.frozen_index().max(self.checkpoints.last_position().index()) + 1
    }

    /// An apply loop that waits for a lost value holds the lock that an installation needs, until the
    /// state is gone. Returns only an error.
    async fn unload_when_blocked(&self) -> io::Error {
        loop {
            if self.live.blocked_index().is_some()
                && let Err(error) = self.live.unload(&self.watches)
            {
                return error;
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits until an unloaded state is freed.
    async fn wait_for_unloaded_views(&self) {
        let deadline = Instant::now() + VIEW_TIMEOUT;
        while self.live.has_unloaded_view() {
            if Instant::now() >= deadline {
                tracing::warn!(
                    "loading a checkpoint although a transaction still has the old state"
                );
                break;
            }
            self.checkpoints.unthrottle();
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits until this node has applied or skipped the entry `index`. Fails if it needs a snapshot for
    /// that, which it cannot receive while the caller keeps a staged checkpoint.
    pub(crate) async fn wait_until_applied(&self, index: u64) -> io::Result<()> {
        let mut applied = self.live.subscribe();
        let reached = timeout(APPLY_TIMEOUT, applied.wait_for(|applied| *applied >= index));
        let is_reached = tokio::select! {
            biased;
            reached = reached => reached.is_ok(),
            () = self.snapshot_offered.notified() => false,
        };
        is_reached.ok_or_else(|| io::Error::other("this node is behind the member's checkpoint"))
    }

    /// Installs `received` once it has caught up with this node. Stops the node if the manifest
    /// cannot be written.
    pub(crate) async fn swap(self: Arc<Self>, received: ReceivedSnapshot) -> io::Result<()> {
        let index = received.view().applied_index();
        self.wait_until_applied(index).await?;
        let state = State::from_checkpointed(received.view());
        self.catch_up_and_publish(state, move |this, replica| {
            this.check_is_newer(index)?;
            // From here on, the manifest may list the files.
            let state = std::mem::take(&mut replica.state);
            this.checkpoints.install(received).map(|()| state).inspect_err(|error| {
                this.failure.send_replace(Some(format!("failed to replace the manifest: {error}")));
            })
        })
        .await
    }

    /// Loads this node's own checkpoint and replays its log, if the state is unloaded.
    async fn return_to_own_files(self: &Arc<Self>) -> io::Result<()> {
        let has_files = !self.checkpoints.last_position().is_discarded;
        if self.live.has_state() || !has_files || self.failure.borrow().is_some() {
            return Ok(());
        }
        self.wait_for_unloaded_views().await;
        let checkpoints = Arc::clone(&self.checkpoints);
        let state = State::from_checkpointed(&blocking(move || checkpoints.reload()).await??);
        // The replay writes these changes again.
        self.live.delete_unloaded_values(state.history.log.end());
        self.catch_up_and_publish(state, |_, replica| Ok(std::mem::take(&mut replica.state)))
            .await?;
        tracing::warn!("returned to this node's own checkpoint");
        Ok(())
    }

    /// Replays the log on `state`, and makes the result of `commit` the live state. Delays the apply loop
    /// while it replays the last entries.
    async fn catch_up_and_publish(
        self: &Arc<Self>,
        state: State,
        commit: impl FnOnce(&Self, &mut Replica) -> io::Result<State> + Send + 'static,
    ) -> io::Result<()> {
        let (this, checkpointed_end) = (Arc::clone(self), state.history.log.end());
        let mut replica = Replica { state, checkpointed_end };
        let catch_up = move || this.catch_up(&mut replica.state).map(|()| replica);
        let mut replica = run_with_priority("repair", Priority::Normal, catch_up).await?;
        let (this, guard) = (Arc::clone(self), self.live.lock_apply().await);
        // The thread owns the guard, so that not even a shutdown can freeze the old state in between.
        let finish = move || {
            let _guard = guard;
            this.replay(&mut replica.state)?;
            let state = commit(&this, &mut replica)?;
            this.live.replace(&this.watches, state)
        };
        run_with_priority("repair", Priority::Normal, finish).await
    }

    /// Replays entries beside the apply loop, for as long as each pass halves the backlog.
    fn catch_up(&self, state: &mut State) -> io::Result<()> {
        let mut previous_backlog = u64::MAX;
        loop {
            let backlog = self.live.applied_index().saturating_sub(state.applied_index());
            if backlog >= previous_backlog / 2 {
                return Ok(());
            }
            previous_backlog = backlog;
            self.replay(state)?;
        }
    }

    /// Applies the entries that this node has reached at this moment. Fails if `state` differs from this
    /// node's at the last entry that it has applied.
    fn replay(&self, state: &mut State) -> io::Result<()> {
        if let Some(own) = self.live.summary() {
            self.replay_through(state, own.applied_index)?;
            if state.applied_index() == own.applied_index && state.hash != own.hash {
                return Err(io::Error::other("the checkpoint's data differs from this node's"));
            }
        }
        self.replay_through(state, self.live.applied_index())
    }

    fn replay_through(&self, state: &mut State, last_index: u64) -> io::Result<()> {
        while let next_index = state.last_applied.map_or(0, |id| id.index + 1)
            && next_index <= last_index
        {
            let entries = self.log.read_piece(next_index, last_index + 1)?;
            if entries.first().is_none_or(|entry| entry.log_id.index != next_index) {
                return Err(io::Error::other(format!(
                    "entry {next_index} is no longer in the log"
                )));
            }
            for entry in entries {
                let mut changes = Changes::default();
                changes.reads.mode = ReadMode::Deferred;
                apply_entry(
                    state,
                    DecodedEntry::new(entry),
                    &mut changes,
                    tokio::time::Instant::now(),
                )?;
                let value_log = &mut state.history.log;
                if value_log.unfinished_tail().buffered_bytes() > BUFFERED_BYTES_MAX {
                    value_log.seal();
                    value_log.persist(self.checkpoints.value_directory(), 0)?;
                }
            }
        }
        Ok(())
    }
}

/// A loaded state that is catching up. Dropping it deletes the value files that it has added.
struct Replica {
    state: State,
    /// The end of the value log in its checkpoint.
    checkpointed_end: u64,
}

impl Drop for Replica {
    fn drop(&mut self) {
        self.state.history.log.tail(self.checkpointed_end).mark_obsolete();
    }
}

/// Returns the reason why this node keeps its state, although `holder` offers a newer one.
pub(crate) fn last_copy_error(holder: &str, key: &str) -> io::Error {
    io::Error::other(format!(
        "{holder} lacks the value of {key:?}, of which this node may have the last copy. If that is \
         not repaired within a minute, read the key and write it again"
    ))
}
