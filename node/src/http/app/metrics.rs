//! Counts and times of requests.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use axum::http::{Method, StatusCode};
use hearth_monitoring::exemplars::Exemplars;
use hearth_monitoring::traces::TraceContext;
use prometheus::{
    Histogram, HistogramOpts, HistogramVec, IntCounter, IntCounterVec, IntGauge, Opts, Registry,
};

use crate::http::app::admission::Gate;
use crate::http::refusals::Refusals;

/// The methods that have a label of their own: clients can make up methods, labels must stay bounded.
const METHODS: [&str; 7] = ["GET", "HEAD", "PUT", "POST", "DELETE", "OPTIONS", "other"];

/// The statuses whose counters are kept at hand, often ones first.
const STATUSES: [u16; 22] = [
    200, 201, 204, 404, 304, 401, 403, 429, 503, 412, 400, 405, 504, 413, 507, 422, 410, 414, 431, 408, 500,
    502,
];

/// The `class` labels of `hearth_http_responses_total`; see [`class_index`].
const CLASSES: [&str; 4] = ["ok", "4xx", "429", "5xx"];
/// Routes whose failures report the node's state, and are not errors of the service.
const PROBE_ROUTES: [&str; 4] = ["/livez", "/readyz", "/leader", "/metrics"];

const DURATION_SECONDS: &str = "hearth_http_request_duration_seconds";

/// Counts and times of requests, by route template: never by key or name.
pub(crate) struct HttpMetrics {
    requests: IntCounterVec,
    responses: [IntCounter; CLASSES.len()],
    duration_seconds: HistogramVec,
    /// Traces beside those times.
    pub(crate) exemplars: Arc<Exemplars>,
    pub(crate) in_flight: IntGauge,
    pub(crate) connections: IntGauge,
    pub(crate) refusals: Refusals,
    waiting: IntGauge,
    buffer_bytes: IntGauge,
}

impl HttpMetrics {
    pub(crate) fn register(registry: &Registry) -> Result<Self, prometheus::Error> {
        let requests = IntCounterVec::new(
            Opts::new("hearth_http_requests_total", "Requests answered."),
            &["method", "route", "status"],
        )?;
        // `rate()` misses whatever a series holds at its first sample, so alerts use these, which start at zero.
        let responses = IntCounterVec::new(
            Opts::new(
                "hearth_http_responses_total",
                "Responses by status class, excluding health checks and metrics.",
            ),
            &["class"],
        )?;
        registry.register(Box::new(responses.clone()))?;
        let responses = CLASSES.map(|class| responses.with_label_values(&[class]));
        let buckets = prometheus::exponential_buckets(0.000_1, 2.0, 18)?;
        let exemplars = Exemplars::new(DURATION_SECONDS, &["method", "route"], buckets.clone());
        let duration_seconds = HistogramVec::new(
            HistogramOpts::new(
                DURATION_SECONDS,
                "Time from reading the head of a request until its answer began, with what a refusal was held back.",
            )
            .buckets(buckets),
            &["method", "route"],
        )?;
        let in_flight = IntGauge::new("hearth_http_in_flight", "Requests in progress.")?;
        let connections = IntGauge::new("hearth_http_connections", "Client connections open.")?;
        let waiting = IntGauge::new(
            "hearth_http_waiting",
            "Requests that wait until others are done: what http.waiting_max bounds.",
        )?;
        let buffer_bytes = IntGauge::new(
            "hearth_http_buffer_bytes",
            "Memory taken for bodies of requests and for large answers: what http.buffer_bytes_max bounds.",
        )?;
        registry.register(Box::new(waiting.clone()))?;
        registry.register(Box::new(buffer_bytes.clone()))?;
        registry.register(Box::new(connections.clone()))?;
        registry.register(Box::new(requests.clone()))?;
        registry.register(Box::new(duration_seconds.clone()))?;
        registry.register(Box::new(in_flight.clone()))?;
        let refusals = Refusals::register(registry)?;
        let exemplars = Arc::new(exemplars);
        Ok(Self {
            requests,
            responses,
            duration_seconds,
            exemplars,
            in_flight,
            connections,
            refusals,
            waiting,
            buffer_bytes,
        })
    }

    /// Brings up to date what nobody counts while requests come and go.
    pub(crate) fn observe(&self, store: &Gate) {
        self.waiting.set(i64::try_from(store.waiting()).unwrap_or(i64::MAX));
        self.buffer_bytes.set(i64::try_from(store.buffers.held_bytes()).unwrap_or(i64::MAX));
    }

    /// The handles of one route.
    pub(crate) fn route(&self, template: &str) -> RouteMetrics {
        RouteMetrics {
            template: template.into(),
            requests: self.requests.clone(),
            responses: (!PROBE_ROUTES.contains(&template)).then(|| self.responses.clone()),
            duration_seconds: self.duration_seconds.clone(),
            exemplars: Arc::clone(&self.exemplars),
            handles: Default::default(),
        }
    }
}

/// The metrics of one route. Looking a label set up hashes three strings under a lock, so each is
/// looked up once; what never happened has no series.
pub(crate) struct RouteMetrics {
    pub(crate) template: Box<str>,
    requests: IntCounterVec,
    responses: Option<[IntCounter; CLASSES.len()]>,
    duration_seconds: HistogramVec,
    exemplars: Arc<Exemplars>,
    /// By method.
    handles: [OnceLock<Handles>; METHODS.len()],
}

struct Handles {
    duration_seconds: Histogram,
    /// By status.
    requests: [OnceLock<IntCounter>; STATUSES.len()],
}

impl RouteMetrics {
    /// Creates the latency series of `method` at zero, so that alerts see its first slow requests.
    pub(crate) fn initialize(&self, method: &Method) {
        self.handles(method_index(Some(method)));
    }

    fn handles(&self, method: usize) -> &Handles {
        self.handles[method].get_or_init(|| Handles {
            duration_seconds: self
                .duration_seconds
                .with_label_values(&[METHODS[method], self.template.as_ref()]),
            requests: Default::default(),
        })
    }

    /// Counts one answer; `method` is `None` when the request could not be read that far, and `trace` when nobody
    /// traces it.
    pub(crate) fn count(
        &self,
        method: Option<&Method>,
        status: StatusCode,
        elapsed: Duration,
        trace: Option<TraceContext>,
    ) {
        let method = method_index(method);
        let handles = self.handles(method);
        if let Some(responses) = &self.responses {
            responses[class_index(status)].inc();
        }
        handles.duration_seconds.observe(elapsed.as_secs_f64());
        if let Some(trace) = trace {
            self.exemplars.note(&[METHODS[method], &self.template], elapsed.as_secs_f64(), trace);
        }
        let look_up =
            || self.requests.with_label_values(&[METHODS[method], self.template.as_ref(), status.as_str()]);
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

/// What a method is called where names must stay few.
pub(crate) fn method_label(method: &Method) -> &'static str {
    METHODS[method_index(Some(method))]
}

fn method_index(method: Option<&Method>) -> usize {
    match method {
        Some(&Method::GET) => 0,
        Some(&Method::HEAD) => 1,
        Some(&Method::PUT) => 2,
        Some(&Method::POST) => 3,
        Some(&Method::DELETE) => 4,
        Some(&Method::OPTIONS) => 5,
        _ => 6,
    }
}

#[cfg(test)]
mod tests {
    use hearth_monitoring::registry;

    use super::*;

    #[test]
    fn each_answer_is_counted_once_under_bounded_labels() {
        let registry = Registry::new();
        let route = HttpMetrics::register(&registry).unwrap().route("/v1/kv/{*key}");
        let long = Method::from_bytes(b"BREW").unwrap();
        for method in [Some(&Method::GET), Some(&Method::GET), Some(&long), None] {
            route.count(method, StatusCode::OK, Duration::from_millis(1), None);
        }
        route.count(Some(&Method::GET), StatusCode::IM_A_TEAPOT, Duration::ZERO, None);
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
