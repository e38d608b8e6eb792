//! `/v1/sessions`.

use std::borrow::Cow;

use serde::{Deserialize, Serialize};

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
