//! `POST /v1/compact`: discards history ahead of the automatic compaction.

use axum::Json;
use axum::body::Body;
use axum::response::{IntoResponse, Response};
use hearthdb_api::kv::{CompactRequest, CompactResponse};
use hearthdb_raft::{Op, ReadError, Reply};
use hearthdb_server::connections::parameters::reject_query;
use hearthdb_server::request::caller::Caller;
use hearthdb_server::request::problem::Problem;

use crate::extract::RequestHead;
use crate::extract::body::{invalid_body, receive_json};
use crate::extract::write::WriteOptions;
use crate::openapi::errors;

#[cfg(test)]
use crate::extract::write::WriteHeaders;

errors!(CompactErrors: InvalidParameter, InvalidHeader, InvalidBody, FutureRevision, LockLost,
    BodyTooLarge, IdempotencyKeyReused, IdempotencyFull, Overloaded, NoLeader, OutcomeUnknown);

/// Compact the history
///
/// Discards the history before `revision` on every member. Earlier revisions can no longer be read,
/// and watches can no longer resume from them. Current keys are not affected. This is rarely
/// needed, because the cluster compacts by itself (`history.retention`, `history.bytes_max`).
#[cfg_attr(test, utoipa::path(
    post, path = "/v1/compact", tag = "keys", operation_id = "kv_compact",
    params(WriteHeaders),
    request_body = CompactRequest,
    responses(
        (status = 200, description = "The history was compacted", body = CompactResponse),
        CompactErrors
    ),
))]
pub(crate) async fn compact(
    caller: Caller,
    head: RequestHead,
    body: Body,
) -> Result<Response, Problem> {
    reject_query(&head.uri)?;
    let mut options = WriteOptions::new(&head)?;
    let CompactRequest { revision } = receive_json(&caller, &head, body).await?;
    if revision == 0 {
        return Err(invalid_body("revision: must be at least 1"));
    }
    // The state machine also rejects a future revision, but does not report the oldest one.
    let view = caller.linearizable_view().await?;
    let (oldest, newest) = (view.compacted_revision().max(1), view.revision());
    drop(view);
    if revision > newest {
        return Err(Problem::from(ReadError::FutureRevision {
            requested: revision,
            oldest,
            newest,
        }));
    }
    let (written, headers) = options.write(&caller, &Op::compact(revision)).await?;
    let Reply::Compacted { revision: oldest_revision } = written.reply else {
        return Err(Problem::unexpected_response());
    };
    Ok((headers, Json(CompactResponse { oldest_revision })).into_response())
}
