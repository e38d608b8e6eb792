//! What the handlers share: the store behind its bounds, what else they work with, and what is counted.

pub(crate) mod access;
pub(crate) mod activity;
pub(crate) mod admission;
pub(crate) mod budget;
pub(crate) mod buffers;
pub(crate) mod insight;
pub(crate) mod metrics;
pub(crate) mod opening;
pub(crate) mod pacer;
pub(crate) mod streams;

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use axum::http::HeaderValue;
use bytes::Bytes;
use hearth_monitoring::traces::Tracer;
use prometheus::Registry;

use crate::audit::DenialLimiter;
use crate::compute::cpu::Urgency;
use crate::compute::endpoints::Compute;
use crate::http::app::access::Access;
use crate::http::app::activity::Activity;
use crate::http::app::admission::Gate;
use crate::http::app::buffers::Buffers;
use crate::http::app::insight::Insight;
use crate::http::app::metrics::HttpMetrics;
use crate::http::app::opening::Opening;
use crate::http::app::streams::Streams;
use crate::http::problem::Problem;

/// The capacity of [`App::diagnostic_buffers`].
const DIAGNOSTIC_BUFFER_BYTES: usize = 64 * 1024 * 1024;

/// How long requests take.
pub(crate) struct Times {
    /// They wait so long for a leader, or for a node that is starting.
    pub(crate) request_timeout: Duration,
    /// Those that take longer are logged as warnings.
    pub(crate) slow_request: Duration,
}

/// Where is told what this node does.
pub(crate) struct Measures {
    /// Everything that `/metrics` shows.
    pub(crate) registry: Registry,
    /// Takes the spans of requests; `None` where none are traced.
    pub(crate) tracer: Option<Arc<Tracer>>,
}

/// What the handlers share.
pub(crate) struct App {
    /// This node's name, for `Hearth-Node`.
    pub(crate) name: String,
    /// Handlers wait for it with [`App::store`].
    pub(crate) store: Opening,
    /// The value of `Hearth-Cluster-Id`, set when the store opens.
    pub(crate) cluster_id: OnceLock<HeaderValue>,
    pub(crate) denials: DenialLimiter,
    /// Set when the node was told to stop.
    pub(crate) stopping: AtomicBool,
    /// Checks who asks; `None` where everybody may do everything.
    pub(crate) access: Option<Access>,
    /// The endpoints that never touch the store.
    pub(crate) compute: Compute,
    /// Whether writes go on, which compute makes way for.
    activity: Activity,
    /// Who watches keys.
    pub(crate) streams: Streams,
    /// What members can be asked about themselves.
    pub(crate) insight: Insight,
    /// Memory for metrics and diagnostics, which must stay available when the store's buffers are full.
    pub(crate) diagnostic_buffers: Buffers,
    /// See [`Measures`].
    pub(crate) registry: Registry,
    pub(crate) tracer: Option<Arc<Tracer>>,
    pub(crate) http_metrics: HttpMetrics,
    pub(crate) times: Times,
    /// What `/openapi.json` answers.
    pub(crate) document: OnceLock<Bytes>,
}

impl App {
    pub(crate) fn new(
        name: String,
        access: Option<Access>,
        compute: Compute,
        streams: Streams,
        insight: Insight,
        Measures { registry, tracer }: Measures,
        times: Times,
    ) -> Result<Arc<Self>, prometheus::Error> {
        let http_metrics = HttpMetrics::register(&registry)?;
        Ok(Arc::new(Self {
            name,
            store: Opening::new(times.request_timeout),
            diagnostic_buffers: Buffers::new(DIAGNOSTIC_BUFFER_BYTES, times.request_timeout),
            cluster_id: OnceLock::new(),
            denials: DenialLimiter::default(),
            stopping: AtomicBool::new(false),
            access,
            compute,
            activity: Activity::new(),
            streams,
            insight,
            registry,
            tracer,
            http_metrics,
            times,
            document: OnceLock::new(),
        }))
    }

    /// The store, once it is open.
    ///
    /// # Errors
    /// As [`Opening::opened`].
    pub(crate) async fn store(&self) -> Result<&Gate, Problem> {
        self.store.opened().await
    }

    /// How eagerly to compute: writes go first, whoever they were sent to.
    pub(crate) fn urgency(&self) -> Urgency {
        match self.store.get() {
            Some(store) if self.activity.is_writing(store.revision()) => Urgency::InSpareTime,
            _ => Urgency::AtOnce,
        }
    }

    /// What `/openapi.json` answers, set once.
    pub(crate) fn set_document(&self, json: Vec<u8>) {
        // A second one would be the same.
        let _ = self.document.set(json.into());
    }

    pub(crate) fn is_stopping(&self) -> bool {
        self.stopping.load(Ordering::Relaxed)
    }
}
