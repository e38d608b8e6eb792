//! `/v1/batch`: limits and results.

use std::borrow::Cow;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::encoding::Base64;
#[cfg(feature = "openapi")]
use crate::error::Code;
use crate::error::Outcome;

/// Maximum number of operations in a batch.
pub const OPERATIONS_MAX: usize = 1000;
/// Maximum size of a request body, in bytes.
pub const BODY_BYTES_MAX: usize = 4 << 20;

/// The results of a batch.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct BatchResponse {
    /// One result per operation, in request order.
    pub results: Vec<BatchOpResult>,
}

/// The result of one operation. `status` is the HTTP status that it would have had as a separate
/// request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(untagged)]
pub enum BatchOpResult {
    /// The operation failed, or its outcome is unknown.
    Failed {
        /// The HTTP status.
        #[cfg_attr(feature = "openapi", schema(minimum = 400, maximum = 599))]
        status: u16,
        /// The stable error code.
        #[cfg_attr(feature = "openapi", schema(value_type = Code))]
        code: Cow<'static, str>,
        /// A human-readable description of the error.
        detail: String,
        /// Whether retrying the operation may succeed.
        retryable: bool,
        /// Whether the operation may have been applied.
        outcome: Outcome,
        /// The name of the index that refused the write.
        #[serde(skip_serializing_if = "Option::is_none")]
        index: Option<String>,
    },
    /// A key was read.
    Read {
        /// The HTTP status.
        #[cfg_attr(feature = "openapi", schema(minimum = 200, maximum = 200))]
        status: u16,
        /// The revision that last wrote the key.
        revision: u64,
        /// The revision that created the key.
        created_revision: u64,
        /// Number of writes to the key since it was created, starting at 1.
        #[serde(default)]
        #[cfg_attr(feature = "openapi", schema(required = true, minimum = 1))]
        version: u64,
        /// The content type that the value was written with, or null if it has none.
        content_type: Option<String>,
        /// Milliseconds until the key expires, or null if it has no TTL.
        expires_in_ms: Option<u64>,
        /// The value in base64, unless `text` has it.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        #[cfg_attr(feature = "openapi", schema(value_type = Option<String>))]
        value: Option<Base64<Bytes>>,
        /// The value, if it is text and the request had `text=true`.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        text: Option<String>,
    },
    /// A write was applied.
    Written {
        /// The HTTP status.
        #[cfg_attr(feature = "openapi", schema(minimum = 200, maximum = 201))]
        status: u16,
        /// The revision of the write.
        revision: u64,
        /// The new value, for an `add` operation.
        #[serde(skip_serializing_if = "Option::is_none")]
        result: Option<i64>,
        /// Whether the write had already been applied under the same idempotency key.
        replayed: bool,
    },
}

impl BatchOpResult {
    /// Returns whether a retry with the same idempotency key could produce a different result.
    pub fn is_inconclusive(&self) -> bool {
        matches!(
            self,
            Self::Failed { retryable: true, .. } | Self::Failed { outcome: Outcome::Unknown, .. }
        )
    }
}
