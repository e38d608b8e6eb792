//! Schedules the requests of a connection, and determines when their latency starts.

use std::time::{Duration, Instant};

use tokio::time::sleep_until;

/// Maximum timer wake-up delay that is excluded from latencies. Any longer delay is counted, even
/// though the load generator's machine caused it.
const TIMER_DELAY_MAX: Duration = Duration::from_millis(2);

/// The request schedule of one connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pace {
    /// Closed loop: each request is sent when the previous one completes. A stalled server receives
    /// no new requests, so its longest pauses affect few samples.
    Closed,
    /// Open loop: requests are due at fixed times, regardless of earlier ones. Latency is measured
    /// from the due time, which corrects for coordinated omission.
    Open {
        /// Due time of the next request.
        next_due: Instant,
        /// Interval between requests.
        interval: Duration,
    },
}

impl Pace {
    /// Returns the schedule of connection `number`, such that all `connections` together send
    /// `per_second` evenly spaced requests, starting at `begin`. Returns `None` if the rate is not
    /// positive or the interval is not representable.
    pub fn open_loop(
        per_second: f64,
        number: u32,
        connections: u32,
        begin: Instant,
    ) -> Option<Self> {
        let interval = Duration::try_from_secs_f64(f64::from(connections) / per_second).ok()?;
        let first = interval.mul_f64(f64::from(number) / f64::from(connections));
        (!interval.is_zero())
            .then_some(Self::Open { next_due: begin.checked_add(first)?, interval })
    }

    /// Waits until the next request is due and returns the time from which its latency is measured.
    /// Returns `None` if no request is due before `end`. `now` is the completion time of the
    /// previous request.
    pub async fn wait_until_due(&mut self, now: Instant, end: Instant) -> Option<Instant> {
        let Self::Open { next_due: next, interval } = self else {
            return (now < end).then_some(now);
        };
        let due = *next;
        if due.max(now) >= end {
            return None;
        }
        *next += *interval;
        if due <= now {
            return Some(due);
        }
        sleep_until(due.into()).await;
        Some(Instant::now().min(due + TIMER_DELAY_MAX))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    #[test]
    fn connections_are_staggered() {
        let begin = Instant::now();
        let pace = |number| Pace::open_loop(1000.0, number, 4, begin).unwrap();
        for (number, first) in (0..4).zip([0, 1, 2, 3]) {
            assert_eq!(pace(number), Pace::Open { next_due: begin + first * MS, interval: 4 * MS });
        }
        for invalid in [0.0, -1.0, f64::NAN, f64::INFINITY, 1e-300] {
            assert_eq!(Pace::open_loop(invalid, 0, 4, begin), None, "{invalid}");
        }
    }

    #[tokio::test]
    async fn latency_is_measured_from_due_time() {
        let begin = Instant::now();
        let end = begin + 1000 * MS;
        let mut pace = Pace::Open { next_due: begin, interval: 10 * MS };
        // The server stalled for 35 ms, so four requests are late.
        for due in [0, 10, 20, 30] {
            assert_eq!(pace.wait_until_due(begin + 35 * MS, end).await, Some(begin + due * MS));
        }
        let on_time = pace.wait_until_due(begin + 35 * MS, end).await.unwrap();
        assert!((begin + 40 * MS..=begin + 42 * MS).contains(&on_time));
        assert_eq!(pace.wait_until_due(end, end).await, None);
        assert_eq!(Pace::Closed.wait_until_due(begin, end).await, Some(begin));
        assert_eq!(Pace::Closed.wait_until_due(end, end).await, None);
    }
}
