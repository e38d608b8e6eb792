//! `/metrics`: this node's Prometheus metrics.

use axum::http::header::{ACCEPT, CONTENT_TYPE};
use axum::http::{HeaderMap, Uri};
use axum::response::{IntoResponse, Response};
use hearth_monitoring::{exemplars, registry};

use crate::http::app::App;
use crate::http::openapi::errors;
use crate::http::problem::{Code, Problem};
use crate::http::request::caller::Caller;
use crate::http::request::parameters::reject_query;

/// Upper bound on the size of a scrape response.
const RESPONSE_BYTES_MAX: usize = 256 * 1024;

errors!(ScrapeErrors: Overloaded, InvalidParameter);

/// Get this node's metrics
///
/// Uses the Prometheus text format. If tracing is enabled and the client accepts OpenMetrics, the
/// response uses that format instead and includes traces of slow and fast requests as exemplars.
#[utoipa::path(
    get, path = "/metrics", tag = "health", operation_id = "metrics",
    responses(
        (
            status = 200,
            description = "All metric families",
            body = String,
            content_type = "text/plain"
        ),
        ScrapeErrors,
    ),
)]
pub(crate) async fn scrape(
    caller: Caller,
    uri: Uri,
    headers: HeaderMap,
) -> Result<Response, Problem> {
    reject_query(&uri)?;
    let app = &caller.app;
    let reservation = app
        .diagnostic_buffers
        .reserve(caller.principal_name(), RESPONSE_BYTES_MAX)
        .await?;
    let failed = |error: &dyn std::error::Error| Problem::new(Code::Internal, error.to_string());
    if app.tracer.is_some() && accepts_openmetrics(&headers) {
        refresh_gauges(app);
        let text = exemplars::encode(&app.registry.gather(), &app.http_metrics.exemplars);
        let text = text.map_err(|error| failed(&error))?;
        return Ok((
            [(CONTENT_TYPE, exemplars::CONTENT_TYPE)],
            reservation.into_body(text.into()),
        )
            .into_response());
    }
    let text = encode_all(app).map_err(|error| failed(&error))?;
    Ok((
        [(CONTENT_TYPE, registry::CONTENT_TYPE)],
        reservation.into_body(text.into()),
    )
        .into_response())
}

/// Returns whether the scraper accepts OpenMetrics. Quality values are ignored, because Prometheus
/// prefers it whenever it lists it.
fn accepts_openmetrics(headers: &HeaderMap) -> bool {
    let accepted = headers
        .get_all(ACCEPT)
        .iter()
        .filter_map(|value| value.to_str().ok());
    accepted
        .flat_map(|value| value.split(','))
        .any(|kind| kind.trim().starts_with("application/openmetrics-text"))
}

/// Encodes all metric families in the text format.
pub(crate) fn encode_all(app: &App) -> Result<String, prometheus::Error> {
    refresh_gauges(app);
    registry::encode(&app.registry)
}

/// Updates the gauges that are computed on demand.
fn refresh_gauges(app: &App) {
    if let Some(store) = app.store.get() {
        store.refresh_metrics();
        app.http_metrics.update_gauges(store);
        if let Some(access) = &app.access {
            access.update_expiry_metric(store);
        }
    }
}
