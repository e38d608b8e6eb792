//! Spare files: value files that are no longer part of the state, but may hold the last intact copy
//! of a value.
//!
//! A repair at startup deletes no value file. It moves the files that it replaces to `spare/`. The
//! running node searches them for each value that no member supplies, and deletes them once it has
//! read every value of its new state (`store/repair/value_files.rs`). A crash or another repair in
//! between only adds files.
//!
//! The Raft log has a copy of recent values too, and is searched first. Before a received checkpoint
//! takes the place of log entries, the values that it lacks are saved as a spare file.
//!
//! The search needs no manifest and trusts nothing in a file, because a value is identified by its
//! length and digest.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::io::Write;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use hearthdb_io::codec::{self, FRAME_HEADER_BYTES};
use hearthdb_io::fs::{self, remove_if_exists};
use hearthdb_state::command::key::Key;
use hearthdb_state::command::op::{Op, TxnOp};
use hearthdb_state::state::contents::State;
use hearthdb_state::state::history::{ChangeV1, OutcomeV1, PreviousV1};
use hearthdb_state::state::record::{RecordV1, ValueV1};
use hearthdb_state::types::raft::{Entry, Payload};
use hearthdb_state::value_log::directory::file_name;
use hearthdb_state::value_log::index::salvage_locations;
use hearthdb_state::value_log::{ValueRef, parse_file_number};
use parking_lot::Mutex;

use crate::disk::data_dir::SPARE_DIR;
use crate::disk::files::{RemoveOnDrop, sync_directory};
use crate::log::LogStore;

/// Maximum number of bytes that are hashed per file to find values that nothing points to.
const GUESSED_BYTES_MAX: usize = 4 << 30;
/// Size of one read of the log.
const LOG_READ_BYTES: u64 = 256 << 10;

/// The spare files of a node. All methods block on disk I/O, and return any file system error.
#[derive(Clone)]
pub struct SpareFiles {
    dir: PathBuf,
}

impl SpareFiles {
    pub fn new(data_dir: &Path) -> Self {
        Self { dir: data_dir.join(SPARE_DIR) }
    }

    /// Returns the paths of the files, oldest first.
    pub fn list(&self) -> io::Result<Vec<PathBuf>> {
        Ok(value_files(&self.dir)?.into_values().collect())
    }

    /// Durably takes over the value files in `state_dir`, except those with the `live` numbers.
    pub fn adopt(&self, state_dir: &Path, live: &BTreeSet<u64>) -> io::Result<()> {
        let mut files = value_files(state_dir)?;
        files.retain(|number, _| !live.contains(number));
        self.add(files.into_values())
    }

    /// Durably saves the values that `received` cannot read and that `log` has.
    pub fn save_from_log(&self, log: &LogStore, received: &State) -> io::Result<()> {
        // A snapshot and a repair of the log must not share the temporary file.
        static SAVING: Mutex<()> = Mutex::new(());
        let _guard = SAVING.lock();
        let (temp_file, mut output) = (RemoveOnDrop::new(self.dir.with_extension("new")), None);
        for_each_logged_value(log, |key, value| {
            let record = received.pin(key).filter(|record| {
                record.stored_value().is_some_and(|stored| stored.matches(value))
                    && record.read_uncached().is_err()
            });
            let Some(record) = record else { return Ok(()) };
            let change = ChangeV1 {
                key,
                revision: record.revision,
                position: 1,
                outcome: OutcomeV1::Put(RecordV1::from(&*record)),
                previous: PreviousV1::Absent,
            };
            let mut bytes = Vec::new();
            codec::append_frame(&mut bytes, 0, &change)?;
            bytes.extend_from_slice(value);
            match &mut output {
                None => output.insert(fs::create(temp_file.path())?).write_all(&bytes),
                Some(file) => file.write_all(&bytes),
            }
        })?;
        let Some(file) = output else { return Ok(()) };
        file.sync_all()?;
        self.add([temp_file.path().to_owned()])
    }

    fn add(&self, paths: impl IntoIterator<Item = PathBuf>) -> io::Result<()> {
        fs::create_dir_all(&self.dir)?;
        self.dir.parent().map_or(Ok(()), sync_directory)?;
        let last = value_files(&self.dir)?.into_keys().next_back().unwrap_or(0);
        for (number, path) in (last + 1..).zip(paths) {
            fs::rename(path, self.dir.join(file_name(number)))?;
        }
        sync_directory(&self.dir)
    }

    /// Deletes all files. The caller must know that none is needed.
    pub fn clear(&self) -> io::Result<()> {
        remove_if_exists(&self.dir)
    }
}

/// Returns the value files in `dir`, which need not exist, by number.
fn value_files(dir: &Path) -> io::Result<BTreeMap<u64, PathBuf>> {
    let mut files = BTreeMap::new();
    if dir.try_exists()? {
        for entry in fs::read_dir(dir)? {
            let entry = entry?;
            let number = entry.file_name().to_str().and_then(parse_file_number);
            files.extend(number.map(|number| (number, entry.path())));
        }
    }
    Ok(files)
}

/// Calls `visit` with each key and value that a readable entry of `log` may write.
fn for_each_logged_value(
    log: &LogStore,
    mut visit: impl FnMut(&Key, &[u8]) -> io::Result<()>,
) -> io::Result<()> {
    let mut visit_entry = |entry: Entry| {
        let Payload::Normal(batch) = entry.payload else { return Ok(()) };
        for command in batch.commands() {
            match command.decode()?.op {
                Op::Put { key, value, .. } => visit(&key, &value),
                Op::Import { puts, .. } => {
                    puts.iter().try_for_each(|put| visit(&put.key, &put.value))
                }
                Op::Txn(txn) => txn.all_ops().into_iter().try_for_each(|op| match op {
                    TxnOp::Put { key, value, .. }
                    | TxnOp::PutKeepingExpiry { key, value, .. }
                    | TxnOp::Set { key, value: Some(value), .. } => visit(key, value),
                    _ => Ok(()),
                }),
                _ => Ok(()),
            }?;
        }
        io::Result::Ok(())
    };
    log.for_each_damaged_segment_entry(&mut visit_entry)?;
    let mut index = log.last_purged_log_id().map_or(0, |id| id.index + 1);
    let end = log.last_log_id().map_or(0, |id| id.index + 1);
    while index < end {
        let read = log.read(index, end, LOG_READ_BYTES);
        let read = read.or_else(|_| log.read(index, index + 1, LOG_READ_BYTES));
        let entries = read.unwrap_or_else(|error| {
            tracing::debug!(%error, index, "skipping a log entry in the search for values");
            Vec::new()
        });
        index = entries.last().map_or(index, |entry| entry.log_id.index) + 1;
        entries.into_iter().try_for_each(&mut visit_entry)?;
    }
    Ok(())
}

/// A search for values by their length and digest.
#[derive(Default)]
pub struct ValueSearch {
    /// The values that were not found yet, by length and digest.
    wanted: BTreeMap<(u32, u64), Vec<ValueRef>>,
    /// The values that were found, by address.
    pub found: BTreeMap<u64, Bytes>,
}

impl ValueSearch {
    pub fn new(values: impl Iterator<Item = ValueRef>) -> Self {
        let mut search = Self::default();
        for value in values {
            search.wanted.entry((value.bytes, value.digest)).or_default().push(value);
        }
        search
    }

    pub fn is_complete(&self) -> bool {
        self.wanted.is_empty()
    }

    /// Returns the values that were not found yet.
    pub fn remaining(&self) -> impl Iterator<Item = ValueRef> {
        self.wanted.values().flatten().copied()
    }

    /// Keeps `candidate` if it is a wanted value.
    fn offer(&mut self, candidate: &[u8]) {
        let ValueRef { bytes, digest, .. } = ValueRef::new(0, candidate);
        for value in self.wanted.remove(&(bytes, digest)).unwrap_or_default() {
            self.found.insert(value.address, Bytes::copy_from_slice(candidate));
        }
    }

    /// Searches the entries of `log`. Blocks on disk I/O.
    ///
    /// # Errors
    /// Fails if a command cannot be decoded.
    pub fn scan_log(&mut self, log: &LogStore) -> io::Result<()> {
        for_each_logged_value(log, |_, value| {
            self.offer(value);
            Ok(())
        })
    }

    /// Searches the contents of a value file, of which any part may be damaged.
    pub fn scan_file(&mut self, file: &[u8]) {
        let frames: Vec<usize> = (0..file.len()).filter(|at| self.try_frame(file, *at)).collect();
        // A value whose change is damaged still ends at the next frame. Otherwise, try everywhere.
        let lengths: BTreeSet<usize> = self.remaining().map(|it| it.bytes as usize).collect();
        let mut guessed_bytes = 0;
        for end in frames.into_iter().chain(0..=file.len()) {
            for length in lengths.range(..=end) {
                self.offer(&file[end - length..end]);
                guessed_bytes += length;
            }
            if self.is_complete() || guessed_bytes > GUESSED_BYTES_MAX {
                return;
            }
        }
    }

    /// Returns whether the index or a change seems to begin at `offset`, and offers its values.
    fn try_frame(&mut self, file: &[u8], offset: usize) -> bool {
        let frame_bytes = codec::frame_bytes(&file[offset..]).filter(|it| *it > FRAME_HEADER_BYTES);
        let Some((frame, rest)) = frame_bytes.and_then(|it| file[offset..].split_at_checked(it))
        else {
            return false;
        };
        if rest.is_empty() {
            for location in salvage_locations(frame, offset as u64, self.remaining()) {
                self.offer(file.get(location).unwrap_or_default());
            }
            return true;
        }
        let Some(ChangeV1 { outcome, .. }) = codec::decode_frame_unverified(frame) else {
            return false;
        };
        if let OutcomeV1::Put(RecordV1 { value: ValueV1::Stored(value), .. }) = outcome
            && self.wanted.contains_key(&(value.bytes, value.digest))
        {
            self.offer(rest.get(..value.bytes as usize).unwrap_or_default());
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::testing::disk::Disk;
    use crate::testing::fixtures::{put, state_after};

    /// Returns a file with `value` between two others, before and after garbage collection.
    fn files_with(value: &[u8]) -> [Vec<u8>; 2] {
        let disk = Disk::new();
        let garbage = put("a", &[1; 20_000]);
        let ops = [garbage, put("a", &[2; 600]), put("b", value), put("c", &[3; 700])];
        let mut state = state_after(ops);
        disk.persist(&mut state);
        let original = fs::read(state.history.log.files()[0].path()).unwrap();
        assert_eq!(disk.collect(&mut state, 4, true), 1);
        [original, fs::read(state.history.log.files()[0].path()).unwrap()]
    }

    #[test]
    fn intact_file_locates_a_value_without_guessing() {
        let value = [7; 900];
        for file in files_with(&value) {
            let mut search = ValueSearch::new([ValueRef::new(5, &value)].into_iter());
            for offset in 0..file.len() {
                search.try_frame(&file, offset);
            }
            assert_eq!(search.found[&5], value[..]);
        }
    }

    #[test]
    fn value_is_found_if_only_its_own_bytes_are_intact() {
        let value = [7; 900];
        for mut file in files_with(&value) {
            let start = file.windows(value.len()).position(|bytes| bytes == value).unwrap();
            file[..start].fill(0);
            file.truncate(start + value.len());
            let mut search = ValueSearch::new([ValueRef::new(5, &value)].into_iter());
            search.scan_file(&file[..file.len() - 1]);
            assert!(search.found.is_empty());
            search.scan_file(&file);
            assert_eq!(search.found[&5], value[..]);
        }
    }
}
