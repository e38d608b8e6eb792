//! A single event stream from one endpoint.

use std::num::NonZeroUsize;
use std::time::Duration;

use bytes::Bytes;
use sse_core::{SseDecoder, SseEvent};

use super::event::{Event, ReadOutcome};
use crate::endpoint::Endpoint;
use crate::liveness::ProbedBody;

/// Default maximum size of an event.
pub(super) const EVENT_BYTES_MAX: NonZeroUsize = NonZeroUsize::MIN.saturating_add((8 << 20) - 1);
/// Default time without data after which a stream is considered broken: three heartbeat intervals.
pub(super) const IDLE_TIMEOUT: Duration = Duration::from_secs(45);
/// Default time allowed for replacing a broken stream.
pub(super) const RECONNECT_TIMEOUT: Duration = Duration::from_secs(600);

/// Returns whether no event of `revision` follows `id`. An ID within a revision is not an integer.
pub(super) fn completes(id: Option<&str>, revision: u64) -> bool {
    id.is_some_and(|id| id.parse().is_ok_and(|id: u64| id >= revision))
}

/// An open event stream.
///
/// Invariant: event revisions never decrease.
pub(super) struct EventStream {
    /// Endpoint that serves the stream.
    pub(super) endpoint: Endpoint,
    body: ProbedBody,
    decoder: SseDecoder,
    /// Received bytes that have not been decoded yet.
    buffer: Bytes,
    event_bytes_max: NonZeroUsize,
    /// Revision of the last event.
    last_revision: Option<u64>,
    /// A revision at which to end the stream instead of waiting for more.
    pub(super) end_revision: Option<u64>,
}

impl EventStream {
    pub(super) fn new(endpoint: Endpoint, body: ProbedBody, event_bytes_max: NonZeroUsize) -> Self {
        Self {
            endpoint,
            body,
            decoder: SseDecoder::with_limit(event_bytes_max),
            buffer: Bytes::new(),
            event_bytes_max,
            last_revision: None,
            end_revision: None,
        }
    }

    /// Reads the next message. This method is cancel safe.
    pub(super) async fn read(&mut self, idle_timeout: Duration) -> ReadOutcome {
        loop {
            match self.decoder.next(&mut self.buffer) {
                Some(Ok(SseEvent::Message(message))) => {
                    return ReadOutcome::parse(&message)
                        .and_then(|outcome| self.check_order(outcome))
                        .unwrap_or_else(ReadOutcome::Malformed);
                }
                Some(Ok(SseEvent::Retry(_))) => {}
                Some(Err(_)) => {
                    return ReadOutcome::Malformed(format!(
                        "event exceeds the limit of {} bytes",
                        self.event_bytes_max
                    ));
                }
                None if self
                    .end_revision
                    .is_some_and(|end| completes(self.last_event_id().as_deref(), end)) =>
                {
                    return ReadOutcome::End("the requested revision was reached".to_owned());
                }
                None => match self.body.next_chunk(idle_timeout).await {
                    Ok(Some(bytes)) => self.buffer = bytes,
                    Ok(None) => return ReadOutcome::End("the stream ended".to_owned()),
                    Err(reason) => return ReadOutcome::End(reason),
                },
            }
        }
    }

    /// Fails if `outcome` is an event with a lower revision than the previous one.
    fn check_order(&mut self, outcome: ReadOutcome) -> Result<ReadOutcome, String> {
        if let ReadOutcome::Event(Event { revision, .. }) = outcome
            && let Some(previous) = self.last_revision.replace(revision)
            && previous > revision
        {
            return Err(format!(
                "event out of order: revision {revision} arrived after revision {previous}"
            ));
        }
        Ok(outcome)
    }

    /// Returns the last SSE ID received, with or without an event. An ID takes effect only once its
    /// whole SSE block has arrived.
    pub(super) fn last_event_id(&self) -> Option<String> {
        self.decoder.last_event_id().map(|id| id.to_string())
    }

    /// Returns whether the stream has delivered an event.
    pub(super) fn has_delivered(&self) -> bool {
        self.last_revision.is_some()
    }
}
