//! Minimal gRPC, implemented directly on `h2`.
//!
//! A call is a POST whose body holds messages, each after a five-byte prefix (compression flag and
//! length). The response holds messages and a `grpc-status` trailer. With tonic, the same calls
//! cost the client 24 µs of CPU time instead of 13 µs at 64 connections, which would be taken from
//! the servers on the same CPUs.

use std::fmt;
use std::future::poll_fn;
use std::net::SocketAddr;

use anyhow::{Context, Result};
use bytes::{BufMut, Bytes, BytesMut};
use h2::client::SendRequest;
use h2::{RecvStream, SendStream};
use http::{HeaderMap, Request, StatusCode, Version};
use prost::Message;
use tokio::net::TcpStream;

/// Size of the message prefix, which holds the compression flag and the length.
const FRAME_HEADER_BYTES: usize = 5;
/// HTTP/2 flow-control window. It is large so that window updates are rare.
const WINDOW_BYTES: u32 = 1 << 20;

/// The reason why a call failed.
#[derive(Debug)]
pub enum CallError {
    /// The server returned an error or an unexpected response. The connection is still usable.
    Rejected(String),
    /// The connection is no longer usable.
    ConnectionLost(String),
}

impl fmt::Display for CallError {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (Self::Rejected(text) | Self::ConnectionLost(text)) = self;
        out.write_str(text)
    }
}

impl std::error::Error for CallError {}

impl From<h2::Error> for CallError {
    fn from(error: h2::Error) -> Self {
        Self::ConnectionLost(error.to_string())
    }
}

impl From<prost::DecodeError> for CallError {
    fn from(error: prost::DecodeError) -> Self {
        Self::Rejected(error.to_string())
    }
}

/// Encodes a message with its gRPC prefix.
pub fn encode_frame(message: &impl Message) -> Vec<u8> {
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
pub struct Channel {
    requests: SendRequest<Bytes>,
    head: Request<()>,
}

impl Channel {
    pub async fn open(address: SocketAddr, path: &str) -> Result<Self> {
        let stream =
            TcpStream::connect(address).await.with_context(|| format!("connect to {address}"))?;
        stream.set_nodelay(true).context("set TCP_NODELAY")?;
        let mut builder = h2::client::Builder::new();
        builder.initial_window_size(WINDOW_BYTES).initial_connection_window_size(WINDOW_BYTES);
        let (requests, connection) = builder.handshake(stream).await.context("HTTP/2 handshake")?;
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
    pub async fn call(&mut self, message: Bytes) -> Result<Bytes, CallError> {
        poll_fn(|context| self.requests.poll_ready(context)).await?;
        let (response, mut body) = self.requests.send_request(self.head.clone(), false)?;
        body.send_data(message, true)?;

        let (head, mut body) = response.await?.into_parts();
        // An error response may have no body, in which case the trailer fields are in the headers.
        if head.status != StatusCode::OK || head.headers.contains_key("grpc-status") {
            return Err(status_failure(head.status, &head.headers));
        }
        let mut received = BytesMut::new();
        let mut first_chunk = Bytes::new();
        while let Some(chunk) = body.data().await {
            let chunk = chunk?;
            body.flow_control().release_capacity(chunk.len())?;
            if first_chunk.is_empty() && received.is_empty() {
                first_chunk = chunk;
            } else {
                received.extend_from_slice(&std::mem::take(&mut first_chunk));
                received.extend_from_slice(&chunk);
            }
        }
        let trailers = body.trailers().await?.unwrap_or_default();
        if trailers.get("grpc-status").is_none_or(|status| status != "0") {
            return Err(status_failure(head.status, &trailers));
        }
        decode_frame(if received.is_empty() { first_chunk } else { received.freeze() })
    }

    /// Starts a bidirectional call with a first framed message.
    pub async fn stream(&mut self, message: Bytes) -> Result<Stream, CallError> {
        poll_fn(|context| self.requests.poll_ready(context)).await?;
        let (response, mut requests) = self.requests.send_request(self.head.clone(), false)?;
        requests.send_data(message, false)?;
        let (head, responses) = response.await?.into_parts();
        if head.status != StatusCode::OK || head.headers.contains_key("grpc-status") {
            return Err(status_failure(head.status, &head.headers));
        }
        Ok(Stream { requests, responses, received: BytesMut::new() })
    }
}

/// A bidirectional call. It keeps its connection open.
#[derive(Debug)]
pub struct Stream {
    requests: SendStream<Bytes>,
    responses: RecvStream,
    received: BytesMut,
}

impl Stream {
    /// Sends a framed message.
    pub fn send(&mut self, message: Bytes) -> Result<(), CallError> {
        Ok(self.requests.send_data(message, false)?)
    }

    /// Waits for the next message.
    pub async fn receive(&mut self) -> Result<Bytes, CallError> {
        loop {
            if let Some([_, length @ ..]) = self.received.first_chunk::<FRAME_HEADER_BYTES>() {
                let length = usize::try_from(u32::from_be_bytes(*length)).unwrap_or(usize::MAX);
                if self.received.len() - FRAME_HEADER_BYTES >= length {
                    let frame = self.received.split_to(FRAME_HEADER_BYTES + length);
                    return decode_frame(frame.freeze());
                }
            }
            let Some(chunk) = self.responses.data().await.transpose()? else {
                let trailers = self.responses.trailers().await?.unwrap_or_default();
                return Err(status_failure(StatusCode::OK, &trailers));
            };
            self.responses.flow_control().release_capacity(chunk.len())?;
            self.received.extend_from_slice(&chunk);
        }
    }
}

fn status_failure(status: StatusCode, headers: &HeaderMap) -> CallError {
    let text = |name| {
        headers.get(name).map(|value| String::from_utf8_lossy(value.as_bytes()).into_owned())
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
    fn body_must_contain_one_uncompressed_message() {
        assert_eq!(decode_frame(Bytes::from_static(b"\0\0\0\0\x02ab")).unwrap(), "ab");
        assert_eq!(decode_frame(Bytes::from_static(b"\0\0\0\0\0")).unwrap(), "");
        for invalid in
            [&b""[..], b"\0\0\0\0", b"\0\0\0\0\x02a", b"\0\0\0\0\x02abc", b"\x01\0\0\0\x02ab"]
        {
            assert!(decode_frame(Bytes::copy_from_slice(invalid)).is_err(), "{invalid:?}");
        }
    }
}
