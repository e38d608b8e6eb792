//! `/v1/locks` and `/v1/elections`.

use std::borrow::Cow;

use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde::{Deserialize, Serialize};

/// An acquired lock.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct AcquiredLock {
    /// Name of the lock.
    pub name: String,
    /// The fencing token, which increases with each holder. Use it in `If-Fence: name/token`.
    #[cfg_attr(feature = "openapi", schema(minimum = 1))]
    pub token: u64,
    /// The session that holds the lock.
    pub session: u64,
}

impl AcquiredLock {
    /// Returns the value for the `If-Fence` header. A write with this header is rejected once this
    /// token no longer holds the lock.
    pub fn if_fence_value(&self) -> String {
        format!("{}/{}", utf8_percent_encode(&self.name, NON_ALPHANUMERIC), self.token)
    }
}

/// A session that holds or waits for a lock.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Contender<'a> {
    /// Session ID.
    pub session: u64,
    /// The fencing token with which the session holds, or will hold, the lock.
    pub token: u64,
    /// The value that the session publishes as a candidate in an election.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub value: Option<Cow<'a, str>>,
}

/// A lock.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Lock<'a> {
    /// Name of the lock.
    pub name: Cow<'a, str>,
    /// Maximum number of concurrent holders. Null if the lock has no holders or waiters.
    pub permits: Option<u32>,
    /// The current holders.
    pub holders: Vec<Contender<'a>>,
    /// The waiters, in queue order.
    pub waiting: Vec<Contender<'a>>,
}

/// A page of locks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct LockPage<'a> {
    /// The store's revision that the page reflects.
    pub revision: u64,
    /// The locks, ordered by name.
    pub items: Vec<Lock<'a>>,
    /// The `after` value for the next page. Null on the last page.
    pub next: Option<Cow<'a, str>>,
}

/// The current leader of an election.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ElectionLeader {
    /// The name of the election.
    pub name: String,
    /// The leader's session.
    pub session: u64,
    /// The fencing token, which increases with each new leader. Use it in `If-Fence: name/token`.
    #[cfg_attr(feature = "openapi", schema(minimum = 1))]
    pub token: u64,
    /// The value that the leader published. Empty if there is none.
    pub value: String,
}
