//! The error of a request in either API, with a stable code, whether the request is retryable, and
//! whether it was applied.

use std::borrow::Cow;
use std::time::Duration;

use axum::body::Body;
use axum::http::HeaderMap;
use axum::response::{IntoResponse, Response};
pub use hearthdb_api::error::{Code, Outcome, ProblemDetails};
use hearthdb_api::tokens::redact;
use hearthdb_raft::{ChangeError, ReadError, Risk, WatchError, WriteError};
use hearthdb_state::command::index::IndexViolation;
use hearthdb_state::command::level::LEVEL_OLDEST;
use hearthdb_state::command::op::{TXN_TOTAL_OPS_MAX, Txn};
use hearthdb_state::command::reply::Rejection;
use hearthdb_state::state::contents::State;
use hearthdb_state::state::indexes::query::IndexState;

use crate::request::rejections::Limit;

/// Maximum length of a detail, which may quote megabytes of a request.
const DETAIL_BYTES_MAX: usize = 2048;

/// A response extension with the time spent waiting at the client's request, which is excluded from
/// the node's latency.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct RequestedWait(pub Duration);

/// An error to return to the client. Each API translates it into its own response.
#[derive(Debug, Clone)]
pub struct Problem {
    code: Code,
    detail: Cow<'static, str>,
    /// Whether resending the identical request is safe and may succeed.
    retryable: bool,
    outcome: Outcome,
    pub retry_after: Option<Duration>,
    /// Extra response headers. Boxed because they are rare and handlers pass problems by value.
    pub headers: Option<Box<HeaderMap>>,
    /// The limit that the request exceeded, if any.
    limit: Option<Limit>,
    /// Time spent waiting at the client's request, such as for a lock.
    pub requested_wait: RequestedWait,
    /// The oldest and newest readable revisions, if the request named one outside them.
    pub revisions: Option<(u64, u64)>,
    /// The risk that made a membership change unsafe.
    pub risk: Option<Risk>,
    /// The index that refused the write, or that is unavailable.
    pub index: Option<Box<str>>,
    /// Whether it stands for an error of a `Store` that only the application can correct.
    is_misuse: bool,
}

impl Problem {
    /// Creates a problem. `detail` should name the field and the limit, or state the remedy.
    pub fn new(code: Code, detail: impl Into<Cow<'static, str>>) -> Self {
        let mut detail = detail.into();
        if detail.len() > DETAIL_BYTES_MAX {
            detail = format!("{}…", &detail[..detail.floor_char_boundary(DETAIL_BYTES_MAX)]).into();
        }
        if let Cow::Owned(quoting) = &mut detail {
            *quoting = redact(quoting);
        }
        Self {
            code,
            detail,
            retryable: code.retryable(),
            outcome: code.outcome(),
            retry_after: code.retry_after(),
            headers: None,
            limit: None,
            requested_wait: RequestedWait::default(),
            revisions: None,
            risk: None,
            index: None,
            is_misuse: false,
        }
    }

    pub(crate) fn stopped() -> Self {
        Self::new(Code::NoLeader, "this node is stopping or has stopped. Use another node")
    }

    /// Returns the error for a store response that does not match the write, which indicates a bug.
    pub fn unexpected_response() -> Self {
        Self::new(Code::OutcomeUnknown, "the store returned an unexpected response type")
    }

    /// Returns the error for a response that cannot be serialized, which indicates a bug.
    pub fn serialization_failed(error: &dyn std::error::Error) -> Self {
        Self::new(Code::Internal, format!("cannot serialize the response: {error}"))
    }

    /// Returns the problem for an addition at `location` that would take `value` beyond `bound`.
    /// `Retry-After` is the time until the counter expires.
    pub fn out_of_bounds(
        location: &str,
        value: i64,
        bound: i64,
        expires_in_ms: Option<u64>,
    ) -> Self {
        let detail = format!(
            "{location}add: the value is {value}, and the sum would cross the bound {bound}"
        );
        Self {
            retry_after: expires_in_ms.map(Duration::from_millis),
            ..Self::new(Code::OutOfBounds, detail)
        }
    }

    /// Returns the problem for a query of an index that is not ready in `view`. It omits the reason
    /// for a failure, which names rows, because a public route may return it.
    pub fn index_unavailable(view: &State, name: &str) -> Self {
        let state = view.index_status(name).map(|status| status.state);
        let reason = match state {
            None | Some(IndexState::Dropping) => {
                "does not exist. Declare it with App::index or Client::create_index"
            }
            Some(IndexState::Failed(_)) => "could not be built. See `hearth index list`",
            Some(IndexState::Building | IndexState::Ready) => "is being built. Retry later",
        };
        let retryable = matches!(state, Some(IndexState::Building));
        let problem = Self::new(Code::IndexUnavailable, format!("the index {name} {reason}"));
        let retry_after = problem.retry_after.filter(|_| retryable);
        Self { retryable, retry_after, index: Some(name.into()), ..problem }
    }

    /// Overrides the code's default for `retryable`.
    pub fn with_retryable(self, retryable: bool) -> Self {
        Self { retryable, ..self }
    }

    /// Returns whether resending the identical request is safe and may succeed.
    pub fn is_retryable(&self) -> bool {
        self.retryable
    }

    /// Returns whether the request may have been applied.
    pub fn outcome(&self) -> Outcome {
        self.outcome
    }

    /// Returns the problem for a request of which another part may have been applied.
    pub fn with_unknown_outcome(self) -> Self {
        // Clients and proxies resend a request because of the status alone.
        if self.code.retryable() {
            let detail =
                format!("a part of the request may have been applied. Then: {}", self.detail);
            return Self { limit: self.limit, ..Self::new(Code::OutcomeUnknown, detail) };
        }
        Self { outcome: Outcome::Unknown, retryable: false, ..self }
    }

    /// Sets the `Retry-After` delay.
    pub fn with_retry_after(mut self, wait: Duration) -> Self {
        self.retry_after = Some(wait);
        self
    }

    /// Records the limit that caused the problem.
    pub fn with_limit(mut self, limit: Limit) -> Self {
        self.limit = Some(limit);
        self
    }

    /// Records the time spent waiting at the client's request.
    pub fn with_wait_time(mut self, waited: RequestedWait) -> Self {
        self.requested_wait = waited;
        self
    }

    /// Reports the range of readable revisions.
    pub fn with_revisions(mut self, oldest: u64, newest: u64) -> Self {
        self.revisions = Some((oldest, newest));
        self
    }

    /// Converts the failure to start a watch on a node that is at revision `newest`.
    pub fn from_watch_error(error: WatchError, newest: u64) -> Self {
        match error {
            WatchError::Read(error) => error.into(),
            WatchError::Compacted { oldest, .. } => {
                Self::new(Code::Compacted, format!("the watch position {error}"))
                    .with_revisions(oldest, newest)
            }
        }
    }

    /// Returns the limit that caused the problem, if any.
    pub fn limit(&self) -> Option<Limit> {
        self.limit
    }

    /// Sets extra response headers.
    pub fn with_headers(mut self, headers: HeaderMap) -> Self {
        self.headers = Some(Box::new(headers));
        self
    }

    /// Returns the code and the detail.
    pub fn into_parts(self) -> (Code, String) {
        (self.code, self.detail.into_owned())
    }

    pub fn detail(&self) -> &str {
        &self.detail
    }

    /// Returns the error code.
    pub fn code(&self) -> Code {
        self.code
    }

    /// Serializes the response body.
    pub fn to_json(&self, request_id: &str) -> String {
        let details = ProblemDetails {
            retryable: self.retryable,
            outcome: self.outcome,
            request_id: request_id.into(),
            oldest_revision: self.revisions.map(|(oldest, _)| oldest),
            newest_revision: self.revisions.map(|(_, newest)| newest),
            index: self.index.as_deref().map(Into::into),
            ..ProblemDetails::new(self.code, &self.detail)
        };
        details.to_json()
    }
}

impl From<WriteError> for Problem {
    fn from(error: WriteError) -> Self {
        let (code, limit) = match &error {
            WriteError::NoLeader { .. } | WriteError::Removed(_) => (Code::NoLeader, None),
            WriteError::Unreadable(_) => (Code::ReadFailed, None),
            WriteError::Overloaded => (Code::Overloaded, Some(Limit::Proposals)),
            WriteError::Rejected(rejection) => return (*rejection).into(),
            WriteError::Index(violation) => return Self::from(violation),
            WriteError::MemoryFull { .. } => (Code::StorageFull, Some(Limit::MemoryBytes)),
            WriteError::LowDiskSpace { .. } => (Code::StorageFull, Some(Limit::DiskFree)),
            WriteError::IdempotencyTableFull { .. } => {
                (Code::IdempotencyFull, Some(Limit::IdempotencyBytes))
            }
            WriteError::OutcomeUnknown { .. } => (Code::OutcomeUnknown, None),
            // The leader's limits on a range delete.
            WriteError::Invalid(text) if text.starts_with("range: ") => {
                (Code::PrefixTooLarge, None)
            }
            WriteError::Invalid(_) => (Code::InvalidBody, None),
        };
        let mut problem = Self { limit, ..Self::new(code, error.to_string()) };
        if let WriteError::IdempotencyTableFull { retry_after, .. } = error {
            problem.retry_after = Some(retry_after);
        }
        problem
    }
}

/// Fails if `txn` is too large for a cluster at this feature `level`.
pub fn check_txn_size(txn: &Txn, level: u16) -> Result<(), Problem> {
    let required = txn.level_for_size();
    if required <= level.max(LEVEL_OLDEST) {
        return Ok(());
    }
    let detail = format!(
        "the transaction has {} reads and writes; the limit is {TXN_TOTAL_OPS_MAX} below feature level \
         {required}. Upgrade every member, and run `hearth cluster upgrade --commit`",
        txn.total_ops()
    );
    Err(Problem::new(Code::BodyTooLarge, detail))
}

impl From<&IndexViolation> for Problem {
    fn from(violation: &IndexViolation) -> Self {
        let (code, index) = match violation {
            IndexViolation::Duplicate { index } => (Code::Duplicate, index),
            IndexViolation::InvalidValue { index, .. } => (Code::InvalidBody, index),
            IndexViolation::TooManyIndexes { index, .. } => (Code::IndexesFull, index),
        };
        Self { index: Some(index.as_str().into()), ..Self::new(code, violation.to_string()) }
    }
}

impl From<Rejection> for Problem {
    fn from(rejection: Rejection) -> Self {
        let detail = rejection.to_string();
        match rejection {
            Rejection::TokenRevoked | Rejection::TokenExpired | Rejection::AccessChanged => {
                Self::new(Code::Unauthenticated, detail)
            }
            Rejection::ForeignSession(_) | Rejection::Forbidden | Rejection::ReservedForJob => {
                Self::new(Code::Forbidden, detail)
            }
            Rejection::QuotaExceeded(_) => {
                Self::new(Code::StorageFull, detail).with_limit(Limit::DataBytes)
            }
            Rejection::TooManySessions(_) => Self::new(Code::Overloaded, detail),
            Rejection::TooManyTokens(_) => Self::new(Code::TokensFull, detail),
            Rejection::TokenNameTaken => Self::new(Code::NameTaken, detail),
            Rejection::FutureRevision { .. } => Self::new(Code::FutureRevision, detail),
        }
    }
}

impl From<ReadError> for Problem {
    fn from(error: ReadError) -> Self {
        let code = match &error {
            ReadError::NoLeader { .. } | ReadError::Removed(_) => Code::NoLeader,
            ReadError::RevisionNotReached { .. } | ReadError::NoState => Code::RevisionNotReached,
            ReadError::Quarantined(_) => Code::StateDamaged,
            ReadError::Compacted { .. } => Code::Compacted,
            ReadError::FutureRevision { .. } => Code::FutureRevision,
            ReadError::Io(_) | ReadError::History(_) => Code::ReadFailed,
        };
        let problem = Self::new(code, error.to_string());
        match error {
            ReadError::Compacted { oldest, newest, .. }
            | ReadError::FutureRevision { oldest, newest, .. } => {
                problem.with_revisions(oldest, newest)
            }
            _ => problem,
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
            ChangeError::NoEffect(_) => Code::NoOpChange,
            ChangeError::Risky { .. } => Code::UnsafeChange,
            ChangeError::Impossible(_) => Code::InvalidChange,
            ChangeError::NotCaughtUp { .. } => Code::NotCaughtUp,
            ChangeError::Unreachable { .. } => Code::MemberUnreachable,
            ChangeError::InProgress(_) => Code::ChangeUnderway,
            ChangeError::NoQuorum { .. } => Code::NoQuorum,
            ChangeError::LevelTooLow(_) => Code::LevelTooLow,
            ChangeError::OutcomeUnknown(_) => Code::OutcomeUnknown,
        };
        let mut problem = Self::new(code, error.to_string());
        if let ChangeError::Risky { risk, .. } = error {
            problem.risk = Some(risk);
        }
        problem
    }
}

impl Problem {
    /// Returns as much of `error` as a visitor may see.
    pub fn for_visitor(error: hearthdb_store::Error) -> Self {
        let code = error.response_code();
        let detail = error.detail().to_owned().into();
        Self { code, detail, ..Self::from(error) }
    }

    /// Converts a problem with a visitor's own request, whose detail the visitor may see.
    pub fn into_public_error(self) -> hearthdb_store::Error {
        let mut error = hearthdb_store::Error::new(self.code, self.detail)
            .with_outcome(self.outcome, self.retryable);
        if let Some(delay) = self.retry_after {
            error = error.with_retry_after(delay);
        }
        if let Some(limit) = self.limit {
            error = error.with_limit(limit.key());
        }
        self.index.into_iter().fold(error, hearthdb_store::Error::with_index)
    }
}

impl From<Problem> for hearthdb_store::Error {
    fn from(problem: Problem) -> Self {
        let is_misuse = problem.is_misuse;
        let error = problem.into_public_error();
        if is_misuse { error.misuse() } else { error.of_backend() }
    }
}

impl From<hearthdb_store::Error> for Problem {
    fn from(error: hearthdb_store::Error) -> Self {
        Self {
            retryable: error.is_retryable(),
            outcome: error.outcome(),
            retry_after: error.retry_after(),
            limit: Limit::ALL.iter().copied().find(|limit| Some(limit.key()) == error.limit()),
            index: error.index().map(Into::into),
            is_misuse: error.response_code() != error.code(),
            ..Self::new(error.code(), error.full_detail().to_owned())
        }
    }
}

/// The response carries the problem as an extension. The HTTP API writes the body later, when it
/// has the request ID.
impl IntoResponse for Problem {
    fn into_response(self) -> Response {
        let mut response = Response::new(Body::empty());
        *response.status_mut() = self.code().status();
        if self.requested_wait != RequestedWait::default() {
            response.extensions_mut().insert(self.requested_wait);
        }
        response.extensions_mut().insert(self);
        response
    }
}

#[cfg(test)]
mod tests {
    use hearthdb_storage::quarantine::Divergence;

    use super::*;

    /// Covers the errors that `tests/integration/transcripts.rs` cannot trigger.
    #[test]
    fn formats_errors_not_covered_by_transcripts() {
        let divergence = Divergence::State { index: 77, local_hash: 0xab, majority_hash: 0xaa };
        let level = "the cluster is at level 5, but n4 supports only 4: upgrade it first";
        let lagging =
            ChangeError::NotCaughtUp { member: "n4".to_owned(), lag_entries: 5000, lag_max: 1000 };
        let unreadable = ReadError::Io("too many open files".to_owned());
        let unreadable_detail = unreadable.to_string();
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
                "Membership change in progress",
                "another membership change is in progress: add n4",
                true,
            ),
            (
                Problem::from(ReadError::Quarantined(divergence)),
                503,
                "state_damaged",
                "Node out of service due to data corruption",
                "this node is out of service: state hash 00000000000000ab differs from the \
                 majority's hash 00000000000000aa at log index 77; replace this node",
                true,
            ),
            (
                Problem::from(unreadable),
                503,
                "read_failed",
                "Stored data could not be read",
                unreadable_detail.as_str(),
                true,
            ),
        ] {
            let body = format!(
                "{{\"type\":\"urn:hearth:problem:{code}\",\"title\":\"{title}\",\"status\":{status},\"detail\":\"{detail}\",\"code\":\"{code}\",\"retryable\":{is_retryable},\"outcome\":\"not_applied\",\"request_id\":\"t1\"}}"
            );
            assert_eq!(problem.to_json("t1"), body);
        }
    }
}
