//! `/metrics`: the Prometheus metrics of this node or of another member.

use axum::http::Uri;
use axum::response::Response;
use hearthdb_server::connections::parameters::Parameters;
use hearthdb_server::request::caller::Caller;
use hearthdb_server::request::problem::Problem;

use crate::openapi::errors;

errors!(ScrapeErrors: Overloaded, InvalidParameter, MemberUnreachable);

/// Get a node's metrics
///
/// Uses the Prometheus text format.
#[cfg_attr(test, utoipa::path(
    get, path = "/metrics", tag = "health", operation_id = "metrics",
    params(
        (
            "node" = Option<String>, Query,
            description = "The name of a member. Defaults to the node that receives the request"
        )
    ),
    responses(
        (
            status = 200,
            description = "All metric families",
            body = String,
            content_type = "text/plain"
        ),
        ScrapeErrors,
    ),
))]
pub(crate) async fn scrape(caller: Caller, uri: Uri) -> Result<Response, Problem> {
    let member = caller.node.selected_member(&Parameters::parse(&uri, &["node"])?)?;
    caller.node.scrape(caller.principal_name(), member.as_deref()).await
}
