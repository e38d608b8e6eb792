//! Builds the server and its axum router. Paths and methods come from the handlers' OpenAPI
//! annotations, so the router and the document cannot disagree.
//!
//! Every handler, including the fallbacks, has exactly one layer: [`handle_request`]. It must run
//! inside the router, because it renders problem bodies, and axum then sets `Content-Length` and
//! removes the body of a HEAD response.

use std::net::IpAddr;
use std::sync::{Arc, Once};

use axum::Router;
use axum::http::header::ALLOW;
use axum::http::{HeaderValue, Method, StatusCode, Uri};
use axum::middleware::from_fn_with_state;
use axum::response::{IntoResponse, Response};
use axum::routing::{MethodRouter, any};

use crate::addresses::TrustConfig;
use crate::http::app::App;
use crate::http::app::metrics::RouteMetrics;
use crate::http::endpoint::{Endpoint, allowed_methods};
use crate::http::problem::{Code, Problem};
use crate::http::routes::WILDCARD_PATHS;
use crate::http::server::cors::Cors;
use crate::http::server::exchange::handle_request;
use crate::http::server::hosts::AllowedHosts;
use crate::http::server::proxies::TrustedProxies;
use crate::http::server::route::{Requirements, Route};
use crate::http::server::{ApiSurface, HttpServer};
use crate::http::{openapi, routes};
use crate::limits::RequestLimits;
use crate::security::https::HttpsAcceptor;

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
        let endpoints = routes::all()?;
        app.set_openapi_document(openapi::render_json(&endpoints, app.access.is_some())?);
        let unknown_route_metrics = Arc::new(app.http_metrics.for_route("unknown"));
        let router = build(&app, endpoints, Arc::clone(&unknown_route_metrics))?;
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
    let layer = |metrics: &Arc<RouteMetrics>, allow: Option<&HeaderValue>, requirements| {
        let route = Route {
            metrics: Arc::clone(metrics),
            allow: allow.cloned(),
            requirements,
        };
        from_fn_with_state(Arc::new(route), handle_request)
    };
    let mut router = Router::new().fallback_service(any(handle_unknown_path).layer(layer(
        &unknown_route_metrics,
        None,
        None,
    )));
    endpoints.sort_by(|a, b| a.path.cmp(&b.path));
    for endpoints in endpoints.chunk_by(|a, b| a.path == b.path) {
        let template = route_template(&endpoints[0].path);
        let metrics = Arc::new(app.http_metrics.for_route(&template));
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
            any(async move |method: Method, uri: Uri| handle_other_method(&method, &uri, allow));
        router = router.route(&template, methods.merge(fallback.layer(fallback_layer)));
    }
    // Applying the state here converts each handler to a service once, not on every request.
    Ok(router.with_state(Arc::clone(app)))
}

/// Converts an OpenAPI path to axum's syntax. OpenAPI has no wildcard parameters.
fn route_template(path: &str) -> String {
    match path.rsplit_once('{') {
        Some((start, name)) if WILDCARD_PATHS.contains(&path) => format!("{start}{{*{name}"),
        _ => path.to_owned(),
    }
}

/// Responds to a method that has no endpoint on a known path.
fn handle_other_method(method: &Method, uri: &Uri, allow: HeaderValue) -> Response {
    if method == Method::OPTIONS {
        return (StatusCode::NO_CONTENT, [(ALLOW, allow)]).into_response();
    }
    let detail = format!("{} does not support {method}", uri.path());
    let mut response = Problem::new(Code::MethodNotAllowed, detail).into_response();
    response.headers_mut().insert(ALLOW, allow);
    response
}

async fn handle_unknown_path(method: Method, uri: Uri) -> Response {
    if method == Method::OPTIONS && uri.path() == "*" {
        let allow = HeaderValue::from_static("GET, HEAD, PUT, POST, DELETE, OPTIONS");
        return handle_other_method(&method, &uri, allow);
    }
    Problem::new(Code::NotFound, format!("no endpoint at {}", uri.path())).into_response()
}
