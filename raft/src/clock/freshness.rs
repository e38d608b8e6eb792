//! Tracks an upper bound on the staleness of this node's view.
//!
//! A view is *fresh as of* an instant if it includes every write acknowledged before that instant.
//! The only proof is a read index that was requested at that instant and has since been applied.
//! Heartbeats would be cheaper but prove nothing, because a delayed heartbeat looks like a new one.
//! Time during which the machine was suspended also counts towards a view's age.
//!
//! Known limitation: a virtual machine that is paused by its host does not notice the pause, so its
//! views appear fresher by that amount until the next proof.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crate::clock::cluster_clock::BootTime;

/// The latest instant as of which this node's view is known to be fresh.
pub(crate) struct Freshness {
    origin: BootTime,
    /// Nanoseconds since `origin` plus one, or 0 if there has been no proof yet.
    fresh_as_of_ns: AtomicU64,
}

impl Freshness {
    pub(crate) fn new() -> Self {
        Self { origin: BootTime::now(), fresh_as_of_ns: AtomicU64::new(0) }
    }

    /// Records that a read index requested at `requested_at` has been applied.
    pub(crate) fn record_read_index(&self, requested_at: BootTime) {
        let ns = requested_at.duration_since(self.origin).as_nanos();
        let ns = u64::try_from(ns).unwrap_or(u64::MAX - 1) + 1;
        // Stored after the view is published, so a reader that sees this value also sees that view
        // or a newer one.
        self.fresh_as_of_ns.fetch_max(ns, Ordering::AcqRel);
    }

    /// Returns the maximum staleness of a view taken after this call, or `None` if there has been
    /// no proof yet.
    pub(crate) fn staleness_max(&self) -> Option<Duration> {
        self.staleness_max_at(BootTime::now)
    }

    fn staleness_max_at(&self, now: impl FnOnce() -> BootTime) -> Option<Duration> {
        let ns = self.fresh_as_of_ns.load(Ordering::Acquire).checked_sub(1)?;
        Some(now().duration_since(self.origin).saturating_sub(Duration::from_nanos(ns)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_newer_proof_reduces_age() {
        let freshness =
            Freshness { origin: BootTime::from_ms(1000), fresh_as_of_ns: AtomicU64::new(0) };
        let age_ms = |now_ms| {
            freshness.staleness_max_at(|| BootTime::from_ms(now_ms)).map(|age| age.as_millis())
        };
        assert_eq!(age_ms(1100), None);
        for (requested_ms, now_ms, expected_ms) in
            [(1000, 1100, 100), (1500, 1600, 100), (1200, 1600, 100), (1600, 1600, 0)]
        {
            freshness.record_read_index(BootTime::from_ms(requested_ms));
            assert_eq!(age_ms(now_ms), Some(expected_ms), "{requested_ms}");
        }
        assert_eq!(age_ms(3_601_600), Some(3_600_000), "the machine was suspended");
    }
}
