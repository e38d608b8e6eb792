//! What a batch answers.

use axum::http::StatusCode;
use bytes::Bytes;
use serde::Serialize;
use utoipa::ToSchema;

use crate::http::answer::Base64;
use crate::http::problem::{Code, Outcome, Problem};

/// What became of each operation.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = BatchDone)]
pub(crate) struct Results {
    /// One for each operation, in their order.
    pub(super) results: Vec<Done>,
}

/// What became of one: `status` is what it would have been answered alone.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = BatchResult)]
#[serde(untagged)]
pub(crate) enum Done {
    /// It was not done, or nobody knows.
    Failed {
        #[schema(minimum = 400, maximum = 599)]
        status: u16,
        code: Code,
        detail: String,
        /// Whether the same operation may succeed later.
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
        /// As it was put; null when it was put without one.
        content_type: Option<String>,
        /// Until the key goes away by itself; null when it stays.
        expires_in_ms: Option<u64>,
        /// In base64, or as it is in CBOR.
        #[schema(value_type = String)]
        value: Base64<Bytes>,
    },
    /// A write was applied.
    Written {
        #[schema(minimum = 200, maximum = 201)]
        status: u16,
        /// Its revision.
        revision: u64,
        /// The sum, of `add`.
        #[serde(skip_serializing_if = "Option::is_none")]
        result: Option<i64>,
        /// Whether it had been applied before, under the same idempotency key.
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

pub(super) fn failed(problem: Problem) -> Done {
    let (code, detail) = problem.into_parts();
    let (status, retryable, outcome) = (code.status().as_u16(), code.retryable(), code.outcome());
    Done::Failed { status, code, detail, retryable, outcome }
}

impl Done {
    /// A write that was applied for the first time.
    pub(super) fn written(status: StatusCode, revision: u64) -> Self {
        Self::Written { status: status.as_u16(), revision, result: None, replayed: false }
    }
}
