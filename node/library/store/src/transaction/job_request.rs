//! The requests for jobs that a write set collects.

use std::time::Duration;

use bytes::Bytes;

use crate::Id;
use crate::queue::layout::QueueKeys;

/// An enqueue or a cancellation whose rows are not written yet.
#[derive(Debug, Clone)]
pub(super) struct JobRequest {
    pub(super) keys: QueueKeys<'static>,
    pub(super) key: Option<String>,
    /// `None` for a cancellation.
    pub(super) payload: Option<Bytes>,
    pub(super) start: Start,
}

impl JobRequest {
    /// Returns the most writes that it can take, so that the limit does not depend on the backlog.
    pub(super) fn writes_max(&self) -> usize {
        if self.key.is_some() { 3 } else { 1 }
    }

    pub(super) fn payload_bytes(&self) -> usize {
        self.payload.as_ref().map_or(0, Bytes::len)
    }
}

/// The earliest start of a new job.
#[derive(Debug, Clone, Copy)]
pub(super) enum Start {
    After(Duration),
    /// Milliseconds since the Unix epoch, on the leader's wall clock.
    At(u64),
    /// At once and with this ID, for the slot of a schedule.
    Slot {
        id: Id,
        slot_ms: u64,
    },
}
