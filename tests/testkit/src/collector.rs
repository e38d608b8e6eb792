//! A trace collector for tests that accepts OTLP over HTTP and keeps all spans in memory.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use anyhow::Result;
use http::{Request, Response, StatusCode};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use opentelemetry_proto::tonic::collector::trace::v1::ExportTraceServiceRequest;
use opentelemetry_proto::tonic::common::v1::any_value::Value;
use opentelemetry_proto::tonic::common::v1::{AnyValue, KeyValue};
use opentelemetry_proto::tonic::trace::v1::span::SpanKind;
use opentelemetry_proto::tonic::trace::v1::status::StatusCode as SpanStatus;
use parking_lot::Mutex;
use prost::Message;
use tokio::net::TcpListener;
use tokio::task::JoinHandle;

/// Attribute values by name, formatted as text.
type Attributes = BTreeMap<String, String>;

/// A span received by the collector.
#[derive(Clone, Debug)]
pub struct Span {
    /// Span name.
    pub name: String,
    /// Name of the node that reported the span.
    pub node: String,
    /// Trace ID in hexadecimal.
    pub trace_id: String,
    /// The W3C `tracestate`.
    pub trace_state: String,
    /// Span ID.
    pub id: Vec<u8>,
    /// ID of the parent span. Empty for a root span.
    pub parent_id: Vec<u8>,
    /// Span kind, such as client or server.
    pub kind: SpanKind,
    /// Start and end time, in nanoseconds since the Unix epoch.
    pub time_ns: (u64, u64),
    /// Whether the span has an error status.
    pub has_failed: bool,
    /// Span attributes.
    pub attributes: Attributes,
}

/// A server that collects spans until it is dropped.
pub struct Collector {
    address: SocketAddr,
    spans: Arc<Mutex<Vec<Span>>>,
    task: JoinHandle<()>,
}

impl Drop for Collector {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Collector {
    /// Listens on a free port.
    ///
    /// # Errors
    /// Fails if no port can be bound.
    pub async fn start() -> Result<Self> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        let (address, spans) = (listener.local_addr()?, Arc::default());
        let shared_spans = Arc::clone(&spans);
        let task = tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let spans = Arc::clone(&shared_spans);
                let service = service_fn(move |request| handle_export(Arc::clone(&spans), request));
                // The task exits when the node disconnects.
                tokio::spawn(http1::Builder::new().serve_connection(TokioIo::new(stream), service));
            }
        });
        Ok(Self { address, spans, task })
    }

    /// Returns the flag that makes a node export its traces to this collector.
    pub fn trace_endpoint_flag(&self) -> String {
        format!("--trace-endpoint=http://{}", self.address)
    }

    /// Returns the spans received so far, optionally only those of one trace.
    pub fn spans(&self, trace_id: Option<&str>) -> Vec<Span> {
        let spans = self.spans.lock();
        spans.iter().filter(|span| trace_id.is_none_or(|id| span.trace_id == id)).cloned().collect()
    }
}

async fn handle_export(
    spans: Arc<Mutex<Vec<Span>>>,
    request: Request<Incoming>,
) -> Result<Response<String>, !> {
    let is_expected = request.uri().path() == "/v1/traces"
        && request.headers()["content-type"] == "application/x-protobuf";
    let body = request.into_body().collect().await.map_or_default(|body| body.to_bytes());
    let mut response = Response::new(String::new());
    match ExportTraceServiceRequest::decode(body) {
        Ok(export) if is_expected => {
            spans.lock().extend(extract_spans(export));
        }
        _ => *response.status_mut() = StatusCode::BAD_REQUEST,
    }
    Ok(response)
}

fn extract_spans(export: ExportTraceServiceRequest) -> Vec<Span> {
    let mut spans = Vec::new();
    for node_spans in export.resource_spans {
        let resource_attributes =
            attributes(node_spans.resource.map_or_default(|resource| resource.attributes));
        let node = resource_attributes.get("service.instance.id").cloned().unwrap_or_default();
        for span in node_spans.scope_spans.into_iter().flat_map(|scope| scope.spans) {
            spans.push(Span {
                node: node.clone(),
                trace_id: hex::encode(&span.trace_id),
                kind: span.kind(),
                time_ns: (span.start_time_unix_nano, span.end_time_unix_nano),
                has_failed: span.status.is_some_and(|status| status.code() == SpanStatus::Error),
                name: span.name,
                trace_state: span.trace_state,
                id: span.span_id,
                parent_id: span.parent_span_id,
                attributes: attributes(span.attributes),
            });
        }
    }
    spans
}

fn attributes(pairs: Vec<KeyValue>) -> Attributes {
    let text = |value: Option<AnyValue>| match value.and_then(|value| value.value) {
        Some(Value::StringValue(text)) => text,
        Some(Value::IntValue(number)) => number.to_string(),
        other => format!("{other:?}"),
    };
    pairs.into_iter().map(|pair| (pair.key, text(pair.value))).collect()
}
