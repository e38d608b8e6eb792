//! Sets and removes keys, and keeps the sizes, the state hash and the indexes consistent with them.

use std::num::NonZeroU64;

use hearthdb_io::threads::blocking::in_place;
use smol_str::SmolStr;

use crate::command::key::Key;
use crate::command::once_key::is_once_key;
use crate::command::op::{Expiry, PREFIX_KEYS_MAX};
use crate::command::reply::{Reply, SessionError};
use crate::state::contents::State;
use crate::state::history::{Changes, Removal};
use crate::state::index_trees::BATCH_ROWS_MAX;
use crate::state::memory;
use crate::state::record::{Metadata, Record};

impl State {
    /// Sets a key and returns whether it was created.
    pub(super) fn apply_put(
        &mut self,
        changes: &mut Changes,
        key: Key,
        value: &[u8],
        content_type: &str,
        expiry: Expiry,
    ) -> Result<bool, SessionError> {
        match expiry {
            Expiry::Never | Expiry::Ttl(_) => {
                Ok(self.put(changes, key, value, content_type, expiry.ttl_ms()))
            }
            Expiry::Session(session) => {
                self.put_in_session(changes, key, value, content_type, session)
            }
            Expiry::Keep => Ok(self.put_keeping_expiry(changes, key, value, content_type)),
        }
    }

    /// Sets a key without changing its expiry time or session, and returns whether it was created.
    pub(super) fn put_keeping_expiry(
        &mut self,
        changes: &mut Changes,
        key: Key,
        value: &[u8],
        content_type: &str,
    ) -> bool {
        // The field encodes either the expiry time or the session.
        self.upsert(changes, key, value, |old| {
            (content_type.into(), old.and_then(|old| old.expiry()))
        })
    }

    /// Sets a key and returns whether it was created.
    pub fn put(
        &mut self,
        changes: &mut Changes,
        key: Key,
        value: &[u8],
        content_type: &str,
        ttl_ms: Option<NonZeroU64>,
    ) -> bool {
        self.put_with_expiry(changes, key, value, content_type, self.expiry_after(ttl_ms))
    }

    /// Sets a key with an absolute expiry time and returns whether it was created.
    pub(super) fn put_with_expiry(
        &mut self,
        changes: &mut Changes,
        key: Key,
        value: &[u8],
        content_type: &str,
        expires_at_ms: Option<NonZeroU64>,
    ) -> bool {
        self.upsert(changes, key, value, |_| (content_type.into(), expires_at_ms))
    }

    /// Stores `value` under `key` and returns whether the key was created. `attributes` derives the
    /// content type and the expiry from the previous record, if any.
    pub(super) fn upsert(
        &mut self,
        changes: &mut Changes,
        key: Key,
        value: &[u8],
        attributes: impl FnOnce(Option<&Record>) -> (SmolStr, Option<NonZeroU64>),
    ) -> bool {
        let revision = changes.revision();
        self.write_record(changes, key, value, |old| {
            let (content_type, expiry) = attributes(old);
            let (created, version) =
                old.map_or((revision, 1), |old| (old.created_revision(), old.version() + 1));
            Metadata::new(content_type, revision, created, version, expiry)
        })
    }

    /// Like [`State::upsert`], but the caller derives all of the metadata.
    pub(super) fn write_record(
        &mut self,
        changes: &mut Changes,
        key: Key,
        value: &[u8],
        metadata: impl FnOnce(Option<&Record>) -> Metadata,
    ) -> bool {
        let terms = self.derive_terms(&key, value, &mut changes.indexed_rows);
        let (log, inline_bytes_max) = (&self.history.log, self.inline_bytes_max());
        let (record, old) = self.keys.upsert(&key, None, |old| {
            changes.put(log, &key, metadata(old), (value, &terms), inline_bytes_max, old)
        });
        self.track_change(old.as_ref(), &record);
        self.dirty.mark_key(&key, old.as_ref());
        old.is_none()
    }

    /// Removes `key`, and returns whether it existed.
    pub fn remove(&mut self, changes: &mut Changes, key: &[u8], removal: Removal) -> bool {
        self.remove_known(changes, key, None, removal)
    }

    /// Like [`State::remove`], but faster if the record is `known`.
    fn remove_known(
        &mut self,
        changes: &mut Changes,
        key: &[u8],
        known: Option<&Record>,
        removal: Removal,
    ) -> bool {
        let Some(old) = self.discard_known(key, known) else {
            return false;
        };
        let key = Key::from(key);
        self.dirty.mark_key(&key, Some(&old));
        changes.remove(&self.history.log, key, old, removal);
        true
    }

    pub(super) fn delete_prefix(&mut self, changes: &mut Changes, prefix: &[u8]) -> Reply {
        if self.count_prefix(prefix) > PREFIX_KEYS_MAX {
            return Reply::PrefixTooLarge { keys_max: PREFIX_KEYS_MAX as u64 };
        }
        let records: Vec<Record> = self.scan_prefix(prefix).cloned().collect();
        self.delete_all(changes, &records);
        Reply::PrefixDeleted { keys: records.len() as u64 }
    }

    pub(super) fn delete_all(&mut self, changes: &mut Changes, records: &[Record]) {
        self.change_many(records.len(), |state| {
            for batch in records.chunks(BATCH_ROWS_MAX) {
                state.write_in_batch(changes, batch.len(), |state, changes| {
                    for record in batch {
                        state.remove_known(changes, record.key(), Some(record), Removal::Deleted);
                    }
                });
            }
        });
    }

    /// Reverses the current command, which must have changed only keys. Unlike
    /// [`State::atomically`], this costs nothing if it is not needed.
    pub(super) fn revert(&mut self, changes: &mut Changes) {
        // The keys stay dirty: checkpointing an unchanged key is harmless.
        self.change_many(changes.undo_log().count(), |state| {
            for (key, previous) in changes.undo_log() {
                changes.progress.step();
                if let Some(previous) = previous {
                    let undone = state.keys.insert(previous);
                    state.track_change(undone.as_ref(), previous);
                } else {
                    state.discard_key(key);
                }
            }
        });
        changes.roll_back();
    }

    /// Runs `change`, which affects this number of `keys` and their index entries. If that takes
    /// long, the thread's other tasks move to another, so that heartbeats continue.
    fn change_many(&mut self, keys: usize, change: impl FnOnce(&mut Self)) {
        /// The rows and index entries that take about 20 ms.
        const QUICK_ENTRIES_MAX: usize = 10_000;
        if keys * (1 + self.indexes.per_row_max()) > QUICK_ENTRIES_MAX {
            in_place(|| change(self))
        } else {
            change(self)
        }
    }

    /// Sets or removes an internal key without advancing the revision.
    pub(super) fn set_internal(&mut self, key: Key, value: Option<&[u8]>) {
        // The key has no history, so the changes can be dropped. It stays at the first revision,
        // which makes the dirty set record every change.
        let changes = &mut Changes::default();
        let metadata = |_: Option<&Record>| Metadata::new("".into(), 1, 1, 1, None);
        match value {
            Some(value) => self.write_record(changes, key, value, metadata),
            None => self.remove(changes, &key, Removal::Deleted),
        };
    }

    /// Updates all that is derived from `keys`, in which `record` has replaced `old`.
    pub(super) fn track_change(&mut self, old: Option<&Record>, record: &Record) {
        if let Some(old) = old {
            self.untrack_record(old);
            self.index_trees.remove(old, Some(record));
        }
        self.track_record(record);
        self.index_trees.insert(record, old);
    }

    /// Removes `key` and all that is derived from it, without a revision or history.
    pub fn discard_key(&mut self, key: &[u8]) -> Option<Record> {
        self.discard_known(key, None)
    }

    fn discard_known(&mut self, key: &[u8], known: Option<&Record>) -> Option<Record> {
        let old = self.keys.remove(key, known)?;
        self.untrack_record(&old);
        self.index_trees.remove(&old, None);
        Some(old)
    }

    /// Adds a record to all that is derived from `keys`, except for the index trees, which loading
    /// builds at the end.
    pub fn track_record(&mut self, record: &Record) {
        let key = record.key();
        self.data_bytes += record_bytes(record);
        self.stored_bytes += stored_bytes(record);
        self.term_bytes += record.encoded_terms().len() as u64;
        self.memory_bytes += memory::record_usage(record);
        self.hash = self.hash.wrapping_add(record.hash());
        self.sessions.track(key, record);
        self.once.track(key, record);
        self.track_policy(key, Some(record));
        self.track_index_definition(key, Some(record));
    }

    /// Reverses [`State::track_record`].
    pub(crate) fn untrack_record(&mut self, record: &Record) {
        let key = record.key();
        let bytes = record_bytes(record);
        assert!(self.data_bytes >= bytes, "the record was not counted");
        self.data_bytes -= bytes;
        self.stored_bytes -= stored_bytes(record);
        self.term_bytes -= record.encoded_terms().len() as u64;
        let memory_bytes = memory::record_usage(record);
        self.memory_bytes -= memory_bytes;
        self.freed_bytes += memory_bytes;
        self.hash = self.hash.wrapping_sub(record.hash());
        self.sessions.untrack(key, record);
        self.once.untrack(key, record);
        self.track_policy(key, None);
        self.track_index_definition(key, None);
    }
}

/// Returns the number of bytes that a key counts towards the data quota.
pub(super) fn record_bytes(record: &Record) -> u64 {
    if is_once_key(record.key()) {
        return 0;
    }
    (record.key().len() + record.value_bytes() + record.content_type().len()) as u64
}

fn stored_bytes(record: &Record) -> u64 {
    record.stored_value().map_or(0, |value| value.bytes.into())
}
