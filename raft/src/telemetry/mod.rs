//! Helpers for metrics and for tracing the stages of a write.

pub(crate) mod metrics;
pub(crate) mod stages;
