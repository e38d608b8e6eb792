//! Range reads from a view, within the node's memory budget.

use bytes::Bytes;
use hearth_etcd::Code;
use hearth_etcd::proto::{KeyValue, RangeRequest, RangeResponse, SortOrder, SortTarget};
use hearth_raft::{RangeQuery, View};

use crate::etcd::call::Call;
use crate::etcd::convert::key_value;
use crate::etcd::error::Error;
use crate::request::admission::Work;
use crate::request::caller::ResultSize;
use crate::request::pacer::Cost;

/// Maximum size of the keys and values in one response. Kubernetes fills its cache with pages of
/// 10,000 objects, which typically have 5 to 10 KiB each.
pub(super) const RESPONSE_BYTES_MAX: usize = 128 << 20;
/// Memory per byte of a response: the message, and its encoding as protobuf or base64.
pub(super) const RESPONSE_MEMORY_FACTOR: usize = 3;

/// Reads the keys that `query`, the translation of `request`, selects, up to about `bytes_max`.
/// Returns a response without a header, and the store's revision.
pub(super) async fn range(
    call: &Call,
    request: &RangeRequest,
    query: RangeQuery,
    bytes_max: usize,
) -> Result<(RangeResponse, u64), Error> {
    let store = call.store().await?;
    let scan_permit = match request.range_end.is_empty() && query.revision.is_none() {
        true => None,
        false => Some(call.admit(Work::Scan).await?),
    };
    let view = call.read_view(request.serializable, query.revision).await?;
    let query = &query;
    let read = |view: View| async move {
        let revision = view.revision();
        let page = store.query(view, query.clone(), bytes_max).await?;
        let entry_bytes = page.records.iter().map(|(key, record)| {
            size_of::<KeyValue>() + key.len() + usize::from(!query.keys_only) * record.value_bytes()
        });
        let bytes: usize = entry_bytes.sum();
        let size = ResultSize::unpaced(bytes * RESPONSE_MEMORY_FACTOR);
        Ok::<_, Error>(((page, revision, bytes), size))
    };
    let ((page, revision, bytes), reservation) = call.read_and_reserve(view, read).await?;
    call.hold(reservation);
    drop(scan_permit);
    if page.has_more && query.limit == usize::MAX {
        let message = format!(
            "the keys and values in the range exceed the response limit of {bytes_max} bytes. \
             Set a limit, and read the range in pages"
        );
        return Err(Error::new(Code::ResourceExhausted, message));
    }
    call.pace(Cost::of_bytes(bytes)).await?;
    let values = match query.keys_only {
        true => vec![Bytes::new(); page.records.len()],
        false => {
            let records = page.records.iter().map(|(_, record)| record.clone());
            store.read_values(records.collect()).await?
        }
    };
    let kvs = page.records.iter().zip(values);
    let kvs = kvs.map(|((key, record), value)| key_value(key, record, value));
    let count = page.count.unwrap_or(0);
    Ok((response(request, kvs.collect(), page.has_more, count), revision))
}

/// Returns the response, without a header, for the results of the query for `request`.
pub(super) fn response(
    request: &RangeRequest,
    mut kvs: Vec<KeyValue>,
    mut more: bool,
    count: u64,
) -> RangeResponse {
    // The store does not sort by value, so the query returned the whole range with its values.
    if request.sort_target == SortTarget::Value as i32 {
        match request.sort_order == SortOrder::Descend as i32 {
            true => kvs.sort_by(|a, b| b.value.cmp(&a.value)),
            false => kvs.sort_by(|a, b| a.value.cmp(&b.value)),
        }
        if let Ok(limit @ 1..) = usize::try_from(request.limit) {
            more = kvs.len() > limit;
            kvs.truncate(limit);
        }
        if request.keys_only {
            kvs.iter_mut().for_each(|kv| kv.value = Bytes::new());
        }
    }
    RangeResponse {
        header: None,
        kvs,
        more: more && !request.count_only,
        count: count.cast_signed(),
    }
}
