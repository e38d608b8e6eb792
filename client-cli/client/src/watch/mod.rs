//! Watches on keys: `GET /v1/watch`. A watch delivers every change to a key, a prefix or a range
//! exactly once, in revision order.
//!
//! If its stream breaks, a [`Watch`] resumes at another endpoint from the last event received. It
//! fails if no endpoint is reachable for too long, or with [`Error::Compacted`] if events were
//! missed.

use std::fmt;
use std::num::NonZeroUsize;
use std::time::Duration;

pub use election::{ElectionUpdate, ElectionWatch};
use event::ReadOutcome;
pub use event::{Change, Event, PreviousValue, PutEvent};
use hearthdb_api::headers::LAST_EVENT_ID;
use hyper::header::ACCEPT;
use stream::{EVENT_BYTES_MAX, EventStream, IDLE_TIMEOUT, RECONNECT_TIMEOUT};

use crate::client::{Call, Client};
use crate::endpoint::Endpoint;
use crate::error::Error;
use crate::kv::store_revision;
use crate::path::Query;
use crate::retry::RequestKind;
use crate::stream_opener::StreamOpener;

mod election;
mod event;
mod stream;

/// Filter, timeouts and limits for a watch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WatchOptions {
    /// Key prefix to watch. Defaults to the empty string, which matches all keys.
    pub prefix: String,
    /// A single key to watch, instead of a prefix or range.
    pub key: Option<String>,
    /// The first key of a range to watch, inclusive. A range cannot be combined with a prefix.
    pub start: Option<String>,
    /// The end of a range to watch, exclusive.
    pub end: Option<String>,
    /// Event ID or revision to resume after. By default, the watch starts at the current revision.
    pub after: Option<String>,
    /// Whether events include values. Defaults to `true`.
    pub values: bool,
    /// Whether events include the key as it was before the change. Defaults to `false`.
    pub previous: bool,
    /// Maximum time without data before a stream is considered broken. Defaults to 45 s, or three
    /// heartbeat intervals. A node that also ignores liveness probes is left within seconds.
    pub idle_timeout: Duration,
    /// Maximum time to spend reconnecting after the stream breaks. The initial connection uses the
    /// client's request timeout instead. Defaults to 10 minutes.
    pub reconnect_timeout: Duration,
    /// Maximum size of an event, in bytes. Defaults to 8 MiB, which is enough for a value and a
    /// previous value of 1.5 MiB each.
    pub event_bytes_max: NonZeroUsize,
}

/// An update from a [`Watch`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum WatchUpdate {
    /// The stream was opened or reopened.
    Opened {
        /// Endpoint that serves the stream.
        endpoint: Endpoint,
        /// Revision after which the stream starts, if the node reported it.
        revision: Option<u64>,
    },
    /// A key changed.
    Event(Event),
    /// The stream broke. The next call reconnects without losing events.
    Disconnected {
        /// Endpoint that served the stream.
        endpoint: Endpoint,
        /// Short description of the cause.
        reason: String,
    },
}

/// A watch on a key, a prefix or a range.
///
/// Invariant: `last_event_id` identifies the last event returned to the caller, or a later position
/// with no matching events in between.
pub struct Watch {
    options: WatchOptions,
    /// Position to resume from. `None` until a node reports where its stream starts.
    last_event_id: Option<String>,
    /// The open stream, if any.
    stream: Option<Box<EventStream>>,
    /// Reconnection state, used while there is no stream.
    opener: StreamOpener,
}

impl fmt::Debug for Watch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Watch")
            .field("options", &self.options)
            .field("last_event_id", &self.last_event_id)
            .finish_non_exhaustive()
    }
}

impl Client {
    /// Creates a watch. No request is sent until the first call to [`Watch::next`].
    pub fn watch(&self, options: WatchOptions) -> Watch {
        Watch {
            last_event_id: options.after.clone(),
            stream: None,
            opener: StreamOpener::new(self, options.reconnect_timeout),
            options,
        }
    }
}

impl Watch {
    /// Waits for the next update. This method is cancel safe.
    ///
    /// Fails with [`Error::Compacted`] if events were missed, with [`Error::Unreachable`] or
    /// [`Error::Api`] if a stream cannot be opened in time, and with [`Error::Protocol`] if the
    /// stream is malformed. Calling it again after an error attempts to resume from the same
    /// position.
    pub async fn next(&mut self) -> Result<WatchUpdate, Error> {
        loop {
            let Some(stream) = &mut self.stream else {
                return self.open().await;
            };
            let result = match stream.read(self.options.idle_timeout).await {
                ReadOutcome::Event(event) => {
                    self.last_event_id = Some(event.id.clone());
                    return Ok(WatchUpdate::Event(event));
                }
                ReadOutcome::Skipped | ReadOutcome::Leader(_) => {
                    self.last_event_id = stream.last_event_id().or(self.last_event_id.take());
                    continue;
                }
                ReadOutcome::End(reason) => {
                    self.last_event_id = stream.last_event_id().or(self.last_event_id.take());
                    Ok(WatchUpdate::Disconnected { endpoint: stream.endpoint.clone(), reason })
                }
                // Ignore the ID of an overflow event. It marks where the server stopped, which may
                // be after the last event received.
                ReadOutcome::Overflow(reason) => {
                    Ok(WatchUpdate::Disconnected { endpoint: stream.endpoint.clone(), reason })
                }
                ReadOutcome::Malformed(reason) => {
                    Err(Error::protocol(stream.endpoint.clone(), reason))
                }
            };
            self.opener.prepare_reconnect(stream.has_delivered());
            self.stream = None;
            return result;
        }
    }

    /// Waits for the next event, skipping connection updates. Fails in the same cases as
    /// [`Watch::next`].
    pub async fn next_event(&mut self) -> Result<Event, Error> {
        loop {
            if let WatchUpdate::Event(event) = self.next().await? {
                return Ok(event);
            }
        }
    }

    /// Like [`Watch::next_event`], but returns `None` once all events up to `revision` have been
    /// returned. The last events may be later ones.
    pub async fn next_event_through(&mut self, revision: u64) -> Result<Option<Event>, Error> {
        while !stream::completes(self.last_event_id(), revision) {
            if let Some(stream) = &mut self.stream {
                stream.end_revision = Some(revision);
            }
            if let WatchUpdate::Event(event) = self.next().await? {
                return Ok(Some(event));
            }
        }
        Ok(None)
    }

    /// Returns the value to pass as [`WatchOptions::after`] to resume from this position in a new
    /// watch, or `None` before the first stream is opened.
    pub fn last_event_id(&self) -> Option<&str> {
        self.last_event_id.as_deref()
    }

    /// Tries the endpoints in turn until one opens the stream.
    async fn open(&mut self) -> Result<WatchUpdate, Error> {
        let call = self.build_call()?;
        let (endpoint, headers, body) = self.opener.open(&call).await?;
        let revision = store_revision(&headers);
        self.last_event_id =
            self.last_event_id.take().or(revision.map(|revision| revision.to_string()));
        self.stream =
            Some(Box::new(EventStream::new(endpoint.clone(), body, self.options.event_bytes_max)));
        Ok(WatchUpdate::Opened { endpoint, revision })
    }

    fn build_call(&self) -> Result<Call, Error> {
        let WatchOptions { prefix, key, start, end, .. } = &self.options;
        let bounds = [("key", key), ("start", start), ("end", end)];
        let query = Query::new("/v1/watch")
            .with_keys(prefix, &bounds)
            .with_optional("after", self.options.after.as_ref())
            .with_optional("values", (!self.options.values).then_some(false))
            .with_flag("previous", self.options.previous);
        let call =
            Call::get(RequestKind::Read, query.finish()).header(ACCEPT, "text/event-stream")?;
        match &self.last_event_id {
            // The header takes precedence over `after`.
            Some(id) if self.last_event_id != self.options.after => call.header(LAST_EVENT_ID, id),
            _ => Ok(call),
        }
    }
}

impl Default for WatchOptions {
    fn default() -> Self {
        Self {
            prefix: String::new(),
            key: None,
            start: None,
            end: None,
            after: None,
            values: true,
            previous: false,
            idle_timeout: IDLE_TIMEOUT,
            reconnect_timeout: RECONNECT_TIMEOUT,
            event_bytes_max: EVENT_BYTES_MAX,
        }
    }
}

#[cfg(test)]
mod tests;
