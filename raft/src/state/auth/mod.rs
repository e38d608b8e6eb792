//! API tokens, users, and the authorization of commands.
//!
//! The node that receives a request verifies the secret, the role and the key prefixes, all of
//! which are immutable. Revocation, expiry and session ownership depend on the log position, so
//! they are checked here, when the command is applied.

use std::num::NonZeroU64;
use std::sync::Arc;

use crate::command::accounts::{Accounts, USER_MARKER};
use crate::command::context::Principal;
use crate::command::key::Key;
use crate::command::op::{EXPIRY_TIME_MS_MAX, Op, TOKENS_MAX};
use crate::command::reply::{Rejection, Reply};
use crate::state::contents::State;
use crate::state::history::{Changes, Removal};
use crate::state::record::Record;
use crate::state::row::Row;

/// The prefix of the internal keys that hold tokens, by ID.
pub(crate) const TOKEN_PREFIX: &str = "\u{0}hearth/tokens/";
/// The internal key that holds the users and roles. It is never removed.
pub(crate) const ACCOUNTS_KEY: &str = "\u{0}hearth/accounts";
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

impl State {
    /// Returns the token with this ID, which may have expired.
    pub fn token<'a>(&'a self, id: &'a str) -> Option<StoredToken<'a>> {
        Some(StoredToken::decode(id, self.get(token_key(id))?))
    }

    /// Returns all tokens, including recently expired ones.
    pub fn tokens(&self) -> impl Iterator<Item = StoredToken<'_>> {
        self.scan_prefix(TOKEN_PREFIX).filter_map(|(key, record)| {
            let id = str::from_utf8(&key[TOKEN_PREFIX.len()..]).ok()?;
            Some(StoredToken::decode(id, record))
        })
    }

    /// Checks that the token or user with this ID is valid at `clock_ms`.
    ///
    /// # Errors
    /// [`Rejection::TokenRevoked`], [`Rejection::TokenExpired`] or [`Rejection::AccessChanged`].
    pub fn check_token(&self, id: &str, clock_ms: u64) -> Result<(), Rejection> {
        if id.starts_with(USER_MARKER) {
            return if self.accounts.accepts(id) { Ok(()) } else { Err(Rejection::AccessChanged) };
        }
        match self.token(id) {
            None => Err(Rejection::TokenRevoked),
            Some(token) if token.has_expired(clock_ms) => Err(Rejection::TokenExpired),
            Some(_) => Ok(()),
        }
    }

    /// Checks that `principal` is still valid and may use the sessions that `op` refers to.
    pub(super) fn authorize(
        &self,
        principal: Option<&Principal>,
        op: &Op,
    ) -> Result<(), Rejection> {
        let Some(principal) = principal else {
            return match op {
                _ if !self.accounts.is_enabled => Ok(()),
                // The nodes submit these themselves.
                Op::Expire { .. }
                | Op::HashCheck
                | Op::ExpireSession { .. }
                | Op::EndSession { expired: true, .. }
                | Op::CancelWait { .. }
                | Op::Compact { .. } => Ok(()),
                _ => Err(Rejection::AccessChanged),
            };
        };
        if let Some(id) = &principal.token_id {
            self.check_token(id, self.clock_ms)?;
        }
        let mut sessions = op.session_ids().into_iter().filter_map(|id| self.session(id));
        match sessions.find(|session| !principal.may_use_session_of(session.owner)) {
            Some(session) => Err(Rejection::ForeignSession(session.id)),
            None => Ok(()),
        }
    }

    pub(super) fn set_accounts(&mut self, data: &[u8]) -> Reply {
        let current = self.accounts.revision;
        if !Accounts::decode(data).is_ok_and(|new| new.revision == current + 1) {
            return Reply::PreconditionFailed { current: Some(current) };
        }
        self.set_internal(ACCOUNTS_KEY.into(), Some(data));
        Reply::Written { created: false }
    }

    /// Updates [`State::accounts`] if `record` holds them.
    pub(super) fn track_accounts(&mut self, key: &[u8], record: &Record) {
        if key == ACCOUNTS_KEY.as_bytes() {
            let decoded = Accounts::decode(record.inline_value().unwrap_or_default());
            self.accounts = Arc::new(decoded.unwrap_or_else(|error| {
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
