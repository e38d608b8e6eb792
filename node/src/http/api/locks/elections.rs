//! `/v1/elections/{name}`: locks whose holder says something, such as where it is.

use std::convert::Infallible;
use std::sync::Arc;

use axum::Extension;
use axum::body::Body;
use axum::http::header::CONTENT_TYPE;
use axum::http::{HeaderValue, Uri};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use futures_util::stream;
use hearth_raft::{LOCK_VALUE_BYTES_MAX, LockEntry, Watched, Watcher, lock_prefix};
use serde::Serialize;
use utoipa::{IntoParams, ToSchema};

use crate::http::answer::{X_ACCEL_BUFFERING, data_headers, json_string_bytes};
use crate::http::api::kv::TimeToLive;
use crate::http::api::locks::{Held, LeaveErrors, LeaveQuery, TakeErrors, request_lock};
use crate::http::app::App;
use crate::http::app::streams::{INTERRUPTED_EVENT, IsStream, Place};
use crate::http::format::Format;
use crate::http::openapi::errors;
use crate::http::problem::{Code, Problem};
use crate::http::request::body::{Received, receive};
use crate::http::request::caller::Caller;
use crate::http::request::parameters::Parameters;
use crate::http::request::write::WriteHeaders;
use crate::http::request::{RequestHead, path};

/// How long a browser waits before it opens a stream that broke off again.
const RETRY_MS: u32 = 1000;

errors!(GetErrors: InvalidParameter, InvalidName, NotElected, Overloaded, NoLeader);

/// The query of who wants to lead.
#[derive(IntoParams)]
#[into_params(parameter_in = Query)]
#[allow(dead_code, reason = "says what is accepted; the parser refuses unknown and doubled parameters")]
pub(crate) struct CampaignQuery {
    /// The session that is to lead, with which it ends.
    #[param(minimum = 1)]
    session: u64,
    /// Like `30s`, up to 1 hour: waits so long, behind all who came before. Without it, the answer comes at once.
    #[param(inline, value_type = Option<TimeToLive>)]
    wait: Option<String>,
    /// Whether the place among those who wait is kept when that time is over: for who asks again.
    #[param(default = false)]
    keep: Option<bool>,
}

/// The query of who wants to know who leads.
#[derive(IntoParams)]
#[into_params(parameter_in = Query)]
#[allow(dead_code, reason = "says what is accepted; the parser refuses unknown and doubled parameters")]
pub(crate) struct WatchQuery {
    /// Whether to go on telling: as server-sent events, `leader` with the same fields each time that there is another one or
    /// another value, and `vacant` when nobody leads.
    #[param(default = false)]
    watch: Option<bool>,
}

/// Who leads.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, ToSchema)]
pub(crate) struct Leader {
    name: String,
    session: u64,
    /// Grows from leader to leader. For `If-Fence: name/token`.
    #[schema(minimum = 1)]
    token: u64,
    /// What it says; empty when it says nothing.
    value: String,
}

/// Stand for election
///
/// The body is what the session announces when it leads: up to 4,096 bytes of text, such as its address. Who leads may send
/// another one. Everything else is as for a lock: who leads the election `jobs` holds the lock `jobs`.
#[utoipa::path(
    put, path = "/v1/elections/{name}", tag = "locks", operation_id = "election_stand",
    params(
        ("name" = String, Path, description = "1 to 256 bytes of UTF-8, percent-encoded; slashes may stand as they are", min_length = 1, max_length = 256),
        CampaignQuery, WriteHeaders,
    ),
    request_body(content = String, content_type = "text/plain", description = "What to announce; may be empty"),
    responses((status = 200, description = "The session leads", body = Held), TakeErrors),
)]
pub(crate) async fn put(caller: Caller, head: RequestHead, body: Body) -> Result<Response, Problem> {
    let given = Parameters::of(&head.uri, &["session", "wait", "keep"])?;
    let Received { bytes, reservation } =
        receive(&caller, "value", &head.headers, body, LOCK_VALUE_BYTES_MAX).await?;
    // As long as the value is, the places are small; a wait is bounded by itself.
    drop(reservation);
    if std::str::from_utf8(&bytes).is_err() {
        return Err(Problem::new(Code::InvalidBody, "value: not UTF-8"));
    }
    let value = Bytes::copy_from_slice(&bytes);
    request_lock(caller, &head, &given, 1, value).await
}

/// Give up leading
///
/// Or standing for election. The session lives on.
#[utoipa::path(
    delete, path = "/v1/elections/{name}", tag = "locks", operation_id = "election_resign",
    params(
        ("name" = String, Path, description = "1 to 256 bytes of UTF-8, percent-encoded; slashes may stand as they are", min_length = 1, max_length = 256),
        LeaveQuery, WriteHeaders,
    ),
    responses((status = 204, description = "The session does not lead any more"), LeaveErrors),
)]
pub(crate) async fn delete(caller: Caller, head: RequestHead) -> Result<Response, Problem> {
    super::delete(caller, head).await
}

/// Show who leads
#[utoipa::path(
    get, path = "/v1/elections/{name}", tag = "locks", operation_id = "election_get",
    params(
        ("name" = String, Path, description = "1 to 256 bytes of UTF-8, percent-encoded; slashes may stand as they are", min_length = 1, max_length = 256),
        WatchQuery,
    ),
    responses(
        (status = 200, description = "Who leads", content((Leader = "application/json"), (String = "text/event-stream"))),
        GetErrors,
    ),
)]
pub(crate) async fn get(caller: Caller, uri: Uri) -> Result<Response, Problem> {
    let given = Parameters::of(&uri, &["watch"])?;
    let name = path::lock(&uri)?;
    let place = given.flag("watch")?.then(|| caller.app.streams.enter(caller.name())).transpose()?;
    let store = caller.store().await?;
    let view = caller.linearizable_view().await?;
    let mut headers = data_headers(store, view.revision());
    let current = leader(&view, &name);
    drop(view);
    let Some(place) = place else {
        return match current {
            Some(leader) => {
                let bytes = 128 + json_string_bytes(&leader.name) + json_string_bytes(&leader.value);
                let reservation = store.buffers.reserve_read(caller.name(), bytes).await?;
                Ok((headers, reservation.into_response(&leader, Format::Json)?).into_response())
            }
            None => {
                let problem = Problem::new(Code::NotElected, format!("name: nobody leads {name:?}"));
                Err(problem.with_headers(headers))
            }
        };
    };
    let watcher = store.watch(&lock_prefix(&name), None).await?;
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("text/event-stream"));
    headers.insert(X_ACCEL_BUFFERING, HeaderValue::from_static("no"));
    let leaders = LeaderStream {
        name,
        sent: None,
        watcher: Some(watcher),
        app: Arc::clone(&caller.app),
        _place: place,
    };
    let events = stream::unfold(leaders, |mut leaders| async {
        Some((Ok::<_, Infallible>(leaders.next().await?), leaders))
    });
    Ok((headers, Extension(IsStream), Body::from_stream(events)).into_response())
}

fn leader(view: &hearth_raft::State, name: &str) -> Option<Leader> {
    let LockEntry { token, request, .. } = view.lock_entries(name).next()?;
    let value = String::from_utf8_lossy(request.value).into_owned();
    Some(Leader { name: name.to_owned(), session: request.session, token, value })
}

/// Server-sent events about the leader of one election.
struct LeaderStream {
    name: String,
    /// The state that was sent last; `None` before the first event.
    sent: Option<Option<Leader>>,
    /// `None` after the last event.
    watcher: Option<Watcher>,
    app: Arc<App>,
    _place: Place,
}

impl LeaderStream {
    /// Returns the next event or heartbeat, or `None` at the end.
    async fn next(&mut self) -> Option<String> {
        let app = Arc::clone(&self.app);
        let store = app.store.get()?;
        let mut watcher = self.watcher.take()?;
        let heartbeat = tokio::time::Instant::now() + app.streams.heartbeat_interval();
        let text = loop {
            if let Some(event) = self.event(&store.own_view()) {
                break event;
            }
            match tokio::time::timeout_at(heartbeat, watcher.changed()).await {
                Err(_) => break ": heartbeat\n\n".to_owned(),
                Ok(Watched::Events) => {}
                // Only the current leader matters, so missed events do not.
                Ok(Watched::Overflow) => match store.watch(&lock_prefix(&self.name), None).await {
                    Ok(new) => watcher = new,
                    Err(_) => return Some(INTERRUPTED_EVENT.to_owned()),
                },
                Ok(Watched::Stopped | Watched::Stale) => return Some(INTERRUPTED_EVENT.to_owned()),
            }
        };
        self.watcher = Some(watcher);
        Some(text)
    }

    /// Returns an event if the leader in `view` differs from the one that was sent last.
    fn event(&mut self, view: &hearth_raft::State) -> Option<String> {
        let current = leader(view, &self.name);
        let opening = match &self.sent {
            None => format!("retry: {RETRY_MS}\n: watching\n\n"),
            Some(sent) if *sent == current => return None,
            Some(_) => String::new(),
        };
        let (event, data) = match self.sent.insert(current) {
            // Strings and numbers always have a JSON form.
            Some(leader) => ("leader", serde_json::to_string(leader).unwrap_or_default()),
            None => ("vacant", "{}".to_owned()),
        };
        Some(format!("{opening}event: {event}\nid: {}\ndata: {data}\n\n", view.revision()))
    }
}
