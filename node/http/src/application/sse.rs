//! Sends the results of a live query as server-sent events.

use std::convert::Infallible;
use std::panic::AssertUnwindSafe;

use axum::Extension;
use axum::body::to_bytes;
use axum::http::HeaderValue;
use axum::http::header::CONTENT_TYPE;
use axum::response::sse::{Event, KeepAlive};
use axum::response::{IntoResponse, Response, Sse};
use futures_util::stream::{self, Stream, StreamExt};
use hearthdb_server::request::streams::IsStream;
use hearthdb_store::{Error, QueryResult, Result};
use serde::Serialize;

use crate::response::{EVENT_STREAM, X_ACCEL_BUFFERING};

/// Returns a response that sends the results of a [live query](hearthdb_store::Store::live) as
/// server-sent events, which a browser reads with `EventSource`.
///
/// Each result is an event with its revision as the `id`, and its value in JSON as the `data`. An error
/// ends the stream with an event named `error`, whose data is the problem details object that a handler
/// would have sent. An idle stream has a comment every 15 seconds, so that proxies keep it open.
pub fn sse<R: Serialize>(
    results: impl Stream<Item = Result<QueryResult<R>>> + Send + 'static,
) -> Response {
    let events = Box::pin(AssertUnwindSafe(results).catch_unwind().map(|result| {
        let result = result.map_err(|_| Error::internal("a live query panicked"))?;
        let QueryResult { value, revision, .. } = result?;
        let json = serde_json::to_string(&value).map_err(Error::internal)?;
        Ok(Event::default().id(revision.to_string()).data(json))
    }));
    let until_error = stream::unfold(Some(events), |events| async move {
        let mut events = events?;
        Some(match events.next().await? {
            Ok(event) => (Ok::<_, Infallible>(event), Some(events)),
            Err(error) => (Ok(Box::pin(error_event(error)).await), None),
        })
    });
    let headers =
        [(CONTENT_TYPE, EVENT_STREAM), (X_ACCEL_BUFFERING, HeaderValue::from_static("no"))];
    let body = Sse::new(until_error).keep_alive(KeepAlive::new());
    (headers, Extension(IsStream), body).into_response()
}

/// The response of an error keeps its private details from the client, and logs them.
async fn error_event(error: Error) -> Event {
    let body = error.into_response().into_body();
    // A body that is in memory cannot fail.
    let json = to_bytes(body, usize::MAX).await.unwrap_or_default();
    Event::default().event("error").data(String::from_utf8_lossy(&json).trim_end())
}
