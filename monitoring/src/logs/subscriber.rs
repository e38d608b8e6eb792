//! The `tracing` layer that captures events and spans and sends lines to the queues.

use std::io::Write;
use std::sync::Arc;

use serde_json::Value;
use tracing::level_filters::LevelFilter;
use tracing::span::{Attributes, Id, Record};
use tracing::subscriber::Interest;
use tracing::{Event, Metadata, Subscriber};
use tracing_appender::non_blocking::NonBlocking;
use tracing_subscriber::Layer;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::time::{FormatTime, SystemTime};
use tracing_subscriber::layer::Context;
use tracing_subscriber::registry::LookupSpan;

use super::fields::Fields;
use super::line::Line;
use super::recent::RecentLogs;
use super::shareable;
use crate::traces::SpanFilter;

tokio::task_local! {
    /// The ID of the request that this task handles.
    pub(super) static REQUEST_ID: http::HeaderValue;
}

/// An output queue and its line format.
pub(super) enum Sink {
    Json(NonBlocking),
    Text { queue: NonBlocking, colour: bool },
}

/// A layer that renders each event as one line per sink.
pub(super) struct LogLayer {
    /// The node's name.
    pub(super) node: String,
    pub(super) sinks: Vec<Sink>,
    /// The in-memory buffer, which also receives every line.
    pub(super) recent: Arc<RecentLogs>,
}

impl<S> Layer<S> for LogLayer
where
    S: Subscriber + for<'a> LookupSpan<'a>,
{
    fn on_new_span(&self, attributes: &Attributes<'_>, id: &Id, context: Context<'_, S>) {
        let Some(span) = context.span(id) else { return };
        let mut fields = Fields::default();
        attributes.record(&mut fields);
        span.extensions_mut().insert(fields);
    }

    fn on_record(&self, id: &Id, record: &Record<'_>, context: Context<'_, S>) {
        let Some(span) = context.span(id) else { return };
        if let Some(fields) = span.extensions_mut().get_mut::<Fields>() {
            record.record(fields);
        }
    }

    fn on_event(&self, event: &Event<'_>, context: Context<'_, S>) {
        let mut fields = Fields::default();
        event.record(&mut fields);
        let shareable = shareable::select(event, &fields);
        // Events from the `log` crate all share the same metadata and carry their origin in fields.
        let log_target = fields.take("log.target");
        if log_target.is_some() {
            fields.drop_prefixed("log.");
        }
        let target =
            log_target.as_ref().and_then(Value::as_str).unwrap_or(event.metadata().target());
        for span in context.event_scope(event).into_iter().flatten() {
            if let Some(outer) = span.extensions().get::<Fields>() {
                fields.inherit(outer);
            }
        }
        if let Ok(id) = REQUEST_ID.try_with(|id| id.to_str().ok().into()) {
            fields.set_default("request_id", &id);
        }
        let timestamp = now();
        let level = *event.metadata().level();
        let line = Line { timestamp: &timestamp, level, target, node: &self.node, fields: &fields };
        let json = line.render_json();
        let shareable = Line { target: event.metadata().target(), fields: &shareable, ..line };
        self.recent.push(level, &json, &shareable.render_json());
        for sink in &self.sinks {
            // This never blocks or fails. If the queue is full, it drops and counts the line.
            let _ = match sink {
                Sink::Json(queue) => queue.clone().write_all(json.as_bytes()),
                Sink::Text { queue, colour } => {
                    queue.clone().write_all(line.render_text(*colour).as_bytes())
                }
            };
        }
    }
}

/// A global filter that disables whatever neither the log nor a trace needs. With only the filters
/// of the two layers, the registry would still create a span that both of them reject.
pub(super) struct LoggedOrTraced(pub(super) Targets);

impl LoggedOrTraced {
    fn is_logged(&self, metadata: &Metadata<'_>) -> bool {
        self.0.would_enable(metadata.target(), metadata.level())
    }
}

impl<S: Subscriber> Layer<S> for LoggedOrTraced {
    fn register_callsite(&self, metadata: &'static Metadata<'static>) -> Interest {
        match self.is_logged(metadata) || SpanFilter::can_enable(metadata) {
            true => Interest::sometimes(),
            false => Interest::never(),
        }
    }

    fn enabled(&self, metadata: &Metadata<'_>, _: Context<'_, S>) -> bool {
        self.is_logged(metadata) || SpanFilter::enables(metadata)
    }

    fn max_level_hint(&self) -> Option<LevelFilter> {
        Layer::<S>::max_level_hint(&self.0).map(|level| level.max(SpanFilter::LEVEL_MAX))
    }
}

/// Returns the current time in RFC 3339 format, in UTC with microseconds.
fn now() -> String {
    let mut text = String::with_capacity(32);
    // Writing to a `String` cannot fail.
    let _ = SystemTime.format_time(&mut Writer::new(&mut text));
    text
}
