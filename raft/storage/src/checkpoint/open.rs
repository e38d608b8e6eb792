//! Creates and opens the state directory, and removes the files that a crash left in it.

use std::collections::HashSet;
use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64};
use std::sync::{Arc, OnceLock};

use arc_swap::ArcSwap;
use hearthdb_io::fs;
use hearthdb_io::threads::throttle::ThrottleControl;
use hearthdb_state::state::contents::{State, View};
use hearthdb_state::value_log::{self, ValueDirectory, ValueLog};
use parking_lot::Mutex;
use prometheus::{Histogram, IntGauge};

use crate::checkpoint::live_files::LiveFiles;
use crate::checkpoint::manifest::ManifestV3;
use crate::checkpoint::position::CheckpointPosition;
use crate::checkpoint::{Checkpoints, base, discard, journal, load, manifest, write_initial};
use crate::disk::files::{RemoveOnDrop, sync_directory};

impl Checkpoints {
    /// Creates an empty state in `dir` unless one exists, and makes it durable, including the
    /// directory entry.
    ///
    /// # Errors
    /// Returns any file system error.
    pub fn create(dir: &Path) -> io::Result<()> {
        fs::create_dir_all(dir)?;
        if !manifest::path(dir).try_exists()? && !discard::path(dir).try_exists()? {
            write_initial(dir, &State::default(), None)?;
        }
        dir.parent().map_or(Ok(()), sync_directory)
    }

    /// Loads the state in `dir`, and deletes no data. Up to `cache_bytes` of large values are
    /// cached in memory. There is no state if the checkpoint was [discarded](discard).
    ///
    /// # Errors
    /// Reports corruption, naming the file, if a file is corrupt or missing. Other errors come
    /// from the file system.
    pub fn open(
        dir: &Path,
        cache_bytes: u64,
        duration_seconds: Histogram,
        written_unix_seconds: IntGauge,
    ) -> io::Result<(Self, Option<View>)> {
        // A killed process may have renamed a file without syncing the directory. The state loaded
        // now is treated as durable, and the log is purged up to it.
        if dir.try_exists()? {
            sync_directory(dir)?;
        }
        // The manifest comes first, so that a missing directory is reported as corruption.
        let (manifest, discarded) = match discard::load(dir)? {
            Some((manifest, position)) => (manifest, Some(position)),
            None => (ManifestV3::read(dir)?, None),
        };
        let value_directory = ValueDirectory::new(dir, cache_bytes)?;
        let (position, state) = match discarded {
            Some(position) => (position, None),
            None => {
                let state = load::load(dir, dir, &value_directory, &manifest, ValueLog::open)?;
                (CheckpointPosition::from(&state), Some(state))
            }
        };
        let (position, next_base) = (Arc::new(position), next_base_number(dir)?);
        let value_files = state.as_ref().map_or_default(|state| state.history.log.files());
        value_files.iter().for_each(|file| file.set_listed(true));
        let live =
            LiveFiles::new(&value_directory, manifest, Arc::clone(&position), value_files, None);
        let checkpoints = Self {
            dir: dir.to_owned(),
            dir_guard: fs::DirGuard::new(dir),
            cluster_id: None,
            value_directory,
            live_files: ArcSwap::from_pointee(live),
            index_bytes_peak: AtomicU64::new(position.index_bytes),
            compact_through: AtomicU64::new(0),
            last_position: ArcSwap::new(position),
            write_lock: Mutex::default(),
            compaction_lock: Mutex::default(),
            is_open: Mutex::new(true),
            incoming_lock: Mutex::default(),
            compaction_input: Mutex::default(),
            compaction_error: Mutex::default(),
            throttle_control: ThrottleControl::default(),
            is_receiving: Arc::default(),
            is_index_corrupt: Arc::default(),
            is_disk_full: AtomicBool::new(false),
            is_disk_low: AtomicBool::new(false),
            next_base: AtomicU32::new(next_base),
            cleanup_threads: Mutex::default(),
            duration_seconds,
            written_unix_seconds,
            repairs: OnceLock::new(),
        };
        checkpoints.record_written();
        Ok((checkpoints, state.map(Arc::new)))
    }

    /// Loads the live checkpoint again, after its state was unloaded. Blocks on disk I/O.
    ///
    /// # Errors
    /// See [`Checkpoints::open`].
    pub fn reload(&self) -> io::Result<State> {
        let mut postponed = self.write_lock.lock();
        let _commit = self.begin_commit()?;
        let (dir, values, old) = (&self.dir, &self.value_directory, self.live());
        let state = load::load(dir, dir, values, &old.manifest, ValueLog::open)?;
        // The state and the manifest must share each value file, which deletes itself when unused.
        let (position, value_files) = (Arc::clone(&old.position), state.history.log.files());
        let live = LiveFiles::new(values, old.manifest.clone(), position, value_files, Some(&old));
        old.mark_replaced_by(&live);
        self.live_files.store(Arc::new(live));
        // The replay of the log repeats these changes.
        *postponed = None;
        Ok(state)
    }

    /// Sets the cluster that new manifests name, once the feature level permits it.
    pub fn set_cluster_id(&mut self, cluster_id: u128) {
        self.cluster_id = Some(cluster_id);
    }

    /// Removes the files that the manifest does not list. Call it before the first write, and only
    /// once the node is certain to run: if the manifest is the wrong one, they are the real data.
    ///
    /// # Errors
    /// Fails if the directory cannot be listed.
    pub fn remove_leftovers(&self) -> io::Result<()> {
        remove_unlisted(&self.dir, &self.live().manifest)
    }
}

fn next_base_number(dir: &Path) -> io::Result<u32> {
    fs::read_dir(dir)?.try_fold(1, |next: u32, entry| {
        let number = entry?.file_name().to_str().and_then(base::parse_number);
        Ok(next.max(number.unwrap_or(0).saturating_add(1)))
    })
}

fn remove_unlisted(dir: &Path, manifest: &ManifestV3) -> io::Result<()> {
    let value_files: HashSet<u64> = manifest.value_files.iter().map(|file| file.number).collect();
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let name = entry.file_name();
        let Some(name) = name.to_str() else { continue };
        let is_live = if let Some(number) = base::parse_number(name) {
            manifest.bases.iter().any(|base| base.number == number)
        } else if let Some(number) = journal::parse_number(name) {
            manifest.journals.iter().any(|live| live.number == number)
        } else if let Some(number) = value_log::parse_file_number(name) {
            value_files.contains(&number)
        } else if entry.path() == discard::path(dir) {
            !manifest::path(dir).try_exists()?
        } else {
            !name.ends_with(".new")
        };
        if !is_live {
            drop(RemoveOnDrop::new(entry.path()));
        }
    }
    Ok(())
}
