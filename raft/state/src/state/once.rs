//! The records of exactly-once routes, which hold the results of their transactions.
//!
//! A record is an internal key with a TTL, which a transaction puts on the condition that it is
//! absent. No API lets a client name one, so that needs no permission. The records count towards
//! `idempotency.bytes_max` instead of the data and memory quotas.

use imbl::OrdMap;

use crate::command::context::principal_share;
use crate::command::once_key::{ONCE_PREFIX, UserHash, user_of};
use crate::state::contents::State;
use crate::state::memory::{allocation_bytes, name_bytes};
use crate::state::record::Record;

/// Size of an entry in [`OnceUsage::by_user`], whose nodes count as half full.
const USER_ENTRY_BYTES: u64 = 48;
/// A user may hold this multiple of the free budget. Nobody is thus refused below two thirds of
/// `idempotency.bytes_max`, which is above the threshold of its alert.
const USER_SHARE_FACTOR: u64 = 8;
/// The reserve beyond the budget is `idempotency.bytes_max` divided by this. A user may hold the same
/// fraction of what is free of it, so ten users leave three tenths.
const RESERVE_DIVISOR: u64 = 8;

/// Returns more than the record takes. Every node of a cluster that is being upgraded must count the
/// same, so these sizes are fixed.
fn record_bytes(key: &[u8], record: &Record) -> u64 {
    const HEADER_BYTES: usize = 57;
    const ENTRIES_BYTES: u64 = 140;
    allocation_bytes(HEADER_BYTES + record.value_bytes())
        + ENTRIES_BYTES
        + 2 * name_bytes(key.len())
}

/// The size of the records that a node has sent, and that are not applied yet.
#[derive(Debug, Clone, Copy, Default)]
pub struct OnceInFlight {
    /// Those of one user.
    pub user_bytes: u64,
    /// Those of all users.
    pub total_bytes: u64,
}

/// The sizes of the records.
#[derive(Debug, Clone, Default)]
pub struct OnceUsage {
    /// Total size of their keys and values.
    pub(super) data_bytes: u64,
    /// The sum of `by_user`.
    record_bytes: u64,
    /// The memory of each user's records. Entries that reach zero are removed.
    by_user: OrdMap<UserHash, u64>,
}

impl OnceUsage {
    /// Returns the estimated memory, in bytes.
    pub fn memory_bytes(&self) -> u64 {
        self.record_bytes + USER_ENTRY_BYTES * self.by_user.len() as u64
    }

    pub(super) fn track(&mut self, key: &[u8], record: &Record) {
        let Some(user) = user_of(key) else { return };
        self.data_bytes += (key.len() + record.value_bytes()) as u64;
        self.add(user, record_bytes(key, record));
    }

    pub(super) fn untrack(&mut self, key: &[u8], record: &Record) {
        let Some(user) = user_of(key) else { return };
        let (bytes, used) = (record_bytes(key, record), self.by_user.entry(user).or_default());
        assert!(*used >= bytes, "the record was not counted");
        *used -= bytes;
        if *used == 0 {
            self.by_user.remove(&user);
        }
        self.record_bytes -= bytes;
        self.data_bytes -= (key.len() + record.value_bytes()) as u64;
    }

    pub(crate) fn merge(&mut self, other: Self) {
        self.data_bytes += other.data_bytes;
        other.by_user.into_iter().for_each(|(user, bytes)| self.add(user, bytes));
    }

    fn add(&mut self, user: UserHash, bytes: u64) {
        self.record_bytes += bytes;
        *self.by_user.entry(user).or_default() += bytes;
    }
}

impl State {
    /// Returns the number of records of exactly-once routes.
    pub fn once_count(&self) -> u64 {
        self.count_prefix(ONCE_PREFIX) as u64
    }

    /// Returns the memory that counts towards `idempotency.bytes_max`, in bytes.
    pub fn idempotency_bytes(&self) -> u64 {
        self.cached_responses.memory_bytes() + self.once.memory_bytes()
    }

    /// Returns whether a record may be added under `key`, if `idempotency.bytes_max` is `bytes_max`.
    ///
    /// All records together have the share of one principal. A user may hold a multiple of the rest,
    /// so the heaviest users are refused first (Choudhury and Hahne, *Dynamic Queue Length
    /// Thresholds for Shared-Memory Packet Switches*).
    /// A few users could still take all of it, so the lightest have a reserve.
    pub fn has_capacity_for_once(
        &self,
        key: &[u8],
        bytes_max: u64,
        in_flight: OnceInFlight,
    ) -> bool {
        let stored = user_of(key).and_then(|user| self.once.by_user.get(&user).copied());
        let used = stored.unwrap_or(0) + in_flight.user_bytes;
        let free = |budget: u64| {
            let free = budget.saturating_sub(self.once.memory_bytes());
            let free = free.min(bytes_max.saturating_sub(self.idempotency_bytes()));
            free.saturating_sub(in_flight.total_bytes)
        };
        let budget = principal_share(bytes_max);
        used / USER_SHARE_FACTOR < free(budget)
            || used * RESERVE_DIVISOR < free(budget + bytes_max / RESERVE_DIVISOR)
    }
}

#[cfg(test)]
mod tests {
    use std::num::NonZeroU64;

    use super::*;
    use crate::command::once_key::{ID_BYTES, once_key};
    use crate::state::history::Changes;

    #[test]
    fn ten_greedy_users_leave_a_share_to_the_eleventh() {
        const BYTES_MAX: u64 = 8 << 20;
        let mut state = State::default();
        let changes = &mut Changes::default();
        changes.begin_revision(1);
        let mut fill = |user: u8, result_bytes: usize| {
            let mut accepted = 0_u32;
            loop {
                let mut id = [user; ID_BYTES];
                id[4..8].copy_from_slice(&accepted.to_be_bytes());
                if !state.has_capacity_for_once(&once_key(id), BYTES_MAX, OnceInFlight::default()) {
                    return accepted;
                }
                state.put(changes, once_key(id), &vec![0; result_bytes], "", NonZeroU64::new(1));
                accepted += 1;
            }
        };
        for user in 0..10 {
            fill(user, 16 << 10);
        }
        assert!(fill(10, 16 + 38) >= 64);
        assert!(state.idempotency_bytes() < BYTES_MAX * 7 / 8);
    }

    /// The sizes are those in `docs/applications/transactions.md#exactly-once-routes`.
    #[test]
    fn counts_only_towards_its_own_budget_until_it_expires() {
        for (result_bytes, memory_bytes) in [(4, 220), (38, 252), (300, 524)] {
            let (mut state, changes) = (State::default(), &mut Changes::default());
            let value = vec![0; 16 + result_bytes];
            changes.begin_revision(1);
            state.put(changes, once_key([7; ID_BYTES]), &value, "", NonZeroU64::new(1));
            assert_eq!(state.idempotency_bytes(), memory_bytes + USER_ENTRY_BYTES);
            assert_eq!((state.key_count(), state.data_bytes, state.memory_bytes), (0, 0, 0));
            state.clock_ms = state.next_expiry_ms();
            state.expire(changes, 1);
            assert_eq!((state.idempotency_bytes(), state.index_bytes()), (0, 0));
        }
    }
}
