//! Distributed request tracing, exported to an OpenTelemetry collector.
//!
//! **Design.** A request is traced if its client asks for it with `traceparent`, or if it is
//! sampled at random. A traced request is handled inside [`with_context`], so that any code on its
//! path can look up the [`current`] [`TraceContext`] and start a child span. The context is
//! propagated when a request is forwarded to another node. A dedicated thread exports finished
//! spans to the collector in batches.
//!
//! **Invariants.**
//! - Ending a span never blocks. If the export queue is full, the span is dropped and counted.
//! - An untraced request costs one header lookup and one random number, and nothing without a
//!   [`Tracer`].
//! - Spans never contain keys, values or client-chosen names, only templates, IDs and counts.
//!
//! **Non-goals.**
//! - A bridge from the `tracing` crate, because every span and event of every library would pass
//!   through it.
//! - A global tracer.
//! - TLS to the collector. Run a local collector next to the node to forward spans.

mod export;

use std::borrow::Cow;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use http::HeaderMap;
use opentelemetry::propagation::TextMapPropagator;
use opentelemetry::trace::{
    SpanContext, SpanId, SpanKind, Status, TraceContextExt, TraceFlags, TraceId, TraceState,
};
use opentelemetry::{Context, InstrumentationScope, KeyValue, Value};
use opentelemetry_http::HeaderExtractor;
use opentelemetry_sdk::propagation::TraceContextPropagator;
use opentelemetry_sdk::trace::{SpanData, SpanEvents, SpanExporter, SpanLinks};
use prometheus::Registry;

use crate::traces::export::SpanQueue;
pub use crate::traces::export::{TraceOptions, parse_collector_url};

/// The header that carries a request's trace ID and sampling decision:
/// <https://www.w3.org/TR/trace-context/>.
const TRACEPARENT: &str = "traceparent";

/// Maximum time to wait for the collector during shutdown.
pub const SHUTDOWN_TIMEOUT: Duration = Duration::from_millis(500);

/// The identifiers needed to start a child span.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TraceContext {
    /// The ID of the trace.
    pub trace_id: u128,
    /// The ID of the parent span.
    pub span_id: u64,
}

impl TraceContext {
    /// Formats the context as a `traceparent` or `traceresponse` header value.
    pub fn to_header_value(&self) -> String {
        format!("00-{:032x}-{:016x}-01", self.trace_id, self.span_id)
    }
}

tokio::task_local! {
    static CURRENT: TraceContext;
}

/// Returns the trace context of the current task's request, if it is traced.
pub fn current() -> Option<TraceContext> {
    CURRENT.try_with(|context| *context).ok()
}

/// Runs `work` with `context` as the [`current`] context. Spawned tasks do not inherit it.
pub async fn with_context<F: Future>(context: TraceContext, work: F) -> F::Output {
    CURRENT.scope(context, work).await
}

/// Makes sampling decisions, and creates and exports spans.
#[derive(Debug)]
pub struct Tracer {
    export_queue: SpanQueue,
    sample_percent: f64,
    propagator: TraceContextPropagator,
    scope: InstrumentationScope,
}

impl Tracer {
    /// Creates a tracer that passes its spans to `exporter`. Registers
    /// `hearth_trace_spans_total{result}`.
    ///
    /// # Errors
    /// Fails if that metric is already registered.
    pub fn new(
        options: &TraceOptions,
        exporter: impl SpanExporter + 'static,
        registry: &Registry,
    ) -> prometheus::Result<Arc<Self>> {
        Ok(Arc::new(Self {
            export_queue: SpanQueue::new(options, exporter, registry)?,
            sample_percent: options.sample_percent,
            propagator: TraceContextPropagator::new(),
            scope: InstrumentationScope::builder("hearth").with_version(options.version).build(),
        }))
    }

    /// Starts the server span for a request with these headers, or returns `None` if the request is
    /// not sampled. The client's sampling decision takes precedence.
    pub fn start_request_span(
        self: &Arc<Self>,
        headers: &HeaderMap,
        name: impl FnOnce() -> String,
    ) -> Option<Span> {
        let remote_context = headers.contains_key(TRACEPARENT).then(|| {
            let context =
                self.propagator.extract_with_context(&Context::new(), &HeaderExtractor(headers));
            context.span().span_context().clone()
        });
        let (trace_id, parent) = match remote_context.filter(SpanContext::is_valid) {
            Some(remote_context) if remote_context.is_sampled() => {
                (remote_context.trace_id(), remote_context.span_id())
            }
            Some(_) => return None,
            None if rand::random::<f64>() * 100.0 < self.sample_percent => {
                (TraceId::from(rand::random::<u128>()), SpanId::INVALID)
            }
            None => return None,
        };
        let mut span = self.start_span(name().into(), trace_id, parent);
        span.0.kind = SpanKind::Server;
        span.0.parent_is_remote = parent != SpanId::INVALID;
        Some(span)
    }

    /// Starts a child span of `context`.
    pub fn child_span(self: &Arc<Self>, name: &'static str, context: TraceContext) -> Span {
        self.start_span(name.into(), context.trace_id.into(), context.span_id.into())
    }

    /// Starts a child span of the current task's request, if it is traced. See
    /// [`Tracer::child_span`].
    pub fn current_child_span(self: &Arc<Self>, name: &'static str) -> Option<Span> {
        current().map(|context| self.child_span(name, context))
    }

    fn start_span(
        self: &Arc<Self>,
        name: Cow<'static, str>,
        trace_id: TraceId,
        parent_id: SpanId,
    ) -> Span {
        Span(Box::new(ActiveSpan {
            tracer: Arc::clone(self),
            name,
            kind: SpanKind::Internal,
            trace_id,
            id: rand::random::<u64>().into(),
            parent_id,
            parent_is_remote: false,
            start_time: SystemTime::now(),
            attributes: Vec::new(),
            status: Status::Unset,
        }))
    }

    /// Flushes the remaining spans and stops accepting new ones. Blocks for at most
    /// [`SHUTDOWN_TIMEOUT`].
    pub fn close(&self) {
        self.export_queue.close(SHUTDOWN_TIMEOUT);
    }
}

/// A unit of work within a request. The span is exported when it is dropped.
#[derive(Debug)]
pub struct Span(Box<ActiveSpan>);

/// The state of a span. It is boxed so that an `Option<Span>` stays small when tracing is off.
#[derive(Debug)]
struct ActiveSpan {
    tracer: Arc<Tracer>,
    name: Cow<'static, str>,
    kind: SpanKind,
    trace_id: TraceId,
    id: SpanId,
    parent_id: SpanId,
    parent_is_remote: bool,
    start_time: SystemTime,
    attributes: Vec<KeyValue>,
    status: Status,
}

impl Span {
    /// Returns the context for creating child spans.
    pub fn context(&self) -> TraceContext {
        TraceContext {
            trace_id: u128::from_be_bytes(self.0.trace_id.to_bytes()),
            span_id: u64::from_be_bytes(self.0.id.to_bytes()),
        }
    }

    /// Sets an attribute. Use a name from the OpenTelemetry semantic conventions where one exists:
    /// <https://opentelemetry.io/docs/specs/semconv/>.
    pub fn set_attribute(&mut self, name: &'static str, value: impl Into<Value>) {
        self.0.attributes.push(KeyValue::new(name, value));
    }

    /// Sets the span's status to error.
    pub fn set_error(&mut self, reason: impl Into<Cow<'static, str>>) {
        self.0.status = Status::error(reason);
    }

    /// Records the status of a response. A server error makes the span fail.
    pub fn set_status_code(&mut self, status: http::StatusCode) {
        self.set_attribute("http.response.status_code", i64::from(status.as_u16()));
        if status.is_server_error() {
            self.set_error(status.canonical_reason().unwrap_or_default());
        }
    }

    /// Marks this as a client span, which waits for another node.
    pub fn set_client_kind(&mut self) {
        self.0.kind = SpanKind::Client;
    }

    /// Marks this as a server span, whose parent is on another node.
    pub fn set_server_kind(&mut self) {
        self.0.kind = SpanKind::Server;
        self.0.parent_is_remote = true;
    }
}

impl Drop for ActiveSpan {
    fn drop(&mut self) {
        let context = SpanContext::new(
            self.trace_id,
            self.id,
            TraceFlags::SAMPLED,
            false,
            TraceState::default(),
        );
        self.tracer.export_queue.push(SpanData {
            span_context: context,
            parent_span_id: self.parent_id,
            parent_span_is_remote: self.parent_is_remote,
            span_kind: self.kind.clone(),
            name: std::mem::take(&mut self.name),
            start_time: self.start_time,
            end_time: SystemTime::now(),
            attributes: std::mem::take(&mut self.attributes),
            dropped_attributes_count: 0,
            events: SpanEvents::default(),
            links: SpanLinks::default(),
            status: std::mem::take(&mut self.status),
            instrumentation_scope: self.tracer.scope.clone(),
        });
    }
}

#[cfg(test)]
mod tests;
