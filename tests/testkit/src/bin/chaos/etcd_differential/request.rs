//! Unary requests and their responses, in a form that can be sent to either server and compared.

use std::fmt::Debug;

use anyhow::{Result, bail};
use futures_util::stream;
use hearthdb_etcd_api::{Client, Code, Status, proto};

/// A request that has exactly one response.
#[derive(Clone, Debug)]
pub enum Request {
    Range(proto::RangeRequest),
    Put(proto::PutRequest),
    DeleteRange(proto::DeleteRangeRequest),
    Txn(proto::TxnRequest),
    Compact(proto::CompactionRequest),
    Grant(proto::LeaseGrantRequest),
    Revoke(proto::LeaseRevokeRequest),
    KeepAlive(proto::LeaseKeepAliveRequest),
    TimeToLive(proto::LeaseTimeToLiveRequest),
    Leases,
}

/// The response to a [`Request`], or its error.
#[derive(Debug, PartialEq)]
pub enum Response {
    Range(proto::RangeResponse),
    Put(proto::PutResponse),
    DeleteRange(proto::DeleteRangeResponse),
    Txn(proto::TxnResponse),
    Compact(proto::CompactionResponse),
    Grant(proto::LeaseGrantResponse),
    Revoke(proto::LeaseRevokeResponse),
    KeepAlive(proto::LeaseKeepAliveResponse),
    TimeToLive(proto::LeaseTimeToLiveResponse),
    Leases(proto::LeaseLeasesResponse),
    Error(Code, String),
}

impl Request {
    /// Returns the name of the gRPC method.
    pub fn kind(&self) -> &'static str {
        match self {
            Self::Range(_) => "Range",
            Self::Put(_) => "Put",
            Self::DeleteRange(_) => "DeleteRange",
            Self::Txn(_) => "Txn",
            Self::Compact(_) => "Compact",
            Self::Grant(_) => "LeaseGrant",
            Self::Revoke(_) => "LeaseRevoke",
            Self::KeepAlive(_) => "LeaseKeepAlive",
            Self::TimeToLive(_) => "LeaseTimeToLive",
            Self::Leases => "LeaseLeases",
        }
    }

    /// Returns whether a node that lags may respond from its own state.
    pub fn may_be_stale(&self) -> bool {
        match self {
            Self::Range(range) => range.serializable,
            Self::Txn(txn) => txn.success.iter().chain(&txn.failure).all(|op| {
                matches!(&op.request, Some(proto::TxnRequestOp::Range(range)) if range.serializable)
            }),
            Self::KeepAlive(_) | Self::TimeToLive(_) | Self::Leases => true,
            _ => false,
        }
    }

    /// Sends the request and waits for the response.
    pub async fn send(self, client: &Client) -> Response {
        let result = match self {
            Self::Range(range) => client.range(range).await.map(Response::Range),
            Self::Put(put) => client.put(put).await.map(Response::Put),
            Self::DeleteRange(delete) => {
                client.delete_range(delete).await.map(Response::DeleteRange)
            }
            Self::Txn(txn) => client.txn(txn).await.map(Response::Txn),
            Self::Compact(compact) => client.compact(compact).await.map(Response::Compact),
            Self::Grant(grant) => client.lease_grant(grant).await.map(Response::Grant),
            Self::Revoke(revoke) => client.lease_revoke(revoke).await.map(Response::Revoke),
            Self::KeepAlive(lease) => keep_alive(client, lease).await.map(Response::KeepAlive),
            Self::TimeToLive(lease) => {
                let response = client.lease_time_to_live(lease).await;
                response.map(Response::TimeToLive)
            }
            Self::Leases => {
                let response = client.lease_leases(proto::LeaseLeasesRequest {}).await;
                response.map(Response::Leases)
            }
        };
        result.unwrap_or_else(|status| Response::Error(status.code(), status.message().to_owned()))
    }
}

impl Response {
    /// Returns the outermost header, if there is one.
    pub fn header(&mut self) -> Option<&mut proto::ResponseHeader> {
        match self {
            Self::Range(response) => response.header.as_mut(),
            Self::Put(response) => response.header.as_mut(),
            Self::DeleteRange(response) => response.header.as_mut(),
            Self::Txn(response) => response.header.as_mut(),
            Self::Compact(response) => response.header.as_mut(),
            Self::Grant(response) => response.header.as_mut(),
            Self::Revoke(response) => response.header.as_mut(),
            Self::KeepAlive(response) => response.header.as_mut(),
            Self::TimeToLive(response) => response.header.as_mut(),
            Self::Leases(response) => response.header.as_mut(),
            Self::Error(..) => None,
        }
    }

    /// Classifies the response for the coverage table.
    pub fn outcome(&self) -> &str {
        match self {
            Self::Error(_, message) => message,
            Self::Range(range) if range.more => "ok: more",
            Self::Range(range) if range.kvs.is_empty() => "ok: no keys",
            Self::DeleteRange(delete) if delete.deleted == 0 => "ok: no keys",
            Self::Txn(txn) if !txn.succeeded => "ok: compare failed",
            Self::KeepAlive(lease) if lease.ttl <= 0 => "ok: no lease",
            Self::TimeToLive(lease) if lease.ttl <= 0 => "ok: no lease",
            _ => "ok",
        }
    }
}

async fn keep_alive(
    client: &Client,
    request: proto::LeaseKeepAliveRequest,
) -> Result<proto::LeaseKeepAliveResponse, Status> {
    let mut responses = client.lease_keep_alive(stream::iter([request])).await?;
    let response = responses.message().await?;
    // Dropping an unfinished stream resets it, and servers limit the rate of resets.
    match (response, responses.message().await?) {
        (Some(response), None) => Ok(response),
        _ => Err(Status::unknown("expected exactly one keep-alive response")),
    }
}

/// Compares what the two servers returned.
///
/// # Errors
/// The values differ. The error shows the first difference and both values.
pub fn ensure_equal<T: Debug + PartialEq>(etcd: &T, hearth: &T) -> Result<()> {
    if etcd == hearth {
        return Ok(());
    }
    let (etcd_text, hearth_text) = (format!("{etcd:#?}"), format!("{hearth:#?}"));
    let mut lines = etcd_text.lines().zip(hearth_text.lines());
    let (expected, actual) = lines.find(|(a, b)| a != b).unwrap_or_default();
    bail!(
        "\n  etcd has `{:.100}` where Hearth has `{:.100}`\
         \n  etcd:   {etcd:?}\
         \n  Hearth: {hearth:?}",
        expected.trim(),
        actual.trim()
    )
}
