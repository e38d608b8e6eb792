//! Value files for a state, without the rest of a checkpoint.

use std::fs::{self, OpenOptions};
use std::os::unix::fs::FileExt;
use std::sync::Arc;

use hearthdb_state::state::contents::State;
use hearthdb_state::state::history::History;
use hearthdb_state::value_log::collection::Rewrite;
use hearthdb_state::value_log::{ValueDirectory, ValueFileV1, ValueLog};
use tempfile::TempDir;

/// Size of the cache of a [`Disk`].
pub(crate) const CACHE_BYTES: u64 = 64 << 10;

/// A temporary directory for the value log of one state.
pub(crate) struct Disk {
    pub(crate) directory: Arc<ValueDirectory>,
    pub(crate) dir: TempDir,
}

impl Disk {
    pub(crate) fn new() -> Self {
        let dir = TempDir::new().unwrap();
        let directory = ValueDirectory::new(dir.path(), CACHE_BYTES).unwrap();
        Self { directory, dir }
    }

    /// Moves the whole value log of `state` from memory to files.
    pub(crate) fn persist(&self, state: &mut State) {
        state.history.log.seal();
        state.history.log.persist(&self.directory, 0).unwrap();
    }

    /// Opens the files of `log`, as a node does whose checkpoint has this end and revision.
    pub(crate) fn reopen(&self, log: &ValueLog, end: u64, compacted_revision: u64) -> History {
        let opened = ValueLog::open(&self.directory, &descriptors(log), end, compacted_revision);
        let (log, deletions) = opened.unwrap();
        History::open(log, compacted_revision, deletions)
    }

    /// Collects garbage until there is nothing to do, and returns the number of rewrites.
    pub(crate) fn collect(&self, state: &mut State, revision: u64, is_disk_low: bool) -> usize {
        let mut count = 0;
        for _ in 0..20 {
            let rewrites = plan(state, revision, is_disk_low);
            if rewrites.is_empty() {
                return count;
            }
            for mut rewrite in rewrites {
                let output = rewrite.copy_live_values(&self.directory).unwrap();
                let (log, values) = (&state.history.log, state.stored_values());
                log.check_rewrite(&rewrite, output.as_ref(), revision, values).unwrap();
                for file in rewrite.input_files() {
                    file.mark_obsolete();
                }
                state.history.log.apply_rewrite(&rewrite, output);
                count += 1;
            }
        }
        panic!("garbage collection does not terminate");
    }

    pub(crate) fn file_count(&self) -> usize {
        fs::read_dir(self.dir.path()).unwrap().count()
    }
}

/// Plans the collection of the garbage up to the compacted `revision`.
pub(crate) fn plan(state: &State, revision: u64, is_disk_low: bool) -> Vec<Rewrite> {
    let values = || state.stored_values();
    let log = &state.history.log;
    log.plan_collection(revision, is_disk_low.then_some(u64::MAX), values).unwrap().rewrites
}

/// Returns whether a file of `log` awaits verification.
pub(crate) fn has_suspect_file(log: &ValueLog) -> bool {
    log.files().iter().any(|file| file.is_suspect())
}

/// Returns the manifest entries for `log`.
pub(crate) fn descriptors(log: &ValueLog) -> Vec<ValueFileV1> {
    log.files().iter().map(|file| file.descriptor()).collect()
}

/// Overwrites the bytes at `address`, in a file that garbage collection did not write.
pub(crate) fn overwrite(log: &ValueLog, address: u64, bytes: &[u8]) {
    const MAGIC_BYTES: u64 = 8;
    let segment = log.segment_at(address).unwrap();
    let path = segment.file().unwrap().path();
    let file = OpenOptions::new().write(true).open(path).unwrap();
    let offset = MAGIC_BYTES + address - segment.start();
    file.write_all_at(bytes, offset).unwrap();
}
