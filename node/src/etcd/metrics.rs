//! Call counts and latencies of the etcd API.

use std::sync::OnceLock;
use std::time::Duration;

use prometheus::{
    Histogram, HistogramOpts, HistogramVec, IntCounter, IntCounterVec, Opts, Registry,
};
use tonic::Code;

/// The number of gRPC status codes.
const CODES: usize = Code::Unauthenticated as usize + 1;

/// Call counts and latencies, labelled by the names in the method table.
pub(crate) struct EtcdMetrics {
    requests: IntCounterVec,
    duration_seconds: HistogramVec,
}

impl EtcdMetrics {
    pub(crate) fn register(registry: &Registry) -> Result<Self, prometheus::Error> {
        let requests = IntCounterVec::new(
            Opts::new(
                "hearth_etcd_requests_total",
                "Number of calls of the etcd API, by gRPC status code. A stream is counted when it \
                 opens.",
            ),
            &["method", "code"],
        )?;
        let duration_seconds = HistogramVec::new(
            HistogramOpts::new(
                "hearth_etcd_request_duration_seconds",
                "Time from reading the headers of a call of the etcd API to the start of its \
                 response.",
            )
            .buckets(prometheus::exponential_buckets(0.000_1, 2.0, 18)?),
            &["method"],
        )?;
        registry.register(Box::new(requests.clone()))?;
        registry.register(Box::new(duration_seconds.clone()))?;
        // One series at zero, so that dashboards can tell an unused API from a missing metric.
        requests.with_label_values(&["Range", "Ok"]);
        duration_seconds.with_label_values(&["Range"]);
        Ok(Self { requests, duration_seconds })
    }

    pub(super) fn for_method(&self, name: &'static str) -> MethodMetrics {
        MethodMetrics {
            name,
            families: Self {
                requests: self.requests.clone(),
                duration_seconds: self.duration_seconds.clone(),
            },
            requests: Default::default(),
            duration_seconds: OnceLock::new(),
        }
    }
}

/// The cached metric handles of one method. A label set that never occurs has no series.
pub(super) struct MethodMetrics {
    pub(super) name: &'static str,
    families: EtcdMetrics,
    /// Counters, indexed by status code.
    requests: [OnceLock<IntCounter>; CODES],
    duration_seconds: OnceLock<Histogram>,
}

impl MethodMetrics {
    pub(super) fn record(&self, code: Code, elapsed: Duration) {
        let (name, families) = (self.name, &self.families);
        self.requests[code as usize]
            .get_or_init(|| {
                families.requests.with_label_values(&[name, format!("{code:?}").as_str()])
            })
            .inc();
        self.duration_seconds
            .get_or_init(|| families.duration_seconds.with_label_values(&[name]))
            .observe(elapsed.as_secs_f64());
    }
}
