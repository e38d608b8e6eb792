//! Handling common to all requests of the HTTP API: request ID, authorization, standard response
//! headers and metrics.
//!
//! This is the hot path, so it allocates little: metric handles and header values are cached, IDs
//! come from a thread-local generator, and there are no tower layers unless CORS is enabled.

use std::sync::{Arc, OnceLock};

use axum::body::HttpBody;
use axum::extract::Request;
use axum::http::header::{AUTHORIZATION, CACHE_CONTROL, ETAG};
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode};
use axum::response::{IntoResponse, Response};
use hearthdb_api::headers::{HEARTH_CLUSTER_ID, HEARTH_REVISION};
use hearthdb_server::connections::connection::Connection;
use hearthdb_server::connections::parameters::first_value;
use hearthdb_server::connections::request_id::{HEARTH_REQUEST_ID, request_id};
use hearthdb_server::request::access::authentication::Secret;
use hearthdb_server::request::metrics::UNKNOWN_ROUTE;
use hearthdb_server::request::problem::{Code, Problem};
use hearthdb_server::request::record::{Completion, RequestRecord};
use hearthdb_state::state::policy::Action;
use prometheus::IntGauge;
use tracing::Instrument;

use crate::extract::{EarliestSendTime, Input, RequestOrigin, path};
use crate::permissions::{KeySource, Permission};
use crate::response::AuditObject;
use crate::route::{Route, RouteTable};
use crate::{problem_details, request_span, revocable};

const HEARTH_NODE: HeaderName = HeaderName::from_static("hearth-node");

/// Decrements the gauge on drop, even if the client disconnects before the response.
pub(super) struct InFlightGuard<'a>(&'a IntGauge);

impl<'a> InFlightGuard<'a> {
    pub(super) fn new(gauge: &'a IntGauge) -> Self {
        gauge.inc();
        Self(gauge)
    }
}

impl Drop for InFlightGuard<'_> {
    fn drop(&mut self) {
        self.0.dec();
    }
}

/// A request extension through which a handler starts an audit line once it has read the body.
#[derive(Clone, Default)]
pub(crate) struct AuditSlot(pub(crate) Arc<OnceLock<String>>);

/// Passes the contents of the slot to the record on drop, even if the client disconnects.
struct AuditGuard<'a, 'r>(AuditSlot, &'a RequestRecord<'r>);

impl Drop for AuditGuard<'_, '_> {
    fn drop(&mut self) {
        let Self(AuditSlot(slot), record) = self;
        if let Some(object) = slot.get() {
            record.audit(object.clone());
        }
    }
}

/// Handles a routed request, records its outcome and adds the standard response headers.
pub(super) async fn handle_request(route_index: usize, mut request: Request) -> Response {
    let connection = Connection::take(&mut request);
    let route =
        connection.as_ref().and_then(|it| it.server.state::<RouteTable>()?.get(route_index));
    let (Some(connection), Some(route)) = (&connection, route) else {
        // Unreachable: only the server calls the router.
        return StatusCode::INTERNAL_SERVER_ERROR.into_response();
    };
    let (node, metrics) = (&connection.server.node, &route.metrics);
    let _in_flight = InFlightGuard::new(&node.http_metrics.in_flight);
    let request_id = request_id(request.headers());
    let method = request.method().clone();
    let record = RequestRecord::new(
        request_id.to_str().unwrap_or_default(),
        connection.client_address(request.headers()),
        method.as_str(),
        &metrics.template,
    );
    let read_delay = connection.read_delay_max(record.started.into());
    // Rare: the request may have waited to be read.
    if !read_delay.is_zero() {
        let sent_at = EarliestSendTime(record.started - read_delay);
        request.extensions_mut().insert(sent_at);
    }

    let template = Some(&*metrics.template).filter(|&template| template != UNKNOWN_ROUTE);
    let span = request_span::start(connection, &request, template, &request_id);
    let mut response = match &span {
        None => authorize_and_handle(connection, &record, route, request).await,
        // Boxed so that this branch does not enlarge the future of untraced requests.
        Some(span) => {
            let response = authorize_and_handle(connection, &record, route, request);
            Box::pin(response.instrument(span.clone())).await
        }
    };

    if let Some(AuditObject(object)) = response.extensions_mut().remove() {
        record.audit(object);
    }
    let (status, problem) = (response.status(), response.extensions().get::<Problem>());
    if status.is_success() {
        record.audit_revision(|| {
            response.headers().get(HEARTH_REVISION)?.to_str().ok()?.parse().ok()
        });
    }
    let completion = Completion {
        status,
        code: problem.map(Problem::code),
        reason: problem.map_or_default(Problem::detail),
        limit: problem.and_then(Problem::limit),
        requested_wait: response.extensions().get().copied().unwrap_or_default(),
    };
    let elapsed = record.finish(node, &connection.throttle, completion).await;
    drop(record);
    metrics.record(Some(&method), status, elapsed);
    problem_details::render_body(&mut response, &request_id);
    if let Some(span) = span {
        request_span::end(span, &mut response);
    }

    let headers = response.headers_mut();
    headers.insert(HEARTH_NODE, route.node_name.clone());
    if let Some(cluster_id) = node.cluster_id.get() {
        headers.insert(HEARTH_CLUSTER_ID, cluster_id.clone());
    }
    headers.insert(HEARTH_REQUEST_ID, request_id);
    if !headers.contains_key(CACHE_CONTROL) {
        headers.insert(CACHE_CONTROL, cache_control(&method, status, headers));
    }
    response
}

/// Validates, authenticates and authorizes a request, and runs its handler.
async fn authorize_and_handle(
    connection: &Arc<Connection>,
    record: &RequestRecord<'_>,
    route: &Route,
    mut request: Request,
) -> Response {
    let (server, node) = (&connection.server, &connection.server.node);
    let (method, uri, headers) = (request.method(), request.uri(), request.headers());
    if let Err(problem) = server.validate_headers(&request) {
        return problem.into_response();
    }
    let Some(requirements) = &route.requirements else {
        return route.respond_without_endpoint(method, uri);
    };
    let permission = requirements.permission;
    if !route.serves_operators && matches!(permission, Permission::Operator(_)) {
        let detail = format!("{} is served only on http.admin_listen", uri.path());
        return Problem::new(Code::NotFound, detail).into_response();
    }
    let admitted = async {
        if permission.action() == Action::RunProgram {
            // It has effects, although its method is safe.
            server.check_origin(uri, headers)?;
        }
        let admitted = connection.admit(record, find_secret(headers), permission.action()).await?;
        permission.check(node, &admitted, uri, headers).await.map(|()| admitted)
    };
    let authorization = match admitted.await {
        Ok(authorization) => authorization,
        Err(problem) => return problem.into_response(),
    };
    // The rest of the URI may have a misplaced secret. A handler names its object once it is known.
    match permission {
        Permission::Operator(Action::Administer | Action::IssueToken) => {
            let mut parts = uri.path().split('/');
            let member = parts.find(|part| node.member_names().iter().any(|name| name == part));
            record.audit(
                member.map_or_else(|| "cluster".to_owned(), |name| format!("member {name}")),
            );
        }
        Permission::Keys(Action::Write, KeySource::Prefix) => {
            if let Ok(prefix) = first_value(uri, "prefix") {
                record.audit(format!("prefix {}", prefix.unwrap_or_default().escape_debug()));
            }
        }
        Permission::Keys(Action::Write, KeySource::Name) if method == Method::DELETE => {
            if let Ok(name) = path::name(uri) {
                record.audit(format!("age list {}", name.escape_debug()));
            }
        }
        _ => {}
    }
    let _audit = requirements.takes(Input::AuditedBody).then(|| {
        AuditGuard(request.extensions_mut().get_or_insert_default::<AuditSlot>().clone(), record)
    });
    request.extensions_mut().insert(authorization.clone());
    if permission.action() == Action::RunProgram {
        let request_id = record.request_id.to_owned();
        let connection = Arc::clone(connection);
        request.extensions_mut().insert(RequestOrigin { request_id, connection });
    }
    let scheduler = &connection.server.scheduler;
    if scheduler.has_busy_keys() {
        request.extensions_mut().insert(Arc::clone(scheduler));
    }
    requirements.check_and_run(request, node).await.map(|body| match body.size_hint().exact() {
        // It is fully buffered.
        Some(_) => body,
        None => revocable::body(body, node, &authorization),
    })
}

/// Returns the secret in `Authorization`.
pub(super) fn find_secret(headers: &HeaderMap) -> Secret<'_> {
    let mut values = headers.get_all(AUTHORIZATION).iter();
    let Some(value) = values.next() else { return Secret::None };
    if values.next().is_some() {
        // A proxy may have checked a different header than this node would.
        return Secret::Malformed("Authorization: the header must appear only once");
    }
    match value.to_str().ok().and_then(|text| text.split_once(' ')) {
        Some((scheme, token)) if scheme.eq_ignore_ascii_case("bearer") => {
            Secret::Token(token.trim())
        }
        Some((scheme, pair)) if scheme.eq_ignore_ascii_case("basic") => Secret::Basic(pair.trim()),
        _ => Secret::Malformed("Authorization: the scheme must be Bearer or Basic"),
    }
}

/// Returns the `Cache-Control` value. Caches may store a response that has an entity tag, but must
/// revalidate it on every use.
fn cache_control(method: &Method, status: StatusCode, headers: &HeaderMap) -> HeaderValue {
    let is_read = method == Method::GET || method == Method::HEAD;
    let can_revalidate = is_read && matches!(status, StatusCode::OK | StatusCode::NOT_MODIFIED);
    match can_revalidate && headers.contains_key(ETAG) {
        true => HeaderValue::from_static("no-cache"),
        false => HeaderValue::from_static("no-store"),
    }
}
