//! Handling common to all requests of the HTTP API: request ID, authorization, standard response
//! headers and metrics.
//!
//! This is the hot path, so it allocates little: metric handles and header values are cached, IDs
//! come from a thread-local generator, and there are no tower layers unless CORS is enabled.

use std::sync::Arc;

use axum::extract::Request;
use axum::http::header::{AUTHORIZATION, CACHE_CONTROL, ETAG};
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use hearth_api::headers::HEARTH_CLUSTER_ID;
use hearth_monitoring::traces::{self, Span};

use crate::http::endpoint::is_mutating;
use crate::http::extract::EarliestSendTime;
use crate::http::permissions::Permission;
use crate::http::response::AuditObject;
use crate::http::route::Route;
use crate::http::{problem_details, request_span, revocable};
use crate::request::access::{ClientIdentity, PresentedSecret, Secret};
use crate::request::problem::{Code, Problem};
use crate::request::record::{Completion, RequestRecord};
use crate::security::tokens::redact;
use crate::server::connection::Connection;
use crate::server::request_id::{HEARTH_REQUEST_ID, request_id};

const HEARTH_NODE: HeaderName = HeaderName::from_static("hearth-node");

/// Decrements the gauge on drop, even if the client disconnects before the response.
struct InFlightGuard<'a>(&'a prometheus::IntGauge);

impl Drop for InFlightGuard<'_> {
    fn drop(&mut self) {
        self.0.dec();
    }
}

/// Handles a routed request, records its outcome and adds the standard response headers.
pub(super) async fn handle_request(route: &Route, mut request: Request) -> Response {
    let Some(connection) = Connection::take(&mut request) else {
        // Unreachable: only the server calls the router.
        return StatusCode::INTERNAL_SERVER_ERROR.into_response();
    };
    let (app, metrics) = (&connection.server.app, &route.metrics);
    app.http_metrics.in_flight.inc();
    let _in_flight = InFlightGuard(&app.http_metrics.in_flight);
    let request_id = request_id(request.headers());
    let method = request.method().clone();
    let mut record = RequestRecord::new(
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

    let tracer = app.tracer.as_ref();
    let span = tracer
        .and_then(|tracer| request_span::start(tracer, &request, &metrics.template, &request_id));
    let trace = span.as_ref().map(Span::context);
    let mut response = match trace {
        None => authorize_and_handle(&connection, &mut record, route, request).await,
        // Boxed so that this branch does not enlarge the future of untraced requests.
        Some(trace) => {
            let response = authorize_and_handle(&connection, &mut record, route, request);
            Box::pin(traces::with_context(trace, response)).await
        }
    };

    if let Some(AuditObject(object)) = response.extensions_mut().remove() {
        record.audit(object);
    }
    let (status, problem) = (response.status(), response.extensions().get::<Problem>());
    let completion = Completion {
        status,
        code: problem.map(Problem::code),
        reason: problem.map_or("", Problem::detail),
        limit: problem.and_then(Problem::limit),
        requested_wait: response.extensions().get().copied().unwrap_or_default(),
    };
    let elapsed = record.finish(app, &connection.throttle, completion).await;
    drop(record);
    metrics.record(Some(&method), status, elapsed);
    problem_details::render_body(&mut response, &request_id);
    if let (Some(tracer), Some(span)) = (tracer, span) {
        request_span::end(tracer, span, &mut response);
    }

    let headers = response.headers_mut();
    headers.insert(HEARTH_NODE, route.node_name.clone());
    if let Some(cluster_id) = app.cluster_id.get() {
        headers.insert(HEARTH_CLUSTER_ID, cluster_id.clone());
    }
    headers.insert(HEARTH_REQUEST_ID, request_id);
    headers.insert(CACHE_CONTROL, cache_control(&method, status, headers));
    response
}

/// Validates, authenticates and authorizes a request, and runs its handler.
async fn authorize_and_handle(
    connection: &Connection,
    record: &mut RequestRecord<'_>,
    route: &Route,
    mut request: Request,
) -> Response {
    let (server, app) = (&connection.server, &connection.server.app);
    let (method, uri, headers) = (request.method(), request.uri(), request.headers());
    if let Err(problem) = server.validate_headers(&request, is_mutating(method, uri.path())) {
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
    let identity = match authorize(connection, record, permission, uri, headers).await {
        Ok(identity) => identity,
        Err(problem) => return problem.into_response(),
    };
    if permission.is_audited() {
        record.audit(redact(&uri.to_string()));
    }
    if let Some(identity) = &identity {
        request.extensions_mut().insert(identity.clone());
        request = revocable::wrap_request(request, app, identity);
    }
    let response = requirements.check_and_run(request, app).await;
    match permission {
        Permission::Public => response,
        _ => revocable::wrap_response(response, app, identity.as_ref()),
    }
}

/// Authenticates and authorizes the client. Returns `None` if authentication is disabled or the
/// endpoint is public.
async fn authorize(
    connection: &Connection,
    record: &mut RequestRecord<'_>,
    permission: Permission,
    uri: &Uri,
    headers: &HeaderMap,
) -> Result<Option<ClientIdentity>, Problem> {
    let app = &connection.server.app;
    let access = &app.access;
    if permission.role().is_none() || !access.is_required(app.store.get()) {
        return Ok(None);
    }
    let (secret, certificate) = (find_secret(headers), connection.certificate());
    let identity = access.authenticate(secret, certificate, record.address, &app.store).await?;
    record.principal = Some(Arc::clone(&identity.principal));
    permission.check(access, &identity, uri, headers)?;
    Ok(Some(identity))
}

/// Returns the secret in `Authorization`. Any scheme but `Bearer` and `Basic` gives an empty, and so
/// invalid, token.
fn find_secret(headers: &HeaderMap) -> PresentedSecret<'_> {
    let mut values = headers.get_all(AUTHORIZATION).iter();
    let Some(value) = values.next() else {
        return Ok(None);
    };
    if values.next().is_some() {
        // A proxy may have checked a different header than this node would.
        return Err("Authorization: the header must appear only once");
    }
    Ok(Some(match value.to_str().ok().and_then(|text| text.split_once(' ')) {
        Some((scheme, token)) if scheme.eq_ignore_ascii_case("bearer") => Secret::Token(token),
        Some((scheme, pair)) if scheme.eq_ignore_ascii_case("basic") => {
            parse_basic(pair).ok_or("Authorization: Basic requires USER:PASSWORD in Base64")?
        }
        _ => Secret::Token(""),
    }))
}

/// Parses the credentials of RFC 7617.
fn parse_basic(encoded: &str) -> Option<Secret<'_>> {
    let pair = String::from_utf8(BASE64.decode(encoded.trim()).ok()?).ok()?;
    let (user, password) = pair.split_once(':')?;
    Some(Secret::Password { user: user.to_owned(), password: password.into() })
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
