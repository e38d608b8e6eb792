//! No-op replacement for the `base2histogram` 0.2.3 crate, a mandatory dependency of openraft
//! 0.10.2.
//!
//! openraft records batch sizes in these histograms, but exposes them only with its `runtime-stats`
//! feature, which Hearth does not use. The first real histogram allocates 27 MiB of tables for all
//! precisions, two thirds of an idle node's memory. This replacement stores nothing and reports 0
//! for every statistic.
//!
//! Remove it when openraft no longer requires the crate, or when the tables are built lazily.

use std::fmt;
use std::marker::PhantomData;

/// A histogram that records nothing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Histogram<T = ()>(PhantomData<T>);

impl<T> Histogram<T> {
    /// Creates a histogram, which always stays empty.
    #[must_use]
    pub const fn new() -> Self {
        Self(PhantomData)
    }

    /// Discards a value.
    pub const fn record(&mut self, _value: u64) {}

    /// Discards a value that occurred multiple times.
    pub const fn record_n(&mut self, _value: u64, _count: u64) {}

    /// Returns all-zero statistics.
    #[must_use]
    pub fn percentile_stats(&self) -> PercentileStats {
        PercentileStats::default()
    }
}

impl<T> Default for Histogram<T> {
    fn default() -> Self {
        Self::new()
    }
}

/// Percentiles, each named by its percentage.
#[allow(missing_docs, reason = "the field names are self-explanatory")]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct PercentileStats {
    /// Number of recorded values.
    pub samples: u64,
    pub p0_1: u64,
    pub p1: u64,
    pub p5: u64,
    pub p10: u64,
    pub p50: u64,
    pub p90: u64,
    pub p99: u64,
    pub p99_9: u64,
}

impl fmt::Display for PercentileStats {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("not recorded")
    }
}

/// A chart that renders nothing.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct AsciiChart;

impl AsciiChart {
    /// Creates an empty chart.
    #[must_use]
    pub const fn new() -> Self {
        Self
    }

    /// Discards the histogram.
    #[must_use]
    #[allow(clippy::needless_pass_by_value, reason = "matches the signature in the original crate")]
    pub fn add<T>(self, _name: impl Into<String>, _histogram: Histogram<T>) -> Self {
        self
    }
}

impl fmt::Display for AsciiChart {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("not recorded")
    }
}
