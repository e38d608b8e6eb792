//! Swaps this node's checkpoint for another member's, without Raft noticing.
//!
//! A snapshot is ahead of the node that installs it. This checkpoint is not, because the node has kept
//! applying entries during the transfer. If the checkpoint ends at entry 100 and the node has reached
//! 130, it therefore applies entries 101 to 130 to the received state too. Both states are then equal,
//! except for their files, so one can take the place of the other.
//!
//! **Safety.** As with a snapshot, the checkpoint must be newer than every state that this node has
//! frozen. A checkpoint in progress then finds itself outdated, and never adds the old state's addresses
//! to the new manifest. Nor can the log have been purged beyond the checkpoint.

use std::io;
use std::sync::Arc;

use hearthdb_io::threads::background::{Priority, run_with_priority};
use hearthdb_state::state::contents::State;
use hearthdb_state::state::history::Changes;
use hearthdb_state::state::value_reads::ReadMode;
use hearthdb_state::watch::Watches;
use hearthdb_storage::checkpoint::Checkpoints;
use hearthdb_storage::checkpoint::incoming::ReceivedSnapshot;
use hearthdb_storage::log::LogStore;

use crate::consensus::state_machine::{DecodedEntry, StateHandle, apply_entry};

/// Size of the replayed changes at which they are written to disk.
const BUFFERED_BYTES_MAX: u64 = 32 << 20;

/// The reason why a checkpoint was not swapped in.
#[derive(Debug)]
pub(crate) enum SwapError {
    /// Nothing has changed, and a later attempt may succeed.
    Abandoned(io::Error),
    /// The manifest may have been replaced, so the node must stop.
    Fatal(io::Error),
}

impl From<io::Error> for SwapError {
    fn from(error: io::Error) -> Self {
        Self::Abandoned(error)
    }
}

/// A received state that is catching up with the live one. Dropping it deletes its files.
struct Replacement {
    state: State,
    live: StateHandle,
    log: LogStore,
    checkpoints: Arc<Checkpoints>,
}

impl Drop for Replacement {
    fn drop(&mut self) {
        self.state.history.log.mark_obsolete();
    }
}

impl StateHandle {
    /// Replaces the state and the checkpoint with `received`, whose last entry this node must have
    /// applied. Delays the apply loop while it replays the last entries.
    pub(crate) async fn swap_checkpoint(
        &self,
        received: ReceivedSnapshot,
        log: LogStore,
        checkpoints: Arc<Checkpoints>,
        watches: Arc<Watches>,
    ) -> Result<(), SwapError> {
        let state = State::from_checkpointed(received.view());
        let mut replacement = Replacement { state, live: self.clone(), log, checkpoints };
        let catch_up = move || replacement.catch_up().map(|()| replacement);
        let mut replacement = run_with_priority("repair", Priority::Normal, catch_up).await?;
        let guard = self.lock_apply().await;
        // The thread owns the guard, so that not even a shutdown can freeze the old state in between.
        let finish = move || {
            let installed = replacement.install(received, guard.frozen_index, &watches);
            drop(guard);
            Ok(installed)
        };
        run_with_priority("repair", Priority::Normal, finish).await?
    }
}

impl Replacement {
    /// Replays entries beside the apply loop, for as long as each pass halves the backlog.
    fn catch_up(&mut self) -> io::Result<()> {
        let mut previous_backlog = u64::MAX;
        loop {
            let backlog = self.live.applied_index().saturating_sub(self.state.applied_index());
            if backlog >= previous_backlog / 2 {
                return Ok(());
            }
            previous_backlog = backlog;
            self.replay()?;
        }
    }

    /// Replays the last entries, and makes the state live. The caller must have the apply lock.
    fn install(
        &mut self,
        received: ReceivedSnapshot,
        frozen_index: u64,
        watches: &Watches,
    ) -> Result<(), SwapError> {
        let own_index = frozen_index.max(self.checkpoints.last_position().index());
        if received.view().applied_index() <= own_index {
            return Err(
                io::Error::other("this node has started a newer checkpoint meanwhile").into()
            );
        }
        self.replay()?;
        let summary = |state: &State| (state.last_applied, state.hash, state.is_discarded);
        if summary(&self.state) != self.live.with_state(summary) {
            return Err(io::Error::other("the member's data differs from this node's").into());
        }
        // From here on, the manifest may list the files.
        let state = std::mem::take(&mut self.state);
        self.checkpoints.install(received).map_err(SwapError::Fatal)?;
        self.live.replace(watches, |_| state).map_err(SwapError::Fatal)
    }

    /// Applies the entries that the live state has at this moment.
    fn replay(&mut self) -> io::Result<()> {
        let Self { state, live, log, checkpoints } = self;
        let last_index = live.applied_index();
        while state.applied_index() < last_index {
            let next_index = state.applied_index() + 1;
            let entries = log.read_piece(next_index, last_index + 1)?;
            if entries.first().is_none_or(|entry| entry.log_id.index != next_index) {
                return Err(io::Error::other(format!(
                    "entry {next_index} is no longer in the log"
                )));
            }
            for entry in entries {
                let mut changes = Changes::default();
                changes.reads.mode = ReadMode::Deferred;
                apply_entry(state, DecodedEntry::new(entry), &mut changes)?;
                let value_log = &mut state.history.log;
                if value_log.unfinished_tail().buffered_bytes() > BUFFERED_BYTES_MAX {
                    value_log.seal();
                    value_log.persist(checkpoints.value_directory(), 0)?;
                }
            }
        }
        Ok(())
    }
}
