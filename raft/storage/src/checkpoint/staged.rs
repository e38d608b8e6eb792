//! Verifies a received checkpoint on disk, without the memory for its keys.
//!
//! The hash of a file does not reveal what was already lost when its sender wrote it, so the changes
//! and the values are read one by one.

use std::collections::BTreeMap;
use std::io;

use hearthdb_io::storage_error::corruption;
use hearthdb_state::command::key::Key;
use hearthdb_state::mvcc::changes::verify_changes;
use hearthdb_state::snapshot::items::ItemV2;
use hearthdb_state::state::history::History;
use hearthdb_state::value_log::segment::OpenFile;
use hearthdb_state::value_log::{ValueLog, ValueRef};

use crate::checkpoint::incoming::StagedCheckpoint;
use crate::checkpoint::{Checkpoints, load};

impl Checkpoints {
    /// Reads every retained change of `staged`, and every current or replaced value. Blocks on disk
    /// I/O.
    ///
    /// # Errors
    /// Names what is unreadable.
    pub fn verify_staged(&self, staged: &StagedCheckpoint) -> io::Result<()> {
        if let Some((key, _)) = self.unreadable_values(staged, |_, _| true)?.first_key_value() {
            let key = key.to_string_lossy();
            return Err(io::Error::other(format!("its checkpoint lacks the value of {key:?}")));
        }
        verify_history(&self.open_history(staged)?)
            .map_err(|error| io::Error::other(format!("its history is damaged: {error}")))
    }

    /// Returns the keys of `staged` whose current value is unreadable, with their revisions. Reads
    /// only the values for whose key and revision `is_wanted` holds. Blocks on disk I/O.
    ///
    /// # Errors
    /// Fails if a base, a journal or the index of a value file is unreadable.
    pub fn unreadable_values(
        &self,
        staged: &StagedCheckpoint,
        is_wanted: impl Fn(&[u8], u64) -> bool,
    ) -> io::Result<BTreeMap<Key, u64>> {
        let _incoming_guard = self.incoming_lock.lock();
        drop(self.begin_commit()?);
        let log = self.open_history(staged)?.log;
        let (mut unreadable, open_file) = (BTreeMap::new(), &mut OpenFile::default());
        load::read_items(&self.dir, staged.incoming.path(), &staged.manifest, |item| {
            let (key, record) = match item {
                ItemV2::Key { key, record } | ItemV2::IndexedKey { key, record, .. } => {
                    (key, Some(record.to_record(key)))
                }
                ItemV2::KeyRemoved { key } => (key, None),
                _ => return Ok(()),
            };
            // A journal may replace a record whose value has been collected as garbage.
            unreadable.remove(key);
            if let Some(record) = record
                && let Some(value) = record.stored_value()
                && is_wanted(key, record.revision)
                && read_value(&log, value, open_file).is_err()
            {
                unreadable.insert(Key::from(key), record.revision);
            }
            Ok(())
        })?;
        Ok(unreadable)
    }

    /// Opens the history of `staged` without its tombstones.
    fn open_history(&self, staged: &StagedCheckpoint) -> io::Result<History> {
        let (files, meta) = (&staged.manifest.value_files, &staged.manifest.meta);
        let compacted = meta.compacted_revision;
        let (log, _) = ValueLog::open(&self.value_directory, files, meta.value_log_end, compacted)?;
        Ok(History::open(log, compacted, Vec::new()))
    }
}

/// Reads the retained changes, and the values that they replaced.
fn verify_history(history: &History) -> io::Result<()> {
    if history.has_lost_changes() {
        return Err(corruption("changes are lost"));
    }
    for segment in history.log.segments() {
        verify_changes(history, segment, || ())?;
    }
    let open_file = &mut OpenFile::default();
    for replaced in history.log.replaced_values(history.compacted_revision, u64::MAX) {
        read_value(&history.log, replaced?.1, open_file)?;
    }
    Ok(())
}

fn read_value(log: &ValueLog, value: ValueRef, open_file: &mut OpenFile) -> io::Result<()> {
    // A failed read would report the file as damaged, although the value may be collected garbage.
    let segment = log.segment_at(value.address).filter(|segment| segment.holds(value));
    let segment = segment.ok_or_else(|| corruption("no value file has the value"))?;
    segment.read_value_uncached(value, open_file).map(drop)
}
