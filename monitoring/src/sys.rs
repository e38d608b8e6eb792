//! Metrics that depend on the operating system.

use prometheus::core::Collector;

/// Returns the collector of the `process_*` metrics.
#[cfg(target_os = "linux")]
pub(crate) fn process_collector() -> Option<Box<dyn Collector>> {
    Some(Box::new(prometheus::process_collector::ProcessCollector::for_self()))
}

/// Returns `None`: the prometheus crate reads the `process_*` metrics from `/proc`.
#[cfg(not(target_os = "linux"))]
pub(crate) fn process_collector() -> Option<Box<dyn Collector>> {
    None
}
