//! Watch events and their wire format.

use std::borrow::Cow;
use std::time::Duration;

use bytes::Bytes;
use hearthdb_api::encoding::Base64;
pub use hearthdb_api::watch::PreviousValue;
use hearthdb_api::watch::{DeleteEventData, ErrorEventData, PutEventData};
use serde::de::DeserializeOwned;
use sse_core::MessageEvent;

use crate::locks::Contender;

/// A change to one key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Event {
    /// Opaque ID with which to resume after this event.
    pub id: String,
    /// The key.
    pub key: String,
    /// The exact key if it is not UTF-8, in which case `key` has replacement characters and must
    /// not be used to address it.
    pub binary_key: Option<Bytes>,
    /// Revision of the change. All changes of a transaction share one revision.
    pub revision: u64,
    /// Kind of change.
    pub change: Change,
    /// The key before the change, if it existed and previous values were requested.
    pub previous: Option<Box<PreviousValue<'static>>>,
}

/// The kind of change made to a key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Change {
    /// The key was set.
    Put(PutEvent),
    /// The key was deleted.
    Delete,
    /// The key expired.
    Expire,
}

/// The value and metadata written by a put.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PutEvent {
    /// Whether the key was newly created.
    pub created: bool,
    /// Revision at which the key was created.
    pub created_revision: u64,
    /// Number of writes to the key since it was created, starting at 1.
    pub version: u64,
    /// The media type of the value.
    pub content_type: Option<String>,
    /// The size of the value in bytes.
    pub size: u64,
    /// Time until the key expires, or `None` if it does not expire.
    pub expires_in: Option<Duration>,
    /// The value, or `None` if values were not requested.
    pub value: Option<Bytes>,
}

/// The result of reading from a stream.
pub(super) enum ReadOutcome {
    /// A key changed.
    Event(Event),
    /// An unrecognized event from a newer server.
    Skipped,
    /// The stream ended for the given reason and should be resumed.
    End(String),
    /// The leader of an election, if any.
    Leader(Option<Contender>),
    /// The server closed the stream because its next events were compacted.
    Overflow(String),
    /// The stream violates the protocol in the given way. Resuming would not help.
    Malformed(String),
}

impl ReadOutcome {
    /// Parses a server-sent event. The error describes why it is malformed.
    pub(super) fn parse(message: &MessageEvent) -> Result<Self, String> {
        let parse_removal = |change| {
            let data: DeleteEventData<'static> = parse_data(message)?;
            Event::new(
                message,
                data.key.into(),
                data.key_base64,
                data.revision,
                change,
                data.previous,
            )
        };
        match &*message.event {
            "put" => {
                let data: PutEventData<'static> = parse_data(message)?;
                let put = PutEvent {
                    created: data.created,
                    created_revision: data.created_revision,
                    version: data.version,
                    content_type: data.content_type.map(Into::into),
                    size: data.size as u64,
                    expires_in: data.expires_in_ms.map(Duration::from_millis),
                    value: data.value.map(|value| value.0),
                };
                Event::new(
                    message,
                    data.key.into(),
                    data.key_base64,
                    data.revision,
                    Change::Put(put),
                    data.previous,
                )
                .map(Self::Event)
            }
            "delete" => parse_removal(Change::Delete).map(Self::Event),
            "expire" => parse_removal(Change::Expire).map(Self::Event),
            "leader" => Ok(Self::Leader(Some(parse_data(message)?))),
            "vacant" => Ok(Self::Leader(None)),
            "overflow" => {
                let ErrorEventData { detail, .. } = parse_data(message)?;
                Ok(Self::Overflow(format!("the client could not keep up: {detail}")))
            }
            "error" => {
                let ErrorEventData { code, detail, .. } = parse_data(message)?;
                Ok(Self::End(format!("{detail} ({code})")))
            }
            _ => Ok(Self::Skipped),
        }
    }
}

impl Event {
    fn new(
        message: &MessageEvent,
        key: String,
        key_base64: Option<Base64<Cow<'_, [u8]>>>,
        revision: u64,
        change: Change,
        previous: Option<PreviousValue<'static>>,
    ) -> Result<Self, String> {
        let id = message.last_event_id.as_deref().ok_or("event has no ID")?;
        Ok(Self {
            id: id.to_owned(),
            key,
            binary_key: key_base64.map(|key| key.0.into_owned().into()),
            revision,
            change,
            previous: previous.map(Box::new),
        })
    }
}

fn parse_data<T: DeserializeOwned>(message: &MessageEvent) -> Result<T, String> {
    serde_json::from_str(&message.data)
        .map_err(|error| format!("invalid data in {:?} event: {error}", message.event))
}
