//! Connects the process's `tracing` subscriber to the exporter of each node.
//!
//! The subscriber exists before any node, and several nodes can share it. The layer therefore has no
//! exporter of its own: each trace carries its node's tracer in the OpenTelemetry context.

use hearthdb_monitoring::traces::{self, Exporter, SHUTDOWN_TIMEOUT, SpanFilter, TraceContext};
use opentelemetry::trace::{
    SpanBuilder, SpanContext, TraceContextExt, TraceFlags, Tracer, TracerProvider,
};
use opentelemetry::{Context, InstrumentationScope};
use opentelemetry_sdk::trace::{Sampler, SdkTracer, SdkTracerProvider};
use tracing::{Span, Subscriber};
use tracing_opentelemetry::OpenTelemetrySpanExt;
use tracing_subscriber::Layer;
use tracing_subscriber::registry::LookupSpan;

/// Returns the layer that exports the spans of sampled requests to `trace.endpoint`.
///
/// [`App::main`](crate::App::main) installs it. A program that has its own subscriber, or that calls
/// [`App::start`](crate::App::start), adds it to the global subscriber before it starts a node:
///
/// ```
/// use tracing_subscriber::filter::LevelFilter;
/// use tracing_subscriber::prelude::*;
///
/// let log = tracing_subscriber::fmt::layer().with_filter(LevelFilter::WARN);
/// tracing_subscriber::registry().with(log).with(hearth::trace_layer()).init();
/// ```
///
/// The layer exports spans at `info` and above with their fields, and no events. Filter the log's
/// layer, as above, because a global filter also removes spans from traces. Do not combine this with
/// another layer of `tracing-opentelemetry`: that crate panics if two of them receive one span.
pub fn trace_layer<S>() -> impl Layer<S>
where
    S: Subscriber + for<'span> LookupSpan<'span>,
{
    let discarding = SdkTracerProvider::builder().with_sampler(Sampler::AlwaysOff).build();
    tracing_opentelemetry::layer()
        .with_tracer(ContextTracer { fallback: discarding.tracer("hearth") })
        .with_location(false)
        .with_threads(false)
        .with_tracked_inactivity(false)
        .with_filter(SpanFilter)
}

/// Returns whether the subscriber passes Hearth's spans to OpenTelemetry.
pub(super) fn is_installed() -> bool {
    let probe = tracing::info_span!(target: traces::TARGET, parent: None, "probe");
    probe.set_parent(Context::new().with_telemetry_suppressed()).is_ok()
}

/// The tracer of the node that handles a request, as a value in the contexts of its spans.
#[derive(Debug, Clone)]
struct NodeTracer(SdkTracer);

/// A tracer that passes each span to the [`NodeTracer`] of its parent.
struct ContextTracer {
    /// Discards a span whose explicit parent is not part of a trace.
    fallback: SdkTracer,
}

impl Tracer for ContextTracer {
    type Span = <SdkTracer as Tracer>::Span;

    fn build_with_context(&self, builder: SpanBuilder, parent: &Context) -> Self::Span {
        let tracer = parent.get().map_or(&self.fallback, |NodeTracer(tracer)| tracer);
        tracer.build_with_context(builder, parent)
    }
}

/// The exporter of one node.
#[derive(Debug)]
pub(super) struct NodeExporter {
    provider: SdkTracerProvider,
    tracer: NodeTracer,
}

impl NodeExporter {
    pub(super) fn new(provider: SdkTracerProvider, version: &'static str) -> Self {
        let scope = InstrumentationScope::builder("hearth").with_version(version).build();
        Self { tracer: NodeTracer(provider.tracer_with_scope(scope)), provider }
    }
}

impl Exporter for NodeExporter {
    fn current() -> Option<TraceContext> {
        Context::map_current(|context| {
            context.get::<NodeTracer>()?;
            let span = context.span();
            let ids = span.span_context();
            ids.is_sampled().then(|| TraceContext {
                trace_id: u128::from_be_bytes(ids.trace_id().to_bytes()),
                span_id: u64::from_be_bytes(ids.span_id().to_bytes()),
                state: ids.trace_state().header(),
            })
        })
    }

    fn attach(&self, span: &Span, parent: Option<TraceContext>) -> bool {
        let mut context = Context::new().with_value(self.tracer.clone());
        if let Some(TraceContext { trace_id, span_id, state }) = parent {
            context = context.with_remote_span_context(SpanContext::new(
                trace_id.into(),
                span_id.into(),
                TraceFlags::SAMPLED,
                true,
                // The specification discards an invalid state, and continues the trace.
                state.parse().unwrap_or_default(),
            ));
        }
        span.set_parent(context).is_ok()
    }

    fn close(&self) {
        if let Err(error) = self.provider.shutdown_with_timeout(SHUTDOWN_TIMEOUT) {
            tracing::debug!(%error, "failed to export the remaining spans");
        }
    }
}
