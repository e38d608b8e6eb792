//! The messages of imports and other bulk writes.

use std::io;

use hearth_client::error::{Error, Outcome, Problem};

use super::failure::Failure;

/// Maximum number of characters of a key or field that an error shows.
const SHOWN_CHARS_MAX: usize = 100;

/// Quotes a key or field for an error message, abbreviating long text.
pub(crate) fn quote(text: &str) -> String {
    match text.char_indices().nth(SHOWN_CHARS_MAX) {
        Some((end, _)) => format!("{:?}…", &text[..end]),
        None => format!("{text:?}"),
    }
}

/// Converts the error of a write whose idempotency key the user cannot reuse, as its hint suggests.
pub(crate) fn without_idempotency_key(mut error: Error) -> Failure {
    if let Error::OutcomeUnknown { idempotency_key, .. } = &mut error {
        *idempotency_key = None;
    }
    error.into()
}

/// Returns whether an import that stopped with `failure` may succeed if it is repeated unchanged.
pub(crate) fn is_temporary(failure: &Failure) -> bool {
    match failure {
        Failure::Client(Error::Api(problem)) => {
            problem.retryable || problem.outcome == Outcome::Unknown
        }
        Failure::Client(Error::Unreachable { .. } | Error::OutcomeUnknown { .. }) => true,
        _ => false,
    }
}

/// Returns the sentence to append to the note about an incomplete import, if there is one.
pub(crate) fn repeat_advice(can_help: bool) -> &'static str {
    if can_help { ". Repeat the command to finish it" } else { "" }
}

/// Converts the problem of one operation into a failure that names its key or age list.
pub(crate) fn write_failure(target: &str, mut problem: Box<Problem>) -> Failure {
    problem.title = format!("cannot write {}", quote(target));
    Error::Api(problem).into()
}

/// Describes the failure of a temporary file.
pub(crate) fn staging_error(error: io::Error) -> String {
    format!("cannot use a temporary file: {error}. Set TMPDIR to a directory with free space")
}
