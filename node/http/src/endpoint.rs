//! The description of an endpoint, from which the router and the OpenAPI document are built.

use std::sync::Arc;

use anyhow::Context;
use axum::extract::Request;
use axum::http::Method;
use axum::response::Response;
use futures_util::future::BoxFuture;
use hearth_node::request::app::App;
use utoipa::openapi::path::Operation;
use utoipa::openapi::{RefOr, Schema};
use utoipa_axum::router::UtoipaMethodRouter;

use crate::extract::Input;
use crate::permissions::Permission;

/// Path on which even a GET may have side effects, because the local program can do anything.
const MUTATING_GET_PATH: &str = "/local_program";

/// Returns whether a request may modify state.
pub(crate) fn is_mutating(method: &Method, path: &str) -> bool {
    !method.is_safe() || (path == MUTATING_GET_PATH && method != Method::OPTIONS)
}

/// Runs the extractors of an axum handler, and then the handler.
pub(crate) type HandlerFn = fn(Request, Arc<App>) -> BoxFuture<'static, Response>;

/// Handler, OpenAPI description and required permission of one method on one path.
pub struct Endpoint {
    pub path: String,
    pub method: Method,
    pub(crate) operation: Operation,
    /// Schemas that the operation references, by name.
    pub(crate) schemas: Vec<(String, RefOr<Schema>)>,
    pub permission: Permission,
    pub(crate) inputs: &'static [Input],
    pub(crate) handler: HandlerFn,
}

impl Endpoint {
    /// Takes the result of `utoipa_axum::routes!` for a single handler, and that handler.
    pub fn new(
        (schemas, mut paths, _): UtoipaMethodRouter<Arc<App>>,
        handler: HandlerFn,
        permission: Permission,
        inputs: &'static [Input],
    ) -> anyhow::Result<Self> {
        let (path, item) = paths.paths.pop_first().context("a handler has no path")?;
        let operations = [
            (Method::GET, item.get),
            (Method::PUT, item.put),
            (Method::POST, item.post),
            (Method::DELETE, item.delete),
        ];
        let (method, operation) = operations
            .into_iter()
            .find_map(|(method, operation)| Some((method, operation?)))
            .with_context(|| format!("{path}: the method must be GET, PUT, POST or DELETE"))?;
        Ok(Self { path, method, operation, schemas, permission, inputs, handler })
    }
}

/// Returns the `Allow` header value for the endpoints of one path.
pub(crate) fn allowed_methods<'a>(endpoints: impl IntoIterator<Item = &'a Endpoint>) -> String {
    let methods = endpoints.into_iter().map(|endpoint| match endpoint.method {
        Method::GET => "GET, HEAD",
        _ => endpoint.method.as_str(),
    });
    methods.chain(["OPTIONS"]).collect::<Vec<_>>().join(", ")
}
