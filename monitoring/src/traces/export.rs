//! Finished spans as plain data, so that only the exporter depends on OpenTelemetry.

use std::borrow::Cow;
use std::fmt::Debug;
use std::time::{Duration, SystemTime};

use crate::traces::TraceContext;

/// The destination of finished spans.
pub trait SpanSink: Debug + Send + Sync {
    /// Takes a span that has just ended. Must not block.
    fn push(&self, span: SpanRecord);

    /// Flushes the remaining spans and stops accepting new ones. Blocks for at most `timeout`.
    fn close(&self, timeout: Duration);
}

/// The data of a span.
#[derive(Debug)]
pub struct SpanRecord {
    /// The name of the operation.
    pub name: Cow<'static, str>,
    /// The span's relation to other processes.
    pub kind: SpanKind,
    /// The IDs of the trace and of this span.
    pub context: TraceContext,
    /// `None` for the root of a trace.
    pub parent_id: Option<u64>,
    /// The time at which the work started.
    pub start_time: SystemTime,
    /// The names and values of the attributes.
    pub attributes: Vec<(&'static str, AttributeValue)>,
    /// The reason, if the work failed.
    pub error: Option<Cow<'static, str>>,
}

/// A span's relation to other processes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SpanKind {
    /// Work within this node.
    Internal,
    /// A wait for another node.
    Client,
    /// The handling of a request. Its parent, if any, is in another process.
    Server,
}

/// The value of a span's attribute.
#[derive(Debug)]
pub enum AttributeValue {
    /// A number.
    Integer(i64),
    /// A string.
    Text(Cow<'static, str>),
}

impl From<i64> for AttributeValue {
    fn from(number: i64) -> Self {
        Self::Integer(number)
    }
}

impl From<&'static str> for AttributeValue {
    fn from(text: &'static str) -> Self {
        Self::Text(text.into())
    }
}

impl From<String> for AttributeValue {
    fn from(text: String) -> Self {
        Self::Text(text.into())
    }
}
