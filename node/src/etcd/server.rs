//! Handling common to all calls: routing, authentication, roles, the audit log and metrics.

use std::convert::Infallible;
use std::sync::Arc;

use axum::Router;
use axum::extract::Request;
use axum::http::header::ALLOW;
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method as HttpMethod, StatusCode};
use axum::response::{IntoResponse, Response};
use futures_util::FutureExt;
use tonic::Code;

use crate::etcd::call::{Call, ListenerState};
use crate::etcd::error::{Error, EtcdError};
use crate::etcd::leader::LeaderContact;
use crate::etcd::methods::{self, Handler, METHODS, Method, PROBE_ROUTE};
use crate::etcd::transport::Transport;
use crate::etcd::{auth, grpc, probes};
use crate::request::app::App;
use crate::request::caller::Caller;
use crate::request::metrics::{RouteMetrics, UNKNOWN_ROUTE};
use crate::request::record::{Completion, RequestRecord};
use crate::security::grant::Role;
use crate::server::Service;
use crate::server::connection::Connection;

const HAS_LEADER: HeaderName = HeaderName::from_static("hasleader");
const GATEWAY_HAS_LEADER: HeaderName = HeaderName::from_static("grpc-metadata-hasleader");
/// The methods that the latency rules in `monitoring/prometheus/rules.yml` select.
const LATENCY_ALERT_METHODS: [&str; 4] = ["Range", "Put", "Txn", "DeleteRange"];

struct Server {
    state: ListenerState,
    /// Indexed like [`METHODS`].
    metrics: Vec<RouteMetrics>,
    /// Metrics for the requests that match no method.
    other_metrics: RouteMetrics,
    probe_metrics: RouteMetrics,
}

/// Returns the etcd API, for a server to serve.
pub(crate) fn service(app: &Arc<App>, state: ListenerState) -> Service {
    // Leaked, because all threads would contend for a reference count.
    let server: &'static Server = Box::leak(Box::new(Server {
        state,
        metrics: METHODS.iter().map(|method| app.http_metrics.for_route(method.name())).collect(),
        other_metrics: app.http_metrics.for_route(UNKNOWN_ROUTE),
        probe_metrics: app.http_metrics.for_route(PROBE_ROUTE),
    }));
    let has_alert = |it: &&RouteMetrics| LATENCY_ALERT_METHODS.contains(&&*it.template);
    server.metrics.iter().filter(has_alert).for_each(RouteMetrics::initialize_calls);
    let (app, mut stopped) = (Arc::clone(app), server.state.stopped.clone());
    tokio::spawn(async move {
        tokio::select! {
            () = server.state.leader.run(&app) => {}
            _ = stopped.wait_for(|stopped| *stopped) => {}
        }
    });
    let service = tower::service_fn(move |request| server.handle(request).map(Ok::<_, Infallible>));
    Service {
        router: Router::new().fallback_service(service),
        serves_grpc: true,
        is_long_poll: |uri| methods::is_stream(uri.path()),
    }
}

impl Server {
    /// Handles a request and records its outcome.
    async fn handle(&'static self, mut request: Request) -> Response {
        let Some(connection) = Connection::take(&mut request) else {
            // Unreachable: only the server calls the router.
            return StatusCode::INTERNAL_SERVER_ERROR.into_response();
        };
        let app = &connection.server.app;
        let (transport, validated) = if grpc::is_grpc(&request) {
            (Transport::Grpc, Ok(()))
        } else {
            let is_mutating = !request.method().is_safe();
            (Transport::Gateway, connection.server.validate_headers(&request, is_mutating))
        };
        let (parts, body) = request.into_parts();
        let index = methods::find(transport, parts.uri.path());
        let address = connection.client_address(&parts.headers);
        if validated.is_ok() && index.is_some() && parts.method != HttpMethod::POST {
            let record = RequestRecord::new("-", address, "etcd", UNKNOWN_ROUTE);
            let completion =
                Completion { status: StatusCode::METHOD_NOT_ALLOWED, ..Completion::default() };
            let elapsed = record.finish(app, &connection.throttle, completion).await;
            self.other_metrics.record_call(completion.status, elapsed);
            return method_not_allowed(transport);
        }
        let method = index.map(|index| &METHODS[index]);
        let is_probe = parts.method.is_safe() && probes::is_probe(parts.uri.path());
        let unlisted = if is_probe { &self.probe_metrics } else { &self.other_metrics };
        let metrics = index.map_or(unlisted, |index| &self.metrics[index]);
        let mut call = Call::new(
            Caller::new(Arc::clone(app), None),
            &self.state,
            RequestRecord::new("-", address, "etcd", &metrics.template),
            requires_leader(&parts.headers),
        );
        call.caller.connection = Some(Arc::clone(&connection.buffer_share));
        let result = match (validated, method) {
            (Err(problem), _) => Err(problem.into()),
            (Ok(()), None) if is_probe => Box::pin(probe(&call, &connection, &parts)).await,
            (Ok(()), None) => Err(methods::unknown_method(transport, parts.uri.path())),
            (Ok(()), Some(method)) => {
                let admitted = admit(&mut call, &connection, method, parts).await;
                match (admitted, &method.handler) {
                    (Err(error), _) => Err(error),
                    (Ok(()), Handler::Unary(handler)) => {
                        match handler(&call, transport, body).await {
                            Err(error) if call.requires_leader && error.is_leaderless() => {
                                Err(EtcdError::NoLeader.into())
                            }
                            result => result,
                        }
                    }
                    (Ok(()), Handler::Stream(handler)) => {
                        let call = Arc::new(call);
                        let result = handler(Arc::clone(&call), transport, body).await;
                        return finish(
                            &call.record,
                            &connection,
                            Some(method),
                            metrics,
                            transport,
                            result,
                        )
                        .await;
                    }
                }
            }
        };
        finish(&call.into_record(), &connection, method, metrics, transport, result).await
    }
}

/// Records the outcome of a call, and returns its response.
async fn finish(
    record: &RequestRecord<'_>,
    connection: &Connection,
    method: Option<&Method>,
    metrics: &RouteMetrics,
    transport: Transport,
    result: Result<Response, Error>,
) -> Response {
    let result = match method {
        Some(method) => result.map_err(|error| method.report(error)),
        None => result,
    };
    let mut completion = match &result {
        Ok(response) => Completion { status: response.status(), ..Completion::default() },
        Err(error) => error.completion(),
    };
    if method.is_some_and(Method::waits_for_turn) {
        completion.requested_wait.0 = record.started.elapsed();
    }
    let elapsed = record.finish(&connection.server.app, &connection.throttle, completion);
    metrics.record_call(completion.status, elapsed.await);
    result.unwrap_or_else(|error| transport.error_response(&error))
}

fn method_not_allowed(transport: Transport) -> Response {
    let error = Error::new(Code::Unimplemented, "this endpoint supports only POST");
    let mut response = transport.error_response(&error);
    *response.status_mut() = StatusCode::METHOD_NOT_ALLOWED;
    response.headers_mut().insert(ALLOW, HeaderValue::from_static("POST"));
    response
}

fn confined(what: &str) -> Error {
    let message = format!("{what} is not served on this port while http.admin_listen is set");
    Error::new(Code::PermissionDenied, message)
}

/// Responds to a probe. As in etcd, the metrics need only what the configuration requires.
async fn probe(call: &Call, connection: &Connection, parts: &Parts) -> Result<Response, Error> {
    if parts.uri.path() == "/metrics" {
        if call.listener.has_admin_listener {
            return Err(confined("/metrics"));
        }
        if !call.app.access.admits(connection.certificate()) {
            auth::identify(connection, call.record.address, &parts.headers).await?;
        }
    }
    probes::respond(&call.app, &parts.uri).await
}

/// Returns the service of `etcd.metrics_listen`: only the probes, without authentication.
pub(crate) fn probe_service() -> Service {
    let respond = async |mut request: Request| {
        let connection = Connection::take(&mut request).ok_or(EtcdError::Stopped)?;
        connection.server.validate_headers(&request, false)?;
        let (parts, _) = request.into_parts();
        probes::respond(&connection.server.app, &parts.uri).await
    };
    let handler = move |request: Request| async move {
        respond(request).await.unwrap_or_else(|error| Transport::Gateway.error_response(&error))
    };
    let router = Router::new().fallback(axum::routing::get(handler));
    Service { router, serves_grpc: false, is_long_poll: |_| false }
}

fn requires_leader(headers: &HeaderMap) -> bool {
    let value = headers.get(HAS_LEADER).or_else(|| headers.get(GATEWAY_HAS_LEADER));
    value.is_some_and(|value| value == "true")
}

/// Authenticates the client, and performs the checks that need no request message.
async fn admit(
    call: &mut Call,
    connection: &Connection,
    method: &Method,
    parts: Parts,
) -> Result<(), Error> {
    let app = &connection.server.app;
    // A starting node does not know yet whether it must check the token.
    if method.role.is_some() && app.store.get().is_none() {
        Box::pin(app.store()).await?;
    }
    let certificate = connection.certificate();
    let role = method.role.filter(|_| {
        !(method.is_discovery(certificate.is_some()) && app.access.admits(certificate))
    });
    if role.is_none() {
        call.caller.is_public = true;
        call.certificate = certificate.cloned();
    } else if app.access.is_required(app.store.get()) {
        let identity = auth::identify(connection, call.record.address, &parts.headers);
        let identity = Box::pin(identity).await?;
        call.record.principal = Some(Arc::clone(&identity.principal));
        call.caller.identity = Some(identity);
    }
    if let Some(role) = role {
        call.authorize_role(role)?;
    }
    if method.role == Some(Role::Admin) {
        // The handler may name a more specific object.
        call.record.audit("cluster".to_owned());
    }
    if call.listener.has_admin_listener && method.is_for_operators() {
        return Err(confined(method.name()));
    }
    let leader = &call.listener.leader;
    if call.requires_leader && leader.contact() != LeaderContact::Confirmed {
        let _waiting = app.store().await?.buffers.join_backlog(call.principal_name(), 0)?;
        let settled = Box::pin(leader.wait_for(|it| it != LeaderContact::Overdue));
        if settled.await != LeaderContact::Confirmed {
            return Err(EtcdError::NoLeader.into());
        }
    }
    Ok(())
}
