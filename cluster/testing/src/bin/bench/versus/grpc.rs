//! A minimal client for the etcd API, with one request in flight on a dedicated connection.

use std::net::SocketAddr;

use anyhow::{Context, Result, bail};
use bytes::Bytes;
use hearth_etcd::path;
use hearth_etcd::proto::{
    LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse,
    PutRequest, PutResponse, RangeRequest, RangeResponse, RequestOp, TxnRequest, TxnRequestOp,
    TxnResponse,
};
use hearth_workload::load::request::{KEY_PLACEHOLDER, Template};
use prost::Message;

use super::channel::{CallError, Channel, Stream, encode_frame};
use crate::requests::{Operation, batch_keys};

/// A connection that sends one kind of request.
#[derive(Debug)]
pub struct Connection {
    address: SocketAddr,
    path: &'static str,
    /// `None` after the connection broke. The next request reconnects.
    channel: Option<Channel>,
    operation: Operation,
    template: Template,
    /// The value to write, whose length is also that of the values that reads must return.
    value: Bytes,
}

impl Connection {
    /// Connects to a member.
    ///
    /// # Errors
    /// Fails if the member is unreachable or the operation is not a unary call of the etcd API.
    pub async fn open(address: SocketAddr, operation: Operation, value: &[u8]) -> Result<Self> {
        let path = match operation {
            Operation::Put => path::PUT,
            Operation::Batch => path::TXN,
            Operation::Get | Operation::GetLocal => path::RANGE,
            Operation::Empty | Operation::KeepAlive => {
                bail!("{operation} is not a unary call of the etcd API")
            }
        };
        let value = Bytes::copy_from_slice(value);
        Ok(Self {
            address,
            path,
            channel: Some(Channel::open(address).await?),
            operation,
            template: template(operation, &value),
            value,
        })
    }

    /// Sends the request for `key` and waits for the complete response.
    ///
    /// # Errors
    /// Returns a description of the failure or unexpected response.
    pub async fn send(&mut self, key: u32) -> Result<(), String> {
        let mut channel = match self.channel.take() {
            Some(channel) => channel,
            None => Channel::open(self.address).await.map_err(|error| format!("{error:#}"))?,
        };
        let is_expected = self.call(&mut channel, key).await;
        if !matches!(is_expected, Err(CallError::ConnectionLost(_))) {
            self.channel = Some(channel);
        }
        match is_expected {
            Ok(true) => Ok(()),
            Ok(false) => Err("unexpected response".to_owned()),
            Err(error) => Err(error.to_string()),
        }
    }

    /// Returns whether the response is the expected one.
    async fn call(&mut self, channel: &mut Channel, key: u32) -> Result<bool, CallError> {
        let request = Bytes::copy_from_slice(self.template.for_key(key));
        let response = channel.call(self.path, request).await?;
        Ok(match self.operation {
            Operation::Put => {
                let header = PutResponse::decode(response)?.header;
                header.is_some_and(|header| header.revision > 0)
            }
            Operation::Batch => TxnResponse::decode(response)?.succeeded,
            _ => {
                let found = RangeResponse::decode(response)?.kvs;
                matches!(found.as_slice(), [only] if only.value.len() == self.value.len())
            }
        })
    }
}

/// A lease and the bidirectional stream that renews it, as etcd's own client does. Each message
/// gets one response.
#[derive(Debug)]
pub struct Lease {
    stream: Stream,
    request: Bytes,
}

impl Lease {
    /// Grants a lease with a TTL of one hour, which outlasts the benchmark, and opens its keepalive
    /// stream.
    ///
    /// # Errors
    /// Fails if the member is unreachable or does not grant the lease.
    pub async fn open(address: SocketAddr) -> Result<Self> {
        let mut channel = Channel::open(address).await?;
        let grant = encode_frame(&LeaseGrantRequest { ttl: 3600, id: 0 });
        let granted =
            channel.call(path::LEASE_GRANT, grant.into()).await.context("grant a lease")?;
        let id = LeaseGrantResponse::decode(granted)?.id;
        let request = Bytes::from(encode_frame(&LeaseKeepAliveRequest { id }));
        let stream = channel.stream(path::LEASE_KEEP_ALIVE, request.clone()).await?;
        let mut lease = Self { stream, request };
        lease.read_response().await.context("renew a lease")?;
        Ok(lease)
    }

    /// Renews the lease and waits for the response.
    ///
    /// # Errors
    /// Returns a description of the failure or unexpected response.
    pub async fn renew(&mut self) -> Result<(), String> {
        let renewed = match self.stream.send(self.request.clone()) {
            Ok(()) => self.read_response().await,
            Err(error) => Err(error),
        };
        renewed.map_err(|error| error.to_string())
    }

    async fn read_response(&mut self) -> Result<(), CallError> {
        if LeaseKeepAliveResponse::decode(self.stream.receive().await?)?.ttl > 0 {
            Ok(())
        } else {
            Err(CallError::Rejected("the lease has expired".to_owned()))
        }
    }
}

/// Returns a put without options.
pub fn put(key: Bytes, value: &Bytes) -> PutRequest {
    PutRequest { key, value: value.clone(), ..PutRequest::default() }
}

/// Returns a put without options, as part of a transaction.
pub fn put_op(key: Bytes, value: &Bytes) -> RequestOp {
    RequestOp { request: Some(TxnRequestOp::Put(put(key, value))) }
}

fn template(operation: Operation, value: &Bytes) -> Template {
    let key = Bytes::from_static(KEY_PLACEHOLDER.as_bytes());
    Template::new(match operation {
        Operation::Batch => encode_frame(&TxnRequest {
            success: batch_keys().map(|key| put_op(key.into(), value)).collect(),
            ..TxnRequest::default()
        }),
        Operation::Put => encode_frame(&put(key, value)),
        _ => encode_frame(&RangeRequest {
            key,
            serializable: operation == Operation::GetLocal,
            ..RangeRequest::default()
        }),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encodes_messages_as_protobuf() {
        let mut get = template(Operation::GetLocal, &Bytes::new());
        assert_eq!(get.for_key(7), b"\0\0\0\0\x0d\x0a\x09k00000007\x38\x01");
        let mut put = template(Operation::Put, &Bytes::from_static(b"xy"));
        assert_eq!(put.for_key(7), b"\0\0\0\0\x0f\x0a\x09k00000007\x12\x02xy");
    }
}
