//! The cluster's clock: what times to live and idempotency windows are measured by.
//!
//! **Idea.** A leader stamps every command with it, and the state keeps the latest stamp. It counts milliseconds
//! since the Unix epoch, but it is no node's wall clock: those may differ, and jump. A node knows it as a distance from
//! its own [`BootTime`], which never jumps and goes on while the machine is suspended. So the clock goes on
//! without messages, and without anything in the log, as long as one node that knows it runs.
//!
//! **How it is handed on.** A node that starts asks the others and goes on from the highest clock that one of
//! them knows. From then on it follows the leader's, now and then and whenever another one leads, so that nodes whose crystals
//! differ stay together. A new leader goes on from what it knows. An answer is older when it arrives than when it was given, so
//! a clock that was handed on is behind by the time of one answer, and never ahead: what the leader before had given a time to
//! live would go early.
//!
//! **After a stop of the whole cluster** nobody knows it. Only then wall clocks matter: each node has noted
//! what its own showed at which time of the cluster ([`Note`]), so that one which is always wrong does no harm. The
//! first leader takes the middle of what it and the others make of their notes, the lower one of two: a single wall
//! clock that was set meanwhile moves nothing. The clock never goes back, and [`STOP_MAX`] bounds how far it goes on.
//!
//! A leader that does not know the clock yet proposes nothing.
//!
//! **Known shortcomings.** When most wall clocks are set forward, by less than the bound, while the cluster is down, or
//! within ten seconds before all nodes are killed, times to live end early by as much. A virtual machine that is paused from outside does not notice: its clock is behind until it follows a leader.
//! When a leader dies before the others have followed it, the next one may be ahead of it by the time of one answer.

use std::sync::Once;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use serde::{Deserialize, Serialize};

use crate::time::note::{self, Note, STOP_MAX};
use crate::{mutation, sys};

/// The node has not heard of the clock since it started.
const UNKNOWN: i64 = i64::MIN;

/// A moment by the clock that counts from the machine's start, suspended time included.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct BootTime(Duration);

impl BootTime {
    pub(crate) fn now() -> Self {
        #[cfg(test)]
        if let Some(elapsed) = turmoil::sim_elapsed() {
            return Self(elapsed);
        }
        Self(sys::time_since_boot())
    }

    #[cfg(test)]
    pub(crate) fn from_ms(ms: u64) -> Self {
        Self(Duration::from_millis(ms))
    }

    /// Time from `earlier` until this moment; none when that is later.
    pub(crate) fn since(self, earlier: Self) -> Duration {
        self.0.saturating_sub(earlier.0)
    }

    fn ms(self) -> i64 {
        i64::try_from(self.0.as_millis()).unwrap_or(i64::MAX)
    }
}

/// What another node answered when it was asked for the clock.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Heard {
    pub(crate) clock: ClockV1,
    /// After the answer arrived.
    pub(crate) answered: BootTime,
}

/// How far the cluster's clock is ahead of [`BootTime`], in milliseconds.
fn ahead(clock_ms: u64, at: BootTime) -> i64 {
    i64::try_from(clock_ms).unwrap_or(i64::MAX).saturating_sub(at.ms())
}

/// The cluster's clock as one node knows it.
#[derive(Debug)]
pub(crate) struct Clock {
    /// See [`ahead`]; or [`UNKNOWN`].
    ahead_ms: AtomicI64,
    /// What this node had noted when it started.
    noted: Option<Note>,
    disbelief: Once,
}

impl Clock {
    pub(crate) fn new(noted: Option<Note>) -> Self {
        Self { ahead_ms: AtomicI64::new(UNKNOWN), noted, disbelief: Once::new() }
    }

    /// What this node answers who asks for the clock; `stamp_ms` is the newest stamp in its state.
    pub(crate) fn answer(&self, stamp_ms: u64) -> ClockV1 {
        self.now_ms().map_or_else(|| ClockV1::Estimated(self.estimate_ms(stamp_ms)), ClockV1::Known)
    }

    /// What the wall clock makes of the note.
    pub(crate) fn estimate_ms(&self, stamp_ms: u64) -> u64 {
        let estimate = note::estimate(self.noted, stamp_ms, wall_clock_ms());
        if let Some(stopped) = estimate.disbelieved {
            self.disbelief.call_once(|| {
                tracing::warn!(
                    days = stopped.as_secs() / 86_400,
                    days_max = STOP_MAX.as_secs() / 86_400,
                    "by this wall clock the cluster was down for longer than is believed: times to live go on as if it had not been down"
                );
            });
        }
        estimate.clock_ms
    }

    /// What a leader stamps commands with, in milliseconds since the Unix epoch; `None` until the node knows it.
    pub(crate) fn now_ms(&self) -> Option<u64> {
        self.at(if mutation::is("standing-clock") { BootTime(Duration::ZERO) } else { BootTime::now() })
    }

    fn at(&self, now: BootTime) -> Option<u64> {
        let ahead_ms = Some(self.ahead_ms.load(Ordering::Relaxed)).filter(|ahead_ms| *ahead_ms != UNKNOWN)?;
        Some(u64::try_from(ahead_ms.saturating_add(now.ms())).unwrap_or(0))
    }

    /// Goes on from the highest clock that another node knows; false when none does.
    pub(crate) fn learn(&self, heard: &[Heard]) -> bool {
        let known = heard.iter().filter_map(|heard| match heard.clock {
            ClockV1::Known(clock_ms) => Some(behind(clock_ms, heard.answered)),
            ClockV1::Estimated(_) => None,
        });
        let highest = known.max();
        if let Some(ahead_ms) = highest {
            self.ahead_ms.store(ahead_ms, Ordering::Relaxed);
        }
        highest.is_some()
    }

    /// On the first leader after a stop of the whole cluster: goes on from the middle of all estimates, of which
    /// `own_ms` is this node's at `now`, and the lower one of two.
    pub(crate) fn settle(&self, own_ms: u64, now: BootTime, heard: &[Heard]) {
        let mut estimates = vec![ahead(own_ms, now)];
        estimates.extend(heard.iter().map(|heard| match heard.clock {
            ClockV1::Known(clock_ms) | ClockV1::Estimated(clock_ms) => behind(clock_ms, heard.answered),
        }));
        estimates.sort_unstable();
        self.ahead_ms.store(estimates[(estimates.len() - 1) / 2], Ordering::Relaxed);
    }

    /// On a follower: the leader answered. By now its clock shows at least what it said.
    pub(crate) fn follow(&self, heard: Heard) {
        if let ClockV1::Known(clock_ms) = heard.clock {
            self.ahead_ms.store(behind(clock_ms, heard.answered), Ordering::Relaxed);
        }
    }

    /// On a leader: an earlier one had got as far as `stamp_ms`.
    pub(crate) fn raise(&self, stamp_ms: u64) {
        self.raise_at(stamp_ms, BootTime::now());
    }

    fn raise_at(&self, stamp_ms: u64, now: BootTime) {
        if self.at(now).is_some_and(|now_ms| now_ms < stamp_ms) {
            self.ahead_ms.fetch_max(ahead(stamp_ms, now), Ordering::Relaxed);
        }
    }
}

/// As [`ahead`], for a clock that was cut to whole milliseconds before: not more than it is.
fn behind(clock_ms: u64, at: BootTime) -> i64 {
    ahead(clock_ms, at).saturating_sub(1)
}

/// This machine's wall clock, in milliseconds since the Unix epoch.
pub(crate) fn wall_clock_ms() -> u64 {
    #[cfg(test)]
    if let Some(since_epoch) = turmoil::since_epoch() {
        return u64::try_from(since_epoch.as_millis()).unwrap_or(u64::MAX);
    }
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(now.as_millis()).unwrap_or(u64::MAX)
}

/// The cluster's clock, in milliseconds since the Unix epoch; see [`crate::time::clock`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum ClockV1 {
    /// It has gone on without a break.
    Known(u64),
    /// The node has not heard of it since it started; what its wall clock makes of its notes.
    Estimated(u64),
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::time::clock::ClockV1::{Estimated, Known};

    fn at(ms: u64) -> BootTime {
        BootTime::from_ms(ms)
    }

    fn heard(clock: ClockV1, answered_ms: u64) -> Heard {
        Heard { clock, answered: at(answered_ms) }
    }

    #[test]
    fn who_starts_goes_on_from_the_highest_clock_that_is_known() {
        let clock = Clock::new(None);
        assert_eq!(clock.at(at(5)), None);
        clock.raise_at(7_000, at(5));
        assert_eq!(clock.at(at(5)), None, "a stamp may be from long ago");
        assert!(!clock.learn(&[]));
        assert!(!clock.learn(&[heard(Estimated(9_000_000), 6)]));
        assert_eq!(clock.at(at(6)), None);
        // The second one was answered later, and says as much.
        let all = [heard(Known(1_000), 20), heard(Known(1_005), 30), heard(Estimated(9_000), 11)];
        assert!(clock.learn(&all));
        assert_eq!(clock.at(at(20)), Some(999));
        assert_eq!(clock.at(at(10_020)), Some(10_999), "it goes on by itself");
    }

    /// It would end times to live early when it takes over.
    #[test]
    fn a_follower_is_never_ahead_of_its_leader() {
        // The leader says 1,000, which arrives at 140.
        for before in [900, 999, 1_020, 5_000] {
            let clock = Clock::new(None);
            clock.settle(before, at(140), &[]);
            clock.follow(heard(Known(1_000), 140));
            assert_eq!(clock.at(at(140)), Some(999), "from {before}");
            clock.follow(heard(Estimated(9_000), 141));
            assert_eq!(clock.at(at(140)), Some(999), "a leader that does not know it says nothing");
        }
    }

    #[test]
    fn one_wall_clock_that_is_wrong_moves_nothing() {
        for (own, others, settled) in [
            (1_000, vec![], 1_000),
            (1_000, vec![9_000], 1_000),
            (9_000, vec![1_000], 999),
            (1_000, vec![1_002, 9_000], 1_001),
            (9_000, vec![1_000, 1_002], 1_001),
            (9_000, vec![1_000, 9_000, 1_002, 1_004], 1_003),
        ] {
            let clock = Clock::new(None);
            let others: Vec<Heard> = others.iter().map(|ms| heard(Estimated(*ms), 50)).collect();
            clock.settle(own, at(50), &others);
            assert_eq!(clock.at(at(50)), Some(settled), "{own} and {others:?}");
        }
    }

    #[test]
    fn a_leader_does_not_stand_behind_the_stamps_before_it() {
        let clock = Clock::new(None);
        clock.settle(1_000, at(0), &[]);
        clock.raise_at(900, at(0));
        assert_eq!(clock.at(at(0)), Some(1_000));
        clock.raise_at(3_000, at(100));
        assert_eq!((clock.at(at(100)), clock.at(at(101))), (Some(3_000), Some(3_001)));
    }
}
