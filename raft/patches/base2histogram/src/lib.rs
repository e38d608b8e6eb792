//! Stands in for the crate `base2histogram` 0.2.3, on which openraft 0.10.0-alpha.37 cannot be built without.
//!
//! openraft counts the sizes of its batches in such histograms, and has them read only with its feature `runtime-stats`, which
//! Hearth does not use. The first one made takes 27 MiB for tables of all precisions: two thirds of what an idle node takes.
//! These keep nothing, and every figure is 0.
//!
//! To be removed when openraft no longer needs it, or when the tables are made as they are needed.

use std::fmt;
use std::marker::PhantomData;

/// Counts nothing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Histogram<T = ()>(PhantomData<T>);

impl<T> Histogram<T> {
    /// One that stays empty.
    #[must_use]
    pub const fn new() -> Self {
        Self(PhantomData)
    }

    /// Forgets a value.
    pub const fn record(&mut self, _value: u64) {}

    /// Forgets a value that came several times.
    pub const fn record_n(&mut self, _value: u64, _count: u64) {}

    /// Those of no values.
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
#[allow(missing_docs, reason = "the names say it")]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct PercentileStats {
    /// How many values there were.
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
        f.write_str("not counted")
    }
}

/// Draws nothing.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct AsciiChart;

impl AsciiChart {
    /// An empty one.
    #[must_use]
    pub const fn new() -> Self {
        Self
    }

    /// Leaves a histogram out.
    #[must_use]
    #[allow(clippy::needless_pass_by_value, reason = "as the crate that this stands for has it")]
    pub fn add<T>(self, _name: impl Into<String>, _histogram: Histogram<T>) -> Self {
        self
    }
}

impl fmt::Display for AsciiChart {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("not counted")
    }
}
