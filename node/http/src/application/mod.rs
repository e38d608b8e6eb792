//! The layers and extractors of an application's router.
//!
//! [`layer`] is the only one that every route has. It adds extensions to a request, and changes a
//! response only if it is a [`hearthdb_store::Error`], a panic, a replay or a server error, which gets
//! the request ID. The application adds a [`Role`] or [`LocalReads`] wherever it wants one.

mod failure;
mod local_reads;
mod once;
mod role;
mod scoped;
mod sse;
mod tunnel;

use std::future::poll_fn;
use std::net::IpAddr;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use axum::Router;
use axum::body::Body;
use axum::extract::{ConnectInfo, FromRequestParts, MatchedPath, Request};
use axum::http::header::CONTENT_TYPE;
use axum::http::request::Parts;
use axum::http::{Extensions, HeaderValue, Method, StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use axum::routing::Route;
use axum::routing::future::RouteFuture;
use futures_util::FutureExt;
use hearthdb_api::headers::{HEARTH_IDEMPOTENT_REPLAY, PROBLEM_JSON};
use hearthdb_monitoring::logs::with_request_id;
use hearthdb_server::connections::connection::Connection;
use hearthdb_server::connections::request_id::request_id;
use hearthdb_server::request::problem::Problem;
use hearthdb_server::request::record::{ACCESS_LOG_TARGET, to_logged_ms};
use hearthdb_server::request::streams::IsStream;
use hearthdb_server::transactions::local_store::LocalStore;
use hearthdb_server::transactions::rights::Scope;
use hearthdb_store::backend::UnloggedError;
use hearthdb_store::{Code, Error};
pub use local_reads::{LocalReads, TrackPosition};
pub use once::{Once, OnceHandle};
use parking_lot::Mutex;
pub use role::{Principal, RequireRole, Role};
pub use sse::{LiveResult, live_script, sse};
use tower::Service;
use tower::layer::layer_fn;
use tracing::{Instrument, Span};

use crate::exchange::InFlightGuard;
use crate::{problem_details, request_span};

/// Adds the store, the client's address, request IDs, metrics and the handling of panics to all
/// routes and fallbacks of `router`.
pub fn layer(router: Router) -> Router {
    // Without a state, axum would apply the layer again for each request.
    router.with_state(()).layer(layer_fn(|mut route: Route| {
        tower::service_fn(move |mut request: Request| {
            let exchange = Exchange::begin(&mut request);
            // A route is always ready, and does nothing until its future is polled.
            let mut handler = route.call(request);
            async move {
                match exchange {
                    Some((exchange, span)) => Ok(exchange.run(span, &mut handler).await),
                    None => (&mut handler).await,
                }
            }
        })
    }))
}

/// One request to the application. It is an extension of that request.
struct Exchange {
    connection: Arc<Connection>,
    id: HeaderValue,
    client: IpAddr,
    method: Method,
    /// As the client sent it. A nested router sees only a part of the path.
    uri: Uri,
    /// `None` in a fallback or a nested service, unless it has [`label_route`].
    route: Mutex<Option<MatchedPath>>,
    store: Arc<LocalStore>,
    /// Whether [`Once`] has returned a stored result.
    is_replay: AtomicBool,
}

impl Exchange {
    /// Returns `None` if the request does not come from the node's server.
    fn begin(request: &mut Request) -> Option<(Arc<Self>, Option<Box<Span>>)> {
        let connection = Connection::take(request)?;
        connection.cancel_on_disconnect();
        let id = request_id(request.headers());
        let route: Option<MatchedPath> = request.extensions().get().cloned();
        let template = route.as_ref().map(MatchedPath::as_str);
        let span = request_span::start(&connection, request, template, &id).map(Box::new);
        let (client, method) =
            (connection.client_address(request.headers()), request.method().clone());
        let (store, uri) = (connection.public_store(), request.uri().clone());
        store.is_read_request.store(method.is_safe(), Ordering::Relaxed);
        let extensions = request.extensions_mut();
        extensions.insert(ConnectInfo(connection.socket_address(client)));
        extensions.insert(Arc::clone(&store).store());
        let exchange = Arc::new(Self {
            connection,
            id,
            client,
            method,
            uri,
            route: route.into(),
            store,
            is_replay: false.into(),
        });
        extensions.insert(Arc::clone(&exchange));
        Some((exchange, span))
    }

    fn of(extensions: &Extensions) -> Result<&Arc<Self>, Error> {
        let detail = "this route works only within a node. Serve it with App::serve";
        extensions.get().ok_or_else(|| Error::new(Code::Internal, detail))
    }

    fn request_id(&self) -> &str {
        // An ID is visible ASCII.
        self.id.to_str().unwrap_or_default()
    }

    async fn run(&self, span: Option<Box<Span>>, handler: &mut RouteFuture<!>) -> Response {
        let (node, started) = (&self.connection.server.node, Instant::now());
        if node.hosted.health.is_refused() {
            // The router was started before the node knew.
            let detail = "this node runs a stale release. Retry on another";
            let error = Error::new(Code::NoLeader, detail);
            let mut response = error.clone().into_response();
            self.render(Problem::for_visitor(error.clone()), &mut response);
            let (route, elapsed) = (self.route.lock().take(), started.elapsed());
            Box::pin(self.record_failure(
                label(route.as_ref()),
                Some(error),
                elapsed,
                &mut response,
            ))
            .await;
            return response;
        }
        let _in_flight = InFlightGuard::new(&node.http_metrics.in_flight);
        let handler = poll_fn(|context| {
            node.hosted.health.progress.record();
            handler.poll_unpin(context)
        });
        let handler = Arc::clone(&self.store).scope(AssertUnwindSafe(handler).catch_unwind());
        let handled = match &span {
            None => with_request_id(self.id.clone(), handler).await,
            Some(span) => {
                let handler = with_request_id(self.id.clone(), handler);
                Box::pin(handler.instrument(Span::clone(span))).await
            }
        };
        let Ok(mut response) =
            handled.unwrap_or_else(|_| Ok(Error::internal("it panicked").into_response()));

        if self.store.has_web_sessions() {
            let scope = Scope::Response(Arc::clone(&self.store));
            response = response.map(|body| scoped::body(scope, body));
        }
        if response.extensions().get::<IsStream>().is_some() {
            self.connection.limit_unsent_data();
        }
        let route = self.route.lock().take();
        let route = label(route.as_ref());
        let error = response.extensions_mut().remove::<Error>();
        let problem = error.clone().map(Problem::for_visitor);
        let limit = problem.as_ref().and_then(Problem::limit);
        if let Some(problem) = problem {
            self.render(problem, &mut response);
        }
        if self.is_replay.load(Ordering::Relaxed) {
            response
                .headers_mut()
                .insert(HEARTH_IDEMPOTENT_REPLAY, HeaderValue::from_static("true"));
        }
        let (status, elapsed) = (response.status(), started.elapsed());
        let unlogged = response.extensions_mut().remove::<UnloggedError>();
        if status.is_server_error() || (status == StatusCode::TOO_MANY_REQUESTS && limit.is_some())
        {
            let error = unlogged.and_then(UnloggedError::into_error).or(error);
            // Boxed, so that it does not enlarge the future of every request.
            Box::pin(self.record_failure(route, error, elapsed, &mut response)).await;
        } else if let Some(error) = unlogged {
            error.log(self.request_id(), route);
        }
        node.http_metrics.record_application(route, &self.method, status, limit, elapsed);
        tracing::debug!(
            target: ACCESS_LOG_TARGET,
            request_id = self.request_id(), client = %self.client, method = %self.method, route,
            status = status.as_u16(), duration_ms = to_logged_ms(elapsed),
            "request"
        );
        if let Some(span) = span {
            request_span::end(*span, &mut response);
        }
        response
    }

    /// Renders an error again, with the ID and the outcome of the request.
    fn render(&self, mut problem: Problem, response: &mut Response) {
        // The application may have given the error another status or body.
        if response.status() != problem.code().status()
            || response.headers().get(CONTENT_TYPE).is_none_or(|it| it != PROBLEM_JSON)
        {
            return;
        }
        if self.store.has_written() || self.is_replay.load(Ordering::Relaxed) {
            let is_retryable = problem.is_retryable() && self.store.is_repeatable();
            problem = problem.with_unknown_outcome().with_retryable(is_retryable);
        }
        *response.status_mut() = problem.code().status();
        response.extensions_mut().insert(problem);
        problem_details::render_body(response, &self.id);
        if self.method == Method::HEAD {
            *response.body_mut() = Body::empty();
        }
    }
}

/// Returns the name of a route in metrics and logs.
fn label(route: Option<&MatchedPath>) -> &str {
    route.map_or("fallback", MatchedPath::as_str)
}

/// Names the routes of an inner router in the metrics. Add it to that router as
/// `.layer(axum::middleware::map_request(hearth::label_route))`.
///
/// Only a router behind `nest_service`, or within a wrapper such as `NormalizePath`, needs this.
/// Its requests otherwise count under the route `fallback`.
pub async fn label_route(request: Request) -> Request {
    if let Ok(exchange) = Exchange::of(request.extensions()) {
        *exchange.route.lock() = request.extensions().get().cloned();
    }
    request
}

/// Extracts the ID that a request has in the log and in errors: its `X-Request-Id` header if that has
/// 1 to 128 visible ASCII characters, or else 16 random hexadecimal digits.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct RequestId(pub String);

impl<S: Sync> FromRequestParts<S> for RequestId {
    type Rejection = Error;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Error> {
        Ok(Self(Exchange::of(&parts.extensions)?.request_id().to_owned()))
    }
}
