//! Sends register requests through the etcd API.

use hearth_client::kv::Consistency;
use hearthdb_etcd_api::Client;
use hearthdb_etcd_api::proto::{
    Compare, CompareResult, CompareTarget, DeleteRangeRequest, Operand, PutRequest, RangeRequest,
    RequestOp, ResponseHeader, TxnRequest, TxnRequestOp, TxnResponseOp,
};

use super::streams::parse_number;
use super::{Request, Response};

/// Sends a get, put or delete of the key `prefix` + `request.key()`, once and without a TTL.
///
/// Returns `None` if the call failed or its response cannot be interpreted. etcd's errors do not
/// say whether a write was applied, so the outcome is then unknown.
pub(super) async fn execute(
    client: &Client,
    request: Request,
    prefix: &str,
    consistency: Consistency,
) -> Option<Response> {
    let key = format!("{prefix}{}", request.key()?);
    let range = RangeRequest { key: key.into(), ..RangeRequest::default() };
    match request {
        Request::Get(_) => {
            let range = RangeRequest { serializable: consistency == Consistency::Local, ..range };
            let response = client.range(range).await.ok()?;
            let value = match response.kvs.first() {
                Some(kv) => Some((kv.mod_revision.cast_unsigned(), parse_number(&kv.value)?)),
                None => None,
            };
            let revision = revision_of(response.header)?;
            Some(Response::Found { revision, value })
        }
        Request::Delete(_) => {
            let delete = DeleteRangeRequest { key: range.key, ..DeleteRangeRequest::default() };
            let response = client.delete_range(delete).await.ok()?;
            let (revision, current) = (revision_of(response.header)?, None);
            Some(match response.deleted {
                0 => Response::ConditionFailed { revision, current },
                _ => Response::Applied { revision },
            })
        }
        Request::Put { value, only_if, .. } => {
            let put = PutRequest {
                key: range.key.clone(),
                value: value.to_string().into(),
                ..PutRequest::default()
            };
            let Some(observed) = only_if else {
                let revision = revision_of(client.put(put).await.ok()?.header)?;
                return Some(Response::Applied { revision });
            };
            let expected_revision = observed.map_or(0, |(revision, _)| revision);
            compare_and_swap(client, expected_revision, put, range).await
        }
        _ => None,
    }
}

/// Writes a key if it has `expected_revision`, or else reads it, as Kubernetes does.
async fn compare_and_swap(
    client: &Client,
    expected_revision: u64,
    put: PutRequest,
    range: RangeRequest,
) -> Option<Response> {
    let branch = |op| vec![RequestOp { request: Some(op) }];
    let txn = TxnRequest {
        compare: vec![Compare {
            result: CompareResult::Equal.into(),
            target: CompareTarget::Mod.into(),
            key: put.key.clone(),
            operand: Some(Operand::ModRevision(expected_revision.cast_signed())),
            ..Compare::default()
        }],
        success: branch(TxnRequestOp::Put(put)),
        failure: branch(TxnRequestOp::Range(range)),
    };
    let response = client.txn(txn).await.ok()?;
    let revision = revision_of(response.header)?;
    if response.succeeded {
        return Some(Response::Applied { revision });
    }
    let Some(TxnResponseOp::Range(read)) = &response.responses.first()?.response else {
        return None;
    };
    let current = read.kvs.first().map(|kv| kv.mod_revision.cast_unsigned());
    Some(Response::ConditionFailed { revision, current })
}

fn revision_of(header: Option<ResponseHeader>) -> Option<u64> {
    header?.revision.try_into().ok()
}
