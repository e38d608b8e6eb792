//! Builds the axum router. Paths and methods come from the handlers' OpenAPI annotations, so the
//! router and the document cannot disagree.
//!
//! Every handler, including the fallbacks, has exactly one layer: [`handle_request`]. It must run
//! inside the router, because it renders problem bodies, and axum then sets `Content-Length` and
//! removes the body of a HEAD response.

use std::sync::Arc;

use axum::Router;
use axum::body::HttpBody;
use axum::extract::Request;
use axum::http::header::{ALLOW, CONTENT_TYPE};
use axum::http::{HeaderValue, Method, StatusCode, Uri};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use axum::routing::{MethodRouter, any};
use utoipa::openapi::RefOr;

use crate::http::app::App;
use crate::http::app::metrics::RouteMetrics;
use crate::http::endpoints::WILDCARD_PATHS;
use crate::http::format::{CBOR, Format};
use crate::http::permissions::Permission;
use crate::http::problem::{Code, Problem};
use crate::http::request::body::{check_json_type, reject_body};
use crate::http::request::preconditions::SupportedPreconditions;
use crate::http::routes::{Endpoint, allowed_methods};
use crate::http::server::exchange::handle_request;

/// The routes that the latency rules in `monitoring/prometheus/rules.yml` select.
const LATENCY_ALERT_PREFIXES: [&str; 3] = ["/age", "/v1/kv", "/v1/txn"];

/// The path and method that a request matched.
pub(super) struct Route {
    pub(super) metrics: Arc<RouteMetrics>,
    /// Value of the `Allow` header, or `None` if the path is unknown.
    pub(super) allow: Option<HeaderValue>,
    /// `None` for unknown paths, unsupported methods and OPTIONS.
    pub(super) requirements: Option<Requirements>,
}

/// The permission that an endpoint requires, and the input that its annotation declares.
pub(super) struct Requirements {
    pub(super) permission: Permission,
    preconditions: SupportedPreconditions,
    takes_body: bool,
    takes_json: bool,
    takes_cbor: bool,
}

impl Requirements {
    fn new(endpoint: &Endpoint) -> Self {
        let operation = &endpoint.operation;
        let takes = |media_type| match &operation.request_body {
            Some(RefOr::T(body)) => body.content.contains_key(media_type),
            _ => false,
        };
        Self {
            permission: endpoint.permission,
            preconditions: SupportedPreconditions::from_declared(|name| {
                let mut parameters = operation.parameters.iter().flatten();
                parameters.any(|found| matches!(found, RefOr::T(found) if found.name == name))
            }),
            takes_body: operation.request_body.is_some(),
            takes_json: takes("application/json"),
            takes_cbor: takes(CBOR),
        }
    }

    /// Checks the body and the preconditions of an authorized request, then runs `handler`.
    pub(super) async fn check_and_run(&self, mut request: Request, handler: Next) -> Response {
        if !self.takes_body
            && !request.body().is_end_stream()
            && let Err(problem) = Box::pin(reject_body(std::mem::take(request.body_mut()))).await
        {
            return problem.into_response();
        }
        let checked = self
            .preconditions
            .check(request.method(), request.headers());
        let checked = checked.and_then(|()| {
            let is_cbor = self.takes_cbor
                && Format::from_header(request.headers(), &CONTENT_TYPE) == Format::Cbor;
            if self.takes_json && !is_cbor {
                check_json_type(request.headers())
            } else {
                Ok(())
            }
        });
        match checked {
            Ok(()) => handler.run(request).await,
            Err(problem) => problem.into_response(),
        }
    }
}

/// Builds the router. `unknown` records the requests that match no path.
///
/// # Panics
/// Panics if two endpoints have the same method and path.
pub(super) fn build(
    app: &Arc<App>,
    mut endpoints: Vec<Endpoint>,
    unknown: Arc<RouteMetrics>,
) -> anyhow::Result<Router> {
    let layer = |metrics: &Arc<RouteMetrics>, allow: Option<&HeaderValue>, requirements| {
        let route = Route {
            metrics: Arc::clone(metrics),
            allow: allow.cloned(),
            requirements,
        };
        from_fn_with_state(Arc::new(route), handle_request)
    };
    let mut router =
        Router::new().fallback_service(any(unknown_path).layer(layer(&unknown, None, None)));
    endpoints.sort_by(|a, b| a.path.cmp(&b.path));
    for endpoints in endpoints.chunk_by(|a, b| a.path == b.path) {
        let template = template(&endpoints[0].path);
        let metrics = Arc::new(app.http_metrics.route(&template));
        let allow = HeaderValue::try_from(allowed_methods(endpoints))?;
        let fallback_layer = layer(&metrics, Some(&allow), None);
        let mut methods = MethodRouter::new();
        for endpoint in endpoints {
            if LATENCY_ALERT_PREFIXES
                .iter()
                .any(|prefix| template.starts_with(prefix))
            {
                metrics.initialize(&endpoint.method);
            }
            let layer = layer(&metrics, Some(&allow), Some(Requirements::new(endpoint)));
            methods = methods.merge(endpoint.handler.clone().route_layer(layer));
        }
        // Unlike `fallback`, `any` stops axum from adding its own `Allow`, which omits OPTIONS.
        let fallback =
            any(async move |method: Method, uri: Uri| other_method(&method, &uri, allow));
        router = router.route(&template, methods.merge(fallback.layer(fallback_layer)));
    }
    // Applying the state here converts each handler to a service once, not on every request.
    Ok(router.with_state(Arc::clone(app)))
}

/// Converts an OpenAPI path to axum's syntax. OpenAPI has no wildcard parameters.
fn template(path: &str) -> String {
    match path.rsplit_once('{') {
        Some((start, name)) if WILDCARD_PATHS.contains(&path) => format!("{start}{{*{name}"),
        _ => path.to_owned(),
    }
}

/// Responds to a method that has no endpoint on a known path.
fn other_method(method: &Method, uri: &Uri, allow: HeaderValue) -> Response {
    if method == Method::OPTIONS {
        return (StatusCode::NO_CONTENT, [(ALLOW, allow)]).into_response();
    }
    let detail = format!("{} does not support {method}", uri.path());
    let mut response = Problem::new(Code::MethodNotAllowed, detail).into_response();
    response.headers_mut().insert(ALLOW, allow);
    response
}

async fn unknown_path(method: Method, uri: Uri) -> Response {
    if method == Method::OPTIONS && uri.path() == "*" {
        let allow = HeaderValue::from_static("GET, HEAD, PUT, POST, DELETE, OPTIONS");
        return other_method(&method, &uri, allow);
    }
    Problem::new(Code::NotFound, format!("no endpoint at {}", uri.path())).into_response()
}
