//! Tracks the failed attempts of a request, and determines the final error.

use crate::endpoint::Endpoint;
use crate::error::{Code, EndpointFailure, Error, Outcome, Problem};
use crate::idempotency::IdempotencyKey;

/// The failed attempts of one request.
///
/// Invariant: once an attempt may have been applied, the final error never reports the request as
/// not applied, regardless of the result of later attempts.
#[derive(Default)]
pub(crate) struct FailedAttempts {
    /// The endpoints that did not respond, each with its latest failure.
    unresponsive: Vec<EndpointFailure>,
    /// The latest rejection that allowed trying another endpoint.
    last_rejection: Option<Box<Problem>>,
    /// The first write attempt that may have been applied.
    unknown_outcome_attempt: Option<EndpointFailure>,
    /// Whether an endpoint received the request and might handle it on a retry.
    is_retry_worthwhile: bool,
}

impl FailedAttempts {
    /// Records that the request was sent but its response was lost. A write may have been applied.
    pub(crate) fn record_lost_response(
        &mut self,
        endpoint: &Endpoint,
        reason: String,
        is_write: bool,
    ) {
        self.is_retry_worthwhile = true;
        if is_write {
            self.record_unknown_outcome(endpoint, &reason);
        }
        self.record_unresponsive(endpoint, reason);
    }

    /// Records that `endpoint` did not respond. Does not affect the outcome of the request.
    pub(crate) fn record_unresponsive(&mut self, endpoint: &Endpoint, reason: String) {
        match self.unresponsive.iter_mut().find(|tried| tried.endpoint == *endpoint) {
            Some(tried) => tried.reason = reason,
            None => self.unresponsive.push(EndpointFailure { endpoint: endpoint.clone(), reason }),
        }
    }

    /// Records a rejection after which another endpoint may still succeed. For a write, the
    /// reported outcome may be unknown.
    pub(crate) fn record_rejection(&mut self, endpoint: &Endpoint, problem: Box<Problem>) {
        self.is_retry_worthwhile |=
            problem.retry_after.is_some() || problem.has_code(Code::ProgramBusy);
        if problem.outcome == Outcome::Unknown {
            self.is_retry_worthwhile = true;
            self.record_unknown_outcome(endpoint, &format!("the node responded: {problem}"));
        }
        // The client itself has asked for that refusal, so any other tells its user more.
        if self.last_rejection.is_none() || !problem.has_code(Code::ProgramBusy) {
            self.last_rejection = Some(problem);
        }
    }

    fn record_unknown_outcome(&mut self, endpoint: &Endpoint, reason: &str) {
        self.unknown_outcome_attempt.get_or_insert_with(|| EndpointFailure {
            endpoint: endpoint.clone(),
            reason: reason.to_owned(),
        });
    }

    /// Returns whether a write may have been applied.
    pub(crate) fn is_outcome_unknown(&self) -> bool {
        self.unknown_outcome_attempt.is_some()
    }

    /// Returns whether an endpoint received the request and might handle it on a retry. Returns
    /// false if there were only connection failures and rejections without `Retry-After`.
    pub(crate) fn is_retry_worthwhile(&self) -> bool {
        self.is_retry_worthwhile
    }

    /// Returns the error for a request that ends with the rejection `problem`.
    pub(crate) fn rejection_error(
        &self,
        problem: Box<Problem>,
        idempotency_key: Option<&IdempotencyKey>,
    ) -> Error {
        match self.unknown_outcome_attempt.clone() {
            Some(unknown) if !problem.is_definitive() => Error::outcome_unknown(
                unknown,
                Some(&problem),
                self.unresponsive.last(),
                idempotency_key,
            ),
            _ => Error::Api(problem),
        }
    }

    /// Returns the error for a request that is no longer retried.
    pub(crate) fn into_error(self, idempotency_key: Option<&IdempotencyKey>) -> Error {
        match (self.unknown_outcome_attempt, self.last_rejection) {
            (Some(unknown), rejection) => Error::outcome_unknown(
                unknown,
                rejection.as_deref(),
                self.unresponsive.last(),
                idempotency_key,
            ),
            // A rejection is more informative than a connection failure.
            (None, Some(problem)) => Error::Api(problem),
            (None, None) => Error::Unreachable { tried: self.unresponsive },
        }
    }
}

impl Error {
    /// Builds the error for a write whose attempt `unknown` has an unknown outcome. The message
    /// also includes a node's rejection or, if there is none, the last connection failure.
    fn outcome_unknown(
        unknown: EndpointFailure,
        rejection: Option<&Problem>,
        last_failure: Option<&EndpointFailure>,
        idempotency_key: Option<&IdempotencyKey>,
    ) -> Self {
        let suffix = match (rejection, last_failure) {
            (Some(problem), _) if problem.outcome == Outcome::NotApplied => {
                format!("; a node responded: {problem}")
            }
            (None, Some(last)) if last.endpoint != unknown.endpoint => {
                format!("; last attempt: {last}")
            }
            _ => String::new(),
        };
        let EndpointFailure { endpoint, reason } = unknown;
        Self::OutcomeUnknown {
            endpoint,
            reason: reason + &suffix,
            idempotency_key: idempotency_key.cloned(),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::FailedAttempts;
    use crate::error::{Error, Outcome, Problem};

    fn problem(status: u16, code: &str) -> Box<Problem> {
        Box::new(Problem { title: "Title".into(), ..Problem::new(status, code) })
    }

    #[test]
    fn only_definitive_rejection_overrides_unknown_outcome() {
        for (status, code, is_definitive) in
            [(412, "precondition_failed", true), (503, "no_leader", false)]
        {
            let mut attempts = FailedAttempts::default();
            attempts.record_lost_response(
                &"a:1".parse().unwrap(),
                "the connection closed before a response".into(),
                true,
            );
            let key = "k".parse().unwrap();
            match attempts.rejection_error(problem(status, code), Some(&key)) {
                Error::Api(found) => assert!(is_definitive && found.code == code, "{code}"),
                Error::OutcomeUnknown { reason, idempotency_key, .. } => {
                    assert!(!is_definitive, "{code}");
                    assert_eq!(idempotency_key, Some(key));
                    let expected =
                        "the connection closed before a response; a node responded: Title (status ";
                    assert!(reason.starts_with(expected), "{reason}");
                }
                other => panic!("{other:?}"),
            }
            let first_attempt =
                FailedAttempts::default().rejection_error(problem(status, code), None);
            assert_matches!(&first_attempt, Error::Api(found) if found.code == code);
        }
    }

    #[test]
    fn later_rejection_keeps_lost_write_unknown() {
        let mut attempts = FailedAttempts::default();
        let (a, b) = ("a:1".parse().unwrap(), "b:1".parse().unwrap());
        attempts.record_rejection(&b, problem(503, "no_leader"));
        attempts.record_lost_response(&a, "the request timed out".into(), true);
        attempts.record_unresponsive(&b, "connection refused".into());
        attempts.record_rejection(&a, problem(503, "no_leader"));
        let error = attempts.into_error(None);
        assert_eq!(error.outcome(), Outcome::Unknown);
        let expected = "the outcome is unknown: the request was sent to a:1, then the request \
            timed out; a node responded: Title (status 503, no_leader)";
        assert_eq!(error.to_string(), expected);
    }

    #[test]
    fn reports_latest_failure_per_endpoint() {
        let mut attempts = FailedAttempts::default();
        let (a, b) = ("a:1".parse().unwrap(), "b:1".parse().unwrap());
        attempts.record_unresponsive(&a, "no connection within 1 s".into());
        attempts.record_unresponsive(&b, "connection refused".into());
        attempts.record_unresponsive(&a, "connection refused".into());
        assert!(!attempts.is_retry_worthwhile());
        let error = attempts.into_error(None).to_string();
        assert_eq!(
            error,
            "no endpoint is reachable: a:1 (connection refused), b:1 (connection refused)"
        );
    }
}
