//! `/v1/elections/{name}`: leader election, implemented as a lock whose holder publishes a value
//! such as its address.

use std::sync::Arc;

use axum::Extension;
use axum::body::Body;
use axum::http::header::CONTENT_TYPE;
use axum::http::{HeaderValue, Uri};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use futures_util::stream;
#[cfg(test)]
use hearthdb_api::locks::AcquiredLock;
use hearthdb_api::locks::ElectionLeader;
#[cfg(test)]
use hearthdb_api::schema::Binary;
#[cfg(test)]
use hearthdb_api::schema::TimeToLive;
use hearthdb_server::connections::parameters::Parameters;
use hearthdb_server::request::caller::Caller;
use hearthdb_server::request::node_state::NodeState;
use hearthdb_server::request::problem::{Code, Problem};
use hearthdb_server::request::streams::{INTERRUPTED_EVENT, IsStream, Listener, StreamPermit};
use hearthdb_state::command::key::KeyRange;
use hearthdb_state::command::op::LOCK_VALUE_BYTES_MAX;
use hearthdb_state::state::locks::{LockEntry, lock_prefix};
use hearthdb_state::watch::watcher::{WatchOutcome, Watcher};

#[cfg(test)]
use crate::api::locks::AcquireErrors;
#[cfg(test)]
use crate::api::locks::ReleaseErrors;
#[cfg(test)]
use crate::api::locks::ReleaseQuery;
use crate::api::locks::request_lock;
use crate::extract::body::{ReceivedBody, receive};
#[cfg(test)]
use crate::extract::write::WriteHeaders;
use crate::extract::{RequestHead, path};
use crate::openapi::errors;
use crate::response::{
    EVENT_STREAM, X_ACCEL_BUFFERING, data_headers, json_line, json_string_bytes,
};

/// Delay before a browser reconnects a broken event stream.
const RETRY_MS: u32 = 1000;

errors!(GetErrors: InvalidParameter, InvalidName, NotElected, Overloaded, NoLeader);

#[cfg(test)]
#[derive(utoipa::IntoParams)]
#[into_params(parameter_in = Path)]
struct ElectionPath {
    /// 1 to 256 bytes of UTF-8, percent-encoded. Slashes need not be encoded
    #[param(min_length = 1, max_length = 256)]
    name: String,
}

/// The query parameters of a campaign request.
#[cfg(test)]
#[derive(utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
pub(crate) struct CampaignQuery {
    /// The session that campaigns. It loses leadership when it closes or expires.
    #[param(minimum = 1)]
    session: u64,
    /// Maximum time to wait for leadership, up to 1 hour, such as `30s`. Candidates are served in
    /// order of arrival. If omitted, the request returns immediately.
    #[param(inline, value_type = Option<TimeToLive>)]
    wait: Option<String>,
    /// Whether to keep the queue entry when the wait times out, so that a retry keeps its position.
    #[param(default = false)]
    keep: Option<bool>,
}

/// The query parameters of a request for the current leader.
#[cfg(test)]
#[derive(utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
pub(crate) struct WatchQuery {
    /// Whether to stream changes as server-sent events. A `leader` event with the same fields is
    /// sent whenever the leader or its value changes, and a `vacant` event when there is no leader.
    #[param(default = false)]
    watch: Option<bool>,
}

/// Campaign for leadership
///
/// The body is the value that the session publishes once it is leader: up to 4,096 bytes of text,
/// such as its address. The leader can update the value by sending the request again. In all other
/// respects an election is a lock: the leader of the election `jobs` holds the lock `jobs`.
#[cfg_attr(test, utoipa::path(
    put, path = "/v1/elections/{name}", tag = "locks", operation_id = "election_stand",
    params(ElectionPath, CampaignQuery, WriteHeaders),
    request_body(
        content = inline(Binary), content_type = "application/octet-stream",
        description = "The value to publish, in UTF-8, with any Content-Type. May be empty"
    ),
    responses(
        (status = 200, description = "The session is the leader", body = AcquiredLock),
        AcquireErrors
    ),
))]
pub(crate) async fn put(
    caller: Caller,
    head: RequestHead,
    body: Body,
) -> Result<Response, Problem> {
    let params = Parameters::parse(&head.uri, &["session", "wait", "keep"])?;
    let ReceivedBody { bytes, reservation } =
        receive(&caller, "value", &head.headers, body, LOCK_VALUE_BYTES_MAX).await?;
    // The value is small, and the number of waits is limited separately, so release the buffer
    // reservation now.
    drop(reservation);
    if std::str::from_utf8(&bytes).is_err() {
        return Err(Problem::new(Code::InvalidBody, "value: not valid UTF-8"));
    }
    let value = Bytes::copy_from_slice(&bytes);
    request_lock(caller, &head, &params, 1, value).await
}

/// Resign from an election
///
/// Gives up leadership, or withdraws a pending campaign. The session stays open.
#[cfg_attr(test, utoipa::path(
    delete, path = "/v1/elections/{name}", tag = "locks", operation_id = "election_resign",
    params(ElectionPath, ReleaseQuery, WriteHeaders),
    responses(
        (status = 204, description = "The session is no longer the leader or a candidate"),
        ReleaseErrors
    ),
))]
pub async fn delete(caller: Caller, head: RequestHead) -> Result<Response, Problem> {
    super::delete(caller, head).await
}

/// Get the leader of an election
#[cfg_attr(test, utoipa::path(
    get, path = "/v1/elections/{name}", tag = "locks", operation_id = "election_get",
    params(ElectionPath, WatchQuery),
    responses(
        (
            status = 200, description = "The current leader",
            content((ElectionLeader = "application/json"), (String = "text/event-stream"))
        ),
        GetErrors
    ),
))]
pub async fn get(caller: Caller, uri: Uri) -> Result<Response, Problem> {
    let params = Parameters::parse(&uri, &["watch"])?;
    let name = path::lock(&uri)?;
    let permit = params
        .flag("watch")?
        .then(|| caller.node.streams.acquire_on(Listener::Api, caller.principal_name()))
        .transpose()?;
    let store = caller.store().await?;
    let view = caller.linearizable_view().await?;
    let mut headers = data_headers(store, view.revision());
    let current = current_leader(&view, &name);
    drop(view);
    let Some(permit) = permit else {
        return match current {
            Some(leader) => {
                let bytes =
                    128 + json_string_bytes(&leader.name) + json_string_bytes(&leader.value);
                let reservation = caller.reserve(bytes).await?;
                Ok((headers, reservation.into_response(&leader)?).into_response())
            }
            None => {
                let problem = Problem::new(
                    Code::NotElected,
                    format!("name: election {name:?} has no leader"),
                );
                Err(problem.with_headers(headers))
            }
        };
    };
    let watcher = store
        .watch(KeyRange::prefix(lock_prefix(&name)), None)
        .await
        .map_err(|error| Problem::from_watch_error(error, store.revision()))?;
    headers.insert(CONTENT_TYPE, EVENT_STREAM);
    headers.insert(X_ACCEL_BUFFERING, HeaderValue::from_static("no"));
    let leaders = LeaderStream {
        name,
        last_sent: None,
        watcher: Some(watcher),
        node: Arc::clone(&caller.node),
        _permit: permit,
    };
    let events = stream::unfold(leaders, |mut leaders| async {
        Some((Ok::<_, !>(leaders.next_event().await?), leaders))
    });
    Ok((headers, Extension(IsStream), Body::from_stream(events)).into_response())
}

fn current_leader(
    view: &hearthdb_state::state::contents::State,
    name: &str,
) -> Option<ElectionLeader> {
    let LockEntry { token, request, .. } = view.lock_entries(name).next()?;
    let value = String::from_utf8_lossy(request.value).into_owned();
    Some(ElectionLeader { name: name.to_owned(), session: request.session, token, value })
}

/// Server-sent events about the leader of one election.
struct LeaderStream {
    name: String,
    /// The state that was sent last; `None` before the first event.
    last_sent: Option<Option<ElectionLeader>>,
    /// `None` after the last event.
    watcher: Option<Watcher>,
    node: Arc<NodeState>,
    _permit: StreamPermit,
}

impl LeaderStream {
    /// Returns the next event or heartbeat, or `None` at the end.
    async fn next_event(&mut self) -> Option<String> {
        let node = Arc::clone(&self.node);
        let store = node.store.get()?;
        let mut watcher = self.watcher.take()?;
        let heartbeat = tokio::time::Instant::now() + node.streams.heartbeat_interval();
        let text = loop {
            let Ok(event) = store.unchecked_view().map(|view| self.change_event(&view)) else {
                return Some(INTERRUPTED_EVENT.to_owned());
            };
            if let Some(event) = event {
                break event;
            }
            match tokio::time::timeout_at(heartbeat, watcher.changed()).await {
                Err(_) => break ": heartbeat\n\n".to_owned(),
                Ok(WatchOutcome::Events) => {}
                // Missed events are harmless, because only the current leader matters.
                Ok(WatchOutcome::Overflow) => {
                    match store.watch(KeyRange::prefix(lock_prefix(&self.name)), None).await {
                        Ok(new) => watcher = new,
                        Err(_) => return Some(INTERRUPTED_EVENT.to_owned()),
                    }
                }
                Ok(WatchOutcome::Stopped | WatchOutcome::Stale) => {
                    return Some(INTERRUPTED_EVENT.to_owned());
                }
            }
        };
        self.watcher = Some(watcher);
        Some(text)
    }

    /// Returns an event if the leader in `view` differs from the one that was sent last.
    fn change_event(&mut self, view: &hearthdb_state::state::contents::State) -> Option<String> {
        let current = current_leader(view, &self.name);
        let preamble = match &self.last_sent {
            None => format!("retry: {RETRY_MS}\n: watching\n\n"),
            Some(sent) if *sent == current => return None,
            Some(_) => String::new(),
        };
        let (event, data) = match self.last_sent.insert(current) {
            Some(leader) => ("leader", json_line(leader)),
            None => ("vacant", "{}".to_owned()),
        };
        Some(format!("{preamble}event: {event}\nid: {}\ndata: {data}\n\n", view.revision()))
    }
}
