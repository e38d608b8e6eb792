//! `/v1/sessions`.

use std::borrow::Cow;

use serde::{Deserialize, Serialize};

use crate::encoding::Base64;

/// A newly opened session.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct OpenedSession {
    /// The session ID.
    #[cfg_attr(feature = "openapi", schema(minimum = 1))]
    pub session: u64,
    /// The session TTL, in milliseconds.
    #[cfg_attr(feature = "openapi", schema(minimum = 1000, maximum = 86_400_000))]
    pub ttl_ms: u64,
}

/// A session.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct SessionInfo<'a> {
    /// The session ID.
    #[cfg_attr(feature = "openapi", schema(minimum = 1))]
    #[serde(rename = "session")]
    pub id: u64,
    /// The session TTL, in milliseconds.
    pub ttl_ms: u64,
    /// The name given by the client.
    pub name: Cow<'a, str>,
    /// The name of the token that opened the session. Empty if authentication is disabled.
    pub owner: Cow<'a, str>,
    /// Number of keys attached to the session.
    pub keys: usize,
    /// The locks that the session holds or waits for.
    pub locks: Vec<Cow<'a, str>>,
    /// Milliseconds until the session expires unless it is renewed. Present only with
    /// `details=true`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub expires_in_ms: Option<u64>,
    /// The first 100 attached keys, in byte order. Present only with `details=true`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub attached_keys: Option<Vec<AttachedKey<'a>>>,
}

/// A key that is attached to a session.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct AttachedKey<'a> {
    /// The key.
    pub key: Cow<'a, str>,
    /// The exact key in Base64. Present only if the key is not UTF-8, in which case `key` has
    /// replacement characters and does not identify it.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<String>))]
    pub key_base64: Option<Base64<Cow<'a, [u8]>>>,
}

/// A page of sessions, in ID order.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct SessionPage<'a> {
    /// The store's revision that the page reflects.
    pub revision: u64,
    /// The sessions.
    pub items: Vec<SessionInfo<'a>>,
    /// The `after` value for the next page. Null on the last page.
    pub next: Option<u64>,
}
