//! Records response latencies and errors.

use std::collections::BTreeMap;
use std::mem;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use hdrhistogram::Histogram;

/// Lowest discernible and highest trackable latency, in nanoseconds.
const LATENCY_BOUNDS_NS: (u64, u64) = (100, 120_000_000_000);
/// Significant digits of a latency.
const LATENCY_DIGITS: u8 = 3;
/// Maximum number of distinct error reasons that are counted separately.
const ERROR_REASONS_MAX: usize = 20;
/// The reason under which all further errors are counted.
const OTHER_ERRORS: &str = "other errors";

/// The latencies and errors recorded during an interval.
#[derive(Clone, Debug)]
pub struct Samples {
    /// Latencies of successful requests, per request type, in nanoseconds.
    pub latency: Vec<Histogram<u64>>,
    /// Number of responses per request type that arrived after the run ended. They count toward
    /// latency but not throughput.
    pub late_responses: Vec<u64>,
    /// Number of failed requests, by reason.
    pub errors: BTreeMap<String, u64>,
}

impl Samples {
    /// Creates empty samples for `operations` request types.
    pub fn new(operations: usize) -> Self {
        Self {
            latency: vec![new_histogram(); operations],
            late_responses: vec![0; operations],
            errors: BTreeMap::new(),
        }
    }

    /// Merges samples of the same request types from another interval or thread.
    pub fn merge(&mut self, other: &Self) {
        for (sum, latency) in self.latency.iter_mut().zip(&other.latency) {
            // All histograms have the same bounds.
            *sum += latency;
        }
        self.late_responses
            .iter_mut()
            .zip(&other.late_responses)
            .for_each(|(sum, late)| *sum += late);
        other.errors.iter().for_each(|(reason, count)| self.add_errors(reason, *count));
    }

    /// Returns the number of successful requests that completed before the run ended.
    pub fn successes(&self) -> u64 {
        (0..self.latency.len()).map(|operation| self.successes_of(operation)).sum()
    }

    /// Returns the number of successful requests of one type that completed before the run ended.
    pub fn successes_of(&self, operation: usize) -> u64 {
        let total = self.latency.get(operation).map_or(0, Histogram::len);
        total.saturating_sub(self.late_responses.get(operation).copied().unwrap_or_default())
    }

    /// Returns the number of failed requests.
    pub fn failures(&self) -> u64 {
        self.errors.values().sum()
    }

    /// Returns the combined latencies of all request types.
    pub fn all_latencies(&self) -> Histogram<u64> {
        let mut all = new_histogram();
        self.latency.iter().for_each(|latency| all += latency);
        all
    }

    fn add_errors(&mut self, reason: &str, count: u64) {
        if let Some(known) = self.errors.get_mut(reason) {
            *known += count;
            return;
        }
        let reason = if self.errors.len() < ERROR_REASONS_MAX { reason } else { OTHER_ERRORS };
        *self.errors.entry(reason.to_owned()).or_default() += count;
    }
}

/// Collects the results reported by connections.
#[derive(Debug)]
pub struct Recorder {
    operations: usize,
    /// Rarely contended, because each thread has its own recorder.
    samples: Mutex<Samples>,
}

impl Recorder {
    /// Creates a recorder for `operations` request types.
    pub fn new(operations: usize) -> Self {
        Self { operations, samples: Mutex::new(Samples::new(operations)) }
    }

    /// Records a successful request of type `operation`. `is_late` means that it completed after
    /// the run ended.
    pub fn record_success(&self, operation: usize, elapsed: Duration, is_late: bool) {
        self.with_samples(|samples| {
            if let (Some(latency), Some(late)) =
                (samples.latency.get_mut(operation), samples.late_responses.get_mut(operation))
            {
                latency.saturating_record(u64::try_from(elapsed.as_nanos()).unwrap_or(u64::MAX));
                *late += u64::from(is_late);
            }
        });
    }

    /// Records a failed request.
    pub fn record_failure(&self, reason: &str) {
        self.with_samples(|samples| samples.add_errors(reason, 1));
    }

    /// Returns the samples recorded since the previous call.
    pub fn take(&self) -> Samples {
        let next = Samples::new(self.operations);
        self.with_samples(|samples| mem::replace(samples, next))
    }

    fn with_samples<T>(&self, f: impl FnOnce(&mut Samples) -> T) -> T {
        // A panic cannot leave the counters invalid.
        f(&mut self.samples.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

/// Creates an empty latency histogram, in nanoseconds. All histograms have the same bounds.
#[allow(
    clippy::expect_used,
    reason = "the bounds are constants, exercised by every test in this file"
)]
pub fn new_histogram() -> Histogram<u64> {
    Histogram::new_with_bounds(LATENCY_BOUNDS_NS.0, LATENCY_BOUNDS_NS.1, LATENCY_DIGITS)
        .expect("the histogram bounds are valid")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn intervals_are_taken_once_and_merge() {
        let (recorder, ms) = (Recorder::new(2), Duration::from_millis(1));
        recorder.record_success(0, ms, false);
        recorder.record_failure("no");
        let mut all = recorder.take();
        recorder.record_success(1, 3 * ms, false);
        recorder.record_success(1, 2 * ms, true);
        recorder.record_failure("no");
        all.merge(&recorder.take());
        all.merge(&recorder.take());
        assert_eq!((all.successes(), all.successes_of(1), all.failures()), (2, 1, 2));
        assert_eq!(all.errors, BTreeMap::from([("no".to_owned(), 2)]));
        assert_eq!(all.latency[1].len(), 2);
        let longest = all.all_latencies().max();
        assert!(longest.abs_diff(3_000_000) <= 3000, "{longest}");
    }

    #[test]
    fn error_reasons_are_bounded_without_losing_counts() {
        let recorder = Recorder::new(0);
        (0..100).for_each(|number| recorder.record_failure(&number.to_string()));
        let samples = recorder.take();
        assert_eq!(
            (samples.errors.len(), samples.errors[OTHER_ERRORS], samples.failures()),
            (ERROR_REASONS_MAX + 1, 80, 100)
        );
    }
}
