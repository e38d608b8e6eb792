//! Errors of the etcd API, and the translation of Hearth's errors into them.

use axum::http::StatusCode;
use hearthdb_api::tokens::redact;
use hearthdb_etcd_api::DecodeError;
use hearthdb_raft::{ReadError, WriteError};
use hearthdb_server::request::node_state::NodeState;
use hearthdb_server::request::problem::{self, Outcome, Problem};
use hearthdb_server::request::record::{Completion, RequestRecord};
use hearthdb_server::request::rejections::Limit;
use hearthdb_server::security::certificates::CERTIFICATE_EXPIRED;
use tonic::{Code, Status};

/// Declares [`EtcdError`] from a table of variant, gRPC code and text.
macro_rules! etcd_errors {
    ($($variant:ident $code:ident $text:literal)*) => {
        /// An error that etcd defines. Clients recognize it by its text.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub(super) enum EtcdError { $($variant),* }

        impl EtcdError {
            fn code(self) -> Code {
                match self { $(Self::$variant => Code::$code),* }
            }

            /// Returns etcd's exact text.
            pub(super) fn message(self) -> &'static str {
                match self { $(Self::$variant => concat!("etcdserver: ", $text)),* }
            }
        }
    };
}

etcd_errors! {
    EmptyKey          InvalidArgument    "key is not provided"
    KeyNotFound       InvalidArgument    "key not found"
    ValueProvided     InvalidArgument    "value is provided"
    LeaseProvided     InvalidArgument    "lease is provided"
    TooManyOps        InvalidArgument    "too many operations in txn request"
    DuplicateKey      InvalidArgument    "duplicate key given in txn request"
    InvalidSortOption InvalidArgument    "invalid sort option"
    RequestTooLarge   InvalidArgument    "request is too large"
    Compacted         OutOfRange         "mvcc: required revision has been compacted"
    FutureRevision    OutOfRange         "mvcc: required revision is a future revision"
    NoSpace           ResourceExhausted  "mvcc: database space exceeded"
    LeaseNotFound     NotFound           "requested lease not found"
    LeaseExists       FailedPrecondition "lease already exists"
    LeaseTtlTooLarge  OutOfRange         "too large lease TTL"
    PermissionDenied  PermissionDenied   "permission denied"
    UserEmpty         InvalidArgument    "user name is empty"
    AuthFailed        InvalidArgument    "authentication failed, invalid user ID or password"
    AuthNotEnabled    FailedPrecondition "authentication is not enabled"
    RootMissing       FailedPrecondition "root user does not exist"
    RootRoleMissing   FailedPrecondition "root user does not have root role"
    UserExists        FailedPrecondition "user name already exists"
    UserNotFound      FailedPrecondition "user name not found"
    RoleExists        FailedPrecondition "role name already exists"
    RoleNotFound      FailedPrecondition "role name not found"
    RoleEmpty         InvalidArgument    "role name is empty"
    RoleNotGranted    FailedPrecondition "role is not granted to the user"
    NoPermission      InvalidArgument    "permission not given"
    NotGranted        FailedPrecondition "permission is not granted to the role"
    InvalidAuthChange InvalidArgument    "invalid auth management"
    InvalidAuthToken  Unauthenticated    "invalid auth token"
    NoLeader          Unavailable        "no leader"
    Timeout           Unavailable        "request timed out"
    Stopped           Unavailable        "server stopped"
    TooManyRequests   ResourceExhausted  "too many requests"
    BadTransferee     FailedPrecondition "bad leader transferee"
    NotLeader         FailedPrecondition "not leader"
    MemberNotFound    NotFound           "member not found"
    MemberBadUrls     InvalidArgument    "given member URLs are invalid"
    PeerUrlExists     FailedPrecondition "Peer URLs already exists"
    TooManyLearners   FailedPrecondition "too many learner members in cluster"
    MemberNotLearner  FailedPrecondition "can only promote a learner member"
    LearnerNotReady   FailedPrecondition "can only promote a learner member which is in sync with leader"
    NotEnoughStarted  Unknown            "re-configuration failed due to not enough started members"
}

/// A failed call.
#[derive(Debug, Clone)]
pub(super) struct Error {
    status: Status,
    /// The equivalent error of the HTTP API, if there is one.
    cause: Option<problem::Code>,
    /// The description of `cause`, which etcd's text may have replaced.
    reason: Option<String>,
    /// The limit that the call exceeded, if any.
    limit: Option<Limit>,
}

impl Error {
    /// Creates an error that etcd does not define.
    pub(super) fn new(code: Code, message: impl Into<String>) -> Self {
        Status::new(code, redact(&message.into())).into()
    }

    /// Converts `problem`, and reports a failed authentication as `error`.
    pub(super) fn from_authentication(problem: Problem, error: EtcdError) -> Self {
        let mut converted = Self::from(problem);
        if converted.cause == Some(problem::Code::Unauthenticated) {
            converted.status = Status::new(error.code(), error.message());
        }
        converted
    }

    /// Returns whether the call failed because no leader was reachable, and had no effect.
    pub(super) fn is_leaderless(&self) -> bool {
        self.cause == Some(problem::Code::NoLeader)
    }

    /// Replaces the gRPC code, and keeps the text.
    pub(super) fn with_code(self, code: Code) -> Self {
        Self { status: Status::new(code, self.status.message()), ..self }
    }

    pub(super) fn status(&self) -> &Status {
        &self.status
    }

    /// Returns the outcome for the logs, with the status that the HTTP API would report.
    pub(super) fn completion(&self) -> Completion<'_> {
        Completion {
            status: self.http_status(),
            code: self.cause,
            reason: self.reason.as_deref().unwrap_or(self.status.message()),
            limit: self.limit,
            ..Completion::default()
        }
    }

    /// Logs the call if either API would report a server error.
    pub(super) fn record(&self, record: &RequestRecord<'_>, node: &NodeState) {
        let code = self.status.code();
        let (name, is_server_error) = code_name(code);
        let grpc_error = is_server_error.then(|| (name, gateway_status(code)));
        record.record_failure(node, self.completion(), grpc_error);
    }

    fn http_status(&self) -> StatusCode {
        match (self.cause, self.status.code()) {
            (Some(cause), _) => cause.status(),
            (None, Code::Unauthenticated) => StatusCode::UNAUTHORIZED,
            (None, Code::PermissionDenied) => StatusCode::FORBIDDEN,
            (None, Code::Unavailable) => StatusCode::SERVICE_UNAVAILABLE,
            (None, Code::Internal) => StatusCode::INTERNAL_SERVER_ERROR,
            (None, _) => StatusCode::BAD_REQUEST,
        }
    }
}

/// Returns gRPC's name of `code`, and whether the code blames the server.
pub(super) fn code_name(code: Code) -> (&'static str, bool) {
    match code {
        Code::Ok => ("OK", false),
        Code::Cancelled => ("CANCELLED", false),
        Code::Unknown => ("UNKNOWN", true),
        Code::InvalidArgument => ("INVALID_ARGUMENT", false),
        Code::DeadlineExceeded => ("DEADLINE_EXCEEDED", true),
        Code::NotFound => ("NOT_FOUND", false),
        Code::AlreadyExists => ("ALREADY_EXISTS", false),
        Code::PermissionDenied => ("PERMISSION_DENIED", false),
        Code::ResourceExhausted => ("RESOURCE_EXHAUSTED", false),
        Code::FailedPrecondition => ("FAILED_PRECONDITION", false),
        Code::Aborted => ("ABORTED", false),
        Code::OutOfRange => ("OUT_OF_RANGE", false),
        Code::Unimplemented => ("UNIMPLEMENTED", true),
        Code::Internal => ("INTERNAL", true),
        Code::Unavailable => ("UNAVAILABLE", true),
        Code::DataLoss => ("DATA_LOSS", true),
        Code::Unauthenticated => ("UNAUTHENTICATED", false),
    }
}

/// Returns the HTTP status that etcd's gateway reports for a gRPC code.
pub(super) fn gateway_status(code: Code) -> StatusCode {
    match code {
        Code::Ok => StatusCode::OK,
        Code::InvalidArgument | Code::FailedPrecondition | Code::OutOfRange => {
            StatusCode::BAD_REQUEST
        }
        Code::Unauthenticated => StatusCode::UNAUTHORIZED,
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::NotFound => StatusCode::NOT_FOUND,
        Code::Cancelled => StatusCode::REQUEST_TIMEOUT,
        Code::AlreadyExists | Code::Aborted => StatusCode::CONFLICT,
        Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
        Code::Unknown | Code::Internal | Code::DataLoss => StatusCode::INTERNAL_SERVER_ERROR,
        Code::Unimplemented => StatusCode::NOT_IMPLEMENTED,
        Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        Code::DeadlineExceeded => StatusCode::GATEWAY_TIMEOUT,
    }
}

impl From<Status> for Error {
    fn from(status: Status) -> Self {
        Self { status, cause: None, reason: None, limit: None }
    }
}

impl From<Error> for Status {
    fn from(error: Error) -> Self {
        error.status
    }
}

impl From<EtcdError> for Error {
    fn from(error: EtcdError) -> Self {
        Self::new(error.code(), error.message())
    }
}

impl From<Problem> for Error {
    fn from(problem: Problem) -> Self {
        use problem::Code as Cause;
        let limit = problem.limit();
        let (cause, detail) = problem.into_parts();
        let reason = Some(detail.clone());
        let etcd = |error: EtcdError| {
            tracing::debug!(detail, "an etcd call failed: {}", error.message());
            Status::new(error.code(), error.message())
        };
        let status = match cause {
            // The only text after which etcd's clients assume that a write may have been applied.
            _ if cause.outcome() == Outcome::Unknown => etcd(EtcdError::Timeout),
            Cause::RevisionNotReached => etcd(EtcdError::Timeout),
            // After "no leader", the Go client ends a watch for good.
            Cause::NoLeader | Cause::NoQuorum => etcd(EtcdError::Timeout),
            // The client reconnects, possibly with a renewed certificate.
            Cause::Unauthenticated if detail == CERTIFICATE_EXPIRED => Status::unavailable(detail),
            Cause::Unauthenticated => etcd(EtcdError::InvalidAuthToken),
            Cause::Forbidden => etcd(EtcdError::PermissionDenied),
            Cause::Compacted => etcd(EtcdError::Compacted),
            Cause::FutureRevision => etcd(EtcdError::FutureRevision),
            Cause::StorageFull => etcd(EtcdError::NoSpace),
            Cause::BodyTooLarge => etcd(EtcdError::RequestTooLarge),
            Cause::SessionNotFound => etcd(EtcdError::LeaseNotFound),
            Cause::MemberNotFound => etcd(EtcdError::MemberNotFound),
            Cause::AddressTaken => etcd(EtcdError::PeerUrlExists),
            Cause::Overloaded if matches!(limit, Some(Limit::Streams)) => {
                Status::resource_exhausted(detail)
            }
            Cause::Overloaded | Cause::TooManyAttempts => etcd(EtcdError::TooManyRequests),
            Cause::ResultTooLarge => Status::resource_exhausted(detail),
            Cause::ClientTimeout => Status::deadline_exceeded(detail),
            _ => match cause.status().as_u16() {
                403 => Status::permission_denied(detail),
                409 | 412 => Status::failed_precondition(detail),
                503 => Status::unavailable(detail),
                ..500 => Status::invalid_argument(detail),
                _ => Status::internal(detail),
            },
        };
        Self { status, cause: Some(cause), reason, limit }
    }
}

impl From<ReadError> for Error {
    fn from(error: ReadError) -> Self {
        Problem::from(error).into()
    }
}

impl From<WriteError> for Error {
    fn from(error: WriteError) -> Self {
        Problem::from(error).into()
    }
}

impl From<DecodeError> for Error {
    fn from(error: DecodeError) -> Self {
        Self::new(Code::InvalidArgument, error.to_string())
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use hearthdb_state::command::reply::Rejection;

    use super::*;

    #[test]
    fn failed_writes_have_the_codes_and_texts_of_etcd() {
        let (reason, waited) = ("the leader died".to_owned(), Duration::ZERO);
        let rejected = WriteError::Rejected;
        for (error, code, text) in [
            (WriteError::OutcomeUnknown { reason }, 14, "request timed out"),
            (WriteError::NoLeader { waited }, 14, "request timed out"),
            (WriteError::Overloaded, 8, "too many requests"),
            (rejected(Rejection::TokenRevoked), 16, "invalid auth token"),
            (rejected(Rejection::QuotaExceeded(1)), 8, "mvcc: database space exceeded"),
        ] {
            let status = Status::from(Error::from(error));
            assert_eq!(status.message(), format!("etcdserver: {text}"));
            assert_eq!(status.code() as i32, code, "{text}");
        }
    }
}
