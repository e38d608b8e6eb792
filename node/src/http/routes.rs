//! The one list of what is served: paths and methods come from the handlers' OpenAPI annotations, so
//! the router and the document cannot tell two things.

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
use crate::http::problem::{Code, Problem};
use crate::http::request::body::{check_json_type, reject_body};
use crate::http::request::conditions::Honoured;
use crate::http::rights::Right;

/// The path that may change something when it is only read: nobody knows what the program does.
pub(crate) const ACTS_ON_GET: &str = "/local_program";

/// The routes that the latency rules in `monitoring/prometheus/rules.yml` select.
const LATENCY_ALERT_PREFIXES: [&str; 3] = ["/age", "/v1/kv", "/v1/txn"];

type Answer = Pin<Box<dyn Future<Output = Response> + Send>>;
type Answering = Box<dyn Fn(Request, Arc<App>) -> Answer + Send + Sync>;

/// A handler, what the document says that it takes, and who may ask.
struct Endpoint {
    right: Right,
    answering: Answering,
    conditions: Honoured,
    takes_body: bool,
    takes_json: bool,
    takes_cbor: bool,
}

impl Endpoint {
    async fn answer(&self, mut request: Request, app: &Arc<App>) -> Response {
        if !self.takes_body
            && !request.body().is_end_stream()
            && let Err(problem) = Box::pin(reject_body(std::mem::take(request.body_mut()))).await
        {
            return problem.into_response();
        }
        let checked = self.conditions.check(request.method(), request.headers());
        let checked = checked.and_then(|()| {
            let is_cbor = self.takes_cbor && Format::named(request.headers(), &CONTENT_TYPE) == Format::Cbor;
            if self.takes_json && !is_cbor { check_json_type(request.headers()) } else { Ok(()) }
        });
        match checked {
            Ok(()) => (self.answering)(request, Arc::clone(app)).await,
            Err(problem) => problem.into_response(),
        }
    }
}

/// One method of one path as the document describes it.
pub(crate) struct Described {
    pub(crate) path: String,
    pub(crate) method: HttpMethod,
    pub(crate) operation: Operation,
    pub(crate) right: Right,
    /// What the operation refers to, by name.
    pub(crate) schemas: Vec<(String, RefOr<Schema>)>,
}

/// One method of one path.
pub(crate) struct Served {
    described: Described,
    endpoint: Endpoint,
}

/// A handler, its annotation, and what one needs to ask it: `served::<kv::__path_get, _, _>(kv::get, right)`, where
/// `__path_get` is what `#[utoipa::path]` made of `get`.
///
/// The two traits of `__dev` are what utoipa's own router for axum uses; there is no other way to a
/// handler's tag and schemas.
pub(crate) fn served<P, T, H>(handler: H, right: Right) -> Served
where
    P: utoipa::Path + SchemaReferences + Tags<'static>,
    H: Handler<T, Arc<App>, Future = Answer>,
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
        right,
        conditions: Honoured::among(|name| names.contains(&name)),
        takes_body: operation.request_body.is_some(),
        takes_json,
        takes_cbor,
        answering: Box::new(move |request, app| handler.clone().call(request, app)),
    };
    let described = Described { path: P::path(), method, operation, right, schemas };
    Served { described, endpoint }
}

#[cfg(test)]
impl Served {
    pub(crate) fn path(&self) -> &str {
        &self.described.path
    }
}

/// Everything under one path.
pub(crate) struct Route {
    /// By [`slot`].
    endpoints: [Option<Endpoint>; 4],
    /// What `Allow` says.
    allow: HeaderValue,
    pub(crate) metrics: RouteMetrics,
}

/// Where a method's endpoint is; HEAD is answered by GET's, whose body hyper then leaves out.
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
    /// What one needs for a method; `None` for OPTIONS, and for one that the path does not have.
    pub(crate) fn right(&self, method: &Method) -> Option<Right> {
        slot(method).and_then(|slot| self.endpoints[slot].as_ref()).map(|endpoint| endpoint.right)
    }

    /// The answer to a request for this path.
    pub(crate) async fn answer(&self, request: Request, app: &Arc<App>) -> Response {
        match slot(request.method()).and_then(|slot| self.endpoints[slot].as_ref()) {
            Some(endpoint) => endpoint.answer(request, app).await,
            None if request.method() == Method::OPTIONS => no_content(self.allow()),
            None => {
                let detail = format!("{} does not answer {}", request.uri().path(), request.method());
                let mut response = Problem::new(Code::MethodNotAllowed, detail).into_response();
                response.headers_mut().insert(ALLOW, self.allow());
                response
            }
        }
    }

    /// The methods of this path.
    pub(crate) fn allow(&self) -> HeaderValue {
        self.allow.clone()
    }
}

/// The answer to OPTIONS.
pub(crate) fn no_content(allow: HeaderValue) -> Response {
    let mut response = Response::new(Body::empty());
    *response.status_mut() = StatusCode::NO_CONTENT;
    response.headers_mut().insert(ALLOW, allow);
    response
}

/// All paths.
pub(crate) struct Routes {
    tree: matchit::Router<Route>,
    /// For requests that no route takes.
    pub(crate) unknown: RouteMetrics,
}

impl Routes {
    /// `whole_tails` are the paths whose last parameter takes all the rest, slashes too.
    pub(crate) fn new(
        list: Vec<Served>,
        whole_tails: &[&str],
        metrics: impl Fn(&str) -> RouteMetrics,
    ) -> anyhow::Result<(Self, Vec<Described>)> {
        let mut all = Vec::new();
        let mut by_path: BTreeMap<String, Vec<(HttpMethod, Endpoint)>> = BTreeMap::new();
        for Served { described, endpoint } in list {
            let served = by_path.entry(described.path.clone()).or_default();
            served.push((described.method.clone(), endpoint));
            all.push(described);
        }
        let mut tree = matchit::Router::new();
        for (path, served) in by_path {
            let template = match path.rfind('{') {
                Some(at) if whole_tails.contains(&path.as_str()) => {
                    format!("{}{{*{}", &path[..at], &path[at + 1..])
                }
                _ => path,
            };
            let metrics = metrics(&template);
            let route = route(served, metrics)?;
            tree.insert(template, route)?;
        }
        Ok((Self { tree, unknown: metrics("unknown") }, all))
    }

    /// The route that has this path.
    pub(crate) fn find(&self, path: &str) -> Option<&Route> {
        self.tree.at(path).ok().map(|found| found.value)
    }
}

fn route(served: Vec<(HttpMethod, Endpoint)>, metrics: RouteMetrics) -> anyhow::Result<Route> {
    let mut endpoints = [const { None }; 4];
    let mut allow = Vec::new();
    for (method, endpoint) in served {
        let (slot, names) = match method {
            HttpMethod::Get => (0, "GET, HEAD"),
            HttpMethod::Put => (1, "PUT"),
            HttpMethod::Post => (2, "POST"),
            HttpMethod::Delete => (3, "DELETE"),
            _ => anyhow::bail!("a handler for a method other than GET, PUT, POST and DELETE"),
        };
        anyhow::ensure!(endpoints[slot].replace(endpoint).is_none(), "two handlers for {names} of one path");
        allow.push(names);
    }
    if LATENCY_ALERT_PREFIXES.iter().any(|prefix| metrics.template.starts_with(prefix)) {
        let methods = [Method::GET, Method::PUT, Method::POST, Method::DELETE].into_iter().zip(&endpoints);
        methods
            .filter(|(_, endpoint)| endpoint.is_some())
            .for_each(|(method, _)| metrics.initialize(&method));
    }
    allow.push("OPTIONS");
    Ok(Route { endpoints, allow: HeaderValue::try_from(allow.join(", "))?, metrics })
}
