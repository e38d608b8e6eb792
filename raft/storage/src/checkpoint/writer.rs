//! Writes one checkpoint: the new value files, then a journal or new bases, then the manifest.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use hearthdb_io::fs;
use hearthdb_io::sys::is_disk_full_error;
use hearthdb_io::threads::background::{self, Priority};
use hearthdb_state::snapshot::frozen_state::FrozenState;
use hearthdb_state::state::contents::State;
use hearthdb_state::state::record::Record;
use hearthdb_state::value_log::{ValueFile, ValueLog};

use crate::checkpoint::base_builder::StagedBases;
use crate::checkpoint::manifest::{JournalV1, ManifestV3};
use crate::checkpoint::position::CheckpointPosition;
use crate::checkpoint::{Checkpoints, SMALL_CHECKPOINT_BYTES_MAX, SPACE_RESERVE_BYTES, journal};
use crate::disk::files::RemoveOnDrop;
use crate::disk::space::Ballast;

impl Checkpoints {
    /// Runs [`Checkpoints::write_blocking`] on another thread. Then compacts a small index at once,
    /// or starts compaction, if either is due.
    pub async fn write(
        self: &Arc<Self>,
        frozen: FrozenState,
    ) -> io::Result<Arc<CheckpointPosition>> {
        let checkpoints = Arc::clone(self);
        let write = move || {
            let is_due = checkpoints.needs_small_compaction(&frozen.view);
            let view = is_due.then(|| Arc::clone(&frozen.view));
            let position = checkpoints.write_blocking(frozen)?;
            if let Some(view) = view {
                checkpoints.compact_small_index(&view)?;
            }
            Ok(position)
        };
        // A shutdown has a timeout, and no requests to yield to.
        let priority =
            if self.throttle_control.is_disabled() { Priority::Normal } else { Priority::Low };
        let position = background::run_with_priority("checkpoint", priority, write).await?;
        if self.compaction_input.lock().is_some() {
            let checkpoints = Arc::clone(self);
            // Compaction runs detached.
            drop(background::run("compaction", move || {
                checkpoints.compact_blocking();
                Ok(())
            }));
        }
        Ok(position)
    }

    /// Makes `frozen` durable and returns the durable position. That position is newer than
    /// `frozen` if a newer state was written or installed in the meantime, and older if the disk
    /// is full or the state was discarded. The caller must then try again with the next frozen
    /// state. Blocks on disk I/O and is throttled; see [`Checkpoints::unthrottle`].
    ///
    /// # Errors
    /// Returns any sled or file system error. The caller must stop the node.
    pub(crate) fn write_blocking(
        &self,
        mut frozen: FrozenState,
    ) -> io::Result<Arc<CheckpointPosition>> {
        let mut postponed = self.write_lock.lock();
        if let Some(error) = self.compaction_error.lock().take() {
            return Err(error);
        }
        if let Some((until, earlier)) = postponed.take()
            && until == frozen.dirty.since
        {
            frozen.dirty.prepend(earlier);
        }
        self.throttle_control.resume();
        let started = Instant::now();
        // The second round finds the new checkpoint, or the snapshot that took its place.
        loop {
            drop(self.begin_commit()?);
            let last = self.last_position();
            if last.is_discarded {
                return Ok(last);
            }
            if !self.is_needed(&frozen.view, &last) {
                self.remove_stale_incoming(last.index());
                return Ok(last);
            }
            let State { keys, history, .. } = Arc::make_mut(&mut frozen.view);
            let log = &mut history.log;
            *log = log.tail(last.value_log_end);
            let garbage = if self.is_disk_full.load(Ordering::Relaxed) {
                let values = || keys.iter().filter_map(Record::stored_value);
                log.split_off_garbage(history.compacted_revision, values)
            } else {
                ValueLog::default()
            };
            let unwritten_bytes = log.buffered_bytes();
            let is_small = unwritten_bytes <= SMALL_CHECKPOINT_BYTES_MAX;
            let space = if is_small {
                Ok(())
            } else {
                // Partially written values would keep the space that the log needs.
                (self.value_directory).check_space(unwritten_bytes + SPACE_RESERVE_BYTES)
            };
            let written = space
                .and_then(|()| log.persist(&self.value_directory, last.value_log_end))
                .and_then(|new_files| self.write_index(&mut frozen, &last, new_files));
            match written {
                Ok(()) => {
                    garbage.mark_obsolete();
                    self.duration_seconds.observe(started.elapsed().as_secs_f64());
                }
                Err(error) if is_disk_full_error(&error) => {
                    // Deletes free no space until a checkpoint includes them. A large checkpoint
                    // would take the ballast from the log, which needs it more.
                    if is_small && let Some(data_dir) = self.dir.parent() {
                        Ballast::new(data_dir).release()?;
                    }
                    *postponed = Some((frozen.view.last_applied, frozen.dirty));
                    self.wait_for_space(&error);
                    return Ok(last);
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Returns whether a checkpoint of `state` would advance or repair the one at `last`.
    fn is_needed(&self, state: &State, last: &CheckpointPosition) -> bool {
        state.last_applied > last.last_applied
            || (state.last_applied == last.last_applied && self.is_index_corrupt())
    }

    /// Writes a journal or new bases, and commits them together with `new_files`.
    fn write_index(
        &self,
        frozen: &mut FrozenState,
        last: &CheckpointPosition,
        new_files: Vec<Arc<ValueFile>>,
    ) -> io::Result<()> {
        if frozen.tracks_all_changes_since(last.last_applied) && !self.is_index_corrupt() {
            let _temp_file = RemoveOnDrop::new(journal::temp_path(&self.dir));
            return self.write_journal(frozen, new_files);
        }
        tracing::info!(
            "the last checkpoint is corrupt, or the changes since are too large or unknown; \
             writing a full checkpoint"
        );
        // Do not take the remaining space from the log only to give up.
        self.value_directory.check_space(frozen.view.index_bytes())?;
        self.write_bases(&frozen.view, last, new_files)
    }

    /// Adds a journal with the changes since the previous one.
    fn write_journal(
        &self,
        frozen: &mut FrozenState,
        new_files: Vec<Arc<ValueFile>>,
    ) -> io::Result<()> {
        let (bytes, hash) = journal::write(&self.dir, frozen, &self.throttle_control)?;
        let mut commit = self.begin_commit()?;
        let live = self.live();
        if live.position.is_discarded
            || !frozen.tracks_all_changes_since(live.position.last_applied)
        {
            // A snapshot took its place in the meantime.
            return Ok(());
        }
        assert!(
            frozen.view.last_applied > live.position.last_applied,
            "a journal must advance the checkpoint"
        );
        let number = live.manifest.journal + 1;
        let file = RemoveOnDrop::new(journal::path(&self.dir, number));
        fs::rename(journal::temp_path(&self.dir), file.path())?;
        let mut manifest = live.manifest.clone();
        manifest.journal = number;
        manifest.meta = (&*frozen.view).into();
        manifest.journals.push(JournalV1 { number, bytes, hash });
        let position = Arc::new(CheckpointPosition::from(&*frozen.view));
        let value_files = live.value_files.iter().cloned().chain(new_files).collect();
        commit.replace_manifest(manifest, position, value_files, || file.persist())?;
        self.record_written();
        self.record_index_size(number);
        // Always drop the previous view, because it keeps overwritten values in memory.
        *self.compaction_input.lock() =
            self.needs_compaction().then(|| (Arc::clone(&frozen.view), number));
        Ok(())
    }

    /// Replaces all bases and journals of the checkpoint at `last` with new bases that hold `view`.
    pub(super) fn write_bases(
        &self,
        view: &State,
        last: &CheckpointPosition,
        new_files: Vec<Arc<ValueFile>>,
    ) -> io::Result<()> {
        let staged = StagedBases::from_state(self.directories(), &self.throttle_control, view)?;
        let mut commit = self.begin_commit()?;
        let live = self.live();
        if !std::ptr::eq(&*live.position, last) {
            // A snapshot took its place in the meantime.
            return Ok(());
        }
        // A new number makes any compaction in progress abort.
        let journal = live.manifest.journal + 1;
        let manifest = ManifestV3::of_bases(journal, view.into(), staged.manifest_entries(journal));
        let position = Arc::new(CheckpointPosition::from(view));
        let value_files = live.value_files.iter().cloned().chain(new_files).collect();
        commit.replace_manifest(manifest, position, value_files, || staged.persist())?;
        self.finish_index_replacement(live);
        Ok(())
    }
}
