//! Converts the errors of the client to those of the store.

use super::{Code, Error, Outcome};
use crate::error::{Error as ClientError, OLD_TXN_LIMIT, Problem};

const UPGRADE_COMMAND: &str = "hearth cluster upgrade --commit";

/// Returns whether a request of the store was rejected by release 0.4.0, or by its feature level.
/// That release has no error code for this, but its texts no longer change.
pub(super) fn needs_upgrade(problem: &Problem) -> bool {
    const TEXTS: [&str; 6] = [
        "unknown field",
        "unknown variant",
        "unknown parameter",
        "prefix: cannot be combined",
        "Upgrade every member",
        OLD_TXN_LIMIT,
    ];
    matches!(problem.status, 400 | 413)
        && problem.index.is_none()
        && TEXTS.iter().any(|text| problem.detail.contains(text))
}

impl From<ClientError> for Error {
    fn from(error: ClientError) -> Self {
        let code = match &error {
            ClientError::Api(problem) => {
                let code = Code::ALL.iter().copied().find(|code| problem.has_code(*code));
                let mut detail = problem.detail.clone();
                if needs_upgrade(problem) && !detail.contains(UPGRADE_COMMAND) {
                    detail = format!(
                        "a node is too old for this request ({detail}). Upgrade every member, then \
                         run {UPGRADE_COMMAND}"
                    );
                }
                let error = Self::new(code.unwrap_or(Code::Internal), detail).with_outcome(
                    problem.outcome,
                    problem.retryable && problem.outcome == Outcome::NotApplied,
                );
                let error = problem.index.iter().fold(error.of_backend(), Self::with_index);
                return problem.retry_after.into_iter().fold(error, Self::with_retry_after);
            }
            ClientError::Unreachable { .. } => Code::NoLeader,
            ClientError::OutcomeUnknown { .. } => Code::OutcomeUnknown,
            ClientError::Compacted { .. } => Code::Compacted,
            ClientError::Protocol { .. } => Code::Internal,
            ClientError::Usage(_) | ClientError::Tls { .. } => Code::InvalidRequest,
        };
        // The text has the addresses of the nodes, and may have the URL of a key.
        Self::new(code, error.to_string())
            .private()
            .with_outcome(error.outcome(), code.retryable())
            .with_cause(error)
    }
}
