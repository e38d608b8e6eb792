//! Loads a checkpoint: reads every base, replays the journals that the bases do not include, and
//! opens the value log.
//!
//! Reading the bases takes nearly all of the time. They are read in parallel, with one thread per
//! CPU, because the node is unavailable until loading completes.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZero;
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, mpsc};
use std::{io, thread};

use hearthdb_io::storage_error::{is_corruption, with_path};
use hearthdb_state::snapshot::items::ItemV2;
use hearthdb_state::snapshot::restore::{RestoredRange, StateBuilder};
use hearthdb_state::state::contents::State;
use hearthdb_state::state::history::History;
use hearthdb_state::value_log::{Deletion, ValueDirectory, ValueFileV1, ValueLog};

use crate::checkpoint::manifest::{self, BaseV1, ManifestV3};
use crate::checkpoint::{base, discard, journal};
use crate::spare::SpareFiles;

/// Loads the state in `dir` even if value files are damaged, in order to copy its current values.
/// Also returns whether a node would refuse to start from these files. Returns `None` if the
/// checkpoint was discarded. Modifies nothing.
///
/// # Errors
/// Reports corruption, naming the file, if the manifest, a base or a journal is corrupt or
/// missing. Other errors come from the file system.
pub fn salvage(dir: &Path, cache_bytes: u64) -> io::Result<Option<(State, bool)>> {
    use io::ErrorKind::{OutOfMemory, PermissionDenied, Unsupported};
    if discard::load(dir)?.is_some() {
        return Ok(None);
    }
    let (manifest, mut is_damaged) = (ManifestV3::read(dir)?, false);
    let is_damage =
        |it: &io::Error| !matches!(it.kind(), OutOfMemory | PermissionDenied | Unsupported);
    let values = ValueDirectory::new(dir, cache_bytes)?;
    let state = load(dir, dir, &values, &manifest, |values, files, end, compacted| {
        let open = || ValueLog::open(values, files, end, compacted);
        // One failed read is not damage.
        let opened = open().or_else(|_| open());
        is_damaged = opened.as_ref().is_err_and(is_damage);
        if is_damaged {
            ValueLog::salvage(values, files, end, compacted, is_damage)
        } else {
            opened
        }
    })?;
    Ok(Some((state, is_damaged)))
}

/// Durably replaces the corrupt and missing value files of the checkpoint in `dir`, which is not
/// open; see [`ValueLog::rebuild`]. The corrupt ones become `spares`. Returns the numbers of the
/// new files.
///
/// # Errors
/// See [`salvage`]. A failed read is an error here, because the file would be replaced.
pub fn rebuild(dir: &Path, spares: &SpareFiles, cache_bytes: u64) -> io::Result<BTreeSet<u64>> {
    let (mut manifest, values) = (ManifestV3::read(dir)?, ValueDirectory::new(dir, cache_bytes)?);
    // A new file must not take the name of a missing one.
    let old: BTreeSet<u64> = manifest.value_files.iter().map(|it| it.number).collect();
    while old.last().is_some_and(|last| values.allocate() < *last) {}
    let state = load(dir, dir, &values, &manifest, |values, files, end, compacted| {
        ValueLog::salvage(values, files, end, compacted, is_corruption)
    })?;
    let revisions = (state.compacted_revision(), state.revision());
    let log = &state.history.log;
    manifest.value_files = log.rebuild(&values, revisions, state.stored_values())?;
    let new = manifest.value_files.iter().map(|file| file.number).collect();
    // This comes first, because a start deletes the files that the manifest does not list.
    spares.adopt(dir, &new)?;
    manifest.write(dir)?;
    Ok(&new - &old)
}

/// Loads the state that `manifest` describes. Its bases are in `dir`, its journals in
/// `journal_dir` and its value files in `values`.
///
/// # Errors
/// Reports corruption, naming the file, if a file is corrupt or missing. Other errors come from
/// the file system.
pub(super) fn load(
    dir: &Path,
    journal_dir: &Path,
    values: &Arc<ValueDirectory>,
    manifest: &ManifestV3,
    open_value_log: impl FnOnce(
        &Arc<ValueDirectory>,
        &[ValueFileV1],
        u64,
        u64,
    ) -> io::Result<(ValueLog, Vec<Deletion>)>,
) -> io::Result<State> {
    let mut builder = load_bases(dir, &manifest.bases)?;
    read_journals(journal_dir, manifest, |item| builder.apply_change(item))?;
    let meta = &manifest.meta;
    let (log, deletions) =
        open_value_log(values, &manifest.value_files, meta.value_log_end, meta.compacted_revision)?;
    builder
        .finish(meta, History::open(log, meta.compacted_revision, deletions))
        .map_err(|error| with_path(&manifest::path(dir), &error))
}

/// Passes the items of the bases to `visit`, and then the changes that follow them. See [`load`].
pub(super) fn read_items(
    dir: &Path,
    journal_dir: &Path,
    manifest: &ManifestV3,
    mut visit: impl FnMut(ItemV2<'_>) -> io::Result<()>,
) -> io::Result<()> {
    for (index, base) in manifest.bases.iter().enumerate() {
        read_base(dir, base, manifest.bases.get(index + 1), &mut visit)?;
    }
    read_journals(journal_dir, manifest, visit)
}

/// Passes the changes that the bases do not include to `visit`, in order.
fn read_journals(
    dir: &Path,
    manifest: &ManifestV3,
    mut visit: impl FnMut(ItemV2<'_>) -> io::Result<()>,
) -> io::Result<()> {
    for journal in &manifest.journals {
        let read = journal::read(dir, journal, |item| {
            let base = item.position().and_then(|position| manifest.base_containing(position));
            if base.is_some_and(|base| base.journal < journal.number) {
                visit(item)
            } else {
                Ok(())
            }
        });
        read.map_err(|error| with_path(&journal::path(dir, journal.number), &error))?;
    }
    Ok(())
}

fn load_bases(dir: &Path, bases: &[BaseV1]) -> io::Result<StateBuilder> {
    let threads = thread::available_parallelism().map_or(1, NonZero::get).min(bases.len());
    // Keep the channel small, because loaded bases take memory while they wait to be merged.
    let (next, (sender, receiver)) = (AtomicUsize::new(0), mpsc::sync_channel(1));
    let worker = |sender: mpsc::SyncSender<_>| {
        loop {
            let index = next.fetch_add(1, Ordering::Relaxed);
            let Some(base) = bases.get(index) else { return };
            let mut range = RestoredRange::default();
            let read = read_base(dir, base, bases.get(index + 1), |item| range.add(item));
            let result = read.map(|()| range);
            // The receiver is dropped after an error.
            if sender.send((index, result)).is_err() {
                return;
            }
        }
    };
    thread::scope(|scope| {
        for _ in 0..threads {
            let (load, sender) = (&worker, sender.clone());
            thread::Builder::new()
                .name("load".to_owned())
                .spawn_scoped(scope, move || load(sender))?;
        }
        drop(sender);
        // Merge the bases in range order, regardless of the order in which they finish loading.
        let (mut merged, mut appended, mut pending) = (StateBuilder::default(), 0, BTreeMap::new());
        for (index, result) in receiver {
            pending.insert(index, result?);
            while let Some(next) = pending.remove(&appended) {
                merged.append(next);
                appended += 1;
            }
        }
        Ok(merged)
    })
}

/// Passes the items of `base` to `visit`, if they precede the range of `until`, the next base.
fn read_base(
    dir: &Path,
    base: &BaseV1,
    until: Option<&BaseV1>,
    mut visit: impl FnMut(ItemV2<'_>) -> io::Result<()>,
) -> io::Result<()> {
    if base.files.is_empty() {
        return Ok(());
    }
    let path = base::path(dir, base.number);
    let read = base::read(&path, &base.files, |item| {
        let in_range = item.position().is_some_and(|position| {
            position >= base.range_start()
                && until.is_none_or(|until| position < until.range_start())
        });
        if in_range { visit(item) } else { Ok(()) }
    });
    read.map_err(|error| with_path(&path, &error))
}
