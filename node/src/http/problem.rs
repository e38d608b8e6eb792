//! Errors as clients see them: RFC 9457 problem details with a stable code, whether trying again
//! makes sense, and whether the request was applied.
//!
//! The one table of codes and statuses is [`Code`].

use std::borrow::Cow;
use std::time::Duration;

use axum::body::Body;
use axum::http::header::{CONTENT_TYPE, RETRY_AFTER, WWW_AUTHENTICATE};
use axum::http::{HeaderMap, HeaderName, HeaderValue, StatusCode};
use axum::response::{IntoResponse, Response};
use hearth_raft::{ChangeRefusal, ReadError, Rejection, WatchError, WriteError};
use serde::{Serialize, Serializer};
use utoipa::ToSchema;

use crate::compute::cpu::CpuError;
use crate::compute::local_program::error::LocalProgramError;
use crate::http::answer::Waited;
use crate::http::refusals::Limit;

/// The media type of problem details.
pub(super) const PROBLEM_JSON: &str = "application/problem+json";
/// Maximum length of a detail, which may quote megabytes of a request.
const DETAIL_BYTES_MAX: usize = 2048;
/// On 410 `compacted`: the oldest revision after which this node can resume a watch.
const HEARTH_OLDEST_REVISION: HeaderName = HeaderName::from_static("hearth-oldest-revision");
/// On 409 `risky_change`: the name to accept the risk by.
const HEARTH_RISK: HeaderName = HeaderName::from_static("hearth-risk");

/// Declares [`Code`] with its table: variant, word, status, title, and whether the same request may
/// succeed later.
macro_rules! codes {
    ($($variant:ident $word:literal $status:ident $title:literal $retry:ident)*) => {
        /// What went wrong, in one stable word.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub(crate) enum Code { $($variant),* }

        impl Code {
            /// All of them, in the order of the table.
            pub(super) const ALL: &[Self] = &[$(Self::$variant),*];

            /// The stable word.
            pub(super) fn word(self) -> &'static str {
                match self { $(Self::$variant => $word),* }
            }

            /// The one status that goes with it.
            pub(super) fn status(self) -> StatusCode {
                match self { $(Self::$variant => StatusCode::$status),* }
            }

            /// A sentence for people; the same for every occurrence.
            pub(super) fn title(self) -> &'static str {
                match self { $(Self::$variant => $title),* }
            }

            /// Whether the same request may succeed later.
            pub(super) fn retryable(self) -> bool {
                match self { $(Self::$variant => codes!(@ $retry)),* }
            }
        }
    };
    (@ retry) => { true };
    (@ stop) => { false };
}

codes! {
    InvalidRequest   "invalid_request"    BAD_REQUEST           "This is not an HTTP request"                stop
    InvalidKey       "invalid_key"        BAD_REQUEST           "The key is not valid"                       stop
    InvalidName      "invalid_name"       BAD_REQUEST           "The name is not valid"                      stop
    InvalidAge       "invalid_age"        BAD_REQUEST           "The age is not valid"                       stop
    InvalidBody      "invalid_body"       BAD_REQUEST           "The body is not valid"                      stop
    InvalidParameter "invalid_parameter"  BAD_REQUEST           "A query parameter is not valid"             stop
    InvalidHeader    "invalid_header"     BAD_REQUEST           "A header is not valid"                      stop
    Unauthenticated  "unauthenticated"    UNAUTHORIZED          "It is not known who asks"                   stop
    Forbidden        "forbidden"          FORBIDDEN             "Who asks may not do this"                   stop
    ForeignOrigin    "foreign_origin"     FORBIDDEN             "A page of another site may not do this"     stop
    KeyNotFound      "key_not_found"      NOT_FOUND             "There is no such key"                       stop
    NotFound         "not_found"          NOT_FOUND             "There is no such path"                      stop
    MethodNotAllowed "method_not_allowed" METHOD_NOT_ALLOWED    "The path does not have this method"         stop
    ClientTimeout    "client_timeout"     REQUEST_TIMEOUT       "The request took too long to arrive"        retry
    MemberNotFound   "member_not_found"   NOT_FOUND             "There is no such member"                    stop
    TokenNotFound    "token_not_found"    NOT_FOUND             "There is no such token"                     stop
    SessionNotFound  "session_not_found"  NOT_FOUND             "There is no such session"                   stop
    NotElected       "not_elected"        NOT_FOUND             "Nobody leads"                               retry
    NotAnInteger     "not_an_integer"     CONFLICT              "The value is not an integer"                stop
    IntegerOverflow  "integer_overflow"   CONFLICT              "The sum does not fit"                       stop
    NameTaken        "name_taken"         CONFLICT              "Another one has this name"                  stop
    TokenConfigured  "token_configured"   CONFLICT              "The token is in a file of the node"         stop
    TokensFull       "tokens_full"        CONFLICT              "There are as many tokens as may be"         stop
    AddressTaken     "address_taken"      CONFLICT              "A member has this address"                  stop
    SessionFull      "session_full"       CONFLICT              "The session has as many keys as it may"     stop
    LockTaken        "lock_taken"         CONFLICT              "Others hold the lock"                       retry
    OtherPermits     "other_permits"      CONFLICT              "The lock has another number of permits"     stop
    Pointless        "pointless_change"   CONFLICT              "The change would do no good"                stop
    Risky            "risky_change"       CONFLICT              "The change is risky"                        stop
    Impossible       "impossible_change"  CONFLICT              "The change cannot be made"                  stop
    LevelTooLow      "level_too_low"      CONFLICT              "A member does not know this yet"            stop
    NotCaughtUp      "not_caught_up"      CONFLICT              "The member lacks too much of the log"       retry
    MemberUnreachable "member_unreachable" CONFLICT             "The member does not answer"                 retry
    ChangeUnderway   "change_underway"    CONFLICT              "Another change is being made"               retry
    Compacted        "compacted"          GONE                  "The history does not go back that far"      stop
    PreconditionFailed "precondition_failed" PRECONDITION_FAILED "The condition does not hold"               stop
    LockLost         "lock_lost"          PRECONDITION_FAILED   "The lock is not held"                       stop
    BodyTooLarge     "body_too_large"     PAYLOAD_TOO_LARGE     "The body is too large"                      stop
    ResultTooLarge   "result_too_large"   PAYLOAD_TOO_LARGE     "The transaction reads too much"             stop
    PrefixTooLarge   "prefix_too_large"   PAYLOAD_TOO_LARGE     "The prefix has too many keys"               stop
    KeyTooLong       "key_too_long"       URI_TOO_LONG          "The key is too long"                        stop
    UriTooLong       "uri_too_long"       URI_TOO_LONG          "The path and query are too long"            stop
    UnsupportedEncoding "unsupported_encoding" UNSUPPORTED_MEDIA_TYPE "The content is encoded"              stop
    UnsupportedMediaType "unsupported_media_type" UNSUPPORTED_MEDIA_TYPE "The content is of another type"   stop
    UnknownHost      "unknown_host"       MISDIRECTED_REQUEST   "The node does not have this name"           stop
    IdempotencyKeyReused "idempotency_key_reused" UNPROCESSABLE_ENTITY "The idempotency key was used for another request" stop
    HeadersTooLarge  "headers_too_large"  REQUEST_HEADER_FIELDS_TOO_LARGE "The headers are too large or too many" stop
    Overloaded       "overloaded"         TOO_MANY_REQUESTS     "Too much is in progress"                    retry
    TooManyAttempts  "too_many_attempts"  TOO_MANY_REQUESTS     "Too many wrong tokens came from there"      retry
    IdempotencyFull  "idempotency_full"   TOO_MANY_REQUESTS     "There is no room to remember the answer"    retry
    Internal         "internal"           INTERNAL_SERVER_ERROR "The node made an error"                     stop
    UnknownTransferCoding "unknown_transfer_coding" NOT_IMPLEMENTED "The transfer coding is not known"      stop
    ProgramNotStarted "program_not_started" BAD_GATEWAY         "The local program could not be started"     retry
    ProgramFailed    "program_failed"     BAD_GATEWAY           "The local program gave no status"           stop
    NoLeader         "no_leader"          SERVICE_UNAVAILABLE   "No leader could be reached"                 retry
    NoQuorum         "no_quorum"          SERVICE_UNAVAILABLE   "Too few voters answer"                      retry
    RevisionNotReached "revision_not_reached" SERVICE_UNAVAILABLE "The node is not that far yet"             retry
    StateDamaged     "state_damaged"      SERVICE_UNAVAILABLE   "The node's data is wrong, and it is out of service" retry
    WaitInterrupted  "wait_interrupted"   SERVICE_UNAVAILABLE   "Lock wait interrupted"                      retry
    OutcomeUnknown   "outcome_unknown"    GATEWAY_TIMEOUT       "The write may or may not be applied"        stop
    ProgramTimeout   "program_timeout"    GATEWAY_TIMEOUT       "The local program took too long"            stop
    StorageFull      "storage_full"       INSUFFICIENT_STORAGE  "The store is full"                          retry
}

impl Code {
    /// What became of the request.
    pub(super) fn outcome(self) -> Outcome {
        match self {
            // A program that ran may have done anything.
            Self::OutcomeUnknown | Self::WaitInterrupted | Self::ProgramFailed | Self::ProgramTimeout => {
                Outcome::Unknown
            }
            _ => Outcome::NotApplied,
        }
    }

    /// How long a client should wait before it makes the same request again; nothing when that cannot be said.
    fn retry_after(self) -> Option<Duration> {
        let soon = matches!(
            self,
            Self::NoLeader
                | Self::WaitInterrupted
                | Self::RevisionNotReached
                | Self::Overloaded
                | Self::IdempotencyFull
                | Self::TooManyAttempts
        );
        soon.then_some(Duration::from_secs(1))
    }
}

impl Serialize for Code {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.word())
    }
}

impl utoipa::PartialSchema for Code {
    fn schema() -> utoipa::openapi::RefOr<utoipa::openapi::schema::Schema> {
        let described = Self::ALL.iter().map(|code| {
            let described = serde_json::json!({
                "status": code.status().as_u16(),
                "retryable": code.retryable(),
                "outcome": code.outcome(),
                "retry_after": code.retry_after().is_some(),
            });
            (code.word().to_owned(), described)
        });
        let described: serde_json::Map<_, _> = described.collect();
        utoipa::openapi::ObjectBuilder::new()
            .schema_type(utoipa::openapi::Type::String)
            .description(Some("`x-codes` says of each which status it has, whether the same request may succeed later, whether it was applied, and whether `Retry-After` comes with it."))
            .enum_values(Some(Self::ALL.iter().map(|code| code.word())))
            .extensions(Some(utoipa::openapi::extensions::Extensions::from_iter([("x-codes", described)])))
            .into()
    }
}

impl ToSchema for Code {}

/// Whether a failed request was applied.
#[derive(Debug, Clone, Copy, Serialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Outcome {
    /// Certainly not, and it will not be.
    NotApplied,
    /// It may have been, or may still be.
    Unknown,
}

/// The body of every error (RFC 9457, application/problem+json).
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = Problem)]
pub(super) struct Details<'a> {
    /// `urn:hearth:problem:` and the code.
    r#type: String,
    /// A sentence that is the same for every problem with this code.
    title: &'a str,
    /// The status of the answer.
    #[schema(minimum = 400, maximum = 599)]
    status: u16,
    /// What exactly is wrong: the field and the limit, or what to do.
    detail: &'a str,
    /// What is wrong, in one stable word.
    code: Code,
    /// Whether the same request may succeed later.
    retryable: bool,
    /// Whether the request was applied.
    outcome: Outcome,
    /// As in the header Hearth-Request-Id.
    request_id: &'a str,
}

/// An error on its way to the client. The body is written by [`with_request_id`], which knows the
/// request's id.
#[derive(Debug, Clone)]
pub(crate) struct Problem {
    code: Code,
    detail: Cow<'static, str>,
    retry_after: Option<Duration>,
    /// Boxed, as few have any, and every handler passes problems on by value.
    headers: Option<Box<HeaderMap>>,
    /// What it was too much for.
    limit: Option<Limit>,
    /// How long the client wanted to wait.
    waited: Waited,
}

impl Problem {
    /// `detail` names the field and the limit, or says what to do.
    pub(crate) fn new(code: Code, detail: impl Into<Cow<'static, str>>) -> Self {
        let mut detail = detail.into();
        if detail.len() > DETAIL_BYTES_MAX {
            detail = format!("{}…", &detail[..detail.floor_char_boundary(DETAIL_BYTES_MAX)]).into();
        }
        Self {
            code,
            detail,
            retry_after: code.retry_after(),
            headers: None,
            limit: None,
            waited: Waited::default(),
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

    /// For a reply of the store that does not fit the write: a mistake of ours.
    pub(crate) fn unexpected() -> Self {
        Self::new(Code::OutcomeUnknown, "the store gave an answer of another kind")
    }

    /// For an answer that cannot be written as JSON or CBOR: a mistake of ours.
    pub(crate) fn unwritten(error: &dyn std::error::Error) -> Self {
        Self::new(Code::Internal, format!("the answer cannot be written: {error}"))
    }

    /// The same, to be tried again after so long.
    pub(crate) fn after(mut self, wait: Duration) -> Self {
        self.retry_after = Some(wait);
        self
    }

    /// The same, because of `limit`.
    pub(crate) fn at(mut self, limit: Limit) -> Self {
        self.limit = Some(limit);
        self
    }

    /// The same, after a time for which the client wanted to wait.
    pub(crate) fn waited(mut self, waited: Waited) -> Self {
        self.waited = waited;
        self
    }

    /// Because of which limit, if it was one.
    pub(super) fn limit(&self) -> Option<Limit> {
        self.limit
    }

    /// The same with headers of an answer about data.
    pub(crate) fn with_headers(mut self, headers: HeaderMap) -> Self {
        self.headers = Some(Box::new(headers));
        self
    }

    /// What is wrong, in one word, and in a sentence.
    pub(super) fn into_parts(self) -> (Code, String) {
        (self.code, self.detail.into_owned())
    }

    /// What is wrong, in one word.
    pub(super) fn code(&self) -> Code {
        self.code
    }

    /// The body.
    pub(super) fn json(&self, request_id: &str) -> String {
        let code = self.code;
        let details = Details {
            r#type: format!("urn:hearth:problem:{}", code.word()),
            title: code.title(),
            status: code.status().as_u16(),
            detail: &self.detail,
            code,
            retryable: code.retryable(),
            outcome: code.outcome(),
            request_id,
        };
        // Strings and numbers always have a JSON form.
        serde_json::to_string(&details).unwrap_or_default()
    }
}

impl IntoResponse for Problem {
    fn into_response(self) -> Response {
        let mut response = Response::new(Body::empty());
        *response.status_mut() = self.code.status();
        if self.waited != Waited::default() {
            response.extensions_mut().insert(self.waited);
        }
        response.extensions_mut().insert(self);
        response
    }
}

/// Writes the body of a response that carries a [`Problem`].
pub(super) fn with_request_id(response: &mut Response, request_id: &HeaderValue) {
    let Some(mut problem) = response.extensions_mut().remove::<Problem>() else { return };
    let headers = response.headers_mut();
    if let Some(more) = problem.headers.take() {
        headers.extend(*more);
    }
    headers.insert(CONTENT_TYPE, HeaderValue::from_static(PROBLEM_JSON));
    if let Some(after) = problem.retry_after {
        // Whole seconds, and never too early.
        let seconds = after.as_secs() + u64::from(after.subsec_nanos() > 0);
        headers.insert(RETRY_AFTER, HeaderValue::from(seconds.max(1)));
    }
    // Only ids of visible ASCII are taken over from clients.
    let request_id = request_id.to_str().unwrap_or_default();
    *response.body_mut() = Body::from(problem.json(request_id));
}

impl From<WriteError> for Problem {
    fn from(error: WriteError) -> Self {
        let (code, limit) = match &error {
            WriteError::NoLeader { .. } | WriteError::Removed(_) => (Code::NoLeader, None),
            WriteError::Overloaded => (Code::Overloaded, Some(Limit::Proposals)),
            WriteError::Rejected(rejection) => return (*rejection).into(),
            WriteError::DiskLow { .. } => (Code::StorageFull, Some(Limit::DiskFree)),
            WriteError::AnswersFull { .. } => (Code::IdempotencyFull, Some(Limit::AnswersBytes)),
            WriteError::OutcomeUnknown { .. } => (Code::OutcomeUnknown, None),
            WriteError::Invalid(_) => (Code::InvalidBody, None),
        };
        let mut problem = Self { limit, ..Self::new(code, error.to_string()) };
        if let WriteError::AnswersFull { ends_in, .. } = error {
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
            Rejection::QuotaExceeded(_) => Self::new(Code::StorageFull, detail).at(Limit::DataBytes),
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
            ReadError::Behind { .. } => Code::RevisionNotReached,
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
                let headers = HeaderMap::from_iter([(HEARTH_OLDEST_REVISION, HeaderValue::from(oldest))]);
                Self::new(Code::Compacted, format!("after: {error}")).with_headers(headers)
            }
        }
    }
}

impl From<ChangeRefusal> for Problem {
    fn from(refusal: ChangeRefusal) -> Self {
        let code = match &refusal {
            ChangeRefusal::NotLeader(_) => Code::NoLeader,
            ChangeRefusal::UnknownMember { .. } => Code::MemberNotFound,
            ChangeRefusal::NameTaken { .. } => Code::NameTaken,
            ChangeRefusal::AddressTaken { .. } => Code::AddressTaken,
            ChangeRefusal::Invalid { .. } => Code::InvalidBody,
            ChangeRefusal::Pointless(_) => Code::Pointless,
            ChangeRefusal::Risky { .. } => Code::Risky,
            ChangeRefusal::Impossible(_) => Code::Impossible,
            ChangeRefusal::NotCaughtUp { .. } => Code::NotCaughtUp,
            ChangeRefusal::Unreachable { .. } => Code::MemberUnreachable,
            ChangeRefusal::Underway(_) => Code::ChangeUnderway,
            ChangeRefusal::NoQuorum { .. } => Code::NoQuorum,
            ChangeRefusal::Level(_) => Code::LevelTooLow,
            ChangeRefusal::OutcomeUnknown(_) => Code::OutcomeUnknown,
        };
        let problem = Self::new(code, refusal.to_string());
        match refusal {
            ChangeRefusal::Risky { risk, .. } => {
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
                Self::new(Code::Overloaded, error.to_string()).at(Limit::CpuWaiting)
            }
            CpuError::Lost => Self::new(Code::Internal, error.to_string()),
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
            | LocalProgramError::Flood { .. }
            | LocalProgramError::Lost(_) => Code::ProgramFailed,
        };
        let mut problem = Self::new(code, error.to_string());
        if let LocalProgramError::Overloaded { retry_after } = error {
            problem = problem.at(Limit::ProgramsWaiting);
            problem.retry_after = Some(retry_after);
        }
        problem
    }
}

#[cfg(test)]
mod tests {
    use hearth_raft::Difference;

    use super::*;

    /// Those that `tests/integration/transcripts.rs` cannot bring about.
    #[test]
    fn refusals_without_a_transcript_are_as_written() {
        let difference = Difference { index: 77, own: 0xab, agreed: 0xaa };
        let level = "the cluster is at level 5, and n4 knows 4 at most: upgrade it first";
        let late = ChangeRefusal::NotCaughtUp { member: "n4".to_owned(), lag_entries: 5000, lag_max: 1000 };
        for (problem, status, code, title, detail, is_retryable) in [
            (
                Problem::from(ChangeRefusal::Level(level.to_owned())),
                409,
                "level_too_low",
                "A member does not know this yet",
                level,
                false,
            ),
            (
                Problem::from(late),
                409,
                "not_caught_up",
                "The member lacks too much of the log",
                "n4 lacks 5000 entries of the log, and may lack 1000 at most to get a vote",
                true,
            ),
            (
                Problem::from(ChangeRefusal::Underway("add n4".to_owned())),
                409,
                "change_underway",
                "Another change is being made",
                "another change of the members is being made: add n4",
                true,
            ),
            (
                Problem::from(ReadError::Quarantined(difference)),
                503,
                "state_damaged",
                "The node's data is wrong, and it is out of service",
                "this node is out of service: at log index 77 its data has the hash 00000000000000ab, \
                 that of the majority 00000000000000aa; replace this node",
                true,
            ),
        ] {
            let body = format!(
                r#"{{"type":"urn:hearth:problem:{code}","title":"{title}","status":{status},"detail":"{detail}","code":"{code}","retryable":{is_retryable},"outcome":"not_applied","request_id":"t1"}}"#
            );
            assert_eq!(problem.json("t1"), body);
        }
    }
}
