//! gRPC over HTTP/2: length-prefixed protobuf messages, followed by a status in the trailers.
//!
//! tonic's framing would allocate two buffers for every call, and the announced length of a message
//! before it arrives. Here a message is read only once its memory is reserved, so that flow control
//! holds the client back. It is not copied if it arrives in one piece.

use std::io::Read;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Instant;

use axum::body::Body;
use axum::extract::Request;
use axum::http::header::{CONTENT_TYPE, ORIGIN};
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, Version};
use axum::response::Response;
use bytes::{Buf, BufMut, Bytes};
use flate2::bufread::MultiGzDecoder;
use futures_util::stream::{self, BoxStream};
use futures_util::{Stream, StreamExt, TryStreamExt};
use hearthdb_etcd_api::Message;
use hearthdb_etcd_api::proto::{KeyValue, RangeResponse};
use hearthdb_server::request::body::ChunkBuffer;
use hearthdb_server::request::buffers::Reservation;
use http_body_util::BodyExt;
use hyper::body::{Body as HttpBody, Frame};
use prost::encoding::message;
use tonic::{Code, Status};

use crate::call::Call;
use crate::error::Error;
use crate::kv::read::UnreadPairs;
use crate::pieces::{self, PIECE_BYTES_MAX};

/// Size of a message's prefix: a compression flag and a big-endian length.
const PREFIX_BYTES: usize = 5;

const GRPC: &str = "application/grpc";
const GRPC_STATUS: HeaderName = HeaderName::from_static("grpc-status");

/// Returns whether `request` is a gRPC call. A browser cannot send one, because it adds `Origin` to
/// every POST. Such calls therefore need no cross-site protection, and may name any authority.
pub(super) fn is_grpc(request: &Request) -> bool {
    let headers = request.headers();
    let subtype = headers
        .get(CONTENT_TYPE)
        .and_then(|media_type| media_type.as_bytes().strip_prefix(GRPC.as_bytes()));
    matches!(subtype, Some(b"" | b"+proto"))
        && request.version() == Version::HTTP_2
        && request.method() == Method::POST
        && !headers.contains_key(ORIGIN)
}

/// Receives the only message of a unary call. Its memory stays reserved through [`Call::hold`].
pub(super) async fn read_request(call: &Call, body: Body) -> Result<Bytes, Error> {
    let mut reader = MessageReader::new(body);
    let (message, reservation) = reader.read(call).await?;
    if call.receive(Instant::now(), reader.wait_for_data()).await? {
        let message = "a unary call must have exactly one request message";
        return Err(Error::new(Code::Internal, message));
    }
    if let Some(reservation) = reservation {
        call.hold(reservation);
    }
    Ok(message)
}

/// Returns the messages of a streaming call. The client may pause between messages indefinitely.
pub(super) fn request_stream<M: Message>(
    call: Arc<Call>,
    body: Body,
) -> BoxStream<'static, Result<M, Error>> {
    let start = (call, MessageReader::new(body));
    let messages = stream::try_unfold(start, |(call, mut reader)| async move {
        if !reader.wait_for_data().await? {
            return Ok::<_, Error>(None);
        }
        let (message, _reservation) = reader.read(&call).await?;
        // Copied, so that a key that the handler retains does not pin the connection's buffer.
        let message = M::from_protobuf(Bytes::copy_from_slice(&message))?;
        Ok(Some((message, (call, reader))))
    });
    messages.boxed()
}

/// Splits a request body into messages.
struct MessageReader {
    body: Body,
    /// Data that was received but not consumed.
    pending: Bytes,
}

impl MessageReader {
    fn new(body: Body) -> Self {
        let pending = Bytes::new();
        Self { body, pending }
    }

    /// Waits until data is pending. Returns false at the end of the body.
    async fn wait_for_data(&mut self) -> Result<bool, Error> {
        while self.pending.is_empty() {
            let Some(frame) = self.body.frame().await else {
                return Ok(false);
            };
            let frame =
                frame.map_err(|error| Error::new(Code::Cancelled, format!("message: {error}")))?;
            // Requests have no meaningful trailers.
            self.pending = frame.into_data().unwrap_or_default();
        }
        Ok(true)
    }

    /// Consumes exactly `bytes`.
    async fn take(&mut self, mut bytes: usize) -> Result<Bytes, Error> {
        let mut chunks = ChunkBuffer::expecting(bytes);
        while bytes > 0 {
            if !self.wait_for_data().await? {
                let message = "the request ended before its message was complete";
                return Err(Error::new(Code::Internal, message));
            }
            let part = self.pending.split_to(bytes.min(self.pending.len()));
            bytes -= part.len();
            chunks.push(part);
        }
        Ok(chunks.into_bytes())
    }

    /// Reads one message. The reservation covers the message and the work on it.
    async fn read(&mut self, call: &Call) -> Result<(Bytes, Option<Reservation>), Error> {
        let mut prefix = call.receive(Instant::now(), self.take(PREFIX_BYTES)).await?;
        let (is_compressed, bytes) = (prefix.get_u8() != 0, check_length(call, prefix.get_u32())?);
        let reservation = call.reserve_request(bytes, self.pending.len()).await?;
        let message = call.receive(Instant::now(), self.take(bytes)).await?;
        if !is_compressed {
            return Ok((message, reservation));
        }
        drop(reservation);
        Box::pin(decompress(call, message)).await
    }
}

fn check_length(call: &Call, bytes: u32) -> Result<usize, Error> {
    let (bytes, bytes_max) = (bytes as usize, call.message_bytes_max());
    if bytes > bytes_max {
        let message = format!("grpc: received message larger than max ({bytes} vs. {bytes_max})");
        return Err(Error::new(Code::ResourceExhausted, message));
    }
    Ok(bytes)
}

/// Decompresses a message in gzip format, which ends with its original size (RFC 1952).
async fn decompress(call: &Call, data: Bytes) -> Result<(Bytes, Option<Reservation>), Error> {
    let Some(size) = data.last_chunk().filter(|_| data.starts_with(b"\x1f\x8b")) else {
        let message = "the message's compression is not supported. Use gzip or none";
        return Err(Error::new(Code::Unimplemented, message));
    };
    let bytes = check_length(call, u32::from_le_bytes(*size))?;
    let reservation = call.reserve_request(bytes.max(data.len()), data.len()).await?;
    let mut message = Vec::with_capacity(bytes);
    let reason = match MultiGzDecoder::new(&*data).take(bytes as u64 + 1).read_to_end(&mut message)
    {
        Ok(read) if read == bytes => return Ok((message.into(), reservation)),
        Ok(_) => "its size differs from that in its trailer".to_owned(),
        Err(error) => error.to_string(),
    };
    Err(Error::new(Code::Internal, format!("grpc: failed to decompress the message: {reason}")))
}

/// Encodes `message`, with a prefix that announces `more_bytes` after it.
fn encode<M: Message>(message: &M, more_bytes: usize) -> Result<Bytes, Error> {
    let bytes = message.encoded_len();
    let length = u32::try_from(bytes + more_bytes).map_err(|_| {
        Error::new(Code::ResourceExhausted, "the response exceeds gRPC's 4 GiB. Set a limit")
    })?;
    let mut data = Vec::with_capacity(PREFIX_BYTES + bytes);
    data.put_u8(0);
    data.put_u32(length);
    message.encode(&mut data).map_err(|error| Error::new(Code::Internal, error.to_string()))?;
    Ok(data.into())
}

/// Returns the response of a unary call.
pub(super) fn response<M: Message>(call: &Call, message: &M) -> Result<Response, Error> {
    Ok(encoded_response(call, encode(message, 0)?))
}

fn encoded_response(call: &Call, data: Bytes) -> Response {
    let data = call.charge(data);
    match data.len() {
        ..=PIECE_BYTES_MAX => respond_with(stream::iter([Ok(data)])),
        _ => respond_with(pieces::split(call, stream::iter([Ok(data)]).boxed(), false)),
    }
}

/// Returns the response that consists of `head` and `pairs`. Protobuf merges consecutive messages.
pub(super) fn range_response(
    call: &Call,
    head: &RangeResponse,
    pairs: UnreadPairs,
) -> Result<Response, Error> {
    let head = encode(head, pairs.encoded_bytes())?;
    let rest = pairs.read(call).map_ok(|kvs| stream::iter(encode_pairs(kvs)).map(Ok)).try_flatten();
    Ok(respond_with(pieces::split(call, stream::iter([Ok(head)]).chain(rest).boxed(), false)))
}

/// Encodes the field `kvs` in parts that need not be copied into pieces, unless a pair is larger.
fn encode_pairs(kvs: Vec<KeyValue>) -> impl Iterator<Item = Bytes> {
    const TAG: u32 = 2;
    let mut pairs = kvs.into_iter().map(|kv| (message::encoded_len(TAG, &kv), kv)).peekable();
    std::iter::from_fn(move || {
        let bytes_max = pairs.peek()?.0.max(PIECE_BYTES_MAX);
        let mut part = Vec::with_capacity(bytes_max);
        while let Some((_, kv)) = pairs.next_if(|(bytes, _)| part.len() + bytes <= bytes_max) {
            message::encode(TAG, &kv, &mut part);
        }
        Some(part.into())
    })
}

/// Returns a response of several `messages`, which are produced as the client reads them.
pub(super) fn chunked_response<M: Message>(
    call: &Call,
    messages: BoxStream<'static, Result<M, Error>>,
) -> Response {
    respond_with(pieces::split(call, messages.map(|it| encode(&it?, 0)).boxed(), false))
}

/// Returns the response of a streaming call. The first error ends it.
pub(super) fn stream_response<M: Message>(
    call: Arc<Call>,
    messages: BoxStream<'static, Result<M, Error>>,
) -> Response {
    respond_with(messages.flat_map(move |message| match message.and_then(|it| encode(&it, 0)) {
        Ok(data) if data.len() > PIECE_BYTES_MAX => {
            pieces::split(&call, stream::iter([Ok(call.charge(data))]).boxed(), true).left_stream()
        }
        small => {
            // The stream's permit covers one piece.
            drop(call.take_reservation());
            stream::iter([small]).right_stream()
        }
    }))
}

/// Returns a response without messages, whose headers double as its trailers.
pub(super) fn error_response(status: &Status) -> Response {
    let mut response = Response::new(Body::empty());
    let headers = response.headers_mut();
    *headers = trailers(status);
    headers.insert(CONTENT_TYPE, HeaderValue::from_static(GRPC));
    response
}

fn respond_with(
    messages: impl Stream<Item = Result<Bytes, Error>> + Send + Unpin + 'static,
) -> Response {
    let mut response = Response::new(Body::new(ResponseBody(Some(messages))));
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static(GRPC));
    response
}

fn trailers(status: &Status) -> HeaderMap {
    let mut trailers = HeaderMap::new();
    if let Err(error) = status.add_header(&mut trailers) {
        // The code is added before the text, so the client still sees the failure.
        tracing::error!(%error, "cannot encode the text of a gRPC status");
    }
    trailers
}

/// Encoded messages followed by trailers. `None` once the trailers have been produced.
struct ResponseBody<S>(Option<S>);

impl<S: Stream<Item = Result<Bytes, Error>> + Unpin> HttpBody for ResponseBody<S> {
    type Data = Bytes;
    type Error = !;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, !>>> {
        let Some(messages) = &mut self.0 else {
            return Poll::Ready(None);
        };
        let trailers = match ready!(messages.poll_next_unpin(cx)) {
            Some(Ok(data)) => return Poll::Ready(Some(Ok(Frame::data(data)))),
            Some(Err(error)) => trailers(error.status()),
            None => HeaderMap::from_iter([(GRPC_STATUS, HeaderValue::from_static("0"))]),
        };
        self.0 = None;
        Poll::Ready(Some(Ok(Frame::trailers(trailers))))
    }

    fn is_end_stream(&self) -> bool {
        self.0.is_none()
    }
}
