//! Admission control and metrics for watches, live queries and other requests that stay open.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use hearthdb_io::headroom::Headroom;
use hearthdb_monitoring::metrics::{counter_vec, gauge};
use prometheus::{IntCounter, IntGauge, Registry};

use crate::limits::{StreamLimits, StreamResources};
use crate::request::arrivals::Arrivals;
use crate::request::budget::{Budget, Permit};
use crate::request::problem::{Code, Problem};
use crate::request::rejections::Limit;
use crate::request::reserve::MemoryReserve;

/// Streams leave a listener's connections divided by this to other requests.
const FREE_CONNECTIONS_DIVISOR: usize = 8;
/// An event up to this size is part of the memory of its connection.
const UNCHARGED_EVENT_BYTES_MAX: usize = 32 * 1024;
/// The granularity of [`EventBuffers`].
const EVENT_UNIT_BYTES: usize = 1024;

/// The listener whose connection a stream occupies.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Listener {
    /// That of Hearth's API.
    Api,
    /// That of the application's routes, which may be the same.
    Application,
}

/// Limits the number of open streams and records stream metrics.
pub struct Streams {
    limits: StreamLimits,
    pub(crate) reserve: MemoryReserve,
    /// The memory that connections hold for their requests.
    pub(crate) arrivals: Arrivals,
    budget: Budget,
    api_connections: Budget,
    app_connections: Option<Budget>,
    /// Has a clone for each connection that was upgraded, as to a WebSocket.
    pub(crate) upgrade_token: Arc<()>,
    event_units: Arc<Budget>,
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
    pub fn register(
        limits: StreamLimits,
        resources: StreamResources,
        registry: &Registry,
    ) -> Result<Self, prometheus::Error> {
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
        let for_streams =
            |connections| Budget::new(connections - connections / FREE_CONNECTIONS_DIVISOR);
        let event_units = resources.buffer_bytes_max / 2 / EVENT_UNIT_BYTES;
        Ok(Self {
            limits,
            reserve: resources.reserve,
            arrivals: Arrivals::new(resources.reserve),
            budget: Budget::new(limits.streams_max),
            api_connections: for_streams(resources.connections_max),
            app_connections: resources.app_connections_max.map(for_streams),
            upgrade_token: Arc::default(),
            event_units: Arc::new(Budget::new(event_units.max(1))),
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

    /// Returns the memory for the events of `principal`.
    pub(crate) fn event_buffers(&self, principal: Option<&str>) -> EventBuffers {
        EventBuffers { units: Arc::clone(&self.event_units), principal: principal.map(Arc::from) }
    }

    /// Acquires a permit for a stream that needs no connection of its own, such as one in gRPC.
    pub fn acquire(&self, principal: Option<&str>) -> Result<StreamPermit, Problem> {
        self.acquire_with(Headroom::Enough, principal)
    }

    /// Like [`Streams::acquire`], for a stream that renews leases. A refusal could delete their keys, so it may
    /// use half of the reserve.
    pub fn acquire_keepalive(&self, principal: Option<&str>) -> Result<StreamPermit, Problem> {
        self.acquire_with(Headroom::Low, principal)
    }

    fn acquire_with(
        &self,
        least: Headroom,
        principal: Option<&str>,
    ) -> Result<StreamPermit, Problem> {
        let Some(permit) = self.budget.try_acquire(principal, 1) else {
            let detail = format!(
                "the limit of {} streams and lock waits has been reached. Close some, or raise \
                 watch.streams_max",
                self.budget.limit(principal)
            );
            return Err(Problem::new(Code::Overloaded, detail).with_limit(Limit::Streams));
        };
        self.reserve.check(least, 0, "another stream or lock wait")?;
        self.open_streams.inc();
        Ok(StreamPermit {
            open_streams: self.open_streams.clone(),
            _permit: permit,
            connection: None,
        })
    }

    /// Acquires a permit for a stream that occupies a connection of `listener`.
    pub fn acquire_on(
        &self,
        listener: Listener,
        principal: Option<&str>,
    ) -> Result<StreamPermit, Problem> {
        let mut permit = self.acquire(principal)?;
        let connection = self.connections(listener).0.try_acquire(principal, 1);
        permit.connection =
            Some(connection.ok_or_else(|| self.no_connection(listener, principal))?);
        Ok(permit)
    }

    /// Acquires a permit for a stream that the application opens outside a handler. It usually has no
    /// connection, but may serve a WebSocket. It is therefore refused while those have their share.
    pub(crate) fn acquire_own(&self, principal: Option<&str>) -> Result<StreamPermit, Problem> {
        let (connections, _) = self.connections(Listener::Application);
        let upgraded = Arc::strong_count(&self.upgrade_token) - 1;
        let free = connections.limit(None).saturating_sub(connections.used());
        if upgraded > connections.limit(principal).min(free) {
            return Err(self.no_connection(Listener::Application, principal));
        }
        // It may keep a cache current, which may be what uses the reserve.
        self.acquire_with(Headroom::Low, principal)
    }

    fn connections(&self, listener: Listener) -> (&Budget, Limit) {
        match &self.app_connections {
            Some(budget) if listener == Listener::Application => (budget, Limit::AppConnections),
            _ => (&self.api_connections, Limit::Connections),
        }
    }

    fn no_connection(&self, listener: Listener, principal: Option<&str>) -> Problem {
        let (connections, limit) = self.connections(listener);
        let detail = format!(
            "the limit of {} connections for streams and lock waits has been reached. Use another \
             node, or raise {}",
            connections.limit(principal),
            limit.key()
        );
        Problem::new(Code::Overloaded, detail).with_limit(limit)
    }
}

/// One principal's share of the memory for large results of live queries. That is apart from the
/// [buffers](crate::request::buffers) of requests, so that subscribers cannot starve those.
#[derive(Clone)]
pub struct EventBuffers {
    units: Arc<Budget>,
    principal: Option<Arc<str>>,
}

impl EventBuffers {
    /// Charges `event` until the result and all its clones are dropped.
    pub fn charge(&self, mut event: Vec<u8>) -> Result<Bytes, Problem> {
        struct Charged(Vec<u8>, #[expect(dead_code, reason = "it is only dropped")] Permit);

        impl AsRef<[u8]> for Charged {
            fn as_ref(&self) -> &[u8] {
                &self.0
            }
        }

        if event.len() <= UNCHARGED_EVENT_BYTES_MAX {
            return Ok(event.into());
        }
        let principal = self.principal.as_deref();
        let units = event.len().div_ceil(EVENT_UNIT_BYTES);
        let Some(permit) = self.units.try_acquire(principal, units) else {
            let detail = format!(
                "a result of {} bytes does not fit beside the shared and the unread results of other \
                 subscribers; the limit is {} bytes. Retry later, or raise http.buffer_bytes_max",
                event.len(),
                self.units.limit(principal) * EVENT_UNIT_BYTES
            );
            return Err(Problem::new(Code::Overloaded, detail).with_limit(Limit::BufferBytes));
        };
        event.shrink_to_fit();
        Ok(Bytes::from_owner(Charged(event, permit)))
    }
}

/// Permit for one open stream, released on drop.
pub struct StreamPermit {
    open_streams: IntGauge,
    _permit: Permit,
    connection: Option<Permit>,
}

impl Drop for StreamPermit {
    fn drop(&mut self) {
        self.open_streams.dec();
    }
}
