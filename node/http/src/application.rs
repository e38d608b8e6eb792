//! The routes of an application: what happens between the router and their axum handlers.

use std::panic::AssertUnwindSafe;
use std::sync::Arc;

use axum::body::{Body, HttpBody};
use axum::extract::{ConnectInfo, Request};
use axum::http::header::{CONTENT_TYPE, UPGRADE};
use axum::http::{Method, StatusCode};
use axum::response::Response;
use futures_util::{FutureExt, stream};
use hearth_api::headers::PROBLEM_JSON;
use hearth_node::request::app::App;
use hearth_node::request::buffers::Reservation;
use hearth_node::request::local_store::LocalStore;
use hearth_node::request::problem::{Code, Problem};
use hearth_node::request::record::RequestRecord;
use hearth_node::runtime::move_to_application;
use hearth_node::server::connection::Connection;
use hearth_raft::Action;
use http_body_util::{BodyExt, StreamBody};
use tokio::sync::Mutex;
use tower::Service;

use crate::exchange::find_secret;
use crate::revocable;

/// A body up to this size counts as part of the fixed cost of a request, like its headers.
const UNCHARGED_BYTES_MAX: u64 = 4096;
/// The size up to which axum's extractors buffer a body by default. A handler that reads more is
/// assumed to stream it.
const CHARGED_BYTES_MAX: usize = 2 << 20;

/// The access control of one router of the application.
#[derive(Clone, Copy)]
pub struct Access {
    /// The action that the client must be allowed.
    pub action: Action,
    /// False for compute routes.
    pub uses_store: bool,
}

impl Access {
    /// Returns whether a page on another site must not send `request`, because a browser may add
    /// credentials to it.
    fn is_same_site_only(self, request: &Request) -> bool {
        match self.action {
            Action::Public => false,
            // Browsers let any page read from a WebSocket.
            Action::Read | Action::Compute => {
                !request.method().is_safe() || request.headers().contains_key(UPGRADE)
            }
            _ => request.method() != Method::OPTIONS,
        }
    }
}

/// A handler of the application, with its layers.
pub(super) struct ApplicationHandler {
    pub(super) access: Access,
    pub(super) service: axum::routing::Route,
}

impl ApplicationHandler {
    /// Validates and authorizes a request, and runs the handler on the application's runtime.
    pub(super) async fn run(
        mut self,
        connection: &Connection,
        record: &RequestRecord<'_>,
        mut request: Request,
    ) -> Result<Response, Problem> {
        let (server, app, access) = (&connection.server, &connection.server.app, self.access);
        server.validate_head(&request, access.is_same_site_only(&request))?;
        if access.uses_store {
            app.store.check_exists()?;
            connection.cancel_on_disconnect();
        }
        let authorization = match access.action {
            // `Authorization` belongs to the application.
            Action::Public => app.public.clone(),
            action => connection.admit(record, find_secret(request.headers()), action).await?,
        };
        let store = access.uses_store.then(|| LocalStore::new(app, authorization.clone(), None));
        if let Some(store) = store.clone() {
            request.extensions_mut().insert(store.store());
        }
        request.extensions_mut().insert(ConnectInfo(connection.socket_address(record.address)));
        let body_memory = charge_body(app, &mut request);

        move_to_application(&app.application_runtime).await;
        // A route is always ready.
        let handled = AssertUnwindSafe(async { self.service.call(request).await }).catch_unwind();
        let handled = match store.clone() {
            Some(store) => store.scope(handled).await,
            None => handled.await,
        };
        let Ok(Ok(mut response)) = handled else {
            let detail = "the handler panicked. See the node's log";
            return Err(Problem::new(Code::Internal, detail).with_unknown_outcome());
        };
        let has_written = store.is_some_and(|store| store.has_written());
        // The application may have given an error another status or body.
        let mut problem = response.extensions_mut().remove().map(|it| log_error(record, it));
        problem.take_if(|problem| {
            problem.code().status() != response.status()
                || response.headers().get(CONTENT_TYPE).is_none_or(|it| it != PROBLEM_JSON)
        });
        if let Some(memory) = body_memory
            && let Some(Err(refusal)) = memory.try_lock().ok().and_then(|mut it| it.take())
        {
            // The handler could only report that it failed to read the body.
            (response, problem) = (Response::default(), Some(refusal));
        }
        if let Some(mut problem) = problem {
            if has_written {
                problem = problem.with_unknown_outcome();
            }
            *response.status_mut() = problem.code().status();
            response.extensions_mut().insert(problem);
        } else if has_written && response.status() == StatusCode::SERVICE_UNAVAILABLE {
            // A load balancer takes 503 to mean that it may send the request again.
            *response.status_mut() = StatusCode::GATEWAY_TIMEOUT;
        } else if response.status() == StatusCode::SWITCHING_PROTOCOLS {
            connection.set_multiplexed();
        }
        Ok(match access.action {
            Action::Public => response,
            _ => revocable::wrap(response, app, authorization),
        })
    }
}

/// Logs an error that is the application's fault, with the cause that the client does not see.
fn log_error(record: &RequestRecord<'_>, error: hearth_store::Error) -> Problem {
    if error.code().status() == StatusCode::INTERNAL_SERVER_ERROR {
        tracing::error!(request_id = record.request_id, route = record.route, %error, "a handler failed");
    }
    error.into()
}

/// The memory of a body, or the reason why there was none. `None` before the first frame and after
/// the response.
type BodyMemory = Arc<Mutex<Option<Result<Reservation, Problem>>>>;

/// Makes reading the body of `request` reserve memory, which is held until the result is dropped.
fn charge_body(app: &Arc<App>, request: &mut Request) -> Option<BodyMemory> {
    if request.body().size_hint().upper().is_some_and(|bytes| bytes <= UNCHARGED_BYTES_MAX) {
        return None;
    }
    let memory = BodyMemory::default();
    let start = (std::mem::take(request.body_mut()), Arc::clone(app), Arc::clone(&memory), 0);
    let frames = stream::try_unfold(start, async |(mut body, app, memory, charged_bytes)| {
        let Some(frame) = body.frame().await.transpose()? else { return Ok(None) };
        let bytes = frame.data_ref().map_or(0, |data| data.len());
        let bytes = bytes.min(CHARGED_BYTES_MAX - charged_bytes);
        let mut slot = memory.lock().await;
        let grown = async {
            let mut reservation = match slot.take() {
                Some(reservation) => reservation?,
                None => app.body_buffers.reserve(None, 0).await?,
            };
            app.body_buffers.grow(None, &mut reservation, bytes).await.map(|()| reservation)
        };
        let grown = grown.await;
        if let Err(problem) = slot.insert(grown) {
            return Err(axum::Error::new(problem.detail().to_owned()));
        }
        drop(slot);
        Ok(Some((frame, (body, app, memory, charged_bytes + bytes))))
    });
    *request.body_mut() = Body::new(StreamBody::new(frames));
    Some(memory)
}
