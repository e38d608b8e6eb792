//! A minimal etcd client: gRPC with one request in flight on a dedicated HTTP/2 connection.
//!
//! gRPC is implemented directly on `h2`. A call is a POST whose body is one message after a
//! five-byte prefix (compression flag and length). The response is one message and a `grpc-status`
//! trailer. With tonic, the same calls cost the client 24 µs of CPU time instead of 13 µs at 64
//! connections, which would be taken from the servers on the same CPUs. The messages define only
//! the fields that are used.

use std::future::poll_fn;
use std::net::SocketAddr;

use anyhow::{Context, Result, anyhow, bail};
use bytes::{BufMut, Bytes, BytesMut};
use h2::client::SendRequest;
use h2::{RecvStream, SendStream};
use hearth_workload::load::request::{KEY_PLACEHOLDER, Template};
use http::{HeaderMap, Request, StatusCode, Version};
use prost::Message;
use tokio::net::TcpStream;

use crate::requests::{Operation, batch_keys};

/// Size of the message prefix, which holds the compression flag and the length.
const FRAME_HEADER_BYTES: usize = 5;
/// HTTP/2 flow-control window. It is large so that window updates are rare.
const WINDOW_BYTES: u32 = 1 << 20;

#[derive(Clone, PartialEq, Message)]
struct PutRequest {
    #[prost(bytes = "bytes", tag = "1")]
    key: Bytes,
    #[prost(bytes = "bytes", tag = "2")]
    value: Bytes,
}

#[derive(Clone, PartialEq, Message)]
struct PutResponse {
    #[prost(message, optional, tag = "1")]
    header: Option<ResponseHeader>,
}

/// A transaction without conditions.
#[derive(Clone, PartialEq, Message)]
struct TxnRequest {
    #[prost(message, repeated, tag = "2")]
    success: Vec<RequestOp>,
}

/// A transaction operation. Only puts are supported.
#[derive(Clone, PartialEq, Message)]
struct RequestOp {
    #[prost(message, optional, tag = "2")]
    put: Option<PutRequest>,
}

#[derive(Clone, PartialEq, Message)]
struct TxnResponse {
    #[prost(bool, tag = "2")]
    succeeded: bool,
}

#[derive(Clone, PartialEq, Message)]
struct RangeRequest {
    #[prost(bytes = "bytes", tag = "1")]
    key: Bytes,
    #[prost(bool, tag = "7")]
    serializable: bool,
}

#[derive(Clone, PartialEq, Message)]
struct RangeResponse {
    #[prost(message, repeated, tag = "2")]
    kvs: Vec<KeyValue>,
}

#[derive(Clone, PartialEq, Message)]
struct KeyValue {
    #[prost(bytes = "bytes", tag = "5")]
    value: Bytes,
}

#[derive(Clone, PartialEq, Message)]
struct ResponseHeader {
    #[prost(int64, tag = "3")]
    revision: i64,
}

/// The reason why a call failed.
#[derive(Debug)]
enum CallError {
    /// The server returned an error or an unexpected response. The connection is still usable.
    Rejected(String),
    /// The connection is no longer usable.
    ConnectionLost(String),
}

impl CallError {
    fn into_text(self) -> String {
        match self {
            Self::Rejected(text) | Self::ConnectionLost(text) => text,
        }
    }
}

/// A connection that sends one kind of request.
#[derive(Debug)]
pub struct Connection {
    address: SocketAddr,
    /// `None` after the connection broke. The next request reconnects.
    channel: Option<Channel>,
    operation: Operation,
    template: Template,
    /// Expected length of the value returned by a read, in bytes.
    value_bytes: usize,
}

impl Connection {
    /// Connects to a member.
    ///
    /// # Errors
    /// Fails if the member is unreachable or etcd does not support the operation.
    pub async fn open(address: SocketAddr, operation: Operation, value: &[u8]) -> Result<Self> {
        let channel = Some(Channel::open(address, method_path(operation)?).await?);
        let template = template(operation, value);
        Ok(Self {
            address,
            channel,
            operation,
            template,
            value_bytes: value.len(),
        })
    }

    /// Sends the request for `key` and waits for the complete response.
    ///
    /// # Errors
    /// Returns a description of the failure or unexpected response.
    pub async fn send(&mut self, key: u32) -> Result<(), String> {
        let mut channel = match self.channel.take() {
            Some(channel) => channel,
            None => {
                let path = method_path(self.operation).map_err(|error| error.to_string())?;
                Channel::open(self.address, path)
                    .await
                    .map_err(|error| format!("{error:#}"))?
            }
        };
        let request = Bytes::copy_from_slice(self.template.for_key(key));
        let response = channel.call(request).await;
        if !matches!(response, Err(CallError::ConnectionLost(_))) {
            self.channel = Some(channel);
        }
        response
            .and_then(|response| self.check_response(response))
            .map_err(CallError::into_text)
    }

    fn check_response(&self, response: Bytes) -> Result<(), CallError> {
        let as_expected = match self.operation {
            Operation::Put => {
                let header = PutResponse::decode(response)
                    .map_err(decode_failure)?
                    .header;
                header.is_some_and(|header| header.revision > 0)
            }
            Operation::Batch => {
                TxnResponse::decode(response)
                    .map_err(decode_failure)?
                    .succeeded
            }
            _ => {
                let found = RangeResponse::decode(response).map_err(decode_failure)?.kvs;
                matches!(found.as_slice(), [only] if only.value.len() == self.value_bytes)
            }
        };
        if as_expected {
            Ok(())
        } else {
            Err(CallError::Rejected("unexpected response".to_owned()))
        }
    }
}

#[derive(Clone, PartialEq, Message)]
struct LeaseGrantRequest {
    /// TTL in seconds.
    #[prost(int64, tag = "1")]
    ttl: i64,
}

/// The response to both a lease grant and a renewal.
#[derive(Clone, PartialEq, Message)]
struct LeaseResponse {
    #[prost(int64, tag = "2")]
    id: i64,
    /// TTL in seconds, or 0 if the lease has expired.
    #[prost(int64, tag = "3")]
    ttl: i64,
}

#[derive(Clone, PartialEq, Message)]
struct LeaseKeepAliveRequest {
    #[prost(int64, tag = "1")]
    id: i64,
}

/// A lease and the bidirectional stream that renews it, as etcd's own client does. Each message
/// gets one response.
#[derive(Debug)]
pub struct Lease {
    requests: SendStream<Bytes>,
    responses: RecvStream,
    request: Bytes,
    received: BytesMut,
    /// Keeps the connection open.
    _channel: Channel,
}

impl Lease {
    /// Grants a lease with a TTL of one hour, which outlasts the benchmark, and opens its keepalive
    /// stream.
    ///
    /// # Errors
    /// Fails if the member is unreachable or does not grant the lease.
    pub async fn open(address: SocketAddr) -> Result<Self> {
        let lease_error =
            |failure: CallError| anyhow!("cannot open a lease: {}", failure.into_text());
        let mut channel = Channel::open(address, "/etcdserverpb.Lease/LeaseGrant").await?;
        let granted = channel
            .call(Bytes::from(encode_frame(&LeaseGrantRequest { ttl: 3600 })))
            .await
            .map_err(lease_error)?;
        let id = LeaseResponse::decode(granted)
            .context("decode the lease grant")?
            .id;
        let request = Bytes::from(encode_frame(&LeaseKeepAliveRequest { id }));
        let mut channel = Channel::open(address, "/etcdserverpb.Lease/LeaseKeepAlive").await?;
        poll_fn(|context| channel.requests.poll_ready(context)).await?;
        let (head, mut requests) = channel.requests.send_request(channel.head.clone(), false)?;
        requests.send_data(request.clone(), false)?;
        let responses = head.await?.into_body();
        let mut lease = Self {
            requests,
            responses,
            request,
            received: BytesMut::new(),
            _channel: channel,
        };
        lease.read_response().await.map_err(lease_error)?;
        Ok(lease)
    }

    /// Renews the lease and waits for the response.
    ///
    /// # Errors
    /// Returns a description of the failure or unexpected response.
    pub async fn renew(&mut self) -> Result<(), String> {
        let sent = self.requests.send_data(self.request.clone(), false);
        sent.map_err(|error| error.to_string())?;
        self.read_response().await.map_err(CallError::into_text)
    }

    async fn read_response(&mut self) -> Result<(), CallError> {
        let broken = |error: h2::Error| CallError::ConnectionLost(error.to_string());
        loop {
            if let Some([_, length @ ..]) = self.received.first_chunk::<FRAME_HEADER_BYTES>() {
                let bytes = FRAME_HEADER_BYTES
                    + usize::try_from(u32::from_be_bytes(*length)).unwrap_or(usize::MAX);
                if self.received.len() >= bytes {
                    let message = decode_frame(self.received.split_to(bytes).freeze())?;
                    let is_alive = LeaseResponse::decode(message).map_err(decode_failure)?.ttl > 0;
                    return if is_alive {
                        Ok(())
                    } else {
                        Err(CallError::Rejected("the lease has expired".to_owned()))
                    };
                }
            }
            let Some(chunk) = self.responses.data().await else {
                return Err(CallError::ConnectionLost(
                    "the member closed the stream".to_owned(),
                ));
            };
            let chunk = chunk.map_err(broken)?;
            self.responses
                .flow_control()
                .release_capacity(chunk.len())
                .map_err(broken)?;
            self.received.extend_from_slice(&chunk);
        }
    }
}

fn decode_failure(error: prost::DecodeError) -> CallError {
    CallError::Rejected(error.to_string())
}

fn method_path(operation: Operation) -> Result<&'static str> {
    match operation {
        Operation::Put => Ok("/etcdserverpb.KV/Put"),
        Operation::Batch => Ok("/etcdserverpb.KV/Txn"),
        Operation::Get | Operation::GetLocal => Ok("/etcdserverpb.KV/Range"),
        Operation::Empty => bail!("etcd has no no-op request"),
        Operation::KeepAlive => bail!("lease renewal requires a streaming call"),
    }
}

fn template(operation: Operation, value: &[u8]) -> Template {
    let key = Bytes::from_static(KEY_PLACEHOLDER.as_bytes());
    let put = |key: String| PutRequest {
        key: key.into(),
        value: Bytes::copy_from_slice(value),
    };
    Template::new(match operation {
        Operation::Batch => encode_frame(&TxnRequest {
            success: batch_keys()
                .map(|key| RequestOp {
                    put: Some(put(key)),
                })
                .collect(),
        }),
        Operation::Put => encode_frame(&PutRequest {
            key,
            value: Bytes::copy_from_slice(value),
        }),
        _ => encode_frame(&RangeRequest {
            key,
            serializable: operation == Operation::GetLocal,
        }),
    })
}

/// Encodes a message with its gRPC prefix.
fn encode_frame(message: &impl Message) -> Vec<u8> {
    let length = message.encoded_len();
    let mut bytes = Vec::with_capacity(FRAME_HEADER_BYTES + length);
    bytes.put_u8(0);
    bytes.put_u32(u32::try_from(length).unwrap_or(u32::MAX));
    message.encode_raw(&mut bytes);
    bytes
}

/// Extracts the message from a body that must contain exactly one.
fn decode_frame(mut body: Bytes) -> Result<Bytes, CallError> {
    let invalid = |problem: &str| {
        CallError::Rejected(format!("{problem} in a response of {} bytes", body.len()))
    };
    match body.first_chunk::<FRAME_HEADER_BYTES>() {
        Some([0, length @ ..]) => {
            let length = usize::try_from(u32::from_be_bytes(*length)).unwrap_or(usize::MAX);
            if body.len() - FRAME_HEADER_BYTES != length {
                return Err(invalid("message length mismatch"));
            }
            Ok(body.split_off(FRAME_HEADER_BYTES))
        }
        Some(_) => Err(invalid("unsupported compression")),
        None => Err(invalid("no message")),
    }
}

/// An HTTP/2 connection for calls of one method.
#[derive(Debug)]
struct Channel {
    requests: SendRequest<Bytes>,
    head: Request<()>,
}

impl Channel {
    async fn open(address: SocketAddr, path: &str) -> Result<Self> {
        let stream = TcpStream::connect(address)
            .await
            .with_context(|| format!("connect to {address}"))?;
        stream.set_nodelay(true).context("set TCP_NODELAY")?;
        let mut builder = h2::client::Builder::new();
        builder
            .initial_window_size(WINDOW_BYTES)
            .initial_connection_window_size(WINDOW_BYTES);
        let (requests, connection) = builder
            .handshake(stream)
            .await
            .context("HTTP/2 handshake")?;
        // The task exits when `requests` is dropped or the server disconnects. Callers see any
        // error on their next request.
        tokio::spawn(async move { drop(connection.await) });
        let head = Request::post(format!("http://{address}{path}"))
            .version(Version::HTTP_2)
            .header("content-type", "application/grpc")
            .header("te", "trailers")
            .body(())
            .context("build the request headers")?;
        Ok(Self { requests, head })
    }

    /// Performs a unary call: sends a framed message and returns the response message.
    async fn call(&mut self, message: Bytes) -> Result<Bytes, CallError> {
        let broken = |error: h2::Error| CallError::ConnectionLost(error.to_string());
        poll_fn(|context| self.requests.poll_ready(context))
            .await
            .map_err(broken)?;
        let (response, mut body) = self
            .requests
            .send_request(self.head.clone(), false)
            .map_err(broken)?;
        body.send_data(message, true).map_err(broken)?;

        let (head, mut body) = response.await.map_err(broken)?.into_parts();
        // An error response may have no body, in which case the trailer fields are in the headers.
        if head.status != StatusCode::OK || head.headers.contains_key("grpc-status") {
            return Err(status_failure(head.status, &head.headers));
        }
        let mut received = BytesMut::new();
        let mut first_chunk = Bytes::new();
        while let Some(chunk) = body.data().await {
            let chunk = chunk.map_err(broken)?;
            body.flow_control()
                .release_capacity(chunk.len())
                .map_err(broken)?;
            if first_chunk.is_empty() && received.is_empty() {
                first_chunk = chunk;
            } else {
                received.extend_from_slice(&std::mem::take(&mut first_chunk));
                received.extend_from_slice(&chunk);
            }
        }
        let trailers = body.trailers().await.map_err(broken)?.unwrap_or_default();
        if trailers
            .get("grpc-status")
            .is_none_or(|status| status != "0")
        {
            return Err(status_failure(head.status, &trailers));
        }
        decode_frame(if received.is_empty() {
            first_chunk
        } else {
            received.freeze()
        })
    }
}

fn status_failure(status: StatusCode, headers: &HeaderMap) -> CallError {
    let text = |name| {
        headers
            .get(name)
            .map(|value| String::from_utf8_lossy(value.as_bytes()).into_owned())
    };
    let (code, message) = (text("grpc-status"), text("grpc-message"));
    CallError::Rejected(format!(
        "HTTP {status}, gRPC {}: {}",
        code.as_deref().unwrap_or("none"),
        message.as_deref().unwrap_or("no message")
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encodes_messages_as_protobuf() {
        let mut get = template(Operation::GetLocal, b"");
        assert_eq!(get.for_key(7), b"\0\0\0\0\x0d\x0a\x09k00000007\x38\x01");
        let mut put = template(Operation::Put, b"xy");
        assert_eq!(put.for_key(7), b"\0\0\0\0\x0f\x0a\x09k00000007\x12\x02xy");
    }

    #[test]
    fn body_must_contain_one_uncompressed_message() {
        assert_eq!(
            decode_frame(Bytes::from_static(b"\0\0\0\0\x02ab")).unwrap(),
            "ab"
        );
        assert_eq!(decode_frame(Bytes::from_static(b"\0\0\0\0\0")).unwrap(), "");
        for invalid in [
            &b""[..],
            b"\0\0\0\0",
            b"\0\0\0\0\x02a",
            b"\0\0\0\0\x02abc",
            b"\x01\0\0\0\x02ab",
        ] {
            assert!(
                decode_frame(Bytes::copy_from_slice(invalid)).is_err(),
                "{invalid:?}"
            );
        }
    }
}
