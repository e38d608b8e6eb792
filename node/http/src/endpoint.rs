//! The description of an endpoint, from which the router and the OpenAPI document are built.

use std::sync::Arc;

use axum::extract::Request;
use axum::handler::Handler;
use axum::http::Method;
use axum::response::Response;
use futures_util::future::BoxFuture;
use hearthdb_server::request::node_state::NodeState;

use crate::extract::Input;
use crate::permissions::Permission;

/// Runs the extractors of an axum handler, and then the handler.
pub type HandlerFn =
    Arc<dyn Fn(Request, Arc<NodeState>) -> BoxFuture<'static, Response> + Send + Sync>;

/// Erases the type of an axum handler.
pub fn erase<T>(
    handler: impl Handler<T, Arc<NodeState>, Future = BoxFuture<'static, Response>>,
) -> HandlerFn {
    Arc::new(move |request, node| handler.clone().call(request, node))
}

/// The handler and the required permission of one method on one path.
pub struct Endpoint {
    pub method: Method,
    /// In axum's syntax, where `{*name}` matches the rest of the path, including slashes.
    pub path: &'static str,
    pub handler: HandlerFn,
    pub permission: Permission,
    pub inputs: &'static [Input],
    /// The handler's OpenAPI operation, and the schemas that it references.
    #[cfg(test)]
    pub(crate) annotation: utoipa_axum::router::UtoipaMethodRouter<Arc<NodeState>>,
}

impl Endpoint {
    /// Returns the path as it is documented. OpenAPI has no wildcard parameters.
    pub fn documented_path(&self) -> String {
        self.path.replace("{*", "{")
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
