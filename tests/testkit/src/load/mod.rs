//! Load generation for tests and benchmarks.
//!
//! A benchmark reports a [`Window`]. A test, which checks responses instead, uses [`clients`].

pub mod balanced;
pub mod clients;

use std::time::Duration;

use hearthdb_workload::load::Samples;

/// Results of a load over a time interval.
#[derive(Clone, Debug)]
pub struct Window {
    /// Length of the interval.
    pub elapsed: Duration,
    /// Latencies of successful requests, and failures by reason.
    pub results: Samples,
}

impl Window {
    /// Returns the number of successful requests per second.
    pub fn rate(&self) -> f64 {
        self.results.successes() as f64 / self.elapsed.as_secs_f64()
    }

    /// Returns the latency at `quantile` (0 to 1) in milliseconds, to three significant digits, or
    /// NaN if no request succeeded.
    pub fn quantile_ms(&self, quantile: f64) -> f64 {
        let latency_ns = self.results.all_latencies();
        if latency_ns.is_empty() {
            f64::NAN
        } else {
            latency_ns.value_at_quantile(quantile) as f64 / 1e6
        }
    }

    /// Divides `cpu_time` by the number of successful requests, and returns microseconds.
    pub fn cpu_per_success_us(&self, cpu_time: Duration) -> f64 {
        cpu_time.as_secs_f64() * 1e6 / self.results.successes() as f64
    }
}

#[cfg(test)]
mod tests {
    use hearthdb_workload::load::Recorder;

    use super::*;

    #[test]
    fn quantiles_and_rates() {
        let (recorder, ms) = (Recorder::new(1), Duration::from_millis);
        let take_window = || Window { elapsed: ms(1000), results: recorder.take() };
        assert!(take_window().quantile_ms(0.5).is_nan());
        (1..=100).for_each(|latency_ms| recorder.record_success(0, ms(latency_ms), false));
        let window = take_window();
        assert_eq!(window.rate(), 100.0);
        assert_eq!(
            [0.0, 0.5, 0.99, 1.0].map(|q| window.quantile_ms(q).round()),
            [1.0, 50.0, 99.0, 100.0]
        );
    }
}
