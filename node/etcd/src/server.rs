//! Handling common to all calls: routing, authentication, roles, the audit log and metrics.

use std::sync::Arc;

use axum::Router;
use axum::extract::Request;
use axum::http::header::ALLOW;
use axum::http::request::Parts;
use axum::http::{Extensions, HeaderName, HeaderValue, Method as HttpMethod, StatusCode};
use axum::response::{IntoResponse, Response};
use hearthdb_monitoring::traces::{self, Tracer};
use hearthdb_server::connections::connection::Connection;
use hearthdb_server::connections::parameters::has_wait;
use hearthdb_server::connections::request_id::{HEARTH_REQUEST_ID, client_request_id};
use hearthdb_server::connections::{ApiSurface, Service};
use hearthdb_server::request::caller::Caller;
use hearthdb_server::request::metrics::{RouteMetrics, UNKNOWN_ROUTE};
use hearthdb_server::request::node_state::NodeState;
use hearthdb_server::request::record::{Completion, NO_REQUEST_ID, RequestRecord};
use hearthdb_state::state::policy::Action;
use tonic::Code;
use tracing::field::Empty;
use tracing::{Instrument, Span};

use crate::call::{Call, ListenerState};
use crate::error::{Error, EtcdError, code_name};
use crate::leader::LeaderContact;
use crate::methods::{self, Handler, METHODS, Method, PROBE_ROUTE};
use crate::transport::Transport;
use crate::{auth, grpc, probes};

const HAS_LEADER: HeaderName = HeaderName::from_static("hasleader");
const GATEWAY_HAS_LEADER: HeaderName = HeaderName::from_static("grpc-metadata-hasleader");
/// The methods that the latency rules in `monitoring/prometheus/rules.yml` select.
const LATENCY_ALERT_METHODS: [&str; 4] = ["Range", "Put", "Txn", "DeleteRange"];

/// The etcd API, which several listeners can serve.
pub struct Server {
    state: Arc<ListenerState>,
    /// Indexed like [`METHODS`].
    metrics: Vec<RouteMetrics>,
    /// Metrics for the requests that match no method.
    other_metrics: RouteMetrics,
    probe_metrics: RouteMetrics,
    tracer: Option<Arc<Tracer>>,
}

/// Starts the etcd API.
pub fn start(node: &Arc<NodeState>, state: ListenerState) -> Arc<Server> {
    let state = Arc::new(state);
    let server = Arc::new(Server {
        state: Arc::clone(&state),
        metrics: METHODS.iter().map(|method| node.http_metrics.for_route(method.name())).collect(),
        other_metrics: node.http_metrics.for_route(UNKNOWN_ROUTE),
        probe_metrics: node.http_metrics.for_route(PROBE_ROUTE),
        tracer: node.tracer.clone(),
    });
    let has_alert = |it: &&RouteMetrics| LATENCY_ALERT_METHODS.contains(&&*it.template);
    server.metrics.iter().filter(has_alert).for_each(RouteMetrics::initialize_calls);
    let (node, mut stopped) = (Arc::clone(node), state.stopped.clone());
    tokio::spawn(async move {
        let monitor = async {
            while node.supervisor.must_restart("etcd leader monitor", state.leader.run(&node)).await
            {
            }
        };
        tokio::select! {
            () = monitor => {}
            _ = stopped.wait_for(|stopped| *stopped) => {}
        }
    });
    server
}

impl Server {
    /// Returns the service of `etcd.listen`.
    pub fn service(self: &Arc<Self>, surface: ApiSurface) -> Service {
        let service = tower::service_fn(move |request| serve(surface, request));
        let mut state = Extensions::new();
        state.insert(Arc::clone(self));
        Service {
            router: Router::new().fallback_service(service),
            state,
            serves_grpc: true,
            is_long_poll: |uri| methods::is_stream(uri.path()),
        }
    }

    /// Adds every method to the service of `http.admin_listen`.
    pub fn extend(self: &Arc<Self>, mut admin: Service) -> Service {
        let Service { router, state, .. } = self.service(ApiSurface::Full);
        admin.state.extend(state);
        let etcd = router.into_service();
        let paths = METHODS.iter().map(|method| method.path);
        let paths = paths.chain(["/v3/{*path}", "/v3beta/{*path}", "/version", "/health"]);
        Service {
            router: paths
                .fold(admin.router, |router, path| router.route_service(path, etcd.clone())),
            is_long_poll: |uri| methods::is_stream(uri.path()) || has_wait(uri),
            ..admin
        }
    }

    /// Starts the span of a call, if it is sampled.
    fn start_span(&self, request: &Request) -> Option<Span> {
        let tracer = self.tracer.as_ref()?;
        let transport = if grpc::is_grpc(request) { Transport::Grpc } else { Transport::Gateway };
        let method = &METHODS[methods::find(transport, request.uri().path())?];
        tracer.start_request_span(request.headers(), || {
            let name = method.path.trim_start_matches('/');
            tracing::info_span!(
                target: traces::TARGET,
                parent: None,
                "call",
                otel.name = name,
                otel.kind = "server",
                otel.status_description = Empty,
                "error.type" = Empty,
                rpc.system.name = "grpc",
                rpc.method = name,
                rpc.response.status_code = Empty,
            )
        })
    }

    /// Handles a request and records its outcome.
    async fn handle(
        &self,
        connection: &Connection,
        surface: ApiSurface,
        request: Request,
    ) -> Response {
        let node = &connection.server.node;
        let (transport, validated) = if grpc::is_grpc(&request) {
            (Transport::Grpc, Ok(()))
        } else {
            (Transport::Gateway, connection.server.validate_headers(&request))
        };
        let (parts, body) = request.into_parts();
        let index = methods::find(transport, parts.uri.path());
        // Load balancers forward this API as plain TCP, so a client could forge `X-Forwarded-For`.
        let address = connection.client;
        if validated.is_ok() && index.is_some() && parts.method != HttpMethod::POST {
            let record = RequestRecord::new(NO_REQUEST_ID, address, "etcd", UNKNOWN_ROUTE);
            let result = Ok(method_not_allowed(transport));
            return finish(&record, connection, None, &self.other_metrics, transport, result).await;
        }
        let method = index.map(|index| &METHODS[index]);
        let is_probe = parts.method.is_safe() && probes::is_probe(parts.uri.path());
        let (route, metrics) = match index {
            Some(index) => (METHODS[index].name(), &self.metrics[index]),
            None if is_probe => (PROBE_ROUTE, &self.probe_metrics),
            None => (UNKNOWN_ROUTE, &self.other_metrics),
        };
        let record = RequestRecord::new(NO_REQUEST_ID, address, "etcd", route);
        if let Some(id) = client_request_id(&parts.headers) {
            record.late_id.get_or_init(|| id);
        }
        let admitted = match (validated, method) {
            (Err(problem), _) => Err(problem.into()),
            (Ok(()), None) if is_probe => {
                let result = Box::pin(probe(connection, &record, surface, &parts)).await;
                return finish(&record, connection, None, metrics, transport, result).await;
            }
            (Ok(()), None) => Err(methods::unknown_method(transport, parts.uri.path())),
            (Ok(()), Some(method)) => {
                auth::admit(connection, &record, &parts.headers, method.action)
                    .await
                    .map(|it| (method, it))
            }
        };
        let (method, authorization) = match admitted {
            Ok(admitted) => admitted,
            Err(error) => {
                return finish(&record, connection, method, metrics, transport, Err(error)).await;
            }
        };
        let caller = Caller::new(Arc::clone(node), authorization);
        let mut call = Call::new(caller, Arc::clone(&self.state), record, requires_leader(parts));
        call.caller.connection = Some(Arc::clone(&connection.buffer_share));
        call.certificate =
            connection.certificate().filter(|_| method.action == Action::Public).cloned();
        let result = match (prepare(&call, surface, method).await, &method.handler) {
            (Err(error), _) => Err(error),
            (Ok(()), Handler::Unary(handler)) => match transport.read_request(&call, body).await {
                Ok(request) => handler(&call, transport, request).await,
                Err(error) => Err(error),
            },
            (Ok(()), Handler::Stream(handler)) => {
                let call = Arc::new(call);
                let result = handler(Arc::clone(&call), transport, body).await;
                return finish(&call.record, connection, Some(method), metrics, transport, result)
                    .await;
            }
        };
        let result = match result {
            Err(error) if call.requires_leader && error.is_leaderless() => {
                Err(EtcdError::NoLeader.into())
            }
            result => result,
        };
        finish(&call.into_record(), connection, Some(method), metrics, transport, result).await
    }
}

/// Passes a request to the [`Server`] of its listener.
async fn serve(surface: ApiSurface, mut request: Request) -> Result<Response, !> {
    let connection = Connection::take(&mut request);
    let server = connection.as_ref().and_then(|it| it.server.state::<Arc<Server>>());
    let (Some(connection), Some(server)) = (&connection, server) else {
        // Unreachable: only the server calls the router.
        return Ok(StatusCode::INTERNAL_SERVER_ERROR.into_response());
    };
    Ok(match server.start_span(&request) {
        None => server.handle(connection, surface, request).await,
        // Boxed, so that it does not enlarge the future of untraced calls.
        Some(span) => Box::pin(traced(span, server.handle(connection, surface, request))).await,
    })
}

/// Runs a call within its span, which ends when the response starts. The span follows
/// <https://opentelemetry.io/docs/specs/semconv/rpc/grpc/>, also for a call through the gateway.
async fn traced(span: Span, call: impl Future<Output = Response>) -> Response {
    let response = call.instrument(span.clone()).await;
    if let Some(code) = response.extensions().get::<Code>() {
        let (name, is_server_error) = code_name(*code);
        span.record("rpc.response.status_code", name);
        if is_server_error {
            traces::record_failure(&span, name, "");
        }
    }
    response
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
        Err(error) => {
            error.record(record, &connection.server.node);
            error.completion()
        }
    };
    if method.is_some_and(Method::waits_for_turn) {
        completion.requested_wait.0 = record.started.elapsed();
    }
    let elapsed = record.finish(&connection.server.node, &connection.throttle, completion);
    let status = completion.status;
    metrics.record_call(status, elapsed.await);
    let code = result.as_ref().map_or_else(|error| error.status().code(), |_| Code::Ok);
    let mut response = result.unwrap_or_else(|error| transport.error_response(&error));
    if let Some(id) = record.late_id.get() {
        response.headers_mut().insert(HEARTH_REQUEST_ID, id.clone());
    }
    if traces::is_sampled() {
        response.extensions_mut().insert(code);
    }
    response
}

fn method_not_allowed(transport: Transport) -> Response {
    let error = Error::new(Code::Unimplemented, "this endpoint supports only POST");
    let mut response = transport.error_response(&error);
    *response.status_mut() = StatusCode::METHOD_NOT_ALLOWED;
    response.headers_mut().insert(ALLOW, HeaderValue::from_static("POST"));
    response
}

fn confined(what: &str) -> Error {
    let message =
        format!("{what} is served only on http.admin_listen. Use that address as the endpoint");
    Error::new(Code::PermissionDenied, message)
}

/// Responds to a probe. As in etcd, the metrics need only what the configuration requires.
async fn probe(
    connection: &Connection,
    record: &RequestRecord<'_>,
    surface: ApiSurface,
    parts: &Parts,
) -> Result<Response, Error> {
    if parts.uri.path() == "/metrics" {
        if surface == ApiSurface::ClientOnly {
            return Err(confined("/metrics"));
        }
        auth::admit(connection, record, &parts.headers, Action::Discover).await?;
    }
    probes::respond(&connection.server.node, &parts.uri).await
}

/// Returns the service of `etcd.metrics_listen`: only the probes, without authentication.
pub fn probe_service() -> Service {
    let respond = async |mut request: Request| {
        let connection = Connection::take(&mut request).ok_or(EtcdError::Stopped)?;
        connection.server.validate_headers(&request)?;
        let (parts, _) = request.into_parts();
        probes::respond(&connection.server.node, &parts.uri).await
    };
    let handler = move |request: Request| async move {
        respond(request).await.unwrap_or_else(|error| Transport::Gateway.error_response(&error))
    };
    let router = Router::new().fallback(axum::routing::get(handler));
    Service { router, state: Extensions::new(), serves_grpc: false, is_long_poll: |_| false }
}

/// Consumes the headers, which a stream must not keep in memory.
fn requires_leader(Parts { headers, .. }: Parts) -> bool {
    let value = headers.get(HAS_LEADER).or_else(|| headers.get(GATEWAY_HAS_LEADER));
    value.is_some_and(|value| value == "true")
}

/// Performs the checks of an admitted call that need no request message.
async fn prepare(call: &Call, surface: ApiSurface, method: &Method) -> Result<(), Error> {
    if method.action == Action::Administer {
        // The handler may name a more specific object.
        call.record.audit("cluster".to_owned());
    }
    if surface == ApiSurface::ClientOnly && method.is_for_operators() {
        return Err(confined(method.name()));
    }
    let leader = &call.listener.leader;
    if call.requires_leader && leader.contact() != LeaderContact::Confirmed {
        let _waiting = call.store().await?.buffers.join_backlog(call.principal_name(), 0)?;
        let settled = Box::pin(leader.wait_for(|it| it != LeaderContact::Overdue));
        if settled.await != LeaderContact::Confirmed {
            return Err(EtcdError::NoLeader.into());
        }
    }
    Ok(())
}
