//! The exporter that sends spans to a collector, using OTLP over HTTP.

mod client;
pub(crate) mod layer;
mod queue;

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use hearthdb_monitoring::traces::{TraceOptions, Tracer};
use opentelemetry::KeyValue;
use opentelemetry_otlp::{Protocol, SpanExporter, WithExportConfig, WithHttpConfig};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::resource::{
    EnvResourceDetector, ResourceDetector, TelemetryResourceDetector,
};
use opentelemetry_sdk::trace::{Sampler, SdkTracerProvider};
use percent_encoding::percent_decode_str;
use prometheus::Registry;

use crate::otlp::client::CollectorClient;
use crate::otlp::layer::NodeExporter;
use crate::otlp::queue::SpanQueue;

/// Timeout for one batch. The exporter retries three times, each after a `Retry-After` of up to 30 s. If
/// that wait did not fit, it would give up and send the next batch at once.
const EXPORT_TIMEOUT: Duration = Duration::from_mins(2);

/// Returns a tracer whose exporter uses the current Tokio runtime. An unreachable collector is detected
/// only when the first spans are exported.
///
/// # Errors
/// Fails on invalid settings, some of which may come from `OTEL_EXPORTER_OTLP_…` variables.
pub(crate) fn tracer(options: &TraceOptions, registry: &Registry) -> anyhow::Result<Arc<Tracer>> {
    let client = CollectorClient::new();
    let exporter = SpanExporter::builder()
        .with_http()
        .with_http_client(client.clone())
        .with_protocol(Protocol::HttpBinary)
        .with_endpoint(&options.endpoint)
        .with_timeout(EXPORT_TIMEOUT)
        .build()
        .context("failed to create the trace exporter")?;
    let provider = SdkTracerProvider::builder()
        // The `Tracer` has sampled a request before its first span is created.
        .with_sampler(Sampler::AlwaysOn)
        .with_resource(resource(options))
        .with_span_processor(SpanQueue::new(options, exporter, client, registry)?)
        .build();
    if !layer::is_installed() {
        tracing::warn!(
            "trace.endpoint is set, but the program's tracing subscriber exports no spans. Add \
             hearth::trace_layer() to it, without a global filter that disables the level info"
        );
    }
    Ok(Tracer::new(options.sample_percent, NodeExporter::new(provider, options.version)))
}

/// Returns the attributes that identify this node in its spans.
fn resource(options: &TraceOptions) -> Resource {
    let attributes = [
        KeyValue::new("service.version", options.version),
        KeyValue::new("service.instance.id", options.node.clone()),
    ];
    // The detector splits `OTEL_RESOURCE_ATTRIBUTES`, but leaves it percent-encoded.
    let encoded = EnvResourceDetector::new().detect();
    let decode = |text: &str| percent_decode_str(text).decode_utf8_lossy().into_owned();
    let decoded = (encoded.iter())
        .map(|(key, value)| KeyValue::new(decode(key.as_str()), decode(&value.as_str())));
    let name = std::env::var("OTEL_SERVICE_NAME").ok().filter(|name| !name.is_empty());
    // Later sources take precedence.
    Resource::builder_empty()
        .with_detector(Box::new(TelemetryResourceDetector))
        .with_service_name("hearth")
        .with_attributes(attributes)
        .with_attributes(decoded)
        .with_attributes(name.map(|name| KeyValue::new("service.name", name)))
        .build()
}
