//! A collector of traces: takes OTLP over HTTP and keeps every span in memory, for tests.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::{Arc, Mutex, PoisonError};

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
use prost::Message;
use tokio::net::TcpListener;
use tokio::task::JoinHandle;

/// Attributes by their names, as texts.
type Attributes = BTreeMap<String, String>;

/// A span as it arrived.
#[derive(Clone, Debug)]
pub struct Span {
    /// What it is called.
    pub name: String,
    /// Who told of it: the name of a node.
    pub node: String,
    /// Of the trace that it belongs to, in hexadecimal.
    pub trace_id: String,
    /// Its own id.
    pub id: Vec<u8>,
    /// Of the span that it is a part of; empty for the first of a trace.
    pub parent_id: Vec<u8>,
    /// Which side of a request it is.
    pub kind: SpanKind,
    /// From when until when, in nanoseconds since the Unix epoch.
    pub time_ns: (u64, u64),
    /// Whether it says that it failed.
    pub has_failed: bool,
    /// What else it says.
    pub attributes: Attributes,
}

/// Takes spans until it is dropped.
pub struct Collector {
    address: SocketAddr,
    spans: Arc<Mutex<Vec<Span>>>,
    serving: JoinHandle<()>,
}

impl Drop for Collector {
    fn drop(&mut self) {
        self.serving.abort();
    }
}

impl Collector {
    /// Listens on a free port.
    ///
    /// # Errors
    /// When there is none.
    pub async fn start() -> Result<Self> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        let (address, spans) = (listener.local_addr()?, Arc::default());
        let taken = Arc::clone(&spans);
        let serving = tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let spans = Arc::clone(&taken);
                let service = service_fn(move |request| take(Arc::clone(&spans), request));
                // It ends with its node.
                tokio::spawn(http1::Builder::new().serve_connection(TokioIo::new(stream), service));
            }
        });
        Ok(Self { address, spans, serving })
    }

    /// The flag of a node that has its traces sent here.
    #[must_use]
    pub fn flag(&self) -> String {
        format!("--trace-endpoint=http://{}", self.address)
    }

    /// All that has arrived, of one trace or of all.
    #[must_use]
    pub fn spans(&self, trace_id: Option<&str>) -> Vec<Span> {
        let spans = self.spans.lock().unwrap_or_else(PoisonError::into_inner);
        spans.iter().filter(|span| trace_id.is_none_or(|wanted| span.trace_id == wanted)).cloned().collect()
    }
}

async fn take(
    spans: Arc<Mutex<Vec<Span>>>,
    request: Request<Incoming>,
) -> Result<Response<String>, Infallible> {
    let is_expected =
        request.uri().path() == "/v1/traces" && request.headers()["content-type"] == "application/x-protobuf";
    let body = request.into_body().collect().await.map(|body| body.to_bytes()).unwrap_or_default();
    let mut answer = Response::new(String::new());
    match ExportTraceServiceRequest::decode(body) {
        Ok(told) if is_expected => {
            spans.lock().unwrap_or_else(PoisonError::into_inner).extend(read(told));
        }
        _ => *answer.status_mut() = StatusCode::BAD_REQUEST,
    }
    Ok(answer)
}

fn read(told: ExportTraceServiceRequest) -> Vec<Span> {
    let mut spans = Vec::new();
    for of_node in told.resource_spans {
        let about = attributes(of_node.resource.map(|resource| resource.attributes).unwrap_or_default());
        let node = about.get("service.instance.id").cloned().unwrap_or_default();
        for span in of_node.scope_spans.into_iter().flat_map(|scope| scope.spans) {
            spans.push(Span {
                node: node.clone(),
                trace_id: span.trace_id.iter().map(|byte| format!("{byte:02x}")).collect(),
                kind: span.kind(),
                time_ns: (span.start_time_unix_nano, span.end_time_unix_nano),
                has_failed: span.status.is_some_and(|status| status.code() == SpanStatus::Error),
                name: span.name,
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
