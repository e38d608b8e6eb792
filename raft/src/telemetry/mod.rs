//! Helpers for metrics.

pub(crate) mod metrics;
