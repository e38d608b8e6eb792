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
//!
//! This module does not decide when sessions expire. The leader tracks keepalives and expires
//! sessions independently of the cluster clock ([`crate::store::sessions`]).

use std::num::NonZeroU64;

use crate::command::key::{Key, KeyRange};
use crate::command::op::{SESSION_KEYS_MAX, SESSIONS_MAX};
use crate::command::reply::{Rejection, Reply, SessionError};
use crate::state::contents::State;
use crate::state::history::{Changes, Removal};
use crate::state::record::{Metadata, Record};
use crate::state::row::Row;

/// The prefix of the internal keys that hold sessions, by ID.
const SESSION_PREFIX: &str = "\u{0}hearth/session/";
/// Expiry values at or above this one encode a session ID instead of a time.
const SESSION_FLAG: NonZeroU64 = NonZeroU64::MIN.saturating_add((1 << 63) - 1);

/// A session.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Session<'a> {
    /// The revision at which the session was opened.
    pub id: u64,
    /// The TTL: maximum time between keepalives, in milliseconds.
    pub ttl_ms: u64,
    /// The name of the principal that opened the session. Empty if authentication is disabled.
    pub owner: &'a str,
    /// The client's description of the session.
    pub metadata: &'a [u8],
}

/// Returns the expiry value that attaches a key to `session`.
pub(super) fn session_expiry(session: u64) -> NonZeroU64 {
    SESSION_FLAG | session
}

impl Metadata {
    /// Returns the session that the key is attached to.
    pub fn session(&self) -> Option<u64> {
        self.expires_at_ms
            .filter(|expiry| *expiry >= SESSION_FLAG)
            .map(|expiry| expiry.get() ^ SESSION_FLAG.get())
    }

    /// Returns the key's expiry time, measured by [`State::clock_ms`], or `None` if the key has no
    /// TTL or is attached to a session.
    pub fn expires_at_ms(&self) -> Option<u64> {
        self.expires_at_ms
            .filter(|expiry| *expiry < SESSION_FLAG)
            .map(NonZeroU64::get)
    }

    /// Returns the remaining TTL at `clock_ms`, in milliseconds.
    pub fn expires_in_ms(&self, clock_ms: u64) -> Option<u64> {
        self.expires_at_ms()
            .map(|at_ms| at_ms.saturating_sub(clock_ms))
    }
}

fn session_key(id: u64) -> Key {
    format!("{SESSION_PREFIX}{id:016x}").into()
}

fn decode_session(record: &Record) -> Session<'_> {
    let Row {
        number: ttl_ms,
        label: owner,
        data: metadata,
    } = Row::decode(record);
    Session {
        id: record.created_revision,
        ttl_ms,
        owner,
        metadata,
    }
}

/// Returns the session's owner if `key` is the internal key of a session.
pub(super) fn session_owner<'a>(key: &[u8], record: &'a Record) -> Option<&'a str> {
    key.starts_with(SESSION_PREFIX.as_bytes())
        .then(|| decode_session(record).owner)
}

impl State {
    /// Returns the session with this ID.
    pub fn session(&self, id: u64) -> Option<Session<'_>> {
        self.keys.get(&session_key(id)).map(decode_session)
    }

    /// Returns the sessions opened after revision `after`, oldest first.
    pub fn sessions_after(&self, after: u64) -> impl Iterator<Item = Session<'_>> {
        self.range(&KeyRange::prefix(SESSION_PREFIX).after(session_key(after)))
            .map(|(_, record)| decode_session(record))
    }

    /// Returns the number of sessions.
    pub fn session_count(&self) -> u64 {
        self.session_usage.total()
    }

    /// Returns the keys attached to a session, including its lock entries.
    pub fn attached_keys(&self, session: u64) -> impl Iterator<Item = &Key> {
        self.attached_keys_from(session, "")
    }

    /// Returns the keys attached to a session, from `start` on.
    pub(super) fn attached_keys_from<'a>(
        &'a self,
        session: u64,
        start: &str,
    ) -> impl Iterator<Item = &'a Key> + use<'a> {
        let range = self
            .expiries
            .range((session_expiry(session), Key::from(start))..);
        range
            .take_while(move |(expiry, _)| *expiry == session_expiry(session))
            .map(|(_, key)| key)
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
        if self
            .keys
            .get(&key)
            .is_none_or(|record| record.session() != Some(session))
        {
            self.check_session_capacity(session)?;
        }
        Ok(self.put_with_expiry(
            changes,
            key,
            value,
            content_type,
            Some(session_expiry(session)),
        ))
    }

    /// Checks that one more key can be attached to a session.
    pub(super) fn check_session_capacity(&self, session: u64) -> Result<(), SessionError> {
        if !self.keys.contains_key(&session_key(session)) {
            return Err(SessionError::NoSession);
        }
        match self.attached_keys(session).nth(SESSION_KEYS_MAX - 1) {
            Some(_) => Err(SessionError::SessionFull {
                keys_max: SESSION_KEYS_MAX as u64,
            }),
            None => Ok(()),
        }
    }

    pub(super) fn open_session(
        &mut self,
        changes: &mut Changes,
        owner: &str,
        ttl_ms: u64,
        metadata: &[u8],
    ) -> Reply {
        if let Some(limit) = self.session_usage.limit_reached(owner, SESSIONS_MAX) {
            return Reply::Rejected(Rejection::TooManySessions(limit));
        }
        let value = Row {
            number: ttl_ms,
            label: owner,
            data: metadata,
        }
        .encode();
        Reply::Written {
            created: self.put_with_expiry(
                changes,
                session_key(changes.revision()),
                &value,
                "",
                None,
            ),
        }
    }

    pub(super) fn end_session(
        &mut self,
        changes: &mut Changes,
        session: u64,
        expired: bool,
    ) -> Reply {
        let removal = || {
            if expired {
                Removal::Expired
            } else {
                Removal::Deleted
            }
        };
        let existed = self.remove(changes, &session_key(session), removal());
        let keys: Vec<Key> = self.attached_keys(session).cloned().collect();
        for key in &keys {
            self.remove_attached_key(changes, key, removal());
        }
        debug_assert!(self.session(session).is_none());
        Reply::Deleted { existed }
    }
}

#[cfg(test)]
mod tests;
