//! Builds the results of batch operations.

use axum::http::StatusCode;
use hearthdb_api::batch::BatchOpResult;
use hearthdb_server::request::problem::{Code, Problem};

pub(super) fn not_found() -> Problem {
    Problem::new(Code::KeyNotFound, "the key does not exist")
}

pub(super) fn idempotency_share_full() -> Problem {
    let detail = "batches may fill only half of the idempotency table, and take an entry for each write. \
        Retry later, send a transaction, which takes one entry, or raise idempotency.bytes_max";
    Problem::new(Code::IdempotencyFull, detail)
}

pub(super) fn precondition_failed(current: Option<u64>) -> Problem {
    let detail = match current {
        Some(revision) => format!("the key has revision {revision}"),
        None => "the key does not exist".to_owned(),
    };
    Problem::new(Code::PreconditionFailed, detail)
}

pub(super) fn failed_result(problem: Problem) -> BatchOpResult {
    let (retryable, index) = (problem.is_retryable(), problem.index.as_deref().map(Into::into));
    let (code, detail) = problem.into_parts();
    let (status, outcome) = (code.status().as_u16(), code.outcome());
    BatchOpResult::Failed { status, code: code.as_str().into(), detail, retryable, outcome, index }
}

/// Builds the result of a write that was applied for the first time.
pub(super) fn written_result(status: StatusCode, revision: u64) -> BatchOpResult {
    BatchOpResult::Written { status: status.as_u16(), revision, result: None, replayed: false }
}
