//! Loads a checkpoint: reads every base, then replays the journals that the bases do not include.
//!
//! Reading the bases takes nearly all of the time. They are read in parallel, with one thread per
//! CPU, because the node is unavailable until loading completes.

use std::collections::BTreeMap;
use std::num::NonZero;
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc;
use std::{fs, io, thread};

use crate::state::contents::State;
use crate::storage::checkpoint::files::{missing_file_error, with_path};
use crate::storage::checkpoint::journal::Journal;
use crate::storage::checkpoint::manifest::{BaseV1, ManifestV2};
use crate::storage::checkpoint::{base, journal};
use crate::storage::snapshot::items::MetaV2;
use crate::storage::snapshot::restore::{RestoredRange, StateBuilder};

/// Loads the bases in `manifest` and the journals that follow them. Returns the state and the list
/// of journals.
///
/// # Errors
/// Returns `InvalidData`, naming the file, if a file is corrupt or missing. Other errors come from
/// the file system.
pub(super) fn load(dir: &Path, manifest: &ManifestV2) -> io::Result<(State, Vec<Journal>)> {
    let mut builder = load_bases(dir, &manifest.bases)?;
    let (mut meta, mut meta_path) = (
        manifest.meta.clone(),
        crate::storage::checkpoint::manifest::path(dir),
    );
    let journals = list_journals(dir, manifest)?;
    for journal in &journals {
        let path = journal::path(dir, journal.number);
        let journal_meta = replay_journal(dir, *journal, manifest, &mut builder)
            .map_err(|error| with_path(&path, error))?;
        if journal.number > manifest.journal {
            (meta, meta_path) = (journal_meta, path);
        }
    }
    let state = builder
        .finish(&meta)
        .map_err(|error| with_path(&meta_path, error))?;
    Ok((state, journals))
}

fn load_bases(dir: &Path, bases: &[BaseV1]) -> io::Result<StateBuilder> {
    let threads = thread::available_parallelism()
        .map_or(1, NonZero::get)
        .min(bases.len());
    // Keep the channel small, because loaded bases take memory while they wait to be merged.
    let (next, (sender, receiver)) = (AtomicUsize::new(0), mpsc::sync_channel(1));
    let worker = |sender: mpsc::SyncSender<_>| {
        loop {
            let index = next.fetch_add(1, Ordering::Relaxed);
            let Some(base) = bases.get(index) else { return };
            let result = load_base(dir, base, bases.get(index + 1));
            let result = result.map_err(|error| with_path(&base::path(dir, base.number), error));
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

/// Loads the items of `base` that precede the range of `until`, the next base.
fn load_base(dir: &Path, base: &BaseV1, until: Option<&BaseV1>) -> io::Result<RestoredRange> {
    let mut range = RestoredRange::default();
    if base.files.is_empty() {
        return Ok(range);
    }
    let mut reader = base::open(&base::path(dir, base.number), &base.files)?;
    while let Some(item) = reader.next_item()? {
        let in_range = item.position().is_some_and(|position| {
            position >= base.range_start()
                && until.is_none_or(|until| position < until.range_start())
        });
        if in_range {
            range.add(item)?;
        }
    }
    Ok(range)
}

/// Replays the changes in `journal` that the bases do not include.
fn replay_journal(
    dir: &Path,
    journal: Journal,
    manifest: &ManifestV2,
    builder: &mut StateBuilder,
) -> io::Result<MetaV2> {
    let mut reader = journal::open(dir, journal.number)?;
    let meta = reader.read_meta()?;
    while let Some(item) = reader.next_item()? {
        let base = item
            .position()
            .and_then(|position| manifest.base_containing(position));
        if base.is_some_and(|base| base.journal < journal.number) {
            builder.apply_change(item)?;
        }
    }
    Ok(meta)
}

/// Lists, in order, the journals that at least one base does not include.
///
/// # Errors
/// Returns `InvalidData`, naming the journal, if one is missing.
fn list_journals(dir: &Path, manifest: &ManifestV2) -> io::Result<Vec<Journal>> {
    let mut newest = manifest.journal;
    for entry in fs::read_dir(dir)? {
        let number = entry?.file_name().to_str().and_then(journal::parse_number);
        newest = newest.max(number.unwrap_or(0));
    }
    let oldest = manifest.oldest_base().map_or(0, |base| base.journal);
    (oldest + 1..=newest)
        .map(|number| {
            let path = journal::path(dir, number);
            match fs::metadata(&path) {
                Ok(file) => Ok(Journal {
                    number,
                    bytes: file.len(),
                }),
                Err(error) if error.kind() == io::ErrorKind::NotFound => {
                    Err(missing_file_error(&path))
                }
                Err(error) => Err(error),
            }
        })
        .collect()
}
