//! Renders a [`Problem`] as an HTTP response, and converts the errors of the compute endpoints.

use axum::body::Body;
use axum::http::HeaderValue;
use axum::http::header::{CONTENT_TYPE, RETRY_AFTER, WWW_AUTHENTICATE};
use axum::response::{IntoResponse, Response};
use hearth_api::headers::{HEARTH_OLDEST_REVISION, HEARTH_RISK, PROBLEM_JSON};

use crate::compute::cpu::CpuError;
use crate::compute::local_program::error::LocalProgramError;
use crate::request::problem::{Code, Problem, RequestedWait};
use crate::request::rejections::Limit;

/// The body is written later by [`render_body`], which has the request ID.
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

/// Writes the body of a response that carries a [`Problem`].
pub(super) fn render_body(response: &mut Response, request_id: &HeaderValue) {
    let Some(mut problem) = response.extensions_mut().remove::<Problem>() else {
        return;
    };
    let headers = response.headers_mut();
    if let Some(extra) = problem.headers.take() {
        headers.extend(*extra);
    }
    if problem.code() == Code::Unauthenticated {
        // RFC 9110, section 15.5.2, requires a challenge.
        let challenge = HeaderValue::from_static("Bearer realm=\"hearth\"");
        headers.insert(WWW_AUTHENTICATE, challenge);
    }
    if let (Code::Compacted, Some((oldest, _))) = (problem.code(), problem.revisions) {
        headers.insert(HEARTH_OLDEST_REVISION, oldest.into());
    }
    if let Some(risk) = problem.risk {
        headers.insert(HEARTH_RISK, HeaderValue::from_static(risk.name()));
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
            LocalProgramError::ExecutableNotFound { .. }
            | LocalProgramError::NotExecutable { .. }
            | LocalProgramError::WorkingDirInaccessible { .. }
            | LocalProgramError::Spawn(_) => Code::ProgramNotStarted,
            LocalProgramError::Timeout { .. } => Code::ProgramTimeout,
            LocalProgramError::Signal { .. }
            | LocalProgramError::OutputLimit { .. }
            | LocalProgramError::ExitStatusLost(_) => Code::ProgramFailed,
        };
        let mut problem = Self::new(code, error.to_string());
        if let LocalProgramError::Overloaded { retry_after } = error {
            problem = problem.with_limit(Limit::ProgramsWaiting);
            problem.retry_after = Some(retry_after);
        }
        problem
    }
}
