//! Decides when a request should start although earlier ones are still in flight.
//!
//! The lowest recent latency is the base round-trip time, which overlapping requests share. Any
//! latency above it is queueing for a CPU or a disk, which more requests make worse. TCP Vegas (Brakmo et
//! al., SIGCOMM 1994) draws the same distinction. Requests therefore overlap only while they queue
//! little, and the more they queue, the further apart they start.

use std::time::Duration;

use tokio::time::Instant;

/// Maximum number of overlapping requests.
const DEPTH_MAX: u32 = 32;
/// The resolution of tokio's timers.
const SPACING_MIN: Duration = Duration::from_millis(1);
/// The lowest latency is that of this period and the previous one, so that it can rise again.
const PERIOD: Duration = Duration::from_secs(2);

/// The recent latencies of one kind of request.
#[derive(Debug)]
pub struct Pipeline {
    mean: Duration,
    /// For the previous period and the current one.
    lowest: [Duration; 2],
    period_end: Instant,
    last_start: Instant,
    /// The last success, or the last start with nothing else in flight.
    last_progress: Instant,
}

impl Default for Pipeline {
    fn default() -> Self {
        let (now, lowest) = (Instant::now(), [Duration::MAX; 2]);
        Self { mean: Duration::ZERO, lowest, period_end: now, last_start: now, last_progress: now }
    }
}

impl Pipeline {
    /// Records the start of a request beside `in_flight` others, and returns its time.
    pub fn start(&mut self, in_flight: usize) -> Instant {
        self.last_start = Instant::now();
        if in_flight == 0 {
            self.last_progress = self.last_start;
        }
        self.last_start
    }

    /// Records that a request has succeeded.
    pub fn finish(&mut self, started: Instant) {
        let (now, latency) = (Instant::now(), started.elapsed());
        if now >= self.period_end {
            (self.lowest, self.period_end) = ([self.lowest[1], latency], now + PERIOD);
        }
        (self.lowest[1], self.last_progress) = (self.lowest[1].min(latency), now);
        // The gain is that of TCP's smoothed round-trip time (RFC 6298).
        self.mean = ((self.mean * 7 + latency) / 8).max(self.lowest_latency());
    }

    /// Returns the lowest latency of the last few seconds of activity, or `Duration::MAX` at first.
    pub fn lowest_latency(&self) -> Duration {
        self.lowest[0].min(self.lowest[1])
    }

    /// Returns the time from which a request should join the `in_flight` others, if at all. Up to
    /// `shared_wait` of their latency is a wait that more requests do not prolong.
    pub fn overlap_at(&self, in_flight: usize, shared_wait: Duration) -> Option<Instant> {
        let queueing = self.mean.checked_sub(self.lowest_latency())?.saturating_sub(shared_wait);
        let spacing = (2 * queueing).max(self.mean / DEPTH_MAX).max(SPACING_MIN);
        // The link may have failed. A request that has not started can still be sent elsewhere.
        let is_overdue = self.last_start > self.last_progress + self.mean;
        (2 * spacing <= self.mean && !is_overdue && in_flight < DEPTH_MAX as usize)
            .then(|| self.last_start + spacing)
    }
}

#[cfg(test)]
#[cfg(feature = "simulation")]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn simulated_requests_overlap_only_while_they_queue_little() {
        // Latencies that repeat for ten seconds each, and the resulting spacing in milliseconds.
        let (mut pipeline, ms) = (Pipeline::default(), Duration::from_millis);
        assert_eq!(pipeline.overlap_at(1, ms(0)), None);
        for (latencies_ms, spacing_ms) in [
            ([1_u8, 1], None),
            ([64, 64], Some(2)),
            ([40, 50], Some(10)),
            ([2, 10], None),
            ([4, 4], Some(1)),
        ] {
            for latency in latencies_ms.repeat(10_000 / usize::from(latencies_ms[0])) {
                let started = pipeline.start(0);
                tokio::time::advance(ms(latency.into())).await;
                pipeline.finish(started);
            }
            let now = pipeline.start(0);
            let spacing = pipeline.overlap_at(1, ms(0)).map(|at| (at - now).as_millis());
            assert_eq!(spacing, spacing_ms, "{latencies_ms:?}");
            assert_eq!(pipeline.overlap_at(DEPTH_MAX as usize, ms(0)), None);
        }
    }
}
