//! Locks, semaphores and elections.
//!
//! A lock is a FIFO queue of entries. Each entry is an internal key that is attached to a session.
//! The revision that created the entry is its fencing token, so tokens increase from holder to
//! holder.
//!
//! **Invariants.**
//! - The first `permits` entries of a queue are granted, and no others.
//! - A granted entry is removed only by an explicit release, by the end of its session, or by the
//!   [job](super::jobs) whose lock a client has taken.
//! - A lock is never granted to a request whose API token was revoked or has expired.

use crate::command::key::{Key, KeyRange};
use crate::command::op::{LOCK_WAITERS_MAX, SESSION_LOCKS_MAX};
use crate::command::reply::{Reply, SessionError};
use crate::state::contents::State;
use crate::state::event::LOCK_PREFIX;
use crate::state::history::{Changes, Removal};
use crate::state::record::Record;
use crate::state::row::Row;
use crate::state::sessions::session_expiry;

/// Flag in [`Row::number`] that marks a granted entry. The lower bits hold the permit count.
const GRANTED_FLAG: u64 = 1 << 32;

/// A session's request for a lock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LockRequest<'a> {
    /// The session ID.
    pub session: u64,
    /// Maximum number of concurrent holders.
    pub permits: u32,
    /// The value that the session publishes with the lock.
    pub value: &'a [u8],
    /// The label of the principal, or empty if the replicas cannot check its credential.
    pub waiter: &'a str,
}

/// An entry in the queue of a lock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LockEntry<'a> {
    /// The fencing token.
    pub token: u64,
    /// Whether the session holds the lock. Otherwise it is waiting.
    pub granted: bool,
    /// The session's latest request.
    pub request: LockRequest<'a>,
    /// The revision of the latest request, or of the grant.
    pub revision: u64,
}

impl LockRequest<'_> {
    fn encode(&self, granted: bool) -> Vec<u8> {
        let number = u64::from(self.permits) | if granted { GRANTED_FLAG } else { 0 };
        Row { number, label: self.waiter, data: self.value }.encode()
    }
}

impl<'a> LockEntry<'a> {
    fn decode(record: &'a Record) -> Self {
        let Row { number, label: waiter, data: value } = Row::decode(record);
        let permits = u32::try_from(number & !GRANTED_FLAG).unwrap_or(1);
        let request =
            LockRequest { session: record.session().unwrap_or_default(), permits, value, waiter };
        Self {
            token: record.created_revision(),
            granted: number & GRANTED_FLAG != 0,
            request,
            revision: record.revision,
        }
    }
}

/// Returns the key prefix of a lock's entries. Watch it to observe the lock.
pub fn lock_prefix(lock: &str) -> String {
    format!("{LOCK_PREFIX}{lock}\0")
}

/// Returns the key of the entry with this fencing token. Watch it to observe its grant or removal.
pub fn lock_entry_key(lock: &str, token: u64) -> String {
    format!("{LOCK_PREFIX}{lock}\0{token:016x}")
}

/// Returns the name of the lock if `key` is a lock entry.
pub fn lock_name_of_key(key: &[u8]) -> Option<&str> {
    let entry = str::from_utf8(key.strip_prefix(LOCK_PREFIX.as_bytes())?).ok()?;
    entry.split('\0').next()
}

/// Returns a key that sorts after the entries of `lock` and before those of the next lock.
fn lock_range_end(lock: &str) -> String {
    format!("{LOCK_PREFIX}{lock}\u{1}")
}

impl State {
    /// Returns the queue of a lock: first the holders, then the waiters.
    pub fn lock_entries<'a>(&'a self, lock: &str) -> impl Iterator<Item = LockEntry<'a>> + use<'a> {
        self.scan_prefix(lock_prefix(lock)).map(LockEntry::decode)
    }

    /// Returns the names of the held locks that begin with `prefix` and sort after `after`, in byte
    /// order.
    pub fn lock_names<'a>(
        &'a self,
        prefix: &'a str,
        after: Option<&str>,
    ) -> impl Iterator<Item = &'a str> + use<'a> {
        let mut from = match after {
            Some(after) if after >= prefix => lock_range_end(after),
            _ => format!("{LOCK_PREFIX}{prefix}"),
        };
        std::iter::from_fn(move || {
            let (start, end) = (Key::from(&from), None);
            let key = self.range(&KeyRange { start, end }).next()?.key();
            let name = lock_name_of_key(key)?;
            from = lock_range_end(name);
            name.starts_with(prefix).then_some(name)
        })
    }

    /// Returns whether the entry with this fencing token is granted, or `None` if it does not
    /// exist.
    pub fn holds_lock(&self, lock: &str, token: u64) -> Option<bool> {
        Some(LockEntry::decode(self.get(lock_entry_key(lock, token))?).granted)
    }

    /// Returns the names of the locks that a session holds or waits for, in byte order.
    pub fn locks_of_session(&self, session: u64) -> impl Iterator<Item = &str> {
        self.attached_keys_from(session, LOCK_PREFIX.as_bytes()).map_while(lock_name_of_key)
    }

    pub(super) fn lock_entry_of(&self, lock: &str, session: u64) -> Option<LockEntry<'_>> {
        let prefix = lock_prefix(lock);
        let key = self
            .attached_keys_from(session, prefix.as_bytes())
            .next()
            .filter(|key| key.starts_with(prefix.as_bytes()))?;
        self.keys.get(key).map(LockEntry::decode)
    }

    pub(super) fn acquire_lock(
        &mut self,
        changes: &mut Changes,
        lock: &str,
        request: LockRequest<'_>,
        wait: bool,
    ) -> Result<Reply, SessionError> {
        self.evict_clients(changes, lock, request.session);
        let existing = self.lock_entry_of(lock, request.session);
        if existing.is_none() {
            self.check_session_capacity(request.session)?;
            if self.locks_of_session(request.session).count() >= SESSION_LOCKS_MAX {
                return Err(SessionError::SessionFull { keys_max: SESSION_LOCKS_MAX as u64 });
            }
        }
        if let Some(first) = self.lock_entries(lock).next()
            && first.request.permits != request.permits
        {
            return Err(SessionError::PermitsMismatch { permits: first.request.permits });
        }
        let (token, granted) = match existing {
            // A request that does not wait must not supersede one that does.
            Some(LockEntry { token, granted: false, .. }) if !wait => {
                return Ok(Reply::Lock { token, granted: false });
            }
            Some(entry) => (entry.token, entry.granted),
            None => match self.lock_entries(lock).count().checked_sub(request.permits as usize) {
                None => (changes.revision(), true),
                Some(_) if !wait => return Err(SessionError::LockTaken),
                Some(LOCK_WAITERS_MAX..) => {
                    return Err(SessionError::TooManyWaiters {
                        queue_max: LOCK_WAITERS_MAX as u64,
                    });
                }
                Some(_) => (changes.revision(), false),
            },
        };
        debug_assert!(granted || wait, "only a waiting request may be queued");
        let key = lock_entry_key(lock, token).into();
        self.put_with_expiry(
            changes,
            key,
            &request.encode(granted),
            "",
            Some(session_expiry(request.session)),
        );
        debug_assert_eq!(self.holds_lock(lock, token), Some(granted));
        Ok(Reply::Lock { token, granted })
    }

    pub(super) fn release_lock(
        &mut self,
        changes: &mut Changes,
        lock: &str,
        session: u64,
    ) -> Reply {
        let key = self.lock_entry_of(lock, session).map(|entry| lock_entry_key(lock, entry.token));
        if let Some(key) = &key {
            self.remove_attached_key(changes, key.as_bytes(), Removal::Deleted);
        }
        Reply::Deleted { existed: key.is_some() }
    }

    /// Removes a waiting entry. Replies with [`Reply::Lock`] instead if the lock was granted or
    /// requested again in the meantime.
    pub(super) fn cancel_wait(
        &mut self,
        changes: &mut Changes,
        lock: &str,
        session: u64,
        revision: u64,
    ) -> Reply {
        match self.lock_entry_of(lock, session) {
            Some(entry) if entry.granted || entry.revision != revision => {
                Reply::Lock { token: entry.token, granted: entry.granted }
            }
            _ => self.release_lock(changes, lock, session),
        }
    }

    /// Removes a key that is attached to a session. If it is a granted lock entry, the permit
    /// passes to the next waiter.
    pub(super) fn remove_attached_key(
        &mut self,
        changes: &mut Changes,
        key: &[u8],
        removal: Removal,
    ) {
        let is_granted = |record| LockEntry::decode(record).granted;
        let released = lock_name_of_key(key).filter(|_| self.keys.get(key).is_some_and(is_granted));
        self.remove(changes, key, removal);
        if let Some(lock) = released {
            self.grant_next(changes, lock);
        }
    }

    /// Grants a free permit to the first waiter that is still authorized, and removes the
    /// waiters ahead of it.
    fn grant_next(&mut self, changes: &mut Changes, lock: &str) {
        let (mut unauthorized, mut next) = (Vec::new(), None);
        for LockEntry { token, request, .. } in
            self.lock_entries(lock).skip_while(|entry| entry.granted)
        {
            let key = lock_entry_key(lock, token);
            if self.may_hold_lock(request.waiter, lock) {
                next = Some((key, request.encode(true), request.session));
                break;
            }
            unauthorized.push(key);
        }
        for key in unauthorized {
            self.remove(changes, key.as_bytes(), Removal::Deleted);
        }
        if let Some((key, value, session)) = next {
            self.put_with_expiry(changes, key.into(), &value, "", Some(session_expiry(session)));
        }
    }
}
