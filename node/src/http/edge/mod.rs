//! Connections, and what surrounds every request: what a handler never sees.
//!
//! [`listener`] accepts connections. [`guarded`] is the stream of one under the clock, [`http2`] keeps the time of one
//! with several requests at once. [`exchange`] gives a request its id, has it answered, counts and times it. Before that
//! [`Edge`] bounds its head, [`protocol`] refuses what is not what it seems, and [`hosts`] what pages of other sites may
//! not do.

mod absence;
mod body;
mod connection;
mod cors;
mod exchange;
mod guarded;
mod holding;
mod hosts;
mod http2;
pub(crate) mod listener;
mod protocol;
mod proxies;
mod request_id;
mod revocable;
mod traced;

use std::net::IpAddr;
use std::sync::{Arc, Once};
use std::time::{Duration, SystemTime};

use axum::extract::Request;
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;

use crate::addresses::Trust;
use crate::audit::AuditRecord;
use crate::http::app::App;
use crate::http::app::access::Holder;
use crate::http::edge::cors::Cors;
use crate::http::edge::hosts::Hosts;
use crate::http::edge::proxies::Proxies;
use crate::http::edge::request_id::new_request_id;
use crate::http::problem::{Code, PROBLEM_JSON, Problem};
use crate::http::refusals::Limit;
use crate::http::rights::Right;
use crate::http::routes::{self, Route, Routes};
use crate::http::{endpoints, openapi};
use crate::limits::RequestLimits;
use crate::security::https::{Certified, Https};
use crate::security::tokens::redact;

/// What all connections share.
pub(crate) struct Edge {
    app: Arc<App>,
    limits: RequestLimits,
    routes: Routes,
    cors: Cors,
    hosts: Hosts,
    proxies: Proxies,
    /// `None`: requests come in the clear.
    https: Option<Arc<Https>>,
    surface: Surface,
    node: HeaderValue,
    /// Whether a peer that connects to this port was told of.
    peer_noted: Once,
}

/// What is answered at an address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Surface {
    /// Everything.
    Whole,
    /// All but what is for who operates the cluster, which has an address of its own.
    Clients,
}

impl Edge {
    /// For a node that listens on `address`.
    ///
    /// # Errors
    /// When two handlers claim the same method of the same path, or an origin cannot be a header.
    pub(crate) fn new(
        app: Arc<App>,
        limits: RequestLimits,
        trust: Trust,
        https: Option<Arc<Https>>,
        address: IpAddr,
        surface: Surface,
    ) -> anyhow::Result<Arc<Self>> {
        let metrics = |template: &str| app.http_metrics.route(template);
        let (routes, operations) = Routes::new(endpoints::all(), &endpoints::WHOLE_TAILS, metrics)?;
        app.set_document(openapi::json(operations, app.access.is_some())?);
        let cors = Cors::new(&trust.cors_origins)?;
        let is_checked = trust.hosts_everywhere || address.to_canonical().is_loopback();
        let hosts = Hosts::new(is_checked.then_some(trust.hosts));
        let proxies = Proxies::new(trust.proxies);
        let node = HeaderValue::from_str(&app.name)?;
        let peer_noted = Once::new();
        Ok(Arc::new(Self { app, limits, routes, cors, hosts, proxies, https, surface, node, peer_noted }))
    }

    /// Says, once, that another node takes this port for that of peers. It tries again and again, and is answered
    /// as anybody who does not speak HTTP.
    fn note_peer(&self) {
        self.peer_noted.call_once(|| {
            tracing::warn!(
                "another node looks for peers at http_listen: initial_cluster needs the port of peer_listen"
            );
        });
    }

    /// Routes and authorizes a request, and fills in `audit`. `certified` is its connection's client certificate.
    async fn respond(
        &self,
        certified: &Certified,
        audit: &mut AuditRecord<'_>,
        route: Option<&Route>,
        mut request: Request,
    ) -> Response {
        if let Err(problem) = self.check_head(&request) {
            return problem.into_response();
        }
        let Some(route) = route else {
            if request.method() == Method::OPTIONS && request.uri().path() == "*" {
                return routes::no_content(HeaderValue::from_static("GET, HEAD, PUT, POST, DELETE, OPTIONS"));
            }
            let detail = format!("there is nothing at {}", request.uri().path());
            return Problem::new(Code::NotFound, detail).into_response();
        };
        let is_preflight = cors::is_preflight(request.method(), request.headers());
        if is_preflight && self.cors.allowed(request.headers()).is_some() {
            return cors::preflight(route.allow());
        }
        let holder = match route.right(request.method()) {
            Some(right) => {
                match self.check_right(right, certified, audit, request.headers(), request.uri()).await {
                    Ok(holder) => {
                        audit.object = right.is_audited().then(|| redact(&request.uri().to_string()));
                        holder
                    }
                    Err(problem) => return problem.into_response(),
                }
            }
            None => None,
        };
        let Some(holder) = holder else { return route.answer(request, &self.app).await };
        request.extensions_mut().insert(holder.clone());
        let request = revocable::bind_request(request, &self.app, &holder);
        revocable::bind_response(route.answer(request, &self.app).await, &self.app, &holder)
    }

    /// Who asks, when that matters; nobody where everybody may do everything.
    async fn check_right(
        &self,
        right: Right,
        certified: &Certified,
        audit: &mut AuditRecord<'_>,
        headers: &HeaderMap,
        uri: &Uri,
    ) -> Result<Option<Holder>, Problem> {
        if self.surface == Surface::Clients && matches!(right, Right::Operate(_)) {
            let detail = format!("{} is answered at http.admin_listen", uri.path());
            return Err(Problem::new(Code::NotFound, detail));
        }
        let (Some(access), Some(_)) = (&self.app.access, right.role()) else { return Ok(None) };
        let holder = access.holder(headers, certified, audit.address, &self.app.store).await?;
        audit.principal = Some(Arc::clone(&holder.principal));
        right.check(access, &holder, uri, headers)?;
        Ok(Some(holder))
    }

    /// What hyper does not bound, or less tightly.
    fn check_head(&self, request: &Request) -> Result<(), Problem> {
        let RequestLimits { uri_bytes_max, headers_max, .. } = self.limits;
        let uri_bytes = request.uri().path_and_query().map_or(0, |uri| uri.as_str().len());
        if uri_bytes > uri_bytes_max {
            let detail = format!("path and query: {uri_bytes} bytes, more than {uri_bytes_max}");
            return Err(Problem::new(Code::UriTooLong, detail).at(Limit::UriBytes));
        }
        let headers = request.headers().len();
        if headers > headers_max {
            let detail = format!("{headers} headers, more than {headers_max}");
            return Err(Problem::new(Code::HeadersTooLarge, detail).at(Limit::Headers));
        }
        let (method, uri, headers) = (request.method(), request.uri(), request.headers());
        protocol::check(method, request.version(), uri, headers)?;
        let host = protocol::host(uri, headers);
        self.hosts.check(host)?;
        match hosts::may_change(method, uri.path()) {
            true => hosts::check_page(headers, host, &self.cors),
            false => Ok(()),
        }
    }

    fn note_refusal(&self, limit: Option<Limit>) {
        if let Some(limit) = limit {
            self.app.http_metrics.refusals.count(limit);
        }
    }

    /// The whole answer, as bytes, to what hyper could not take for a request: its status is known, and
    /// nothing else. Closes the connection.
    fn reject(&self, status: StatusCode) -> Bytes {
        let RequestLimits { head_bytes_max, headers_max, header_timeout, .. } = self.limits;
        let problem = match status {
            StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE => Problem::new(
                Code::HeadersTooLarge,
                format!("first line and headers: more than {head_bytes_max} bytes or {headers_max} headers"),
            )
            .at(Limit::HeadBytes),
            StatusCode::URI_TOO_LONG => Problem::new(
                Code::UriTooLong,
                format!("path and query: more than {} bytes", self.limits.uri_bytes_max),
            )
            .at(Limit::UriBytes),
            StatusCode::REQUEST_TIMEOUT => Problem::new(
                Code::ClientTimeout,
                format!("first line and headers: not complete within {header_timeout:?}"),
            ),
            _ => Problem::new(
                Code::InvalidRequest,
                "first line or headers: not HTTP/1.1, or a character that may not be there unencoded",
            ),
        };
        self.written_out(&problem, status)
    }

    /// The whole answer to a client that speaks HTTP where TLS is spoken.
    fn reject_plain(&self) -> Bytes {
        let detail = "this port speaks TLS: ask https://";
        self.written_out(&Problem::new(Code::InvalidRequest, detail), StatusCode::BAD_REQUEST)
    }

    fn written_out(&self, problem: &Problem, status: StatusCode) -> Bytes {
        let request_id = new_request_id();
        let id = request_id.to_str().unwrap_or_default();
        let body = problem.json(id);
        self.routes.unknown.count(None, status, Duration::ZERO, None);
        self.note_refusal(problem.limit());
        tracing::debug!(request_id = id, status = status.as_u16(), "refused what is not a request");
        let text = format!(
            "HTTP/1.1 {status}\r\ncontent-type: {PROBLEM_JSON}\r\ncontent-length: {}\r\nconnection: close\r\n\
             cache-control: no-store\r\ndate: {}\r\nhearth-node: {}\r\nhearth-request-id: {id}\r\n\r\n{body}",
            body.len(),
            httpdate::fmt_http_date(SystemTime::now()),
            self.app.name,
        );
        Bytes::from(text)
    }
}
