//! `/metrics`: this node's Prometheus metrics.

use axum::http::Uri;
use axum::response::Response;
use hearth_node::request::caller::Caller;
use hearth_node::request::problem::Problem;
use hearth_node::server::parameters::reject_query;

use crate::openapi::errors;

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
