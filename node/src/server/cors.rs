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
    ACCESS_CONTROL_EXPOSE_HEADERS, ACCESS_CONTROL_MAX_AGE, ACCESS_CONTROL_REQUEST_METHOD, ORIGIN,
    VARY,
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

/// Origins that may send cross-origin requests.
#[derive(Debug, Default)]
pub(super) struct Cors {
    allows_any: bool,
    origins: Vec<HeaderValue>,
}

impl Cors {
    /// Parses `http.cors_origins`. Each entry is `*` or `scheme://host[:port]`, as browsers send
    /// it.
    pub(super) fn new(origins: &[String]) -> anyhow::Result<Self> {
        let allows_any = origins.iter().any(|origin| origin == "*");
        let origins = origins
            .iter()
            .map(|origin| HeaderValue::from_str(origin))
            .collect::<Result<_, _>>()?;
        Ok(Self {
            allows_any,
            origins,
        })
    }

    /// Returns the origin to allow for a request with these headers: its own origin, or `*`.
    pub(super) fn allowed_origin(&self, headers: &HeaderMap) -> Option<HeaderValue> {
        if self.origins.is_empty() {
            return None;
        }
        let origin = headers.get(ORIGIN)?;
        if self.allows_any {
            return Some(HeaderValue::from_static("*"));
        }
        self.origins.contains(origin).then(|| origin.clone())
    }

    /// Returns whether responses depend on the request's origin, in which case caches need `Vary`.
    pub(super) fn varies_by_origin(&self) -> bool {
        !self.allows_any && !self.origins.is_empty()
    }
}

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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn allows_only_listed_origins() {
        let from =
            |origin: &str| HeaderMap::from_iter([(ORIGIN, HeaderValue::from_str(origin).unwrap())]);
        let cors = |origins: &[&str]| {
            Cors::new(
                &origins
                    .iter()
                    .map(|origin| (*origin).to_owned())
                    .collect::<Vec<_>>(),
            )
            .unwrap()
        };
        let single = cors(&["https://a.example"]);
        assert_eq!(
            single.allowed_origin(&from("https://a.example")).unwrap(),
            "https://a.example"
        );
        for other in [
            "https://a.example:8443",
            "http://a.example",
            "https://a.example.evil",
            "null",
        ] {
            assert_eq!(single.allowed_origin(&from(other)), None, "{other}");
        }
        assert_eq!(single.allowed_origin(&HeaderMap::new()), None);
        assert!(single.varies_by_origin());
        let any = cors(&["*"]);
        assert_eq!(any.allowed_origin(&from("http://b.example")).unwrap(), "*");
        assert!(!any.varies_by_origin());
        assert_eq!(
            Cors::default().allowed_origin(&from("https://a.example")),
            None
        );
    }
}
