//! The KV service.
//!
//! [`request`] validates a request and translates it to the store's transaction engine, [`read`]
//! serves ranges from a view, and this module submits transactions and translates their replies.
//! A put or delete is a transaction with one operation, except that a plain put takes the store's
//! cheaper path.

pub(super) mod compact;
pub(super) mod read;
mod reply_size;
mod request;

use std::sync::Arc;

use futures_util::stream::BoxStream;
use hearthdb_etcd_api::Code;
use hearthdb_etcd_api::proto::{
    DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse, RangeRequest, RangeResponse,
    RangeStreamResponse, RequestOp, ResponseHeader, ResponseOp, SortTarget, TxnRequest,
    TxnRequestOp, TxnResponse, TxnResponseOp,
};
use hearthdb_raft::RaftStore;
use hearthdb_server::request::pacer::Cost;
use hearthdb_server::request::problem::Problem;
use hearthdb_state::command::key::KeyRange;
use hearthdb_state::command::op::{LARGE_TXN_READ_BYTES_MAX, Op, Txn};
use hearthdb_state::command::reply::{
    Rejection, Reply, SessionError, TxnError, TxnReply, TxnResult,
};
use hearthdb_state::mvcc::query::QueryLimits;
use hearthdb_state::state::policy::Action;

use crate::call::Call;
use crate::convert::entry;
use crate::error::{Error, EtcdError};
use crate::kv::read::{RESPONSE_MEMORY_FACTOR, UnreadPairs};
use crate::kv::reply_size::{Access, reply_bytes};
use crate::kv::request::TxnSummary;

/// Maximum number of keys that are counted to estimate the cost of a range in a transaction.
const COST_PROBE_KEYS_MAX: usize = 4096;

/// `KV.Range`: reads the keys in a range, at the current or a past revision.
pub(super) async fn range(
    call: &Call,
    request: RangeRequest,
) -> Result<(RangeResponse, Option<UnreadPairs>), Error> {
    let query = request::range_query(&request)?;
    call.set_scope(Action::Read, query.range.clone()).await?;
    read::range(call, &request, &query).await
}

/// `KV.RangeStream`: like [`range`], but in chunks, and of any size.
pub(super) async fn range_stream(
    call: Arc<Call>,
    request: RangeRequest,
) -> Result<BoxStream<'static, Result<RangeStreamResponse, Error>>, Error> {
    let query = request::range_query(&request)?;
    call.set_scope(Action::Read, query.range.clone()).await?;
    if query.reverse || !query.is_plain() || request.sort_target != SortTarget::Key as i32 {
        let message =
            "RangeStream supports neither custom sort orders nor revision filters. Use Range";
        return Err(Error::new(Code::Unimplemented, message));
    }
    read::range_stream(call, request, query).await
}

/// `KV.Put`: sets a key.
pub(super) async fn put(call: &Call, request: PutRequest) -> Result<PutResponse, Error> {
    if request.prev_kv || request.ignore_value || request.ignore_lease || request.lease != 0 {
        return match apply_one(call, TxnRequestOp::Put(request)).await? {
            (header, TxnResponseOp::Put(put)) => Ok(PutResponse { header, ..put }),
            _ => Err(Problem::unexpected_response().into()),
        };
    }
    call.check_write_size(&request)?;
    let key = request::put_key(&request)?;
    call.authorization.require(&call.node, Action::Write, "key", &KeyRange::single(&key)).await?;
    let op = Op::put(key, request.value);
    Ok(PutResponse { header: call.header(call.write(&op).await?.revision), prev_kv: None })
}

/// `KV.DeleteRange`: deletes the keys in a range.
pub(super) async fn delete_range(
    call: &Call,
    request: DeleteRangeRequest,
) -> Result<DeleteRangeResponse, Error> {
    match apply_one(call, TxnRequestOp::DeleteRange(request)).await? {
        (header, TxnResponseOp::DeleteRange(delete)) => {
            Ok(DeleteRangeResponse { header, ..delete })
        }
        _ => Err(Problem::unexpected_response().into()),
    }
}

/// Applies one operation as a transaction.
async fn apply_one(
    call: &Call,
    op: TxnRequestOp,
) -> Result<(Option<ResponseHeader>, TxnResponseOp), Error> {
    let request =
        TxnRequest { success: vec![RequestOp { request: Some(op) }], ..TxnRequest::default() };
    let mut response = txn(call, request).await?;
    let op = response.responses.pop().and_then(|op| op.response);
    Ok((response.header, op.ok_or_else(Problem::unexpected_response)?))
}

/// `KV.Txn`: applies one of two lists of operations atomically.
pub(super) async fn txn(call: &Call, request: TxnRequest) -> Result<TxnResponse, Error> {
    let (txn, summary) = request::txn(&request, call.listener.leader.limits().txn_operations_max)?;
    if !txn.is_read_only() {
        call.check_write_size(&request)?;
    }
    if authorize_txn(call, call.store().await?, &txn).is_err() {
        // The permission may just have been granted through another node.
        Box::pin(call.check_with_leader()).await?;
        authorize_txn(call, call.store().await?, &txn)?;
    }
    if let Some((key, range_end)) = summary.range_deletes.first() {
        let more = summary.range_deletes.len() - 1;
        let (key, range_end) = (key.escape_ascii(), range_end.escape_ascii());
        call.record.audit(match more {
            0 => format!("[{key}, {range_end})"),
            _ => format!("[{key}, {range_end}) and {more} more ranges"),
        });
    }
    call.pace(txn_cost(call, &summary).await?).await?;
    let (reply, revision) = execute(call, txn, &summary).await?;
    call.record.audit_revision(|| Some(revision));
    let has_changed = has_changes(&reply);
    let mut cursor = Cursor {
        revision: revision - u64::from(has_changed),
        final_revision: revision,
        past_read_bytes: 0,
    };
    match txn_response(call, &request, reply, &mut cursor).await {
        Ok(response) => Ok(TxnResponse { header: call.header(revision), ..response }),
        // The original status would tell the client that it may repeat the transaction.
        Err(error) if has_changed => {
            let cause = hearthdb_etcd_api::Status::from(error);
            let message = format!(
                "the transaction was applied at revision {revision}, but a read failed: {}",
                cause.message()
            );
            Err(Error::new(Code::Unknown, message))
        }
        Err(error) => Err(error),
    }
}

fn authorize_txn(call: &Call, store: &RaftStore, txn: &Txn) -> Result<(), Problem> {
    let is_allowed = store.policy().allows_txn(&*call.check()?, txn);
    is_allowed.ok_or(Rejection::Forbidden.into())
}

/// Estimates the cost of a transaction from its operations and the local state.
async fn txn_cost(call: &Call, summary: &TxnSummary) -> Result<Cost, Error> {
    let mut cost = summary.accesses / 2;
    if !summary.scans.is_empty() {
        let view = call.store().await?.unchecked_view()?;
        let keys = summary.scans.iter().flat_map(|range| view.client_keys(range));
        cost += keys.take(COST_PROBE_KEYS_MAX).count();
    }
    Ok(Cost(cost))
}

/// Runs a transaction, and returns its reply and the store's revision after it.
async fn execute(call: &Call, txn: Txn, summary: &TxnSummary) -> Result<(TxnReply, u64), Error> {
    let store = call.store().await?;
    let bytes_max = LARGE_TXN_READ_BYTES_MAX;
    // An applied write can no longer wait, so memory for its response is reserved first. Only
    // concurrent writes make the estimate too low.
    if summary.reply_inputs.iter().any(|it| matches!(it, Access::Read(_))) {
        let view = store.unchecked_view().ok().filter(|_| !summary.has_past_read);
        let bytes = view.map_or(usize::MAX, |view| reply_bytes(&view, &summary.reply_inputs));
        let bytes = bytes.min(usize::try_from(bytes_max).unwrap_or_default());
        call.hold(call.reserve(bytes * RESPONSE_MEMORY_FACTOR).await?);
    }
    let (reply, revision) = if txn.is_read_only() {
        let view = call.read_view(summary.is_serializable(), None).await?;
        authorize_txn(call, store, &txn)?;
        let revision = view.revision();
        (store.read_txn(view, txn, bytes_max).await?, revision)
    } else {
        let written = call.write(&Op::Txn(txn)).await?;
        (written.reply, written.revision)
    };
    match reply {
        Reply::Txn(reply) => Ok((*reply, revision)),
        Reply::TxnFailed { reason, .. } => Err(txn_error(reason)),
        _ => Err(Problem::unexpected_response().into()),
    }
}

/// Reads a past revision for a transaction, whose reservation covers the result.
async fn past_range(
    call: &Call,
    request: &RangeRequest,
    cursor: &mut Cursor,
) -> Result<RangeResponse, Error> {
    let (store, query) = (call.store().await?, request::range_query(request)?);
    let (bytes_max, keys_only, limit) = (LARGE_TXN_READ_BYTES_MAX, query.keys_only, query.limit);
    let view = call.read_view(true, query.revision).await?;
    let limits = QueryLimits::of_result(usize::try_from(bytes_max).unwrap_or_default());
    let page = store.query(view, query, limits).await?;
    let is_cut_off = page.has_more && page.records.len() < limit;
    let mut pairs = UnreadPairs::new(page.records, keys_only).await;
    cursor.past_read_bytes += pairs.encoded_bytes() as u64;
    if is_cut_off || cursor.past_read_bytes > bytes_max {
        return Err(txn_error(TxnError::ResultTooLarge { bytes_max }));
    }
    let kvs = pairs.read_batch(store, usize::MAX).await?;
    Ok(read::response(request, kvs, page.has_more, page.count))
}

fn txn_error(reason: TxnError) -> Error {
    let message = match reason {
        TxnError::KeyNotFound => return EtcdError::KeyNotFound.into(),
        TxnError::Compacted => return EtcdError::Compacted.into(),
        TxnError::FutureRevision => return EtcdError::FutureRevision.into(),
        TxnError::Session(_, SessionError::NoSession) => return EtcdError::LeaseNotFound.into(),
        TxnError::Session(id, SessionError::SessionFull { keys_max }) => {
            format!("lease {id:016x} has reached the limit of {keys_max} keys. Use another lease")
        }
        TxnError::TooManyKeys { keys_max } => format!(
            "the ranges in the request contain more than {keys_max} keys. Use smaller ranges"
        ),
        TxnError::ResultTooLarge { bytes_max } => format!(
            "the request reads more than {bytes_max} bytes. Omit prev_kv, or read the keys with a \
             separate Range request"
        ),
        TxnError::Session(..)
        | TxnError::NotAnInteger
        | TxnError::Overflow
        | TxnError::OutOfBounds { .. } => {
            return Problem::unexpected_response().into();
        }
    };
    Error::new(Code::ResourceExhausted, message)
}

fn has_changes(reply: &TxnReply) -> bool {
    reply.results.iter().any(|result| match result {
        TxnResult::Set { .. } => true,
        TxnResult::RangeDeleted { keys, .. } => *keys > 0,
        TxnResult::Txn(nested) => has_changes(nested),
        _ => false,
    })
}

/// The state of a transaction after the results that were translated so far.
struct Cursor {
    /// The revision in the results, which becomes `final_revision` at the first write.
    revision: u64,
    final_revision: u64,
    /// Total size of the reads of past revisions.
    past_read_bytes: u64,
}

impl Cursor {
    /// Returns the header of the next result. As in etcd, it has only the revision.
    fn header(&mut self, is_change: bool) -> Option<ResponseHeader> {
        if is_change {
            self.revision = self.final_revision;
        }
        Some(ResponseHeader { revision: self.revision.cast_signed(), ..ResponseHeader::default() })
    }
}

/// Translates the reply to `request`, and performs its reads of past revisions.
async fn txn_response(
    call: &Call,
    request: &TxnRequest,
    reply: TxnReply,
    cursor: &mut Cursor,
) -> Result<TxnResponse, Error> {
    let ops = if reply.succeeded { &request.success } else { &request.failure };
    let mut responses = Vec::with_capacity(ops.len());
    for (op, result) in ops.iter().zip(reply.results) {
        let response = match (&op.request, result) {
            (_, TxnResult::Set { previous }) => TxnResponseOp::Put(PutResponse {
                header: cursor.header(true),
                prev_kv: previous.map(entry),
            }),
            (_, TxnResult::RangeDeleted { keys, previous }) => {
                TxnResponseOp::DeleteRange(DeleteRangeResponse {
                    header: cursor.header(keys > 0),
                    deleted: keys.cast_signed(),
                    prev_kvs: previous.into_iter().map(entry).collect(),
                })
            }
            (Some(TxnRequestOp::Range(range)), TxnResult::Range(result)) => {
                let kvs = result.entries.into_iter().map(entry).collect();
                TxnResponseOp::Range(RangeResponse {
                    header: cursor.header(false),
                    ..read::response(range, kvs, result.has_more, result.count)
                })
            }
            (Some(TxnRequestOp::Range(range)), TxnResult::PastRange) => {
                let response = Box::pin(past_range(call, range, cursor)).await?;
                TxnResponseOp::Range(RangeResponse { header: cursor.header(false), ..response })
            }
            (Some(TxnRequestOp::Txn(nested)), TxnResult::Txn(reply)) => {
                TxnResponseOp::Txn(Box::pin(txn_response(call, nested, reply, cursor)).await?)
            }
            _ => return Err(Problem::unexpected_response().into()),
        };
        responses.push(ResponseOp { response: Some(response) });
    }
    Ok(TxnResponse {
        header: Some(ResponseHeader::default()),
        succeeded: reply.succeeded,
        responses,
    })
}
