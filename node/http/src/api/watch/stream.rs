//! The response body of a watch, which writes events as fast as the client reads them.
//!
//! hyper polls for the next chunk when it has buffer space, that is, once the client has read the
//! earlier data. A chunk is at most about 40 KiB, and a long value is encoded chunk by chunk. A
//! stream therefore holds only one chunk plus hyper's own bounded buffer. A stored value is fetched
//! again for each chunk, normally from the value cache, so a stalled stream does not retain it.

use std::borrow::Cow;
use std::collections::VecDeque;
use std::fmt::Write;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use hearthdb_api::encoding::Base64;
use hearthdb_api::watch::{DeleteEventData, ErrorEventData, PreviousValue, PutEventData};
use hearthdb_server::request::caller::Caller;
use hearthdb_server::request::problem::Problem;
use hearthdb_server::request::streams::{INTERRUPTED_EVENT, StreamPermit};
use hearthdb_state::command::key::Key;
use hearthdb_state::state::event::{Change, Event, EventId};
use hearthdb_state::state::record::{PinnedRecord, Record};
use hearthdb_state::watch::watcher::{WatchOutcome, Watcher};
use hyper::body::{Body, Frame};
use serde::Serialize;
use tokio::time::{Instant, Sleep};

use crate::extract::encoding::ValueEncoding;
use crate::response::{content_type, json_line};

/// Maximum number of events read from the history at once. They keep inline values in memory.
const EVENT_BATCH_MAX: usize = 64;
/// Delay before a browser reconnects an interrupted stream.
const RETRY_MS: u32 = 1000;
/// A chunk ends after the fragment or value part that makes it reach this size.
const CHUNK_BYTES: usize = 16 * 1024;
/// Number of value bytes encoded at once. A multiple of three, so that the base64 parts can be
/// concatenated.
const VALUE_PART_BYTES: usize = 12 * 1024;
const _: () = assert!(VALUE_PART_BYTES.is_multiple_of(3));

/// The optional contents of events.
#[derive(Clone, Copy)]
pub(super) struct EventContents {
    pub(super) values: bool,
    pub(super) encoding: ValueEncoding,
    pub(super) previous: bool,
}

/// A piece of an event that has not been written yet.
enum Fragment {
    Text(Cow<'static, str>),
    /// The field with the value of a record, from `offset` on. `is_text` is set with the first part.
    Value {
        record: PinnedRecord,
        offset: usize,
        is_text: bool,
    },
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
    caller: Arc<Caller>,
    watcher: Watcher,
    contents: EventContents,
    phase: Phase,
    /// The events that have been read but not yet written.
    fragments: VecDeque<Fragment>,
    /// A read of the first fragment's value from disk.
    read: Option<BoxFuture<'static, Result<Bytes, Problem>>>,
    heartbeat: Pin<Box<Sleep>>,
    /// The store's revision at the start, until the client has an ID that reaches it. A heartbeat is
    /// sent early for it, so that a client that replays the history learns that it has seen all.
    replay_end: Option<u64>,
    _permit: StreamPermit,
}

impl EventStream {
    pub(super) fn new(
        caller: Caller,
        watcher: Watcher,
        after: EventId,
        contents: EventContents,
        permit: StreamPermit,
    ) -> Self {
        let revision = caller.node.store.get().map(|store| store.revision());
        Self {
            replay_end: revision.filter(|revision| *revision > after.last_complete_revision()),
            heartbeat: Box::pin(tokio::time::sleep(caller.node.streams.heartbeat_interval())),
            caller: Arc::new(caller),
            watcher,
            contents,
            phase: Phase::Opening(after),
            fragments: VecDeque::new(),
            read: None,
            _permit: permit,
        }
    }

    fn queue_event(&mut self, event: Event) {
        let (id, key) = (event.id, &event.key);
        self.replay_end.take_if(|end| *end <= id.last_complete_revision());
        let deletion = |key: &Key| {
            open_object(&DeleteEventData {
                key: key.to_string_lossy(),
                key_base64: key.as_binary().map(|key| Base64(key.into())),
                revision: id.revision(),
                previous: None,
            })
        };
        let (name, data, record) = match event.change {
            Change::Put(record) => {
                let data = self.put_event_data(key, &record, event.previous.is_none());
                ("put", open_object(&data), Some(record))
            }
            Change::Deleted => ("delete", deletion(key), None),
            Change::Expired => ("expire", deletion(key), None),
        };
        self.queue_text(format!("event: {name}\nid: {id}\ndata: {data}"));
        if let Some(record) = record {
            self.queue_value(record);
        }
        if let Some(record) = event.previous.filter(|_| self.contents.previous) {
            let data = open_object(&PreviousValue {
                revision: record.revision,
                created_revision: record.created_revision(),
                version: record.version(),
                content_type: content_type(&record).map(Into::into),
                size: record.value_bytes(),
                value: None,
            });
            self.queue_text(format!(",\"previous\":{data}"));
            self.queue_value(record);
            self.queue_text("}");
        }
        self.queue_text("}\n\n");
    }

    fn queue_text(&mut self, text: impl Into<Cow<'static, str>>) {
        self.fragments.push_back(Fragment::Text(text.into()));
    }

    /// Adds the field `value` or `text` to the open JSON object, if values were requested.
    fn queue_value(&mut self, record: PinnedRecord) {
        if self.contents.values {
            self.fragments.push_back(Fragment::Value { record, offset: 0, is_text: false });
            self.queue_text("\"");
        }
    }

    fn put_event_data<'a>(
        &self,
        key: &'a Key,
        record: &'a Record,
        created: bool,
    ) -> PutEventData<'a> {
        let now_ms = || self.caller.node.store.get().map_or(0, |store| store.now_ms());
        PutEventData {
            key: key.to_string_lossy(),
            key_base64: key.as_binary().map(|key| Base64(key.into())),
            revision: record.revision,
            created_revision: record.created_revision(),
            version: record.version(),
            created,
            content_type: content_type(record).map(Into::into),
            size: record.value_bytes(),
            expires_in_ms: record.expires_at_ms().map(|at_ms| at_ms.saturating_sub(now_ms())),
            session: record.session(),
            value: None,
            previous: None,
        }
    }

    /// Writes the next chunk: the opening comment, pending events and the final event, as
    /// applicable. Stops early at a value that is not in memory. `loaded` is the value of the first
    /// fragment, if it was just read from disk.
    fn write_chunk(&mut self, mut loaded: Option<Bytes>, out: &mut String) {
        if let Phase::Opening(after) = self.phase {
            // Send an ID immediately, so that a client that disconnects before the first event can
            // still resume.
            let _ = writeln!(out, "retry: {RETRY_MS}");
            write_comment(out, "watching", after);
            self.phase = Phase::Open;
        }
        while let Some(fragment) = self.fragments.front_mut() {
            match fragment {
                _ if out.len() >= CHUNK_BYTES => return,
                Fragment::Text(text) => out.push_str(text),
                Fragment::Value { record, offset, is_text } => {
                    let stored = match record.inline_value() {
                        Some(_) => None,
                        None => loaded.take().or_else(|| record.try_read()),
                    };
                    let Some(value) = record.inline_value().or(stored.as_deref()) else {
                        return;
                    };
                    if *offset == 0 {
                        *is_text = self.contents.encoding.as_text(value).is_some();
                        out.push_str(if *is_text { ",\"text\":\"" } else { ",\"value\":\"" });
                    }
                    let part = &value[*offset..value.len().min(*offset + VALUE_PART_BYTES)];
                    if let Some(chunk) = is_text.then(|| part.utf8_chunks().next()).flatten() {
                        // A character that the end of the part cuts is left for the next one.
                        let json = json_line(&chunk.valid());
                        out.push_str(&json[1..json.len() - 1]);
                        *offset += chunk.valid().len();
                    } else {
                        BASE64_STANDARD.encode_string(part, out);
                        *offset += part.len();
                    }
                    if *offset < value.len() {
                        continue;
                    }
                }
            }
            self.fragments.pop_front();
        }
        if let Phase::Closing(outcome) = self.phase {
            self.write_final_event(outcome, out);
            self.phase = Phase::Closed;
        }
    }

    fn write_final_event(&mut self, outcome: WatchOutcome, out: &mut String) {
        match outcome {
            WatchOutcome::Overflow => {
                self.caller.node.streams.record_overflow();
                let data = ErrorEventData {
                    code: "overflow".into(),
                    detail: "events were compacted before the client read them. Read faster, or \
                        raise history.retention and history.bytes_max"
                        .into(),
                    resume_after: Some(self.watcher.position().to_string()),
                };
                let _ = write!(out, "event: overflow\ndata: {}\n\n", json_line(&data));
            }
            WatchOutcome::Stopped | WatchOutcome::Stale => {
                // The ID of the last event may have been compacted if the watched keys are quiet.
                write_comment(out, "closing", self.watcher.position());
                out.push_str(INTERRUPTED_EVENT);
            }
            // This outcome does not end the stream.
            WatchOutcome::Events => {}
        }
    }

    fn poll_chunk(&mut self, cx: &mut Context<'_>) -> Poll<Option<String>> {
        let mut out = String::new();
        loop {
            let mut loaded = None;
            if let Some(read) = &mut self.read {
                let result = ready!(read.as_mut().poll(cx));
                self.read = None;
                let Ok(value) = result else {
                    // No event can follow a partial one. The client discards it and resumes.
                    self.fragments.clear();
                    self.phase = Phase::Closed;
                    return Poll::Ready(None);
                };
                loaded = Some(value);
            }
            self.write_chunk(loaded, &mut out);
            if !out.is_empty() {
                return Poll::Ready(Some(out));
            }
            if let Phase::Closed = self.phase {
                return Poll::Ready(None);
            }
            // A read starts only while hyper waits for data, so its result is consumed promptly.
            if let Some(Fragment::Value { record, .. }) = self.fragments.front() {
                let (caller, record) = (Arc::clone(&self.caller), record.clone());
                self.read = Some(Box::pin(async move { caller.read_value(&record).await }));
                continue;
            }
            let mut events = VecDeque::new();
            let outcome = self.watcher.poll_events(cx, EVENT_BATCH_MAX, &mut events);
            // A new queue, so that an idle stream does not keep the capacity of a burst.
            self.fragments = VecDeque::new();
            for event in events.into_iter().filter(|event| !event.key.is_internal()) {
                self.queue_event(event);
            }
            match outcome {
                Poll::Ready(WatchOutcome::Events) => {}
                Poll::Ready(final_outcome) => self.phase = Phase::Closing(final_outcome),
                Poll::Pending => {
                    let reached = self.watcher.position().last_complete_revision();
                    if self.replay_end.take_if(|end| *end <= reached).is_none() {
                        ready!(self.heartbeat.as_mut().poll(cx));
                    }
                    write_comment(&mut out, "heartbeat", self.watcher.position());
                }
            }
        }
    }
}

impl Body for EventStream {
    type Data = Bytes;
    type Error = !;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, !>>> {
        let this = self.get_mut();
        let chunk = ready!(this.poll_chunk(cx));
        this.heartbeat
            .as_mut()
            .reset(Instant::now() + this.caller.node.streams.heartbeat_interval());
        Poll::Ready(chunk.map(|chunk| Ok(Frame::data(chunk.into()))))
    }

    fn is_end_stream(&self) -> bool {
        matches!(self.phase, Phase::Closed)
    }
}

/// Serializes `data` as a JSON object without its closing brace, so that more fields can follow.
fn open_object(data: &impl Serialize) -> String {
    let mut json = json_line(data);
    json.pop();
    json
}

/// Writes a comment, which clients ignore, and an ID that they can resume after.
fn write_comment(out: &mut String, text: &str, id: EventId) {
    let _ = write!(out, ": {text}\nid: {id}\n\n");
}
