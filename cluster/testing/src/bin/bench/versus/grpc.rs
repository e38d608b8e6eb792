//! etcd as seen from a socket: gRPC with one request in flight, over an HTTP/2 connection of its own.
//!
//! gRPC is written out here, on `h2`: a POST whose body is one message behind five bytes (not
//! compressed, length), answered by one message and a trailer `grpc-status`. Over tonic the same
//! calls cost the client 24 µs of processor time instead of 13 at 64 connections, which the servers,
//! on the same processors, would have lacked. The messages have only the fields that are used.

use std::future::poll_fn;
use std::net::SocketAddr;

use anyhow::{Context, Result, anyhow, bail};
use bytes::{BufMut, Bytes, BytesMut};
use h2::client::SendRequest;
use h2::{RecvStream, SendStream};
use hearth_cli::load::request::{KEY_PLACE, Template};
use http::{HeaderMap, Request, StatusCode, Version};
use prost::Message;
use tokio::net::TcpStream;

use crate::requests::{Operation, batch_keys};

/// Bytes before a message: whether it is compressed, and its length.
const FRAME_BYTES: usize = 5;
/// How much the server may send before it is told to go on. Large, so that telling it is rare.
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

/// Without conditions.
#[derive(Clone, PartialEq, Message)]
struct TxnRequest {
    #[prost(message, repeated, tag = "2")]
    success: Vec<RequestOp>,
}

/// A put, of all that an operation can be.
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

/// Why a call has no answer as it should be.
#[derive(Debug)]
enum Failure {
    /// The server said no, or answered something else; the connection is usable.
    Refused(String),
    /// The connection is of no use any more.
    Broken(String),
}

impl Failure {
    fn into_text(self) -> String {
        match self {
            Self::Refused(text) | Self::Broken(text) => text,
        }
    }
}

/// A connection that asks one kind of request.
#[derive(Debug)]
pub struct Connection {
    address: SocketAddr,
    /// `None` when it broke: the next request opens another.
    channel: Option<Channel>,
    operation: Operation,
    template: Template,
    /// Length of the value that a read must give, in bytes.
    value_bytes: usize,
}

impl Connection {
    /// Connects to a member.
    ///
    /// # Errors
    /// When it cannot be reached, or has no such request.
    pub async fn open(address: SocketAddr, operation: Operation, value: &[u8]) -> Result<Self> {
        let channel = Some(Channel::open(address, path(operation)?).await?);
        let template = template(operation, value);
        Ok(Self { address, channel, operation, template, value_bytes: value.len() })
    }

    /// Sends the request for `key` and waits for the whole answer.
    ///
    /// # Errors
    /// Why there is no answer as it should be.
    pub async fn ask(&mut self, key: u32) -> Result<(), String> {
        let mut channel = match self.channel.take() {
            Some(channel) => channel,
            None => {
                let path = path(self.operation).map_err(|error| error.to_string())?;
                Channel::open(self.address, path).await.map_err(|error| format!("{error:#}"))?
            }
        };
        let request = Bytes::copy_from_slice(self.template.for_key(key));
        let answer = channel.call(request).await;
        if !matches!(answer, Err(Failure::Broken(_))) {
            self.channel = Some(channel);
        }
        answer.and_then(|answer| self.check(answer)).map_err(Failure::into_text)
    }

    fn check(&self, answer: Bytes) -> Result<(), Failure> {
        let as_expected = match self.operation {
            Operation::Put => {
                let header = PutResponse::decode(answer).map_err(undecodable)?.header;
                header.is_some_and(|header| header.revision > 0)
            }
            Operation::Batch => TxnResponse::decode(answer).map_err(undecodable)?.succeeded,
            _ => {
                let found = RangeResponse::decode(answer).map_err(undecodable)?.kvs;
                matches!(found.as_slice(), [only] if only.value.len() == self.value_bytes)
            }
        };
        if as_expected { Ok(()) } else { Err(Failure::Refused("another answer than expected".to_owned())) }
    }
}

#[derive(Clone, PartialEq, Message)]
struct LeaseGrantRequest {
    /// In seconds.
    #[prost(int64, tag = "1")]
    ttl: i64,
}

/// Also what answers a renewal.
#[derive(Clone, PartialEq, Message)]
struct LeaseResponse {
    #[prost(int64, tag = "2")]
    id: i64,
    /// In seconds; 0 of a lease that has ended.
    #[prost(int64, tag = "3")]
    ttl: i64,
}

#[derive(Clone, PartialEq, Message)]
struct LeaseKeepAliveRequest {
    #[prost(int64, tag = "1")]
    id: i64,
}

/// A lease, and the call by which etcd's own client renews it: one message after the other, each with an answer.
#[derive(Debug)]
pub struct Lease {
    requests: SendStream<Bytes>,
    answers: RecvStream,
    request: Bytes,
    received: BytesMut,
    /// Without it the connection would end.
    _channel: Channel,
}

impl Lease {
    /// Of an hour: it ends with the member.
    ///
    /// # Errors
    /// When the member cannot be reached, or gives none.
    pub async fn open(address: SocketAddr) -> Result<Self> {
        let refused = |failure: Failure| anyhow!("a lease: {}", failure.into_text());
        let mut channel = Channel::open(address, "/etcdserverpb.Lease/LeaseGrant").await?;
        let granted =
            channel.call(Bytes::from(framed(&LeaseGrantRequest { ttl: 3600 }))).await.map_err(refused)?;
        let id = LeaseResponse::decode(granted).context("a lease")?.id;
        let request = Bytes::from(framed(&LeaseKeepAliveRequest { id }));
        let mut channel = Channel::open(address, "/etcdserverpb.Lease/LeaseKeepAlive").await?;
        poll_fn(|context| channel.requests.poll_ready(context)).await?;
        let (head, mut requests) = channel.requests.send_request(channel.head.clone(), false)?;
        requests.send_data(request.clone(), false)?;
        let answers = head.await?.into_body();
        let mut lease = Self { requests, answers, request, received: BytesMut::new(), _channel: channel };
        lease.answer().await.map_err(refused)?;
        Ok(lease)
    }

    /// Renews it, and waits for the answer.
    ///
    /// # Errors
    /// Why there is none, or another one than expected.
    pub async fn renew(&mut self) -> Result<(), String> {
        let sent = self.requests.send_data(self.request.clone(), false);
        sent.map_err(|error| error.to_string())?;
        self.answer().await.map_err(Failure::into_text)
    }

    async fn answer(&mut self) -> Result<(), Failure> {
        let broken = |error: h2::Error| Failure::Broken(error.to_string());
        loop {
            if let Some([_, length @ ..]) = self.received.first_chunk::<FRAME_BYTES>() {
                let bytes = FRAME_BYTES + usize::try_from(u32::from_be_bytes(*length)).unwrap_or(usize::MAX);
                if self.received.len() >= bytes {
                    let message = unframed(self.received.split_to(bytes).freeze())?;
                    let lives = LeaseResponse::decode(message).map_err(undecodable)?.ttl > 0;
                    return if lives {
                        Ok(())
                    } else {
                        Err(Failure::Refused("the lease has ended".to_owned()))
                    };
                }
            }
            let Some(part) = self.answers.data().await else {
                return Err(Failure::Broken("the member ended the call".to_owned()));
            };
            let part = part.map_err(broken)?;
            self.answers.flow_control().release_capacity(part.len()).map_err(broken)?;
            self.received.extend_from_slice(&part);
        }
    }
}

fn undecodable(error: prost::DecodeError) -> Failure {
    Failure::Refused(error.to_string())
}

fn path(operation: Operation) -> Result<&'static str> {
    match operation {
        Operation::Put => Ok("/etcdserverpb.KV/Put"),
        Operation::Batch => Ok("/etcdserverpb.KV/Txn"),
        Operation::Get | Operation::GetLocal => Ok("/etcdserverpb.KV/Range"),
        Operation::Empty => bail!("etcd has no empty request"),
        Operation::KeepAlive => bail!("a lease is renewed by a call that goes on"),
    }
}

fn template(operation: Operation, value: &[u8]) -> Template {
    let key = Bytes::from_static(KEY_PLACE.as_bytes());
    let put = |key: String| PutRequest { key: key.into(), value: Bytes::copy_from_slice(value) };
    Template::new(match operation {
        Operation::Batch => framed(&TxnRequest {
            success: batch_keys().map(|key| RequestOp { put: Some(put(key)) }).collect(),
        }),
        Operation::Put => framed(&PutRequest { key, value: Bytes::copy_from_slice(value) }),
        _ => framed(&RangeRequest { key, serializable: operation == Operation::GetLocal }),
    })
}

/// A message as it goes into a body.
fn framed(message: &impl Message) -> Vec<u8> {
    let length = message.encoded_len();
    let mut bytes = Vec::with_capacity(FRAME_BYTES + length);
    bytes.put_u8(0);
    bytes.put_u32(u32::try_from(length).unwrap_or(u32::MAX));
    message.encode_raw(&mut bytes);
    bytes
}

/// The one message in a body.
fn unframed(mut body: Bytes) -> Result<Bytes, Failure> {
    let refused = |what: &str| Failure::Refused(format!("{what} in an answer of {} bytes", body.len()));
    match body.first_chunk::<FRAME_BYTES>() {
        Some([0, length @ ..]) => {
            let length = usize::try_from(u32::from_be_bytes(*length)).unwrap_or(usize::MAX);
            if body.len() - FRAME_BYTES != length {
                return Err(refused("not one message"));
            }
            Ok(body.split_off(FRAME_BYTES))
        }
        Some(_) => Err(refused("compression")),
        None => Err(refused("no message")),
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
        let stream = TcpStream::connect(address).await.with_context(|| format!("connect to {address}"))?;
        stream.set_nodelay(true).context("set TCP_NODELAY")?;
        let mut builder = h2::client::Builder::new();
        builder.initial_window_size(WINDOW_BYTES).initial_connection_window_size(WINDOW_BYTES);
        let (requests, connection) = builder.handshake(stream).await.context("HTTP/2 handshake")?;
        // Ends when `requests` is dropped or the server is gone; a caller sees its error at its request.
        tokio::spawn(async move { drop(connection.await) });
        let head = Request::post(format!("http://{address}{path}"))
            .version(Version::HTTP_2)
            .header("content-type", "application/grpc")
            .header("te", "trailers")
            .body(())
            .context("the head of a call")?;
        Ok(Self { requests, head })
    }

    /// One call: a framed message, answered by a message.
    async fn call(&mut self, message: Bytes) -> Result<Bytes, Failure> {
        let broken = |error: h2::Error| Failure::Broken(error.to_string());
        poll_fn(|context| self.requests.poll_ready(context)).await.map_err(broken)?;
        let (answer, mut body) = self.requests.send_request(self.head.clone(), false).map_err(broken)?;
        body.send_data(message, true).map_err(broken)?;

        let (head, mut body) = answer.await.map_err(broken)?.into_parts();
        // A refusal may come without a body: then the head has what else is in the trailers.
        if head.status != StatusCode::OK || head.headers.contains_key("grpc-status") {
            return Err(refusal(head.status, &head.headers));
        }
        let mut received = BytesMut::new();
        let mut whole = Bytes::new();
        while let Some(part) = body.data().await {
            let part = part.map_err(broken)?;
            body.flow_control().release_capacity(part.len()).map_err(broken)?;
            if whole.is_empty() && received.is_empty() {
                whole = part;
            } else {
                received.extend_from_slice(&std::mem::take(&mut whole));
                received.extend_from_slice(&part);
            }
        }
        let trailers = body.trailers().await.map_err(broken)?.unwrap_or_default();
        if trailers.get("grpc-status").is_none_or(|status| status != "0") {
            return Err(refusal(head.status, &trailers));
        }
        unframed(if received.is_empty() { whole } else { received.freeze() })
    }
}

fn refusal(status: StatusCode, headers: &HeaderMap) -> Failure {
    let text = |name| headers.get(name).map(|value| String::from_utf8_lossy(value.as_bytes()).into_owned());
    let (code, message) = (text("grpc-status"), text("grpc-message"));
    Failure::Refused(format!(
        "HTTP {status}, gRPC {}: {}",
        code.as_deref().unwrap_or("none"),
        message.as_deref().unwrap_or("no message")
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_are_as_protobuf_has_them() {
        let mut get = template(Operation::GetLocal, b"");
        assert_eq!(get.for_key(7), b"\0\0\0\0\x0d\x0a\x09k00000007\x38\x01");
        let mut put = template(Operation::Put, b"xy");
        assert_eq!(put.for_key(7), b"\0\0\0\0\x0f\x0a\x09k00000007\x12\x02xy");
    }

    #[test]
    fn bodies_hold_one_plain_message() {
        assert_eq!(unframed(Bytes::from_static(b"\0\0\0\0\x02ab")).unwrap(), "ab");
        assert_eq!(unframed(Bytes::from_static(b"\0\0\0\0\0")).unwrap(), "");
        for wrong in [&b""[..], b"\0\0\0\0", b"\0\0\0\0\x02a", b"\0\0\0\0\x02abc", b"\x01\0\0\0\x02ab"] {
            assert!(unframed(Bytes::copy_from_slice(wrong)).is_err(), "{wrong:?}");
        }
    }
}
