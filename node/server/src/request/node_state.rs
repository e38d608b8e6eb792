//! State shared by the handlers: the store with its admission limits, supporting services and
//! metrics.
//!
//! This module, `access` and `record` import each other. The node holds the application's authorization,
//! every authorization is checked again against the node's current store and policy, and authentication
//! notes the identity in the request's record.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError, Weak};
use std::time::{Duration, SystemTime};

use axum::http::HeaderValue;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use hearthdb_monitoring::log_throttle::LineLimiter;
use hearthdb_monitoring::metrics::gauge_vec;
use hearthdb_monitoring::registry;
use hearthdb_monitoring::supervisor::Supervisor;
use hearthdb_monitoring::traces::Tracer;
use hearthdb_raft::{Encoding, Topic, Uplink};
use prometheus::{IntGaugeVec, Registry};
use tokio::runtime::Handle;

use crate::limits::EtcdLimits;
use crate::request::access::AccessControl;
use crate::request::access::authorization::Authorization;
use crate::request::activity::WriteActivity;
use crate::request::admission::AdmissionGate;
use crate::request::buffers::Buffers;
use crate::request::denials::{DenialCounter, denial_limiter};
use crate::request::diagnostics::Diagnostics;
use crate::request::failures::Failures;
use crate::request::hosted::HostedApplication;
use crate::request::log_readers::LogReaders;
use crate::request::metrics::HttpMetrics;
use crate::request::problem::{Code, Problem};
use crate::request::store_cell::StoreCell;
use crate::request::streams::Streams;
use crate::status::backups::BackupTracker;
use crate::status::cluster_state::ClusterState;

/// Topic of the member RPC that returns the URL of the etcd API, or nothing if it is disabled.
pub const ETCD_URL_TOPIC: Topic<(), Bytes> = Topic::report("etcd_url", Encoding::RAW);
pub const ETCD_LIMITS_TOPIC: Topic<(), EtcdLimits> = Topic::report("etcd_limits", Encoding::JSON);
/// Maximum number of series of the token expiry metric.
const EXPIRING_TOKENS_MAX: usize = 32;
/// Upper bound on the size of a scrape response.
const SCRAPE_BYTES_MAX: usize = 256 * 1024;
/// The topic of the peer RPC that requests a member's metrics, and the time that it may take.
pub const METRICS_TOPIC: Topic<(), Bytes> = Topic::report("metrics", Encoding::RAW);
const MEMBER_SCRAPE_TIMEOUT: Duration = Duration::from_secs(2);
/// The capacity of [`NodeState::diagnostic_buffers`].
const DIAGNOSTIC_BUFFER_BYTES: usize = 64 * 1024 * 1024;

/// Time limits for requests.
pub struct Timeouts {
    /// Maximum time that a request waits for a leader or for this node to start.
    pub request_timeout: Duration,
    /// Requests that take longer than this are logged as warnings.
    pub slow_request_threshold: Duration,
    /// Time for which the result of an exactly-once request is kept, at least 1 ms.
    pub once_window: Duration,
}

/// The destinations of this node's metrics and traces.
pub struct Telemetry {
    /// The registry that `/metrics` serves.
    pub registry: Registry,
    /// The tracer for request spans, or `None` if tracing is disabled.
    pub tracer: Option<Arc<Tracer>>,
    /// The source of the status and metrics of backups.
    pub backups: Arc<BackupTracker>,
}

/// The part that the application has in a node.
pub struct Hosting {
    /// The runtime of its handlers and jobs.
    pub runtime: Handle,
    /// Whether the node has no store.
    pub is_compute_only: bool,
}

/// The counters and the limits of the audit log.
pub(crate) struct AuditState {
    pub(crate) log_readers: LogReaders,
    pub(crate) denial_limiter: LineLimiter,
    pub(crate) denial_counter: DenialCounter,
}

/// State shared by all handlers. A function that needs one part of it takes that part.
pub struct NodeState {
    /// This node's name, for `Hearth-Node`.
    pub name: String,
    /// The store, which handlers wait for with [`NodeState::store`].
    pub store: StoreCell,
    /// The value of `Hearth-Cluster-Id`, set when the store opens.
    pub cluster_id: OnceLock<HeaderValue>,
    /// The advertised URL of the etcd API, set at startup if it is enabled.
    pub etcd_url: OnceLock<String>,
    pub cluster_state: ClusterState,
    /// Set at startup if the node has no data: it is new, or compute-only.
    pub uplink: OnceLock<Arc<Uplink>>,
    pub failures: Failures,
    pub(crate) audit: AuditState,
    token_expiry: IntGaugeVec,
    scrape_lock: Mutex<()>,
    /// Set once shutdown has been requested.
    pub stopping: AtomicBool,
    pub access: AccessControl,
    /// The rights of the application itself.
    pub application: Authorization,
    /// The same rights for its public routes, whose clients must not exhaust the budgets of its
    /// jobs.
    pub public: Authorization,
    pub hosted: HostedApplication,
    /// The OpenAPI document, once it has been requested.
    pub openapi: OnceLock<bytes::Bytes>,
    /// Detects ongoing writes, which take priority over compute requests.
    write_activity: WriteActivity,
    /// The open watch streams.
    pub streams: Streams,
    /// The diagnostic data that this node provides about itself.
    pub diagnostics: Diagnostics,
    /// Memory for metrics and diagnostics, which must stay available when the store's buffers are
    /// full.
    pub diagnostic_buffers: Buffers,
    /// See [`Telemetry`].
    pub registry: Registry,
    pub tracer: Option<Arc<Tracer>>,
    pub backups: Arc<BackupTracker>,
    pub http_metrics: HttpMetrics,
    pub timeouts: Timeouts,
    /// Restarts the background tasks outside the store.
    pub supervisor: Supervisor,
}

impl NodeState {
    pub fn new(
        name: String,
        access: AccessControl,
        hosting: Hosting,
        streams: Streams,
        diagnostics: Diagnostics,
        Telemetry { registry, tracer, backups }: Telemetry,
        timeouts: Timeouts,
    ) -> Result<Arc<Self>, prometheus::Error> {
        let http_metrics = HttpMetrics::register(&registry)?;
        let help = format!(
            "Expiry time of each of the {EXPIRING_TOKENS_MAX} valid tokens that expire next."
        );
        let token_expiry =
            gauge_vec(&registry, "hearth_token_expiry_timestamp_seconds", &help, "name")?;
        Ok(Arc::new(Self {
            name,
            store: StoreCell::new(timeouts.request_timeout, hosting.is_compute_only),
            diagnostic_buffers: Buffers::new(DIAGNOSTIC_BUFFER_BYTES, timeouts.request_timeout),
            cluster_id: OnceLock::new(),
            etcd_url: OnceLock::new(),
            cluster_state: ClusterState::default(),
            uplink: OnceLock::new(),
            failures: Failures::register(&registry)?,
            audit: AuditState {
                log_readers: LogReaders::default(),
                denial_limiter: denial_limiter(),
                denial_counter: DenialCounter::register(&registry)?,
            },
            token_expiry,
            scrape_lock: Mutex::default(),
            stopping: AtomicBool::new(false),
            access,
            application: Authorization::application(
                hearthdb_state::command::principal::APPLICATION_PRINCIPAL,
            ),
            public: Authorization::application("(public)"),
            hosted: HostedApplication::register(hosting.runtime, &registry)?,
            openapi: OnceLock::new(),
            write_activity: WriteActivity::new(),
            supervisor: Supervisor::register(&registry, "node")?,
            streams,
            diagnostics,
            registry,
            tracer,
            backups,
            http_metrics,
            timeouts,
        }))
    }

    /// Waits for the store to open and returns it.
    ///
    /// # Errors
    /// See [`StoreCell::wait_until_open`].
    pub async fn store(&self) -> Result<&AdmissionGate, Problem> {
        self.store.wait_until_open().await
    }

    /// Returns whether this node has just applied a write, whichever node received it.
    pub fn is_writing(this: &Weak<Self>) -> bool {
        let Some(node) = this.upgrade() else { return false };
        node.store.get().is_some_and(|store| node.write_activity.is_writing(store.applied_index()))
    }

    /// Updates the gauges that are computed on demand, and encodes all metrics as text.
    pub fn encode_metrics(&self) -> Result<String, prometheus::Error> {
        // A concurrent scrape would see the gauges between their reset and their update.
        let _scrape = self.scrape_lock.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(store) = self.store.get() {
            store.refresh_metrics();
            self.http_metrics.update_gauges(store);
            self.update_token_expiry(store);
            self.hosted.jobs.update_gauges(store, &self.name);
        }
        registry::encode(&self.registry)
    }

    fn update_token_expiry(&self, store: &AdmissionGate) {
        let Ok(view) = store.unchecked_view() else { return };
        let (file, now) = (self.access.file.load(), SystemTime::now());
        let replicated = view.tokens().filter_map(|token| {
            let left_ms = token.expires_at_ms?.checked_sub(store.clock_ms(&view))?;
            Some((now + Duration::from_millis(left_ms), token.name))
        });
        let listed =
            file.tokens.values().filter_map(|it| Some((it.expires_at?, &*it.record.grant.name)));
        let mut expiring: Vec<_> = replicated.chain(listed).filter(|(at, _)| *at > now).collect();
        expiring.sort_unstable();
        self.token_expiry.reset();
        for (at, name) in expiring.iter().take(EXPIRING_TOKENS_MAX) {
            let seconds = at.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs();
            self.token_expiry.with_label_values(&[name]).set(seconds.cast_signed());
        }
    }

    /// Returns the response to a scrape by `principal`.
    pub async fn scrape(
        &self,
        principal: Option<&str>,
        member: Option<&str>,
    ) -> Result<Response, Problem> {
        let reservation = self.diagnostic_buffers.reserve(principal, SCRAPE_BYTES_MAX).await?;
        let text = match member.filter(|name| *name != self.name) {
            None => self
                .encode_metrics()
                .map(Bytes::from)
                .map_err(|it| Problem::new(Code::Internal, it.to_string()))?,
            Some(name) => {
                let call = self.call_member(name, &METRICS_TOPIC, &(), MEMBER_SCRAPE_TIMEOUT);
                call.await
                    .map_err(|it| Problem::new(Code::MemberUnreachable, format!("{name}: {it}")))?
            }
        };
        let body = reservation.into_body(text);
        Ok(([(CONTENT_TYPE, registry::CONTENT_TYPE)], body).into_response())
    }

    pub fn is_stopping(&self) -> bool {
        self.stopping.load(Ordering::Relaxed)
    }
}
