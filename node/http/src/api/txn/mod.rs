//! `POST /v1/txn`: atomic, conditional operations on multiple keys.
//!
//! A value is given either as text in `text` or as base64 in `value`.

pub(crate) mod operation;
mod range;
pub(crate) mod request;

use axum::Extension;
use axum::body::Body;
use axum::http::HeaderValue;
use axum::response::{IntoResponse, Response};
use hearthdb_api::headers::HEARTH_BUSY;
use hearthdb_api::txn::{KeyValue, TxnOpResult, TxnResponse};
use hearthdb_model::level::LEVEL_OLDEST;
use hearthdb_model::limits::TRANSACTION_BYTES_MAX;
use hearthdb_raft::RaftStore;
use hearthdb_server::audit::deleted_ranges;
use hearthdb_server::request::caller::Caller;
use hearthdb_server::request::pacer::Cost;
use hearthdb_server::request::problem::{Code, Problem, check_txn_size};
use hearthdb_state::command::key::KeyRange;
use hearthdb_state::command::op::{CACHED_READ_BYTES_MAX, Op, TXN_READ_BYTES_MAX, Txn, TxnOp};
use hearthdb_state::command::reply::{Reply, TxnError, TxnResult};
use hearthdb_state::state::policy::Action;
#[cfg(test)]
use request::TxnRequest;

use crate::exchange::AuditSlot;
use crate::extract::body::{ReceivedBody, receive};
use crate::extract::encoding::ValueEncoding;
#[cfg(test)]
use crate::extract::write::WriteHeaders;
use crate::extract::write::WriteOptions;
use crate::extract::{RequestHead, session};
use crate::openapi::errors;
use crate::response::AuditObject;

/// Maximum size of a transaction's request body. It fits the largest commit of a remote store, in Base64 and JSON.
pub(crate) const BODY_BYTES_MAX: usize = 2 * TRANSACTION_BYTES_MAX;
/// Memory for one operation and its result, excluding the key and the value.
pub(crate) const OPERATION_BYTES: usize = 1024;
/// Memory for one condition, excluding the key and the value.
pub(crate) const CONDITION_BYTES: usize = 256;

errors!(ApplyErrors: InvalidParameter, InvalidHeader, InvalidBody, NotAnInteger, IntegerOverflow,
    OutOfBounds, KeyNotFound, PrefixTooLarge, Duplicate,
    BodyTooLarge, ResultTooLarge, KeyTooLong, IdempotencyKeyReused, IdempotencyFull, Overloaded,
    NoLeader, OutcomeUnknown, StorageFull, LockLost, SessionNotFound, SessionFull);

/// Apply a transaction
///
/// Atomically applies `then` if all conditions hold, and `else` otherwise. Each operation sees the
/// effects of earlier ones. The errors `not_an_integer`, `integer_overflow`, `out_of_bounds`,
/// `key_not_found` and `result_too_large` identify the failing operation, and mean that nothing was
/// applied.
#[cfg_attr(test, utoipa::path(
    post, path = "/v1/txn", tag = "keys", operation_id = "txn_apply",
    params(ValueEncoding, WriteHeaders),
    request_body(content = TxnRequest, description = "At most 8 MiB"),
    responses(
        (status = 200, description = "The transaction was applied", body = TxnResponse,
            headers(("hearth-busy" = String, description = "Present if the transaction is large \
                and the cluster also serves other requests, which wait while it is applied"))),
        ApplyErrors
    ),
))]
pub(crate) async fn apply(
    caller: Caller,
    Extension(AuditSlot(audit)): Extension<AuditSlot>,
    head: RequestHead,
    body: Body,
) -> Result<Response, Problem> {
    let encoding = ValueEncoding::from_query(&head.uri)?;
    let store = caller.store().await?;
    let ReceivedBody { bytes, mut reservation } =
        receive(&caller, "body", &head.headers, body, BODY_BYTES_MAX).await?;
    let (txn, keys) = request::parse(&bytes)?;
    authorize(&caller, &txn, &keys).await?;
    if txn.level_for_size() > LEVEL_OLDEST {
        check_txn_size(&txn, caller.linearizable_view().await?.feature_level())?;
    }
    let mut options = WriteOptions::new(&head)?;

    let operations = || txn.then.iter().chain(&txn.or_else);
    if let Some(ranges) = deleted_ranges(operations()) {
        audit.get_or_init(|| ranges);
    }
    let gets: Vec<&[u8]> = operations()
        .filter_map(|op| if let TxnOp::Get { key } = op { Some(&**key) } else { None })
        .collect();
    let expected_bytes = expected_read_bytes(store, &gets);
    // A touch writes the value again.
    let touched: Vec<&[u8]> = operations()
        .filter_map(|op| if let TxnOp::Set { key, .. } = op { Some(&**key) } else { None })
        .collect();
    let written_keys = operations().count() + range::deleted_keys(&caller, &txn, &options).await?;
    let cost = Cost::of_bytes(expected_bytes + expected_read_bytes(store, &touched))
        .max(Cost(written_keys.max(txn.conditions.len())));

    // An applied write can no longer be rejected, so memory for its response is reserved first. The
    // state machine enforces the reserved size. If the local estimate was too low, the transaction
    // is retried with the maximum.
    let read_bytes_max =
        if options.idempotency_key.is_some() { CACHED_READ_BYTES_MAX } else { TXN_READ_BYTES_MAX };
    let mut response_bytes = operations().count() * OPERATION_BYTES;
    if !gets.is_empty() {
        options.context.read_bytes_max =
            (expected_bytes as u64).clamp(CACHED_READ_BYTES_MAX, read_bytes_max);
        response_bytes += encoding.memory_bytes(CACHED_READ_BYTES_MAX);
    }
    caller.grow(&mut reservation, response_bytes + txn.conditions.len() * CONDITION_BYTES).await?;
    let (has_gets, op) = (!gets.is_empty(), Op::Txn(txn));
    let (written, mut headers) = loop {
        let read_bytes = options.context.read_bytes_max;
        let mut read_reservation = None;
        if has_gets && read_bytes > CACHED_READ_BYTES_MAX {
            read_reservation = Some(caller.reserve(encoding.memory_bytes(read_bytes)).await?);
        }
        caller.pace(cost).await?;
        let (written, headers) = options.write(&caller, &op).await?;
        if read_bytes >= read_bytes_max
            || !matches!(
                written.reply,
                Reply::TxnFailed { reason: TxnError::ResultTooLarge { .. }, .. }
            )
        {
            if let Some(more) = read_reservation {
                reservation.merge(more);
            }
            break (written, headers);
        }
        options.context.read_bytes_max = read_bytes_max;
    };
    drop((bytes, op));
    match written.reply {
        Reply::Txn(reply) => {
            let is_range = |result: &TxnResult| matches!(result, TxnResult::RangeDeleted { .. });
            let skipped = audit.get().filter(|_| !reply.results.iter().any(is_range));
            let skipped = skipped.map(|it| Extension(AuditObject(format!("{it}, not applied"))));
            let keys = if reply.succeeded { keys.then } else { keys.or_else };
            let results = keys
                .into_iter()
                .zip(reply.results)
                .map(|(key, result)| op_result(key, result, encoding))
                .collect::<Result<_, _>>()?;
            if caller.is_bulk() && !store.is_idle() {
                headers.insert(HEARTH_BUSY, HeaderValue::from_static("true"));
            }
            let (succeeded, revision) = (reply.succeeded, written.revision);
            let response = TxnResponse { succeeded, revision, results };
            Ok((headers, skipped, reservation.into_response(&response)?).into_response())
        }
        Reply::TxnFailed { succeeded, operation, reason } => {
            let branch = if succeeded { "then" } else { "else" };
            Err(rejection_problem(&format!("{branch}[{operation}]: "), reason)
                .with_headers(headers))
        }
        _ => Err(Problem::unexpected_response()),
    }
}

/// Fails with 403 unless `caller` may read every key and range, and write those of the operations.
async fn authorize(caller: &Caller, txn: &Txn, keys: &request::BranchKeys) -> Result<(), Problem> {
    for condition in &txn.conditions {
        caller.authorization.require(&caller.node, Action::Read, "if", &condition.range()).await?;
    }
    for (branch, ops, keys) in
        [("then", &txn.then, &keys.then), ("else", &txn.or_else, &keys.or_else)]
    {
        for (op, key) in ops.iter().zip(keys) {
            let range = match op {
                TxnOp::DeleteRange { range, .. } => range.clone(),
                _ => KeyRange::single(key),
            };
            caller.authorize_update(branch, &range).await?;
        }
    }
    Ok(())
}

/// Estimates the total size of the values of `keys` from the local state, capped at the maximum
/// that one request may read.
pub(crate) fn expected_read_bytes(store: &RaftStore, keys: &[impl AsRef<[u8]>]) -> usize {
    if keys.is_empty() {
        // Taking a view makes the next writes copy parts of the state.
        return 0;
    }
    let bytes = store.unchecked_view().map_or(usize::MAX, |view| {
        keys.iter().filter_map(|key| view.get(key)).map(|record| record.value_bytes()).sum()
    });
    bytes.min(usize::try_from(TXN_READ_BYTES_MAX).unwrap_or(usize::MAX))
}

/// Converts a rejected operation to a problem. `location` is prepended to the detail.
pub(crate) fn rejection_problem(location: &str, reason: TxnError) -> Problem {
    let (code, detail) = match reason {
        TxnError::Session(id, rejection) => session::rejection_problem(id, rejection).into_parts(),
        TxnError::NotAnInteger => {
            (Code::NotAnInteger, "add: the value is not a decimal 64-bit integer".into())
        }
        TxnError::Overflow => {
            (Code::IntegerOverflow, "add: the sum overflows a 64-bit integer".into())
        }
        TxnError::OutOfBounds { value, bound, expires_in_ms } => {
            return Problem::out_of_bounds(location, value, bound, expires_in_ms);
        }
        TxnError::KeyNotFound => (Code::KeyNotFound, "touch: the key does not exist".into()),
        TxnError::ResultTooLarge { bytes_max } => (
            Code::ResultTooLarge,
            format!("the values read exceed the total limit of {bytes_max} bytes"),
        ),
        // The HTTP API has no operations that fail in these ways.
        TxnError::Compacted | TxnError::FutureRevision | TxnError::TooManyKeys { .. } => {
            return Problem::unexpected_response();
        }
    };
    Problem::new(code, format!("{location}{detail}"))
}

fn op_result(
    key: String,
    result: TxnResult,
    encoding: ValueEncoding,
) -> Result<TxnOpResult, Problem> {
    Ok(match result {
        TxnResult::Put { created } => TxnOpResult::Put { key, created },
        TxnResult::Deleted { existed } => TxnOpResult::Delete { key, deleted: existed },
        TxnResult::RangeDeleted { keys, .. } => TxnOpResult::DeleteRange { deleted: keys },
        TxnResult::Added(sum) => TxnOpResult::Add { key, result: sum },
        TxnResult::Set { .. } => TxnOpResult::Touch { key },
        TxnResult::Get(stored) => TxnOpResult::Get {
            key,
            found: stored.is_some(),
            record: stored.map(|stored| {
                let (value, text) = encoding.fields(stored.value);
                KeyValue {
                    revision: stored.revision,
                    created_revision: stored.created_revision,
                    version: stored.version,
                    content_type: Some(stored.content_type.to_string())
                        .filter(|media_type| !media_type.is_empty()),
                    expires_in_ms: stored.expires_in_ms,
                    value,
                    text,
                }
            }),
        },
        _ => return Err(Problem::unexpected_response()),
    })
}
