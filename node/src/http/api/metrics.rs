//! `/metrics`: this node's Prometheus metrics.

use axum::http::Uri;
use axum::response::Response;

use crate::http::openapi::errors;
use crate::request::caller::Caller;
use crate::request::problem::Problem;
use crate::server::parameters::reject_query;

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
    caller.app.scrape(caller.principal_name()).await
}
