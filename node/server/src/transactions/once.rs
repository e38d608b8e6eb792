//! Reads and writes the record of an exactly-once request, as a part of its transaction.

use std::num::NonZeroU64;

use bytes::Bytes;
use hearthdb_raft::{Condition, Key, State, TTL_MS_MAX, Txn, TxnOp};

use crate::request::caller::Caller;
use crate::request::problem::{Code, Problem};
use crate::request::rejections::Limit;
use crate::transactions::convert::has_revision;

pub(super) fn read_record(view: &State, key: &Key) -> Option<Bytes> {
    // An internal value is always inline.
    view.get(key).map(|record| Bytes::copy_from_slice(record.inline_value().unwrap_or_default()))
}

/// Makes `txn` require that `key` is still absent, and store `record` there.
///
/// An attempt that has failed has no record. It still needs the condition, because the pending writes
/// of a duplicate may have caused its error.
pub(super) async fn add_record(
    caller: &Caller,
    txn: &mut Txn,
    key: Key,
    record: Option<Bytes>,
) -> Result<(), Problem> {
    txn.conditions.push(Condition { key: key.clone(), predicate: has_revision(None) });
    let Some(value) = record else { return Ok(()) };
    let (store, window) = (caller.store().await?, caller.node.timeouts.once_window);
    let bytes_max = store.idempotency_bytes_max();
    // The latest view, so that only the writes in flight can exceed the limit.
    if !store.unchecked_view().has_capacity_for_once(&key, bytes_max) {
        let detail = format!(
            "Idempotency-Key: this user's share of idempotency.bytes_max ({bytes_max} bytes) is used \
             up. Retry later, raise that limit, or shorten idempotency.once_window ({window:?})"
        );
        return Err(Problem::new(Code::IdempotencyFull, detail).with_limit(Limit::IdempotencyBytes));
    }
    let ttl_ms =
        NonZeroU64::new(u64::try_from(window.as_millis()).unwrap_or(u64::MAX).min(TTL_MS_MAX));
    txn.then.push(TxnOp::Put { key, value, content_type: String::new(), ttl_ms, session: None });
    Ok(())
}
