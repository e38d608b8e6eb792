//! Sends the results of a live query as server-sent events.

use std::convert::Infallible;
use std::panic::AssertUnwindSafe;

use axum::Extension;
use axum::http::HeaderValue;
use axum::http::header::CONTENT_TYPE;
use axum::response::sse::{Event, KeepAlive};
use axum::response::{IntoResponse, Response, Sse};
use futures_util::stream::{self, Stream, StreamExt};
use hearthdb_api::error::ProblemDetails;
use hearthdb_monitoring::logs::current_request_id;
use hearthdb_server::request::streams::IsStream;
use hearthdb_store::backend::UnloggedError;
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
    let request_id = current_request_id();
    let events = AssertUnwindSafe(results).catch_unwind().map(move |result| {
        let result = result.unwrap_or_else(|_| Err(Error::internal("it panicked")));
        result.and_then(result_event).map_err(|error| error_event(&error, request_id.as_ref()))
    });
    let until_error = stream::unfold(Some(Box::pin(events)), |events| async move {
        let mut events = events?;
        Some(match events.next().await? {
            Ok(event) => (Ok::<_, Infallible>(event), Some(events)),
            Err(last) => (Ok(last), None),
        })
    });
    let headers =
        [(CONTENT_TYPE, EVENT_STREAM), (X_ACCEL_BUFFERING, HeaderValue::from_static("no"))];
    let body = Sse::new(until_error).keep_alive(KeepAlive::new());
    (headers, Extension(IsStream), body).into_response()
}

fn result_event<R: Serialize>(result: QueryResult<R>) -> Result<Event> {
    let json = serde_json::to_string(&result.value).map_err(Error::internal)?;
    Ok(Event::default().id(result.revision.to_string()).data(json))
}

/// Like the response of an error, this logs the details that the client must not see.
fn error_event(error: &Error, request_id: Option<&HeaderValue>) -> Event {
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
    Event::default().event("error").data(details.to_json().trim_end())
}
