//! `/v1/backup`: a copy of the whole store, written as its client takes it.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use axum::body::Body;
use axum::http::header::CONTENT_TYPE;
use axum::http::{HeaderValue, Uri};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use hyper::body::{Body as HttpBody, Frame};
use tokio::sync::{OwnedSemaphorePermit, mpsc};

use crate::backups::s3::ChunkWriter;
use crate::http::openapi::errors;
use crate::http::problem::Problem;
use crate::http::request::caller::Caller;
use crate::http::request::consistency::{Consistency, ReadQuery, view};

errors!(BackupErrors: InvalidParameter, Overloaded, NoLeader);

/// Back up the store
///
/// A consistent copy of everything but the members: keys with their revisions and times to live, ages, and the answers
/// under idempotency keys. `hearth backup restore` makes a new cluster of it. The last line is a checksum: an answer
/// without it is incomplete.
#[utoipa::path(
    get, path = "/v1/backup", tag = "cluster", operation_id = "backup",
    params(ReadQuery),
    responses(
        (status = 200, description = "The backup; `head -2` shows what it holds",
            body = String, content_type = "application/octet-stream"),
        BackupErrors,
    ),
)]
pub(crate) async fn backup(caller: Caller, uri: Uri) -> Result<Response, Problem> {
    let consistency = Consistency::from_query(&uri)?;
    let store = caller.store().await?;
    let place = store.enter_backup()?;
    let (view, mut headers) = view(&caller, consistency).await?;
    let (writer, pieces) = ChunkWriter::new();
    let written = Some(Box::pin(store.backup(view).write(writer)) as BoxFuture<'static, _>);
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/octet-stream"));
    Ok((headers, Body::new(Answer { pieces, written, _place: place })).into_response())
}

/// The body. It breaks off, and is not ended, when the backup could not be written.
struct Answer {
    pieces: mpsc::Receiver<Bytes>,
    /// Resolves behind the last piece; `None` when it has.
    written: Option<BoxFuture<'static, io::Result<()>>>,
    _place: OwnedSemaphorePermit,
}

impl HttpBody for Answer {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, io::Error>>> {
        if let Some(piece) = ready!(self.pieces.poll_recv(cx)) {
            return Poll::Ready(Some(Ok(Frame::data(piece))));
        }
        let Some(written) = &mut self.written else { return Poll::Ready(None) };
        let result = ready!(written.as_mut().poll(cx));
        self.written = None;
        Poll::Ready(result.err().map(|error| {
            tracing::error!(%error, "a backup was not written");
            Err(error)
        }))
    }
}
