//! Request routing. Paths and methods come from the handlers' OpenAPI annotations, so the router
//! and the document cannot disagree.

use std::collections::BTreeMap;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;

use axum::body::{Body, HttpBody};
use axum::extract::Request;
use axum::handler::Handler;
use axum::http::header::{ALLOW, CONTENT_TYPE};
use axum::http::{HeaderValue, Method, StatusCode};
use axum::response::{IntoResponse, Response};
use utoipa::__dev::{SchemaReferences, Tags};
use utoipa::openapi::path::{HttpMethod, Operation};
use utoipa::openapi::{RefOr, Schema};

use crate::http::app::App;
use crate::http::app::metrics::RouteMetrics;
use crate::http::format::{CBOR, Format};
use crate::http::permissions::Permission;
use crate::http::problem::{Code, Problem};
use crate::http::request::body::{check_json_type, reject_body};
use crate::http::request::preconditions::SupportedPreconditions;

/// Path on which even a GET may have side effects, because the local program can do anything.
pub(crate) const MUTATING_GET_PATH: &str = "/local_program";

/// The routes that the latency rules in `monitoring/prometheus/rules.yml` select.
const LATENCY_ALERT_PREFIXES: [&str; 3] = ["/age", "/v1/kv", "/v1/txn"];

type ResponseFuture = Pin<Box<dyn Future<Output = Response> + Send>>;
type BoxedHandler = Box<dyn Fn(Request, Arc<App>) -> ResponseFuture + Send + Sync>;

/// A handler, with the input that its annotation declares and the permission that it requires.
struct Endpoint {
    permission: Permission,
    handler: BoxedHandler,
    preconditions: SupportedPreconditions,
    takes_body: bool,
    takes_json: bool,
    takes_cbor: bool,
}

impl Endpoint {
    async fn handle(&self, mut request: Request, app: &Arc<App>) -> Response {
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
            Ok(()) => (self.handler)(request, Arc::clone(app)).await,
            Err(problem) => problem.into_response(),
        }
    }
}

/// OpenAPI description of one method on one path.
pub(crate) struct OperationSpec {
    pub(crate) path: String,
    pub(crate) method: HttpMethod,
    pub(crate) operation: Operation,
    pub(crate) permission: Permission,
    /// Schemas that the operation references, by name.
    pub(crate) schemas: Vec<(String, RefOr<Schema>)>,
}

/// Handler and OpenAPI description of one method on one path.
pub(crate) struct EndpointDefinition {
    spec: OperationSpec,
    endpoint: Endpoint,
}

/// Combines a handler with its annotation and required permission: `define::<kv::__path_get, _,
/// _>(kv::get,
/// permission)`, where `__path_get` is the type that `#[utoipa::path]` generates for `get`.
///
/// The two `__dev` traits are the only way to get a handler's tags and schemas. utoipa's own axum
/// router uses them too.
pub(crate) fn define<P, T, H>(handler: H, permission: Permission) -> EndpointDefinition
where
    P: utoipa::Path + SchemaReferences + Tags<'static>,
    H: Handler<T, Arc<App>, Future = ResponseFuture>,
    T: 'static,
{
    let method = P::methods().into_iter().next().unwrap_or(HttpMethod::Get);
    let mut operation = P::operation();
    operation.tags = Some(P::tags().into_iter().map(str::to_owned).collect());
    let mut schemas = Vec::new();
    P::schemas(&mut schemas);
    let parameters = operation.parameters.iter().flatten();
    let names: Vec<&str> = parameters
        .filter_map(|parameter| match parameter {
            RefOr::T(parameter) => Some(parameter.name.as_str()),
            RefOr::Ref(_) => None,
        })
        .collect();
    let takes = |media_type| match &operation.request_body {
        Some(RefOr::T(body)) => body.content.contains_key(media_type),
        _ => false,
    };
    let (takes_json, takes_cbor) = (takes("application/json"), takes(CBOR));
    let endpoint = Endpoint {
        permission,
        preconditions: SupportedPreconditions::from_declared(|name| names.contains(&name)),
        takes_body: operation.request_body.is_some(),
        takes_json,
        takes_cbor,
        handler: Box::new(move |request, app| handler.clone().call(request, app)),
    };
    let spec = OperationSpec {
        path: P::path(),
        method,
        operation,
        permission,
        schemas,
    };
    EndpointDefinition { spec, endpoint }
}

#[cfg(test)]
impl EndpointDefinition {
    pub(crate) fn path(&self) -> &str {
        &self.spec.path
    }
}

/// All endpoints of one path.
pub(crate) struct Route {
    /// Endpoints, indexed by [`slot`].
    endpoints: [Option<Endpoint>; 4],
    /// Value of the `Allow` header.
    allow: HeaderValue,
    pub(crate) metrics: RouteMetrics,
}

/// Returns the index of a method's endpoint. HEAD uses the GET endpoint, and hyper omits the body.
fn slot(method: &Method) -> Option<usize> {
    match *method {
        Method::GET | Method::HEAD => Some(0),
        Method::PUT => Some(1),
        Method::POST => Some(2),
        Method::DELETE => Some(3),
        _ => None,
    }
}

impl Route {
    /// Returns the permission that `method` requires, or `None` for OPTIONS and unsupported
    /// methods.
    pub(crate) fn permission(&self, method: &Method) -> Option<Permission> {
        slot(method)
            .and_then(|slot| self.endpoints[slot].as_ref())
            .map(|endpoint| endpoint.permission)
    }

    /// Dispatches a request for this path.
    pub(crate) async fn handle(&self, request: Request, app: &Arc<App>) -> Response {
        match slot(request.method()).and_then(|slot| self.endpoints[slot].as_ref()) {
            Some(endpoint) => endpoint.handle(request, app).await,
            None if request.method() == Method::OPTIONS => options_response(self.allow()),
            None => {
                let detail = format!(
                    "{} does not support {}",
                    request.uri().path(),
                    request.method()
                );
                let mut response = Problem::new(Code::MethodNotAllowed, detail).into_response();
                response.headers_mut().insert(ALLOW, self.allow());
                response
            }
        }
    }

    /// Returns the `Allow` header value for this path.
    pub(crate) fn allow(&self) -> HeaderValue {
        self.allow.clone()
    }
}

/// Builds the response to an OPTIONS request.
pub(crate) fn options_response(allow: HeaderValue) -> Response {
    let mut response = Response::new(Body::empty());
    *response.status_mut() = StatusCode::NO_CONTENT;
    response.headers_mut().insert(ALLOW, allow);
    response
}

/// The routing table.
pub(crate) struct Routes {
    tree: matchit::Router<Route>,
    /// Metrics for requests that match no route.
    pub(crate) unknown: RouteMetrics,
}

impl Routes {
    /// Builds the routing table. In `wildcard_paths`, the last parameter matches the rest of the
    /// path, including slashes.
    pub(crate) fn new(
        definitions: Vec<EndpointDefinition>,
        wildcard_paths: &[&str],
        metrics: impl Fn(&str) -> RouteMetrics,
    ) -> anyhow::Result<(Self, Vec<OperationSpec>)> {
        let mut specs = Vec::new();
        let mut by_path: BTreeMap<String, Vec<(HttpMethod, Endpoint)>> = BTreeMap::new();
        for EndpointDefinition { spec, endpoint } in definitions {
            let handlers = by_path.entry(spec.path.clone()).or_default();
            handlers.push((spec.method.clone(), endpoint));
            specs.push(spec);
        }
        let mut tree = matchit::Router::new();
        for (path, handlers) in by_path {
            let template = match path.rfind('{') {
                Some(at) if wildcard_paths.contains(&path.as_str()) => {
                    format!("{}{{*{}", &path[..at], &path[at + 1..])
                }
                _ => path,
            };
            let metrics = metrics(&template);
            let route = build_route(handlers, metrics)?;
            tree.insert(template, route)?;
        }
        Ok((
            Self {
                tree,
                unknown: metrics("unknown"),
            },
            specs,
        ))
    }

    /// Returns the route that matches `path`.
    pub(crate) fn find(&self, path: &str) -> Option<&Route> {
        self.tree.at(path).ok().map(|found| found.value)
    }
}

fn build_route(
    handlers: Vec<(HttpMethod, Endpoint)>,
    metrics: RouteMetrics,
) -> anyhow::Result<Route> {
    let mut endpoints = [const { None }; 4];
    let mut allow = Vec::new();
    for (method, endpoint) in handlers {
        let (slot, names) = match method {
            HttpMethod::Get => (0, "GET, HEAD"),
            HttpMethod::Put => (1, "PUT"),
            HttpMethod::Post => (2, "POST"),
            HttpMethod::Delete => (3, "DELETE"),
            _ => anyhow::bail!(
                "unsupported handler method: only GET, PUT, POST and DELETE are allowed"
            ),
        };
        anyhow::ensure!(
            endpoints[slot].replace(endpoint).is_none(),
            "duplicate {names} handlers for the same path"
        );
        allow.push(names);
    }
    if LATENCY_ALERT_PREFIXES
        .iter()
        .any(|prefix| metrics.template.starts_with(prefix))
    {
        let methods = [Method::GET, Method::PUT, Method::POST, Method::DELETE]
            .into_iter()
            .zip(&endpoints);
        methods
            .filter(|(_, endpoint)| endpoint.is_some())
            .for_each(|(method, _)| metrics.initialize(&method));
    }
    allow.push("OPTIONS");
    Ok(Route {
        endpoints,
        allow: HeaderValue::try_from(allow.join(", "))?,
        metrics,
    })
}
