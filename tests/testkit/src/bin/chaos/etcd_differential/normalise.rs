//! Removes from a response what may differ between the two servers:
//!
//! - the cluster ID, member ID and term;
//! - the remaining TTL of a lease, and the order of leases and of their keys;
//! - the order of ties in a sorted range of more than 12 keys, where etcd's sort is unstable;
//! - the previous value in the event of a delete that follows a put in the same transaction.
//!
//! In addition, etcd is asked for an explicit order where it would sort only part of a range. The
//! `round` module accounts for the revisions of leases, and `watch` for the batching of events.

use hearthdb_etcd_api::proto::{
    Event, KeyValue, RangeRequest, RangeResponse, ResponseHeader, SortOrder, SortTarget,
    TxnRequest, TxnRequestOp, TxnResponse, TxnResponseOp,
};

use super::request::{Request, Response};

/// Maximum number of elements for which Go's `sort.Sort` is stable.
const STABLE_SORT_KEYS_MAX: i64 = 12;

/// Removes `prev_kv` from an event of etcd and one of Hearth if their transaction had already
/// written the key. Hearth reports that write, and etcd the state before the transaction.
pub fn events(etcd: Option<Event>, hearth: Option<Event>) -> [Option<Event>; 2] {
    let revision = |kv: &Option<KeyValue>| kv.as_ref().map(|kv| kv.mod_revision);
    let is_second_change = |event: &Event| revision(&event.prev_kv) == revision(&event.kv);
    let is_ambiguous = hearth.as_ref().is_some_and(is_second_change);
    [etcd, hearth].map(|event| {
        event.map(|event| Event { prev_kv: event.prev_kv.filter(|_| !is_ambiguous), ..event })
    })
}

/// Returns the request to send to etcd. Given a sort target and a limit but no order, etcd sorts
/// only the first `limit + 1` keys, whereas Hearth sorts all of them in ascending order.
pub fn etcd_request(request: &Request) -> Request {
    let mut request = request.clone();
    match &mut request {
        Request::Range(range) => sort_whole_range(range),
        Request::Txn(txn) => sort_whole_ranges(txn),
        _ => {}
    }
    request
}

fn sort_whole_ranges(txn: &mut TxnRequest) {
    for op in txn.success.iter_mut().chain(&mut txn.failure) {
        match &mut op.request {
            Some(TxnRequestOp::Range(range)) => sort_whole_range(range),
            Some(TxnRequestOp::Txn(nested)) => sort_whole_ranges(nested),
            _ => {}
        }
    }
}

fn sort_whole_range(range: &mut RangeRequest) {
    let is_unordered = range.sort_order == SortOrder::None as i32;
    if is_unordered && range.sort_target != SortTarget::Key as i32 && range.limit > 0 {
        range.sort_order = SortOrder::Ascend.into();
    }
}

/// Normalises either server's response to `request`.
pub fn response(request: &Request, response: &mut Response) {
    header(response.header());
    match (request, response) {
        (Request::Range(request), Response::Range(response)) => range(request, response),
        (Request::Txn(request), Response::Txn(response)) => txn(request, response),
        (_, Response::TimeToLive(lease)) => {
            lease.keys.sort();
            // No round lasts for half of a TTL.
            if (lease.granted_ttl / 2..lease.granted_ttl).contains(&lease.ttl) {
                lease.ttl = lease.granted_ttl;
            }
        }
        (_, Response::Leases(list)) => list.leases.sort_by_key(|lease| lease.id),
        _ => {}
    }
}

/// Keeps only the revision of a header.
pub fn header(header: Option<&mut ResponseHeader>) {
    if let Some(header) = header {
        *header = ResponseHeader { revision: header.revision, ..ResponseHeader::default() };
    }
}

fn txn(request: &TxnRequest, response: &mut TxnResponse) {
    header(response.header.as_mut());
    let branch = if response.succeeded { &request.success } else { &request.failure };
    for (op, result) in branch.iter().zip(&mut response.responses) {
        match (&op.request, &mut result.response) {
            (Some(TxnRequestOp::Range(op)), Some(TxnResponseOp::Range(result))) => {
                range(op, result);
            }
            (Some(TxnRequestOp::Txn(op)), Some(TxnResponseOp::Txn(result))) => txn(op, result),
            (_, Some(TxnResponseOp::Put(result))) => header(result.header.as_mut()),
            (_, Some(TxnResponseOp::DeleteRange(result))) => header(result.header.as_mut()),
            _ => {}
        }
    }
}

fn range(request: &RangeRequest, response: &mut RangeResponse) {
    header(response.header.as_mut());
    if response.count <= STABLE_SORT_KEYS_MAX {
        return;
    }
    let sort_field = |entry: &KeyValue| {
        let mut field = KeyValue::default();
        match SortTarget::try_from(request.sort_target) {
            Ok(SortTarget::Version) => field.version = entry.version,
            Ok(SortTarget::Create) => field.create_revision = entry.create_revision,
            Ok(SortTarget::Mod) => field.mod_revision = entry.mod_revision,
            Ok(SortTarget::Value) => field.value = entry.value.clone(),
            // Keys are unique, so there are no ties.
            _ => field = entry.clone(),
        }
        field
    };
    let mut ties = (response.kvs).chunk_by_mut(|a, b| sort_field(a) == sort_field(b));
    // The limit may have cut the last group, which then holds any of the tied keys.
    if response.more
        && let Some(last) = ties.next_back()
    {
        last.iter_mut().for_each(|entry| *entry = sort_field(entry));
    }
    ties.for_each(|tied| tied.sort_by(|a, b| a.key.cmp(&b.key)));
}
