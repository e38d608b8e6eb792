//! Converts the errors of the client to those of the store.

use super::{Code, Error, Outcome};
use crate::error::Error as ClientError;

impl From<ClientError> for Error {
    fn from(error: ClientError) -> Self {
        let code = match &error {
            ClientError::Api(problem) => {
                let code = Code::ALL.iter().copied().find(|code| problem.has_code(*code));
                let detail = problem.detail.clone();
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
