//! gRPC over HTTP/2: length-prefixed protobuf messages, followed by a status in the trailers.
//!
//! tonic's framing would allocate two buffers for every call, and the announced length of a message
//! before it arrives. Here a message is charged to the buffer budget as it arrives, and is not
//! copied if it arrives in one piece.

use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use axum::body::Body;
use axum::extract::Request;
use axum::http::header::{CONTENT_TYPE, ORIGIN};
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, Version};
use axum::response::Response;
use bytes::{BufMut, Bytes};
use futures_util::stream::{self, BoxStream};
use futures_util::{Stream, StreamExt};
use hearth_etcd::Message;
use http_body_util::BodyExt;
use hyper::body::{Body as HttpBody, Frame};
use tonic::{Code, Status};

use crate::etcd::call::Call;
use crate::etcd::error::Error;
use crate::request::body::{BODY_COPIES, ChunkBuffer};
use crate::request::buffers::Reservation;

/// Maximum size of a received message, as in etcd.
const MESSAGE_BYTES_MAX: usize = 2 * 1024 * 1024;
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
pub(super) async fn read_request<M: Message>(call: &Call, body: Body) -> Result<M, Error> {
    let mut reader = MessageReader::new(body);
    let (message, reservation) = reader.read(call).await?;
    if reader.wait_for_data().await? {
        let message = "a unary call must have exactly one request message";
        return Err(Error::new(Code::Internal, message));
    }
    if let Some(reservation) = reservation {
        call.hold(reservation);
    }
    Ok(M::from_protobuf(message)?)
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
        let timeout = call.listener.body_timeout;
        let read = tokio::time::timeout(timeout, reader.read(&call)).await;
        let (message, _reservation) = read.map_err(|_| {
            let message =
                format!("message: not fully received within {timeout:?} (http.body_timeout)");
            Error::new(Code::DeadlineExceeded, message)
        })??;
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

    /// Consumes between 1 and `bytes_max` bytes.
    async fn take(&mut self, bytes_max: usize) -> Result<Bytes, Error> {
        if !self.wait_for_data().await? {
            let message = "the request ended before its message was complete";
            return Err(Error::new(Code::Internal, message));
        }
        Ok(self.pending.split_to(bytes_max.min(self.pending.len())))
    }

    /// Reads one message. The reservation covers the message and the work on it.
    async fn read(&mut self, call: &Call) -> Result<(Bytes, Option<Reservation>), Error> {
        let (mut prefix, mut filled) = ([0; PREFIX_BYTES], 0);
        while filled < PREFIX_BYTES {
            let part = self.take(PREFIX_BYTES - filled).await?;
            prefix[filled..][..part.len()].copy_from_slice(&part);
            filled += part.len();
        }
        let mut remaining = parse_prefix(prefix)?;
        let mut reservation = None;
        if call.is_charged(remaining)? {
            reservation = Some(call.reserve_body().await?);
        }
        let mut chunks = ChunkBuffer::default();
        while remaining > 0 {
            let part = self.take(remaining).await?;
            remaining -= part.len();
            if let Some(reservation) = &mut reservation {
                call.grow(reservation, part.len() * BODY_COPIES).await?;
            }
            chunks.push(part);
        }
        Ok((chunks.into_bytes(), reservation))
    }
}

/// Returns the length of the message that follows `prefix`.
fn parse_prefix([compression, length @ ..]: [u8; PREFIX_BYTES]) -> Result<usize, Error> {
    if compression != 0 {
        let message = "compressed messages are not supported. Disable compression in the client";
        return Err(Error::new(Code::Unimplemented, message));
    }
    let length = u32::from_be_bytes(length) as usize;
    if length > MESSAGE_BYTES_MAX {
        let message =
            format!("grpc: received message larger than max ({length} vs. {MESSAGE_BYTES_MAX})");
        return Err(Error::new(Code::ResourceExhausted, message));
    }
    Ok(length)
}

/// Encodes a response of `call` with its prefix.
fn encode<M: Message>(call: &Call, message: &M) -> Result<Bytes, Error> {
    let bytes = message.encoded_len();
    let length = u32::try_from(bytes).map_err(|_| {
        let message = format!("the response has {bytes} bytes; gRPC allows 4 GiB. Set a limit");
        Error::new(Code::ResourceExhausted, message)
    })?;
    let mut data = Vec::with_capacity(PREFIX_BYTES + bytes);
    data.put_u8(0);
    data.put_u32(length);
    message.encode(&mut data).map_err(|error| Error::new(Code::Internal, error.to_string()))?;
    Ok(call.charge(data.into()))
}

/// Returns the response of a unary call.
pub(super) fn response<M: Message>(call: &Call, message: &M) -> Result<Response, Error> {
    Ok(respond_with(stream::iter([Ok(encode(call, message)?)])))
}

/// Returns the response of a streaming call. The first error ends it.
pub(super) fn stream_response<M: Message>(
    call: Arc<Call>,
    messages: BoxStream<'static, Result<M, Error>>,
) -> Response {
    respond_with(messages.map(move |message| encode(&call, &message?)))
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
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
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
