//! Requests of the etcd API without options.

use bytes::Bytes;
use hearthdb_etcd_api::proto::{
    DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest, TxnRequestOp,
};

/// Reads the keys up to `range_end`, or only `key` if that is empty.
pub fn range(key: impl Into<Bytes>, range_end: impl Into<Bytes>) -> RangeRequest {
    RangeRequest { key: key.into(), range_end: range_end.into(), ..RangeRequest::default() }
}

/// Deletes the keys that [`range`] reads.
pub fn delete_range(key: impl Into<Bytes>, range_end: impl Into<Bytes>) -> DeleteRangeRequest {
    DeleteRangeRequest { key: key.into(), range_end: range_end.into(), prev_kv: false }
}

/// Puts a key, with a lease unless `lease` is 0.
pub fn put_request(key: impl Into<Bytes>, value: impl Into<Bytes>, lease: i64) -> PutRequest {
    PutRequest { key: key.into(), value: value.into(), lease, ..PutRequest::default() }
}

/// Returns a transaction without conditions.
pub fn txn(operations: impl IntoIterator<Item = TxnRequestOp>) -> TxnRequest {
    let success = operations.into_iter().map(|op| RequestOp { request: Some(op) });
    TxnRequest { success: success.collect(), ..TxnRequest::default() }
}
