//! Rebuilds a state from items: first the sorted items of a full snapshot, then incremental
//! changes.

use std::io;
use std::num::NonZeroU64;
use std::sync::Arc;

use smol_str::SmolStr;

use crate::state::ages::AgeList;
use crate::state::contents::State;
use crate::state::hash;
use crate::state::record::{Metadata, Record, reuse_content_type};
use crate::storage::snapshot::bulk_load::BulkLoader;
use crate::storage::snapshot::items::{ItemV1, MetaV2};
use crate::types::raft::StoredMembership;

/// A partially restored state.
#[derive(Default)]
pub(crate) struct StateBuilder {
    state: State,
    /// Buffers keys as long as they arrive in ascending order.
    keys: BulkLoader<SmolStr, Record>,
    /// The content type of the previous key, kept for reuse because most keys have the same one.
    last_content_type: Arc<str>,
}

/// One range of a full snapshot, to be appended to the other ranges. Its keys are kept in a vector
/// so that they are inserted into a map only once.
#[derive(Default)]
pub(crate) struct RestoredRange {
    keys: Vec<(SmolStr, Record)>,
    rest: StateBuilder,
}

impl RestoredRange {
    /// Adds an item.
    ///
    /// # Errors
    /// Returns `InvalidData` if the item cannot appear in a full snapshot.
    pub(crate) fn add(&mut self, item: ItemV1<'_>) -> io::Result<()> {
        let Self { keys, rest } = self;
        rest.add_with(item, |_, key, record| keys.push((key, record)))
    }
}

impl StateBuilder {
    /// Adds an item of a full snapshot.
    ///
    /// # Errors
    /// Returns `InvalidData` if the item cannot appear in a full snapshot.
    pub(crate) fn add(&mut self, item: ItemV1<'_>) -> io::Result<()> {
        self.add_with(item, |this, key, record| {
            this.keys.insert(&mut this.state.keys, key, record)
        })
    }

    /// Adds an item of a full snapshot, calling `insert` if the item is a key.
    fn add_with(
        &mut self,
        item: ItemV1<'_>,
        insert: impl FnOnce(&mut Self, SmolStr, Record),
    ) -> io::Result<()> {
        match item {
            ItemV1::Key {
                key,
                revision,
                created_revision,
                expires_at_ms,
                content_type,
                value,
            } => {
                let record = self.build_record(
                    key,
                    revision,
                    created_revision,
                    expires_at_ms,
                    content_type,
                    value,
                );
                self.state.track_record(key, &record);
                insert(self, key.into(), record);
            }
            ItemV1::Ages { .. } | ItemV1::CachedResponse { .. } => self.apply_change(item)?,
            _ => {
                return Err(io::Error::new(
                    io::ErrorKind::InvalidData,
                    "unexpected item in a full snapshot",
                ));
            }
        }
        Ok(())
    }

    /// Appends a range that was restored separately. Its keys, age lists and cached responses must
    /// all sort after the existing ones.
    pub(crate) fn append(&mut self, range: RestoredRange) {
        let RestoredRange {
            keys,
            rest: Self { state: other, .. },
        } = range;
        for (key, record) in keys {
            self.keys.insert(&mut self.state.keys, key, record);
        }
        self.state.ages.extend(other.ages);
        self.state.expiries.extend(other.expiries);
        self.state.cached_responses.extend(other.cached_responses);
        self.state.session_usage.merge(other.session_usage);
        self.state.data_bytes += other.data_bytes;
        self.state.hash = self.state.hash.wrapping_add(other.hash);
    }

    /// Applies an incremental change to the state restored so far.
    ///
    /// # Errors
    /// Returns `InvalidData` if the item is not a change.
    pub(crate) fn apply_change(&mut self, item: ItemV1<'_>) -> io::Result<()> {
        self.keys.flush(&mut self.state.keys);
        match item {
            ItemV1::Key {
                key,
                revision,
                created_revision,
                expires_at_ms,
                content_type,
                value,
            } => {
                let record = self.build_record(
                    key,
                    revision,
                    created_revision,
                    expires_at_ms,
                    content_type,
                    value,
                );
                self.state.restore_key(key, record);
            }
            ItemV1::Ages {
                name,
                revision,
                created_revision,
                ages,
            } => {
                self.state
                    .restore_ages(name, created_revision, revision, ages);
            }
            ItemV1::CachedResponse { key, response } => {
                self.state.remove_cached_response(key);
                self.state.insert_cached_response(key, &response.into())?;
            }
            ItemV1::KeyRemoved { key } => self.state.discard_key(key),
            ItemV1::AgesRemoved { name } => self.state.remove_age_list(name),
            ItemV1::CachedResponseRemoved { key } => self.state.remove_cached_response(key),
            ItemV1::Meta(_) | ItemV1::End { .. } => {
                return Err(io::Error::new(
                    io::ErrorKind::InvalidData,
                    "expected a change, found a metadata or end item",
                ));
            }
        }
        Ok(())
    }

    /// Returns the restored state after verifying it against `meta`.
    ///
    /// # Errors
    /// Returns `InvalidData`, with the actual and expected totals, if the state does not match
    /// `meta`.
    pub(crate) fn finish(self, meta: &MetaV2) -> io::Result<State> {
        let Self {
            mut state,
            mut keys,
            ..
        } = self;
        keys.flush(&mut state.keys);
        state.clock_ms = meta.clock_ms;
        state.last_applied = meta.last_applied.map(Into::into);
        state.membership = Arc::new(StoredMembership::try_from(meta.membership.clone())?);
        let found = MetaV2::from(&state);
        if found != *meta {
            let describe = |meta: &MetaV2| {
                let MetaV2 {
                    keys,
                    age_lists,
                    cached_responses,
                    data_bytes,
                    hash,
                    ..
                } = meta;
                format!(
                    "{keys} keys, {age_lists} age lists, {cached_responses} cached responses, \
                     {data_bytes} bytes and hash {hash:016x}"
                )
            };
            let reason = format!(
                "restored state does not match its metadata: found {}; expected {}",
                describe(&found),
                describe(meta)
            );
            return Err(io::Error::new(io::ErrorKind::InvalidData, reason));
        }
        Ok(state)
    }

    fn build_record(
        &mut self,
        key: &str,
        revision: u64,
        created_revision: u64,
        expires_at_ms: Option<NonZeroU64>,
        content_type_name: &str,
        value: &[u8],
    ) -> Record {
        self.last_content_type =
            reuse_content_type(content_type_name, Some(&self.last_content_type));
        let metadata = Metadata {
            content_type: Arc::clone(&self.last_content_type),
            revision,
            created_revision,
            expires_at_ms,
            hash: 0,
        };
        Record::new(key, metadata, value)
    }
}

impl State {
    /// Restores a key, replacing any existing record.
    fn restore_key(&mut self, key: &str, record: Record) {
        match self.keys.get_mut(key) {
            Some(slot) => {
                let old = std::mem::replace(slot, record.clone());
                self.untrack_record(key, &old);
            }
            None => drop(self.keys.insert(key.into(), record.clone())),
        }
        self.track_record(key, &record);
    }

    /// Removes `key`, if present, and subtracts it from the state's totals.
    pub(crate) fn discard_key(&mut self, key: &str) {
        if let Some(old) = self.keys.remove(key) {
            self.untrack_record(key, &old);
        }
    }

    /// Restores a chunk of ages. Appends to the existing list if it has the same creation revision,
    /// and replaces it otherwise.
    fn restore_ages(&mut self, name: &str, created_revision: u64, revision: u64, ages: &[u8]) {
        if self
            .ages
            .get(name)
            .is_some_and(|list| list.created_revision() != created_revision)
        {
            self.remove_age_list(name);
        }
        let mut list = self.ages.remove(name).unwrap_or_else(|| {
            self.data_bytes += name.len() as u64;
            AgeList::empty(created_revision)
        });
        self.data_bytes += ages.len() as u64;
        // Hash only the new ages, because a long list arrives in many chunks.
        let hash = hash::of_ages(name, created_revision, list.len(), ages.iter().copied());
        self.hash = self.hash.wrapping_add(hash);
        list.hash = list.hash.wrapping_add(hash);
        list.extend(ages, revision);
        self.ages.insert(name.into(), list);
    }
}
