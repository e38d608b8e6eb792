//! Idempotency: caches responses by idempotency key so that a retried write is not applied twice.
//!
//! The table is part of the replicated state. It is included in checkpoints and snapshots, and its
//! contents depend only on the commands. Each command carries its own retention period, because
//! settings can differ between nodes. Responses are removed in revision order once they expire.
//!
//! **Size limit.** When the table is full, the leader rejects writes with idempotency keys before
//! proposing them (`hearthdb_raft::consensus::idempotency_quota`). Applying a write never evicts a
//! response that is in use and needs no limit of its own: the table exceeds the leader's limit only
//! by the writes that were in flight when it was reached.
//!
//! **Sequences.** A client uses the next number of a [sequenced key](IdempotencyKey) only when it
//! no longer retries the previous one (Ongaro, *Consensus: Bridging Theory and Practice*, 6.3). The
//! new response therefore replaces the earlier ones, and causes their delayed commands to be
//! refused.

use std::ops::Bound::{self, Excluded, Unbounded};

use hearthdb_io::codec::CodecError;

use crate::command::level::LEVEL_10;
use crate::command::op::{Idempotency, IdempotencyKey, is_hex_part};
use crate::command::reply::Reply;
use crate::state::contents::State;
use crate::state::hash;
use crate::state::idempotency_table::{ByRevision, CachedResponse, IdempotencyEntry};
use crate::types::write_outcome::CommittedWrite;

/// Maximum number of expired responses that one command removes, and of superseded ones, which
/// keeps it fast. A command adds at most one response, so an oversized table still shrinks.
const EVICTIONS_PER_COMMAND_MAX: usize = 64;

impl State {
    /// Returns whether a reply is cached under the idempotency key `key` of `principal`.
    pub fn has_cached_reply(&self, principal: Option<&str>, key: &IdempotencyKey) -> bool {
        self.cached_responses.contains_unexpired(&key.scoped_to(principal), self.clock_ms)
    }

    /// Returns whether a write with `key` would add an entry, instead of replaying or replacing one.
    pub fn needs_new_entry(&self, principal: Option<&str>, key: &IdempotencyKey) -> bool {
        let key = key.scoped_to(principal);
        self.cached_responses.get(&key).is_none()
            && self.superseded_responses(&key).next().is_none()
    }

    /// Returns the scoped `key` without its number, if it is sequenced at this feature level.
    pub fn sequence_of<'a>(&self, key: &'a str) -> Option<&'a str> {
        IdempotencyKey::sequence_of(key).filter(|_| self.feature_level() >= LEVEL_10)
    }

    /// Returns the responses that one under the scoped `key` replaces. Only a sequence that began
    /// below feature level 10 has several.
    pub fn superseded_responses<'a>(
        &'a self,
        key: &'a str,
    ) -> impl Iterator<Item = &'a IdempotencyEntry> {
        self.responses_in_sequence(key, move |sequence| (Excluded(sequence), Excluded(key)))
    }

    fn is_superseded(&self, key: &str) -> bool {
        self.responses_in_sequence(key, |_| (Excluded(key), Unbounded)).next().is_some()
    }

    /// Returns the first responses of the sequence of `key`, if any, that are within its `bounds`.
    fn responses_in_sequence<'a>(
        &'a self,
        key: &'a str,
        bounds: impl Fn(&'a str) -> (Bound<&'a str>, Bound<&'a str>),
    ) -> impl Iterator<Item = &'a IdempotencyEntry> {
        self.sequence_of(key).into_iter().flat_map(move |sequence| {
            (self.cached_responses.range(bounds(sequence)))
                .take(EVICTIONS_PER_COMMAND_MAX)
                .take_while(move |entry| entry.key_bytes().starts_with(sequence.as_bytes()))
                .filter(move |entry| is_hex_part(&entry.key_bytes()[sequence.len()..], 16))
        })
    }

    /// Returns the reply to a command whose idempotency key was used or superseded before.
    ///
    /// # Errors
    /// [`CodecError`] if the cached reply is corrupt. The node must then stop.
    pub(super) fn replay_cached_reply(
        &self,
        idempotency: &Idempotency,
    ) -> Result<Option<CommittedWrite>, CodecError> {
        let cached = self.cached_responses.get(&idempotency.key);
        Ok(match cached.filter(|cached| cached.expires_at_ms() > self.clock_ms) {
            None if self.is_superseded(&idempotency.key) => Some(self.outcome(Reply::KeyReused)),
            None => None,
            Some(cached) if cached.fingerprint() != idempotency.fingerprint => {
                Some(self.outcome(Reply::KeyReused))
            }
            Some(cached) => Some(CommittedWrite {
                revision: cached.revision(),
                reply: cached.reply()?,
                replayed: true,
            }),
        })
    }

    /// Caches the reply to the command that was just applied, and returns it.
    ///
    /// # Errors
    /// [`CodecError`] if the reply cannot be encoded. The node must then stop.
    pub(super) fn cache_reply(
        &mut self,
        idempotency: &Idempotency,
        reply: Reply,
    ) -> Result<Reply, CodecError> {
        // Any existing entry for this key has expired.
        self.remove_cached_response(&idempotency.key);
        let superseded: Vec<_> = self.superseded_responses(&idempotency.key).cloned().collect();
        for entry in superseded {
            self.remove_cached_response(entry.key());
        }
        let response = CachedResponse {
            fingerprint: idempotency.fingerprint,
            revision: self.revision,
            expires_at_ms: self.clock_ms.saturating_add(idempotency.window_ms),
            reply,
        };
        let entry = self.insert_cached_response(&idempotency.key, &response)?;
        self.dirty.mark_response_added(entry);
        self.evict_expired_responses(EVICTIONS_PER_COMMAND_MAX);
        Ok(response.reply)
    }

    /// Removes up to `limit` expired responses.
    pub(crate) fn evict_expired_responses(&mut self, limit: usize) {
        for _ in 0..limit {
            if !self.oldest_response_has_expired() {
                break;
            }
            self.evict_oldest_response();
        }
    }

    /// Removes all responses.
    pub fn remove_cached_responses(&mut self) {
        while !self.cached_responses.by_revision.is_empty() {
            self.evict_oldest_response();
        }
    }

    /// Inserts a response, either new or read from disk, into the table.
    ///
    /// # Errors
    /// Returns [`CodecError`] if the response is too large.
    pub(crate) fn insert_cached_response(
        &mut self,
        key: &str,
        response: &CachedResponse,
    ) -> Result<IdempotencyEntry, CodecError> {
        let response = IdempotencyEntry::new(key, response)?;
        self.hash = self.hash.wrapping_add(hash::of_cached_response(&response));
        let (principal, _) = IdempotencyKey::split_scope(key);
        self.cached_responses.key_usage.add(principal, 1);
        self.cached_responses.byte_usage.add(principal, response.memory_bytes());
        self.cached_responses.by_revision.insert(ByRevision(response.clone()));
        let replaced = self.cached_responses.by_key.insert(response.clone());
        assert!(replaced.is_none(), "a cached response was counted twice");
        Ok(response)
    }

    fn oldest_response_has_expired(&self) -> bool {
        self.cached_responses
            .oldest_expires_at_ms()
            .is_some_and(|expires_at_ms| expires_at_ms <= self.clock_ms)
    }

    fn evict_oldest_response(&mut self) {
        if let Some(ByRevision(oldest)) = self.cached_responses.by_revision.get_min() {
            let oldest = oldest.clone();
            self.remove_cached_response(oldest.key());
        }
    }

    /// Removes the response cached under `key`, if any. Reverses [`State::insert_cached_response`].
    pub fn remove_cached_response(&mut self, key: &str) {
        let Some(entry) = self.cached_responses.by_key.remove(key.as_bytes()) else {
            return;
        };
        let (principal, _) = IdempotencyKey::split_scope(key);
        self.cached_responses.key_usage.subtract(principal, 1);
        self.cached_responses.byte_usage.subtract(principal, entry.memory_bytes());
        self.hash = self.hash.wrapping_sub(hash::of_cached_response(&entry));
        self.dirty.mark_response_removed(&entry);
        self.cached_responses.by_revision.remove(&ByRevision(entry));
    }
}
