//! Client-facing errors: RFC 9457 problem details with a stable code, whether the request is
//! retryable, and whether it was applied.
//!
//! [`Code`] is the single table of codes and statuses.

use std::borrow::Cow;
use std::time::Duration;

use axum::body::Body;
use axum::http::header::{CONTENT_TYPE, RETRY_AFTER, WWW_AUTHENTICATE};
use axum::http::{HeaderMap, HeaderName, HeaderValue, StatusCode};
use axum::response::{IntoResponse, Response};
use hearth_raft::{ChangeError, ReadError, Rejection, WatchError, WriteError};
use serde::{Serialize, Serializer};
use utoipa::ToSchema;

use crate::compute::cpu::CpuError;
use crate::compute::local_program::error::LocalProgramError;
use crate::http::rejections::Limit;
use crate::http::response::RequestedWait;

/// The media type of problem details.
pub(super) const PROBLEM_JSON: &str = "application/problem+json";
/// Maximum length of a detail, which may quote megabytes of a request.
const DETAIL_BYTES_MAX: usize = 2048;
/// On 410 `compacted`: the oldest revision after which this node can resume a watch.
const HEARTH_OLDEST_REVISION: HeaderName = HeaderName::from_static("hearth-oldest-revision");
/// On 409 `risky_change`: the name that the client passes to accept the risk.
const HEARTH_RISK: HeaderName = HeaderName::from_static("hearth-risk");

/// Declares [`Code`] from a table of variant, code string, status, title, and whether the same
/// request may succeed later.
macro_rules! codes {
    ($($variant:ident $code:literal $status:ident $title:literal $retry:ident)*) => {
        /// Stable, machine-readable error code.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub(crate) enum Code { $($variant),* }

        impl Code {
            /// All codes, in table order.
            pub(super) const ALL: &[Self] = &[$(Self::$variant),*];

            /// Returns the code as it appears in responses.
            pub(super) fn as_str(self) -> &'static str {
                match self { $(Self::$variant => $code),* }
            }

            /// Returns the HTTP status for this code.
            pub(super) fn status(self) -> StatusCode {
                match self { $(Self::$variant => StatusCode::$status),* }
            }

            /// Returns the human-readable title, which is the same for every occurrence.
            pub(super) fn title(self) -> &'static str {
                match self { $(Self::$variant => $title),* }
            }

            /// Returns whether the same request may succeed later.
            pub(super) fn retryable(self) -> bool {
                match self { $(Self::$variant => codes!(@ $retry)),* }
            }
        }
    };
    (@ retry) => { true };
    (@ stop) => { false };
}

codes! {
    InvalidRequest   "invalid_request"    BAD_REQUEST           "Malformed HTTP request"                stop
    InvalidKey       "invalid_key"        BAD_REQUEST           "Invalid key"                       stop
    InvalidName      "invalid_name"       BAD_REQUEST           "Invalid name"                      stop
    InvalidAge       "invalid_age"        BAD_REQUEST           "Invalid age"                       stop
    InvalidBody      "invalid_body"       BAD_REQUEST           "Invalid request body"                      stop
    InvalidParameter "invalid_parameter"  BAD_REQUEST           "Invalid query parameter"             stop
    InvalidHeader    "invalid_header"     BAD_REQUEST           "Invalid header"                      stop
    Unauthenticated  "unauthenticated"    UNAUTHORIZED          "Authentication required"                   stop
    Forbidden        "forbidden"          FORBIDDEN             "Permission denied"                   stop
    ForeignOrigin    "foreign_origin"     FORBIDDEN             "Cross-site request not allowed"     stop
    KeyNotFound      "key_not_found"      NOT_FOUND             "Key not found"                       stop
    NotFound         "not_found"          NOT_FOUND             "Path not found"                      stop
    MethodNotAllowed "method_not_allowed" METHOD_NOT_ALLOWED    "Method not allowed"         stop
    ClientTimeout    "client_timeout"     REQUEST_TIMEOUT       "Request timeout"        retry
    MemberNotFound   "member_not_found"   NOT_FOUND             "Member not found"                    stop
    TokenNotFound    "token_not_found"    NOT_FOUND             "Token not found"                     stop
    SessionNotFound  "session_not_found"  NOT_FOUND             "Session not found"                   stop
    NotElected       "not_elected"        NOT_FOUND             "Election has no leader"                               retry
    NotAnInteger     "not_an_integer"     CONFLICT              "Value is not an integer"                stop
    IntegerOverflow  "integer_overflow"   CONFLICT              "Integer overflow"                       stop
    NameTaken        "name_taken"         CONFLICT              "Name already in use"                  stop
    TokenConfigured  "token_configured"   CONFLICT              "Token is defined in a configuration file"         stop
    TokensFull       "tokens_full"        CONFLICT              "Token limit reached"         stop
    AddressTaken     "address_taken"      CONFLICT              "Address already in use"                  stop
    SessionFull      "session_full"       CONFLICT              "Session key limit reached"     stop
    LockTaken        "lock_taken"         CONFLICT              "Lock already held"                       retry
    OtherPermits     "other_permits"      CONFLICT              "Lock permit count mismatch"     stop
    Pointless        "pointless_change"   CONFLICT              "Change is unnecessary"                stop
    Risky            "risky_change"       CONFLICT              "Change is risky"                        stop
    Impossible       "impossible_change"  CONFLICT              "Change is not possible"                  stop
    LevelTooLow      "level_too_low"      CONFLICT              "Feature level too low"            stop
    NotCaughtUp      "not_caught_up"      CONFLICT              "Member not caught up"       retry
    MemberUnreachable "member_unreachable" CONFLICT             "Member unreachable"                 retry
    ChangeUnderway   "change_underway"    CONFLICT              "Another change is in progress"               retry
    Compacted        "compacted"          GONE                  "Revision has been compacted"      stop
    PreconditionFailed "precondition_failed" PRECONDITION_FAILED "Precondition failed"               stop
    LockLost         "lock_lost"          PRECONDITION_FAILED   "Lock not held"                       stop
    BodyTooLarge     "body_too_large"     PAYLOAD_TOO_LARGE     "Request body too large"                      stop
    ResultTooLarge   "result_too_large"   PAYLOAD_TOO_LARGE     "Transaction result too large"             stop
    PrefixTooLarge   "prefix_too_large"   PAYLOAD_TOO_LARGE     "Too many keys under prefix"               stop
    KeyTooLong       "key_too_long"       URI_TOO_LONG          "Key too long"                        stop
    UriTooLong       "uri_too_long"       URI_TOO_LONG          "URI too long"            stop
    UnsupportedEncoding "unsupported_encoding" UNSUPPORTED_MEDIA_TYPE "Unsupported content encoding"              stop
    UnsupportedMediaType "unsupported_media_type" UNSUPPORTED_MEDIA_TYPE "Unsupported media type"   stop
    UnknownHost      "unknown_host"       MISDIRECTED_REQUEST   "Unknown host name"           stop
    IdempotencyKeyReused "idempotency_key_reused" UNPROCESSABLE_ENTITY "Idempotency key reused for a different request" stop
    HeadersTooLarge  "headers_too_large"  REQUEST_HEADER_FIELDS_TOO_LARGE "Request headers too large" stop
    Overloaded       "overloaded"         TOO_MANY_REQUESTS     "Server overloaded"                    retry
    TooManyAttempts  "too_many_attempts"  TOO_MANY_REQUESTS     "Too many failed authentication attempts"      retry
    IdempotencyFull  "idempotency_full"   TOO_MANY_REQUESTS     "Idempotency table full"    retry
    Internal         "internal"           INTERNAL_SERVER_ERROR "Internal server error"                     stop
    UnknownTransferCoding "unknown_transfer_coding" NOT_IMPLEMENTED "Unsupported transfer coding"      stop
    ProgramNotStarted "program_not_started" BAD_GATEWAY         "Local program failed to start"     retry
    ProgramFailed    "program_failed"     BAD_GATEWAY           "Local program returned no exit status"           stop
    NoLeader         "no_leader"          SERVICE_UNAVAILABLE   "No leader available"                 retry
    NoQuorum         "no_quorum"          SERVICE_UNAVAILABLE   "No quorum"                      retry
    RevisionNotReached "revision_not_reached" SERVICE_UNAVAILABLE "Revision not yet applied"             retry
    StateDamaged     "state_damaged"      SERVICE_UNAVAILABLE   "Node out of service due to data corruption" retry
    WaitInterrupted  "wait_interrupted"   SERVICE_UNAVAILABLE   "Lock wait interrupted"                      retry
    OutcomeUnknown   "outcome_unknown"    GATEWAY_TIMEOUT       "Write outcome unknown"        stop
    ProgramTimeout   "program_timeout"    GATEWAY_TIMEOUT       "Local program timed out"            stop
    StorageFull      "storage_full"       INSUFFICIENT_STORAGE  "Storage full"                          retry
}

impl Code {
    /// Returns whether the request may have been applied.
    pub(super) fn outcome(self) -> Outcome {
        match self {
            // A local program that started may have had side effects.
            Self::OutcomeUnknown
            | Self::WaitInterrupted
            | Self::ProgramFailed
            | Self::ProgramTimeout => Outcome::Unknown,
            _ => Outcome::NotApplied,
        }
    }

    /// Returns how long a client should wait before retrying, or `None` if that is unknown.
    fn retry_after(self) -> Option<Duration> {
        let is_transient = matches!(
            self,
            Self::NoLeader
                | Self::WaitInterrupted
                | Self::RevisionNotReached
                | Self::Overloaded
                | Self::IdempotencyFull
                | Self::TooManyAttempts
        );
        is_transient.then_some(Duration::from_secs(1))
    }
}

impl Serialize for Code {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.as_str())
    }
}

impl utoipa::PartialSchema for Code {
    fn schema() -> utoipa::openapi::RefOr<utoipa::openapi::schema::Schema> {
        let metadata = Self::ALL.iter().map(|code| {
            let metadata = serde_json::json!({
                "status": code.status().as_u16(),
                "retryable": code.retryable(),
                "outcome": code.outcome(),
                "retry_after": code.retry_after().is_some(),
            });
            (code.as_str().to_owned(), metadata)
        });
        let metadata: serde_json::Map<_, _> = metadata.collect();
        utoipa::openapi::ObjectBuilder::new()
            .schema_type(utoipa::openapi::Type::String)
            .description(Some(
                "`x-codes` lists for each code its HTTP status, whether the same request may \
                 succeed later, whether the request was applied, and whether the response \
                 includes `Retry-After`.",
            ))
            .enum_values(Some(Self::ALL.iter().map(|code| code.as_str())))
            .extensions(Some(utoipa::openapi::extensions::Extensions::from_iter([
                ("x-codes", metadata),
            ])))
            .into()
    }
}

impl ToSchema for Code {}

/// Whether a failed request was applied.
#[derive(Debug, Clone, Copy, Serialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Outcome {
    /// The request was not applied and never will be.
    NotApplied,
    /// The request may have been applied, or may be applied later.
    Unknown,
}

/// The body of every error response (RFC 9457, application/problem+json).
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = Problem)]
pub(super) struct ProblemDetails<'a> {
    /// `urn:hearth:problem:` followed by the code.
    r#type: String,
    /// A short summary, the same for every problem with this code.
    title: &'a str,
    /// The HTTP status code.
    #[schema(minimum = 400, maximum = 599)]
    status: u16,
    /// A description of this occurrence, such as the field and its limit, or the remedy.
    detail: &'a str,
    /// The stable, machine-readable error code.
    code: Code,
    /// Whether the same request may succeed later.
    retryable: bool,
    /// Whether the request was applied.
    outcome: Outcome,
    /// The value of the Hearth-Request-Id header.
    request_id: &'a str,
}

/// An error to return to the client. Its body is written later by [`render_body`], which has the
/// request ID.
#[derive(Debug, Clone)]
pub(crate) struct Problem {
    code: Code,
    detail: Cow<'static, str>,
    retry_after: Option<Duration>,
    /// Extra response headers. Boxed because they are rare and handlers pass problems by value.
    headers: Option<Box<HeaderMap>>,
    /// The limit that the request exceeded, if any.
    limit: Option<Limit>,
    /// Time spent in a wait that the client requested.
    waited: RequestedWait,
}

impl Problem {
    /// Creates a problem. `detail` should name the field and the limit, or state the remedy.
    pub(crate) fn new(code: Code, detail: impl Into<Cow<'static, str>>) -> Self {
        let mut detail = detail.into();
        if detail.len() > DETAIL_BYTES_MAX {
            detail = format!(
                "{}…",
                &detail[..detail.floor_char_boundary(DETAIL_BYTES_MAX)]
            )
            .into();
        }
        Self {
            code,
            detail,
            retry_after: code.retry_after(),
            headers: None,
            limit: None,
            waited: RequestedWait::default(),
        }
    }

    /// Returns whether the request failed authentication or authorization.
    pub(crate) fn is_denial(&self) -> bool {
        self.code == Code::TooManyAttempts || matches!(self.code.status().as_u16(), 401 | 403)
    }

    /// Returns a 401 with its challenge (RFC 9110, section 15.5.2).
    pub(crate) fn unauthenticated(detail: impl Into<Cow<'static, str>>) -> Self {
        let bearer = HeaderValue::from_static("Bearer realm=\"hearth\"");
        Self::new(Code::Unauthenticated, detail)
            .with_headers(HeaderMap::from_iter([(WWW_AUTHENTICATE, bearer)]))
    }

    /// Returns the error for a store response that does not match the write, which indicates a bug.
    pub(crate) fn unexpected_response() -> Self {
        Self::new(
            Code::OutcomeUnknown,
            "the store returned an unexpected response type",
        )
    }

    /// Returns the error for a response that cannot be serialized as JSON or CBOR, which indicates
    /// a bug.
    pub(crate) fn serialization_failed(error: &dyn std::error::Error) -> Self {
        Self::new(
            Code::Internal,
            format!("cannot serialize the response: {error}"),
        )
    }

    /// Sets the `Retry-After` delay.
    pub(crate) fn with_retry_after(mut self, wait: Duration) -> Self {
        self.retry_after = Some(wait);
        self
    }

    /// Records the limit that caused the problem.
    pub(crate) fn with_limit(mut self, limit: Limit) -> Self {
        self.limit = Some(limit);
        self
    }

    /// Records the time spent in a wait that the client requested.
    pub(crate) fn with_wait_time(mut self, waited: RequestedWait) -> Self {
        self.waited = waited;
        self
    }

    /// Returns the limit that caused the problem, if any.
    pub(super) fn limit(&self) -> Option<Limit> {
        self.limit
    }

    /// Sets extra response headers.
    pub(crate) fn with_headers(mut self, headers: HeaderMap) -> Self {
        self.headers = Some(Box::new(headers));
        self
    }

    /// Returns the code and the detail.
    pub(super) fn into_parts(self) -> (Code, String) {
        (self.code, self.detail.into_owned())
    }

    /// Returns the error code.
    pub(super) fn code(&self) -> Code {
        self.code
    }

    /// Serializes the response body.
    pub(super) fn to_json(&self, request_id: &str) -> String {
        let code = self.code;
        let details = ProblemDetails {
            r#type: format!("urn:hearth:problem:{}", code.as_str()),
            title: code.title(),
            status: code.status().as_u16(),
            detail: &self.detail,
            code,
            retryable: code.retryable(),
            outcome: code.outcome(),
            request_id,
        };
        // Serializing strings and numbers cannot fail.
        serde_json::to_string(&details).unwrap_or_default()
    }
}

impl IntoResponse for Problem {
    fn into_response(self) -> Response {
        let mut response = Response::new(Body::empty());
        *response.status_mut() = self.code.status();
        if self.waited != RequestedWait::default() {
            response.extensions_mut().insert(self.waited);
        }
        response.extensions_mut().insert(self);
        response
    }
}

/// Writes the body of a response that carries a [`Problem`].
pub(super) fn render_body(response: &mut Response, request_id: &HeaderValue) {
    let Some(mut problem) = response.extensions_mut().remove::<Problem>() else {
        return;
    };
    let headers = response.headers_mut();
    if let Some(extra) = problem.headers.take() {
        headers.extend(*extra);
    }
    headers.insert(CONTENT_TYPE, HeaderValue::from_static(PROBLEM_JSON));
    if let Some(after) = problem.retry_after {
        // Round up to whole seconds, so that the client never retries too early.
        let seconds = after.as_secs() + u64::from(after.subsec_nanos() > 0);
        headers.insert(RETRY_AFTER, HeaderValue::from(seconds.max(1)));
    }
    // Client-supplied IDs are accepted only if they are visible ASCII.
    let request_id = request_id.to_str().unwrap_or_default();
    *response.body_mut() = Body::from(problem.to_json(request_id));
}

impl From<WriteError> for Problem {
    fn from(error: WriteError) -> Self {
        let (code, limit) = match &error {
            WriteError::NoLeader { .. } | WriteError::Removed(_) => (Code::NoLeader, None),
            WriteError::Overloaded => (Code::Overloaded, Some(Limit::Proposals)),
            WriteError::Rejected(rejection) => return (*rejection).into(),
            WriteError::DiskLow { .. } => (Code::StorageFull, Some(Limit::DiskFree)),
            WriteError::IdempotencyTableFull { .. } => {
                (Code::IdempotencyFull, Some(Limit::IdempotencyBytes))
            }
            WriteError::OutcomeUnknown { .. } => (Code::OutcomeUnknown, None),
            WriteError::Invalid(_) => (Code::InvalidBody, None),
        };
        let mut problem = Self {
            limit,
            ..Self::new(code, error.to_string())
        };
        if let WriteError::IdempotencyTableFull {
            retry_after: ends_in,
            ..
        } = error
        {
            problem.retry_after = Some(ends_in);
        }
        problem
    }
}

impl From<Rejection> for Problem {
    fn from(rejection: Rejection) -> Self {
        let detail = rejection.to_string();
        match rejection {
            Rejection::TokenRevoked | Rejection::TokenExpired => Self::unauthenticated(detail),
            Rejection::ForeignSession(_) => Self::new(Code::Forbidden, detail),
            Rejection::QuotaExceeded(_) => {
                Self::new(Code::StorageFull, detail).with_limit(Limit::DataBytes)
            }
            Rejection::TooManySessions(_) => Self::new(Code::Overloaded, detail),
            Rejection::TooManyTokens(_) => Self::new(Code::TokensFull, detail),
            Rejection::TokenNameTaken => Self::new(Code::NameTaken, detail),
        }
    }
}

impl From<ReadError> for Problem {
    fn from(error: ReadError) -> Self {
        let code = match &error {
            ReadError::NoLeader { .. } | ReadError::Removed(_) => Code::NoLeader,
            ReadError::RevisionNotReached { .. } => Code::RevisionNotReached,
            ReadError::Quarantined(_) => Code::StateDamaged,
        };
        Self::new(code, error.to_string())
    }
}

impl From<WatchError> for Problem {
    fn from(error: WatchError) -> Self {
        match error {
            WatchError::Read(error) => error.into(),
            WatchError::Compacted { oldest, .. } => {
                let headers =
                    HeaderMap::from_iter([(HEARTH_OLDEST_REVISION, HeaderValue::from(oldest))]);
                Self::new(Code::Compacted, format!("after: {error}")).with_headers(headers)
            }
        }
    }
}

impl From<ChangeError> for Problem {
    fn from(error: ChangeError) -> Self {
        let code = match &error {
            ChangeError::NotLeader(_) => Code::NoLeader,
            ChangeError::UnknownMember { .. } => Code::MemberNotFound,
            ChangeError::NameTaken { .. } => Code::NameTaken,
            ChangeError::AddressTaken { .. } => Code::AddressTaken,
            ChangeError::Invalid { .. } => Code::InvalidBody,
            ChangeError::NoEffect(_) => Code::Pointless,
            ChangeError::Risky { .. } => Code::Risky,
            ChangeError::Impossible(_) => Code::Impossible,
            ChangeError::NotCaughtUp { .. } => Code::NotCaughtUp,
            ChangeError::Unreachable { .. } => Code::MemberUnreachable,
            ChangeError::InProgress(_) => Code::ChangeUnderway,
            ChangeError::NoQuorum { .. } => Code::NoQuorum,
            ChangeError::LevelTooLow(_) => Code::LevelTooLow,
            ChangeError::OutcomeUnknown(_) => Code::OutcomeUnknown,
        };
        let problem = Self::new(code, error.to_string());
        match error {
            ChangeError::Risky { risk, .. } => {
                let name = HeaderValue::from_static(risk.name());
                problem.with_headers(HeaderMap::from_iter([(HEARTH_RISK, name)]))
            }
            _ => problem,
        }
    }
}

impl From<CpuError> for Problem {
    fn from(error: CpuError) -> Self {
        match &error {
            CpuError::Overloaded { .. } => {
                Self::new(Code::Overloaded, error.to_string()).with_limit(Limit::CpuWaiting)
            }
            CpuError::WorkerExited => Self::new(Code::Internal, error.to_string()),
        }
    }
}

impl From<LocalProgramError> for Problem {
    fn from(error: LocalProgramError) -> Self {
        let code = match &error {
            LocalProgramError::Overloaded { .. } => Code::Overloaded,
            LocalProgramError::Missing { .. }
            | LocalProgramError::NotExecutable { .. }
            | LocalProgramError::WorkingDir { .. }
            | LocalProgramError::Spawn(_) => Code::ProgramNotStarted,
            LocalProgramError::Timeout { .. } => Code::ProgramTimeout,
            LocalProgramError::Signal { .. }
            | LocalProgramError::OutputLimit { .. }
            | LocalProgramError::Lost(_) => Code::ProgramFailed,
        };
        let mut problem = Self::new(code, error.to_string());
        if let LocalProgramError::Overloaded { retry_after } = error {
            problem = problem.with_limit(Limit::ProgramsWaiting);
            problem.retry_after = Some(retry_after);
        }
        problem
    }
}

#[cfg(test)]
mod tests {
    use hearth_raft::Divergence;

    use super::*;

    /// Covers the errors that `tests/integration/transcripts.rs` cannot trigger.
    #[test]
    fn formats_errors_not_covered_by_transcripts() {
        let difference = Divergence {
            index: 77,
            local_hash: 0xab,
            majority_hash: 0xaa,
        };
        let level = "the cluster is at level 5, and n4 knows 4 at most: upgrade it first";
        let lagging = ChangeError::NotCaughtUp {
            member: "n4".to_owned(),
            lag_entries: 5000,
            lag_max: 1000,
        };
        for (problem, status, code, title, detail, is_retryable) in [
            (
                Problem::from(ChangeError::LevelTooLow(level.to_owned())),
                409,
                "level_too_low",
                "Feature level too low",
                level,
                false,
            ),
            (
                Problem::from(lagging),
                409,
                "not_caught_up",
                "Member not caught up",
                "n4 lags by 5000 log entries, but the maximum for promotion is 1000. Retry after \
                 it has caught up",
                true,
            ),
            (
                Problem::from(ChangeError::InProgress("add n4".to_owned())),
                409,
                "change_underway",
                "Another change is in progress",
                "another membership change is in progress: add n4",
                true,
            ),
            (
                Problem::from(ReadError::Quarantined(difference)),
                503,
                "state_damaged",
                "Node out of service due to data corruption",
                "this node is out of service: state hash 00000000000000ab differs from the \
                 majority's hash 00000000000000aa at log index 77; replace this node",
                true,
            ),
        ] {
            let body = format!(
                r#"{{"type":"urn:hearth:problem:{code}","title":"{title}","status":{status},"detail":"{detail}","code":"{code}","retryable":{is_retryable},"outcome":"not_applied","request_id":"t1"}}"#
            );
            assert_eq!(problem.to_json("t1"), body);
        }
    }
}
