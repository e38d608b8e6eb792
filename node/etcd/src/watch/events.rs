//! One watch, which turns the events of its watcher into messages.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Poll, Wake};

use hearthdb_etcd_api::proto::{self, EventType, FilterType, WatchCreateRequest};
use hearthdb_state::state::event::{Change, Event, EventId};
use hearthdb_state::state::record::PinnedRecord;
use hearthdb_state::watch::watcher::{WatchOutcome, Watcher};

use crate::call::Call;
use crate::convert::key_value;
use crate::error::Error;
use crate::watch::ready_queue::Signal;

/// Maximum number of events read from the history at once. They keep inline values in memory.
const EVENT_BATCH_MAX: usize = 64;
/// Message size above which no further revision is added. With the largest value and its
/// predecessor, it stays below the 4 MiB that gRPC clients accept by default.
const BATCH_BYTES_MAX: usize = 256 * 1024;
/// Maximum size of a message if the client did not ask for fragments.
const MESSAGE_BYTES_MAX: usize = 16 * 1024 * 1024;
/// Maximum size of a message that is not charged to the buffer budget. The stream's permit covers
/// it, so that small events are delivered even while the budget is exhausted.
const UNCHARGED_BYTES_MAX: usize = 32 * 1024;
/// Minimum size of a reservation. It counts as large, so unread streams cannot starve small reads.
const RESERVATION_BYTES_MIN: usize = 128 * 1024;
/// Allowance for the fields of a key-value pair other than its key and value.
const METADATA_BYTES: usize = 128;

/// A watch on a stream.
///
/// Invariant: after a fragment other than the last, `events` is not empty.
pub(super) struct Watch {
    pub(super) watcher: Watcher,
    pub(super) signal: Arc<Signal>,
    /// The events that have been read but not yet sent.
    events: VecDeque<Event>,
    selection: Selection,
    wants_fragments: bool,
    /// The revision after which the watch started, which may be in the future.
    pub(super) after: u64,
    pub(super) progress_notify: bool,
    /// Whether events were sent since the last progress notification was due.
    pub(super) was_active: bool,
}

/// The events, and the parts of them, that a watch sends.
struct Selection {
    puts: bool,
    deletes: bool,
    /// Events after this revision include the previous value.
    previous_after: u64,
}

/// A message with events.
#[derive(Default)]
pub(super) struct Message {
    pub(super) events: Vec<proto::Event>,
    /// The revision of the last event.
    pub(super) revision: u64,
    /// Whether more events of `revision` follow.
    pub(super) is_fragment: bool,
    bytes: usize,
    reserved_bytes: usize,
    /// The records whose values are not in memory, in the order of their pairs.
    unread: Vec<PinnedRecord>,
    /// For each of those, the index of its event and whether it is the previous pair.
    unread_pairs: Vec<(usize, bool)>,
}

/// The result of reading from a watch.
pub(super) enum Delivery {
    /// There is nothing to send now.
    Idle,
    Message(Message),
    /// The watcher is finished.
    Ended(WatchOutcome),
}

impl Watch {
    /// Creates a watch. As in etcd, events up to `oldest_revision` have no previous value,
    /// because the revision before them is compacted.
    pub(super) fn new(
        request: &WatchCreateRequest,
        mut watcher: Watcher,
        signal: Arc<Signal>,
        oldest_revision: u64,
    ) -> Self {
        let lacks_filter = |filter: FilterType| !request.filters.contains(&filter.into());
        Self {
            after: watcher.position().revision(),
            watcher,
            signal,
            events: VecDeque::new(),
            selection: Selection {
                puts: lacks_filter(FilterType::NoPut),
                deletes: lacks_filter(FilterType::NoDelete),
                previous_after: if request.prev_kv { oldest_revision } else { u64::MAX },
            },
            wants_fragments: request.fragment,
            progress_notify: request.progress_notify,
            was_active: false,
        }
    }

    /// Returns the revision up to which all events were sent.
    pub(super) fn position(&mut self) -> u64 {
        match self.events.front() {
            Some(event) => event.id.revision() - 1,
            None => self.watcher.position().last_complete_revision(),
        }
    }

    /// Queues the watch if it holds events that a `revision_max` may have kept it from sending.
    pub(super) fn resume(&self) {
        if !self.events.is_empty() {
            self.signal.wake_by_ref();
        }
    }

    /// Returns the next message, with events up to `revision_max`. It waits only for the disk and
    /// for memory. A watch that stops at `revision_max` needs [`Watch::resume`] to continue.
    pub(super) async fn read(&mut self, call: &Call, revision_max: u64) -> Result<Delivery, Error> {
        if self.events.is_empty() {
            let (watcher, events) = (&mut self.watcher, &mut self.events);
            match (self.signal).poll(|cx| watcher.poll_events(cx, EVENT_BATCH_MAX, events)) {
                Poll::Ready(WatchOutcome::Events) => {}
                Poll::Ready(outcome) => return Ok(Delivery::Ended(outcome)),
                Poll::Pending => {
                    // An idle watch keeps no buffer. The next watch reuses it from the CPU cache.
                    self.events = VecDeque::new();
                    return Ok(Delivery::Idle);
                }
            }
        }
        let is_due = |event: &&Event| event.id.revision() <= revision_max;
        if self.events.front().filter(is_due).is_some() {
            self.signal.wake_by_ref();
        }
        let mut message = Message::default();
        while let Some(event) = self.events.front().filter(is_due) {
            let revision = event.id.revision();
            if self.selection.includes(event) {
                let previous = self.selection.previous(event);
                let is_same_revision = revision == message.revision;
                let bytes_max = match is_same_revision {
                    true if self.wants_fragments => call.message_bytes_max(),
                    true => MESSAGE_BYTES_MAX,
                    false => BATCH_BYTES_MAX,
                };
                let bytes = event_bytes(event, previous);
                if !message.reserve(call, bytes, bytes_max).await? {
                    message.is_fragment = is_same_revision;
                    break;
                }
                message.push(event, previous);
                message.revision = revision;
            }
            let ends_revision = event.id == EventId::end_of(revision);
            self.events.pop_front();
            if self.events.is_empty() && !ends_revision {
                // The rest of the revision is in the history already.
                let (watcher, events) = (&mut self.watcher, &mut self.events);
                match poll_fn(|cx| watcher.poll_events(cx, EVENT_BATCH_MAX, events)).await {
                    WatchOutcome::Events => {}
                    outcome => return Ok(Delivery::Ended(outcome)),
                }
            }
        }
        if message.events.is_empty() {
            return Ok(Delivery::Idle);
        }
        if !message.unread.is_empty() {
            // Boxed, so that reads from disk do not enlarge the future of every message.
            Box::pin(message.read_values(call)).await?;
        }
        self.was_active = true;
        Ok(Delivery::Message(message))
    }
}

impl Selection {
    fn includes(&self, event: &Event) -> bool {
        // A watcher delivers internal keys if its range starts at one.
        !event.key.is_internal()
            && match event.change {
                Change::Put(_) => self.puts,
                Change::Deleted | Change::Expired => self.deletes,
            }
    }

    fn previous<'a>(&self, event: &'a Event) -> Option<&'a PinnedRecord> {
        let is_included = event.id.revision() > self.previous_after;
        event.previous.as_ref().filter(|_| is_included)
    }
}

impl Message {
    fn push(&mut self, event: &Event, previous: Option<&PinnedRecord>) {
        let index = self.events.len();
        let mut pair = |record: &PinnedRecord, is_previous| {
            let value = record.try_read();
            if value.is_none() {
                self.unread.push(record.clone());
                self.unread_pairs.push((index, is_previous));
            }
            key_value(&event.key, record, value.unwrap_or_default())
        };
        let (kind, kv) = match &event.change {
            Change::Put(record) => (EventType::Put, pair(record, false)),
            Change::Deleted | Change::Expired => {
                let (key, mod_revision) =
                    (event.key.to_vec().into(), event.id.revision().cast_signed());
                (EventType::Delete, proto::KeyValue { key, mod_revision, ..Default::default() })
            }
        };
        let prev_kv = previous.map(|record| pair(record, true));
        self.events.push(proto::Event { kind: kind.into(), kv: Some(kv), prev_kv });
    }

    /// Reads the missing values together, because they are usually neighbours in a file.
    async fn read_values(&mut self, call: &Call) -> Result<(), Error> {
        let records = std::mem::take(&mut self.unread);
        let values = call.store().await?.read_values(&records, records.len() > 1).await?;
        for (&(index, is_previous), value) in self.unread_pairs.iter().zip(values) {
            let proto::Event { kv, prev_kv, .. } = &mut self.events[index];
            if let Some(pair) = if is_previous { prev_kv } else { kv } {
                pair.value = value;
            }
        }
        Ok(())
    }

    /// Reserves memory for an event of `bytes`, and returns whether it fits into the message.
    ///
    /// Only the first event waits for memory, and always fits. Streams that waited while they held
    /// memory could block each other.
    async fn reserve(
        &mut self,
        call: &Call,
        bytes: usize,
        bytes_max: usize,
    ) -> Result<bool, Error> {
        let (total, is_first) = (self.bytes + bytes, self.events.is_empty());
        if total > bytes_max && !is_first {
            return Ok(false);
        }
        if total > self.reserved_bytes.max(UNCHARGED_BYTES_MAX) {
            let more = (total - self.reserved_bytes).max(RESERVATION_BYTES_MIN);
            let buffers = &call.store().await?.buffers;
            call.hold(match buffers.try_reserve_read(call.requester(), more) {
                Some(reservation) => reservation,
                None if is_first => call.reserve(more).await?,
                None => return Ok(false),
            });
            self.reserved_bytes += more;
        }
        self.bytes = total;
        Ok(true)
    }
}

/// Estimates the size of an event in a message.
fn event_bytes(event: &Event, previous: Option<&PinnedRecord>) -> usize {
    let pair_bytes = |value_bytes| METADATA_BYTES + event.key.len() + value_bytes;
    let value_bytes = match &event.change {
        Change::Put(record) => record.value_bytes(),
        Change::Deleted | Change::Expired => 0,
    };
    pair_bytes(value_bytes) + previous.map_or(0, |record| pair_bytes(record.value_bytes()))
}
