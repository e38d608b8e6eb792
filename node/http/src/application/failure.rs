//! Records the server errors of an application's routes.

use std::time::Duration;

use axum::body::{Body, HttpBody, to_bytes};
use axum::http::StatusCode;
use axum::http::header::{CONTENT_ENCODING, CONTENT_TYPE};
use axum::response::Response;
use futures_util::stream;
use hearthdb_server::connections::request_id::HEARTH_REQUEST_ID;
use hearthdb_server::request::failures::{FailedRequest, Origin};
use hearthdb_store::Error;

use super::Exchange;

/// Maximum size of a body that is logged as the cause.
const CAUSE_BYTES_MAX: usize = 2048;

impl Exchange {
    /// Records a failed `response`, and adds the ID under which it is logged. Without an `error`, the
    /// handler has built the response itself.
    pub(super) async fn record_failure(
        &self,
        route: &str,
        error: Option<Error>,
        elapsed: Duration,
        response: &mut Response,
    ) {
        let status = response.status();
        let cause = match &error {
            Some(error) => error.to_string(),
            None => read_text(response).await.unwrap_or_else(|| {
                "the handler returned this status without a hearth::Error or a text".to_owned()
            }),
        };
        let is_bug = status == StatusCode::INTERNAL_SERVER_ERROR;
        self.connection.server.node.failures.record(&FailedRequest {
            request_id: self.request_id(),
            client: self.client,
            method: self.method.as_str(),
            route,
            status,
            code: error.map(|error| error.response_code().as_str()),
            error: &cause,
            elapsed,
            origin: if is_bug { Origin::Handler } else { Origin::Node },
        });
        response.headers_mut().entry(HEARTH_REQUEST_ID).or_insert_with(|| self.id.clone());
    }
}

/// Returns the body if it is a short text or JSON, as of `(StatusCode::BAD_GATEWAY, error.to_string())`.
async fn read_text(response: &mut Response) -> Option<String> {
    let headers = response.headers();
    let media_type = headers.get(CONTENT_TYPE)?.to_str().ok()?.split(';').next()?;
    let is_text = media_type == "text/plain" || media_type.ends_with("json");
    let bytes = usize::try_from(response.body().size_hint().exact()?).ok()?;
    if !is_text || headers.contains_key(CONTENT_ENCODING) || !(1..=CAUSE_BYTES_MAX).contains(&bytes)
    {
        return None;
    }
    let read = to_bytes(std::mem::take(response.body_mut()), bytes).await;
    let text = read.as_ref().ok().map(|body| String::from_utf8_lossy(body).into_owned());
    *response.body_mut() = match read {
        Ok(body) => body.into(),
        failed => Body::from_stream(stream::iter([failed])),
    };
    text
}
