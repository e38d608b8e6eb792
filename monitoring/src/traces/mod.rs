//! Distributed request tracing, exported to an OpenTelemetry collector.
//!
//! **Design.** A request is traced if its client asks for it with `traceparent`, or if it is
//! sampled at random. A traced request is handled inside [`with_context`], so that any code on its
//! path can look up the [`current`] [`TraceContext`] and start a child span. The context is
//! propagated when a request is forwarded to another node. Finished spans go to a [`SpanSink`],
//! which the library implements with its feature `otlp`.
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
mod options;

use std::borrow::Cow;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use http::HeaderMap;

pub use crate::traces::export::{AttributeValue, SpanKind, SpanRecord, SpanSink};
pub use crate::traces::options::{TraceOptions, parse_collector_url};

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

/// Returns the context in a `traceparent` header and whether it is sampled, or `None` if the header
/// is invalid.
fn parse_traceparent(text: &str) -> Option<(TraceContext, bool)> {
    let mut fields = text.trim().split('-');
    let mut hex = |digits: usize| {
        let field = fields.next().filter(|field| field.len() == digits)?;
        let is_lowercase_hex = field.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
        u128::from_str_radix(field, 16).ok().filter(|_| is_lowercase_hex)
    };
    let (version, trace_id, span_id, flags) = (hex(2)?, hex(32)?, hex(16)?, hex(2)?);
    // Later versions may append fields.
    if version == 0xff || (version == 0 && fields.next().is_some()) || trace_id == 0 || span_id == 0
    {
        return None;
    }
    Some((TraceContext { trace_id, span_id: span_id.try_into().ok()? }, flags & 1 == 1))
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
    sink: Box<dyn SpanSink>,
    sample_percent: f64,
}

impl Tracer {
    /// Creates a tracer that passes its spans to `sink`. See [`TraceOptions::sample_percent`].
    pub fn new(sample_percent: f64, sink: impl SpanSink + 'static) -> Arc<Self> {
        Arc::new(Self { sink: Box::new(sink), sample_percent })
    }

    /// Starts the server span for a request with these headers, or returns `None` if the request is
    /// not sampled. The client's sampling decision takes precedence.
    pub fn start_request_span(
        self: &Arc<Self>,
        headers: &HeaderMap,
        name: impl FnOnce() -> String,
    ) -> Option<Span> {
        let header = headers.get(TRACEPARENT).and_then(|value| value.to_str().ok());
        let (trace_id, parent_id) = match header.and_then(parse_traceparent) {
            Some((parent, true)) => (parent.trace_id, Some(parent.span_id)),
            None if rand::random::<f64>() * 100.0 < self.sample_percent => (rand::random(), None),
            Some((_, false)) | None => return None,
        };
        let mut span = self.start_span(name().into(), trace_id, parent_id);
        span.set_server_kind();
        Some(span)
    }

    /// Starts a child span of `context`.
    pub fn child_span(self: &Arc<Self>, name: &'static str, context: TraceContext) -> Span {
        self.start_span(name.into(), context.trace_id, Some(context.span_id))
    }

    /// Starts a child span of the current task's request, if it is traced. See
    /// [`Tracer::child_span`].
    pub fn current_child_span(self: &Arc<Self>, name: &'static str) -> Option<Span> {
        current().map(|context| self.child_span(name, context))
    }

    fn start_span(
        self: &Arc<Self>,
        name: Cow<'static, str>,
        trace_id: u128,
        parent_id: Option<u64>,
    ) -> Span {
        let record = SpanRecord {
            name,
            kind: SpanKind::Internal,
            context: TraceContext { trace_id, span_id: rand::random() },
            parent_id,
            start_time: SystemTime::now(),
            attributes: Vec::new(),
            error: None,
        };
        Span(Box::new(ActiveSpan { tracer: Arc::clone(self), record }))
    }

    /// Flushes the remaining spans and stops accepting new ones. Blocks for at most
    /// [`SHUTDOWN_TIMEOUT`].
    pub fn close(&self) {
        self.sink.close(SHUTDOWN_TIMEOUT);
    }
}

/// A unit of work within a request. The span is exported when it is dropped.
#[derive(Debug)]
pub struct Span(Box<ActiveSpan>);

/// The state of a span. It is boxed so that an `Option<Span>` stays small when tracing is off.
#[derive(Debug)]
struct ActiveSpan {
    tracer: Arc<Tracer>,
    record: SpanRecord,
}

impl Span {
    /// Returns the context for creating child spans.
    pub fn context(&self) -> TraceContext {
        self.0.record.context
    }

    /// Sets an attribute. Use a name from the OpenTelemetry semantic conventions where one exists:
    /// <https://opentelemetry.io/docs/specs/semconv/>.
    pub fn set_attribute(&mut self, name: &'static str, value: impl Into<AttributeValue>) {
        self.0.record.attributes.push((name, value.into()));
    }

    /// Sets the span's status to error.
    pub fn set_error(&mut self, reason: impl Into<Cow<'static, str>>) {
        self.0.record.error = Some(reason.into());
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
        self.0.record.kind = SpanKind::Client;
    }

    /// Marks this as a server span, whose parent is on another node.
    pub fn set_server_kind(&mut self) {
        self.0.record.kind = SpanKind::Server;
    }
}

impl Drop for ActiveSpan {
    fn drop(&mut self) {
        self.tracer.sink.push(SpanRecord {
            name: std::mem::take(&mut self.record.name),
            attributes: std::mem::take(&mut self.record.attributes),
            error: self.record.error.take(),
            ..self.record
        });
    }
}

#[cfg(test)]
mod tests;
