//! Lookups and ordered scans of the current keys.

use std::io;

use crate::command::key::{Key, KeyRange};
use crate::command::op::PREFIX_KEYS_MAX;
use crate::state::contents::State;
use crate::state::prefetch::Prefetch;
use crate::state::record::{PinnedRecord, Record};
use crate::value_log::ValueRef;
use crate::value_log::deletions::DeletionQuery;
use crate::value_log::segment::OpenFile;

/// Maximum size of the values that are read before one command: twice as much as it may use,
/// because they cover all of its branches.
const DECIDING_BYTES_MAX: usize = 48 << 20;

impl State {
    /// Returns the record of `key`.
    pub fn get(&self, key: impl AsRef<[u8]>) -> Option<&Record> {
        self.keys.get(key.as_ref())
    }

    /// Returns the record of `key`, in a form whose value can be read after this view is dropped.
    pub fn pin(&self, key: impl AsRef<[u8]>) -> Option<PinnedRecord> {
        self.get(key).map(|record| self.pin_record(record))
    }

    /// Like [`State::pin`], for a record that comes from this view.
    pub fn pin_record(&self, record: &Record) -> PinnedRecord {
        PinnedRecord::new(record.clone(), &self.history.log)
    }

    /// Returns a function that appends the value of a key in this view to a buffer. It blocks on
    /// I/O, leaves the cache alone, and fails only if no member can read the value.
    pub fn value_reader(&self) -> impl FnMut(&Record, &mut Vec<u8>) -> io::Result<()> {
        let mut file = OpenFile::default();
        move |record, out| {
            let Some(value) = record.stored_value() else {
                out.extend_from_slice(record.inline_value().unwrap_or_default());
                return Ok(());
            };
            let pinned = self.pin_record(record);
            out.extend_from_slice(&match pinned
                .segment()
                .map(|it| it.read_value_uncached(value, &mut file))
            {
                Some(Ok(bytes)) => bytes,
                _ => {
                    let next = self.range(&KeyRange { start: record.key().into(), end: None });
                    Prefetch::run(&self.history.log, next.map(|it| self.pin_record(it)));
                    pinned.read_or_fetch(&self.history.log)?
                }
            });
            Ok(())
        }
    }

    /// Returns the keys that the current revision deleted, in order, unless it is compacted. Blocks on
    /// disk I/O.
    ///
    /// # Errors
    /// Fails if the history is unreadable.
    pub fn last_deleted_keys(&self) -> io::Result<Vec<Key>> {
        let mut keys = Vec::new();
        let revisions = self.revision.max(self.compacted_revision() + 1)..=self.revision;
        let query = DeletionQuery::new(KeyRange::all(), u64::MAX, revisions);
        self.history.visit_deletions(query, |deletion, _| keys.push(deletion.key))?;
        keys.retain(|key| !key.is_internal() && self.get(key).is_none());
        keys.sort_unstable();
        Ok(keys)
    }

    /// Returns the current values that are in the value log.
    pub fn stored_values(&self) -> impl Iterator<Item = ValueRef> {
        self.keys.iter().filter_map(Record::stored_value)
    }

    /// Returns the records in `range`, including internal ones, in byte order.
    pub fn range<'a>(
        &'a self,
        range: &KeyRange,
    ) -> impl DoubleEndedIterator<Item = &'a Record> + use<'a> {
        self.keys.range(range)
    }

    /// Returns the records in `range`, without the internal ones, in byte order.
    pub fn client_keys<'a>(
        &'a self,
        range: &KeyRange,
    ) -> impl DoubleEndedIterator<Item = &'a Record> + use<'a> {
        // A lookup is several times faster than a scan.
        let (single, parts) = if range.is_single() && !range.start.is_internal() {
            (self.keys.get(&range.start), None)
        } else {
            (None, Some(range.without_internal_keys()))
        };
        let parts = parts.into_iter().flatten().filter(|part| !part.is_empty());
        single.into_iter().chain(parts.flat_map(|part| self.range(&part)))
    }

    /// Returns the records whose keys begin with `prefix`, in byte order.
    pub fn scan_prefix<'a, P: AsRef<[u8]>>(
        &'a self,
        prefix: P,
    ) -> impl DoubleEndedIterator<Item = &'a Record> + use<'a, P> {
        self.range(&KeyRange::prefix(prefix))
    }

    /// Counts the keys that begin with `prefix`.
    pub fn count_prefix(&self, prefix: impl AsRef<[u8]>) -> usize {
        self.keys.count_created(&KeyRange::prefix(prefix), u64::MAX)
    }

    /// Counts the keys in `range`, without the internal ones, in logarithmic time.
    pub fn count_client_keys(&self, range: &KeyRange) -> u64 {
        if range.is_single() {
            return self.client_keys(range).count() as u64;
        }
        let count = |part| self.keys.count_created(&part, u64::MAX) as u64;
        range.without_internal_keys().into_iter().map(count).sum()
    }

    /// Returns whether `range` is certain to have the same records as at `revision`, when it had
    /// `count` keys. Ignores internal keys, and takes logarithmic time.
    ///
    /// A key that is not newer than `revision` had the same record then. If all keys are such, an
    /// equal count shows that none was removed.
    pub fn is_unchanged(&self, range: &KeyRange, revision: u64, count: u64) -> bool {
        // Imports and restores write records with old revisions, but both compact the history.
        let is_retained = (self.compacted_revision()..=self.revision).contains(&revision);
        let has_newer = |part| self.keys.has_newer(&part, revision);
        is_retained
            && self.count_client_keys(range) == count
            && !range.without_internal_keys().into_iter().any(has_newer)
    }

    /// Removes `keys` without a revision or history, from a copy that is saved without them.
    pub fn omit(&mut self, keys: &[Key]) {
        for key in keys {
            self.discard_key(key);
        }
    }

    /// Returns the records with stored values in the
    /// [deciding ranges](crate::command::DecodedCommand::deciding_ranges) of one command.
    pub fn deciding_values(&self, ranges: &[KeyRange]) -> Vec<PinnedRecord> {
        let mut bytes = 0;
        let records = ranges.iter().flat_map(|range| self.client_keys(range));
        records
            .take(PREFIX_KEYS_MAX)
            .filter(|record| record.stored_value().is_some())
            .take_while(|record| {
                bytes += record.value_bytes();
                bytes <= DECIDING_BYTES_MAX
            })
            .map(|record| self.pin_record(record))
            .collect()
    }
}
