//! Renders a [`Problem`] as an HTTP response.

use axum::body::Body;
use axum::http::HeaderValue;
use axum::http::header::{
    CONTENT_ENCODING, CONTENT_LENGTH, CONTENT_TYPE, RETRY_AFTER, WWW_AUTHENTICATE,
};
use axum::response::Response;
use hearthdb_api::headers::{HEARTH_OLDEST_REVISION, HEARTH_RISK, PROBLEM_JSON};
use hearthdb_server::request::problem::{Code, Problem};

/// Writes the body of a response that carries a [`Problem`].
pub(super) fn render_body(response: &mut Response, request_id: &HeaderValue) {
    let Some(mut problem) = response.extensions_mut().remove::<Problem>() else {
        return;
    };
    let headers = response.headers_mut();
    // An application may have rendered the problem already, and its layers may have encoded that.
    for name in [CONTENT_ENCODING, CONTENT_LENGTH, RETRY_AFTER] {
        headers.remove(name);
    }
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

/// Asserts that `result` is a problem whose detail contains `text`.
#[cfg(test)]
#[track_caller]
pub(crate) fn assert_fails<T: std::fmt::Debug>(result: Result<T, Problem>, text: &str) {
    let is_match = matches!(&result, Err(problem) if problem.detail().contains(text));
    assert!(is_match, "expected {text:?}, got {result:?}");
}
