//! `/v1/history`: the changes of a key, and how far back the history reaches.

use serde::{Deserialize, Serialize};

use crate::open_enum::open_enum;

/// How far back the history reaches.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct HistoryStatus {
    /// The oldest readable revision.
    pub oldest_revision: u64,
    /// The oldest readable time, in RFC 3339. Absent if the node does not know it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub oldest_time: Option<String>,
    /// The responding node's `history.retention`. Limits on size can make the history shorter.
    pub retention_ms: u64,
    /// The time by which the history is shorter than that, because the leader has compacted it early.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub shortfall_ms: Option<u64>,
    /// The time for which the history is still held. Absent without a hold.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub hold_ms: Option<u64>,
}

/// How far back the history reaches, and whether it could hold the deletion of a range of keys.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RangeHistory {
    /// The current revision.
    pub revision: u64,
    /// The oldest readable revision.
    pub oldest_revision: u64,
    /// The oldest readable time, in RFC 3339. Absent if the node does not know it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub oldest_time: Option<String>,
    /// The responding node's `history.retention`. Limits on size can make the history shorter.
    pub retention_ms: u64,
    /// The cluster's current time, in RFC 3339. Absent if the node does not know it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub time: Option<String>,
    /// The largest difference between a member's clock and the others. Absent if all agree within a
    /// second.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub clock_skew_ms: Option<u64>,
    /// Number of keys in the range.
    pub keys: u64,
    /// Number of those keys that are not UTF-8 and have no session. Only the etcd API could write
    /// them back.
    #[serde(default)]
    pub binary_keys: u64,
    /// Whether these keys could be restored from the history if they were deleted now. This is an
    /// estimate: later writes also count towards the limits of the history. False if there are
    /// `binary_keys`.
    pub is_delete_undoable: bool,
}

/// A page of the changes of one key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct KeyHistory {
    /// The current revision.
    pub revision: u64,
    /// The oldest readable revision. The last item may be an earlier put, which can still be read
    /// at its own revision.
    pub oldest_revision: u64,
    /// The changes, newest first, and at most one per revision.
    pub items: Vec<KeyChange>,
    /// The value of `before` for the next page. Absent on the last page.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next: Option<u64>,
}

/// A change of a key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct KeyChange {
    /// The revision of the change.
    pub revision: u64,
    /// The change was made at this time, in RFC 3339, or less than a second later. Absent if the
    /// time is no longer known.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub time: Option<String>,
    /// The kind of change.
    pub event: KeyEvent,
    /// For a put, the number of writes to the key since it was created.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub version: Option<u64>,
    /// For a put, the size of the value.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bytes: Option<u64>,
}

open_enum! {
    /// The kind of a change of a key.
    pub enum KeyEvent {
        /// The key was written.
        Put,
        /// The key was deleted.
        Delete,
        /// The key expired.
        Expire,
    }
}
