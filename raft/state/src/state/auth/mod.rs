//! Stored tokens, users and logins, and the authorization of commands by their
//! [policy](super::policy).

use std::collections::BTreeSet;
use std::num::NonZeroU64;
use std::sync::Arc;

use bytes::Bytes;

use crate::command::accounts::{Accounts, USER_MARKER, User};
use crate::command::context::WriteContext;
use crate::command::key::{Key, KeyRange, is_internal};
use crate::command::op::{EXPIRY_TIME_MS_MAX, Op, TOKENS_MAX};
use crate::command::principal::{Principal, Submitter};
use crate::command::reply::{Rejection, Reply};
use crate::state::contents::{LOGIN_PREFIX, State};
use crate::state::history::{Changes, Removal};
use crate::state::policy::Action;
use crate::state::record::Record;
use crate::state::row::Row;
use crate::state::sessions::Session;

/// The prefix of the internal keys that hold tokens, by ID.
pub const TOKEN_PREFIX: &str = "\u{0}hearth/tokens/";
/// The internal key that holds the users and roles. It is never removed.
pub const ACCOUNTS_KEY: &str = "\u{0}hearth/accounts";
/// An expired token is kept for 30 days, so that clients that still use it get a specific error.
const EXPIRED_RETENTION_MS: u64 = 30 * 24 * 60 * 60 * 1000;

/// A replicated API token.
#[derive(Debug, Clone, Copy)]
pub struct StoredToken<'a> {
    /// The public part of the token.
    pub id: &'a str,
    /// The name of the principal that the token authenticates.
    pub name: &'a str,
    /// Expiry time, measured by [`State::clock_ms`].
    pub expires_at_ms: Option<u64>,
    /// The opaque payload supplied in [`Op::CreateToken`].
    pub data: &'a [u8],
}

impl<'a> StoredToken<'a> {
    fn decode(id: &'a str, record: &'a Record) -> Self {
        let Row { number, label: name, data } = Row::decode(record);
        Self { id, name, expires_at_ms: (number != u64::MAX).then_some(number), data }
    }

    /// Returns whether the token has expired at `clock_ms`.
    pub fn has_expired(&self, clock_ms: u64) -> bool {
        self.expires_at_ms.is_some_and(|at_ms| at_ms <= clock_ms)
    }
}

fn token_key(id: &str) -> Key {
    [TOKEN_PREFIX, id].concat().into()
}

impl Submitter {
    /// Returns the text by which [`State::may_hold_lock`] recognises a waiter.
    pub(super) fn waiter_label(&self) -> String {
        match self {
            Self::Checked { token_id: Some(id), .. }
            | Self::Principal(Principal::Token { id, .. }) => id.clone(),
            Self::Principal(user @ Principal::User { .. }) => {
                // Serializing strings and numbers cannot fail.
                serde_json::to_string(user).unwrap_or_default()
            }
            _ => String::new(),
        }
    }
}

impl State {
    /// Returns the token with this ID, which may have expired.
    pub fn token<'a>(&'a self, id: &'a str) -> Option<StoredToken<'a>> {
        Some(StoredToken::decode(id, self.get(token_key(id))?))
    }

    /// Returns all tokens, including recently expired ones.
    pub fn tokens(&self) -> impl Iterator<Item = StoredToken<'_>> {
        self.scan_prefix(TOKEN_PREFIX).filter_map(|record| {
            let id = str::from_utf8(&record.key()[TOKEN_PREFIX.len()..]).ok()?;
            Some(StoredToken::decode(id, record))
        })
    }

    /// Returns the data of the [`Op::CreateLogin`] for this password of `user`.
    pub fn login(&self, user: &str, password_id: u64) -> Option<&[u8]> {
        let row = Row::decode(self.get([LOGIN_PREFIX, user].concat())?);
        (row.number == password_id).then_some(row.data)
    }

    /// Returns the internal keys that hold the tokens, users and logins.
    pub fn policy_records(&self) -> impl Iterator<Item = &Record> {
        [TOKEN_PREFIX, ACCOUNTS_KEY, LOGIN_PREFIX].into_iter().flat_map(|it| self.scan_prefix(it))
    }

    /// Creates a state that has only the keys and values of another's [`State::policy_records`].
    pub fn from_policy_records(records: Vec<(Key, Bytes)>) -> Self {
        let mut state = Self::default();
        for (key, value) in records {
            state.set_internal(key, Some(&value));
        }
        state
    }

    /// Checks that the token or user with this ID is valid.
    fn check_token(&self, id: &str) -> Result<(), Rejection> {
        if id.starts_with(USER_MARKER) {
            return self.policy.accounts.accepts(id).ok_or(Rejection::AccessChanged);
        }
        self.policy.check_token(id, self.clock_ms)
    }

    /// Checks that the submitter of a command may perform it now.
    pub(super) fn authorize(&self, context: &WriteContext, op: &Op) -> Result<(), Rejection> {
        self.protect_jobs(context, op)?;
        let check = |principal, keys_of: &Op| {
            self.policy.check_write(principal, keys_of, &context.fences, self.clock_ms)?;
            self.check_sessions(op, |it| self.may_use_session(principal, Action::Write, it))
        };
        match &context.submitter {
            Submitter::Principal(principal) => check(principal, op),
            Submitter::Enqueuer(principal) => {
                check(principal, &self.without_enqueues(op))?;
                let may_write = self.policy.allowed(principal, Action::Write, None);
                may_write.ok_or(Rejection::Forbidden)
            }
            Submitter::Checked { name, token_id, restricted } => {
                token_id.iter().try_for_each(|id| self.check_token(id))?;
                self.check_sessions(op, |session| !restricted || session.owner == name)
            }
            Submitter::Unnamed => match op {
                _ if !self.policy.accounts.is_enabled => Ok(()),
                // The nodes submit these themselves.
                Op::Expire { .. }
                | Op::HashCheck
                | Op::ExpireSession { .. }
                | Op::EndSession { expired: true, .. }
                | Op::CancelWait { .. }
                | Op::SetApplication { .. }
                | Op::SetWallClock { .. }
                | Op::AdvanceIndex { .. }
                | Op::Compact { .. } => Ok(()),
                _ => Err(Rejection::AccessChanged),
            },
        }
    }

    /// Checks each existing session that `op` names.
    fn check_sessions(
        &self,
        op: &Op,
        may_use: impl Fn(&Session<'_>) -> bool,
    ) -> Result<(), Rejection> {
        let mut seen = BTreeSet::new();
        let ids = op.session_ids().into_iter().filter(|id| seen.insert(*id));
        let foreign = ids.filter_map(|id| self.session(id)).find(|session| !may_use(session));
        foreign.map_or(Ok(()), |session| Err(Rejection::ForeignSession(session.id)))
    }

    /// Returns whether `principal` may see a session ([`Action::Read`]) or affect it
    /// ([`Action::Write`]). That takes the same access to all of its keys and locks. An empty
    /// session is reserved for its owner, if it has one.
    pub fn may_use_session(
        &self,
        principal: &Principal,
        action: Action,
        session: &Session<'_>,
    ) -> bool {
        let policy = &self.policy;
        let may = |range| policy.allowed(principal, action, Some(&range));
        let is_owner = principal.name() == Some(session.owner);
        if policy.allowed(principal, Action::Administer, None)
            || action == Action::Read && (is_owner || may(KeyRange::all()))
        {
            return true;
        }
        if self.attached_key_count(session.id) == 0 {
            // etcd records no owner. Up to release 0.6.0, a migration opened its leases as the node.
            let is_unowned = [Some(""), Principal::Node.name()].contains(&Some(session.owner));
            return is_owner || is_unowned && policy.allowed(principal, action, None);
        }
        // One step for each permission, because a session can have 100,000 keys.
        let (binding, mut next) = (policy.binding(principal), Some(Key::default()));
        while let Some(start) = next
            && let Some(key) =
                self.attached_keys_from(session.id, &start).find(|it| !is_internal(it))
        {
            let Some(range) = policy.permitted_range(&binding, action, key) else { return false };
            next = range.end;
        }
        policy.allowed(principal, action, None)
            && self.locks_of_session(session.id).all(|lock| may(KeyRange::single(lock)))
    }

    /// Returns whether the waiter with this [label](Submitter::waiter_label) may still get `lock`.
    pub(super) fn may_hold_lock(&self, label: &str, lock: &str) -> bool {
        match serde_json::from_str(label) {
            Ok(user) => {
                self.policy.check_credential(&user, || self.clock_ms).is_ok()
                    && self.policy.allowed(&user, Action::Write, Some(&KeyRange::single(lock)))
            }
            Err(_) => label.is_empty() || self.check_token(label).is_ok(),
        }
    }

    /// Returns whether `submitter` may choose a session ID that an ended session may have had.
    pub(super) fn may_reuse_session_ids(&self, submitter: &Submitter) -> bool {
        match submitter {
            Submitter::Unnamed => true,
            Submitter::Checked { restricted, .. } => !restricted,
            Submitter::Principal(principal) | Submitter::Enqueuer(principal) => {
                !self.policy.has_prefixes(principal)
            }
        }
    }

    pub(super) fn set_accounts(&mut self, data: &[u8]) -> Reply {
        let old = Arc::clone(&self.policy.accounts);
        if !Accounts::decode(data).is_ok_and(|new| new.revision == old.revision + 1) {
            return Reply::PreconditionFailed { current: Some(old.revision) };
        }
        self.set_internal(ACCOUNTS_KEY.into(), Some(data));
        for (name, user) in &old.users {
            if self.policy.accounts.users.get(name).and_then(User::password_id)
                != user.password_id()
            {
                self.set_internal([LOGIN_PREFIX, name].concat().into(), None);
            }
        }
        Reply::Written { created: false }
    }

    pub(super) fn create_login(&mut self, user: &str, password_id: u64, data: &[u8]) -> Reply {
        let created = self.login(user, password_id).is_none()
            && self.policy.user(user).and_then(User::password_id) == Some(password_id);
        if created {
            let row = Row { number: password_id, label: "", data };
            self.set_internal([LOGIN_PREFIX, user].concat().into(), Some(&row.encode()));
        }
        Reply::Written { created }
    }

    /// Updates [`State::policy`] if `key` is a part of it. `record` is `None` for a removal.
    pub(super) fn track_policy(&mut self, key: &[u8], record: Option<&Record>) {
        if let Some(id) = key.strip_prefix(TOKEN_PREFIX.as_bytes()) {
            let id = String::from_utf8_lossy(id).into_owned();
            let tokens = &mut Arc::make_mut(&mut self.policy).tokens;
            match record.map(Row::decode) {
                Some(Row { number, data, .. }) => {
                    tokens.insert(id, (number, serde_json::from_slice(data).ok().map(Arc::new)))
                }
                None => tokens.remove(&id),
            };
        } else if let Some(record) = record.filter(|_| key == ACCOUNTS_KEY.as_bytes()) {
            let decoded = Accounts::decode(record.inline_value().unwrap_or_default());
            Arc::make_mut(&mut self.policy).accounts = Arc::new(decoded.unwrap_or_else(|error| {
                tracing::error!(%error, "cannot decode the users and roles; refusing all users");
                Accounts { is_enabled: true, revision: 1, ..Accounts::default() }
            }));
        }
    }

    pub(super) fn create_token(
        &mut self,
        changes: &mut Changes,
        id: &str,
        name: &str,
        ttl_ms: Option<NonZeroU64>,
        data: &[u8],
    ) -> Reply {
        if self.tokens().any(|token| token.name == name && !token.has_expired(self.clock_ms)) {
            return Reply::Rejected(Rejection::TokenNameTaken);
        }
        if self.tokens().count() >= TOKENS_MAX {
            let expired = self.tokens().filter(|token| token.has_expired(self.clock_ms));
            let Some(oldest) = expired.min_by_key(|token| token.expires_at_ms) else {
                return Reply::Rejected(Rejection::TooManyTokens(TOKENS_MAX as u64));
            };
            self.remove(changes, &token_key(oldest.id), Removal::Expired);
        }
        let expires_at_ms = ttl_ms.map(|ttl_ms| ttl_ms.saturating_add(self.clock_ms));
        let row =
            Row { number: expires_at_ms.map_or(u64::MAX, NonZeroU64::get), label: name, data };
        let retain_until_ms = expires_at_ms
            .map(|at_ms| EXPIRY_TIME_MS_MAX.min(at_ms.saturating_add(EXPIRED_RETENTION_MS)));
        let created =
            self.put_with_expiry(changes, token_key(id), &row.encode(), "", retain_until_ms);
        Reply::Written { created }
    }

    pub(super) fn revoke_token(&mut self, changes: &mut Changes, name_or_id: &str) -> Reply {
        // Expired tokens may share the name.
        let matching =
            self.tokens().filter(|token| token.name == name_or_id || token.id == name_or_id);
        let keys: Vec<Key> = matching.map(|token| token_key(token.id)).collect();
        for key in &keys {
            self.remove(changes, key, Removal::Deleted);
        }
        Reply::Deleted { existed: !keys.is_empty() }
    }
}

#[cfg(test)]
mod tests;
