//! The route that a request matched, and the checks that its endpoint declares.

use std::sync::Arc;

use axum::body::HttpBody;
use axum::extract::Request;
use axum::http::header::{ALLOW, CONTENT_TYPE};
use axum::http::{HeaderValue, Method, StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use utoipa::openapi::RefOr;

use crate::http::endpoint::{Endpoint, HandlerFn};
use crate::http::extract::body::{check_json_type, reject_body};
use crate::http::extract::preconditions::SupportedPreconditions;
use crate::http::format::{CBOR, Format};
use crate::http::permissions::Permission;
use crate::request::app::App;
use crate::request::metrics::RouteMetrics;
use crate::request::problem::{Code, Problem};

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
    preconditions: SupportedPreconditions,
    takes_body: bool,
    takes_json: bool,
    takes_cbor: bool,
}

impl Requirements {
    pub(super) fn new(endpoint: &Endpoint) -> Self {
        let operation = &endpoint.operation;
        let takes = |media_type| match &operation.request_body {
            Some(RefOr::T(body)) => body.content.contains_key(media_type),
            _ => false,
        };
        Self {
            handler: endpoint.handler,
            permission: endpoint.permission,
            preconditions: SupportedPreconditions::from_declared(|name| {
                let mut parameters = operation.parameters.iter().flatten();
                parameters.any(|found| matches!(found, RefOr::T(found) if found.name == name))
            }),
            takes_body: operation.request_body.is_some(),
            takes_json: takes("application/json"),
            takes_cbor: takes(CBOR),
        }
    }

    /// Checks the body and the preconditions of an authorized request, then runs the handler.
    pub(super) async fn check_and_run(&self, mut request: Request, app: &Arc<App>) -> Response {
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
