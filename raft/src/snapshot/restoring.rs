//! A state made of items: first those of a whole state, in their order, then what changed since.

use std::io;
use std::num::NonZeroU64;
use std::sync::Arc;

use smol_str::SmolStr;

use crate::consensus::types::StoredMembership;
use crate::mutation;
use crate::snapshot::ascending::Ascending;
use crate::snapshot::items::{ItemV1, MetaV2};
use crate::state::ages::AgeList;
use crate::state::contents::State;
use crate::state::hash;
use crate::state::record::{Metadata, Record, content_type};

/// A state of which not everything is there yet.
#[derive(Default)]
pub(crate) struct Restoring {
    state: State,
    /// Holds keys back while they come in their order.
    keys: Ascending<SmolStr, Record>,
    /// Shared by the next key: nearly all have the same.
    last_type: Arc<str>,
}

/// A range of a whole state on its way to the rest. Its keys are in no map: they would go through two.
#[derive(Default)]
pub(crate) struct Stretch {
    keys: Vec<(SmolStr, Record)>,
    rest: Restoring,
}

impl Stretch {
    /// Adds an item.
    ///
    /// # Errors
    /// `InvalidData` when it is none of a whole state.
    pub(crate) fn add(&mut self, item: ItemV1<'_>) -> io::Result<()> {
        let Self { keys, rest } = self;
        rest.take(item, |_, key, record| keys.push((key, record)))
    }
}

impl Restoring {
    /// Adds an item of a whole state.
    ///
    /// # Errors
    /// `InvalidData` when it is none.
    pub(crate) fn add(&mut self, item: ItemV1<'_>) -> io::Result<()> {
        self.take(item, |this, key, record| this.keys.insert(&mut this.state.keys, key, record))
    }

    /// Adds an item of a whole state; a key with `insert`.
    fn take(&mut self, item: ItemV1<'_>, insert: impl FnOnce(&mut Self, SmolStr, Record)) -> io::Result<()> {
        match item {
            ItemV1::Key { key, revision, created_revision, expires_at_ms, content_type, value } => {
                let record = self.record(key, revision, created_revision, expires_at_ms, content_type, value);
                self.state.count(key, &record);
                insert(self, key.into(), record);
            }
            ItemV1::Ages { .. } | ItemV1::Answer { .. } => self.change(item)?,
            _ => {
                return Err(io::Error::new(
                    io::ErrorKind::InvalidData,
                    "an item that belongs to no whole state",
                ));
            }
        }
        Ok(())
    }

    /// Adds what was restored beside it: keys, names and answers that all come behind those that are there.
    pub(crate) fn append(&mut self, stretch: Stretch) {
        let Stretch { keys, rest: Self { state: other, .. } } = stretch;
        for (key, record) in keys {
            self.keys.insert(&mut self.state.keys, key, record);
        }
        self.state.ages.extend(other.ages);
        self.state.expiries.extend(other.expiries);
        self.state.answers.extend(other.answers);
        self.state.session_usage.merge(other.session_usage);
        self.state.data_bytes += other.data_bytes;
        self.state.hash = self.state.hash.wrapping_add(other.hash);
    }

    /// Carries out a change of what is there.
    ///
    /// # Errors
    /// `InvalidData` when the item is none.
    pub(crate) fn change(&mut self, item: ItemV1<'_>) -> io::Result<()> {
        self.keys.settle(&mut self.state.keys);
        match item {
            ItemV1::Key { key, revision, created_revision, expires_at_ms, content_type, value } => {
                let record = self.record(key, revision, created_revision, expires_at_ms, content_type, value);
                self.state.restore_key(key, record);
            }
            ItemV1::Ages { name, revision, created_revision, ages } => {
                self.state.restore_ages(name, created_revision, revision, ages);
            }
            ItemV1::Answer { key, answer } => {
                self.state.forget_answer(key);
                if !mutation::is("forgotten-answers") {
                    self.state.restore_answer(key, &answer.into())?;
                }
            }
            ItemV1::KeyRemoved { key } => self.state.forget_key(key),
            ItemV1::AgesRemoved { name } => self.state.forget_ages(name),
            ItemV1::AnswerRemoved { key } => self.state.forget_answer(key),
            ItemV1::Meta(_) | ItemV1::End { .. } => {
                return Err(io::Error::new(io::ErrorKind::InvalidData, "an item that changes nothing"));
            }
        }
        Ok(())
    }

    /// The state, which must be the one that `meta` is about.
    ///
    /// # Errors
    /// `InvalidData` with the figures that differ.
    pub(crate) fn finish(self, meta: &MetaV2) -> io::Result<State> {
        let Self { mut state, mut keys, .. } = self;
        keys.settle(&mut state.keys);
        state.clock_ms = meta.clock_ms;
        state.last_applied = meta.last_applied.map(Into::into);
        state.membership = Arc::new(StoredMembership::try_from(meta.membership.clone())?);
        let found = MetaV2::from(&state);
        if found != *meta {
            let figures = |meta: &MetaV2| {
                let MetaV2 { keys, names, answers, data_bytes, hash, .. } = meta;
                format!(
                    "{keys} keys, {names} names, {answers} answers, {data_bytes} bytes and hash {hash:016x}"
                )
            };
            let reason = format!("{} where {} were written", figures(&found), figures(meta));
            return Err(io::Error::new(io::ErrorKind::InvalidData, reason));
        }
        Ok(state)
    }

    fn record(
        &mut self,
        key: &str,
        revision: u64,
        created_revision: u64,
        expires_at_ms: Option<NonZeroU64>,
        new_type: &str,
        value: &[u8],
    ) -> Record {
        self.last_type = content_type(new_type, Some(&self.last_type));
        let metadata = Metadata {
            content_type: Arc::clone(&self.last_type),
            revision,
            created_revision,
            expires_at_ms,
            hash: 0,
        };
        Record::new(key, metadata, value)
    }
}

impl State {
    /// Puts back a key in place of what it had.
    fn restore_key(&mut self, key: &str, record: Record) {
        match self.keys.get_mut(key) {
            Some(place) => {
                let old = std::mem::replace(place, record.clone());
                self.uncount(key, &old);
            }
            None => drop(self.keys.insert(key.into(), record.clone())),
        }
        self.count(key, &record);
    }

    /// Takes `key` away, if it is there, and counts it no more.
    pub(crate) fn forget_key(&mut self, key: &str) {
        if let Some(old) = self.keys.remove(key) {
            self.uncount(key, &old);
        }
    }

    /// Puts back ages: behind those of the same list, else in place of what the name had.
    fn restore_ages(&mut self, name: &str, created_revision: u64, revision: u64, ages: &[u8]) {
        if self.ages.get(name).is_some_and(|list| list.created_revision() != created_revision) {
            self.forget_ages(name);
        }
        let mut list = self.ages.remove(name).unwrap_or_else(|| {
            self.data_bytes += name.len() as u64;
            AgeList::restored(created_revision)
        });
        self.data_bytes += ages.len() as u64;
        // Only what comes: a long list comes in many parts.
        let hash = hash::of_ages(name, created_revision, list.len(), ages.iter().copied());
        self.hash = self.hash.wrapping_add(hash);
        list.hash = list.hash.wrapping_add(hash);
        list.extend(ages, revision);
        self.ages.insert(name.into(), list);
    }
}
