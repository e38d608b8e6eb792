//! The wall time of each reading of the cluster clock.
//!
//! The cluster clock starts at the wall time and never jumps, so the two usually stay equal. When they
//! part, the leader records their new difference, the *offset*:
//!
//! - After a jump forward, the earlier readings keep their offset. That dates them correctly across a
//!   paused machine or a downtime that the cluster clock ignored. A slow clock that is corrected looks
//!   the same, so its earlier readings keep the time that it showed.
//! - Time never goes back, so a jump backward is a correction, and applies to earlier readings too. So
//!   does a slow drift.
//! - A return to an earlier offset shows that the clocks were wrong in between, and cancels those jumps.

use crate::state::contents::{State, WALL_CLOCK_KEY};

/// Maximum difference between two offsets that count as equal.
pub const TOLERANCE_MS: u64 = 1000;
/// Maximum number of periods. Older ones are merged.
const PERIODS_MAX: usize = 64;
/// The size of an encoded [`Period`]: both fields in little-endian order. The layout is frozen.
const PERIOD_BYTES: usize = 16;

/// The readings of the cluster clock after `after_ms`, up to those of the next period.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Period {
    after_ms: u64,
    offset_ms: i64,
}

/// Translates between the cluster clock and the wall time, both in milliseconds since the Unix epoch.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct WallClock {
    /// Oldest first, with the offsets that the clocks had then.
    earlier: Vec<Period>,
    current: Period,
}

impl WallClock {
    /// Returns the current wall time minus the cluster clock.
    pub fn offset_ms(&self) -> i64 {
        self.current.offset_ms
    }

    /// Returns whether `offset_ms` is the current offset, within the tolerance.
    pub fn agrees_with(&self, offset_ms: i64) -> bool {
        self.offset_ms().abs_diff(offset_ms) <= TOLERANCE_MS
    }

    /// Replaces the current offset. See the [module](self).
    pub fn set(&mut self, offset_ms: i64, jumped_after_ms: Option<u64>) {
        let is_same = |period: &Period| period.offset_ms.abs_diff(offset_ms) <= TOLERANCE_MS;
        let jump = jumped_after_ms.filter(|after_ms| *after_ms > self.current.after_ms);
        if let Some(index) =
            self.earlier.iter().rposition(is_same).filter(|_| !is_same(&self.current))
        {
            self.current = self.earlier[index];
            self.earlier.truncate(index);
        } else if let Some(after_ms) = jump {
            self.earlier.push(self.current);
            self.earlier.drain(..(self.earlier.len() + 1).saturating_sub(PERIODS_MAX));
            self.current.after_ms = after_ms;
        }
        self.current.offset_ms = offset_ms;
    }

    /// Returns the wall time at which the cluster clock was `clock_ms`.
    pub fn time_ms(&self, clock_ms: u64) -> u64 {
        let period = self.last_period(|period| period.after_ms < clock_ms).0;
        clock_ms.saturating_add_signed(period.offset_ms)
    }

    /// Returns the cluster clock at the wall time `time_ms`. During a jump, it stood still.
    pub fn clock_ms(&self, time_ms: u64) -> u64 {
        let clock_ms = |period: &Period| time_ms.saturating_sub_signed(period.offset_ms);
        let (period, end_ms) = self.last_period(|period| period.after_ms < clock_ms(period));
        clock_ms(&period).min(end_ms)
    }

    /// Returns the last period that `has_begun`, or else the first one, with the later
    /// corrections applied. Also returns its end.
    fn last_period(&self, has_begun: impl Fn(&Period) -> bool) -> (Period, u64) {
        let mut found = (self.current, u64::MAX);
        for period in self.earlier.iter().rev() {
            if has_begun(&found.0) {
                break;
            }
            let offset_ms = period.offset_ms.min(found.0.offset_ms);
            found = (Period { offset_ms, ..*period }, found.0.after_ms);
        }
        found
    }
}

impl State {
    /// Returns the recorded wall time. Without a record, it equals the cluster clock.
    pub fn wall_clock(&self) -> WallClock {
        let stored = self.get(WALL_CLOCK_KEY).and_then(|record| record.inline_value());
        let (periods, _) = stored.unwrap_or_default().as_chunks::<PERIOD_BYTES>();
        let periods = periods.iter().filter_map(|bytes| {
            let after_ms = u64::from_le_bytes(*bytes.first_chunk()?);
            Some(Period { after_ms, offset_ms: i64::from_le_bytes(*bytes.last_chunk()?) })
        });
        let mut earlier = Vec::from_iter(periods);
        WallClock { current: earlier.pop().unwrap_or_default(), earlier }
    }

    /// Applies [`WallClock::set`] to the record.
    pub fn set_wall_clock(&mut self, offset_ms: i64, jumped_after_ms: Option<u64>) {
        let mut clock = self.wall_clock();
        clock.set(offset_ms, jumped_after_ms);
        let periods = clock.earlier.iter().chain([&clock.current]);
        let fields = periods.flat_map(|it| [it.after_ms.to_le_bytes(), it.offset_ms.to_le_bytes()]);
        self.set_internal(WALL_CLOCK_KEY.into(), Some(&Vec::from_iter(fields.flatten())));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn jump_keeps_earlier_times_and_correction_moves_them() {
        let pause = (60_000, Some(150_000));
        for (name, changes, expected) in [
            ("none", &[][..], [100_000, 200_000]),
            ("pause", &[pause], [100_000, 260_000]),
            ("drift", &[(2000, None)], [102_000, 202_000]),
            ("fast clock", &[(-9000, Some(150_000))], [91_000, 191_000]),
            ("false jump", &[pause, (200, Some(160_000))], [100_200, 200_200]),
            ("false correction", &[(-9000, Some(150_000)), (0, Some(160_000))], [100_000, 200_000]),
            ("pause and correction", &[pause, (50_000, Some(250_000))], [100_000, 250_000]),
            ("two pauses", &[pause, (70_000, Some(250_000))], [100_000, 260_000]),
            ("repeated record", &[pause, pause], [100_000, 260_000]),
        ] {
            let mut state = State::default();
            for (offset_ms, jumped_after_ms) in changes {
                state.set_wall_clock(*offset_ms, *jumped_after_ms);
            }
            let clock = state.wall_clock();
            assert_eq!([100_000, 200_000].map(|it| clock.time_ms(it)), expected, "{name}");
            assert_eq!(expected.map(|it| clock.clock_ms(it)), [100_000, 200_000], "{name}");
            assert_eq!(state.key_count(), 0);
        }
    }

    #[test]
    fn cluster_clock_stands_still_during_a_jump_and_the_record_is_bounded() {
        let mut state = State::default();
        for step in 1..200 {
            state.set_wall_clock(10_000 * step, Some(100_000 * step.unsigned_abs()));
        }
        let clock = state.wall_clock();
        assert_eq!(clock.earlier.len() + 1, PERIODS_MAX);
        assert_eq!(clock.clock_ms(clock.time_ms(19_900_000) + 5000), 19_900_000);
    }
}
