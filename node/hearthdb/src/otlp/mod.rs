//! The exporter that sends spans to a collector, using OTLP over HTTP.

pub(crate) mod layer;
mod queue;

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use async_trait::async_trait;
use hearthdb_monitoring::traces::{TraceOptions, Tracer};
use opentelemetry::KeyValue;
use opentelemetry_http::hyper::HyperClient;
use opentelemetry_http::{Bytes, HttpClient, HttpError, Request, Response};
use opentelemetry_otlp::{Protocol, RetryPolicy, SpanExporter, WithExportConfig, WithHttpConfig};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::resource::EnvResourceDetector;
use opentelemetry_sdk::trace::{Sampler, SdkTracerProvider};
use prometheus::Registry;
use tokio::runtime::Handle;

use crate::otlp::layer::NodeExporter;
use crate::otlp::queue::SpanQueue;

/// Timeout for one request to the collector.
const COLLECTOR_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns a tracer whose exporter uses the current Tokio runtime. An unreachable collector is detected
/// only when the first spans are exported.
///
/// # Errors
/// Fails on invalid settings, some of which may come from `OTEL_EXPORTER_OTLP_…` variables.
pub(crate) fn tracer(options: &TraceOptions, registry: &Registry) -> anyhow::Result<Arc<Tracer>> {
    let client = RuntimeHttpClient {
        client: HyperClient::with_default_connector(COLLECTOR_TIMEOUT, None),
        runtime: Handle::current(),
    };
    let exporter = SpanExporter::builder()
        .with_http()
        .with_http_client(client)
        .with_protocol(Protocol::HttpBinary)
        .with_endpoint(&options.endpoint)
        .with_timeout(COLLECTOR_TIMEOUT)
        // Retry only once, because retries delay both the next batch and shutdown.
        .with_retry_policy(RetryPolicy::default().with_max_retries(1))
        .build()
        .context("failed to create the trace exporter")?;
    let provider = SdkTracerProvider::builder()
        // The `Tracer` has sampled a request before its first span is created.
        .with_sampler(Sampler::AlwaysOn)
        .with_resource(resource(options))
        .with_span_processor(SpanQueue::new(options, exporter, registry)?)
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
    // Later sources take precedence. The detector reads `OTEL_RESOURCE_ATTRIBUTES`.
    let name = std::env::var("OTEL_SERVICE_NAME").ok().filter(|name| !name.is_empty());
    Resource::builder()
        .with_service_name("hearth")
        .with_attributes(attributes)
        .with_detector(Box::new(EnvResourceDetector::new()))
        .with_attributes(name.map(|name| KeyValue::new("service.name", name)))
        .build()
}

/// An HTTP client that runs its requests on the Tokio runtime, because the batch export thread has
/// none.
#[derive(Debug)]
struct RuntimeHttpClient {
    client: HyperClient,
    runtime: Handle,
}

#[async_trait]
impl HttpClient for RuntimeHttpClient {
    async fn send_bytes(&self, request: Request<Bytes>) -> Result<Response<Bytes>, HttpError> {
        let client = self.client.clone();
        self.runtime.spawn(async move { client.send_bytes(request).await }).await?
    }
}
