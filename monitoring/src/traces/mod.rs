//! Decides which requests are traced, and which `tracing` spans belong to a trace.
//!
//! **Design.** A request is traced if its client asks for it with `traceparent`, or if it is
//! sampled at random. The [`Tracer`] then starts a trace at the request's span, and the spans that
//! are created within that span become part of the trace. The [`TraceContext`] is propagated when a
//! write is forwarded to another node. Everything that depends on OpenTelemetry is behind
//! [`Exporter`], which the library implements with its feature `otlp`.
//!
//! **Invariants.**
//! - Ending a span never blocks. If the export queue is full, the span is dropped and counted.
//! - Hearth creates no span for an untraced request, whatever the subscriber enables. Such a request
//!   costs one header lookup and one random number, and neither without a [`Tracer`].
//! - Hearth's spans never contain keys, values or client-chosen names, only templates, IDs and
//!   counts. Events can, so they are never exported.
//!
//! **Non-goals.**
//! - A global exporter. The nodes in one process share a subscriber, but each exports its own spans.
//! - TLS to the collector. Run a local collector next to the node to forward spans.

mod filter;
mod options;

use std::fmt::Debug;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use http::HeaderMap;
use tracing::Span;

pub use crate::traces::filter::SpanFilter;
pub use crate::traces::options::{TraceOptions, parse_collector_url, parse_exact_collector_url};

/// The target of Hearth's spans in a trace. Create one only if [`is_sampled`], or for a [`Tracer`].
pub const TARGET: &str = "hearth::trace";

/// The header that carries a request's trace ID and sampling decision:
/// <https://www.w3.org/TR/trace-context/>.
const TRACEPARENT: &str = "traceparent";
/// The header in which tracing systems pass their own data, such as a sampler's threshold.
const TRACESTATE: &str = "tracestate";
/// Maximum size of a trace's state, which each of its spans copies. The specification requires 512.
const STATE_BYTES_MAX: usize = 512;

/// Maximum time to wait for the collector during shutdown.
pub const SHUTDOWN_TIMEOUT: Duration = Duration::from_millis(500);

/// The identifiers needed to start a child span.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TraceContext {
    /// The ID of the trace.
    pub trace_id: u128,
    /// The ID of the parent span.
    pub span_id: u64,
    /// The value of `tracestate`, or empty.
    pub state: String,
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
    let span_id = span_id.try_into().ok()?;
    Some((TraceContext { trace_id, span_id, state: String::new() }, flags & 1 == 1))
}

/// Returns the first entries of the `tracestate` headers that fit in [`STATE_BYTES_MAX`].
fn trace_state(headers: &HeaderMap) -> String {
    let lists = headers.get_all(TRACESTATE).iter().filter_map(|value| value.to_str().ok());
    let entries = lists.flat_map(|list| list.split(',')).map(str::trim).filter(|it| !it.is_empty());
    let mut bytes = 0;
    let fitting = entries.take_while(|entry| {
        bytes += entry.len() + 1;
        bytes <= STATE_BYTES_MAX + 1
    });
    fitting.collect::<Vec<_>>().join(",")
}

/// [`Exporter::current`], once any node of this process exports traces.
static CURRENT: OnceLock<fn() -> Option<TraceContext>> = OnceLock::new();

/// Returns the context of the innermost entered span that is part of a trace.
pub fn current() -> Option<TraceContext> {
    CURRENT.get().and_then(|current| current())
}

/// Returns whether the caller runs within a traced request.
pub fn is_sampled() -> bool {
    current().is_some()
}

/// Marks a span as failed. `error_type` must have few distinct values. The span must have the fields
/// `error.type` and `otel.status_description`.
pub fn record_failure(span: &Span, error_type: &str, description: &str) {
    span.record("error.type", error_type);
    span.record("otel.status_description", description);
}

/// The connection between the spans of `tracing` and one node's collector.
pub trait Exporter: Debug + Send + Sync {
    /// Implements [`current`].
    fn current() -> Option<TraceContext>
    where
        Self: Sized;

    /// Exports `span` and the spans within it, as a new trace or below a `parent` in another
    /// process. Returns false if the subscriber cannot export spans.
    fn attach(&self, span: &Span, parent: Option<TraceContext>) -> bool;

    /// Flushes the remaining spans and stops accepting new ones. Blocks for at most
    /// [`SHUTDOWN_TIMEOUT`].
    fn close(&self);
}

/// Makes the sampling decisions of a node, and starts its traces.
#[derive(Debug)]
pub struct Tracer {
    exporter: Box<dyn Exporter>,
    sample_percent: f64,
}

impl Tracer {
    /// Creates a tracer. See [`TraceOptions::sample_percent`].
    pub fn new<E: Exporter + 'static>(sample_percent: f64, exporter: E) -> Arc<Self> {
        CURRENT.get_or_init(|| E::current);
        Arc::new(Self { exporter: Box::new(exporter), sample_percent })
    }

    /// Creates the span of a request with these headers, or returns `None` if the request is not
    /// sampled. The client's sampling decision takes precedence.
    pub fn start_request_span(
        &self,
        headers: &HeaderMap,
        new_span: impl FnOnce() -> Span,
    ) -> Option<Span> {
        let header = headers.get(TRACEPARENT).and_then(|value| value.to_str().ok());
        let parent = match header.and_then(parse_traceparent) {
            Some((parent, true)) => Some(TraceContext { state: trace_state(headers), ..parent }),
            None if rand::random::<f64>() * 100.0 < self.sample_percent => None,
            Some((_, false)) | None => return None,
        };
        let span = new_span();
        self.exporter.attach(&span, parent).then_some(span)
    }

    /// Makes `span`, which must not have been entered, a child of a span on another node.
    pub fn continue_trace(&self, parent: TraceContext, span: Span) -> Option<Span> {
        self.exporter.attach(&span, Some(parent)).then_some(span)
    }

    /// See [`Exporter::close`].
    pub fn close(&self) {
        self.exporter.close();
    }
}

#[cfg(test)]
mod tests;
