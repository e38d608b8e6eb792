//! Client errors, grouped by how the caller can react to them.

use std::fmt;
use std::time::Duration;

use hearthdb_api::error::ProblemDetails;
pub use hearthdb_api::error::{Code, Outcome};
use hearthdb_api::headers::{HEARTH_OLDEST_REVISION, HEARTH_RISK, PROBLEM_JSON, etag_revision};
use hyper::HeaderMap;
use hyper::header::{CONTENT_TYPE, ETAG, HeaderName, RETRY_AFTER};
use serde_json::{Map, Value};

use crate::endpoint::Endpoint;
use crate::idempotency::IdempotencyKey;

type Source = Box<dyn std::error::Error + Send + Sync>;

/// An error from a client call. Its message is complete without its source.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The server returned an error response.
    #[error("{0}")]
    Api(Box<Problem>),
    /// No endpoint was reachable, and nothing was applied.
    ///
    /// A watch also returns this error when it cannot reconnect to any endpoint.
    #[error("no endpoint is reachable: {}", EndpointFailure::format_list(tried))]
    Unreachable {
        /// The endpoints that were tried, in order, and why each failed.
        tried: Vec<EndpointFailure>,
    },
    /// A write was sent, but no response confirmed whether it was applied.
    #[error("the outcome is unknown: the request was sent to {endpoint}, then {reason}")]
    OutcomeUnknown {
        /// The endpoint that the write was sent to.
        endpoint: Endpoint,
        /// The reason there was no definitive response.
        reason: String,
        /// The write's idempotency key, if any. Retrying with the same key is safe.
        idempotency_key: Option<IdempotencyKey>,
    },
    /// The history needed to resume a watch has been compacted. Events were missed, and the watch
    /// must be restarted. A read at a compacted revision fails with [`Error::Api`] instead.
    #[error("events were missed: {}", .problem.detail)]
    Compacted {
        /// The oldest revision after which a watch can resume, if a node reported it.
        oldest_revision: Option<u64>,
        /// The error returned by the last node.
        #[source]
        problem: Box<Problem>,
    },
    /// An invalid response. The endpoint is not a Hearth node, or runs an incompatible version.
    #[error("unexpected response from {endpoint}: {reason}")]
    Protocol {
        /// The endpoint that sent the response.
        endpoint: Endpoint,
        /// The problem with the response.
        reason: String,
        /// The decoder's error, if any.
        source: Option<Source>,
    },
    /// A certificate or key cannot be loaded. Nothing was sent.
    #[error("{reason}")]
    Tls {
        /// The file and its problem.
        reason: String,
        /// The underlying error, such as an I/O error.
        source: Option<Source>,
    },
    /// The call's arguments are invalid. Nothing was sent.
    #[error("{0}")]
    Usage(String),
}

/// A failed attempt to reach an endpoint.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EndpointFailure {
    /// The endpoint.
    pub endpoint: Endpoint,
    /// The cause, as a phrase without a full stop, such as `connection refused`.
    pub reason: String,
}

/// An error response from the server: an RFC 9457 problem document.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Problem {
    /// The HTTP status.
    pub status: u16,
    /// A short summary of the error type.
    pub title: String,
    /// Details of this occurrence, including the relevant names and limits. May be empty.
    pub detail: String,
    /// A stable error code for matching, such as `key_not_found` or `no_leader`.
    pub code: String,
    /// Whether resending the identical request, to any node, is safe and may succeed.
    pub retryable: bool,
    /// Whether a write may have been applied.
    pub outcome: Outcome,
    /// The request ID to search for in the node's log. Empty if the server sent none.
    pub request_id: String,
    /// The delay that the server requests before a retry.
    pub retry_after: Option<Duration>,
    /// For `precondition_failed`, the key's current revision, or `None` if the key does not exist.
    pub current_revision: Option<u64>,
    /// For `compacted` and `future_revision`, the oldest revision that can be read, or after which
    /// a watch can resume.
    pub oldest_revision: Option<u64>,
    /// For `compacted` and `future_revision`, the newest revision that can be read.
    pub newest_revision: Option<u64>,
    /// For an error that depends on the data, such as `key_not_found`, the revision of the store.
    pub store_revision: Option<u64>,
    /// For `risky_change`, the name with which to accept the risk.
    pub risk: Option<String>,
    /// The name of the index that refused the write, or that is unavailable.
    pub index: Option<String>,
}

impl Error {
    pub(crate) fn protocol(endpoint: Endpoint, reason: String) -> Self {
        Self::Protocol { endpoint, reason, source: None }
    }

    pub(crate) fn tls(reason: String, source: impl Into<Source>) -> Self {
        Self::Tls { reason, source: Some(source.into()) }
    }

    /// Returns whether the write that failed with this error may have been applied. An invalid
    /// response counts as unknown.
    pub fn outcome(&self) -> Outcome {
        match self {
            Self::Api(problem) => problem.outcome,
            Self::Unreachable { .. }
            | Self::Usage(_)
            | Self::Tls { .. }
            | Self::Compacted { .. } => Outcome::NotApplied,
            Self::OutcomeUnknown { .. } | Self::Protocol { .. } => Outcome::Unknown,
        }
    }

    /// Returns whether the server responded with this error code.
    pub fn has_code(&self, code: Code) -> bool {
        matches!(self, Self::Api(problem) if problem.has_code(code))
    }
}

/// Converts a rejection with `code` to `None`.
pub(crate) fn none_if<T>(code: Code, result: Result<T, Error>) -> Result<Option<T>, Error> {
    match result {
        Err(error) if error.has_code(code) => Ok(None),
        result => result.map(Some),
    }
}

impl Problem {
    /// Creates a problem without text that is neither retryable nor applied.
    pub fn new(status: u16, code: &str) -> Self {
        Self {
            status,
            title: String::new(),
            detail: String::new(),
            code: code.into(),
            retryable: false,
            outcome: Outcome::NotApplied,
            request_id: String::new(),
            retry_after: None,
            current_revision: None,
            oldest_revision: None,
            newest_revision: None,
            store_revision: None,
            risk: None,
            index: None,
        }
    }

    /// Parses an `application/problem+json` body, or returns `None` if it is not one. Missing
    /// fields default to the response's status, not retryable, and an unknown outcome for a 5xx.
    pub fn parse(status: u16, headers: &HeaderMap, body: &[u8]) -> Option<Self> {
        let header = |name: HeaderName| {
            headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default()
        };
        let media_type = header(CONTENT_TYPE).split(';').next().unwrap_or_default().trim();
        if !media_type.eq_ignore_ascii_case(PROBLEM_JSON) {
            return None;
        }
        // A proxy may have generated the document, so every field has a default.
        let mut fields = serde_json::json!({
            "type": "about:blank",
            "title": format!("status {status}"),
            "status": status,
            "detail": "",
            "code": "",
            "retryable": false,
            "outcome": if status < 500 { Outcome::NotApplied } else { Outcome::Unknown },
            "request_id": "",
        });
        let sent: Map<String, Value> = serde_json::from_slice(body).ok()?;
        let sent = sent.into_iter().filter(|(_, value)| !value.is_null());
        fields.as_object_mut()?.extend(sent);
        let details: ProblemDetails<'_> = serde_json::from_value(fields).ok()?;
        Some(Self {
            status: details.status,
            title: details.title.into(),
            detail: details.detail.into(),
            code: details.code.into(),
            retryable: details.retryable,
            outcome: details.outcome,
            request_id: details.request_id.into(),
            // HTTP also allows a date here, but nodes never send one.
            retry_after: header(RETRY_AFTER).parse().ok().map(Duration::from_secs),
            current_revision: etag_revision(header(ETAG)),
            oldest_revision: details
                .oldest_revision
                .or(header(HEARTH_OLDEST_REVISION).parse().ok()),
            newest_revision: details.newest_revision,
            store_revision: crate::wire::store_revision(headers),
            risk: Some(header(HEARTH_RISK).to_owned()).filter(|risk| !risk.is_empty()),
            index: details.index.map(Into::into),
        })
    }

    /// Returns whether the problem has this error code.
    pub fn has_code(&self, code: Code) -> bool {
        self.code == code.as_str()
    }

    /// Returns whether the node does not know the request's path under `/v1/`, its method, a parameter or a
    /// field of its body. For a request that this client built, the node is then older than the client.
    #[doc(hidden)]
    pub fn is_unknown_request(&self) -> bool {
        // The codes also have other causes. Every release uses these words.
        let phrases = [
            (Code::NotFound, "no endpoint at /v1/"),
            (Code::MethodNotAllowed, " does not support "),
            (Code::InvalidParameter, ": unknown parameter"),
            (Code::InvalidBody, "body: unknown field "),
        ];
        phrases.iter().any(|(code, phrase)| self.has_code(*code) && self.detail.contains(phrase))
    }

    /// Returns whether this rejection also determines the outcome of all earlier attempts with the
    /// same idempotency key. This holds if the rejection depends only on the request, or is the
    /// response cached under the key. It does not hold if the rejection depends on the node's state
    /// or on the principal.
    pub(crate) fn is_definitive(&self) -> bool {
        match self.status {
            400 | 412 | 413 | 414 | 415 | 422 | 431 => true,
            // Other conflicts depend on the current cluster membership.
            404 | 409 => [
                Code::KeyNotFound,
                Code::SessionNotFound,
                Code::NotAnInteger,
                Code::IntegerOverflow,
                Code::OutOfBounds,
                Code::Duplicate,
                Code::SessionFull,
                Code::LockTaken,
            ]
            .iter()
            .any(|code| code.status() == self.status && self.has_code(*code)),
            _ => false,
        }
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.title)?;
        if !self.detail.is_empty() && self.detail != self.title {
            write!(f, ": {}", self.detail)?;
        }
        write!(f, " (status {}", self.status)?;
        if !self.code.is_empty() {
            write!(f, ", {}", self.code)?;
        }
        if !self.request_id.is_empty() {
            write!(f, ", request {}", self.request_id)?;
        }
        f.write_str(")")
    }
}

impl std::error::Error for Problem {}

impl EndpointFailure {
    /// Formats all failures on one line.
    fn format_list(tried: &[Self]) -> String {
        let items: Vec<String> = tried.iter().map(Self::to_string).collect();
        items.join(", ")
    }
}

impl fmt::Display for EndpointFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({})", self.endpoint, self.reason)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use hyper::HeaderMap;
    use hyper::header::{CONTENT_TYPE, ETAG, HeaderName, HeaderValue, RETRY_AFTER};

    use super::{HEARTH_OLDEST_REVISION, HEARTH_RISK, Outcome, Problem};

    const PROBLEM: &str = "application/problem+json";

    fn headers(pairs: &[(HeaderName, &str)]) -> HeaderMap {
        pairs
            .iter()
            .map(|(name, text)| (name.clone(), HeaderValue::from_str(text).unwrap()))
            .collect()
    }

    #[test]
    fn parses_problems_with_defaults_for_missing_fields() {
        let full =
            br#"{"type":"about:blank","title":"No leader","status":503,"detail":"no leader within 5 s",
            "code":"no_leader","retryable":true,"outcome":"not_applied","request_id":"r1","extra":1,
            "newest_revision":9}"#;
        let fields = [
            (CONTENT_TYPE, "application/problem+json; charset=utf-8"),
            (RETRY_AFTER, "2"),
            (ETAG, "\"7\""),
            (HEARTH_OLDEST_REVISION, "5"),
            (HEARTH_RISK, "quorum"),
        ];
        let problem = Problem::parse(503, &headers(&fields), full).unwrap();
        assert_eq!(
            problem,
            Problem {
                status: 503,
                title: "No leader".into(),
                detail: "no leader within 5 s".into(),
                code: "no_leader".into(),
                retryable: true,
                outcome: Outcome::NotApplied,
                request_id: "r1".into(),
                retry_after: Some(Duration::from_secs(2)),
                current_revision: Some(7),
                oldest_revision: Some(5),
                newest_revision: Some(9),
                store_revision: None,
                risk: Some("quorum".into()),
                index: None,
            }
        );
        assert_eq!(
            problem.to_string(),
            "No leader: no leader within 5 s (status 503, no_leader, request r1)"
        );

        for (status, outcome) in [(404, Outcome::NotApplied), (502, Outcome::Unknown)] {
            let fields =
                headers(&[(CONTENT_TYPE, PROBLEM), (RETRY_AFTER, "Tue, 24 Nov 2026 12:00:00 GMT")]);
            let problem = Problem::parse(status, &fields, b"{}").unwrap();
            assert_eq!((problem.retry_after, problem.current_revision), (None, None));
            assert_eq!(
                (problem.status, problem.retryable, problem.outcome),
                (status, false, outcome)
            );
            assert_eq!(problem.to_string(), format!("status {status} (status {status})"));
        }
    }

    #[test]
    fn ignores_bodies_that_are_not_problem_documents() {
        for (content_type, body) in [
            ("text/html", "<h1>502</h1>"),
            ("application/json", r#"{"title":"x"}"#),
            (PROBLEM, "not json"),
            (PROBLEM, r#"{"status":"503"}"#),
            (PROBLEM, r#"{"outcome":"perhaps"}"#),
            ("", ""),
        ] {
            let fields = headers(&[(CONTENT_TYPE, content_type)]);
            assert_eq!(Problem::parse(500, &fields, body.as_bytes()), None, "{body}");
        }
    }
}
