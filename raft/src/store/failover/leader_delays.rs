//! Derives from the leader's recent response times how long it may be silent.

use std::collections::VecDeque;
use std::time::Duration;

/// Number of delays below which no silence is conclusive. Every leader starts with none, so early
/// elections cannot follow each other quickly.
const SAMPLES_MIN: usize = 20;
/// Number of delays that are remembered.
const SAMPLES_MAX: usize = 200;
/// Ratio of the timeout to the longest delay. Scheduling delays have a heavy tail, which a mean and
/// a variance would underestimate.
const SAFETY_FACTOR: u32 = 8;

/// Returns how long any leader may be silent. Raising either election timeout asks for more.
pub(super) fn tolerated_silence(config: &openraft::Config) -> Duration {
    Duration::from_millis(config.election_timeout_min.max(config.election_timeout_max / 2))
}

/// The times that one leader took to respond to the most recent pings.
pub(super) struct LeaderDelays {
    samples: VecDeque<Duration>,
    timeout_min: Duration,
}

impl LeaderDelays {
    pub(super) fn new(config: &openraft::Config) -> Self {
        // On average, the silence began half an interval before the ping.
        let elapsed = Duration::from_millis(config.heartbeat_interval / 2);
        let timeout_min = tolerated_silence(config).saturating_sub(elapsed);
        Self { samples: VecDeque::new(), timeout_min }
    }

    pub(super) fn record(&mut self, delay: Duration) {
        self.samples.truncate(SAMPLES_MAX - 1);
        self.samples.push_front(delay);
    }

    /// Returns how long a ping may go unanswered, or `None` if too little is known. `own_stall` is
    /// the time for which this node has not run since it sent the ping. The response may be waiting
    /// in its socket, and whatever starves this node may also starve the leader.
    pub(super) fn timeout(&self, own_stall: Duration) -> Option<Duration> {
        let longest = self.samples.iter().copied().fold(own_stall, Duration::max);
        let timeout = self.timeout_min.max(SAFETY_FACTOR * longest);
        (self.samples.len() >= SAMPLES_MIN).then_some(timeout)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timeout_follows_delays_and_settings() {
        let ms = Duration::from_millis;
        // The election timeouts, one delay, the number of short delays after it, this node's stall,
        // and the expected timeout.
        let cases = [
            ("new leader", (300, 600), 1, SAMPLES_MIN - 2, 0, None),
            ("prompt leader", (300, 600), 1, SAMPLES_MIN - 1, 0, Some(250)),
            ("recent pause", (300, 600), 100, SAMPLES_MAX - 1, 0, Some(800)),
            ("forgotten pause", (300, 600), 100, SAMPLES_MAX, 0, Some(250)),
            ("imprecise timers", (300, 600), 1, SAMPLES_MIN, 20, Some(250)),
            ("stalled follower", (300, 600), 1, SAMPLES_MIN, 400, Some(3200)),
            ("long timeouts", (4000, 6000), 100, SAMPLES_MIN, 0, Some(3950)),
            ("long maximum", (300, 8000), 1, SAMPLES_MIN, 0, Some(3950)),
        ];
        for (name, (min, max), delay, count, own_stall, expected) in cases {
            let mut delays = LeaderDelays::new(&openraft::Config {
                heartbeat_interval: 100,
                election_timeout_min: min,
                election_timeout_max: max,
                ..openraft::Config::default()
            });
            delays.record(ms(delay));
            for _ in 0..count {
                delays.record(ms(1));
            }
            assert_eq!(delays.timeout(ms(own_stall)), expected.map(ms), "{name}");
        }
    }
}
