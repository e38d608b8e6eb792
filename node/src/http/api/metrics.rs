//! `/metrics`: this node's Prometheus metrics.

use axum::http::Uri;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use hearth_monitoring::registry;

use crate::http::openapi::errors;
use crate::request::app::App;
use crate::request::caller::Caller;
use crate::request::problem::{Code, Problem};
use crate::server::parameters::reject_query;

/// Upper bound on the size of a scrape response.
const RESPONSE_BYTES_MAX: usize = 256 * 1024;

errors!(ScrapeErrors: Overloaded, InvalidParameter);

/// Get this node's metrics
///
/// Uses the Prometheus text format.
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
pub(crate) async fn scrape(caller: Caller, uri: Uri) -> Result<Response, Problem> {
    reject_query(&uri)?;
    let app = &caller.app;
    let reservation =
        app.diagnostic_buffers.reserve(caller.principal_name(), RESPONSE_BYTES_MAX).await?;
    let text = encode_all(app).map_err(|error| Problem::new(Code::Internal, error.to_string()))?;
    Ok(([(CONTENT_TYPE, registry::CONTENT_TYPE)], reservation.into_body(text.into()))
        .into_response())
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
