//! Sessions and the keys attached to them.
//!
//! **Idea.** All of it is keys of the store's own ([`OWN_KEYS`](crate::command::op::OWN_KEYS)), so that snapshots, checkpoints, backups and the hash of the
//! state know nothing of it. A session is a key under [`SESSIONS`]. What is bound to one says so in the place of the time at
//! which it would end, in numbers that no clock reaches ([`bound`]): the index of what ends next then lists the keys of each
//! session as well.
//!
//! **Invariants.**
//! - A key is bound only to a session that is there, and leaves with it in the same entry.
//!
//! When sessions end is not known here: no clock decides that a client was silent, but the leader does ([`crate::sessions`]).

use std::num::NonZeroU64;
use std::ops::Bound;

use smol_str::{SmolStr, format_smolstr};

use crate::command::op::{SESSION_KEYS_MAX, SESSIONS_MAX};
use crate::command::reply::{Rejection, Reply, SessionRefusal};
use crate::state::contents::State;
use crate::state::event::{Change, Changes};
use crate::state::record::{Metadata, Record};
use crate::state::row::Row;

/// The prefix of the internal keys that hold sessions, by ID.
const SESSIONS: &str = "\u{0}hearth/session/";
/// From here on the end of a key is no time.
const BOUND: NonZeroU64 = NonZeroU64::MIN.saturating_add((1 << 63) - 1);

/// A session.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Session<'a> {
    /// The log index at which it was opened.
    pub id: u64,
    /// How long its client may be silent, in milliseconds.
    pub ttl_ms: u64,
    /// The name of the principal that opened it; empty without authentication.
    pub owner: &'a str,
    /// The client's description of it.
    pub about: &'a [u8],
}

/// In place of the time at which a key ends: it does with `session`.
pub(super) fn bound(session: u64) -> NonZeroU64 {
    BOUND | session
}

impl Metadata {
    /// The session with which the key goes away.
    pub fn session(&self) -> Option<u64> {
        self.expires_at_ms.filter(|end| *end >= BOUND).map(|end| end.get() ^ BOUND.get())
    }

    /// When the key goes away by itself, by [`State::clock_ms`]; `None` when it stays, or goes with a session.
    pub fn expires_at_ms(&self) -> Option<u64> {
        self.expires_at_ms.filter(|end| *end < BOUND).map(NonZeroU64::get)
    }

    /// How long that is from `clock_ms` on, in milliseconds.
    pub fn expires_in_ms(&self, clock_ms: u64) -> Option<u64> {
        self.expires_at_ms().map(|at_ms| at_ms.saturating_sub(clock_ms))
    }
}

fn session_key(id: u64) -> SmolStr {
    format_smolstr!("{SESSIONS}{id:016x}")
}

fn session(record: &Record) -> Session<'_> {
    let Row { number: ttl_ms, label: owner, data: about } = Row::decode(record);
    Session { id: record.created_revision, ttl_ms, owner, about }
}

/// Returns the owner if `key` holds a session.
pub(super) fn owner_of<'a>(key: &str, record: &'a Record) -> Option<&'a str> {
    key.starts_with(SESSIONS).then(|| session(record).owner)
}

impl State {
    /// The session with this id.
    pub fn session(&self, id: u64) -> Option<Session<'_>> {
        self.keys.get(&session_key(id)).map(session)
    }

    /// The sessions that were opened after log index `after`, the oldest first.
    pub fn sessions_after(&self, after: u64) -> impl Iterator<Item = Session<'_>> {
        let start = session_key(after);
        let range = self.keys.range::<_, str>((Bound::Excluded(start.as_str()), Bound::Unbounded));
        range.take_while(|(key, _)| key.starts_with(SESSIONS)).map(|(_, record)| session(record))
    }

    /// Returns the number of sessions.
    pub fn session_count(&self) -> u64 {
        self.session_usage.total()
    }

    /// Returns the keys attached to a session, including its lock entries.
    pub fn bound_to(&self, session: u64) -> impl Iterator<Item = &SmolStr> {
        self.bound_from(session, "")
    }

    /// Returns the keys attached to a session, from `start` on.
    pub(super) fn bound_from<'a>(
        &'a self,
        session: u64,
        start: &str,
    ) -> impl Iterator<Item = &'a SmolStr> + use<'a> {
        let range = self.expiries.range((bound(session), SmolStr::from(start))..);
        range.take_while(move |(at, _)| *at == bound(session)).map(|(_, key)| key)
    }

    /// Sets a key, attaches it to `session`, and returns whether the key is new.
    pub(super) fn put_in_session(
        &mut self,
        changes: &mut Changes,
        key: SmolStr,
        value: &[u8],
        content_type: &str,
        session: u64,
    ) -> Result<bool, SessionRefusal> {
        if self.keys.get(&key).is_none_or(|record| record.session() != Some(session)) {
            self.check_capacity(session)?;
        }
        Ok(self.put_until(changes, key, value, content_type, Some(bound(session))))
    }

    /// Checks that one more key can be attached to a session.
    pub(super) fn check_capacity(&self, session: u64) -> Result<(), SessionRefusal> {
        if !self.keys.contains_key(&session_key(session)) {
            return Err(SessionRefusal::NoSession);
        }
        match self.bound_to(session).nth(SESSION_KEYS_MAX - 1) {
            Some(_) => Err(SessionRefusal::SessionFull { keys_max: SESSION_KEYS_MAX as u64 }),
            None => Ok(()),
        }
    }

    pub(super) fn open_session(
        &mut self,
        changes: &mut Changes,
        owner: &str,
        ttl_ms: u64,
        about: &[u8],
    ) -> Reply {
        if let Some(limit) = self.session_usage.limit_reached(owner, SESSIONS_MAX) {
            return Reply::Rejected(Rejection::TooManySessions(limit));
        }
        let value = Row { number: ttl_ms, label: owner, data: about }.encode();
        Reply::Written { created: self.put_until(changes, session_key(changes.revision()), &value, "", None) }
    }

    pub(super) fn end_session(&mut self, changes: &mut Changes, session: u64, expired: bool) -> Reply {
        let change = || if expired { Change::Expired } else { Change::Deleted };
        let existed = self.remove(changes, &session_key(session), change());
        let keys: Vec<SmolStr> = self.bound_to(session).cloned().collect();
        for key in &keys {
            self.remove_attached(changes, key, change());
        }
        Reply::Deleted { existed }
    }
}

#[cfg(test)]
mod tests;
