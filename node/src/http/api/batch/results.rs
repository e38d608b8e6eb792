//! The response types of a batch.

use axum::http::StatusCode;
use bytes::Bytes;
use serde::Serialize;
use utoipa::ToSchema;

use crate::http::problem::{Code, Outcome, Problem};
use crate::http::response::Base64;

/// The results of a batch.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = BatchDone)]
pub(crate) struct BatchResponse {
    /// One result per operation, in request order.
    pub(super) results: Vec<OpResult>,
}

/// The result of one operation. `status` is the HTTP status that it would have had as a separate
/// request.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = BatchResult)]
#[serde(untagged)]
pub(crate) enum OpResult {
    /// The operation failed, or its outcome is unknown.
    Failed {
        #[schema(minimum = 400, maximum = 599)]
        status: u16,
        code: Code,
        detail: String,
        /// Whether retrying the operation may succeed.
        retryable: bool,
        outcome: Outcome,
    },
    /// A key was read.
    Read {
        #[schema(minimum = 200, maximum = 200)]
        status: u16,
        /// The revision that last wrote the key.
        revision: u64,
        created_revision: u64,
        /// The content type that the value was written with, or null if it has none.
        content_type: Option<String>,
        /// Milliseconds until the key expires, or null if it has no TTL.
        expires_in_ms: Option<u64>,
        /// The value: base64 in JSON, or a byte string in CBOR.
        #[schema(value_type = String)]
        value: Base64<Bytes>,
    },
    /// A write was applied.
    Written {
        #[schema(minimum = 200, maximum = 201)]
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

pub(super) fn not_found() -> Problem {
    Problem::new(Code::KeyNotFound, "the key does not exist")
}

pub(super) fn precondition_failed(current: Option<u64>) -> Problem {
    let detail = match current {
        Some(revision) => format!("the key has revision {revision}"),
        None => "the key does not exist".to_owned(),
    };
    Problem::new(Code::PreconditionFailed, detail)
}

pub(super) fn failed(problem: Problem) -> OpResult {
    let (code, detail) = problem.into_parts();
    let (status, retryable, outcome) = (code.status().as_u16(), code.retryable(), code.outcome());
    OpResult::Failed {
        status,
        code,
        detail,
        retryable,
        outcome,
    }
}

impl OpResult {
    /// Builds the result of a write that was applied for the first time.
    pub(super) fn written(status: StatusCode, revision: u64) -> Self {
        Self::Written {
            status: status.as_u16(),
            revision,
            result: None,
            replayed: false,
        }
    }
}
