//! Room for watch streams, and what is counted of them.

use std::time::Duration;

use prometheus::{IntCounter, IntCounterVec, IntGauge, Opts, Registry};

use crate::http::app::budget::{Budget, Permit};
use crate::http::problem::{Code, Problem};
use crate::http::refusals::Limit;
use crate::limits::StreamLimits;

/// Room for streams, and what is counted of them.
pub(crate) struct Streams {
    limits: StreamLimits,
    budget: Budget,
    open: IntGauge,
    /// Ended because the history had passed over the client.
    overflows: IntCounter,
    /// Cut off because the client took nothing.
    write_timeouts: IntCounter,
}

/// The last event of a stream whose node can no longer keep it current.
pub(crate) const INTERRUPTED_EVENT: &str = concat!(
    "event: error\n",
    r#"data: {"code":"no_leader","retryable":true,"detail":"#,
    r#""this node is stopping or cannot confirm that it is current. Resume on another node"}"#,
    "\n\n"
);

/// Marks the answer that is a stream.
#[derive(Clone, Copy)]
pub(crate) struct IsStream;

impl Streams {
    pub(crate) fn register(limits: StreamLimits, registry: &Registry) -> Result<Self, prometheus::Error> {
        let open = IntGauge::new(
            "hearth_watch_streams",
            "Number of open watches, election streams and lock waits.",
        )?;
        let dropped = IntCounterVec::new(
            Opts::new(
                "hearth_watch_dropped_total",
                "Watch streams of clients that were too slow, by reason: overflow, the history had passed over what they were not given; write_timeout, they took nothing for http.write_timeout.",
            ),
            &["reason"],
        )?;
        registry.register(Box::new(open.clone()))?;
        registry.register(Box::new(dropped.clone()))?;
        Ok(Self {
            limits,
            budget: Budget::new(limits.streams_max),
            open,
            overflows: dropped.with_label_values(&["overflow"]),
            write_timeouts: dropped.with_label_values(&["write_timeout"]),
        })
    }

    /// The history has passed over what a client was not given.
    pub(crate) fn note_overflow(&self) {
        self.overflows.inc();
    }

    /// The client of a stream took nothing for too long: its connection is cut off.
    pub(crate) fn note_write_timeout(&self) {
        self.write_timeouts.inc();
    }

    /// How long a stream is quiet before it says that it is still there.
    pub(crate) fn heartbeat_interval(&self) -> Duration {
        self.limits.heartbeat_interval
    }

    /// A place for one more stream.
    pub(crate) fn enter(&self, principal: Option<&str>) -> Result<Place, Problem> {
        let Some(permit) = self.budget.try_acquire(principal, 1) else {
            let detail = format!(
                "the limit of {} streams and lock waits is reached. Close some, or raise watch.streams_max",
                self.budget.limit(principal)
            );
            return Err(Problem::new(Code::Overloaded, detail).at(Limit::Streams));
        };
        self.open.inc();
        Ok(Place { open: self.open.clone(), _permit: permit })
    }
}

/// The place of one stream, given up when dropped.
pub(crate) struct Place {
    open: IntGauge,
    _permit: Permit,
}

impl Drop for Place {
    fn drop(&mut self) {
        self.open.dec();
    }
}
