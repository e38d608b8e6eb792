//! The route that a request matched, and the checks that its endpoint declares.

use std::sync::Arc;

use axum::body::HttpBody;
use axum::extract::Request;
use axum::http::header::ALLOW;
use axum::http::{HeaderValue, Method, StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use hearthdb_server::request::metrics::RouteMetrics;
use hearthdb_server::request::node_state::NodeState;
use hearthdb_server::request::problem::{Code, Problem};

use crate::endpoint::{Endpoint, HandlerFn};
use crate::extract::Input;
use crate::extract::body::{check_json_type, reject_body};
use crate::extract::preconditions::reject_unsupported;
use crate::permissions::Permission;

/// The routes of a listener, which its server owns.
pub(super) type RouteTable = Arc<[Route]>;

/// The path and method that a request matched.
pub(super) struct Route {
    pub(super) metrics: Arc<RouteMetrics>,
    /// Value of the `Allow` header, or `None` if the path is unknown.
    pub(super) allow: Option<HeaderValue>,
    /// `None` for unknown paths, unsupported methods and OPTIONS.
    pub(super) requirements: Option<Requirements>,
    /// False if the operator endpoints have their own listener, and this is the other one.
    pub(super) serves_operators: bool,
    /// Value of the `Hearth-Node` header.
    pub(super) node_name: HeaderValue,
}

impl Route {
    /// Responds to a request that has no endpoint.
    pub(super) fn respond_without_endpoint(&self, method: &Method, uri: &Uri) -> Response {
        let allow = match &self.allow {
            Some(allow) => allow.clone(),
            None if method == Method::OPTIONS && uri.path() == "*" => {
                HeaderValue::from_static("GET, HEAD, PUT, POST, DELETE, OPTIONS")
            }
            None => {
                let detail = format!("no endpoint at {}", uri.path());
                return Problem::new(Code::NotFound, detail).into_response();
            }
        };
        if method == Method::OPTIONS {
            return (StatusCode::NO_CONTENT, [(ALLOW, allow)]).into_response();
        }
        let detail = format!("{} does not support {method}", uri.path());
        let mut response = Problem::new(Code::MethodNotAllowed, detail).into_response();
        response.headers_mut().insert(ALLOW, allow);
        response
    }
}

/// An endpoint's handler, the permission that it requires, and the input that it declares.
pub(super) struct Requirements {
    handler: HandlerFn,
    pub(super) permission: Permission,
    inputs: &'static [Input],
}

impl Requirements {
    pub(super) fn new(endpoint: &Endpoint) -> Self {
        let handler = Arc::clone(&endpoint.handler);
        Self { handler, permission: endpoint.permission, inputs: endpoint.inputs }
    }

    pub(super) fn takes(&self, input: Input) -> bool {
        self.inputs.contains(&input)
    }

    /// Checks the body and the preconditions of an authorized request, then runs the handler.
    pub(super) async fn check_and_run(
        &self,
        mut request: Request,
        node: &Arc<NodeState>,
    ) -> Response {
        let takes = |input| self.takes(input);
        if !takes(Input::RawBody)
            && !takes(Input::JsonBody)
            && !request.body().is_end_stream()
            && let Err(problem) = Box::pin(reject_body(std::mem::take(request.body_mut()))).await
        {
            return problem.into_response();
        }
        let headers = request.headers();
        let checked = reject_unsupported(self.inputs, request.method(), headers)
            .and_then(|()| if takes(Input::JsonBody) { check_json_type(headers) } else { Ok(()) });
        match checked {
            Ok(()) => (self.handler)(request, Arc::clone(node)).await,
            Err(problem) => problem.into_response(),
        }
    }
}
