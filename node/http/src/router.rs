//! Builds the axum router of the HTTP API from the table of [`routes`].
//!
//! Every route, including the fallbacks, is a plain service that calls [`handle_request`]. A tower
//! layer would clone and box services for each request. The call must happen inside the router,
//! because it renders problem bodies, and axum then sets `Content-Length` and removes the body of a
//! HEAD response.

use std::sync::{Arc, OnceLock};

use anyhow::ensure;
use axum::Router;
use axum::body::Body;
use axum::extract::Request;
use axum::http::{Extensions, HeaderValue, StatusCode};
use axum::response::{IntoResponse, Response};
use axum::routing::{MethodFilter, MethodRouter, any, any_service};
use futures_util::FutureExt;
use hearthdb_server::connections::parameters::has_wait;
use hearthdb_server::connections::{self, ApiSurface};
use hearthdb_server::request::metrics::UNKNOWN_ROUTE;
use hearthdb_server::request::node_state::NodeState;
use hearthdb_store::{Code, Error};
use tower::layer::layer_fn;
use tower::{Service, ServiceExt};

use crate::endpoint::{Endpoint, allowed_methods};
use crate::exchange::handle_request;
use crate::route::{Requirements, Route, RouteTable};
use crate::{cors, routes};

/// The routes that the latency rules in `monitoring/prometheus/rules.yml` select.
const LATENCY_ALERT_PREFIXES: [&str; 3] = ["/age", "/v1/kv", "/v1/txn"];

/// Returns the service of `endpoints`. If an `application` shares the address, it gets `/` and all
/// unknown paths, once its router is set.
///
/// # Errors
/// Fails if an origin is not a valid header value.
pub fn service(
    node: &Arc<NodeState>,
    endpoints: &[Endpoint],
    application: Option<Arc<OnceLock<Router>>>,
    surface: ApiSurface,
    cors_origins: &[String],
) -> anyhow::Result<connections::Service> {
    let node_name = HeaderValue::from_str(&node.name)?;
    let mut routes = Vec::new();
    let mut new_route = |metrics, allow, requirements| {
        routes.push(Route {
            metrics,
            allow,
            requirements,
            serves_operators: surface == ApiSurface::Full,
            node_name: node_name.clone(),
        });
        route_service(routes.len() - 1)
    };
    let unknown = Arc::new(node.http_metrics.for_route(UNKNOWN_ROUTE));
    let mut router = Router::new().fallback_service(any_service(new_route(unknown, None, None)));
    let mut endpoints = Vec::from_iter(endpoints);
    endpoints.retain(|endpoint| endpoint.path != "/" || application.is_none());
    endpoints.sort_by_key(|endpoint| endpoint.path);
    for endpoints in endpoints.chunk_by(|a, b| a.path == b.path) {
        let template = endpoints[0].path;
        let metrics = Arc::new(node.http_metrics.for_route(template));
        let allow = HeaderValue::try_from(allowed_methods(endpoints.iter().copied()))?;
        let mut route =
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
    if let Some(application) = application {
        router = router.fallback(async move |request: Request| match application.get() {
            Some(router) => router.clone().oneshot(request).await.into_response(),
            None => Error::new(Code::NoLeader, "the application is starting. Retry later")
                .into_response(),
        });
    }
    let router = router.with_state(());
    let mut state = Extensions::new();
    state.insert(RouteTable::from(routes));
    Ok(connections::Service { router, state, serves_grpc: false, is_long_poll: has_wait })
}

/// Fails if a route of `application` matches one of Hearth's paths, which it would never receive on
/// a shared address. Runs no handler or layer.
pub async fn check_conflicts(application: &Router) -> anyhow::Result<()> {
    let mut probe = application.clone().layer(layer_fn(|_| any(()))).reset_fallback();
    for path in routes::all().into_iter().map(|it| it.path).filter(|path| *path != "/") {
        let request = Request::get(path.replace(['{', '*', '}'], "")).body(Body::empty())?;
        ensure!(
            probe.call(request).await?.status() == StatusCode::NOT_FOUND,
            "a route of the application conflicts with Hearth's {path}. Change its path, or remove \
             App::single_address"
        );
    }
    Ok(())
}

/// Returns the service of the route at `index` in the listener's [`RouteTable`].
fn route_service(
    index: usize,
) -> impl Service<Request, Response = Response, Error = !, Future: Send> + Clone {
    tower::service_fn(move |request| handle_request(index, request).map(Ok))
}
