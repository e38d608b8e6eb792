//! Compaction: writes new bases so that journals can be deleted.
//!
//! **Trigger.** The *lag* of a base is the size of the journals that it does not include.
//! Compaction is due when the journals total more than half the size of the data, or when the
//! average lag, weighted by base size, exceeds a quarter of the data. The second condition starts
//! compaction early enough that ranges are compacted in turn rather than all at once. As a result,
//! two bytes are rewritten for each byte changed, and journals add at most 50% to the data read at
//! startup. While disk space is low, the thresholds are divided by eight. Otherwise journals alone
//! could fill the remaining space and leave none for a new base.
//!
//! **Selection.** The base with the highest lag is rewritten from a checkpoint's view, covering as
//! much of its range as fits in one base. The remainder of the old base stays live and is compacted
//! next. After a restart, all of this can be derived from the manifest and the existing journals.
//!
//! **Memory.** A view keeps every overwritten value in memory. Items are therefore removed from it
//! as soon as they are written, and it is replaced whenever a newer checkpoint's view is available.

use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use smol_str::SmolStr;

use crate::state::contents::{State, View};
use crate::storage::checkpoint::base_builder::{BaseBuilder, target_base_bytes};
use crate::storage::checkpoint::manifest::ManifestV2;
use crate::storage::checkpoint::{Checkpoints, LiveFiles, is_out_of_space, lock};
use crate::storage::snapshot::items;
use crate::storage::snapshot::items::ItemKindV1;

/// Lower bound on the assumed data size, because a sled directory takes at least half a megabyte.
const DATA_BYTES_MIN: u64 = if cfg!(test) { 32 << 10 } else { 4 << 20 };
/// On-disk size of a cached response, which is not included in the data size.
const CACHED_RESPONSE_BYTES: u64 = 80;
/// Each journal is weighted as at least the data size divided by this, which limits the number of
/// journals.
const JOURNAL_WEIGHT_DIVISOR: u64 = 256;
/// Multiplier for journal sizes while disk space is low.
const LOW_DISK_MULTIPLIER: u128 = 8;
/// Number of keys, lists and cached responses that are written before they are removed from the
/// view.
const BATCH_ITEMS: usize = 512;

/// State from which compaction writes new bases.
pub(super) struct CompactionSource {
    /// A checkpoint's view, minus the items already compacted. Only the ranges whose bases are
    /// older than `journal` are complete.
    remaining_state: State,
    /// Data size of the complete view.
    data_bytes: u64,
    /// Journal number of that checkpoint.
    journal: u64,
}

impl CompactionSource {
    pub(super) fn new(view: View, journal: u64) -> Self {
        let remaining = Arc::unwrap_or_clone(view);
        Self {
            data_bytes: remaining.data_bytes,
            remaining_state: remaining,
            journal,
        }
    }

    fn remove_written(&mut self, written: &mut Vec<(ItemKindV1, SmolStr)>) {
        for (kind, name) in written.drain(..) {
            match kind {
                ItemKindV1::Key => self.remaining_state.discard_key(&name),
                ItemKindV1::Ages => self.remaining_state.remove_age_list(&name),
                ItemKindV1::CachedResponse => self.remaining_state.remove_cached_response(&name),
            }
        }
    }
}

impl LiveFiles {
    /// Returns whether compaction is due, with journal sizes scaled by `multiplier`.
    fn needs_compaction(&self, multiplier: u128) -> bool {
        let data_bytes = (self.meta.data_bytes
            + CACHED_RESPONSE_BYTES * self.meta.cached_responses)
            .max(DATA_BYTES_MIN);
        let weight = |bytes: u64| u128::from(bytes.max(data_bytes / JOURNAL_WEIGHT_DIVISOR));
        let lag = |journal: u64| -> u128 {
            let journals = self.journals.iter().filter(|other| other.number > journal);
            multiplier * journals.map(|journal| weight(journal.bytes)).sum::<u128>()
        };
        let bases = &self.manifest.bases;
        let bytes: u128 = bases.iter().map(|base| u128::from(base.bytes())).sum();
        let weighted_lag: u128 = bases
            .iter()
            .map(|base| u128::from(base.bytes()) * lag(base.journal))
            .sum();
        let data_bytes = u128::from(data_bytes);
        lag(0) > data_bytes / 2 || weighted_lag > data_bytes / 4 * bytes
    }
}

impl Checkpoints {
    /// Returns whether compaction is due.
    pub(super) fn needs_compaction(&self, live: &LiveFiles) -> bool {
        let is_disk_low = self.is_disk_low.load(Ordering::Relaxed);
        live.needs_compaction(if is_disk_low { LOW_DISK_MULTIPLIER } else { 1 })
    }

    /// Compacts bases from the last checkpoint's view until compaction is no longer due. Blocks on
    /// disk I/O and is throttled. The next checkpoint reports any failure.
    pub(super) fn compact_blocking(&self) {
        // If another thread is already compacting, leave the view to it. It checks again when it
        // finishes.
        while lock(&self.compaction_input).is_some() {
            let Ok(_compaction_guard) = self.compaction_lock.try_lock() else {
                return;
            };
            self.run_and_record_error(|| self.compact_while_due());
        }
    }

    fn compact_while_due(&self) -> io::Result<()> {
        let mut newest = None;
        loop {
            let input = lock(&self.compaction_input).take();
            newest = input
                .map(|(view, journal)| CompactionSource::new(view, journal))
                .or(newest);
            let Some(source) = &mut newest else {
                return Ok(());
            };
            if !lock(&self.live_files)
                .as_ref()
                .is_some_and(|live| self.needs_compaction(live))
            {
                return Ok(());
            }
            match self.compact_base(source) {
                Ok(true) => {}
                Ok(false) => return Ok(()),
                // The next checkpoint triggers a retry.
                Err(error) if is_out_of_space(&error) => {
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
            *lock(&self.compaction_error) = Some(error);
        }
    }

    /// Compacts the base with the highest lag. Returns `false` if there is none or the node is
    /// shutting down. `source` must not be reused after that, or after an error.
    pub(super) fn compact_base(&self, source: &mut CompactionSource) -> io::Result<bool> {
        let CompactionSource {
            data_bytes,
            journal,
            ..
        } = *source;
        let (from, mut until) = {
            let live = lock(&self.live_files);
            let Some(manifest) = live.as_ref().map(|live| &live.manifest) else {
                return Ok(false);
            };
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
        // Fail early rather than take the remaining space from the log only to give up.
        if self.free_bytes()? < 2 * target_base_bytes(data_bytes) {
            return Err(io::ErrorKind::StorageFull.into());
        }
        let mut builder =
            BaseBuilder::new(self.directories(), &self.throttle_control, from, data_bytes);
        let mut written = Vec::with_capacity(BATCH_ITEMS);
        loop {
            for entry in items::entries(&source.remaining_state, from).take(BATCH_ITEMS) {
                let (kind, name) = entry.position();
                if until
                    .as_ref()
                    .is_some_and(|until| (kind, name) >= (until.0, &*until.1))
                {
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
        let obsolete = {
            let mut live = lock(&self.live_files);
            let Some(live) = live.as_mut() else {
                return Ok(false);
            };
            // Abort if a snapshot was installed in the meantime.
            if live
                .manifest
                .base_containing(from)
                .is_none_or(|base| base.journal >= journal)
            {
                return Ok(false);
            }
            let mut bases = live.manifest.clone();
            for base in staged.manifest_entries(journal) {
                bases.replace_range(base, until.take());
            }
            let next = ManifestV2 {
                journal: live.newest_journal(),
                meta: live.meta.clone(),
                ..bases
            };
            self.replace_manifest(live, next)?
        };
        staged.persist();
        drop(obsolete);
        Ok(true)
    }
}
