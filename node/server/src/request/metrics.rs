//! Request count and latency metrics.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use arc_swap::ArcSwap;
use axum::http::{Method, StatusCode};
use hearthdb_monitoring::metrics::{counter_vec, gauge, register};
use prometheus::{
    Histogram, HistogramOpts, HistogramVec, IntCounter, IntCounterVec, IntGauge, Registry,
};

use crate::request::admission::AdmissionGate;
use crate::request::rejections::{Limit, RejectionCounters};
use crate::status::index_metrics::IndexMetrics;

/// The values of the `method` label. Clients can invent methods, so all others share one value to
/// limit cardinality.
const METHODS: [&str; 9] =
    ["GET", "HEAD", "PUT", "POST", "DELETE", "OPTIONS", "other", "etcd", "PATCH"];
const ETCD_METHOD: usize = 7;

/// The statuses whose counters are cached, most frequent first.
const STATUSES: [u16; 22] = [
    200, 201, 204, 404, 304, 401, 403, 429, 503, 412, 400, 405, 504, 413, 507, 422, 410, 414, 431,
    408, 500, 502,
];

/// The `class` labels of `hearth_http_responses_total`; see [`class_index`].
const CLASSES: [&str; 4] = ["ok", "4xx", "429", "5xx"];
/// The `route` label of requests that match no route.
pub const UNKNOWN_ROUTE: &str = "unknown";
/// Routes whose failures report the node's state, and are not errors of the service.
const PROBE_ROUTES: [&str; 4] = ["/livez", "/readyz", "/leader", "/metrics"];

const DURATION_SECONDS: &str = "hearth_http_request_duration_seconds";

/// Request counts and latencies, labelled by route template and never by key or name.
pub struct HttpMetrics {
    requests: IntCounterVec,
    responses: [IntCounter; CLASSES.len()],
    duration_seconds: HistogramVec,
    pub in_flight: IntGauge,
    pub connections: IntGauge,
    pub(crate) rejections: RejectionCounters,
    queued_requests: IntGauge,
    buffer_bytes: IntGauge,
    indexes: IndexMetrics,
    /// The routes of the application that have had a request. axum does not list them.
    application_routes: ArcSwap<BTreeMap<String, Arc<RouteMetrics>>>,
}

impl HttpMetrics {
    pub fn register(registry: &Registry) -> Result<Self, prometheus::Error> {
        let requests = counter_vec(
            registry,
            "hearth_http_requests_total",
            "Number of completed requests. A call of the etcd API has the method etcd, its name as \
             the route, and the equivalent HTTP status.",
            &["method", "route", "status"],
        )?;
        // `rate()` ignores the value of a series' first sample, so alerts use these counters, which
        // start at zero.
        let responses = counter_vec(
            registry,
            "hearth_http_responses_total",
            "Number of responses by status class, excluding health checks and metrics.",
            &["class"],
        )?;
        let responses = CLASSES.map(|class| responses.with_label_values(&[class]));
        let buckets = prometheus::exponential_buckets(0.000_1, 2.0, 18)?;
        let duration_seconds = HistogramVec::new(
            HistogramOpts::new(
                DURATION_SECONDS,
                "Time from reading the request headers to the start of the response, including \
                 any throttling delay.",
            )
            .buckets(buckets),
            &["method", "route"],
        )?;
        let gauge = |name, help| gauge(registry, name, help);
        Ok(Self {
            requests,
            responses,
            application_routes: ArcSwap::default(),
            duration_seconds: register(registry, duration_seconds)?,
            in_flight: gauge("hearth_http_in_flight", "Number of requests in flight.")?,
            connections: gauge("hearth_http_connections", "Number of open client connections.")?,
            rejections: RejectionCounters::register(registry)?,
            indexes: IndexMetrics::register(registry)?,
            queued_requests: gauge(
                "hearth_http_waiting",
                "Number of requests queued for admission. Limited by http.queue_max.",
            )?,
            buffer_bytes: gauge(
                "hearth_http_buffer_bytes",
                "Memory reserved for request bodies and large responses, in bytes. Limited by \
                 http.buffer_bytes_max.",
            )?,
        })
    }

    /// Updates the gauges that are sampled instead of being maintained per request.
    pub(crate) fn update_gauges(&self, store: &AdmissionGate) {
        if let Ok(view) = store.unchecked_view() {
            self.indexes.update(&view);
        }
        self.queued_requests.set(i64::try_from(store.queue_len()).unwrap_or(i64::MAX));
        self.buffer_bytes.set(i64::try_from(store.buffers.reserved_bytes()).unwrap_or(i64::MAX));
    }

    /// Records a response of the application, and the `limit` of the node that caused it, if any.
    /// `template` must come from the router, and never from a client.
    pub fn record_application(
        &self,
        template: &str,
        method: &Method,
        status: StatusCode,
        limit: Option<Limit>,
        elapsed: Duration,
    ) {
        self.rejections.record(limit);
        // The application's own 429 is no overload of the node.
        let is_own = status.is_client_error() && limit.is_none();
        self.responses[class_index(if is_own { StatusCode::BAD_REQUEST } else { status })].inc();
        if let Some(route) = self.application_routes.load().get(template) {
            return route.record(Some(method), status, elapsed);
        }
        let route = Arc::new(RouteMetrics { responses: None, ..self.for_route(template) });
        route.record(Some(method), status, elapsed);
        self.application_routes.rcu(|routes| {
            let mut routes = BTreeMap::clone(routes);
            routes.insert(template.to_owned(), Arc::clone(&route));
            routes
        });
    }

    /// Returns the metric handles for one route.
    pub fn for_route(&self, template: &str) -> RouteMetrics {
        RouteMetrics {
            template: template.into(),
            requests: self.requests.clone(),
            responses: (!PROBE_ROUTES.contains(&template)).then(|| self.responses.clone()),
            duration_seconds: self.duration_seconds.clone(),
            handles: Default::default(),
        }
    }
}

/// The metrics of one route. Looking up a label set hashes three strings under a lock, so each
/// handle is cached. A label set that never occurs has no series.
pub struct RouteMetrics {
    pub template: Box<str>,
    requests: IntCounterVec,
    responses: Option<[IntCounter; CLASSES.len()]>,
    duration_seconds: HistogramVec,
    /// Handles, indexed by method.
    handles: [OnceLock<MethodHandles>; METHODS.len()],
}

struct MethodHandles {
    duration_seconds: Histogram,
    /// Counters, indexed by status.
    requests: [OnceLock<IntCounter>; STATUSES.len()],
}

impl RouteMetrics {
    /// Creates the latency series of `method` at zero, so that alerts see its first slow requests.
    pub fn initialize(&self, method: &Method) {
        self.handles(method_index(Some(method)));
    }

    fn handles(&self, method: usize) -> &MethodHandles {
        self.handles[method].get_or_init(|| MethodHandles {
            duration_seconds: self
                .duration_seconds
                .with_label_values(&[METHODS[method], self.template.as_ref()]),
            requests: Default::default(),
        })
    }

    /// Records one response. `method` is `None` if the request could not be parsed that far.
    pub fn record(&self, method: Option<&Method>, status: StatusCode, elapsed: Duration) {
        self.record_at(method_index(method), status, elapsed);
    }

    /// Like [`RouteMetrics::initialize`], for a method of the etcd API.
    pub fn initialize_calls(&self) {
        self.handles(ETCD_METHOD);
    }

    /// Records one call of the etcd API.
    pub fn record_call(&self, status: StatusCode, elapsed: Duration) {
        self.record_at(ETCD_METHOD, status, elapsed);
    }

    fn record_at(&self, method: usize, status: StatusCode, elapsed: Duration) {
        let handles = self.handles(method);
        if let Some(responses) = &self.responses {
            responses[class_index(status)].inc();
        }
        handles.duration_seconds.observe(elapsed.as_secs_f64());
        let look_up = || {
            self.requests.with_label_values(&[
                METHODS[method],
                self.template.as_ref(),
                status.as_str(),
            ])
        };
        match STATUSES.iter().position(|known| *known == status.as_u16()) {
            Some(known) => handles.requests[known].get_or_init(look_up).inc(),
            None => look_up().inc(),
        }
    }
}

fn class_index(status: StatusCode) -> usize {
    match status.as_u16() {
        ..400 => 0,
        429 => 2,
        400..500 => 1,
        _ => 3,
    }
}

fn method_index(method: Option<&Method>) -> usize {
    match method {
        Some(&Method::GET) => 0,
        Some(&Method::HEAD) => 1,
        Some(&Method::PUT) => 2,
        Some(&Method::POST) => 3,
        Some(&Method::DELETE) => 4,
        Some(&Method::OPTIONS) => 5,
        Some(&Method::PATCH) => 8,
        _ => 6,
    }
}

#[cfg(test)]
mod tests {
    use hearthdb_monitoring::registry;

    use super::*;

    #[test]
    fn counts_each_response_once_with_bounded_labels() {
        let registry = Registry::new();
        let route = HttpMetrics::register(&registry).unwrap().for_route("/v1/kv/{*key}");
        let custom = Method::from_bytes(b"BREW").unwrap();
        for method in [Some(&Method::GET), Some(&Method::GET), Some(&custom), None] {
            route.record(method, StatusCode::OK, Duration::from_millis(1));
        }
        route.record(Some(&Method::GET), StatusCode::IM_A_TEAPOT, Duration::ZERO);
        let text = registry::encode(&registry).unwrap();
        for line in [
            r#"hearth_http_requests_total{method="GET",route="/v1/kv/{*key}",status="200"} 2"#,
            r#"hearth_http_requests_total{method="other",route="/v1/kv/{*key}",status="200"} 2"#,
            r#"hearth_http_requests_total{method="GET",route="/v1/kv/{*key}",status="418"} 1"#,
            r#"hearth_http_responses_total{class="ok"} 4"#,
            r#"hearth_http_responses_total{class="5xx"} 0"#,
            r#"hearth_http_request_duration_seconds_count{method="GET",route="/v1/kv/{*key}"} 3"#,
        ] {
            assert!(text.contains(line), "{line} is not in\n{text}");
        }
    }
}
