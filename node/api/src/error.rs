//! Error codes and RFC 9457 problem details. [`Code`] is the only table of codes and statuses.

use std::borrow::Cow;
use std::time::Duration;

use http::StatusCode;
use serde::{Deserialize, Serialize, Serializer};

/// Declares [`Code`] from a table of variant, code string, HTTP status, whether the request is
/// retryable by default, and title.
macro_rules! codes {
    ($($variant:ident $code:literal $status:literal $retry:ident $title:literal)*) => {
        /// Stable, machine-readable error code.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
        #[non_exhaustive]
        pub enum Code { $(#[doc = $title] $variant),* }

        impl Code {
            /// All codes, in table order.
            pub const ALL: &[Self] = &[$(Self::$variant),*];

            /// Returns the code as it appears in responses.
            pub const fn as_str(self) -> &'static str {
                match self { $(Self::$variant => $code),* }
            }

            /// Returns the HTTP status for this code.
            pub fn status(self) -> StatusCode {
                let status = match self { $(Self::$variant => $status),* };
                StatusCode::from_u16(status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR)
            }

            /// Returns the human-readable title, which is the same for every occurrence.
            pub fn title(self) -> &'static str {
                match self { $(Self::$variant => $title),* }
            }

            /// Returns the default of [`ProblemDetails::retryable`]. For `outcome_unknown`,
            /// `lock_taken` and `index_unavailable`, the value depends on the request.
            pub fn retryable(self) -> bool {
                match self { $(Self::$variant => codes!(@ $retry)),* }
            }
        }
    };
    (@ retry) => { true };
    (@ stop) => { false };
}

codes! {
    InvalidRequest        "invalid_request"         400 stop
        "Malformed HTTP request"
    InvalidKey            "invalid_key"             400 stop
        "Invalid key"
    InvalidName           "invalid_name"            400 stop
        "Invalid name"
    InvalidAge            "invalid_age"             400 stop
        "Invalid age"
    InvalidBody           "invalid_body"            400 stop
        "Invalid request body"
    InvalidParameter      "invalid_parameter"       400 stop
        "Invalid query parameter"
    InvalidHeader         "invalid_header"          400 stop
        "Invalid header"
    FutureRevision        "future_revision"         400 stop
        "Revision does not exist yet"
    Unauthenticated       "unauthenticated"         401 stop
        "Authentication required"
    Forbidden             "forbidden"               403 stop
        "Permission denied"
    ForeignOrigin         "foreign_origin"          403 stop
        "Cross-site request not allowed"
    KeyNotFound           "key_not_found"           404 stop
        "Key not found"
    NotFound              "not_found"               404 stop
        "Not found"
    MethodNotAllowed      "method_not_allowed"      405 stop
        "Method not allowed"
    ClientTimeout         "client_timeout"          408 retry
        "Request timeout"
    MemberNotFound        "member_not_found"        404 stop
        "Member not found"
    TokenNotFound         "token_not_found"         404 stop
        "Token not found"
    SessionNotFound       "session_not_found"       404 stop
        "Session not found"
    NotElected            "not_elected"             404 retry
        "Election has no leader"
    NotAnInteger          "not_an_integer"          409 stop
        "Value is not an integer"
    IntegerOverflow       "integer_overflow"        409 stop
        "Integer overflow"
    OutOfBounds           "out_of_bounds"           409 stop
        "Sum out of bounds"
    Duplicate             "duplicate"               409 stop
        "Duplicate key or value"
    IndexesFull           "indexes_full"            409 stop
        "Index limit reached"
    HistoryHeld           "history_held"            409 stop
        "History is held"
    NameTaken             "name_taken"              409 stop
        "Name already in use"
    TokenConfigured       "token_configured"        409 stop
        "Token is defined in a configuration file"
    TokensFull            "tokens_full"             409 stop
        "Token limit reached"
    AddressTaken          "address_taken"           409 stop
        "Address already in use"
    SessionFull           "session_full"            409 stop
        "Session key limit reached"
    LockTaken             "lock_taken"              409 retry
        "Lock already held"
    PermitCountMismatch   "other_permits"           409 stop
        "Lock permit count mismatch"
    ProgramBusy           "program_busy"            409 retry
        "Local program busy"
    NoOpChange            "pointless_change"        409 stop
        "Membership change has no effect"
    UnsafeChange          "risky_change"            409 stop
        "Unsafe membership change"
    InvalidChange         "impossible_change"       409 stop
        "Invalid membership change"
    LevelTooLow           "level_too_low"           409 stop
        "Feature level too low"
    NotCaughtUp           "not_caught_up"           409 retry
        "Member not caught up"
    MemberUnreachable     "member_unreachable"      409 retry
        "Member unreachable"
    ChangeUnderway        "change_underway"         409 retry
        "Membership change in progress"
    Compacted             "compacted"               410 stop
        "Revision has been compacted"
    PreconditionFailed    "precondition_failed"     412 stop
        "Precondition failed"
    LockLost              "lock_lost"               412 stop
        "Lock not held"
    BodyTooLarge          "body_too_large"          413 stop
        "Request body too large"
    ResultTooLarge        "result_too_large"        413 stop
        "Result too large"
    PrefixTooLarge        "prefix_too_large"        413 stop
        "Too many keys under prefix"
    KeyTooLong            "key_too_long"            414 stop
        "Key too long"
    UriTooLong            "uri_too_long"            414 stop
        "URI too long"
    UnsupportedEncoding   "unsupported_encoding"    415 stop
        "Unsupported content encoding"
    UnsupportedMediaType  "unsupported_media_type"  415 stop
        "Unsupported media type"
    UnknownHost           "unknown_host"            421 stop
        "Unknown host name"
    IdempotencyKeyReused  "idempotency_key_reused"  422 stop
        "Idempotency key reused for a different request"
    HeadersTooLarge       "headers_too_large"       431 stop
        "Request headers too large"
    Overloaded            "overloaded"              429 retry
        "Server overloaded"
    TooManyAttempts       "too_many_attempts"       429 retry
        "Too many failed authentication attempts"
    IdempotencyFull       "idempotency_full"        429 retry
        "Idempotency table full"
    Internal              "internal"                500 stop
        "Internal server error"
    UnexpectedValue       "unexpected_value"        500 stop
        "Stored value has an unexpected type"
    UnknownTransferCoding "unknown_transfer_coding" 501 stop
        "Unsupported transfer coding"
    ProgramNotStarted     "program_not_started"     502 retry
        "Local program failed to start"
    ProgramFailed         "program_failed"          502 stop
        "Local program returned no exit status"
    NoLeader              "no_leader"               503 retry
        "No leader available"
    NoQuorum              "no_quorum"               503 retry
        "No quorum"
    RevisionNotReached    "revision_not_reached"    503 retry
        "Revision not yet applied"
    StateDamaged          "state_damaged"           503 retry
        "Node out of service due to data corruption"
    ReadFailed            "read_failed"             503 retry
        "Stored data could not be read"
    IndexUnavailable      "index_unavailable"       503 retry
        "Index not ready"
    WaitInterrupted       "wait_interrupted"        503 retry
        "Lock wait interrupted"
    OutcomeUnknown        "outcome_unknown"         504 stop
        "Write outcome unknown"
    ProgramTimeout        "program_timeout"         504 stop
        "Local program timed out"
    StorageFull           "storage_full"            507 retry
        "Storage full"
}

impl std::fmt::Display for Code {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.pad(self.as_str())
    }
}

impl Code {
    /// Returns whether the request may have been applied.
    pub fn outcome(self) -> Outcome {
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
    pub fn retry_after(self) -> Option<Duration> {
        let is_transient = matches!(
            self,
            Self::NoLeader
                | Self::WaitInterrupted
                | Self::RevisionNotReached
                | Self::ReadFailed
                | Self::IndexUnavailable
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

#[cfg(feature = "openapi")]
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
                "`x-codes` lists for each code its HTTP status, the usual value of `retryable`, \
                 whether the request was applied, and whether the response includes \
                 `Retry-After`. For `outcome_unknown`, `lock_taken` and `index_unavailable`, \
                 `retryable` depends on the request.",
            ))
            .enum_values(Some(Self::ALL.iter().map(|code| code.as_str())))
            .extensions(Some(utoipa::openapi::extensions::Extensions::from_iter([(
                "x-codes", metadata,
            )])))
            .into()
    }
}

#[cfg(feature = "openapi")]
impl utoipa::ToSchema for Code {}

/// Whether a failed request was applied.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum Outcome {
    /// The request was not applied and never will be.
    NotApplied,
    /// The request may have been applied, or may be applied later.
    Unknown,
}

/// The body of every error response (RFC 9457, application/problem+json).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(feature = "openapi", schema(as = Problem))]
pub struct ProblemDetails<'a> {
    /// `urn:hearth:problem:` followed by the code.
    pub r#type: String,
    /// A short summary, the same for every problem with this code.
    pub title: Cow<'a, str>,
    /// The HTTP status code.
    #[cfg_attr(feature = "openapi", schema(minimum = 400, maximum = 599))]
    pub status: u16,
    /// A description of this occurrence, such as the field and its limit, or the remedy.
    pub detail: Cow<'a, str>,
    /// The stable, machine-readable error code.
    #[cfg_attr(feature = "openapi", schema(value_type = Code))]
    pub code: Cow<'a, str>,
    /// Whether resending the identical request is safe and may succeed.
    pub retryable: bool,
    /// Whether the request was applied.
    pub outcome: Outcome,
    /// The value of the Hearth-Request-Id header.
    pub request_id: Cow<'a, str>,
    /// On `compacted` and `future_revision`: the oldest revision that can be read.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub oldest_revision: Option<u64>,
    /// On `compacted` and `future_revision`: the newest revision that can be read.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub newest_revision: Option<u64>,
    /// The name of the index that refused the write, or that is unavailable.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub index: Option<Cow<'a, str>>,
}

impl<'a> ProblemDetails<'a> {
    /// Returns the problem with the defaults of `code`, and without a request ID.
    pub fn new(code: Code, detail: &'a str) -> Self {
        Self {
            r#type: format!("urn:hearth:problem:{}", code.as_str()),
            title: code.title().into(),
            status: code.status().as_u16(),
            detail: detail.into(),
            code: code.as_str().into(),
            retryable: code.retryable(),
            outcome: code.outcome(),
            request_id: "".into(),
            oldest_revision: None,
            newest_revision: None,
            index: None,
        }
    }

    /// Returns the body of the response.
    pub fn to_json(&self) -> String {
        // Serializing strings and numbers cannot fail.
        serde_json::to_string(self).unwrap_or_default()
    }
}
