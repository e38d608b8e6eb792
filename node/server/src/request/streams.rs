//! Admission control and metrics for watch streams.

use std::time::Duration;

use hearthdb_monitoring::metrics::{counter_vec, gauge};
use prometheus::{IntCounter, IntGauge, Registry};

use crate::limits::StreamLimits;
use crate::request::budget::{Budget, Permit};
use crate::request::problem::{Code, Problem};
use crate::request::rejections::Limit;

/// Limits the number of open streams and records stream metrics.
pub struct Streams {
    limits: StreamLimits,
    budget: Budget,
    open_streams: IntGauge,
    /// Streams dropped because events were compacted before the client received them.
    overflows: IntCounter,
    /// Streams closed because the client stopped reading.
    write_timeouts: IntCounter,
}

/// Final event of a stream that this node can no longer keep up to date.
pub const INTERRUPTED_EVENT: &str = concat!(
    "event: error\n",
    r#"data: {"code":"no_leader","retryable":true,"detail":"#,
    r#""this node is stopping or cannot confirm that it is current. Resume on another node"}"#,
    "\n\n"
);

/// Response extension that marks a streaming response.
#[derive(Clone, Copy)]
pub struct IsStream;

impl Streams {
    pub fn register(limits: StreamLimits, registry: &Registry) -> Result<Self, prometheus::Error> {
        let open = gauge(
            registry,
            "hearth_watch_streams",
            "Number of open watches, live queries, election streams and lock waits.",
        )?;
        let dropped = counter_vec(
            registry,
            "hearth_watch_dropped_total",
            "Number of watch streams dropped because the client was too slow, by reason: \
             overflow (undelivered events were compacted) or write_timeout (the client read no \
             data for http.write_timeout).",
            &["reason"],
        )?;
        Ok(Self {
            limits,
            budget: Budget::new(limits.streams_max),
            open_streams: open,
            overflows: dropped.with_label_values(&["overflow"]),
            write_timeouts: dropped.with_label_values(&["write_timeout"]),
        })
    }

    /// Records a stream whose undelivered events were compacted.
    pub fn record_overflow(&self) {
        self.overflows.inc();
    }

    /// Records a stream that was closed because its client stopped reading.
    pub fn record_write_timeout(&self) {
        self.write_timeouts.inc();
    }

    pub(crate) fn streams_max(&self) -> usize {
        self.limits.streams_max
    }

    /// Returns how long a stream may be idle before it sends a heartbeat.
    pub fn heartbeat_interval(&self) -> Duration {
        self.limits.heartbeat_interval
    }

    /// Acquires a permit for a new stream.
    pub fn acquire(&self, principal: Option<&str>) -> Result<StreamPermit, Problem> {
        let Some(permit) = self.budget.try_acquire(principal, 1) else {
            let detail = format!(
                "the limit of {} streams and lock waits has been reached. Close some, or raise \
                 watch.streams_max",
                self.budget.limit(principal)
            );
            return Err(Problem::new(Code::Overloaded, detail).with_limit(Limit::Streams));
        };
        self.open_streams.inc();
        Ok(StreamPermit { open_streams: self.open_streams.clone(), _permit: permit })
    }
}

/// Permit for one open stream, released on drop.
pub struct StreamPermit {
    open_streams: IntGauge,
    _permit: Permit,
}

impl Drop for StreamPermit {
    fn drop(&mut self) {
        self.open_streams.dec();
    }
}
