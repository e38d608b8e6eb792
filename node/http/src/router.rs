//! Builds the axum router of the HTTP API from the table of [`routes`].
//!
//! Every route, including the fallbacks, is a plain service that calls [`handle_request`]. A tower
//! layer would clone and box services for each request. The call must happen inside the router,
//! because it renders problem bodies, and axum then sets `Content-Length` and removes the body of a
//! HEAD response.

use std::convert::Infallible;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, OnceLock};

use anyhow::{anyhow, bail};
use axum::Router;
use axum::extract::{MatchedPath, Request};
use axum::http::HeaderValue;
use axum::response::Response;
use axum::routing::{MethodFilter, MethodRouter, any_service};
use futures_util::FutureExt;
use hearth_node::request::app::App;
use hearth_node::request::metrics::UNKNOWN_ROUTE;
use hearth_node::server::parameters::has_wait;
use hearth_node::server::{self, ApiSurface};
use tower::Service;
use tower::layer::layer_fn;

use crate::application::{Access, ApplicationHandler};
use crate::endpoint::{Endpoint, allowed_methods};
use crate::exchange::handle_request;
use crate::route::{Requirements, Route};
use crate::{cors, routes};

/// The routes that the latency rules in `monitoring/prometheus/rules.yml` select.
const LATENCY_ALERT_PREFIXES: [&str; 3] = ["/age", "/v1/kv", "/v1/txn"];

/// The routes that an application adds.
#[derive(Default)]
pub struct ApplicationRoutes {
    pub routers: Vec<(Access, Router)>,
    /// Endpoints that use the request layer directly, like Hearth's own.
    pub endpoints: Option<fn() -> Vec<Endpoint>>,
}

/// Returns the HTTP API, for a server to serve.
///
/// # Errors
/// Fails if two routes conflict, or an origin is not a valid header value.
pub fn service(
    app: &Arc<App>,
    application: &ApplicationRoutes,
    surface: ApiSurface,
    cors_origins: &[String],
) -> anyhow::Result<server::Service> {
    let node_name = HeaderValue::from_str(&app.name)?;
    let mut router = Router::new();
    for (access, added) in &application.routers {
        let added = wrap(app, &node_name, surface, *access, added.clone());
        router = try_route(|| router.merge(added))
            .map_err(|reason| anyhow!("two routers of the application conflict: {reason}"))?;
    }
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
    let mut fallback = Router::new().fallback_service(any_service(new_route(unknown, None, None)));
    let mut endpoints = routes::all();
    endpoints.extend(application.endpoints.iter().flat_map(|endpoints| endpoints()));
    endpoints.sort_by_key(|endpoint| endpoint.path);
    check_reserved_paths(&router, &endpoints)?;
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
        let methods = methods.merge(any_service(route(None)));
        if template == "/" {
            // The console yields this path to the application.
            fallback = fallback.route(template, methods);
            continue;
        }
        router = try_route(|| router.route(template, methods)).map_err(|reason| {
            anyhow!("a route of the application conflicts with Hearth's {template}: {reason}")
        })?;
    }
    // This replaces only the default fallback, so that one of the application takes precedence.
    router = router.merge(Router::new().layer(layer_fn(move |_| fallback.clone())));
    if !cors_origins.is_empty() {
        router = router.layer(cors::layer(cors_origins)?);
    }
    let router = router.with_state(());
    Ok(server::Service { router, serves_grpc: false, is_long_poll: has_wait })
}

/// Fails if a route of `application` would take requests from an endpoint. axum allows that for a
/// more specific path or another method, and lists the paths of a router only in its `Debug` output.
fn check_reserved_paths(application: &Router, endpoints: &[Endpoint]) -> anyhow::Result<()> {
    for path in format!("{application:?}").split('"').filter(|text| text.starts_with('/')) {
        let is_within = |template: &&str| match template.split_once('{') {
            Some((prefix, _)) => path.starts_with(prefix),
            None => path == *template && path != "/",
        };
        if let Some(template) = endpoints.iter().map(|endpoint| endpoint.path).find(is_within) {
            bail!(
                "the application's route {path} conflicts with Hearth's {template}. Change its path"
            );
        }
    }
    Ok(())
}

/// Returns the message of axum's panic, which is its only way to report a conflict.
fn try_route(add: impl FnOnce() -> Router) -> Result<Router, String> {
    catch_unwind(AssertUnwindSafe(add)).map_err(|panic| {
        let text = panic.downcast_ref::<&str>().copied();
        panic.downcast_ref::<String>().cloned().unwrap_or_else(|| text.unwrap_or_default().into())
    })
}

/// Makes every handler and fallback of `router` pass through [`handle_request`].
fn wrap(
    app: &Arc<App>,
    node_name: &HeaderValue,
    surface: ApiSurface,
    access: Access,
    router: Router,
) -> Router {
    let (metrics, node_name) = (app.http_metrics.clone(), node_name.clone());
    // Without a state, axum would apply the layer again for each request.
    router.with_state(()).layer(layer_fn(move |service: axum::routing::Route| {
        // axum does not list the paths of a router, so a route is completed by its first request.
        let (route, metrics, node_name): &'static (OnceLock<Route>, _, _) =
            Box::leak(Box::new((OnceLock::new(), metrics.clone(), node_name.clone())));
        tower::service_fn(move |request: Request| {
            let route = route.get_or_init(|| {
                let template =
                    request.extensions().get().map_or(UNKNOWN_ROUTE, MatchedPath::as_str);
                Route {
                    metrics: Arc::new(metrics.for_route(template)),
                    allow: None,
                    requirements: None,
                    serves_operators: surface == ApiSurface::Full,
                    node_name: node_name.clone(),
                }
            });
            let handler = ApplicationHandler { access, service: service.clone() };
            handle_request(route, Some(handler), request).map(Ok::<_, Infallible>)
        })
    }))
}

/// Returns the service of a route. Routes are built once per listener and leaked, because axum
/// clones the service for each request and a reference count would be contended.
fn route_service(
    route: Route,
) -> impl Service<Request, Response = Response, Error = Infallible, Future: Send> + Clone {
    let route: &'static Route = Box::leak(Box::new(route));
    tower::service_fn(move |request| handle_request(route, None, request).map(Ok))
}
