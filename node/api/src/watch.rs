//! The data of the server-sent events of a watch.

use std::borrow::Cow;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::encoding::Base64;

/// The data of a `put` event.
#[derive(Debug, Serialize, Deserialize)]
pub struct PutEventData<'a> {
    /// The key that was written.
    pub key: Cow<'a, str>,
    /// The exact key in Base64. Present only if the key is not UTF-8, in which case `key` has
    /// replacement characters and does not identify it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key_base64: Option<Base64<Cow<'a, [u8]>>>,
    /// The revision of the write.
    pub revision: u64,
    /// The revision that created the key.
    pub created_revision: u64,
    /// Number of writes to the key since it was created, starting at 1.
    #[serde(default)]
    pub version: u64,
    /// Whether the write created the key.
    pub created: bool,
    /// The stored media type, if any.
    pub content_type: Option<Cow<'a, str>>,
    /// The size of the value in bytes.
    pub size: usize,
    /// Milliseconds until the key expires, if it has a TTL.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub expires_in_ms: Option<u64>,
    /// The session that the key is attached to, if any.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub session: Option<u64>,
    /// The value, if requested. The server leaves it unset and streams the value separately.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub value: Option<Base64<Bytes>>,
    /// The key before the write, if requested and the key existed. The server streams it
    /// separately.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub previous: Option<PreviousValue<'a>>,
}

/// A key as it was before an event.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PreviousValue<'a> {
    /// The revision that wrote the value.
    pub revision: u64,
    /// The revision that created the key.
    pub created_revision: u64,
    /// Number of writes to the key since it was created, starting at 1.
    pub version: u64,
    /// The stored media type, if any.
    pub content_type: Option<Cow<'a, str>>,
    /// The size of the value in bytes.
    pub size: usize,
    /// The value, if requested. The server leaves it unset and streams the value separately.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub value: Option<Base64<Bytes>>,
}

/// The data of a `delete` or `expire` event.
#[derive(Debug, Serialize, Deserialize)]
pub struct DeleteEventData<'a> {
    /// The key that was deleted.
    pub key: Cow<'a, str>,
    /// The exact key in Base64. Present only if the key is not UTF-8, in which case `key` has
    /// replacement characters and does not identify it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key_base64: Option<Base64<Cow<'a, [u8]>>>,
    /// The revision of the deletion.
    pub revision: u64,
    /// The key before the deletion, if requested. The server streams it separately.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub previous: Option<PreviousValue<'a>>,
}

/// The data of an `overflow` or `error` event, which ends the stream.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ErrorEventData<'a> {
    /// The machine-readable reason.
    pub code: Cow<'a, str>,
    /// The reason and the remedy.
    pub detail: Cow<'a, str>,
    /// After an overflow, the position from which to resume.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub resume_after: Option<String>,
}
