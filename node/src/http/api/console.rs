//! `/`: the web console, served when a node's address is opened in a browser.
//!
//! The console uses the same API and tokens as any other client, and has no extra permissions. Keys
//! and values are untrusted, so it always renders them as text, never as markup.

use axum::http::Uri;
use axum::response::Response;

use crate::http::api::docs::html_response;
use crate::http::openapi::errors;
use crate::http::problem::Problem;
use crate::http::request::parameters::reject_query;

const PAGE: &str = include_str!("console.html");

errors!(PageErrors: InvalidParameter);

/// Open the web console
///
/// A page that shows members, keys, age lists, locks and sessions. It loads no external resources.
#[utoipa::path(
    get, path = "/", tag = "documentation", operation_id = "console",
    responses(
        (
            status = 200,
            description = "An HTML page",
            body = String,
            content_type = "text/html"
        ),
        PageErrors,
    ),
)]
pub(crate) async fn page(uri: Uri) -> Result<Response, Problem> {
    reject_query(&uri)?;
    Ok(html_response(PAGE))
}

#[cfg(test)]
mod tests {
    use super::PAGE;

    #[test]
    fn page_loads_no_external_resources_and_injects_no_markup() {
        for word in [
            "http://",
            "https://",
            "src=",
            "@import",
            "url(",
            "innerHTML",
            "insertAdjacentHTML",
            "eval(",
        ] {
            assert!(!PAGE.contains(word), "{word} in console.html");
        }
    }
}
