//! The JSON gateway: the messages of the etcd API in the bodies of HTTP POST requests.
//!
//! A unary call has one JSON object in each direction. The request body of a streaming call is any
//! number of consecutive objects. Its response is one line per message, `{"result":…}`, and may end
//! with a line `{"error":…}`. The response can outlive the request body.

use std::sync::Arc;
use std::time::Instant;

use axum::body::{Body, HttpBody};
use axum::http::header::CONTENT_TYPE;
use axum::http::{HeaderValue, StatusCode};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt, TryStreamExt};
use hearthdb_etcd_api::proto::RangeResponse;
use hearthdb_etcd_api::{DecodeError, JsonScanner, Message};
use hearthdb_server::request::body::ChunkBuffer;
use hearthdb_server::request::buffers::Reservation;
use hearthdb_server::request::pacer::Cost;
use http_body_util::BodyExt;
use serde::Serialize;
use serde_json::{Value, json};
use tonic::{Code, Status};

use crate::call::Call;
use crate::error::{Error, EtcdError, gateway_status};
use crate::kv::read::UnreadPairs;
use crate::pieces;

/// Receives the request of a unary call. Its memory stays reserved through [`Call::hold`].
pub(super) async fn read_request(call: &Call, mut body: Body) -> Result<Bytes, Error> {
    let mut text = RequestText::new();
    text.reserve(call, usize::try_from(body.size_hint().lower()).unwrap_or(usize::MAX)).await?;
    while let Some(data) = call.receive(text.started, next_data(&mut body)).await? {
        text.push(call, data).await?;
    }
    // Before parsing, which is expensive even if the request is then rejected.
    call.pace(Cost::of_bytes(text.bytes)).await?;
    if let Some(reservation) = text.reservation {
        call.hold(reservation);
    }
    Ok(text.chunks.into_bytes())
}

/// Parses a request. An empty `text` is the default message.
pub(super) fn parse<M: Message>(call: &Call, text: &[u8]) -> Result<M, Error> {
    if text.trim_ascii().is_empty() {
        return Ok(M::default());
    }
    M::from_json(text).map_err(|error| parse_error(call, error))
}

fn parse_error(call: &Call, error: DecodeError) -> Error {
    match call.record.route {
        // The parser quotes its input.
        "Authenticate" | "UserAdd" | "UserChangePassword" => {
            let message = "malformed message: expected JSON with the strings name and password";
            Error::new(Code::InvalidArgument, message)
        }
        _ => error.into(),
    }
}

/// Returns the requests of a streaming call. The client may pause between them indefinitely.
pub(super) fn request_stream<M: Message>(
    call: Arc<Call>,
    body: Body,
) -> BoxStream<'static, Result<M, Error>> {
    let start = (call, body, Bytes::new());
    let requests = stream::try_unfold(start, |(call, mut body, mut pending)| async move {
        while pending.trim_ascii_start().is_empty() {
            let Some(data) = next_data(&mut body).await? else {
                return Ok::<_, Error>(None);
            };
            pending = data;
        }
        let text = read_object(&call, &mut body, &mut pending).await?;
        let request = parse(&call, &text.chunks.into_bytes())?;
        Ok(Some((request, (call, body, pending))))
    });
    requests.boxed()
}

/// Reads the object that begins in `pending`, and leaves the data that follows it there. An
/// incomplete object is returned as it is, for the parser to describe.
async fn read_object(
    call: &Call,
    body: &mut Body,
    pending: &mut Bytes,
) -> Result<RequestText, Error> {
    let (mut text, mut boundary) = (RequestText::new(), ObjectBoundary::default());
    loop {
        if let Some(end) = boundary.find(pending) {
            text.push(call, pending.split_to(end)).await?;
            return Ok(text);
        }
        text.push(call, std::mem::take(pending)).await?;
        match call.receive(text.started, next_data(body)).await? {
            Some(data) => *pending = data,
            None => return Ok(text),
        }
    }
}

/// Returns the next part of `body`, or `None` at its end. Trailers count as an empty part.
async fn next_data(body: &mut Body) -> Result<Option<Bytes>, Error> {
    let frame = body.frame().await.transpose();
    let frame =
        frame.map_err(|error| Error::new(Code::InvalidArgument, format!("body: {error}")))?;
    Ok(frame.map(|frame| frame.into_data().unwrap_or_default()))
}

/// Finds the end of a JSON object that arrives in parts, in a single pass.
#[derive(Default)]
struct ObjectBoundary {
    scanner: JsonScanner,
    open_braces: usize,
}

impl ObjectBoundary {
    /// Returns the number of bytes in `part` that complete the object. Text that does not begin an
    /// object ends after one byte.
    fn find(&mut self, part: &[u8]) -> Option<usize> {
        let last = part.iter().position(|byte| {
            if !self.scanner.is_token(*byte) {
                return false;
            }
            match byte {
                b'{' => self.open_braces += 1,
                b'}' => self.open_braces = self.open_braces.saturating_sub(1),
                _ => {}
            }
            self.open_braces == 0
        });
        last.map(|last| last + 1)
    }
}

/// The text of one request, limited in size and charged to the buffer budget.
struct RequestText {
    chunks: ChunkBuffer,
    bytes: usize,
    /// The size that `reservation` covers.
    reserved_bytes: usize,
    reservation: Option<Reservation>,
    /// The start of the body timeout, which excludes waits for memory.
    started: Instant,
}

impl RequestText {
    fn new() -> Self {
        let (chunks, started) = (ChunkBuffer::default(), Instant::now());
        Self { chunks, bytes: 0, reserved_bytes: 0, reservation: None, started }
    }

    /// Makes room for a text of `bytes`.
    async fn reserve(&mut self, call: &Call, bytes: usize) -> Result<(), Error> {
        // Base64 takes four bytes for three.
        let bytes_max = call.message_bytes_max() / 3 * 4;
        if bytes > bytes_max {
            return Err(EtcdError::RequestTooLarge.into());
        }
        if bytes > self.reserved_bytes {
            // Requests that kept their memory while they wait for more could block each other.
            self.reservation = None;
            self.reserved_bytes = (2 * self.reserved_bytes).clamp(bytes, bytes_max);
            let waiting_since = Instant::now();
            self.reservation = call.reserve_request(self.reserved_bytes, self.bytes).await?;
            self.started += waiting_since.elapsed();
        }
        Ok(())
    }

    async fn push(&mut self, call: &Call, data: Bytes) -> Result<(), Error> {
        self.bytes += data.len();
        self.chunks.push(data);
        self.reserve(call, self.bytes).await
    }
}

/// Returns the response of a unary call.
pub(super) fn response<M: Message>(call: &Call, message: &M) -> Result<Response, Error> {
    Ok(json_response(StatusCode::OK, encode(call, message)?.into()))
}

/// Returns the response that consists of `head`, which has a header, and `pairs`.
pub(super) fn range_response(
    call: &Call,
    head: &RangeResponse,
    pairs: UnreadPairs,
) -> Result<Response, Error> {
    let mut start = to_json(head)?;
    start.pop();
    start.extend_from_slice(br#","kvs":"#);
    // Joins the arrays of the batches into one.
    let items = pairs.read(call).enumerate().map(|(index, kvs)| {
        let mut array = to_json(&kvs?)?;
        array.pop();
        array[0] = if index == 0 { b'[' } else { b',' };
        Ok(Bytes::from(array))
    });
    let parts =
        stream::iter([Ok(start.into())]).chain(items).chain(stream::iter([Ok("]}\n".into())]));
    let body = Body::from_stream(pieces::split(call, parts.boxed(), false).map_err(Status::from));
    Ok(json_response(StatusCode::OK, body))
}

/// Returns the response of a streaming call, once its first message is ready. If that is an error,
/// it determines the HTTP status: Patroni takes any 200 without a TTL to mean that its lease is
/// gone.
pub(super) async fn stream_response<M: Message>(
    call: Arc<Call>,
    mut messages: BoxStream<'static, Result<M, Error>>,
) -> Response {
    #[derive(Serialize)]
    struct Line<M> {
        result: M,
    }

    let first = messages.next().await;
    let status = match &first {
        Some(Err(error)) => gateway_status(error.status().code()),
        _ => StatusCode::OK,
    };
    let rest = matches!(first, Some(Ok(_))).then_some(messages);
    // hyper sends each item as one HTTP chunk, and etcd3gw parses each chunk as one message.
    let lines = stream::iter(first).chain(stream::iter(rest).flatten()).map(move |message| {
        let line = message.and_then(|result| encode(&call, &Line { result }));
        Ok::<_, !>(line.unwrap_or_else(|error| {
            format!("{}\n", json!({ "error": error_object(error.status()) })).into()
        }))
    });
    json_response(status, Body::from_stream(lines))
}

/// Returns the response of a call that failed.
pub(super) fn error_response(status: &Status) -> Response {
    let body = format!("{}\n", error_object(status));
    json_response(gateway_status(status.code()), body.into())
}

fn to_json(value: &impl Serialize) -> Result<Vec<u8>, Error> {
    serde_json::to_vec(value)
        .map_err(|error| Error::new(Code::Internal, format!("response: {error}")))
}

/// Encodes a response of `call` as one line.
fn encode(call: &Call, message: &impl Serialize) -> Result<Bytes, Error> {
    let mut line = to_json(message)?;
    line.push(b'\n');
    // The buffer budget covers the length, and growth by doubling leaves up to as much again.
    line.shrink_to_fit();
    Ok(call.charge(line.into()))
}

/// Clients that were written for etcd 3.4 read the text from `error`.
fn error_object(status: &Status) -> Value {
    json!({ "code": status.code() as i32, "message": status.message(), "error": status.message() })
}

fn json_response(status: StatusCode, body: Body) -> Response {
    let json = HeaderValue::from_static("application/json");
    (status, [(CONTENT_TYPE, json)], body).into_response()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_the_end_of_an_object_wherever_it_is_split() {
        for (object, rest) in [
            ("{}", "{}"),
            (" \n{\"a\":{\"b\":[{}]}}", " {"),
            (r#"{"a":"}\"}","b":"\\"}"#, r#""}"#),
            ("}", "{}"),
            (" [", "{}]"),
        ] {
            let text = format!("{object}{rest}");
            for split in 0..=text.len() {
                let (head, tail) = text.as_bytes().split_at(split);
                let mut boundary = ObjectBoundary::default();
                let end = boundary.find(head).or_else(|| Some(split + boundary.find(tail)?));
                assert_eq!(end, Some(object.len()), "{text} split at {split}");
            }
        }
    }
}
