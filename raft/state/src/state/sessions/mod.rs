//! Sessions and the keys attached to them.
//!
//! **Design.** Sessions are stored as internal keys
//! ([`INTERNAL_KEY_PREFIX`](crate::command::key::INTERNAL_KEY_PREFIX)), so snapshots, checkpoints,
//! backups and the state hash need no special handling for them. Each session is a key under
//! [`SESSION_PREFIX`]. An attached key stores its session ID in the expiry field, encoded as a time
//! that no clock can reach ([`session_expiry`]). The expiry index therefore also lists the keys of
//! each session.
//!
//! **Invariants.**
//! - A key can be attached only to an existing session, and is removed by the same command that
//!   removes the session.
//! - An ID can be used again after its session has ended, because clients may choose IDs. Only the
//!   created revision identifies a session for all time.
//!
//! This module does not decide when sessions expire. The leader tracks keepalives and expires
//! sessions independently of the cluster clock (`hearthdb_raft::store::sessions`).

use std::num::NonZeroU64;

use crate::command::key::{Key, KeyRange};
use crate::command::op::{EXPIRY_TIME_MS_MAX, SESSION_FLAG, SESSION_KEYS_MAX, is_valid_session_id};
use crate::command::reply::{Rejection, Reply, SessionError};
use crate::state::contents::State;
use crate::state::history::{Changes, Removal};
use crate::state::record::Record;
use crate::state::row::Row;
use crate::state::usage::SessionIndex;

/// The prefix of the internal keys that hold sessions, by ID.
pub const SESSION_PREFIX: &str = "\u{0}hearth/session/";

/// A session.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Session<'a> {
    /// The ID that the client chose, or else the created revision.
    pub id: u64,
    /// The revision at which the session was opened.
    pub created_revision: u64,
    /// The TTL: maximum time between keepalives, in milliseconds.
    pub ttl_ms: u64,
    /// The name of the principal that opened the session. Empty if authentication is disabled.
    pub owner: &'a str,
    /// The client's description of the session.
    pub metadata: &'a [u8],
}

impl SessionIndex {
    /// Adds a record if it is a session or is attached to one.
    pub(super) fn track(&mut self, key: &[u8], record: &Record) {
        if let Some(id) = record.session() {
            *self.key_counts.entry(id).or_default() += 1;
        } else if let Some(session) = decode_session(key, record) {
            self.usage.add(session.owner, 1);
            self.ids.insert(session.created_revision, session.id);
        }
    }

    /// Reverses [`SessionIndex::track`].
    pub(super) fn untrack(&mut self, key: &[u8], record: &Record) {
        if let Some(id) = record.session() {
            match self.key_counts.get_mut(&id) {
                Some(count) if *count > 1 => *count -= 1,
                _ => _ = self.key_counts.remove(&id),
            }
        } else if let Some(session) = decode_session(key, record) {
            self.usage.subtract(session.owner, 1);
            self.ids.remove(&session.created_revision);
        }
    }

    /// Adds the index of a disjoint set of keys.
    pub(crate) fn merge(&mut self, other: Self) {
        self.usage.merge(other.usage);
        self.ids.extend(other.ids);
        for (id, count) in other.key_counts {
            *self.key_counts.entry(id).or_default() += count;
        }
    }
}

/// Returns the expiry value that attaches a key to `session`. An invalid ID is treated as ID 0,
/// which no session has, so that it never selects the keys that expire at some time.
pub fn session_expiry(session: u64) -> NonZeroU64 {
    NonZeroU64::new(session ^ SESSION_FLAG.get())
        .filter(|_| is_valid_session_id(session))
        .unwrap_or(SESSION_FLAG)
}

impl Record {
    /// Returns the session that the key is attached to.
    pub fn session(&self) -> Option<u64> {
        self.expiry()
            .filter(|expiry| *expiry > EXPIRY_TIME_MS_MAX)
            .map(|expiry| expiry.get() ^ SESSION_FLAG.get())
    }

    /// Returns the key's expiry time, measured by [`State::clock_ms`], or `None` if the key has no
    /// TTL or is attached to a session.
    pub fn expires_at_ms(&self) -> Option<u64> {
        self.expiry().filter(|expiry| *expiry <= EXPIRY_TIME_MS_MAX).map(NonZeroU64::get)
    }

    /// Returns the remaining TTL at `clock_ms`, in milliseconds.
    pub fn expires_in_ms(&self, clock_ms: u64) -> Option<u64> {
        self.expires_at_ms().map(|at_ms| at_ms.saturating_sub(clock_ms))
    }
}

/// Returns the internal key that holds the session with this ID.
pub fn session_key(id: u64) -> Key {
    format!("{SESSION_PREFIX}{id:016x}").into()
}

/// Returns the key and the value of a session without an owner or metadata.
pub fn encode_session(id: u64, ttl_ms: u64) -> (Key, Vec<u8>) {
    (session_key(id), Row { number: ttl_ms, ..Row::default() }.encode())
}

/// Returns the session that a record holds, or `None` if `key` is not the key of a session.
fn decode_session<'a>(key: &[u8], record: &'a Record) -> Option<Session<'a>> {
    let id = str::from_utf8(key.strip_prefix(SESSION_PREFIX.as_bytes())?).ok()?;
    let Row { number: ttl_ms, label: owner, data: metadata } = Row::decode(record);
    Some(Session {
        id: u64::from_str_radix(id, 16).ok()?,
        created_revision: record.created_revision(),
        ttl_ms,
        owner,
        metadata,
    })
}

impl State {
    /// Returns the session with this ID.
    pub fn session(&self, id: u64) -> Option<Session<'_>> {
        let key = session_key(id);
        decode_session(&key, self.keys.get(&key)?)
    }

    /// Returns the sessions whose ID is above `after`, in ID order.
    pub fn sessions_after(&self, after: u64) -> impl Iterator<Item = Session<'_>> {
        self.range(&KeyRange::prefix(SESSION_PREFIX).after(session_key(after)))
            .filter_map(|record| decode_session(record.key(), record))
    }

    /// Returns the sessions opened after `revision`, oldest first.
    pub fn sessions_created_after(&self, revision: u64) -> impl Iterator<Item = Session<'_>> {
        let ids = self.sessions.ids.range(revision + 1..);
        ids.filter_map(|(_, id)| self.session(*id))
    }

    /// Returns the ID of the session opened at `revision`, unless it has ended.
    pub fn session_created_at(&self, revision: u64) -> Option<u64> {
        self.sessions.ids.get(&revision).copied()
    }

    /// Returns the number of sessions.
    pub fn session_count(&self) -> u64 {
        self.sessions.usage.total()
    }

    /// Returns the number of keys attached to a session, including its lock entries.
    pub fn attached_key_count(&self, session: u64) -> usize {
        self.sessions.key_counts.get(&session).copied().unwrap_or(0)
    }

    /// Returns the keys attached to a session in byte order, including its lock entries.
    pub fn attached_keys(&self, session: u64) -> impl Iterator<Item = &[u8]> {
        self.attached_keys_from(session, &[])
    }

    /// Returns the keys attached to a session, from `start` on.
    pub(super) fn attached_keys_from<'a>(
        &'a self,
        session: u64,
        start: &[u8],
    ) -> impl Iterator<Item = &'a [u8]> + use<'a> {
        let expiry = session_expiry(session);
        self.index_trees.expiries_between((expiry, start), expiry.get()).map(Record::key)
    }

    /// Sets a key, attaches it to `session`, and returns whether the key is new.
    pub(super) fn put_in_session(
        &mut self,
        changes: &mut Changes,
        key: Key,
        value: &[u8],
        content_type: &str,
        session: u64,
    ) -> Result<bool, SessionError> {
        if self.keys.get(&key).is_none_or(|record| record.session() != Some(session)) {
            self.check_session_capacity(session)?;
        }
        Ok(self.put_with_expiry(changes, key, value, content_type, Some(session_expiry(session))))
    }

    /// Checks that one more key can be attached to a session.
    pub(super) fn check_session_capacity(&self, session: u64) -> Result<(), SessionError> {
        if self.get(session_key(session)).is_none() {
            return Err(SessionError::NoSession);
        }
        if self.attached_key_count(session) >= SESSION_KEYS_MAX {
            return Err(SessionError::SessionFull { keys_max: SESSION_KEYS_MAX as u64 });
        }
        Ok(())
    }

    /// Opens a session. The default ID is the revision of the command, which skips the revisions
    /// whose number a client has chosen as an ID.
    pub(super) fn open_session(
        &mut self,
        changes: &mut Changes,
        id: Option<u64>,
        owner: &str,
        ttl_ms: u64,
        metadata: &[u8],
    ) -> Reply {
        if id.is_some_and(|id| self.session(id).is_some()) {
            return Reply::SessionFailed(SessionError::IdTaken);
        }
        // Before the search, which every rejected command would otherwise repeat.
        if let Some(limit) = self.sessions.usage.limit_reached(owner, self.sessions_max(owner)) {
            return Reply::Rejected(Rejection::TooManySessions(limit));
        }
        while id.is_none() && self.session(changes.revision()).is_some() {
            changes.begin_revision(changes.revision() + 1);
        }
        let id = id.unwrap_or(changes.revision());
        let value = Row { number: ttl_ms, label: owner, data: metadata }.encode();
        Reply::Written { created: self.put_with_expiry(changes, session_key(id), &value, "", None) }
    }

    /// Ends the session opened at `created_revision`, but not a later one with the same ID.
    pub(super) fn expire_session(&mut self, changes: &mut Changes, created_revision: u64) -> Reply {
        match self.session_created_at(created_revision) {
            Some(id) => self.end_session(changes, id, true),
            None => Reply::Deleted { existed: false },
        }
    }

    pub(super) fn end_session(
        &mut self,
        changes: &mut Changes,
        session: u64,
        expired: bool,
    ) -> Reply {
        let removal = || {
            if expired { Removal::Expired } else { Removal::Deleted }
        };
        let existed = self.remove(changes, &session_key(session), removal());
        let keys: Vec<Key> = self.attached_keys(session).map(Key::from).collect();
        for key in &keys {
            self.remove_attached_key(changes, key, removal());
        }
        debug_assert_eq!(self.attached_key_count(session), 0);
        Reply::Deleted { existed }
    }
}

#[cfg(test)]
mod tests;
