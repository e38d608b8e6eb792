//! Handling common to all calls: routing, authentication, roles, the audit log and metrics.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Instant;

use axum::Router;
use axum::extract::Request;
use axum::http::header::ALLOW;
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method as HttpMethod, StatusCode};
use axum::response::{IntoResponse, Response};
use futures_util::FutureExt;
use tonic::Code;

use crate::etcd::call::{Call, ListenerState};
use crate::etcd::error::{Error, EtcdError};
use crate::etcd::methods::{self, Handler, METHODS, Method};
use crate::etcd::metrics::{EtcdMetrics, MethodMetrics};
use crate::etcd::transport::Transport;
use crate::etcd::{auth, cluster, grpc};
use crate::http::api::health::leader_contact_error;
use crate::request::caller::Caller;
use crate::security::grant::Role;
use crate::server::ApiSurface;
use crate::server::connection::ClientConnection;

const HAS_LEADER: HeaderName = HeaderName::from_static("hasleader");
const GATEWAY_HAS_LEADER: HeaderName = HeaderName::from_static("grpc-metadata-hasleader");

struct Server {
    state: ListenerState,
    /// Indexed like [`METHODS`].
    metrics: Vec<MethodMetrics>,
    /// Metrics for the requests that match no method.
    other_metrics: MethodMetrics,
}

/// Returns the routes of the etcd API, for an HTTP server to serve.
pub(crate) fn surface(state: ListenerState, metrics: EtcdMetrics) -> ApiSurface {
    // Leaked, because all threads would contend for a reference count.
    let server: &'static Server = Box::leak(Box::new(Server {
        state,
        metrics: METHODS
            .iter()
            .map(|method| metrics.for_method(method.name()))
            .collect(),
        other_metrics: metrics.for_method("other"),
    }));
    let service = tower::service_fn(move |request| server.handle(request).map(Ok::<_, Infallible>));
    ApiSurface::Etcd {
        router: Router::new().fallback_service(service),
        is_stream: methods::is_stream,
    }
}

impl Server {
    async fn handle(&'static self, mut request: Request) -> Response {
        let Some(connection) = ClientConnection::take(&mut request) else {
            // Unreachable: only the HTTP server calls the router.
            return StatusCode::INTERNAL_SERVER_ERROR.into_response();
        };
        let (app, started) = (connection.app(), Instant::now());
        let transport = match grpc::is_grpc(&request) {
            true => Transport::Grpc,
            false => Transport::Gateway,
        };
        let index = methods::find(transport, request.uri().path());
        let metrics = index.map_or(&self.other_metrics, |index| &self.metrics[index]);
        let validated = match transport {
            Transport::Grpc => Ok(()),
            Transport::Gateway => connection.validate_headers(&request),
        };
        let result = match (validated, index) {
            (Err(problem), _) => Err(problem.into()),
            (Ok(()), Some(index)) if request.method() == HttpMethod::POST => {
                self.call(&connection, transport, index, request).await
            }
            (Ok(()), Some(_)) => {
                let message = "this endpoint supports only POST";
                let mut response =
                    transport.error_response(&Error::new(Code::Unimplemented, message));
                *response.status_mut() = StatusCode::METHOD_NOT_ALLOWED;
                response
                    .headers_mut()
                    .insert(ALLOW, HeaderValue::from_static("POST"));
                self.other_metrics
                    .record(Code::Unimplemented, started.elapsed());
                return response;
            }
            (Ok(()), None) => match (request.method().is_safe(), request.uri().clone()) {
                (true, uri) if uri.path() == "/version" => Ok(cluster::version()),
                (true, uri) if uri.path() == "/health" => {
                    Box::pin(cluster::health(app, &uri)).await
                }
                (_, uri) => Err(methods::unknown_method(transport, uri.path())),
            },
        };
        let (method, elapsed) = (metrics.name, started.elapsed());
        if elapsed > app.timeouts.slow_request_threshold {
            let duration_ms = elapsed.as_secs_f64() * 1000.0;
            tracing::warn!(method, duration_ms, "slow etcd call");
        }
        let error = match result {
            Ok(response) => {
                metrics.record(Code::Ok, elapsed);
                return response;
            }
            Err(error) => error,
        };
        if let Some(limit) = error.limit {
            app.http_metrics.rejections.record(limit);
        }
        if error.http_status() == StatusCode::TOO_MANY_REQUESTS {
            Box::pin(connection.throttle_rejection()).await;
        }
        metrics.record(error.status().code(), started.elapsed());
        transport.error_response(&error)
    }

    /// Authenticates and runs a call of the method at `index`, and logs its outcome.
    async fn call(
        &'static self,
        connection: &ClientConnection,
        transport: Transport,
        index: usize,
        request: Request,
    ) -> Result<Response, Error> {
        let (method, app) = (&METHODS[index], connection.app());
        let (parts, body) = request.into_parts();
        let address = connection.address(&parts.headers);
        let identified = match (&app.access, method.role) {
            (Some(access), Some(_)) => {
                let identity = auth::identify(access, connection, address, &parts.headers);
                Box::pin(identity).await.map(Some)
            }
            _ => Ok(None),
        };
        let (identity, denial) = match identified {
            Ok(identity) => (identity, None),
            Err(error) => (None, Some(error)),
        };
        let caller = Caller::new(Arc::clone(app), identity);
        let (name, requires_leader) = (self.metrics[index].name, requires_leader(&parts.headers));
        drop(parts);
        let is_public = method.role.is_none();
        let call = Call::new(
            caller,
            &self.state,
            address,
            name,
            is_public,
            requires_leader,
        );
        let admitted = match denial {
            Some(error) => Err(error),
            None => admit(&call, method).await,
        };
        admitted.inspect_err(|error| call.log_outcome(Some(error)))?;
        match method.handler {
            Handler::Unary(handler) => {
                let result = handler(&call, transport, body).await;
                call.log_outcome(result.as_ref().err());
                result
            }
            Handler::Stream(handler) => {
                let call = Arc::new(call);
                let result = handler(Arc::clone(&call), transport, body).await;
                call.log_outcome(result.as_ref().err());
                result
            }
        }
    }
}

fn requires_leader(headers: &HeaderMap) -> bool {
    let value = headers
        .get(HAS_LEADER)
        .or_else(|| headers.get(GATEWAY_HAS_LEADER));
    value.is_some_and(|value| value == "true")
}

/// Performs the checks that need no request message.
async fn admit(call: &Call, method: &Method) -> Result<(), Error> {
    if let Some(role) = method.role {
        call.authorize_role(role)?;
    }
    if method.role == Some(Role::Admin) {
        // The handler may name a more specific object.
        call.audit(|| "cluster".to_owned());
    }
    if call.requires_leader {
        let store = call.app.store.get().ok_or(EtcdError::NoLeader)?;
        // Most elections end within this check's timeout.
        if store.leader().is_none() && Box::pin(leader_contact_error(&call.app)).await.is_some() {
            return Err(EtcdError::NoLeader.into());
        }
    }
    if method.is_write() && matches!(method.handler, Handler::Unary(_)) {
        call.store().await?.precheck_write()?;
    }
    Ok(())
}
