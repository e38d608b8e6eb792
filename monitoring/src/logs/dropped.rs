//! Counts dropped log lines and exposes them as a metric.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use prometheus::core::{Collector, Desc};
use prometheus::proto::MetricFamily;
use prometheus::{IntCounterVec, Opts};
use tracing_appender::non_blocking::ErrorCounter;

/// Counters of the lines dropped by one output.
#[derive(Debug, Clone)]
pub(super) struct DropCounters {
    /// The value of the label `output`: `stdout` or `file`.
    pub(super) output: &'static str,
    /// Lines dropped because the queue was full.
    pub(super) queue_full: ErrorCounter,
    /// Lines that could not be written to the output.
    pub(super) write_failed: Arc<AtomicU64>,
}

/// A collector that reads the counters when metrics are gathered.
pub(super) struct DroppedLinesCollector {
    outputs: Vec<DropCounters>,
    /// Used only to describe the metric family. Its own counters stay at zero.
    description: IntCounterVec,
}

impl DroppedLinesCollector {
    pub(super) fn new(outputs: Vec<DropCounters>) -> Result<Self, prometheus::Error> {
        Ok(Self { outputs, description: Self::family()? })
    }

    fn family() -> Result<IntCounterVec, prometheus::Error> {
        let help = "Number of log lines dropped because the queue was full or the write failed.";
        IntCounterVec::new(Opts::new("hearth_log_lines_dropped_total", help), &["output"])
    }
}

impl Collector for DroppedLinesCollector {
    fn desc(&self) -> Vec<&Desc> {
        self.description.desc()
    }

    fn collect(&self) -> Vec<MetricFamily> {
        // Build a new family each time, so that concurrent scrapes do not add up.
        let Ok(family) = Self::family() else {
            return Vec::new();
        };
        for dropped in &self.outputs {
            let counter = family.with_label_values(&[dropped.output]);
            counter.inc_by(dropped.queue_full.dropped_lines() as u64);
            counter.inc_by(dropped.write_failed.load(Ordering::Relaxed));
        }
        family.collect()
    }
}
