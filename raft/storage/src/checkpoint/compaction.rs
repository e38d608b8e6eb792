//! Compaction: writes new bases so that journals can be deleted.
//!
//! **Trigger.** The *lag* of a base is the size of the journals that it does not include. The
//! *index* is what bases hold: everything except the values in value files. Compaction is due when
//! the journals total more than half the size of the index, or when the average lag, weighted by
//! base size, exceeds a quarter of it. The second condition starts compaction early enough that
//! ranges are compacted in turn rather than all at once. As a result, two bytes are rewritten for
//! each byte changed, and journals add at most 50% to the data read at startup. While disk space is
//! low, the thresholds are divided by eight. Otherwise journals alone could fill the remaining
//! space and leave none for a new base. Compaction is then also due once the index has shrunk,
//! because the journal of a delete is much smaller than the space that it frees in a base.
//!
//! **Small indexes.** An index below [`index_bytes_min`] may take hours to reach the trigger. It
//! is also compacted as a whole after its first checkpoint and at shutdown, so that sled alone can
//! read it. The checkpoint is durable by then, so this step is skipped if space is short.
//!
//! **Selection.** The base with the highest lag is rewritten from a checkpoint's view, covering as
//! much of its range as fits in one base. The remainder of the old base stays live and is compacted
//! next. After a restart, all of this can be derived from the manifest.
//!
//! **Memory.** A view keeps every overwritten value in memory. Items are therefore removed from it
//! as soon as they are written, and it is replaced whenever a newer checkpoint's view is available.

use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use hearthdb_io::simulation;
use hearthdb_io::sys::is_disk_full_error;
use hearthdb_state::command::key::Key;
use hearthdb_state::snapshot::items;
use hearthdb_state::snapshot::items::ItemKindV1;
use hearthdb_state::state::contents::{State, View};
use hearthdb_state::state::history::History;
use hearthdb_state::state::index_trees::IndexTrees;

use crate::checkpoint::base_builder::{BaseBuilder, target_base_bytes};
use crate::checkpoint::live_files::LiveFiles;
use crate::checkpoint::position::CheckpointPosition;
use crate::checkpoint::{Checkpoints, SPACE_POLL_INTERVAL, SPACE_RESERVE_BYTES};
use crate::hash_check::is_memory_intact;

/// Lower bound on the assumed index size, because a sled directory takes at least half a megabyte.
fn index_bytes_min() -> u64 {
    if cfg!(test) || simulation::is_active() { 32 << 10 } else { 4 << 20 }
}

/// Each journal is weighted as at least the index size divided by this, which limits the number of
/// journals.
const JOURNAL_WEIGHT_DIVISOR: u64 = 256;
/// Multiplier for journal sizes while disk space is low.
const LOW_DISK_MULTIPLIER: u128 = 8;
/// While disk space is low, compaction is due once the index has lost its size divided by this.
const LOW_DISK_SHRINK_DIVISOR: u64 = 16;
/// Number of keys, lists and cached responses that are written before they are removed from the
/// view.
const BATCH_ITEMS: usize = 512;

/// State from which compaction writes new bases.
pub(super) struct CompactionSource {
    /// A checkpoint's view, minus the items already compacted. Only the ranges whose bases are
    /// older than `journal` are complete.
    remaining_state: State,
    /// Index size of the complete view.
    index_bytes: u64,
    /// Journal number of that checkpoint.
    journal: u64,
}

impl CompactionSource {
    pub(super) fn new(view: View, journal: u64) -> Self {
        let mut remaining = Arc::unwrap_or_clone(view);
        // Bases hold no values, and waiting for space must not delay the deletion of their files.
        remaining.history = History::default();
        // Nor do they hold index entries, which would be slow to remove one by one.
        remaining.index_trees = IndexTrees::default();
        Self { index_bytes: remaining.index_bytes(), remaining_state: remaining, journal }
    }

    fn remove_written(&mut self, written: &mut Vec<(ItemKindV1, Key)>) {
        for (kind, name) in written.drain(..) {
            match kind {
                ItemKindV1::Key => drop(self.remaining_state.discard_key(&name)),
                ItemKindV1::Ages => self.remaining_state.remove_age_list(&name.to_string_lossy()),
                ItemKindV1::CachedResponse => {
                    self.remaining_state.remove_cached_response(&name.to_string_lossy())
                }
            }
        }
    }
}

impl LiveFiles {
    /// Returns whether compaction is due, with journal sizes scaled by `multiplier`.
    fn needs_compaction(&self, multiplier: u128) -> bool {
        let index_bytes = self.position.index_bytes.max(index_bytes_min());
        let weight = |bytes: u64| u128::from(bytes.max(index_bytes / JOURNAL_WEIGHT_DIVISOR));
        let lag = |journal: u64| -> u128 {
            let journals = self.manifest.journals.iter().filter(|other| other.number > journal);
            multiplier * journals.map(|journal| weight(journal.bytes)).sum::<u128>()
        };
        let bases = &self.manifest.bases;
        let bytes: u128 = bases.iter().map(|base| u128::from(base.bytes())).sum();
        let weighted_lag: u128 =
            bases.iter().map(|base| u128::from(base.bytes()) * lag(base.journal)).sum();
        let index_bytes = u128::from(index_bytes);
        lag(0) > index_bytes / 2 || weighted_lag > index_bytes / 4 * bytes
    }
}

impl Checkpoints {
    /// Returns whether compaction is due.
    pub(super) fn needs_compaction(&self) -> bool {
        let is_disk_low = self.is_disk_low.load(Ordering::Relaxed);
        let live = self.live();
        live.manifest.oldest_journal() < self.compact_through.load(Ordering::Relaxed)
            || live.needs_compaction(if is_disk_low { LOW_DISK_MULTIPLIER } else { 1 })
    }

    /// Returns whether [`Checkpoints::compact_small_index`] must follow the checkpoint of `view`.
    pub(super) fn needs_small_compaction(&self, view: &State) -> bool {
        let index_bytes = CheckpointPosition::from(view).index_bytes;
        // sled has threads of its own, which a simulation cannot schedule.
        if index_bytes >= index_bytes_min()
            || self.is_disk_low.load(Ordering::Relaxed)
            || simulation::is_active()
        {
            return false;
        }
        let is_shutting_down = self.throttle_control.is_disabled();
        let has_base = self.live().manifest.bases.iter().any(|base| !base.files.is_empty());
        is_shutting_down || (index_bytes > 0 && !has_base)
    }

    /// Replaces the journals with bases, if the last checkpoint is that of `view` and there is
    /// enough space. Blocks on disk I/O.
    pub(super) fn compact_small_index(&self, view: &State) -> io::Result<()> {
        let _write_guard = self.write_lock.lock();
        drop(self.begin_commit()?);
        let live = self.live();
        if live.manifest.meta != view.into() || live.manifest.journals.is_empty() {
            return Ok(());
        }
        // A restart must be able to undo a bit flip in memory.
        if !is_memory_intact(view) {
            return Ok(());
        }
        let last = &live.position;
        let space = self.value_directory.check_space(2 * last.index_bytes + SPACE_RESERVE_BYTES);
        match space.and_then(|()| self.write_bases(view, last, Vec::new())) {
            Err(error) if is_disk_full_error(&error) => {
                tracing::warn!(%error, "not enough disk space for compaction");
                Ok(())
            }
            written => written,
        }
    }

    /// Makes compaction due if disk space is low and the index has shrunk as of the new `journal`.
    pub(super) fn record_index_size(&self, journal: u64) {
        let bytes = self.last_position().index_bytes;
        let peak = self.index_bytes_peak.fetch_max(bytes, Ordering::Relaxed);
        if self.is_disk_low.load(Ordering::Relaxed)
            && peak >= index_bytes_min()
            && bytes < peak - peak / LOW_DISK_SHRINK_DIVISOR
        {
            self.index_bytes_peak.store(bytes, Ordering::Relaxed);
            self.compact_through.store(journal, Ordering::Relaxed);
        }
    }

    /// Compacts bases from the last checkpoint's view until compaction is no longer due. Blocks on
    /// disk I/O and is throttled. The next checkpoint reports any failure.
    pub(super) fn compact_blocking(&self) {
        // If another thread is already compacting, leave the view to it. It checks again when it
        // finishes.
        while self.compaction_input.lock().is_some() {
            let Some(_compaction_guard) = self.compaction_lock.try_lock() else {
                return;
            };
            self.run_and_record_error(|| self.compact_while_due());
        }
    }

    fn compact_while_due(&self) -> io::Result<()> {
        let mut newest = None;
        loop {
            let input = self.compaction_input.lock().take();
            newest = input.map(|(view, journal)| CompactionSource::new(view, journal)).or(newest);
            let Some(source) = &mut newest else {
                return Ok(());
            };
            // A received checkpoint is about to replace the bases, and may need the memory of the view.
            if !self.needs_compaction() || self.is_receiving() {
                return Ok(());
            }
            // Do not take the remaining space from the log only to give up. Space may become free
            // without another checkpoint, when the log is purged and value files are collected.
            let needed_bytes = 2 * target_base_bytes(source.index_bytes);
            if self.value_directory.check_space(needed_bytes).is_err() {
                if self.throttle_control.is_disabled() {
                    return Ok(());
                }
                std::thread::sleep(SPACE_POLL_INTERVAL);
                continue;
            }
            match self.compact_base(source) {
                Ok(true) => {}
                Ok(false) => return Ok(()),
                // The next checkpoint triggers a retry.
                Err(error) if is_disk_full_error(&error) => {
                    tracing::warn!(%error, "not enough disk space for compaction");
                    return Ok(());
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Runs `work`. If it fails or panics, the next checkpoint fails and stops the node, because
    /// journals would grow without bound without compaction.
    pub(super) fn run_and_record_error(&self, work: impl FnOnce() -> io::Result<()>) {
        // None of the data that `work` touches is used after a panic.
        let result = catch_unwind(AssertUnwindSafe(work));
        let result = result.unwrap_or_else(|_| Err(io::Error::other("compaction panicked")));
        if let Err(error) = result {
            *self.compaction_error.lock() = Some(error);
        }
    }

    /// Compacts the base with the highest lag. Returns `false` if there is none or the node is
    /// shutting down. `source` must not be reused after that, or after an error.
    pub(super) fn compact_base(&self, source: &mut CompactionSource) -> io::Result<bool> {
        let CompactionSource { index_bytes, journal, .. } = *source;
        let (from, mut until) = {
            let live = self.live();
            let manifest = &live.manifest;
            let Some(oldest) = manifest.oldest_base().filter(|base| base.journal < journal) else {
                return Ok(false);
            };
            // Stop before any range already compacted from `source`, which no longer has those
            // items.
            let mut following = manifest.bases.iter().filter(|base| base.from > oldest.from);
            let written = following.find(|base| base.journal >= journal);
            (oldest.from.clone(), written.map(|base| base.from.clone()))
        };
        let from = (from.0, &*from.1);
        let mut builder =
            BaseBuilder::new(self.directories(), &self.throttle_control, from, index_bytes);
        let mut written = Vec::with_capacity(BATCH_ITEMS);
        loop {
            for entry in items::entries(&source.remaining_state, from).take(BATCH_ITEMS) {
                let (kind, name) = entry.position();
                if until.as_ref().is_some_and(|until| (kind, name) >= (until.0, &*until.1)) {
                    break;
                }
                if builder.is_full() {
                    until = Some((kind, name.to_owned()));
                    break;
                }
                if self.throttle_control.is_disabled() {
                    return Ok(false);
                }
                entry.write_to(&mut builder)?;
                written.push((kind, name.into()));
            }
            if written.is_empty() {
                break;
            }
            source.remove_written(&mut written);
        }
        let staged = builder.finish()?;
        let Ok(mut commit) = self.begin_commit() else {
            return Ok(false);
        };
        let live = self.live();
        // Abort if a snapshot was installed in the meantime.
        if live.manifest.base_containing(from).is_none_or(|base| base.journal >= journal) {
            return Ok(false);
        }
        let mut manifest = live.manifest.clone();
        for base in staged.manifest_entries(journal) {
            manifest.replace_range(base, until.take());
        }
        let (position, value_files) = (Arc::clone(&live.position), live.value_files.clone());
        commit.replace_manifest(manifest, position, value_files, || staged.persist())?;
        // Remove the obsolete files without blocking checkpoints.
        drop(commit);
        drop(live);
        Ok(true)
    }
}
