//! Accounting of replicated resources, by principal and by session.

use imbl::OrdMap;
use smol_str::SmolStr;

use crate::command::context::principal_share;

/// Lookup tables for sessions, which are derived from the keys.
#[derive(Debug, Clone, Default)]
pub struct SessionIndex {
    /// Number of sessions, by owner.
    pub(super) usage: ResourceUsage,
    /// Session IDs by created revision.
    pub(super) ids: OrdMap<u64, u64>,
    /// Number of attached keys by session ID. Entries that reach zero are removed.
    pub(super) key_counts: OrdMap<u64, usize>,
}

/// Usage of one resource. The empty name represents writes without a principal, which count only
/// towards the total.
#[derive(Debug, Clone, Default)]
pub struct ResourceUsage {
    total: u64,
    /// Usage by principal name. Entries that reach zero are removed.
    by_principal: OrdMap<SmolStr, u64>,
}

impl ResourceUsage {
    pub(crate) fn total(&self) -> u64 {
        self.total
    }

    /// Returns the limit that `principal` has reached, if any: either its per-principal share of
    /// `capacity`, or `capacity` itself.
    pub fn limit_reached(&self, principal: &str, capacity: u64) -> Option<u64> {
        let share = principal_share(capacity);
        if self.by_principal.get(principal).is_some_and(|used| *used >= share) {
            return Some(share);
        }
        (self.total >= capacity).then_some(capacity)
    }

    pub(super) fn add(&mut self, principal: &str, amount: u64) {
        self.total += amount;
        if !principal.is_empty() {
            *self.by_principal.entry(principal.into()).or_default() += amount;
        }
    }

    pub(super) fn subtract(&mut self, principal: &str, amount: u64) {
        assert!(self.total >= amount, "the amount was not counted");
        self.total -= amount;
        if let Some(used) = self.by_principal.get_mut(principal) {
            *used -= amount;
            if *used == 0 {
                self.by_principal.remove(principal);
            }
        }
    }

    pub(crate) fn merge(&mut self, other: Self) {
        self.total += other.total;
        for (principal, amount) in other.by_principal {
            *self.by_principal.entry(principal).or_default() += amount;
        }
    }
}
