//! Counts the spans that the SDK's batch processor sends, fails to send or has no capacity for.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use hearthdb_monitoring::metrics::counter_vec;
use hearthdb_monitoring::traces::{SHUTDOWN_TIMEOUT, TraceOptions};
use opentelemetry::Context;
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::error::OTelSdkResult;
use opentelemetry_sdk::trace::{
    BatchConfigBuilder, BatchSpanProcessor, Span, SpanData, SpanExporter, SpanProcessor,
};
use prometheus::{IntCounter, Registry};

use crate::otlp::client::{CollectorClient, Loss};

/// Maximum number of queued spans.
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
    stats: Arc<ExportStats>,
}

impl SpanQueue {
    /// Creates a queue for `exporter`, which sends its requests with `client`.
    pub(super) fn new(
        options: &TraceOptions,
        exporter: impl SpanExporter + 'static,
        client: CollectorClient,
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
        let counting = CountingExporter { exporter, client, stats: Arc::clone(&stats) };
        Ok(Self { processor: BatchSpanProcessor::new(counting, batch_config), stats })
    }
}

impl SpanProcessor for SpanQueue {
    fn on_start(&self, _: &mut Span, _: &Context) {}

    /// Queues `span` for export, or drops it if the queue is full.
    fn on_end(&self, span: SpanData) {
        if self.stats.queued.fetch_add(1, Ordering::Relaxed) >= QUEUE_SPANS_MAX {
            self.stats.queued.fetch_sub(1, Ordering::Relaxed);
            self.stats.dropped.inc();
            return;
        }
        self.processor.on_end(span);
    }

    fn force_flush(&self) -> OTelSdkResult {
        self.processor.force_flush()
    }

    /// A provider that is dropped without a shutdown would otherwise wait for five seconds.
    fn shutdown_with_timeout(&self, timeout: Duration) -> OTelSdkResult {
        self.processor.shutdown_with_timeout(timeout.min(SHUTDOWN_TIMEOUT))
    }

    fn set_resource(&mut self, resource: &Resource) {
        self.processor.set_resource(resource);
    }
}

/// An exporter that counts sent and failed spans.
#[derive(Debug)]
struct CountingExporter<E> {
    exporter: E,
    client: CollectorClient,
    stats: Arc<ExportStats>,
}

impl<E: SpanExporter> SpanExporter for CountingExporter<E> {
    async fn export(&self, batch: Vec<SpanData>) -> OTelSdkResult {
        let spans = batch.len();
        let result = self.exporter.export(batch).await;
        let ExportStats { queued, sent, failed, is_failing, endpoint, .. } = &*self.stats;
        queued.fetch_sub(spans, Ordering::Relaxed);
        let loss = self.client.take_loss().or_else(|| {
            result.as_ref().err().map(|error| Loss { spans: u64::MAX, reason: error.to_string() })
        });
        let lost_spans = loss.as_ref().map_or(0, |loss| loss.spans.min(spans as u64));
        failed.inc_by(lost_spans);
        sent.inc_by(spans as u64 - lost_spans);
        // Log only when the status changes.
        match (&loss, is_failing.swap(loss.is_some(), Ordering::Relaxed)) {
            (Some(loss), false) => {
                tracing::warn!(
                    error = %loss.reason,
                    collector = endpoint,
                    "failed to export spans to the collector; traces are being dropped"
                );
            }
            (None, true) => tracing::info!(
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
    use std::time::Instant;

    use opentelemetry::trace::{Tracer, TracerProvider};
    use opentelemetry_sdk::error::OTelSdkError;
    use opentelemetry_sdk::trace::SdkTracerProvider;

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

    #[tokio::test]
    async fn unexported_spans_are_counted_and_do_not_block() {
        let options = TraceOptions {
            endpoint: "http://127.0.0.1:9/v1/traces".to_owned(),
            sample_percent: 100.0,
            node: "n1".to_owned(),
            version: "1.2.3",
        };
        let queue = SpanQueue::new(&options, Unreachable, CollectorClient::new(), &Registry::new())
            .unwrap();
        let stats = Arc::clone(&queue.stats);
        let provider = SdkTracerProvider::builder().with_span_processor(queue).build();
        let tracer = provider.tracer("test");
        let total = 20_000;
        for _ in 0..total {
            drop(tracer.start("request"));
        }
        let ExportStats { queued, sent, failed, dropped, .. } = &*stats;
        assert!(queued.load(Ordering::Relaxed) <= QUEUE_SPANS_MAX);
        let deadline = Instant::now() + Duration::from_secs(60);
        while failed.get() + dropped.get() < total && Instant::now() < deadline {
            std::thread::sleep(Duration::from_millis(10));
        }
        assert_eq!(sent.get(), 0);
        assert!(dropped.get() > 0);
        assert_eq!(failed.get() + dropped.get(), total);
    }
}
