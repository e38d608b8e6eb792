//! `/v1/changes`: the history by transaction, and its summary.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::encoding::Base64;
use crate::history::KeyEvent;

/// The key that a revert puts and deletes first in each of its transactions. The value is a JSON array of
/// [`RevertedTransaction`].
pub const REVERT_KEY: &str = "hearth/revert";

/// A page of transactions, oldest first.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ChangePage {
    /// The last revision of the listing. Pass it as `until` for the next page.
    pub revision: u64,
    /// The transactions. A page that is not the last may have none. The next page may continue the
    /// last one, under the same revision.
    pub items: Vec<Transaction>,
    /// The value of `after` for the next page. Absent on the last page.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next: Option<String>,
}

/// The changes of one revision.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Transaction {
    /// The revision.
    pub revision: u64,
    /// It was made at this time, in RFC 3339, or less than a second later. Absent if that is unknown.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub time: Option<String>,
    /// Its changes of the selected keys, in order.
    pub changes: Vec<Change>,
    /// The number of its changes of other keys, except those of queues, jobs and web sessions.
    pub other_changes: u64,
    /// Up to eight of those keys, from different folders, as far as the principal may read them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub other_keys: Vec<String>,
    /// The number of its changes of waiting jobs, which it has enqueued, replaced or cancelled, unless
    /// they are among the selected keys.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub job_changes: u64,
    /// If a revert made it, the transactions that it undid, in order.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub reverts: Vec<RevertedTransaction>,
}

fn is_zero(count: &u64) -> bool {
    *count == 0
}

/// A change of a key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Change {
    /// The key.
    pub key: String,
    /// The exact key in Base64. Present only if the key is not UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<String>))]
    pub key_base64: Option<Base64<Bytes>>,
    /// The kind of change.
    pub event: KeyEvent,
    /// The key before the change. Absent if it did not exist.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub before: Option<KeyVersion>,
    /// The key after the change. Absent if it no longer existed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub after: Option<KeyVersion>,
}

/// A value and its metadata.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct KeyVersion {
    /// The value, if it is text.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub text: Option<String>,
    /// Any other value, in Base64.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<String>))]
    pub value: Option<Base64<Bytes>>,
    /// The stored media type, if any.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub content_type: Option<String>,
    /// If it had a TTL, the time from now until its deadline, or 0 if that has passed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub expires_in_ms: Option<u64>,
    /// The session that it was attached to, if any.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub session: Option<u64>,
}

impl KeyVersion {
    /// Returns the value, whichever field has it.
    pub fn bytes(&self) -> &[u8] {
        let binary = self.value.as_ref().map(|value| &value.0[..]);
        self.text.as_ref().map(String::as_bytes).or(binary).unwrap_or_default()
    }
}

/// A transaction that a revert has undone. The layout is frozen.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RevertedTransaction {
    /// Its revision.
    pub revision: u64,
    /// Whether it was instead applied again, after an earlier revert.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_redone: bool,
    /// Whether that concerns only the keys that the revert's own transaction changed.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_partial: bool,
}

/// A page of the numbers of changes, by minute and table.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ChangeSummary {
    /// The last revision of the summary. Pass it as `until` for the next page.
    pub revision: u64,
    /// The counts, by minute and then by table. The next page may add to those of the last minute.
    pub items: Vec<ChangeCount>,
    /// The value of `after` for the next page. Absent on the last page.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next: Option<String>,
}

/// The changes of one table in one minute.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ChangeCount {
    /// The start of the minute, in RFC 3339. A change may be from the second after its end.
    pub minute: String,
    /// The prefix of the table. For a key outside of all tables, its part up to the first slash.
    pub table: String,
    /// The revision of the first transaction.
    pub first_revision: u64,
    /// The revision of the last transaction.
    pub last_revision: u64,
    /// The number of transactions.
    pub transactions: u64,
    /// The number of keys that were created.
    pub created: u64,
    /// The number of times that a key was overwritten.
    pub updated: u64,
    /// The number of keys that were deleted or expired.
    pub deleted: u64,
}
