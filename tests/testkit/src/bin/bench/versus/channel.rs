//! Minimal gRPC, implemented directly on `h2`.
//!
//! A call is a POST whose body holds messages, each after a five-byte prefix (compression flag and
//! length). The response holds messages and a `grpc-status` trailer. With tonic, the same calls
//! cost the client 24 µs of CPU time instead of 13 µs at 64 connections, which would be taken from
//! the servers on the same CPUs.

use std::future::poll_fn;
use std::net::SocketAddr;

use anyhow::{Context, Error, Result, anyhow, bail};
use bytes::{Buf, BufMut, Bytes};
use futures_util::future::try_join_all;
use h2::client::SendRequest;
use h2::{RecvStream, SendStream};
use http::uri::{Authority, PathAndQuery, Scheme};
use http::{HeaderMap, HeaderValue, Request, StatusCode, Uri, Version, header};
use prost::Message;
use tokio::io::BufReader;
use tokio::net::TcpStream;

/// Size of the message prefix, which holds the compression flag and the length.
const FRAME_HEADER_BYTES: usize = 5;
/// HTTP/2 flow-control window. It is large so that window updates are rare.
const WINDOW_BYTES: u32 = 16 << 20;
/// Without a buffer, `h2` makes a system call for each frame of 16 KiB.
const READ_BUFFER_BYTES: usize = 128 << 10;
static CONTENT_TYPE: HeaderValue = HeaderValue::from_static("application/grpc");

/// Encodes a message with its gRPC prefix.
pub fn encode_frame(message: &impl Message) -> Bytes {
    let length = message.encoded_len();
    let mut bytes = Vec::with_capacity(FRAME_HEADER_BYTES + length);
    bytes.put_u8(0);
    bytes.put_u32(u32::try_from(length).unwrap_or(u32::MAX));
    message.encode_raw(&mut bytes);
    bytes.into()
}

/// An HTTP/2 connection. Clones share it.
#[derive(Clone, Debug)]
pub struct Channel {
    requests: SendRequest<Bytes>,
    authority: Authority,
}

impl Channel {
    async fn open(address: SocketAddr) -> Result<Self> {
        let stream =
            TcpStream::connect(address).await.with_context(|| format!("connect to {address}"))?;
        stream.set_nodelay(true).context("set TCP_NODELAY")?;
        let stream = BufReader::with_capacity(READ_BUFFER_BYTES, stream);
        let mut builder = h2::client::Builder::new();
        builder.initial_window_size(WINDOW_BYTES).initial_connection_window_size(WINDOW_BYTES);
        let (requests, connection) = builder.handshake(stream).await.context("HTTP/2 handshake")?;
        // The task exits when `requests` is dropped or the server disconnects. Callers see any
        // error on their next request.
        tokio::spawn(async move { drop(connection.await) });
        Ok(Self { requests, authority: address.to_string().parse()? })
    }

    /// Opens `count` connections, round-robin over `addresses`.
    pub async fn open_many(addresses: &[SocketAddr], count: usize) -> Result<Vec<Self>> {
        try_join_all(addresses.iter().copied().cycle().take(count).map(Self::open)).await
    }

    /// Performs a unary call: sends a framed message and returns the response message.
    pub async fn call(&mut self, path: &'static str, message: Bytes) -> Result<Bytes> {
        let mut stream = self.start(path, message, true).await?;
        let response = stream.receive().await?;
        stream.finish().await?;
        Ok(response)
    }

    /// Starts a bidirectional call with a first framed message.
    pub async fn stream(&mut self, path: &'static str, message: Bytes) -> Result<Stream> {
        self.start(path, message, false).await
    }

    async fn start(&mut self, path: &'static str, message: Bytes, is_last: bool) -> Result<Stream> {
        let uri = Uri::builder().scheme(Scheme::HTTP).authority(self.authority.clone());
        let head = uri.path_and_query(PathAndQuery::from_static(path)).build().and_then(|uri| {
            Request::post(uri)
                .version(Version::HTTP_2)
                .header(header::CONTENT_TYPE, &CONTENT_TYPE)
                .header(header::TE, HeaderValue::from_static("trailers"))
                .body(())
        })?;
        poll_fn(|context| self.requests.poll_ready(context)).await?;
        let (response, mut requests) = self.requests.send_request(head, false)?;
        requests.send_data(message, is_last)?;
        let (head, responses) = response.await?.into_parts();
        // An error response may have no body, in which case the trailer fields are in the headers.
        if head.status != StatusCode::OK || head.headers.contains_key("grpc-status") {
            return Err(status_failure(head.status, &head.headers));
        }
        Ok(Stream { requests, responses, chunk: Bytes::new() })
    }
}

/// A call in progress. It keeps its connection open.
#[derive(Debug)]
pub struct Stream {
    requests: SendStream<Bytes>,
    responses: RecvStream,
    /// The unread part of the latest HTTP/2 frame.
    chunk: Bytes,
}

impl Stream {
    /// Sends a framed message.
    pub fn send(&mut self, message: Bytes) -> Result<()> {
        Ok(self.requests.send_data(message, false)?)
    }

    /// Waits for the next message.
    pub async fn receive(&mut self) -> Result<Bytes> {
        let length = self.read_prefix().await?;
        if length <= self.chunk.len() {
            return Ok(self.chunk.split_to(length));
        }
        let mut message = Vec::with_capacity(length);
        self.read(length, |part| message.extend_from_slice(part)).await?;
        Ok(message.into())
    }

    /// Checks that the call succeeds without another message.
    async fn finish(&mut self) -> Result<()> {
        while self.chunk.is_empty() {
            let Some(chunk) = self.responses.data().await else {
                let trailers = self.responses.trailers().await?.unwrap_or_default();
                let is_ok = trailers.get("grpc-status").is_some_and(|status| status == "0");
                return is_ok.ok_or_else(|| status_failure(StatusCode::OK, &trailers));
            };
            self.chunk = chunk?;
        }
        bail!("data after the response message")
    }

    /// Returns the length of the next message.
    async fn read_prefix(&mut self) -> Result<usize> {
        let mut prefix = [0; FRAME_HEADER_BYTES];
        let mut unfilled = &mut prefix[..];
        self.read(FRAME_HEADER_BYTES, |part| unfilled.put_slice(part)).await?;
        match prefix {
            [0, length @ ..] => Ok(u32::from_be_bytes(length) as usize),
            _ => bail!("unsupported compression"),
        }
    }

    /// Passes the next `length` bytes to `consume`, in parts.
    async fn read(&mut self, mut length: usize, mut consume: impl FnMut(&[u8])) -> Result<()> {
        while length > self.chunk.len() {
            consume(&self.chunk);
            length -= self.chunk.len();
            self.next_chunk().await?;
        }
        consume(&self.chunk[..length]);
        self.chunk.advance(length);
        Ok(())
    }

    async fn next_chunk(&mut self) -> Result<()> {
        // Releasing the frame lets `h2` reuse its buffer.
        self.chunk = Bytes::new();
        let Some(chunk) = self.responses.data().await.transpose()? else {
            let trailers = self.responses.trailers().await?.unwrap_or_default();
            return Err(status_failure(StatusCode::OK, &trailers));
        };
        self.responses.flow_control().release_capacity(chunk.len())?;
        self.chunk = chunk;
        Ok(())
    }
}

fn status_failure(status: StatusCode, headers: &HeaderMap) -> Error {
    let text = |name| {
        headers.get(name).map(|value| String::from_utf8_lossy(value.as_bytes()).into_owned())
    };
    let (code, message) = (text("grpc-status"), text("grpc-message"));
    anyhow!(
        "HTTP {status}, gRPC {}: {}",
        code.as_deref().unwrap_or("none"),
        message.as_deref().unwrap_or("no message")
    )
}
