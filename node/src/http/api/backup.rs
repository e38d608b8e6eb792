//! `/v1/backup`: a copy of the entire store, streamed at the pace at which the client reads it.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use axum::body::Body;
use axum::http::header::CONTENT_TYPE;
use axum::http::{HeaderValue, Uri};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use hearth_api::schema::Binary;
use hyper::body::{Body as HttpBody, Frame};
use tokio::sync::mpsc;

use crate::backups::s3::ChunkWriter;
use crate::http::extract::consistency::{ReadQuery, read_view};
use crate::http::openapi::errors;
use crate::request::admission::Work;
use crate::request::budget::Permit;
use crate::request::caller::{Caller, Consistency};
use crate::request::problem::Problem;
use crate::server::parameters::Parameters;

errors!(BackupErrors: InvalidParameter, Overloaded, NoLeader);

/// Back up the store
///
/// Streams a consistent copy of all data except the membership: keys with their revisions and TTLs,
/// age lists, and the responses cached for idempotency keys. Use `hearth backup restore` to create
/// a new cluster from it. The last line is a checksum. A response without it is incomplete.
#[utoipa::path(
    get, path = "/v1/backup", tag = "cluster", operation_id = "backup",
    params(
        ReadQuery,
        ("omit_damaged" = Option<bool>, Query, description = "Leave out the keys whose values no \
            member can read, instead of aborting. The backup's second line lists them"),
    ),
    responses(
        (status = 200, description = "The backup file. `head -2` shows a summary of its contents",
            body = inline(Binary), content_type = "application/octet-stream"),
        BackupErrors,
    ),
)]
pub(crate) async fn backup(caller: Caller, uri: Uri) -> Result<Response, Problem> {
    let [consistency, max_staleness] = Consistency::PARAMETERS;
    let parameters = Parameters::parse(&uri, &[consistency, max_staleness, "omit_damaged"])?;
    let consistency = Consistency::from_parameters(&parameters)?;
    let omits_damaged = parameters.flag("omit_damaged")?;
    let store = caller.store().await?;
    let permit = caller.admit(Work::Backup).await?;
    let (view, mut headers) = read_view(&caller, consistency, None).await?;
    let (writer, chunks) = ChunkWriter::new();
    let backup = store.backup(view).omitting_damaged(omits_damaged);
    let write_task = Some(Box::pin(backup.write(writer)) as BoxFuture<'static, _>);
    headers.insert(
        CONTENT_TYPE,
        HeaderValue::from_static("application/octet-stream"),
    );
    Ok((
        headers,
        Body::new(BackupBody {
            chunks,
            write_task,
            _permit: permit,
        }),
    )
        .into_response())
}

/// The response body. If writing the backup fails, the body is aborted instead of being ended
/// normally.
struct BackupBody {
    chunks: mpsc::Receiver<Bytes>,
    /// Resolves after the last chunk. `None` once it has resolved.
    write_task: Option<BoxFuture<'static, io::Result<()>>>,
    _permit: Permit,
}

impl HttpBody for BackupBody {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, io::Error>>> {
        if let Some(chunk) = ready!(self.chunks.poll_recv(cx)) {
            return Poll::Ready(Some(Ok(Frame::data(chunk))));
        }
        let Some(write_task) = &mut self.write_task else {
            return Poll::Ready(None);
        };
        let result = ready!(write_task.as_mut().poll(cx));
        self.write_task = None;
        Poll::Ready(result.err().map(|error| {
            tracing::error!(%error, "failed to write a backup");
            Err(error)
        }))
    }
}
