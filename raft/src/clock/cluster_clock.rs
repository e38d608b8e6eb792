//! The cluster clock, which measures TTLs and idempotency windows.
//!
//! **Design.** The leader stamps every command with the cluster clock, and the state keeps the
//! latest timestamp. The clock counts milliseconds since the Unix epoch but is independent of the
//! nodes' wall clocks, which may disagree or jump. Each node stores it as an offset from its own
//! [`BootTime`], which never jumps and advances while the machine is suspended. The clock therefore
//! keeps running without messages or log entries, as long as at least one node that knows it is up.
//!
//! **Synchronization.** A starting node queries the others and adopts the highest clock that any of
//! them knows. It then syncs with the leader periodically and after every leader change, which
//! corrects hardware clock drift. A new leader continues from its own copy. Because a response
//! takes time to arrive, a synced clock lags by the response latency and is never ahead. A clock
//! that ran ahead would make the TTLs granted by the previous leader expire early.
//!
//! **Full cluster restart.** After all nodes were down, none knows the clock, and each estimates it
//! from a persisted [`ClockAnchor`]. A node whose machine kept running measures the downtime with
//! [`BootTime`]. Only after a reboot does it use its wall clock, where a constant error is harmless.
//! The first leader takes the median of all nodes' estimates, or the lower of the two middle values,
//! so a single wall clock that was changed in the meantime has no effect. The clock never goes
//! backwards, and [`DOWNTIME_MAX`] limits how far it jumps forward.
//!
//! A leader that does not know the clock yet proposes nothing.
//!
//! **Known limitations.**
//! - If the whole cluster is down, and most machines reboot with a wall clock that has moved forward
//!   by less than the limit, TTLs expire early by that amount. It looks like a longer downtime.
//! - A virtual machine that is paused by its host does not notice the pause, so its clock lags
//!   until it syncs with a leader.
//! - If a leader dies before the others have synced with it, the next leader may be ahead of it by
//!   the latency of one response.

use std::sync::Once;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use hearthdb_io::sys;
use serde::{Deserialize, Serialize};

use crate::clock::anchor;
use crate::clock::anchor::{ClockAnchor, DOWNTIME_MAX};
use crate::clock::shift::ClockShift;

/// Sentinel offset meaning that the node has not learned the cluster clock since startup.
const UNKNOWN_OFFSET: i64 = i64::MIN;

/// An instant on the monotonic clock that counts from system boot, including time spent suspended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct BootTime(Duration);

impl BootTime {
    pub(crate) fn now() -> Self {
        #[cfg(all(test, feature = "simulation"))]
        if let Some(elapsed) = turmoil::sim_elapsed() {
            return Self(elapsed);
        }
        Self(sys::time_since_boot())
    }

    #[cfg(test)]
    pub(crate) fn from_ms(ms: u64) -> Self {
        Self(Duration::from_millis(ms))
    }

    /// Returns the time elapsed since `earlier`, or zero if `earlier` is later.
    pub(crate) fn duration_since(self, earlier: Self) -> Duration {
        self.0.saturating_sub(earlier.0)
    }

    /// Returns the boot anchor for a reading of the cluster clock at this instant.
    pub(crate) fn anchor(self, clock_ms: u64) -> ClockAnchor {
        let wall_ms = self.as_ms().unsigned_abs();
        ClockAnchor { clock_ms, wall_ms }
    }

    pub(crate) fn as_ms(self) -> i64 {
        i64::try_from(self.0.as_millis()).unwrap_or(i64::MAX)
    }
}

/// Another node's response to a clock request.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ClockSample {
    pub(crate) clock: ClockV1,
    /// A time at or after the arrival of the response.
    pub(crate) received_at: BootTime,
}

/// Returns the offset of the cluster clock from [`BootTime`], in milliseconds.
fn offset(clock_ms: u64, at: BootTime) -> i64 {
    i64::try_from(clock_ms).unwrap_or(i64::MAX).saturating_sub(at.as_ms())
}

/// One node's copy of the cluster clock.
#[derive(Debug)]
pub(crate) struct Clock {
    /// The clock's offset as computed by [`offset`], or [`UNKNOWN_OFFSET`].
    offset_ms: AtomicI64,
    /// The clock anchor that was on disk at startup.
    anchor: Option<ClockAnchor>,
    /// The boot anchor that was on disk at startup, unless the machine has restarted.
    boot_anchor: Option<ClockAnchor>,
    /// Part of [`Clock::now_ms`] and of the timestamps of commands, but of no other reading.
    shift: ClockShift,
    downtime_warning: Once,
}

impl Clock {
    pub(crate) fn new(anchor: Option<ClockAnchor>) -> Self {
        Self {
            offset_ms: AtomicI64::new(UNKNOWN_OFFSET),
            anchor,
            boot_anchor: None,
            shift: ClockShift::default(),
            downtime_warning: Once::new(),
        }
    }

    /// Makes estimates independent of the wall clock, if there is a `boot_anchor`.
    pub(crate) fn with_boot_anchor(self, boot_anchor: Option<ClockAnchor>) -> Self {
        Self { boot_anchor, ..self }
    }

    pub(crate) fn with_shift(self, shift: ClockShift) -> Self {
        Self { shift, ..self }
    }

    /// Returns this node's response to a clock request. `latest_timestamp_ms` is the latest
    /// timestamp in its state.
    pub(crate) fn report(&self, latest_timestamp_ms: u64) -> ClockV1 {
        self.unshifted_ms().map_or_else(
            || ClockV1::Estimated(self.estimate_ms(latest_timestamp_ms)),
            ClockV1::Known,
        )
    }

    /// Estimates the cluster clock from the boot anchor, or else from the clock anchor and the wall
    /// clock.
    pub(crate) fn estimate_ms(&self, latest_timestamp_ms: u64) -> u64 {
        let (anchor, now_ms) = match self.boot_anchor {
            Some(anchor) => (Some(anchor), BootTime::now().as_ms().unsigned_abs()),
            None => (self.anchor, wall_clock_ms()),
        };
        let latest_timestamp_ms = latest_timestamp_ms.saturating_sub(self.shift.as_ms());
        let estimate = anchor::estimate(anchor, latest_timestamp_ms, now_ms);
        if let Some(downtime) = estimate.ignored_downtime {
            self.downtime_warning.call_once(|| {
                tracing::warn!(
                    days = downtime.as_secs() / 86_400,
                    days_max = DOWNTIME_MAX.as_secs() / 86_400,
                    "the wall clock indicates an implausibly long cluster downtime; TTLs resume \
                     as if there had been no downtime"
                );
            });
        }
        estimate.clock_ms
    }

    /// Returns the cluster clock in milliseconds since the Unix epoch, or `None` if the node does
    /// not know it yet. The leader stamps commands with this value.
    pub(crate) fn now_ms(&self) -> Option<u64> {
        Some(self.unshifted_ms()?.saturating_add(self.shift.as_ms()))
    }

    /// Returns the reading to compare with those of other clocks.
    pub(crate) fn unshifted_ms(&self) -> Option<u64> {
        self.at(BootTime::now())
    }

    /// Returns this machine's wall clock minus the cluster clock, if that is known.
    pub(crate) fn wall_offset_ms(&self) -> Option<i64> {
        // In this order, a pause between the readings makes a time select an earlier revision.
        let clock_ms = self.unshifted_ms()?;
        wall_clock_ms().checked_signed_diff(clock_ms)
    }

    /// Returns the same difference during the node's previous run, if it had one.
    pub(crate) fn previous_wall_offset_ms(&self) -> Option<i64> {
        self.anchor.and_then(|anchor| anchor.wall_ms.checked_signed_diff(anchor.clock_ms))
    }

    fn at(&self, now: BootTime) -> Option<u64> {
        let offset_ms = Some(self.offset_ms.load(Ordering::Relaxed))
            .filter(|offset_ms| *offset_ms != UNKNOWN_OFFSET)?;
        Some(u64::try_from(offset_ms.saturating_add(now.as_ms())).unwrap_or(0))
    }

    /// Adopts the highest clock that another node knows. Returns `false` if none of them knows it.
    pub(crate) fn adopt_highest(&self, samples: &[ClockSample]) -> bool {
        let known = samples.iter().filter_map(|sample| match sample.clock {
            ClockV1::Known(clock_ms) => Some(offset_lower_bound(clock_ms, sample.received_at)),
            ClockV1::Estimated(_) => None,
        });
        let highest = known.max();
        if let Some(offset_ms) = highest {
            self.offset_ms.store(offset_ms, Ordering::Relaxed);
        }
        highest.is_some()
    }

    /// Sets the clock to the median of all estimates, or the lower of the two middle values. Called
    /// on the first leader after a full cluster restart. `own_ms` is this node's estimate at `now`.
    pub(crate) fn set_from_estimates(&self, own_ms: u64, now: BootTime, samples: &[ClockSample]) {
        let mut estimates = vec![offset(own_ms, now)];
        estimates.extend(samples.iter().map(|sample| match sample.clock {
            ClockV1::Known(clock_ms) | ClockV1::Estimated(clock_ms) => {
                offset_lower_bound(clock_ms, sample.received_at)
            }
        }));
        estimates.sort_unstable();
        self.offset_ms.store(estimates[(estimates.len() - 1) / 2], Ordering::Relaxed);
    }

    /// Syncs a follower with the leader's response. The leader's clock is by now at least the
    /// reported value.
    pub(crate) fn sync_with_leader(&self, sample: ClockSample) {
        if let ClockV1::Known(clock_ms) = sample.clock {
            self.offset_ms
                .store(offset_lower_bound(clock_ms, sample.received_at), Ordering::Relaxed);
        }
    }

    /// Advances a leader's clock to at least `stamp_ms`, which an earlier leader had reached.
    pub(crate) fn advance_to(&self, stamp_ms: u64) {
        self.advance_to_at(stamp_ms.saturating_sub(self.shift.as_ms()), BootTime::now());
    }

    fn advance_to_at(&self, stamp_ms: u64, now: BootTime) {
        if self.at(now).is_some_and(|now_ms| now_ms < stamp_ms) {
            self.offset_ms.fetch_max(offset(stamp_ms, now), Ordering::Relaxed);
        }
    }
}

/// Like [`offset`], but returns a lower bound, because the clock readings were truncated to whole
/// milliseconds.
fn offset_lower_bound(clock_ms: u64, at: BootTime) -> i64 {
    offset(clock_ms, at).saturating_sub(1)
}

/// Returns this machine's wall clock in milliseconds since the Unix epoch.
pub(crate) fn wall_clock_ms() -> u64 {
    #[cfg(all(test, feature = "simulation"))]
    if let Some(since_epoch) = crate::simulation::wall_clock() {
        return u64::try_from(since_epoch.as_millis()).unwrap_or(u64::MAX);
    }
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(now.as_millis()).unwrap_or(u64::MAX)
}

/// A reading of the cluster clock in milliseconds since the Unix epoch. See
/// [`crate::clock::cluster_clock`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum ClockV1 {
    /// The clock has run without interruption.
    Known(u64),
    /// The node has not learned the clock since startup, and estimated it from its clock anchor and
    /// wall clock.
    Estimated(u64),
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::clock::cluster_clock::ClockV1::{Estimated, Known};

    fn at(ms: u64) -> BootTime {
        BootTime::from_ms(ms)
    }

    fn sample(clock: ClockV1, received_ms: u64) -> ClockSample {
        ClockSample { clock, received_at: at(received_ms) }
    }

    #[test]
    fn starting_node_adopts_highest_known_clock() {
        let clock = Clock::new(None);
        assert_eq!(clock.at(at(5)), None);
        clock.advance_to_at(7_000, at(5));
        assert_eq!(clock.at(at(5)), None, "a timestamp alone may be arbitrarily old");
        assert!(!clock.adopt_highest(&[]));
        assert!(!clock.adopt_highest(&[sample(Estimated(9_000_000), 6)]));
        assert_eq!(clock.at(at(6)), None);
        // The second sample arrived later, so it does not imply a higher clock.
        let all =
            [sample(Known(1_000), 20), sample(Known(1_005), 30), sample(Estimated(9_000), 11)];
        assert!(clock.adopt_highest(&all));
        assert_eq!(clock.at(at(20)), Some(999));
        assert_eq!(clock.at(at(10_020)), Some(10_999), "the clock advances on its own");
    }

    /// Otherwise, it would expire TTLs early after becoming the leader.
    #[test]
    fn follower_is_never_ahead_of_leader() {
        // The leader reports 1,000, and the response arrives at 140.
        for before in [900, 999, 1_020, 5_000] {
            let clock = Clock::new(None);
            clock.set_from_estimates(before, at(140), &[]);
            clock.sync_with_leader(sample(Known(1_000), 140));
            assert_eq!(clock.at(at(140)), Some(999), "from {before}");
            clock.sync_with_leader(sample(Estimated(9_000), 141));
            assert_eq!(clock.at(at(140)), Some(999), "an estimate from the leader is ignored");
        }
    }

    #[test]
    fn single_wrong_wall_clock_has_no_effect() {
        for (own, others, expected) in [
            (1_000, vec![], 1_000),
            (1_000, vec![9_000], 1_000),
            (9_000, vec![1_000], 999),
            (1_000, vec![1_002, 9_000], 1_001),
            (9_000, vec![1_000, 1_002], 1_001),
            (9_000, vec![1_000, 9_000, 1_002, 1_004], 1_003),
        ] {
            let clock = Clock::new(None);
            let others: Vec<ClockSample> =
                others.iter().map(|ms| sample(Estimated(*ms), 50)).collect();
            clock.set_from_estimates(own, at(50), &others);
            assert_eq!(clock.at(at(50)), Some(expected), "{own} and {others:?}");
        }
    }

    #[test]
    fn leader_clock_advances_to_earlier_timestamps() {
        let clock = Clock::new(None);
        clock.set_from_estimates(1_000, at(0), &[]);
        clock.advance_to_at(900, at(0));
        assert_eq!(clock.at(at(0)), Some(1_000));
        clock.advance_to_at(3_000, at(100));
        assert_eq!((clock.at(at(100)), clock.at(at(101))), (Some(3_000), Some(3_001)));
    }
}
