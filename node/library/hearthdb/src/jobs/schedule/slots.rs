//! The times at which a schedule is due.

use std::str::FromStr;
use std::time::Duration;

use croner::Cron;
use croner::parser::{CronParser, FixedTimeRule, Seconds, Year};
use hearthdb_api::text::quantity::parse_duration;
use jiff::Timestamp;
use jiff::tz::{TimeZone, TimeZoneDatabase};

const INTERVAL_MIN: Duration = Duration::from_secs(1);
/// The first time span in which to search for the latest slot.
const SEARCH_MS_MIN: u64 = 60_000;

/// The times, or *slots*, at which [`App::schedule`](crate::App::schedule) enqueues a job.
///
/// A node with an invalid schedule does not start, and its error says why.
#[derive(Debug, Clone)]
pub struct Schedule {
    /// Identifies the slots in the store and in the status, so its form is frozen.
    pub(super) definition: String,
    pub(super) slots: Result<Slots, String>,
    pub(super) is_latest_only: bool,
}

impl Schedule {
    /// Has a slot at every multiple of `interval` since the Unix epoch. So an interval of 15 minutes is
    /// due on the hour, whenever a node has started. It must be at least one second.
    pub fn every(interval: Duration) -> Self {
        let interval_ms = interval.as_millis().try_into().unwrap_or(u64::MAX);
        let slots = if interval < INTERVAL_MIN {
            Err(format!("the interval is {interval:?}. Choose one of at least {INTERVAL_MIN:?}"))
        } else {
            Ok(Slots::Interval { interval_ms })
        };
        let definition = format!("every {}", humantime::format_duration(interval));
        Self { definition, slots, is_latest_only: false }
    }

    /// Has the slots of a cron expression in an IANA time zone:
    /// `Schedule::cron("30 6 * * MON-FRI", "Europe/Berlin")`.
    ///
    /// The five fields are the minute, the hour, the day of the month, the month and the day of the week,
    /// in the syntax of [croner](https://docs.rs/croner). If both days are given, either may match.
    ///
    /// When daylight saving time begins, a fixed time that is skipped is due at the end of the gap. When
    /// it ends, a fixed time that is repeated is due only once. An expression with `*` or `/` in its
    /// minute or hour follows the clock instead: it is due whenever that shows a matching time.
    ///
    /// The rules of the time zones are compiled into the program, so that all nodes agree. `cargo update`
    /// renews them.
    pub fn cron(expression: &str, time_zone: &str) -> Self {
        let definition = format!("{expression} {time_zone}");
        Self { definition, slots: Slots::cron(expression, time_zone), is_latest_only: false }
    }

    /// Lets the job of each slot replace the previous one, if that still waits for its first attempt or
    /// a retry: `Schedule::every(interval).latest_only()`. Use it if each run does all the work that is
    /// due, as the refresh of a cache does. Such a schedule has no backlog.
    #[must_use]
    pub fn latest_only(self) -> Self {
        Self { is_latest_only: true, ..self }
    }
}

/// Parses `every 15m`, or a cron expression and its time zone: `30 6 * * MON-FRI Europe/Berlin`.
///
/// A [setting](crate::settings) can therefore be a `Schedule`. `--check-config` then validates it,
/// although it does not run the setup.
impl FromStr for Schedule {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        const EXPECTED: &str = "expected a schedule such as \"every 15m\" or \"30 6 * * * UTC\"";
        let schedule = match text.trim().strip_prefix("every ") {
            Some(interval) => Self::every(parse_duration(interval)?),
            None => {
                let (expression, time_zone) = text.trim().rsplit_once(' ').ok_or(EXPECTED)?;
                Self::cron(expression, time_zone)
            }
        };
        schedule.slots.as_ref()?;
        Ok(schedule)
    }
}

/// A valid schedule. Times are in milliseconds since the Unix epoch.
#[derive(Debug, Clone)]
pub(super) enum Slots {
    Interval { interval_ms: u64 },
    Cron { expression: Box<Cron>, zone: TimeZone },
}

impl Slots {
    /// Returns the slots of a [`Schedule::definition`].
    pub(super) fn parse(definition: &str) -> Option<Self> {
        definition.parse::<Schedule>().ok()?.slots.ok()
    }

    fn cron(expression: &str, time_zone: &str) -> Result<Self, String> {
        let zone =
            TimeZoneDatabase::bundled().get(time_zone).ok().filter(|zone| !zone.is_unknown());
        let zone = zone.ok_or_else(|| {
            format!(
                "the time zone {time_zone:?} is unknown. Use a name such as UTC or Europe/Berlin"
            )
        })?;
        let parser = CronParser::builder()
            .seconds(Seconds::Disallowed)
            .year(Year::Disallowed)
            .fixed_time_rule(FixedTimeRule::NoWildcard)
            .build();
        let parsed = parser.parse(expression).map_err(|error| {
            format!(
                "the cron expression {expression:?} is invalid ({error}). Write the minute, hour, \
                 day of the month, month and day of the week, as in \"30 6 * * MON-FRI\""
            )
        })?;
        let slots = Self::Cron { expression: Box::new(parsed), zone };
        match slots.next_after(0) {
            Some(_) => Ok(slots),
            None => Err(format!("the cron expression {expression:?} matches no date. Correct it")),
        }
    }

    /// Returns the first slot after `time_ms`.
    pub(super) fn next_after(&self, time_ms: u64) -> Option<u64> {
        match self {
            Self::Interval { interval_ms } => (time_ms / interval_ms + 1).checked_mul(*interval_ms),
            Self::Cron { expression, zone } => {
                let time = Timestamp::from_second((time_ms / 1000).try_into().ok()?).ok()?;
                let next =
                    expression.find_next_occurrence(&time.to_zoned_datetime(zone.clone()), false);
                next.ok()?.timestamp().as_millisecond().try_into().ok()
            }
        }
    }

    /// Returns the last slot after `after_ms` that is not later than `now_ms`.
    pub(super) fn latest(&self, after_ms: u64, now_ms: u64) -> Option<u64> {
        // The span doubles, so that a long downtime does not take one step for each slot.
        let mut span_ms = SEARCH_MS_MIN;
        loop {
            let start_ms = now_ms.saturating_sub(span_ms).max(after_ms);
            let slots =
                std::iter::successors(self.next_after(start_ms), |slot| self.next_after(*slot));
            let latest = slots.take_while(|slot| *slot <= now_ms).last();
            if latest.is_some() || start_ms == after_ms {
                return latest;
            }
            span_ms = span_ms.saturating_mul(2);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE_MS: u64 = 60_000;

    fn parse_ms(time: &str) -> u64 {
        time.parse::<Timestamp>().unwrap().as_millisecond().cast_unsigned()
    }

    /// Returns the slots, in UTC, that a node finds if it looks every `step_ms` for five hours.
    fn fired(slots: &Slots, start: &str, step_ms: u64) -> String {
        let start_ms = parse_ms(start);
        let mut cursor_ms = start_ms;
        let mut times = Vec::new();
        for now_ms in (start_ms..=start_ms + 300 * MINUTE_MS).step_by(step_ms.try_into().unwrap()) {
            if let Some(slot_ms) = slots.latest(cursor_ms, now_ms) {
                cursor_ms = slot_ms;
                let slot = Timestamp::from_millisecond(slot_ms.cast_signed()).unwrap();
                times.push(slot.strftime("%H:%M").to_string());
            }
        }
        times.join(" ")
    }

    #[test]
    fn each_slot_is_due_once_across_daylight_saving_time() {
        // In Berlin, both changes are at 01:00 UTC.
        let spring = "2027-03-27T23:00Z";
        let autumn = "2027-10-30T23:00Z";
        for (expression, start, expected) in [
            ("30 2 * * *", spring, "01:00"),
            ("30 2 * * *", autumn, "00:30"),
            ("0 2 * * *", autumn, "00:00"),
            ("0 3 * * *", autumn, "02:00"),
            ("30 1,2,3 * * *", spring, "00:30 01:00 01:30"),
            ("30 1,2,3 * * *", autumn, "23:30 00:30 02:30"),
            ("15,45 2 * * *", autumn, "00:15 00:45"),
            ("30 * * * *", spring, "23:30 00:30 01:30 02:30 03:30"),
            ("30 * * * *", autumn, "23:30 00:30 01:30 02:30 03:30"),
        ] {
            let slots = Slots::cron(expression, "Europe/Berlin").unwrap();
            for step_ms in [10_001, 7 * MINUTE_MS, 20 * MINUTE_MS] {
                assert_eq!(
                    fired(&slots, start, step_ms),
                    expected,
                    "{expression} {start} {step_ms}"
                );
            }
        }
    }

    #[test]
    fn missed_slots_give_the_latest() {
        let now_ms = parse_ms("2027-06-15T10:20:30.5Z");
        for (schedule, expected) in [
            (Schedule::every(Duration::from_secs(1)), "2027-06-15T10:20:30Z"),
            (Schedule::every(Duration::from_secs(900)), "2027-06-15T10:15Z"),
            (Schedule::cron("* * * * *", "UTC"), "2027-06-15T10:20Z"),
            (Schedule::cron("0 0 29 2 *", "Asia/Tokyo"), "2024-02-28T15:00Z"),
        ] {
            let slots = Slots::parse(&schedule.definition).unwrap();
            assert_eq!(slots.latest(0, now_ms), Some(parse_ms(expected)), "{expected}");
            assert_eq!(slots.latest(parse_ms(expected), now_ms), None);
            assert_eq!(slots.latest(u64::MAX - 1, now_ms), None);
        }
    }

    #[test]
    fn definitions_are_frozen() {
        for interval_ms in [1001, 86_400_000, 31 * 86_400_000, 400 * 86_400_000 + 1] {
            let schedule = Schedule::every(Duration::from_millis(interval_ms));
            assert_eq!(
                Slots::parse(&schedule.definition).unwrap().next_after(0),
                Some(interval_ms)
            );
        }
        assert_eq!(Schedule::every(Duration::from_secs(5400)).definition, "every 1h 30m");
        assert_eq!(Schedule::cron("0 6 1 * *", "UTC").definition, "0 6 1 * * UTC");
    }

    #[test]
    fn refuses_invalid_schedules() {
        for (schedule, expected) in [
            (Schedule::every(Duration::from_millis(999)), "at least 1s"),
            (Schedule::cron("0 0 * * *", "Berlin"), "is unknown"),
            (Schedule::cron("0 0 * * *", "Etc/Unknown"), "is unknown"),
            (Schedule::cron("0 0 0 * * *", "UTC"), "is invalid"),
            (Schedule::cron("60 * * * *", "UTC"), "is invalid"),
            (Schedule::cron("0 0 30 2 *", "UTC"), "matches no date"),
        ] {
            let error = schedule.slots.unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn a_setting_is_a_valid_schedule_or_an_error() {
        for text in ["every 15m", "30 6 * * MON-FRI Europe/Berlin"] {
            assert_eq!(text.parse::<Schedule>().unwrap().definition, text);
        }
        for (text, expected) in [
            ("61 6 * * * UTC", "is invalid"),
            ("30 6 * * *", "is unknown"),
            ("every 30M", "m for minutes"),
            ("daily", "expected a schedule"),
        ] {
            let error = text.parse::<Schedule>().unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
    }
}
