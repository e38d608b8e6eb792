//! `/v1/txn`: the results of a transaction.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::encoding::Base64;

/// The result of a transaction.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct TxnResponse {
    /// Whether all conditions held, so that `then` was applied.
    pub succeeded: bool,
    /// The store revision after the transaction, which advances it only by changing a key.
    #[cfg_attr(feature = "openapi", schema(minimum = 1))]
    pub revision: u64,
    /// The result of each applied operation, in order.
    pub results: Vec<TxnOpResult>,
}

/// The result of one operation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(tag = "op", rename_all = "snake_case")]
pub enum TxnOpResult {
    /// A key was set.
    Put {
        /// The key.
        key: String,
        /// Whether the key was newly created.
        created: bool,
    },
    /// A key was deleted.
    Delete {
        /// The key.
        key: String,
        /// Whether the key existed.
        deleted: bool,
    },
    /// The keys of a range were deleted.
    DeleteRange {
        /// The number of keys.
        deleted: u64,
    },
    /// A counter was changed.
    Add {
        /// The key.
        key: String,
        /// The new value.
        result: i64,
    },
    /// A key got a new TTL.
    Touch {
        /// The key.
        key: String,
    },
    /// A key was read.
    Get {
        /// The key.
        key: String,
        /// Whether the key exists. The remaining fields are present only if it does.
        found: bool,
        /// Value and metadata, if the key exists.
        #[serde(flatten)]
        record: Option<KeyValue>,
    },
}

/// A key as read by a transaction.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct KeyValue {
    /// Revision at which the key was last modified.
    pub revision: u64,
    /// Revision at which the key was created.
    pub created_revision: u64,
    /// Number of writes to the key since it was created, starting at 1.
    #[serde(default)]
    #[cfg_attr(feature = "openapi", schema(required = true, minimum = 1))]
    pub version: u64,
    /// The stored media type. Null if the key was written without one.
    pub content_type: Option<String>,
    /// Time until the key expires. Null if it has no TTL.
    pub expires_in_ms: Option<u64>,
    /// The value in base64, unless `text` has it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<String>))]
    pub value: Option<Base64<Bytes>>,
    /// The value, if it is text and the request had `text=true`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub text: Option<String>,
}
