//! `/v1/backup`: a copy of the entire store, streamed at the pace at which the client reads it.

use std::future::ready;
use std::sync::Arc;

use axum::body::Body;
use axum::http::header::CONTENT_TYPE;
use axum::http::{HeaderMap, StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use futures_util::{StreamExt, stream};
use hearthdb_api::headers::HEARTH_CONFIRM;
#[cfg(test)]
use hearthdb_api::schema::Binary;
use hearthdb_server::chunk_writer::ChunkWriter;
use hearthdb_server::connections::parameters::{Parameters, reject_query};
use hearthdb_server::request::admission::Work;
use hearthdb_server::request::caller::{Caller, Consistency};
use hearthdb_server::request::problem::Problem;
use hearthdb_server::status::backups::announce_download;

#[cfg(test)]
use crate::extract::consistency::ReadQuery;
use crate::extract::consistency::read_view;
use crate::extract::header_flag;
use crate::openapi::errors;

errors!(BackupErrors: InvalidParameter, Overloaded, NoLeader);
errors!(ConfirmErrors: InvalidParameter, NoLeader);

/// Back up the store
///
/// Streams a consistent copy of all data except the membership: keys with their revisions and TTLs,
/// age lists, and the responses cached for idempotency keys. Use `hearth backup restore` to create
/// a new cluster from it. The last line is a checksum. A response without it is incomplete.
#[cfg_attr(test, utoipa::path(
    get, path = "/v1/backup", tag = "cluster", operation_id = "backup",
    params(
        ReadQuery,
        ("omit_damaged" = Option<bool>, Query, description = "Leave out the keys whose values no \
            member can read, instead of aborting. The backup's second line lists them"),
        ("Hearth-Confirm" = Option<bool>, Header, description = "Count this backup only after \
            `POST /v1/backup/confirm`, instead of once it is sent"),
    ),
    responses(
        (status = 200, description = "The backup file. `head -2` shows a summary of its contents",
            body = inline(Binary), content_type = "application/octet-stream",
            headers(("hearth-confirm" = String, description = "Present if the backup counts only \
                after its confirmation"))),
        BackupErrors,
    ),
))]
pub async fn backup(
    caller: Caller,
    uri: Uri,
    request_headers: HeaderMap,
) -> Result<Response, Problem> {
    let [consistency, max_staleness] = Consistency::PARAMETERS;
    let parameters = Parameters::parse(&uri, &[consistency, max_staleness, "omit_damaged"])?;
    let consistency = Consistency::from_parameters(&parameters)?;
    let omits_damaged = parameters.flag("omit_damaged")?;
    let awaits_confirmation = header_flag(&request_headers, "Hearth-Confirm")?.unwrap_or(false);
    let store = caller.store().await?;
    let permit = caller.admit(Work::Backup).await?;
    let (view, headers) = read_view(&caller, consistency, None).await?;
    let (writer, mut chunks) = ChunkWriter::new();
    let backup = store.backup(view).omitting_damaged(omits_damaged);
    let write_task = backup.write(writer);
    let node = Arc::clone(&caller.node);
    // If writing the backup fails, the body is aborted instead of being ended normally.
    let failure = stream::once(async move {
        let _permit = permit;
        let Err(error) = write_task.await else {
            if !awaits_confirmation {
                announce_download(node.store.get()?).await;
            }
            return None;
        };
        tracing::error!(%error, "failed to write a backup");
        Some(Err(error))
    });
    let chunks = stream::poll_fn(move |cx| chunks.poll_recv(cx)).map(Ok);
    let body = Body::from_stream(chunks.chain(failure.filter_map(ready)));
    let confirmation = awaits_confirmation.then_some([(HEARTH_CONFIRM, "true")]);
    Ok((headers, confirmation, [(CONTENT_TYPE, "application/octet-stream")], body).into_response())
}

/// Confirm a backup
///
/// Records that a backup, which was requested with `Hearth-Confirm: true`, is now stored safely. It
/// then counts as the cluster's most recent one. Any node accepts this, even without a leader.
#[cfg_attr(test, utoipa::path(
    post, path = "/v1/backup/confirm", tag = "cluster", operation_id = "backup_confirm",
    responses((status = 204, description = "The backup is recorded"), ConfirmErrors),
))]
pub async fn confirm(caller: Caller, uri: Uri) -> Result<StatusCode, Problem> {
    reject_query(&uri)?;
    announce_download(caller.store().await?).await;
    Ok(StatusCode::NO_CONTENT)
}
