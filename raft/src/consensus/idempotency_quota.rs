//! Quota for the responses cached in the idempotency table.
//!
//! Deduplicating a write requires its response to stay cached for the whole idempotency window. To
//! guarantee that, a leader whose table is full rejects the write before proposing it. A write that
//! has been proposed is always applied and cached, so in-flight writes (at most
//! `raft.proposals_max`) may exceed the limit.
//!
//! Sequenced keys may exceed the limits, so that ordinary ones cannot crowd them out. A new sequence
//! may use an eighth more memory, and an existing one, whose reply may grow, a quarter more.
//!
//! One batch can have a thousand keys, so a loop of batches would fill the table within seconds, and
//! block every other client for a whole window. Batches may therefore add entries only to its first half.

use std::sync::atomic::{AtomicU8, Ordering};

use hearthdb_state::command::Command;
use hearthdb_state::command::context::principal_share;
use hearthdb_state::command::op::{Idempotency, IdempotencyKey};
use hearthdb_state::state::contents::State;
use hearthdb_state::state::idempotency_table::ENTRY_OVERHEAD_BYTES;
use hearthdb_state::types::write_outcome::ProposeError;

use crate::clock::cluster_clock::Clock;
use crate::consensus::state_machine::StateHandle;

/// Limits from the `idempotency.*` settings.
#[derive(Debug, Clone, Copy)]
pub(crate) struct IdempotencyLimits {
    /// Maximum memory for cached responses.
    pub(crate) bytes_max: u64,
    /// Maximum number of cached responses.
    pub(crate) keys_max: u64,
}

/// Upper bound on the size of the reply to an operation of a batch, unless that has failed.
const BATCH_REPLY_BYTES: u64 = 16;

impl IdempotencyLimits {
    /// Returns the positions of those of a batch's `keys` for which the first half of the table has no
    /// room. Retries always fit. Any node can tell, except for the writes that it has yet to apply.
    pub(crate) fn beyond_batch_share(
        self,
        state_handle: &StateHandle,
        now_ms: u64,
        principal: Option<&str>,
        keys: &[&IdempotencyKey],
    ) -> Vec<usize> {
        let longest = keys.iter().map(|key| key.as_str().len()).max().unwrap_or(0);
        let key_bytes = principal.map_or(0, str::len) + longest;
        let entry_bytes = ENTRY_OVERHEAD_BYTES + BATCH_REPLY_BYTES + key_bytes as u64;
        let (entries, bytes) = state_handle.idempotency_usage();
        let free_entries = i128::from(self.keys_max / 2) - i128::from(entries);
        let free_bytes = i128::from(self.bytes_max / 2) - i128::from(bytes);
        let room = free_entries.min(free_bytes / i128::from(entry_bytes));
        let room = usize::try_from(room.max(0)).unwrap_or(usize::MAX);
        if keys.len() <= room {
            return Vec::new();
        }
        let beyond = state_handle.with_state(|state| {
            let expired = state.cached_responses.expired(now_ms).take(keys.len()).count();
            let new = (0..keys.len()).filter(|it| state.needs_new_entry(principal, keys[*it]));
            new.skip(room + expired).collect()
        });
        // Without a state, the node cannot tell. The leader still enforces the whole limit.
        beyond.unwrap_or_default()
    }
}

/// Highest usage level that has been logged. Each level is logged once, until usage is low again.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
enum WarningLevel {
    Normal = 0,
    /// A principal may have less than a fifth of its share left.
    High = 1,
    Full = 2,
}

/// Rejects writes whose responses could not be cached.
pub(crate) struct IdempotencyQuota {
    limits: IdempotencyLimits,
    /// The last logged [`WarningLevel`].
    logged_level: AtomicU8,
}

impl IdempotencyQuota {
    pub(crate) fn new(limits: IdempotencyLimits) -> Self {
        Self { limits, logged_level: AtomicU8::new(WarningLevel::Normal as u8) }
    }

    /// Rejects `command` if its response must be cached and the table is full. Called on the
    /// leader.
    pub(crate) fn check(
        &self,
        state_handle: &StateHandle,
        clock: &Clock,
        command: &Command,
    ) -> Result<(), ProposeError> {
        let (cached_responses, bytes) = state_handle.idempotency_usage();
        let IdempotencyLimits { bytes_max, keys_max } = self.limits;
        let usage_reaches = |percent: u64| {
            cached_responses >= keys_max.saturating_mul(percent) / 100
                || bytes >= bytes_max.saturating_mul(percent) / 100
        };
        let may_be_full =
            cached_responses >= principal_share(keys_max) || bytes >= principal_share(bytes_max);
        if !may_be_full && !usage_reaches(50) {
            // Check before storing, so that the common case only reads this cache line.
            if self.logged_level.load(Ordering::Relaxed) != WarningLevel::Normal as u8 {
                self.logged_level.store(WarningLevel::Normal as u8, Ordering::Relaxed);
            }
            return Ok(());
        }
        // The command was validated before this check.
        let Ok(Some(idempotency)) = command.idempotency() else {
            return Ok(());
        };
        let (principal, _) = IdempotencyKey::split_scope(&idempotency.key);
        let is_full = |state: &State| {
            let table = &state.cached_responses;
            if state.sequence_of(&idempotency.key).is_some() {
                let is_new = state.superseded_responses(&idempotency.key).next().is_none();
                let bytes_max = bytes_max.saturating_add(bytes_max / if is_new { 8 } else { 4 });
                return table.byte_usage.limit_reached(principal, bytes_max).is_some();
            }
            let bytes_max = bytes_max.saturating_sub(state.once.memory_bytes());
            table.key_usage.limit_reached(principal, keys_max).is_some()
                || table.byte_usage.limit_reached(principal, bytes_max).is_some()
        };
        if !(may_be_full && state_handle.with_state(is_full) == Some(true)) {
            if usage_reaches(60) && self.should_warn(WarningLevel::High) {
                tracing::warn!(cached_responses, bytes, bytes_max, "{NEARLY_FULL_WARNING}");
            }
            return Ok(());
        }
        // The state's clock does not advance while writes are rejected.
        let now_ms = clock.now_ms().unwrap_or(0);
        match state_handle
            .with_state(|state| next_expiry_in_ms(state, &idempotency, now_ms.max(state.clock_ms)))
            .flatten()
        {
            // Applying the command frees capacity, because it evicts expired responses.
            None | Some(0) => Ok(()),
            Some(expires_in_ms) => {
                if self.should_warn(WarningLevel::Full) {
                    tracing::warn!(
                        principal,
                        cached_responses,
                        bytes,
                        bytes_max,
                        expires_in_ms,
                        "{FULL_WARNING}"
                    );
                }
                Err(ProposeError::IdempotencyTableFull { cached_responses, expires_in_ms })
            }
        }
    }

    /// Records `level`, and returns whether it has not been logged yet.
    fn should_warn(&self, level: WarningLevel) -> bool {
        self.logged_level.fetch_max(level as u8, Ordering::Relaxed) < level as u8
    }
}

const NEARLY_FULL_WARNING: &str = "idempotency.bytes_max or idempotency.keys_max is nearly \
    reached; writes with an Idempotency-Key will soon be rejected. Raise the limit or shorten \
    idempotency.window";
const FULL_WARNING: &str = "idempotency.bytes_max or idempotency.keys_max has been reached; \
    writes with an Idempotency-Key are rejected until cached responses expire after \
    idempotency.window";

/// Returns the milliseconds from `clock_ms` until the oldest cached response expires, or `None` if
/// the write is a retry whose response is already cached.
fn next_expiry_in_ms(state: &State, idempotency: &Idempotency, clock_ms: u64) -> Option<u64> {
    if state.cached_responses.contains_unexpired(&idempotency.key, clock_ms) {
        return None;
    }
    let expires_at_ms = state.cached_responses.oldest_expires_at_ms().unwrap_or(clock_ms);
    Some(expires_at_ms.saturating_sub(clock_ms))
}

#[cfg(test)]
mod tests {
    use std::assert_matches;
    use std::sync::Arc;

    use hearthdb_state::command::op::Op;

    use super::*;
    use crate::clock::cluster_clock::BootTime;
    use crate::testing::fixtures::{age, apply_at, idempotent, sequenced_key, set_level};

    fn write(key: &str) -> Command {
        idempotent(&age("n", 1), key, 60_000)
    }

    fn new_quota(bytes_max: u64, keys_max: u64) -> IdempotencyQuota {
        IdempotencyQuota::new(IdempotencyLimits { bytes_max, keys_max })
    }

    #[test]
    fn full_table_rejects_only_new_idempotent_writes() {
        let mut state = State::default();
        apply_at(&mut state, 1, 1000, write("a"));
        apply_at(&mut state, 2, 11_000, write("b"));
        let bytes = state.cached_responses.memory_bytes();
        let state_handle = StateHandle::new(Arc::new(state));
        let another = write("c");
        let clock = Clock::new(None);
        for full in [new_quota(bytes, u64::MAX), new_quota(u64::MAX, 2), new_quota(1, 1)] {
            let result = full.check(&state_handle, &clock, &another);
            let Err(ProposeError::IdempotencyTableFull {
                cached_responses: 2,
                expires_in_ms: 50_000,
            }) = result
            else {
                panic!("{result:?}")
            };
            for accepted in [
                // This response is already cached.
                write("a"),
                Command::encode(&Op::delete("k")).unwrap(),
            ] {
                full.check(&state_handle, &clock, &accepted).unwrap();
            }
        }
        new_quota(bytes + 1, 3).check(&state_handle, &clock, &another).unwrap();
    }

    #[test]
    fn full_table_has_a_reserve_for_sequenced_keys() {
        // The level, the sequence, and the limit as a percentage of the usage.
        let accepted = [(10, 1, 85), (10, 2, 100)];
        for case in accepted.into_iter().chain([(10, 1, 75), (10, 2, 85), (9, 1, 100)]) {
            let (mut state, (level, sequence, percent)) = (State::default(), case);
            set_level(&mut state, level);
            apply_at(&mut state, 2, 1000, write(&sequenced_key(1, 1)));
            let quota = new_quota(state.cached_responses.memory_bytes() * percent / 100, 1);
            let next = write(&sequenced_key(sequence, 2));
            let result = quota.check(&StateHandle::new(Arc::new(state)), &Clock::new(None), &next);
            assert_eq!(result.is_ok(), accepted.contains(&case), "{case:?}");
        }
    }

    #[test]
    fn batches_add_entries_only_to_the_first_half_of_the_table() {
        let mut state = State::default();
        set_level(&mut state, 10);
        apply_at(&mut state, 2, 1000, write("a"));
        apply_at(&mut state, 3, 11_000, write(&sequenced_key(1, 1)));
        let bytes = state.cached_responses.memory_bytes();
        let state_handle = StateHandle::new(Arc::new(state));
        let keys = ["b", "a", "c", &sequenced_key(1, 2), &sequenced_key(2, 1)];
        let keys = keys.map(|key| key.parse::<IdempotencyKey>().unwrap());
        for (bytes_max, keys_max, now_ms, expected) in [
            (u64::MAX, 10, 11_000, &[][..]),
            (u64::MAX, 6, 11_000, &[2, 4]),
            (2 * bytes, u64::MAX, 11_000, &[0, 2, 4]),
            // The response to "a" has expired.
            (2 * bytes, u64::MAX, 61_000, &[2, 4]),
        ] {
            let limits = IdempotencyLimits { bytes_max, keys_max };
            let beyond = limits.beyond_batch_share(&state_handle, now_ms, None, &keys.each_ref());
            assert_eq!(beyond, expected, "{limits:?} at {now_ms}");
        }
    }

    /// The state's clock does not advance while every write is rejected.
    #[test]
    fn accepts_writes_once_oldest_response_expires() {
        let mut state = State::default();
        apply_at(&mut state, 1, 1000, write("a"));
        let state_handle = StateHandle::new(Arc::new(state));
        let (full, another) = (new_quota(u64::MAX, 1), write("b"));
        let check = |clock_ms| {
            let clock = Clock::new(None);
            clock.set_from_estimates(clock_ms, BootTime::now(), &[]);
            full.check(&state_handle, &clock, &another)
        };
        let error = check(31_000).unwrap_err();
        assert_matches!(
            error,
            ProposeError::IdempotencyTableFull { expires_in_ms: 1..=30_000, .. }
        );
        check(61_000).unwrap();
    }

    #[test]
    fn warns_once_per_level_until_usage_drops() {
        let quota = new_quota(1000, 1000);
        assert!(quota.should_warn(WarningLevel::High) && !quota.should_warn(WarningLevel::High));
        assert!(
            quota.should_warn(WarningLevel::Full)
                && !quota.should_warn(WarningLevel::Full)
                && !quota.should_warn(WarningLevel::High)
        );
        let another = write("c");
        quota
            .check(&StateHandle::new(Arc::new(State::default())), &Clock::new(None), &another)
            .unwrap();
        assert!(quota.should_warn(WarningLevel::High));
    }
}
