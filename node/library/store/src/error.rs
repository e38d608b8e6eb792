//! The error of a store call or a handler.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use axum_core::BoxError;
use axum_core::response::{IntoResponse, Response};
use hearthdb_api::error::{Code, Outcome, ProblemDetails};
use hearthdb_api::headers::PROBLEM_JSON;
use http::StatusCode;
use http::header::{CONTENT_TYPE, RETRY_AFTER};

/// A result whose error is an [`Error`] by default.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// The error of a store call or a handler.
///
/// A handler that returns it responds with the status of its [`Code`] and a problem details object
/// (RFC 9457), like Hearth's own endpoints. If the handler has already written to the store, a node
/// reports the outcome as unknown and the request as not retryable.
///
/// The response names no key, because keys are often mail addresses or secrets. Such details are only
/// in the error's `Display`, which a node logs with the request's ID. An error that only the
/// application can correct, such as a transaction beyond its limits, has the status 500 whatever its
/// code.
///
/// ```
/// use std::error::Error as _;
/// use std::num::ParseIntError;
///
/// use hearth::{Code, Error};
///
/// let error = "ten".parse::<u8>().map_err(Error::internal).unwrap_err();
/// assert_eq!(error.code(), Code::Internal);
/// assert!(error.source().is_some_and(|cause| cause.is::<ParseIntError>()));
/// ```
#[derive(Debug, Clone)]
pub struct Error(Box<Parts>);

#[derive(Debug, Clone)]
struct Parts {
    code: Code,
    detail: String,
    /// Replaces `detail` everywhere but in a response.
    private_detail: Option<String>,
    /// Whether it is not the client's fault, although the code has a 4xx status.
    is_misuse: bool,
    /// Not sent to the client, because it may quote stored data.
    cause: Option<Arc<dyn std::error::Error + Send + Sync>>,
    outcome: Outcome,
    is_retryable: bool,
    retry_after: Option<Duration>,
    limit: Option<&'static str>,
    key: Option<String>,
    index: Option<String>,
    rows_done: Option<u64>,
}

impl Error {
    /// Creates an error. `detail` is sent to the client.
    pub fn new(code: Code, detail: impl Into<String>) -> Self {
        Self(Box::new(Parts {
            code,
            detail: detail.into(),
            private_detail: None,
            is_misuse: false,
            cause: None,
            outcome: code.outcome(),
            is_retryable: code.retryable(),
            retry_after: code.retry_after(),
            limit: None,
            key: None,
            index: None,
            rows_done: None,
        }))
    }

    /// Returns an error with the status 404, as in `entry.ok_or_else(Error::not_found)?`.
    pub fn not_found() -> Self {
        Self::new(Code::NotFound, "the resource does not exist")
    }

    /// Returns an error with the status 500, as in `result.map_err(Error::internal)?`. A node logs
    /// `cause`, and does not send it to the client.
    pub fn internal(cause: impl Into<BoxError>) -> Self {
        Self::new(Code::Internal, "the handler failed. See the node's log")
            .with_cause(cause)
            .with_outcome(Outcome::Unknown, false)
    }

    /// Returns the error for a request with two `options` that exclude each other.
    pub(crate) fn exclusive(options: &str) -> Self {
        Self::new(Code::InvalidParameter, format!("{options} cannot be combined. Remove one"))
            .misuse()
    }

    /// Returns the error for an insert of a `key` that exists.
    pub(crate) fn duplicate_key(key: &str) -> Self {
        let mut error = Self::new(Code::Duplicate, "a row with this key already exists");
        error.0.private_detail = Some(format!(
            "insert: {key:?} already exists. Choose another key, or use put to replace the row"
        ));
        error.0.key = Some(key.to_owned());
        error
    }

    /// Keeps the detail from the client, as is necessary if it may name a key.
    #[doc(hidden)]
    #[must_use]
    pub fn private(mut self) -> Self {
        let public = format!("{}. See the node's log", self.response_code().title().to_lowercase());
        let detail = std::mem::replace(&mut self.0.detail, public);
        self.0.private_detail.get_or_insert(detail);
        self
    }

    /// Marks an error that only the application can correct.
    #[doc(hidden)]
    #[must_use]
    pub fn misuse(mut self) -> Self {
        self.0.is_misuse = true;
        self.0.is_retryable = false;
        self.0.retry_after = None;
        self.private()
    }

    /// Classifies the error of a node, which was written for a client that may know its keys.
    #[doc(hidden)]
    #[must_use]
    pub fn of_backend(self) -> Self {
        match self.code() {
            // These concern no key, and come in numbers that would flood the log.
            Code::NoLeader
            | Code::NoQuorum
            | Code::OutcomeUnknown
            | Code::Overloaded
            | Code::IdempotencyFull
            | Code::StorageFull
            | Code::Duplicate
            | Code::OutOfBounds
            | Code::IndexUnavailable
            | Code::LevelTooLow => self,
            Code::NotAnInteger | Code::ResultTooLarge | Code::PrefixTooLarge => self.misuse(),
            _ => self.private(),
        }
    }

    pub(crate) fn with_key(mut self, key: &str) -> Self {
        self.0.key = Some(key.to_owned());
        self.private()
    }

    /// Returns the whole key of an entry that cannot be decoded ([`Code::UnexpectedValue`]), or that has
    /// refused an insert ([`Code::Duplicate`]). A duplicate in a unique index has none.
    pub fn key(&self) -> Option<&str> {
        self.0.key.as_deref()
    }

    pub(crate) fn with_rows_done(mut self, rows: u64) -> Self {
        self.0.rows_done = Some(rows);
        if rows > 0 { self.with_outcome(Outcome::Unknown, false) } else { self }
    }

    /// Returns the number of rows that [`List::for_each`](crate::List::for_each) or
    /// [`List::delete`](crate::List::delete) had committed, in all attempts of its job, when a
    /// transaction failed. That transaction may have
    /// been applied too if the code is [`Code::OutcomeUnknown`].
    pub fn rows_done(&self) -> Option<u64> {
        self.0.rows_done
    }

    /// Names the index that has refused a write.
    #[doc(hidden)]
    #[must_use]
    pub fn with_index(mut self, name: impl Into<String>) -> Self {
        self.0.index = Some(name.into());
        self
    }

    #[doc(hidden)]
    pub fn index(&self) -> Option<&str> {
        self.0.index.as_deref()
    }

    /// Sets the delay that the response suggests in `Retry-After`.
    #[must_use]
    pub fn with_retry_after(mut self, delay: Duration) -> Self {
        self.0.retry_after = Some(delay);
        self
    }

    /// Names the setting whose limit was reached, for `hearth_http_rejected_total`.
    #[doc(hidden)]
    #[must_use]
    pub fn with_limit(mut self, setting: &'static str) -> Self {
        self.0.limit = Some(setting);
        self
    }

    #[doc(hidden)]
    #[must_use]
    pub fn with_outcome(mut self, outcome: Outcome, is_retryable: bool) -> Self {
        (self.0.outcome, self.0.is_retryable) = (outcome, is_retryable);
        self
    }

    /// Sets the [`source`](std::error::Error::source), which is not sent to the client.
    #[must_use]
    pub fn with_cause(mut self, cause: impl Into<BoxError>) -> Self {
        self.0.cause = Some(Arc::from(cause.into()));
        self
    }

    /// Returns the kind of the error, which determines the HTTP status.
    pub fn code(&self) -> Code {
        self.0.code
    }

    /// Returns whether a condition of the write did not hold, so that nothing was changed. The code
    /// is then [`Code::PreconditionFailed`].
    pub fn is_conflict(&self) -> bool {
        self.code() == Code::PreconditionFailed
    }

    /// Returns whether a write that failed may have been applied. That is [`Outcome::Unknown`] if
    /// an outage began during the write and outlasted the request timeout. Repeat such a write only
    /// if it checks for its own effect, or is a part of an exactly-once request.
    pub fn outcome(&self) -> Outcome {
        self.0.outcome
    }

    /// Returns whether repeating the same call is safe and may succeed.
    pub fn is_retryable(&self) -> bool {
        self.0.is_retryable
    }

    /// Returns the time to wait before a retry, if it is known.
    pub fn retry_after(&self) -> Option<Duration> {
        self.0.retry_after
    }

    /// Returns the description for the client, which names no key. `Display` has the full one.
    pub fn detail(&self) -> &str {
        &self.0.detail
    }

    #[doc(hidden)]
    pub fn full_detail(&self) -> &str {
        self.0.private_detail.as_deref().unwrap_or(&self.0.detail)
    }

    #[doc(hidden)]
    pub fn response_code(&self) -> Code {
        if self.0.is_misuse { Code::Internal } else { self.code() }
    }

    #[doc(hidden)]
    pub fn limit(&self) -> Option<&'static str> {
        self.0.limit
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.code().as_str(), self.full_detail())?;
        let cause = self.0.cause.iter().map(ToString::to_string);
        cause
            .filter(|cause| cause != self.full_detail())
            .try_for_each(|cause| write!(f, " ({cause})"))?;
        match self.0.rows_done {
            Some(rows) => write!(f, " (after {rows} committed rows)"),
            None => Ok(()),
        }
    }
}

impl std::error::Error for Error {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        Some(self.0.cause.as_deref()?)
    }
}

/// The response has the error as an extension, from which a node renders it again with the ID and
/// the outcome of the request.
impl IntoResponse for Error {
    fn into_response(self) -> Response {
        let code = self.response_code();
        let details = ProblemDetails {
            retryable: self.is_retryable(),
            outcome: self.outcome(),
            index: self.index().map(Into::into),
            ..ProblemDetails::new(code, self.detail())
        };
        let mut response =
            (code.status(), [(CONTENT_TYPE, PROBLEM_JSON)], details.to_json()).into_response();
        if let Some(delay) = self.retry_after() {
            response.headers_mut().insert(RETRY_AFTER, delay.as_secs().max(1).into());
        }
        if self.0.private_detail.is_some() || code.status() == StatusCode::INTERNAL_SERVER_ERROR {
            response.extensions_mut().insert(UnloggedError(Some(self.clone())));
        }
        response.extensions_mut().insert(self);
        response
    }
}

/// The extension of a response that does not say all about its error. Outside a node, or if a layer
/// discards the response, dropping it logs the error.
#[derive(Debug, Clone)]
pub struct UnloggedError(Option<Error>);

impl UnloggedError {
    /// Logs the error as that of a request.
    pub fn log(mut self, request_id: &str, route: &str) {
        self.write(Some(request_id), Some(route));
    }

    /// Returns the error, which the caller must log.
    pub fn into_error(mut self) -> Option<Error> {
        self.0.take()
    }

    fn write(&mut self, request_id: Option<&str>, route: Option<&str>) {
        let Some(error) = self.0.take() else { return };
        if error.response_code().status().is_server_error() {
            tracing::error!(request_id, route, %error, "a handler failed");
        } else {
            tracing::info!(request_id, route, %error, "a handler refused a request");
        }
    }
}

impl Drop for UnloggedError {
    fn drop(&mut self) {
        self.write(None, None);
    }
}
