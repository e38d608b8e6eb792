//! Selects the spans that are exported.

use tracing::level_filters::LevelFilter;
use tracing::subscriber::Interest;
use tracing::{Event, Metadata};
use tracing_subscriber::layer::{Context, Filter};

use crate::traces::{TARGET, is_sampled};

/// A filter that enables the spans at `info` and above within a traced request, and no events.
#[derive(Debug)]
pub struct SpanFilter;

impl SpanFilter {
    pub(crate) const LEVEL_MAX: LevelFilter = LevelFilter::INFO;

    /// Returns whether a traced request exports the spans of this call site.
    pub(crate) fn can_enable(metadata: &Metadata<'_>) -> bool {
        // The spans with the target `hearth` only add fields to log lines.
        metadata.is_span()
            && *metadata.level() <= Self::LEVEL_MAX
            && metadata.target() != "hearth"
            && !metadata.target().starts_with("openraft")
    }

    /// Returns whether a span that is created now is exported.
    pub(crate) fn enables(metadata: &Metadata<'_>) -> bool {
        Self::can_enable(metadata) && (metadata.target() == TARGET || is_sampled())
    }
}

impl<S> Filter<S> for SpanFilter {
    fn callsite_enabled(&self, metadata: &'static Metadata<'static>) -> Interest {
        if Self::can_enable(metadata) { Interest::sometimes() } else { Interest::never() }
    }

    fn enabled(&self, metadata: &Metadata<'_>, _: &Context<'_, S>) -> bool {
        Self::enables(metadata)
    }

    /// The result of `enabled` is lost if the evaluation of an event's field logs another event.
    fn event_enabled(&self, _: &Event<'_>, _: &Context<'_, S>) -> bool {
        false
    }

    fn max_level_hint(&self) -> Option<LevelFilter> {
        Some(Self::LEVEL_MAX)
    }
}
