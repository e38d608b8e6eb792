//! `/` and `/console/{file}`: the web console, embedded from `node/http/console`.
//!
//! The console uses the same API and tokens as any other client, and has no extra permissions. Its
//! files are public, because it has to load before it can prompt for a token. They have no entity
//! tag, so browsers do not store them and cannot keep an old module after an upgrade.

use axum::http::Uri;
use axum::http::header::{CONTENT_SECURITY_POLICY, CONTENT_TYPE, X_CONTENT_TYPE_OPTIONS};
use axum::response::{IntoResponse, Response};
use hearthdb_server::connections::parameters::reject_query;
use hearthdb_server::request::problem::{Code, Problem};

use crate::openapi::errors;

/// Allows only this node's scripts and styles, and requests to this node. Keys and values are
/// untrusted, so Trusted Types also disables the DOM functions that parse text as markup.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; \
    base-uri 'none'; form-action 'none'; frame-ancestors 'none'; \
    require-trusted-types-for 'script'";

const PAGE: &str = include_str!("../../console/index.html");

macro_rules! embed {
    ($($name:literal),+ $(,)?) => {
        &[$(($name, include_str!(concat!("../../console/", $name)))),+]
    };
}

/// Names and contents of the files that the page loads.
const FILES: &[(&str, &str)] = embed![
    "ages.js",
    "api.js",
    "backfills.js",
    "changes.js",
    "chart.js",
    "columns.js",
    "compute.js",
    "console.css",
    "csv.js",
    "diff.js",
    "dom.js",
    "editor.js",
    "folder.js",
    "format.js",
    "grid.js",
    "history.js",
    "indexes.js",
    "keys.js",
    "kv.js",
    "locks.js",
    "logs.js",
    "lookup.js",
    "main.js",
    "members.js",
    "names.js",
    "overview.js",
    "page.js",
    "plain-keys.js",
    "queues.js",
    "row-editor.js",
    "row-pages.js",
    "row-panel.js",
    "rows.js",
    "runbook.js",
    "samples.js",
    "service.js",
    "tables.js",
    "value.js",
    "writer.js",
];

/// Links to pages of the manual, which an operator needs without internet access.
const RUNBOOKS: &[(&str, &str)] = embed![
    "runbooks/alerts.txt",
    "runbooks/backups.txt",
    "runbooks/cluster.txt",
    "runbooks/compose.txt",
];

errors!(PageErrors: InvalidParameter);
errors!(FileErrors: InvalidParameter, NotFound);

/// Open the web console
///
/// A page that shows members, requests, tables, keys, changes, indexes, backfills, queues, age lists,
/// locks, sessions and logs. It loads no external resources.
#[cfg_attr(test, utoipa::path(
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
))]
pub async fn page(uri: Uri) -> Result<Response, Problem> {
    reject_query(&uri)?;
    Ok(build_response("text/html; charset=utf-8", PAGE))
}

/// Get a file of the web console
///
/// The set of files may change in any release.
#[cfg_attr(test, utoipa::path(
    get, path = "/console/{file}", tag = "documentation", operation_id = "console_file",
    params(("file" = String, Path, description = "A file name, such as `main.js`", min_length = 1)),
    responses(
        (
            status = 200,
            description = "A JavaScript module, a style sheet or a runbook",
            content((String = "text/javascript"), (String = "text/css"), (String = "text/plain"))
        ),
        FileErrors,
    ),
))]
pub async fn file(uri: Uri) -> Result<Response, Problem> {
    reject_query(&uri)?;
    let requested = uri.path().strip_prefix("/console/");
    // The application may have taken `/`.
    if requested == Some("index.html") {
        return page(uri).await;
    }
    let mut files = FILES.iter().chain(RUNBOOKS);
    let Some((name, content)) = files.find(|(name, _)| name.rsplit('/').next() == requested) else {
        let detail = format!("no console file at {}", uri.path());
        return Err(Problem::new(Code::NotFound, detail));
    };
    let content_type = match name.rsplit_once('.') {
        Some((_, "css")) => "text/css; charset=utf-8",
        Some((_, "txt")) => "text/plain; charset=utf-8",
        _ => "text/javascript; charset=utf-8",
    };
    Ok(build_response(content_type, content))
}

fn build_response(content_type: &'static str, content: &'static str) -> Response {
    let headers = [
        (CONTENT_TYPE, content_type),
        (CONTENT_SECURITY_POLICY, POLICY),
        (X_CONTENT_TYPE_OPTIONS, "nosniff"),
    ];
    (headers, content).into_response()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn every_file_is_embedded() {
        let directory = std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/console")).unwrap();
        let on_disk: BTreeSet<_> = directory
            .map(|entry| entry.unwrap().file_name().into_string().unwrap())
            .filter(|name| name.ends_with(".js") || name.ends_with(".css"))
            .collect();
        let embedded: BTreeSet<_> = FILES.iter().map(|(name, _)| (*name).to_owned()).collect();
        assert_eq!(embedded, on_disk);
    }
}
