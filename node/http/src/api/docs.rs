//! `/openapi.json`, and `/docs`, a self-contained page that renders it.

use std::sync::Arc;

use axum::extract::State;
use axum::http::header::{CONTENT_SECURITY_POLICY, CONTENT_TYPE, X_CONTENT_TYPE_OPTIONS};
use axum::http::{HeaderValue, Uri};
use axum::response::{IntoResponse, Response};
use hearthdb_server::connections::parameters::reject_query;
use hearthdb_server::request::health::setup_check;
use hearthdb_server::request::node_state::NodeState;
use hearthdb_server::request::problem::Problem;

use crate::openapi::{self, errors};

const PAGE: &str = include_str!("docs.html");
/// The content security policy of the page. It allows only inline scripts and styles, and
/// requests to this node.
const PAGE_POLICY: HeaderValue = HeaderValue::from_static(
    "default-src 'none'; script-src 'unsafe-inline'; style-src 'unsafe-inline'; connect-src \
     'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'",
);

errors!(DocsErrors: InvalidParameter);

/// Get the OpenAPI document
#[cfg_attr(test, utoipa::path(
    get, path = "/openapi.json", tag = "documentation", operation_id = "openapi",
    responses((status = 200, description = "This document", body = Object), DocsErrors),
))]
pub(crate) async fn document(
    State(node): State<Arc<NodeState>>,
    uri: Uri,
) -> Result<Response, Problem> {
    reject_query(&uri)?;
    let json = match node.openapi.get() {
        Some(json) => json,
        None => {
            let application = node.hosted.openapi.get().copied();
            let json = openapi::document(application, node.access.is_configured);
            let json = json.map_err(|error| Problem::serialization_failed(&error))?;
            // The setup may still add to it.
            if setup_check(&node).is_some() {
                &json.into()
            } else {
                node.openapi.get_or_init(|| json.into())
            }
        }
    };
    Ok(([(CONTENT_TYPE, "application/json")], json.clone()).into_response())
}

/// Open the API documentation
///
/// A page that renders the OpenAPI document. It loads no external resources.
#[cfg_attr(test, utoipa::path(
    get, path = "/docs", tag = "documentation", operation_id = "docs",
    responses(
        (
            status = 200,
            description = "An HTML page",
            body = String,
            content_type = "text/html"
        ),
        DocsErrors,
    ),
))]
pub async fn page(uri: Uri) -> Result<Response, Problem> {
    reject_query(&uri)?;
    let headers = [
        (CONTENT_TYPE, HeaderValue::from_static("text/html; charset=utf-8")),
        (CONTENT_SECURITY_POLICY, PAGE_POLICY),
        (X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff")),
    ];
    Ok((headers, PAGE).into_response())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn page_loads_no_external_resources() {
        for word in ["http://", "https://", "src=", "@import", "url("] {
            assert!(!PAGE.contains(word), "{word} in docs.html");
        }
        assert!(PAGE.contains("fetch('/openapi.json')"));
    }
}
