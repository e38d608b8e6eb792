//! Exports spans to the collector in batches.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, SystemTime};

use hearthdb_monitoring::metrics::counter_vec;
use hearthdb_monitoring::traces::{AttributeValue, SpanKind, SpanRecord, SpanSink, TraceOptions};
use opentelemetry::trace::{self, SpanContext, SpanId, Status, TraceFlags, TraceState};
use opentelemetry::{InstrumentationScope, KeyValue};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::error::OTelSdkResult;
use opentelemetry_sdk::resource::EnvResourceDetector;
use opentelemetry_sdk::trace::{
    BatchConfigBuilder, BatchSpanProcessor, SpanData, SpanEvents, SpanExporter, SpanLinks,
    SpanProcessor,
};
use prometheus::{IntCounter, Registry};

/// Maximum number of queued spans, about 4 MiB.
const QUEUE_SPANS_MAX: usize = 8192;
/// Maximum number of spans per request to the collector.
const BATCH_SPANS_MAX: usize = 512;
/// Maximum time that a span waits for its batch to be sent.
const BATCH_INTERVAL: Duration = Duration::from_secs(1);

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
    scope: InstrumentationScope,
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
        let scope = InstrumentationScope::builder("hearth").with_version(options.version).build();
        Ok(Self { processor, scope, stats })
    }

    fn convert(&self, span: SpanRecord) -> SpanData {
        let attributes = span.attributes.into_iter().map(|(name, value)| match value {
            AttributeValue::Integer(number) => KeyValue::new(name, number),
            AttributeValue::Text(text) => KeyValue::new(name, text),
        });
        SpanData {
            span_context: SpanContext::new(
                span.context.trace_id.into(),
                span.context.span_id.into(),
                TraceFlags::SAMPLED,
                false,
                TraceState::default(),
            ),
            parent_span_id: span.parent_id.map_or(SpanId::INVALID, SpanId::from),
            parent_span_is_remote: span.kind == SpanKind::Server && span.parent_id.is_some(),
            span_kind: match span.kind {
                SpanKind::Internal => trace::SpanKind::Internal,
                SpanKind::Client => trace::SpanKind::Client,
                SpanKind::Server => trace::SpanKind::Server,
            },
            name: span.name,
            start_time: span.start_time,
            end_time: SystemTime::now(),
            attributes: attributes.collect(),
            dropped_attributes_count: 0,
            events: SpanEvents::default(),
            links: SpanLinks::default(),
            status: span.error.map_or(Status::Unset, Status::error),
            instrumentation_scope: self.scope.clone(),
        }
    }
}

impl SpanSink for SpanQueue {
    /// Queues `span` for export, or drops it if the queue is full.
    fn push(&self, span: SpanRecord) {
        if self.stats.queued.fetch_add(1, Ordering::Relaxed) >= QUEUE_SPANS_MAX {
            self.stats.queued.fetch_sub(1, Ordering::Relaxed);
            self.stats.dropped.inc();
            return;
        }
        self.processor.on_end(self.convert(span));
    }

    fn close(&self, timeout: Duration) {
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

#[cfg(test)]
mod tests {
    use hearthdb_monitoring::traces::TraceContext;
    use opentelemetry_sdk::error::OTelSdkError;

    use super::*;

    /// An exporter whose collector is slow and then fails.
    #[derive(Debug)]
    struct Unreachable;

    impl SpanExporter for Unreachable {
        async fn export(&self, _: Vec<SpanData>) -> OTelSdkResult {
            std::thread::sleep(Duration::from_millis(100));
            Err(OTelSdkError::Timeout(Duration::from_millis(100)))
        }
    }

    #[test]
    fn unexported_spans_are_counted_and_do_not_block() {
        let options = TraceOptions {
            endpoint: "http://127.0.0.1:9/v1/traces".to_owned(),
            sample_percent: 100.0,
            node: "n1".to_owned(),
            version: "1.2.3",
        };
        let queue = SpanQueue::new(&options, Unreachable, &Registry::new()).unwrap();
        let total = 20_000;
        for span_id in 1..=total {
            queue.push(SpanRecord {
                name: "request".into(),
                kind: SpanKind::Server,
                context: TraceContext { trace_id: 1, span_id },
                parent_id: None,
                start_time: SystemTime::now(),
                attributes: Vec::new(),
                error: None,
            });
        }
        queue.close(Duration::from_secs(60));
        let ExportStats { sent, failed, dropped, .. } = &*queue.stats;
        assert_eq!(sent.get(), 0);
        assert!(dropped.get() > 0);
        assert_eq!(failed.get() + dropped.get(), total);
    }
}
