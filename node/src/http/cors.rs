//! Cross-origin requests from browsers (the Fetch standard's CORS protocol). Disabled unless
//! `http.cors_origins` lists origins. Credentials are never allowed, so listing `*` is safe.
//!
//! tower-http's `CorsLayer` (0.6) lacks these behaviours, which `transcripts/node.txt` tests:
//!
//! - OPTIONS requests that are not preflights from an allowed origin get `Allow`. The layer answers
//!   every OPTIONS request itself, with 200 and without calling the service.
//! - A preflight allows only the methods of its path. The layer has one fixed list.
//! - Responses to other origins have no CORS headers. The layer always lists the exposed headers.

use axum::body::Body;
use axum::http::header::{
    ACCESS_CONTROL_ALLOW_HEADERS, ACCESS_CONTROL_ALLOW_METHODS, ACCESS_CONTROL_ALLOW_ORIGIN,
    ACCESS_CONTROL_EXPOSE_HEADERS, ACCESS_CONTROL_MAX_AGE, ACCESS_CONTROL_REQUEST_METHOD, VARY,
};
use axum::http::{HeaderMap, HeaderValue, Method, Response, StatusCode};

/// Request headers that a script may send.
const REQUEST_HEADERS: HeaderValue = HeaderValue::from_static(
    "authorization, content-type, if-fence, if-match, if-none-match, idempotency-key, \
     idempotency-key-age, last-event-id, x-request-id",
);
/// Response headers that a script may read, in addition to the CORS-safelisted ones.
const EXPOSED_HEADERS: HeaderValue = HeaderValue::from_static(
    "allow, etag, retry-after, hearth-cluster-id, hearth-expires-in, hearth-idempotent-replay, \
     hearth-leader, hearth-node, hearth-oldest-revision, hearth-request-id, hearth-revision, \
     hearth-source, hearth-staleness-ms, hearth-version",
);
/// Time for which a browser may cache a preflight response, in seconds.
const MAX_AGE: HeaderValue = HeaderValue::from_static("600");

/// Returns whether the request is a CORS preflight.
pub(super) fn is_preflight(method: &Method, headers: &HeaderMap) -> bool {
    method == Method::OPTIONS && headers.contains_key(ACCESS_CONTROL_REQUEST_METHOD)
}

/// Builds a preflight response. `allow` lists the methods that the path supports.
pub(super) fn preflight_response(allow: HeaderValue) -> Response<Body> {
    let mut response = Response::new(Body::empty());
    *response.status_mut() = StatusCode::NO_CONTENT;
    let headers = response.headers_mut();
    headers.insert(ACCESS_CONTROL_ALLOW_METHODS, allow);
    headers.insert(ACCESS_CONTROL_ALLOW_HEADERS, REQUEST_HEADERS);
    headers.insert(ACCESS_CONTROL_MAX_AGE, MAX_AGE);
    response
}

/// Allows scripts from `origin` to read the response.
pub(super) fn add_cors_headers(headers: &mut HeaderMap, origin: HeaderValue) {
    headers.insert(ACCESS_CONTROL_ALLOW_ORIGIN, origin);
    headers.insert(ACCESS_CONTROL_EXPOSE_HEADERS, EXPOSED_HEADERS);
}

/// Tells caches that the response varies by origin.
pub(super) fn add_vary_header(headers: &mut HeaderMap) {
    headers.append(VARY, HeaderValue::from_static("origin"));
}
