//! Cross-origin requests from browsers (the Fetch standard's CORS protocol).

use std::time::Duration;

use axum::http::header::ORIGIN;
use axum::http::{HeaderName, Method};
use tower_http::cors::{AllowOrigin, Any, CorsLayer};

/// Request headers that a script may send.
const REQUEST_HEADERS: &str = "authorization content-type if-fence if-match if-none-match \
    idempotency-key idempotency-key-age last-event-id x-request-id";
/// Time for which a browser may cache a preflight response.
const MAX_AGE: Duration = Duration::from_secs(600);

/// Returns the layer for `http.cors_origins`. It responds to every OPTIONS request itself.
/// Credentials are never allowed, so listing `*` is safe.
pub(super) fn layer(origins: &[String]) -> anyhow::Result<CorsLayer> {
    let allowed = if origins.iter().any(|origin| origin == "*") {
        AllowOrigin::any()
    } else {
        let origins = origins.iter().map(|origin| origin.parse());
        AllowOrigin::list(origins.collect::<Result<Vec<_>, _>>()?)
    };
    let headers = REQUEST_HEADERS.split(' ').map(HeaderName::from_static);
    Ok(CorsLayer::new()
        .allow_origin(allowed)
        .allow_methods([
            Method::GET,
            Method::HEAD,
            Method::PUT,
            Method::POST,
            Method::PATCH,
            Method::DELETE,
        ])
        .allow_headers(Vec::from_iter(headers))
        .expose_headers(Any)
        .max_age(MAX_AGE)
        .vary([ORIGIN]))
}
