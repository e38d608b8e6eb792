//! Expiry of keys and cached responses, by the clock that commands carry.

use std::collections::BTreeSet;
use std::num::NonZeroU64;

use crate::command::key::Key;
use crate::command::op::EXPIRY_TIME_MS_MAX;
use crate::command::reply::Reply;
use crate::state::contents::State;
use crate::state::history::{Changes, Removal};
use crate::state::record::Record;

/// Maximum number of expired cached responses that one `Expire` operation removes.
const EXPIRED_RESPONSES_MAX: usize = 1024;
/// Grace period before an expired cached response triggers an `Expire` operation. Normally, later
/// idempotent writes remove expired responses first.
pub(super) const RESPONSE_EXPIRY_GRACE_MS: u64 = 10_000;

impl State {
    /// Returns the time at which a TTL that starts now ends.
    pub(super) fn expiry_after(&self, ttl_ms: Option<NonZeroU64>) -> Option<NonZeroU64> {
        // Add one millisecond, because both clock readings may have been rounded down and a key
        // must never expire early.
        Some(ttl_ms?.saturating_add(self.clock_ms).saturating_add(1).min(EXPIRY_TIME_MS_MAX))
    }

    /// Removes up to `keys_max` expired keys, half from each end of the expiry order, so that a
    /// backlog of old expired keys does not delay a key that has just expired.
    pub(super) fn expire(&mut self, changes: &mut Changes, keys_max: u32) -> Reply {
        let oldest = self.expired_keys(self.clock_ms).take(keys_max.div_ceil(2) as usize);
        let newest = self.expired_keys(self.clock_ms).rev().take(keys_max as usize / 2);
        let expired: BTreeSet<_> = oldest.chain(newest).map(|it| (it.expiry(), it.key())).collect();
        let keys: Vec<Key> = expired.into_iter().map(|(_, key)| key.into()).collect();
        for key in &keys {
            self.remove(changes, key, Removal::Expired);
        }
        debug_assert!(keys.len() <= keys_max as usize);
        self.evict_expired_responses(EXPIRED_RESPONSES_MAX);
        Reply::Expired { keys: keys.len() as u64 }
    }

    /// Returns the records that have expired at `clock_ms`, earliest expiry first.
    pub(crate) fn expired_keys(&self, clock_ms: u64) -> impl DoubleEndedIterator<Item = &Record> {
        let last_ms = clock_ms.min(EXPIRY_TIME_MS_MAX.get());
        self.index_trees.expiries_between((NonZeroU64::MIN, &[]), last_ms)
    }

    /// Returns the next time at which an `Expire` operation has work to do, measured by
    /// [`State::clock_ms`], or `u64::MAX` if nothing expires.
    pub fn next_expiry_ms(&self) -> u64 {
        let first = self.index_trees.expiries().next().and_then(Record::expiry);
        let key_expiry = first.filter(|expiry| *expiry <= EXPIRY_TIME_MS_MAX).map(NonZeroU64::get);
        let response_expiry = self
            .cached_responses
            .oldest_expires_at_ms()
            .map(|at| at.saturating_add(RESPONSE_EXPIRY_GRACE_MS));
        key_expiry.into_iter().chain(response_expiry).min().unwrap_or(u64::MAX)
    }
}
