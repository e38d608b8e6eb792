//! `/v1/watch?prefix=`: changes of keys as they happen, as server-sent events.
//!
//! A stream has no queue: it reads the store's history at the pace of its client, and ends with an
//! `overflow` when that has passed over it. So what a client costs is bounded, and what it got is without
//! gaps. Streams are not counted as requests at work ([`admission`](crate::http::app::admission)): they wait most of the
//! time, and have a bound of their own, `watch.streams_max`.

mod stream;

use std::sync::Arc;

use axum::Extension;
use axum::body::Body;
use axum::http::header::CONTENT_TYPE;
use axum::http::{HeaderMap, HeaderName, HeaderValue};
use axum::response::{IntoResponse, Response};
use hearth_raft::EventId;
use utoipa::IntoParams;

use crate::http::answer::{X_ACCEL_BUFFERING, data_headers};
use crate::http::api::watch::stream::EventStream;
use crate::http::app::streams::IsStream;
use crate::http::openapi::errors;
use crate::http::problem::{Code, Problem};
use crate::http::request::caller::Caller;
use crate::http::request::parameters::{Parameters, invalid};
use crate::http::request::{RequestHead, path};

const LAST_EVENT_ID: HeaderName = HeaderName::from_static("last-event-id");

errors!(WatchErrors: InvalidParameter, InvalidHeader, Compacted, KeyTooLong, Overloaded, NoLeader, RevisionNotReached);

/// The query of a stream.
#[derive(IntoParams)]
#[into_params(parameter_in = Query)]
#[allow(dead_code, reason = "says what is accepted; the parser refuses unknown and doubled parameters")]
pub(crate) struct WatchQuery {
    /// What the keys begin with, up to 1,024 bytes; without it, all keys.
    #[param(max_length = 1024)]
    prefix: Option<String>,
    /// A revision, or the id of an event, behind which the stream begins; without it, with what is written
    /// from now on.
    #[param(pattern = "^[0-9]{1,19}(\\.[1-9][0-9]{0,8})?$")]
    after: Option<String>,
    /// Whether to give the values too.
    #[param(default = true)]
    values: Option<bool>,
}

/// The header with which a stream is resumed.
#[derive(IntoParams)]
#[into_params(parameter_in = Header)]
#[allow(dead_code, reason = "says what is accepted; hearth_raft parses it")]
pub(crate) struct LastEventId {
    /// The id that came last; goes before `after`. Any node takes it.
    #[param(rename = "Last-Event-ID", pattern = "^[0-9]{1,19}(\\.[1-9][0-9]{0,8})?$")]
    last_event_id: Option<String>,
}

/// Watch keys
///
/// A stream of server-sent events (`text/event-stream`), one for each change of the keys that begin with
/// `prefix`, in the order of the log, none left out and none twice.
///
/// - `put`: `{"key","revision","created_revision","created","content_type","size","expires_in_ms","value"}`,
///   the value in base64; without `expires_in_ms` when the key stays, and with `session` when it goes away with one.
/// - `delete` and `expire`: `{"key","revision"}`.
/// - `overflow`: `{"code","detail","resume_after"}`. The client was so slow that events are gone; the
///   stream ends.
/// - `error`: `{"code","retryable","detail"}`. The node is stopping or cannot confirm that it is current; the
///   stream ends. Resume on another node.
///
/// Each event has an `id`. A stream that broke off is resumed with it, on any node, in `Last-Event-ID` or as
/// `after`. A quiet stream sends a comment and a new `id` every 15 seconds.
#[utoipa::path(
    get, path = "/v1/watch", tag = "keys", operation_id = "watch",
    params(WatchQuery, LastEventId),
    responses(
        (status = 200, description = "The events; the revision is that behind which the stream begins",
            body = String, content_type = "text/event-stream",
            headers(("x-accel-buffering" = String, description = "`no`: proxies pass each event on at once"))),
        WatchErrors,
    ),
)]
pub(crate) async fn watch(
    caller: Caller,
    RequestHead { uri, headers, .. }: RequestHead,
) -> Result<Response, Problem> {
    let given = Parameters::of(&uri, &["prefix", "after", "values"])?;
    let prefix = path::not_too_long("prefix", given.get("prefix").unwrap_or_default().to_owned())?;
    let after = resume_after(&given, &headers)?;
    let values = given.get("values").is_none() || given.flag("values")?;
    let place = caller.app.streams.enter(caller.name())?;
    let store = caller.store().await?;
    if after.is_none() {
        caller.linearizable_view().await?;
    }
    let mut watcher = store.watch(&prefix, after).await?;
    caller.revalidate()?;
    let after = watcher.position();
    let mut headers = data_headers(store, after.whole_revision());
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("text/event-stream"));
    headers.insert(X_ACCEL_BUFFERING, HeaderValue::from_static("no"));
    let stream = EventStream::new(Arc::clone(&caller.app), watcher, after, values, place);
    Ok((headers, Extension(IsStream), Body::new(stream)).into_response())
}

/// Where the stream is to begin, when the client says.
fn resume_after(given: &Parameters, headers: &HeaderMap) -> Result<Option<EventId>, Problem> {
    let after = given.get("after").map(str::parse).transpose();
    let after = after.map_err(|what: String| invalid(format!("after: {what}")))?;
    match headers.get(LAST_EVENT_ID).filter(|id| !id.is_empty()) {
        Some(id) => {
            let id = id.to_str().map_err(|_| "not visible ASCII".to_owned()).and_then(str::parse);
            let wrong = |what: String| Problem::new(Code::InvalidHeader, format!("Last-Event-ID: {what}"));
            id.map(Some).map_err(wrong)
        }
        None => Ok(after),
    }
}
