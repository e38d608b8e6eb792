//! Rebuilds a state from items: first the sorted items of bases or a backup, then incremental
//! changes.

use std::io;
use std::sync::Arc;

use hearthdb_io::storage_error::corruption;

use crate::snapshot::items::{ItemV2, MetaV3};
use crate::state::ages::AgeList;
use crate::state::contents::State;
use crate::state::history::History;
use crate::state::index_trees::IndexTrees;
use crate::state::record::Record;
use crate::state::{hash, memory};
use crate::types::raft::StoredMembership;

/// A partially restored state.
#[derive(Default)]
pub struct StateBuilder {
    state: State,
    /// The sorted keys, which enter the index all at once.
    keys: Vec<Record>,
}

/// One range of a state, to be appended to the other ranges. Its keys are kept in a vector so that
/// they are inserted into a map only once.
#[derive(Default)]
pub struct RestoredRange {
    keys: Vec<Record>,
    rest: StateBuilder,
}

impl RestoredRange {
    /// Adds an item of a base.
    ///
    /// # Errors
    /// Reports corruption if the item cannot appear in a base.
    pub fn add(&mut self, item: ItemV2<'_>) -> io::Result<()> {
        let record = match item {
            ItemV2::Key { key, record } => record.to_record(key),
            ItemV2::IndexedKey { key, record, terms } => record.to_indexed_record(key, terms),
            _ => return self.rest.add_list_or_response(item),
        };
        self.rest.state.track_record(&record);
        self.keys.push(record);
        Ok(())
    }
}

impl StateBuilder {
    /// Adds the record of a key that has not been added before.
    pub fn add_key(&mut self, record: Record) {
        self.state.track_record(&record);
        self.keys.push(record);
    }

    /// Adds a chunk of an age list or a cached response.
    ///
    /// # Errors
    /// Reports corruption for any other item.
    pub fn add_list_or_response(&mut self, item: ItemV2<'_>) -> io::Result<()> {
        match item {
            ItemV2::Ages { .. } | ItemV2::CachedResponse { .. } => self.apply_change(item),
            _ => Err(corruption("unexpected kind of item")),
        }
    }

    /// Appends a range that was restored separately. Its keys, age lists and cached responses must
    /// all sort after the existing ones.
    pub fn append(&mut self, range: RestoredRange) {
        let RestoredRange { keys, rest: Self { state: other, .. } } = range;
        for record in &keys {
            self.state.track_index_definition(record.key(), Some(record));
        }
        self.keys.extend(keys);
        self.state.ages.extend(other.ages);
        self.state.cached_responses.extend(other.cached_responses);
        self.state.sessions.merge(other.sessions);
        self.state.once.merge(other.once);
        let policy = Arc::make_mut(&mut self.state.policy);
        policy.tokens.extend(other.policy.tokens.clone());
        if other.policy.accounts.revision > 0 {
            policy.accounts = Arc::clone(&other.policy.accounts);
        }
        self.state.data_bytes += other.data_bytes;
        self.state.stored_bytes += other.stored_bytes;
        self.state.term_bytes += other.term_bytes;
        self.state.memory_bytes += other.memory_bytes;
        self.state.hash = self.state.hash.wrapping_add(other.hash);
    }

    /// Applies an incremental change to the state restored so far.
    ///
    /// # Errors
    /// Reports corruption if the item is not a change.
    pub fn apply_change(&mut self, item: ItemV2<'_>) -> io::Result<()> {
        self.state.keys.extend(std::mem::take(&mut self.keys));
        match item {
            ItemV2::Key { key, record } => self.state.restore_key(&record.to_record(key)),
            ItemV2::IndexedKey { key, record, terms } => {
                self.state.restore_key(&record.to_indexed_record(key, terms));
            }
            ItemV2::Ages { name, revision, created_revision, ages } => {
                self.state.restore_ages(name, created_revision, revision, ages);
            }
            ItemV2::CachedResponse { key, response } => {
                self.state.remove_cached_response(key);
                self.state.insert_cached_response(key, &response.into())?;
            }
            ItemV2::KeyRemoved { key } => drop(self.state.discard_key(key)),
            ItemV2::AgesRemoved { name } => self.state.remove_age_list(name),
            ItemV2::CachedResponseRemoved { key } => self.state.remove_cached_response(key),
            ItemV2::KeyWithValue { .. }
            | ItemV2::StoredValue
            | ItemV2::Terms(_)
            | ItemV2::Meta(_)
            | ItemV2::End { .. } => {
                return Err(corruption("expected a change, found another kind of item"));
            }
        }
        Ok(())
    }

    /// Returns the restored state with `history`, after verifying both against `meta`.
    ///
    /// # Errors
    /// Reports corruption, with the actual and expected totals, if the state does not match
    /// `meta`.
    pub fn finish(mut self, meta: &MetaV3, history: History) -> io::Result<State> {
        self.state.keys.extend(self.keys);
        let state = State {
            clock_ms: meta.clock_ms,
            last_applied: meta.last_applied.map(Into::into),
            membership: Arc::new(StoredMembership::try_from(meta.membership.clone())?),
            revision: meta.revision,
            history,
            index_trees: IndexTrees::build(&self.state.keys),
            ..self.state
        };
        let found = MetaV3::from(&state);
        if found != *meta {
            let describe = |meta: &MetaV3| {
                let MetaV3 {
                    keys,
                    age_lists,
                    cached_responses,
                    data_bytes,
                    hash,
                    value_log_end,
                    ..
                } = meta;
                format!(
                    "{keys} keys, {age_lists} age lists, {cached_responses} cached responses, \
                     {data_bytes} bytes, hash {hash:016x} and value log end {value_log_end}"
                )
            };
            let reason = format!(
                "restored state does not match its metadata: found {}; expected {}",
                describe(&found),
                describe(meta)
            );
            return Err(corruption(reason));
        }
        Ok(state)
    }
}

impl State {
    /// Restores a key, replacing any existing record.
    fn restore_key(&mut self, record: &Record) {
        if let Some(old) = self.keys.insert(record) {
            self.untrack_record(&old);
        }
        self.track_record(record);
    }

    /// Restores a chunk of ages. Appends to the existing list if it has the same creation revision,
    /// and replaces it otherwise.
    fn restore_ages(&mut self, name: &str, created_revision: u64, revision: u64, ages: &[u8]) {
        if self.ages.get(name).is_some_and(|list| list.created_revision() != created_revision) {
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
        self.memory_bytes -= memory::age_list_bytes(name, list.len());
        list.extend(ages, revision);
        self.memory_bytes += memory::age_list_bytes(name, list.len());
        self.ages.insert(name.into(), list);
    }
}
