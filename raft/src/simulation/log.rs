//! Prints the logs of simulated nodes, prefixed with the simulated time and the node name.

use std::cell::RefCell;
use std::fmt::{Debug, Write};
use std::sync::atomic::{AtomicU64, Ordering};

use tracing::field::{Field, Visit};
use tracing::span::{Attributes, Id, Record};
use tracing::{Event, Level, Metadata, Subscriber};

thread_local! {
    /// The turmoil spans that this thread has entered. They identify the current node.
    static NODES: RefCell<Vec<(u64, String)>> = const { RefCell::new(Vec::new()) };
}

/// A subscriber that prints all events at `Level::DEBUG` or above.
#[derive(Default)]
pub(super) struct LogSubscriber {
    span_count: AtomicU64,
}

struct FieldFormatter(String);

impl Visit for FieldFormatter {
    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        match field.name() {
            "message" => write!(self.0, " {value:?}").unwrap(),
            name => write!(self.0, " {name}={value:?}").unwrap(),
        }
    }
}

impl Subscriber for LogSubscriber {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        let is_relevant_target =
            metadata.target().starts_with("hearth") || metadata.target().starts_with("openraft");
        *metadata.level() <= Level::DEBUG && is_relevant_target
            || metadata.is_span() && metadata.name() == "node"
    }

    fn new_span(&self, span: &Attributes<'_>) -> Id {
        let id = self.span_count.fetch_add(1, Ordering::Relaxed) + 1;
        let mut text = FieldFormatter(String::new());
        span.record(&mut text);
        NODES.with_borrow_mut(|nodes| nodes.push((id, text.0)));
        Id::from_u64(id)
    }

    fn record(&self, _: &Id, _: &Record<'_>) {}

    fn record_follows_from(&self, _: &Id, _: &Id) {}

    fn event(&self, event: &Event<'_>) {
        let mut text = FieldFormatter(String::new());
        event.record(&mut text);
        let elapsed_ms = turmoil::sim_elapsed().unwrap_or_default().as_millis();
        let node = NODES
            .with_borrow(|nodes| nodes.last().map(|(_, name)| name.clone()))
            .unwrap_or_default();
        println!(
            "{elapsed_ms:>6}{node} {} {}:{}",
            event.metadata().level(),
            event.metadata().target(),
            text.0
        );
    }

    fn enter(&self, _: &Id) {}

    fn exit(&self, id: &Id) {
        NODES.with_borrow_mut(|nodes| nodes.retain(|(span_id, _)| *span_id != id.into_u64()));
    }
}
