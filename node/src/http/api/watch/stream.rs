//! The response body of a watch, which writes events as fast as the client reads them.
//!
//! hyper polls for the next chunk when it has buffer space, that is, once the client has read the
//! earlier data. A chunk is at most about 40 KiB, and a long value is encoded chunk by chunk. A
//! stream therefore holds only one chunk plus hyper's own bounded buffer. A large value stays in
//! the history, which has a memory limit, and is fetched again for each chunk.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::fmt::Write;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use hearth_api::watch::{DeleteEventData, ErrorEventData, PutEventData};
use hearth_raft::{Change, Event, EventId, Record, WatchOutcome, Watcher};
use hyper::body::{Body, Frame};
use serde::Serialize;
use tokio::time::{Instant, Sleep};

use crate::http::app::App;
use crate::http::app::streams::{INTERRUPTED_EVENT, StreamPermit};

/// Maximum number of events read from the history at once. They keep their values in memory.
const EVENT_BATCH_MAX: usize = 64;
/// Delay before a browser reconnects an interrupted stream.
const RETRY_MS: u32 = 1000;
/// A chunk ends after the event or value part that makes it reach this size.
const CHUNK_BYTES: usize = 16 * 1024;
/// Number of value bytes encoded at once. A multiple of three, so that the base64 parts can be
/// concatenated.
const VALUE_PART_BYTES: usize = 12 * 1024;
const _: () = assert!(VALUE_PART_BYTES.is_multiple_of(3));

/// An event that has been read but not completely written.
struct PendingEvent {
    /// The text before the value, or the entire event if it has no value. Empty once written.
    preamble: String,
    value: Option<ValueSource>,
    /// Number of value bytes written so far.
    written_bytes: usize,
}

enum ValueSource {
    Retained(Record),
    /// The ID and the key of a large put.
    History(EventId, String),
}

/// The lifecycle of a stream.
enum Phase {
    /// The start position has yet to be sent.
    Opening(EventId),
    Open,
    /// The final event for this outcome is sent after the pending events.
    Closing(WatchOutcome),
    Closed,
}

/// A stream of server-sent events.
pub(super) struct EventStream {
    app: Arc<App>,
    watcher: Watcher,
    include_values: bool,
    phase: Phase,
    /// Events that have been read but not yet written.
    events: VecDeque<PendingEvent>,
    heartbeat: Pin<Box<Sleep>>,
    _permit: StreamPermit,
}

impl EventStream {
    pub(super) fn new(
        app: Arc<App>,
        watcher: Watcher,
        after: EventId,
        include_values: bool,
        permit: StreamPermit,
    ) -> Self {
        let heartbeat = Box::pin(tokio::time::sleep(app.streams.heartbeat_interval()));
        let (phase, events) = (Phase::Opening(after), VecDeque::new());
        Self {
            app,
            watcher,
            include_values,
            phase,
            events,
            heartbeat,
            _permit: permit,
        }
    }

    fn prepare_event(&self, Event { id, key, change }: Event) -> PendingEvent {
        let (mut preamble, mut value) = (String::new(), None);
        let deletion = DeleteEventData {
            key: (&*key).into(),
            revision: id.revision(),
        };
        match &change {
            Change::Put { record, created } => {
                write_event_fields(
                    &mut preamble,
                    "put",
                    id,
                    &self.put_event_data(&key, record, *created),
                );
                value = self.include_values.then(|| match change.is_large() {
                    true => ValueSource::History(id, key.to_string()),
                    false => ValueSource::Retained(record.clone()),
                });
            }
            Change::Deleted => write_event_fields(&mut preamble, "delete", id, &deletion),
            Change::Expired => write_event_fields(&mut preamble, "expire", id, &deletion),
        }
        if value.is_some() {
            // Reopens the JSON object for one more field.
            preamble.pop();
            preamble.push_str(",\"value\":\"");
        } else {
            preamble.push_str("\n\n");
        }
        PendingEvent {
            preamble,
            value,
            written_bytes: 0,
        }
    }

    /// Writes `event` with the next part of its value, and requeues it if more remains.
    fn write_event(&mut self, mut event: PendingEvent, out: &mut String) {
        out.push_str(&std::mem::take(&mut event.preamble));
        let record = match &event.value {
            None => return,
            Some(ValueSource::Retained(record)) => Some(record.clone()),
            Some(ValueSource::History(id, key)) => self.watcher.large_record(*id, key),
        };
        let Some(record) = record else {
            // No event can follow a partial one. The client discards the partial event, resumes,
            // and gets `compacted`.
            self.app.streams.record_overflow();
            self.events.clear();
            self.phase = Phase::Closed;
            return;
        };
        let rest = &record.value()[event.written_bytes..];
        BASE64_STANDARD.encode_string(&rest[..rest.len().min(VALUE_PART_BYTES)], out);
        if rest.len() > VALUE_PART_BYTES {
            event.written_bytes += VALUE_PART_BYTES;
            self.events.push_front(event);
        } else {
            out.push_str("\"}\n\n");
        }
    }

    fn put_event_data<'a>(
        &self,
        key: &'a str,
        record: &'a Record,
        created: bool,
    ) -> PutEventData<'a> {
        let now_ms = || self.app.store.get().map_or(0, |store| store.now_ms());
        PutEventData {
            key: key.into(),
            revision: record.revision,
            created_revision: record.created_revision,
            created,
            content_type: Some(&*record.content_type)
                .filter(|content_type| !content_type.is_empty())
                .map(Into::into),
            size: record.value().len(),
            expires_in_ms: record
                .expires_at_ms()
                .map(|at_ms| at_ms.saturating_sub(now_ms())),
            session: record.session(),
            value: None,
        }
    }

    /// Writes the next chunk: the opening comment, pending events and the final event, as
    /// applicable.
    fn write_chunk(&mut self, out: &mut String) {
        if let Phase::Opening(after) = self.phase {
            // Send an ID immediately, so that a client that disconnects before the first event can
            // still resume.
            let _ = writeln!(out, "retry: {RETRY_MS}");
            write_comment(out, "watching", after);
            self.phase = Phase::Open;
        }
        while out.len() < CHUNK_BYTES
            && let Some(event) = self.events.pop_front()
        {
            self.write_event(event, out);
        }
        if out.len() < CHUNK_BYTES
            && let Phase::Closing(outcome) = self.phase
        {
            self.write_final_event(outcome, out);
            self.phase = Phase::Closed;
        }
    }

    fn write_final_event(&mut self, outcome: WatchOutcome, out: &mut String) {
        match outcome {
            WatchOutcome::Overflow => {
                self.app.streams.record_overflow();
                let data = ErrorEventData {
                    code: "overflow".into(),
                    detail: "events were evicted before the client read them. Read faster, or \
                        raise watch.history_bytes or watch.backlog_bytes"
                        .into(),
                    resume_after: Some(self.watcher.position().to_string()),
                };
                let _ = write!(out, "event: overflow\ndata: {}\n\n", to_json(&data));
            }
            WatchOutcome::Stopped | WatchOutcome::Stale => out.push_str(INTERRUPTED_EVENT),
            // This outcome does not end the stream.
            WatchOutcome::Events => {}
        }
    }

    fn poll_chunk(&mut self, cx: &mut Context<'_>) -> Poll<Option<String>> {
        let mut out = String::new();
        loop {
            self.write_chunk(&mut out);
            if !out.is_empty() {
                return Poll::Ready(Some(out));
            }
            if let Phase::Closed = self.phase {
                return Poll::Ready(None);
            }
            let mut events = VecDeque::new();
            let outcome = self.watcher.poll_events(cx, EVENT_BATCH_MAX, &mut events);
            self.events = events
                .into_iter()
                .map(|event| self.prepare_event(event))
                .collect();
            match outcome {
                Poll::Ready(WatchOutcome::Events) => {}
                Poll::Ready(final_outcome) => self.phase = Phase::Closing(final_outcome),
                Poll::Pending => {
                    ready!(self.heartbeat.as_mut().poll(cx));
                    write_comment(&mut out, "heartbeat", self.watcher.position());
                }
            }
        }
    }
}

impl Body for EventStream {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        let this = self.get_mut();
        let chunk = ready!(this.poll_chunk(cx));
        this.heartbeat
            .as_mut()
            .reset(Instant::now() + this.app.streams.heartbeat_interval());
        Poll::Ready(chunk.map(|chunk| Ok(Frame::data(chunk.into()))))
    }

    fn is_end_stream(&self) -> bool {
        matches!(self.phase, Phase::Closed)
    }
}

/// Writes the lines of an event, without the newline after its data.
fn write_event_fields(out: &mut String, event: &str, id: EventId, data: &impl Serialize) {
    // Writing to a `String` cannot fail.
    let _ = write!(out, "event: {event}\nid: {id}\ndata: {}", to_json(data));
}

/// Writes a comment, which clients ignore, and an ID that they can resume after.
fn write_comment(out: &mut String, text: &str, id: EventId) {
    let _ = write!(out, ": {text}\nid: {id}\n\n");
}

/// Serializes `data` as single-line JSON.
fn to_json(data: &impl Serialize) -> String {
    // Serializing strings and numbers cannot fail.
    serde_json::to_string(data).unwrap_or_default()
}
