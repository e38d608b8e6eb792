//! Exports spans to the collector in batches.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use http::Uri;
use http::uri::Scheme;
use opentelemetry::KeyValue;
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::error::OTelSdkResult;
use opentelemetry_sdk::resource::EnvResourceDetector;
use opentelemetry_sdk::trace::{
    BatchConfigBuilder, BatchSpanProcessor, SpanData, SpanExporter, SpanProcessor,
};
use prometheus::{IntCounter, Registry};

use crate::metrics::counter_vec;

/// Maximum number of queued spans, about 4 MiB.
const QUEUE_SPANS_MAX: usize = 8192;
/// Maximum number of spans per request to the collector.
const BATCH_SPANS_MAX: usize = 512;
/// Maximum time that a span waits for its batch to be sent.
const BATCH_INTERVAL: Duration = Duration::from_secs(1);
/// The default port and path for OTLP over HTTP:
/// <https://opentelemetry.io/docs/specs/otlp/#otlphttp-request>.
const DEFAULT_PORT: u16 = 4318;
const DEFAULT_PATH: &str = "/v1/traces";

/// The tracing configuration.
#[derive(Debug, Clone)]
pub struct TraceOptions {
    /// The collector's URL, as returned by [`parse_collector_url`].
    pub endpoint: String,
    /// Percentage of requests to sample, among those that carry no sampling decision.
    pub sample_percent: f64,
    /// The name of this node.
    pub node: String,
    /// The version of the binary.
    pub version: &'static str,
}

/// Parses `http://HOST[:DEFAULT_PORT][/DEFAULT_PATH]` into a complete collector URL, using the
/// default port and path if omitted.
///
/// # Errors
/// Returns a short description of the problem.
pub fn parse_collector_url(text: &str) -> Result<String, String> {
    let uri: Uri = text
        .parse()
        .map_err(|error| format!("{error}. Use a URL such as http://127.0.0.1:{DEFAULT_PORT}"))?;
    if uri.scheme() != Some(&Scheme::HTTP) {
        return Err(
            "must begin with http://. For TLS, run a local collector that forwards the spans"
                .to_owned(),
        );
    }
    let authority = uri.authority().filter(|authority| !authority.as_str().contains('@'));
    let host = authority.map(|authority| authority.host()).filter(|host| !host.is_empty());
    let Some(host) = host else {
        return Err("must have a host and must not include user information".to_owned());
    };
    let path = if uri.path() == "/" { DEFAULT_PATH } else { uri.path() };
    Ok(format!("http://{host}:{}{path}", uri.port_u16().unwrap_or(DEFAULT_PORT)))
}

/// Counters and status of the span export.
#[derive(Debug)]
struct ExportStats {
    queued: AtomicUsize,
    sent: IntCounter,
    failed: IntCounter,
    dropped: IntCounter,
    is_failing: AtomicBool,
    endpoint: String,
}

/// The queue of finished spans awaiting export.
#[derive(Debug)]
pub(super) struct SpanQueue {
    processor: BatchSpanProcessor,
    stats: Arc<ExportStats>,
}

impl SpanQueue {
    pub(super) fn new(
        options: &TraceOptions,
        exporter: impl SpanExporter + 'static,
        registry: &Registry,
    ) -> prometheus::Result<Self> {
        let spans = counter_vec(
            registry,
            "hearth_trace_spans_total",
            "Number of spans by result: sent to the collector, failed to send, or dropped \
             because the queue was full.",
            &["result"],
        )?;
        let stats = Arc::new(ExportStats {
            queued: AtomicUsize::new(0),
            sent: spans.with_label_values(&["sent"]),
            failed: spans.with_label_values(&["failed"]),
            dropped: spans.with_label_values(&["dropped"]),
            is_failing: AtomicBool::new(false),
            endpoint: options.endpoint.clone(),
        });
        let batch_config = BatchConfigBuilder::default()
            .with_max_queue_size(QUEUE_SPANS_MAX)
            .with_max_export_batch_size(BATCH_SPANS_MAX)
            .with_scheduled_delay(BATCH_INTERVAL)
            .build();
        let counting = CountingExporter { exporter, stats: Arc::clone(&stats) };
        let mut processor = BatchSpanProcessor::new(counting, batch_config);
        let attributes = [
            KeyValue::new("service.version", options.version),
            KeyValue::new("service.instance.id", options.node.clone()),
        ];
        // Later sources take precedence. The detector reads `OTEL_RESOURCE_ATTRIBUTES`.
        let name = std::env::var("OTEL_SERVICE_NAME").ok().filter(|name| !name.is_empty());
        let resource = Resource::builder()
            .with_service_name("hearth")
            .with_attributes(attributes)
            .with_detector(Box::new(EnvResourceDetector::new()))
            .with_attributes(name.map(|name| KeyValue::new("service.name", name)))
            .build();
        processor.set_resource(&resource);
        Ok(Self { processor, stats })
    }

    /// Queues `span` for export, or drops it if the queue is full.
    pub(super) fn push(&self, span: SpanData) {
        if self.stats.queued.fetch_add(1, Ordering::Relaxed) >= QUEUE_SPANS_MAX {
            self.stats.queued.fetch_sub(1, Ordering::Relaxed);
            self.stats.dropped.inc();
            return;
        }
        self.processor.on_end(span);
    }

    pub(super) fn close(&self, timeout: Duration) {
        if let Err(error) = self.processor.shutdown_with_timeout(timeout) {
            tracing::debug!(%error, "failed to export the remaining spans");
        }
    }
}

/// An exporter that counts sent and failed spans.
#[derive(Debug)]
struct CountingExporter<E> {
    exporter: E,
    stats: Arc<ExportStats>,
}

impl<E: SpanExporter> SpanExporter for CountingExporter<E> {
    async fn export(&self, batch: Vec<SpanData>) -> OTelSdkResult {
        let spans = batch.len();
        let result = self.exporter.export(batch).await;
        let ExportStats { queued, sent, failed, is_failing, endpoint, .. } = &*self.stats;
        queued.fetch_sub(spans, Ordering::Relaxed);
        let has_failed = result.is_err();
        let counter = if has_failed { failed } else { sent };
        counter.inc_by(spans as u64);
        // Log only when the status changes.
        match (&result, is_failing.swap(has_failed, Ordering::Relaxed)) {
            (Err(error), false) => {
                tracing::warn!(
                    %error,
                    collector = endpoint,
                    "failed to export spans to the collector; traces are being dropped"
                );
            }
            (Ok(()), true) => tracing::info!(
                collector = endpoint,
                "exporting spans to the collector has recovered"
            ),
            _ => {}
        }
        result
    }

    fn shutdown_with_timeout(&self, timeout: Duration) -> OTelSdkResult {
        self.exporter.shutdown_with_timeout(timeout)
    }

    fn set_resource(&mut self, resource: &Resource) {
        self.exporter.set_resource(resource);
    }
}
