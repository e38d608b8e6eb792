//! Builds the server and its axum router. Paths and methods come from the handlers' OpenAPI
//! annotations, so the router and the document cannot disagree.
//!
//! Every route, including the fallbacks, is a plain service that calls [`handle_request`]. A tower
//! layer would clone and box services for each request. The call must happen inside the router,
//! because it renders problem bodies, and axum then sets `Content-Length` and removes the body of a
//! HEAD response.

use std::convert::Infallible;
use std::net::IpAddr;
use std::sync::{Arc, Once};

use axum::Router;
use axum::extract::Request;
use axum::http::HeaderValue;
use axum::response::Response;
use axum::routing::{MethodFilter, MethodRouter, any_service};
use futures_util::FutureExt;
use tower::Service;

use crate::addresses::TrustConfig;
use crate::http::endpoint::{Endpoint, allowed_methods};
use crate::http::routes::WILDCARD_PATHS;
use crate::http::{openapi, routes};
use crate::limits::RequestLimits;
use crate::request::app::App;
use crate::request::metrics::RouteMetrics;
use crate::security::https::HttpsAcceptor;
use crate::server::cors::Cors;
use crate::server::exchange::handle_request;
use crate::server::hosts::AllowedHosts;
use crate::server::proxies::TrustedProxies;
use crate::server::route::{Requirements, Route};
use crate::server::{ApiSurface, HttpServer};

/// The routes that the latency rules in `monitoring/prometheus/rules.yml` select.
const LATENCY_ALERT_PREFIXES: [&str; 3] = ["/age", "/v1/kv", "/v1/txn"];

impl HttpServer {
    /// Creates the server for a listener on `address`.
    ///
    /// # Errors
    /// Fails if a handler has an unsupported method, or if an origin is not a valid header value.
    pub(crate) fn new(
        app: Arc<App>,
        limits: RequestLimits,
        trust: TrustConfig,
        https: Option<Arc<HttpsAcceptor>>,
        address: IpAddr,
        surface: ApiSurface,
    ) -> anyhow::Result<Arc<Self>> {
        let unknown_route_metrics = Arc::new(app.http_metrics.for_route("unknown"));
        let router = if let ApiSurface::Etcd { router, .. } = &surface {
            router.clone()
        } else {
            let endpoints = routes::all()?;
            app.set_openapi_document(openapi::render_json(&endpoints, app.access.is_some())?);
            build(&app, endpoints, Arc::clone(&unknown_route_metrics))?
        };
        let cors = Cors::new(&trust.cors_origins)?;
        let checks_host = trust.always_check_host || address.to_canonical().is_loopback();
        let hosts = AllowedHosts::new(checks_host.then_some(trust.hosts));
        let proxies = TrustedProxies::new(trust.proxies);
        let node_name = HeaderValue::from_str(&app.name)?;
        let peer_warning = Once::new();
        Ok(Arc::new(Self {
            app,
            limits,
            router,
            unknown_route_metrics,
            cors,
            hosts,
            proxies,
            https,
            surface,
            node_name,
            peer_warning,
        }))
    }
}

/// Builds the router. `unknown_route_metrics` records the requests that match no path.
///
/// # Panics
/// Panics if two endpoints have the same method and path.
fn build(
    app: &Arc<App>,
    mut endpoints: Vec<Endpoint>,
    unknown_route_metrics: Arc<RouteMetrics>,
) -> anyhow::Result<Router> {
    let mut router = Router::new().fallback_service(any_service(service(Route {
        metrics: unknown_route_metrics,
        allow: None,
        requirements: None,
    })));
    endpoints.sort_by(|a, b| a.path.cmp(&b.path));
    for endpoints in endpoints.chunk_by(|a, b| a.path == b.path) {
        let template = route_template(&endpoints[0].path);
        let metrics = Arc::new(app.http_metrics.for_route(&template));
        let allow = HeaderValue::try_from(allowed_methods(endpoints))?;
        let route = |requirements| {
            service(Route {
                metrics: Arc::clone(&metrics),
                allow: Some(allow.clone()),
                requirements,
            })
        };
        let mut methods = MethodRouter::new();
        for endpoint in endpoints {
            if LATENCY_ALERT_PREFIXES
                .iter()
                .any(|prefix| template.starts_with(prefix))
            {
                metrics.initialize(&endpoint.method);
            }
            let filter = MethodFilter::try_from(endpoint.method.clone())?;
            methods = methods.on_service(filter, route(Some(Requirements::new(endpoint))));
        }
        // Unlike a fallback, `any_service` stops axum from adding an `Allow` that omits OPTIONS.
        router = router.route(&template, methods.merge(any_service(route(None))));
    }
    Ok(router)
}

/// Returns the service of a route. Routes are built once per listener and leaked, because axum
/// clones the service for each request and a reference count would be contended.
fn service(
    route: Route,
) -> impl Service<Request, Response = Response, Error = Infallible, Future: Send> + Clone {
    let route: &'static Route = Box::leak(Box::new(route));
    tower::service_fn(move |request| handle_request(route, request).map(Ok))
}

/// Converts an OpenAPI path to axum's syntax. OpenAPI has no wildcard parameters.
fn route_template(path: &str) -> String {
    match path.rsplit_once('{') {
        Some((start, name)) if WILDCARD_PATHS.contains(&path) => format!("{start}{{*{name}"),
        _ => path.to_owned(),
    }
}
