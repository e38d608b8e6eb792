//! Sets and removes keys, and keeps the sizes, the state hash and the indexes consistent with them.

use std::num::NonZeroU64;

use crate::command::key::Key;
use crate::command::op::{Expiry, PREFIX_KEYS_MAX};
use crate::command::reply::{Reply, SessionError};
use crate::state::contents::State;
use crate::state::history::{Changes, Removal};
use crate::state::memory;
use crate::state::record::{ContentType, Metadata, Record};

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
            (content_type.into(), old.and_then(|old| old.expires_at_ms))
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
        attributes: impl FnOnce(Option<&Record>) -> (ContentType, Option<NonZeroU64>),
    ) -> bool {
        let revision = changes.revision();
        self.write_record(changes, key, value, |old| {
            let (content_type, expiry) = attributes(old);
            let (created, version) =
                old.map_or((revision, 1), |old| (old.created_revision, old.version + 1));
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
        let (log, inline_bytes_max) = (&self.history.log, self.inline_bytes_max());
        let (record, old) = self.keys.upsert(&key, |old| {
            changes.put(log, &key, metadata(old), value, inline_bytes_max, old)
        });
        // Untrack the old record first. If both records have the same expiry time, the opposite
        // order would remove the new record's entry from the expiry index.
        if let Some(old) = &old {
            self.untrack_record(&key, old);
        }
        self.track_record(&key, &record);
        self.dirty.mark_key(&key, old.as_ref());
        old.is_none()
    }

    /// Removes `key`, and returns whether it existed.
    pub fn remove(&mut self, changes: &mut Changes, key: &[u8], removal: Removal) -> bool {
        let Some((key, old)) = self.keys.remove(key) else {
            return false;
        };
        self.untrack_record(&key, &old);
        self.dirty.mark_key(&key, Some(&old));
        changes.remove(&self.history.log, key, old, removal);
        true
    }

    pub(super) fn delete_prefix(&mut self, changes: &mut Changes, prefix: &[u8]) -> Reply {
        if self.count_prefix(prefix) > PREFIX_KEYS_MAX {
            return Reply::PrefixTooLarge { keys_max: PREFIX_KEYS_MAX as u64 };
        }
        let keys: Vec<Key> = self.scan_prefix(prefix).map(|(key, _)| key.clone()).collect();
        for key in &keys {
            self.remove(changes, key, Removal::Deleted);
        }
        Reply::PrefixDeleted { keys: keys.len() as u64 }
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

    /// Adds a record to the data and memory sizes, state hash, session index and expiry index.
    pub fn track_record(&mut self, key: &[u8], record: &Record) {
        self.data_bytes += record_bytes(key, record);
        self.stored_bytes += stored_bytes(record);
        self.memory_bytes += memory::record_bytes(key, record);
        self.hash = self.hash.wrapping_add(record.hash(key));
        self.sessions.track(key, record);
        self.track_policy(key, Some(record));
        if let Some(expires_at_ms) = record.expires_at_ms {
            self.expiries.insert((expires_at_ms, key.into()));
        }
    }

    /// Reverses [`State::track_record`].
    pub(crate) fn untrack_record(&mut self, key: &[u8], record: &Record) {
        let bytes = record_bytes(key, record);
        assert!(self.data_bytes >= bytes, "the record was not counted");
        self.data_bytes -= bytes;
        self.stored_bytes -= stored_bytes(record);
        self.memory_bytes -= memory::record_bytes(key, record);
        self.hash = self.hash.wrapping_sub(record.hash(key));
        self.sessions.untrack(key, record);
        self.track_policy(key, None);
        if let Some(expires_at_ms) = record.expires_at_ms {
            let removed = self.expiries.remove(&(expires_at_ms, Key::from(key)));
            debug_assert!(removed.is_some(), "{key:?} is not in the expiry index");
        }
    }
}

/// Returns the number of bytes that a key counts towards the data quota.
pub(super) fn record_bytes(key: &[u8], record: &Record) -> u64 {
    (key.len() + record.value_bytes() + record.content_type.len()) as u64
}

fn stored_bytes(record: &Record) -> u64 {
    record.stored_value().map_or(0, |value| value.bytes.into())
}
