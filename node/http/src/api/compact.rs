//! `/v1/compact`: discards history ahead of the automatic compaction, or suspends that.

use std::time::Duration;

use axum::Json;
use axum::body::Body;
use axum::http::Uri;
use axum::response::{IntoResponse, Response};
use hearthdb_api::history::HistoryStatus;
use hearthdb_api::kv::{CompactRequest, CompactResponse};
#[cfg(test)]
use hearthdb_api::schema::TimeToLive;
use hearthdb_raft::ReadError;
use hearthdb_server::connections::parameters::{Parameters, invalid_parameter, reject_query};
use hearthdb_server::request::caller::Caller;
use hearthdb_server::request::problem::{Code, Problem};
use hearthdb_state::command::context::WriteContext;
use hearthdb_state::command::op::Op;
use hearthdb_state::command::reply::Reply;

use crate::api::history;
use crate::extract::RequestHead;
use crate::extract::body::{invalid_body, receive_json};
#[cfg(test)]
use crate::extract::write::WriteHeaders;
use crate::extract::write::WriteOptions;
use crate::openapi::errors;

errors!(CompactErrors: InvalidParameter, InvalidHeader, InvalidBody, FutureRevision, HistoryHeld,
    LockLost, BodyTooLarge, IdempotencyKeyReused, IdempotencyFull, Overloaded, NoLeader, OutcomeUnknown);

errors!(HoldErrors: InvalidParameter, LevelTooLow, Overloaded, NoLeader, OutcomeUnknown);

/// The duration of a hold by default, and at most. A hold that is forgotten must end.
const HOLD_DEFAULT: Duration = Duration::from_hours(24);
const HOLD_MAX: Duration = Duration::from_hours(30 * 24);

/// The query parameters of a hold.
#[cfg(test)]
#[derive(utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
pub(crate) struct HoldQuery {
    /// The time from now on for which the hold lasts, from 1 second to 30 days. Defaults to 24 hours.
    #[param(inline, value_type = Option<TimeToLive>)]
    ttl: Option<String>,
}

/// Hold the history
///
/// Suspends the compaction by age, and lets the history grow to three quarters of the disk space that
/// is free or holds history. It replaces an earlier hold. Only a lack of space, or a compaction with
/// `override_hold`, then discards history.
#[cfg_attr(test, utoipa::path(
    put, path = "/v1/compact/hold", tag = "keys", operation_id = "kv_hold_history",
    params(HoldQuery),
    responses((status = 200, description = "The history is held", body = HistoryStatus), HoldErrors),
))]
pub(crate) async fn hold(caller: Caller, uri: Uri) -> Result<Json<HistoryStatus>, Problem> {
    let ttl = Parameters::parse(&uri, &["ttl"])?.duration("ttl")?.unwrap_or(HOLD_DEFAULT);
    if !(Duration::from_secs(1)..=HOLD_MAX).contains(&ttl) {
        return Err(invalid_parameter(format!("ttl: {ttl:?}. Use one second to 30 days")));
    }
    set_hold(&caller, ttl).await
}

/// Release the history
///
/// Ends a hold, if there is one. The history then returns to its limits, and a compaction that an etcd
/// client has requested meanwhile takes effect.
#[cfg_attr(test, utoipa::path(
    delete, path = "/v1/compact/hold", tag = "keys", operation_id = "kv_release_history",
    responses((status = 200, description = "There is no hold", body = HistoryStatus), HoldErrors),
))]
pub(crate) async fn release(caller: Caller, uri: Uri) -> Result<Json<HistoryStatus>, Problem> {
    reject_query(&uri)?;
    set_hold(&caller, Duration::ZERO).await
}

async fn set_hold(caller: &Caller, ttl: Duration) -> Result<Json<HistoryStatus>, Problem> {
    let op = Op::HoldHistory { ttl_ms: ttl.as_millis().try_into().unwrap_or(u64::MAX) };
    caller.write(&op, &mut WriteContext::default(), None).await?;
    let view = caller.linearizable_view().await?;
    Ok(Json(history::status(caller.store().await?, &view)))
}

/// Compact the history
///
/// Discards the history before `revision` on every member. Earlier revisions can no longer be read,
/// and watches can no longer resume from them. Current keys are not affected. This is rarely
/// needed, because the cluster compacts by itself (`history.retention`, `history.bytes_max`).
/// It is refused during a hold, unless it has `override_hold`.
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
    let CompactRequest { revision, override_hold } = receive_json(&caller, &head, body).await?;
    if revision == 0 {
        return Err(invalid_body("revision: must be at least 1"));
    }
    // The state machine also rejects a future revision, but does not report the oldest one.
    let view = caller.linearizable_view().await?;
    let (oldest, newest) = (view.compacted_revision().max(1), view.revision());
    let is_held = view.history_hold_ms(caller.store().await?.now_ms()).is_some();
    drop(view);
    if revision > newest {
        return Err(Problem::from(ReadError::FutureRevision {
            requested: revision,
            oldest,
            newest,
        }));
    }
    let held = || {
        let detail = format!(
            "the history before revision {revision} is held. End the hold with DELETE \
             /v1/compact/hold, or set override_hold"
        );
        Problem::new(Code::HistoryHeld, detail)
    };
    if override_hold {
        options.context.override_hold();
    } else if is_held && revision > oldest {
        // A leader of release 0.7.0 does not check this.
        return Err(held());
    }
    let (written, headers) = options.write(&caller, &Op::compact(revision)).await?;
    let Reply::Compacted { revision: oldest_revision } = written.reply else {
        return Err(Problem::unexpected_response());
    };
    if oldest_revision < revision {
        return Err(held());
    }
    Ok((headers, Json(CompactResponse { oldest_revision })).into_response())
}
