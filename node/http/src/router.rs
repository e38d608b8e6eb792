//! Builds the axum router of the HTTP API from the table of [`routes`].
//!
//! Every route, including the fallbacks, is a plain service that calls [`handle_request`]. A tower
//! layer would clone and box services for each request. The call must happen inside the router,
//! because it renders problem bodies, and axum then sets `Content-Length` and removes the body of a
//! HEAD response.

use std::convert::Infallible;
use std::sync::Arc;

use axum::Router;
use axum::extract::Request;
use axum::http::HeaderValue;
use axum::response::Response;
use axum::routing::{MethodFilter, MethodRouter, any_service};
use futures_util::FutureExt;
use hearth_node::request::app::App;
use hearth_node::request::metrics::UNKNOWN_ROUTE;
use hearth_node::server::parameters::has_wait;
use hearth_node::server::{self, ApiSurface};
use tower::Service;

use crate::endpoint::allowed_methods;
use crate::exchange::handle_request;
use crate::route::{Requirements, Route};
use crate::{cors, routes};

/// The routes that the latency rules in `monitoring/prometheus/rules.yml` select.
const LATENCY_ALERT_PREFIXES: [&str; 3] = ["/age", "/v1/kv", "/v1/txn"];

/// Returns the HTTP API, for a server to serve.
///
/// # Errors
/// Fails if an origin is not a valid header value.
///
/// # Panics
/// Panics if two endpoints have the same method and path.
pub fn service(
    app: &App,
    surface: ApiSurface,
    cors_origins: &[String],
) -> anyhow::Result<server::Service> {
    let mut endpoints = routes::all();
    let node_name = HeaderValue::from_str(&app.name)?;
    let new_route = |metrics, allow, requirements| {
        route_service(Route {
            metrics,
            allow,
            requirements,
            serves_operators: surface == ApiSurface::Full,
            node_name: node_name.clone(),
        })
    };
    let unknown = Arc::new(app.http_metrics.for_route(UNKNOWN_ROUTE));
    let mut router = Router::new().fallback_service(any_service(new_route(unknown, None, None)));
    endpoints.sort_by_key(|endpoint| endpoint.path);
    for endpoints in endpoints.chunk_by(|a, b| a.path == b.path) {
        let template = endpoints[0].path;
        let metrics = Arc::new(app.http_metrics.for_route(template));
        let allow = HeaderValue::try_from(allowed_methods(endpoints))?;
        let route =
            |requirements| new_route(Arc::clone(&metrics), Some(allow.clone()), requirements);
        let mut methods = MethodRouter::new();
        for endpoint in endpoints {
            if LATENCY_ALERT_PREFIXES.iter().any(|prefix| template.starts_with(prefix)) {
                metrics.initialize(&endpoint.method);
            }
            let filter = MethodFilter::try_from(endpoint.method.clone())?;
            methods = methods.on_service(filter, route(Some(Requirements::new(endpoint))));
        }
        // Unlike a fallback, `any_service` stops axum from adding an `Allow` that omits OPTIONS.
        router = router.route(template, methods.merge(any_service(route(None))));
    }
    if !cors_origins.is_empty() {
        router = router.layer(cors::layer(cors_origins)?);
    }
    Ok(server::Service { router, serves_grpc: false, is_long_poll: has_wait })
}

/// Returns the service of a route. Routes are built once per listener and leaked, because axum
/// clones the service for each request and a reference count would be contended.
fn route_service(
    route: Route,
) -> impl Service<Request, Response = Response, Error = Infallible, Future: Send> + Clone {
    let route: &'static Route = Box::leak(Box::new(route));
    tower::service_fn(move |request| handle_request(route, request).map(Ok))
}
