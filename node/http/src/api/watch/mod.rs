//! `/v1/watch`: streams key changes as server-sent events.
//!
//! A stream has no queue. It reads the store's history at the client's pace, and ends with an
//! `overflow` event if unread events are compacted. The cost of a client is therefore bounded, and
//! the events that it receives have no gaps. Streams are mostly idle, so they do not count as
//! in-flight requests ([`admission`](hearthdb_server::request::admission)) and have their own limit,
//! `watch.streams_max`.

mod stream;

use axum::Extension;
use axum::body::Body;
use axum::http::header::CONTENT_TYPE;
use axum::http::{HeaderMap, HeaderValue};
use axum::response::{IntoResponse, Response};
use hearthdb_api::headers::LAST_EVENT_ID;
use hearthdb_server::connections::parameters::{Parameters, invalid_parameter};
use hearthdb_server::request::caller::Caller;
use hearthdb_server::request::problem::{Code, Problem};
use hearthdb_server::request::streams::{IsStream, Listener};
use hearthdb_state::state::event::EventId;

use crate::api::watch::stream::{EventContents, EventStream};
use crate::extract::RequestHead;
use crate::extract::encoding::ValueEncoding;
#[cfg(test)]
use crate::extract::range::RangeQuery;
use crate::extract::range::Selection;
use crate::openapi::errors;
use crate::response::{EVENT_STREAM, X_ACCEL_BUFFERING, data_headers};

errors!(WatchErrors: InvalidKey, InvalidParameter, InvalidHeader, Compacted, KeyTooLong, Overloaded,
    NoLeader, RevisionNotReached);

/// The query parameters of a watch.
#[cfg(test)]
#[derive(utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
pub(crate) struct WatchQuery {
    /// Selects a single key. Cannot be combined with `prefix`, `start` or `end`.
    #[param(min_length = 1)]
    key: Option<String>,
    /// Revision or event ID after which the stream starts. If omitted, the stream starts with the
    /// next write.
    #[param(pattern = "^[0-9]{1,19}(\\.[1-9][0-9]{0,8})?$")]
    after: Option<String>,
    /// Whether to include values in the events.
    #[param(default = true)]
    values: Option<bool>,
    /// Whether to add `previous` to each event that overwrites or removes a key: an object with
    /// the key's earlier `revision`, `created_revision`, `version`, `content_type`, `size` and,
    /// unless `values=false`, `value`.
    #[param(default = false)]
    previous: Option<bool>,
}

/// The header that resumes a stream.
#[cfg(test)]
#[derive(utoipa::IntoParams)]
#[into_params(parameter_in = Header)]
pub(crate) struct LastEventId {
    /// ID of the last event received. Takes precedence over `after` and is valid on any node.
    #[param(rename = "Last-Event-ID", pattern = "^[0-9]{1,19}(\\.[1-9][0-9]{0,8})?$")]
    last_event_id: Option<String>,
}

/// Watch keys
///
/// Streams one server-sent event (`text/event-stream`) for each change to a selected key. Events
/// arrive in revision order, without gaps or duplicates.
///
/// - `put`: an object with `key`, `revision`, `created_revision`, `version`, `created`,
///   `content_type`, `size`, `expires_in_ms` and either `text` or `value`, in base64.
///   `expires_in_ms` is omitted if the key has no TTL, and `session` is added if the key is
///   attached to a session.
/// - `delete` and `expire`: `{"key","revision"}`.
/// - `overflow`: `{"code","detail","resume_after"}`. The client was too slow, and events were
///   compacted before it read them. The stream ends.
/// - `error`: `{"code","retryable","detail"}`. The node is stopping or cannot confirm that it is up
///   to date. The stream ends. Resume on another node.
///
/// Each event has an `id`. To resume an interrupted stream on any node, pass the last `id` in
/// `Last-Event-ID` or as `after`. An idle stream sends a comment and a new `id` every 15 seconds.
#[cfg_attr(test, utoipa::path(
    get, path = "/v1/watch", tag = "keys", operation_id = "watch",
    params(RangeQuery, WatchQuery, ValueEncoding, LastEventId),
    responses(
        (
            status = 200,
            description = "The event stream. It starts after the revision given in the response \
                headers",
            body = String, content_type = "text/event-stream",
            headers(
                (
                    "x-accel-buffering" = String,
                    description = "`no`: tells proxies to forward each event immediately"
                )
            )
        ),
        WatchErrors
    ),
))]
pub async fn watch(
    caller: Caller,
    RequestHead { uri, headers, .. }: RequestHead,
) -> Result<Response, Problem> {
    let known = ["prefix", "key", "start", "end", "after", "values", "text", "previous"];
    let parameters = Parameters::parse(&uri, &known)?;
    let range = Selection::from_query(&uri)?.range;
    let after = resume_after(&parameters, &headers)?;
    let contents = EventContents {
        values: parameters.get("values").is_none() || parameters.flag("values")?,
        encoding: ValueEncoding::from_parameters(&parameters)?,
        previous: parameters.flag("previous")?,
    };
    let permit = caller.node.streams.acquire_on(Listener::Api, caller.principal_name())?;
    let store = caller.store().await?;
    if after.is_none() {
        caller.linearizable_view().await?;
    }
    let mut watcher = store
        .watch(range, after)
        .await
        .map_err(|error| Problem::from_watch_error(error, store.revision()))?;
    caller.check()?;
    let after = watcher.position();
    let mut headers = data_headers(store, after.last_complete_revision());
    headers.insert(CONTENT_TYPE, EVENT_STREAM);
    headers.insert(X_ACCEL_BUFFERING, HeaderValue::from_static("no"));
    let stream = EventStream::new(caller, watcher, after, contents, permit);
    Ok((headers, Extension(IsStream), Body::new(stream)).into_response())
}

/// Returns the position after which the stream starts, if the client specified one.
fn resume_after(parameters: &Parameters, headers: &HeaderMap) -> Result<Option<EventId>, Problem> {
    let after = parameters.get("after").map(str::parse).transpose();
    let after = after.map_err(|reason: String| invalid_parameter(format!("after: {reason}")))?;
    match headers.get(LAST_EVENT_ID).filter(|id| !id.is_empty()) {
        Some(id) => {
            let id = id.to_str().map_err(|_| "not visible ASCII".to_owned()).and_then(str::parse);
            let invalid_header = |reason: String| {
                Problem::new(Code::InvalidHeader, format!("Last-Event-ID: {reason}"))
            };
            id.map(Some).map_err(invalid_header)
        }
        None => Ok(after),
    }
}
