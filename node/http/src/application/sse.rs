//! Sends the results of a live query as server-sent events.

use std::hash::{BuildHasher, RandomState};
use std::panic::AssertUnwindSafe;
use std::sync::LazyLock;
use std::time::Duration;

use axum::Extension;
use axum::body::Body;
use axum::http::HeaderValue;
use axum::http::header::{CACHE_CONTROL, CONTENT_TYPE};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::ready;
use futures_util::stream::{self, Stream, StreamExt, TryStreamExt};
use hearthdb_api::error::ProblemDetails;
use hearthdb_monitoring::logs::current_request_id;
use hearthdb_server::request::problem::Problem;
use hearthdb_server::request::streams::{EventBuffers, IsStream};
use hearthdb_server::transactions::local_store::LocalStore;
use hearthdb_store::backend::UnloggedError;
use hearthdb_store::{Error, QueryResult, Result, SharedResult};
use serde::Serialize;

use crate::response::{EVENT_STREAM, X_ACCEL_BUFFERING};

/// `live.js` and the files in `cluster/application` rely on this.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(5);
/// `EventSource` hides a comment, and an event without data.
const HEARTBEAT: Bytes = Bytes::from_static(b"event: heartbeat\ndata: {}\n\n");

/// Returns a response that sends the results of a [live query](hearthdb_store::Store::live) as
/// server-sent events. A page reads them with [`live_script`], or with `EventSource`.
///
/// | Event | `data` | Sent |
/// |---|---|---|
/// | unnamed | the value in JSON, with its [position](QueryResult::position) as the `id` | for each result, unless its JSON equals the last |
/// | `heartbeat` | `{}` | after five seconds without an event |
/// | `error` | the problem details that a handler would have sent | as the last event |
///
/// Results over 32 KiB that are shared or not read yet may take half of `http.buffer_bytes_max`. A further
/// one is the error `overloaded`. If the first result is an error, the response is that error.
pub fn sse(results: impl Stream<Item = Result<impl LiveResult>> + Send + 'static) -> Response {
    let buffers = LocalStore::event_buffers_of_handler();
    let mut last_hash = None;
    let changes = results.try_filter_map(move |result| {
        let event = result.encode(buffers.as_ref()).map(|(data, hash)| {
            let is_new = last_hash.replace(hash) != Some(hash);
            is_new.then(|| (result.position(), data))
        });
        ready(event)
    });
    let mut changes = AssertUnwindSafe(changes)
        .catch_unwind()
        .map(|result| result.unwrap_or_else(|_| Err(Error::internal("it panicked"))))
        .fuse()
        .boxed();
    let first = match changes.next().now_or_never().flatten().transpose() {
        Ok(first) => first.map(Ok),
        Err(error) => return error.into_response(),
    };

    let request_id = current_request_id();
    let changes = Some(stream::iter(first).chain(changes));
    let events = stream::unfold((changes, request_id), |(changes, request_id)| async move {
        let mut changes = changes?;
        let (chunks, rest) = match tokio::time::timeout(HEARTBEAT_INTERVAL, changes.next()).await {
            Err(_) => (vec![HEARTBEAT], Some(changes)),
            // The ID is a chunk of its own, because the subscribers of one value may have different ones.
            Ok(Some(Ok((id, data)))) => (vec![format!("id: {id}\n").into(), data], Some(changes)),
            Ok(Some(Err(error))) => (vec![error_event(&error, request_id.as_ref())], None),
            Ok(None) => return None,
        };
        Some((stream::iter(chunks), (rest, request_id)))
    });
    let headers = [
        (CONTENT_TYPE, EVENT_STREAM),
        (CACHE_CONTROL, HeaderValue::from_static("no-cache")),
        (X_ACCEL_BUFFERING, HeaderValue::from_static("no")),
    ];
    let body = Body::from_stream(events.flatten().map(Ok::<_, !>));
    (headers, Extension(IsStream), body).into_response()
}

/// A handler that serves a JavaScript module for pages that follow an [`sse`] response. The module
/// reconnects after any failure, and reports when the page is stale.
///
/// ```
/// let router: axum::Router = axum::Router::new().route("/live.js", axum::routing::get(hearth::live_script));
/// ```
///
/// ```js
/// import { live } from "/live.js";
/// live("/topics/rust", { onResult: render, onStale: showWarning });
/// ```
///
/// The guide is `docs/applications/live-queries.md` in the repository.
pub async fn live_script() -> Response {
    let headers = [(CONTENT_TYPE, "text/javascript; charset=utf-8"), (CACHE_CONTROL, "no-cache")];
    (headers, include_str!("live.js")).into_response()
}

/// An item that [`sse`] can send: a [`QueryResult`] or a [`SharedResult`] of a `Serialize` type.
pub trait LiveResult {
    #[doc(hidden)]
    fn position(&self) -> String;
    /// Returns the event without its ID, and a hash of that.
    #[doc(hidden)]
    fn encode(&self, buffers: Option<&EventBuffers>) -> Result<(Bytes, u64)>;
}

impl<R: Serialize> LiveResult for QueryResult<R> {
    fn position(&self) -> String {
        self.position()
    }

    fn encode(&self, buffers: Option<&EventBuffers>) -> Result<(Bytes, u64)> {
        encode(&self.value, buffers)
    }
}

impl<R: Serialize> LiveResult for SharedResult<R> {
    fn position(&self) -> String {
        self.position()
    }

    fn encode(&self, buffers: Option<&EventBuffers>) -> Result<(Bytes, u64)> {
        self.encoding(|| encode(self.value(), buffers))
    }
}

fn encode(value: &impl Serialize, buffers: Option<&EventBuffers>) -> Result<(Bytes, u64)> {
    // Its key is random, so a writer cannot choose two values with one hash.
    static HASHER: LazyLock<RandomState> = LazyLock::new(RandomState::new);

    let mut event = b"data: ".to_vec();
    serde_json::to_writer(&mut event, value).map_err(Error::internal)?;
    // A `RawValue` may have line breaks, which would end the data. In JSON, they are only white space.
    for index in Vec::from_iter(memchr::memchr2_iter(b'\n', b'\r', &event)) {
        event[index] = b' ';
    }
    event.extend(b"\n\n");
    let hash = HASHER.hash_one(&event);
    match buffers {
        Some(buffers) => Ok((buffers.charge(event).map_err(Problem::into_public_error)?, hash)),
        None => Ok((event.into(), hash)),
    }
}

/// Like the response of an error, this logs the details that the client must not see.
fn error_event(error: &Error, request_id: Option<&HeaderValue>) -> Bytes {
    let request_id = request_id.and_then(|id| id.to_str().ok()).unwrap_or_default();
    if let Some(unlogged) = error.clone().into_response().extensions_mut().remove::<UnloggedError>()
    {
        unlogged.log(request_id, "live query");
    }
    let details = ProblemDetails {
        retryable: error.is_retryable(),
        request_id: request_id.into(),
        ..ProblemDetails::new(error.response_code(), error.detail())
    };
    format!("event: error\ndata: {}\n\n", details.to_json().trim_end()).into()
}
