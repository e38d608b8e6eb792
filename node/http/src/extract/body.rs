//! Receives request bodies within their limits, and parses JSON bodies.

use std::borrow::Cow;
use std::fmt::Display;

use axum::body::{Body, Bytes};
use axum::http::header::{ACCEPT, CONTENT_LENGTH, CONTENT_TYPE};
use axum::http::{HeaderMap, HeaderValue};
use hearthdb_server::connections::body::BodyTimeout;
use hearthdb_server::request::body::{BODY_COPIES, ChunkBuffer};
use hearthdb_server::request::buffers::Reservation;
use hearthdb_server::request::caller::Caller;
use hearthdb_server::request::pacer::Cost;
use hearthdb_server::request::problem::{Code, Problem};
use http_body_util::{BodyExt, LengthLimitError, Limited};
use serde::Deserialize;
use serde_json::Number;

use crate::extract::RequestHead;

/// Maximum size of a JSON body. A 256-byte name takes at most six times that when escaped.
pub const JSON_BYTES_MAX: usize = 64 * 1024;

/// Body of a write, with the memory reservation that covers the body and the write.
pub struct ReceivedBody {
    /// The complete body.
    pub bytes: Bytes,
    /// Must be held until the write completes.
    pub reservation: Reservation,
}

/// A request body with a size limit. Its errors name `field`.
pub struct LimitedBody<'a> {
    field: &'a str,
    body: Limited<Body>,
    length: Option<usize>,
    bytes_max: usize,
}

impl<'a> LimitedBody<'a> {
    /// Fails with 413 if `Content-Length` exceeds `bytes_max`. Reads nothing.
    pub fn new(
        field: &'a str,
        headers: &HeaderMap,
        body: Body,
        bytes_max: usize,
    ) -> Result<Self, Problem> {
        let length = headers.get(CONTENT_LENGTH).and_then(|it| it.to_str().ok()?.parse().ok());
        let body = Self { field, body: Limited::new(body, bytes_max), length, bytes_max };
        match length {
            Some(length) if length > bytes_max => Err(body.too_large(length)),
            _ => Ok(body),
        }
    }

    /// Returns the announced size in bytes, if there is one.
    pub fn length(&self) -> Option<usize> {
        self.length
    }

    /// Returns the next part of the body, or `None` at its end. Trailers are ignored.
    ///
    /// # Errors
    /// Fails if the body is too large, too slow or broken.
    pub async fn next_chunk(&mut self) -> Result<Option<Bytes>, Problem> {
        let field = self.field;
        let frame = self.body.frame().await.transpose().map_err(|error| match error {
            error if error.is::<LengthLimitError>() => self.too_large("too many"),
            error if is_caused_by::<BodyTimeout>(&*error) => {
                Problem::new(Code::ClientTimeout, format!("{field}: {error} (http.body_timeout)"))
            }
            error => invalid_body(format!("{field}: {error}")),
        })?;
        Ok(frame.map(|frame| frame.into_data().unwrap_or_default()))
    }

    fn too_large(&self, bytes: impl Display) -> Problem {
        let Self { field, bytes_max, .. } = self;
        Problem::new(
            Code::BodyTooLarge,
            format!("{field}: {bytes} bytes; the limit is {bytes_max}"),
        )
    }
}

/// Receives the complete body of a write, reading at most `bytes_max` bytes. The body is not read
/// at all if the write cannot currently be admitted.
pub async fn receive(
    caller: &Caller,
    field: &str,
    headers: &HeaderMap,
    body: Body,
    bytes_max: usize,
) -> Result<ReceivedBody, Problem> {
    let mut body = LimitedBody::new(field, headers, body, bytes_max)?;
    caller.store().await?.precheck_write()?;
    let mut reservation = caller.reserve_body().await?;
    let mut chunks = ChunkBuffer::default();
    while let Some(data) = body.next_chunk().await? {
        caller.grow(&mut reservation, data.len() * BODY_COPIES).await?;
        chunks.push(data);
    }
    let bytes = chunks.into_bytes();
    // Before parsing, which is expensive even if the body is then rejected.
    caller.pace(Cost::of_bytes(bytes.len())).await?;
    Ok(ReceivedBody { bytes, reservation })
}

/// Returns an `invalid_body` problem.
pub fn invalid_body(detail: impl Into<Cow<'static, str>>) -> Problem {
    Problem::new(Code::InvalidBody, detail)
}

/// Fails with 400 if a route that takes no body has one. `{}` is accepted, because some clients
/// always send it.
pub(crate) async fn reject_body(body: Body) -> Result<(), Problem> {
    match Limited::new(body, 16).collect().await.map(|body| body.to_bytes()) {
        Ok(bytes) if matches!(bytes.trim_ascii(), b"" | b"{}") => Ok(()),
        _ => Err(invalid_body(
            "body: this route takes no body. Pass its options as query parameters",
        )),
    }
}

/// Receives a body and parses it as JSON. An empty body is treated as `{}`.
pub(crate) async fn receive_json<T: for<'a> Deserialize<'a>>(
    caller: &Caller,
    head: &RequestHead,
    body: Body,
) -> Result<T, Problem> {
    let received = receive(caller, "body", &head.headers, body, JSON_BYTES_MAX).await?;
    parse_json(strip_bom(&received.bytes)?)
}

/// Parses a complete JSON body. An error starts with the path of the offending field, as in
/// `operations[3].by: …`.
pub(crate) fn read_json<T: for<'a> Deserialize<'a>>(body: &[u8]) -> Result<T, String> {
    serde_json::from_slice(body).map_err(|error| {
        // Tracking paths is slow, so only a second pass does it.
        let mut deserializer = serde_json::Deserializer::from_slice(body);
        match serde_path_to_error::deserialize::<_, T>(&mut deserializer) {
            Err(tracked) if tracked.path().to_string() != "." => {
                format!("{}: {}", tracked.path(), tracked.inner())
            }
            _ => error.to_string(),
        }
    })
}

/// Parses a body that has already been received, in the same way as [`receive_json`].
pub(crate) fn parse_json<T: for<'a> Deserialize<'a>>(body: &[u8]) -> Result<T, Problem> {
    let body = if body.is_empty() { b"{}" } else { body };
    serde_json::from_slice(body).map_err(|error| invalid_body(format!("body: {error}")))
}

/// Rejects a body whose `Content-Type` is not JSON. A missing type is accepted, and so is
/// `application/x-www-form-urlencoded`, which `curl -d` sends for any body.
///
/// # Errors
/// Returns a 415 problem that names the type.
pub(crate) fn check_json_type(headers: &HeaderMap) -> Result<(), Problem> {
    const FORM: &[u8] = b"application/x-www-form-urlencoded";
    let Some(content_type) = headers.get(CONTENT_TYPE) else {
        return Ok(());
    };
    let media_type =
        content_type.as_bytes().split(|byte| *byte == b';').next().unwrap_or_default().trim_ascii();
    let is_type = |other: &[u8]| media_type.eq_ignore_ascii_case(other);
    let has_json_suffix =
        media_type.len() >= 5 && media_type[media_type.len() - 5..].eq_ignore_ascii_case(b"+json");
    if media_type.is_empty()
        || is_type(b"application/json")
        || is_type(b"text/json")
        || has_json_suffix
        || is_type(FORM)
    {
        return Ok(());
    }
    let detail = format!(
        "Content-Type: {:?} is not supported. Use application/json",
        String::from_utf8_lossy(content_type.as_bytes())
    );
    let accepted = HeaderMap::from_iter([(ACCEPT, HeaderValue::from_static("application/json"))]);
    Err(Problem::new(Code::UnsupportedMediaType, detail).with_headers(accepted))
}

/// Strips the byte order mark that some editors add to JSON (RFC 8259, section 8.1).
///
/// # Errors
/// Returns 400 for UTF-16, which older versions of PowerShell write by default.
pub fn strip_bom(body: &[u8]) -> Result<&[u8], Problem> {
    if body.starts_with(b"\xff\xfe") || body.starts_with(b"\xfe\xff") {
        return Err(invalid_body("body: UTF-16 is not supported. Use UTF-8"));
    }
    Ok(body.trim_prefix(b"\xef\xbb\xbf"))
}

/// JSON integer that may also be written as `1.0`. JSON Schema treats both forms as equal, and some
/// languages emit the latter.
#[derive(Debug, Clone, Copy, Deserialize)]
#[serde(try_from = "Number", bound(deserialize = "T: TryFrom<i128>"))]
pub struct JsonInteger<T>(pub T);

impl<T: TryFrom<i128>> TryFrom<Number> for JsonInteger<T> {
    type Error = String;

    fn try_from(number: Number) -> Result<Self, String> {
        /// Limit up to which an `f64` represents every integer exactly.
        const EXACT_MAX: f64 = 9_007_199_254_740_992.0;
        let exact = |number: &f64| number.fract() == 0.0 && number.abs() <= EXACT_MAX;
        #[allow(
            clippy::cast_possible_truncation,
            reason = "the number has no fractional part and is in range"
        )]
        let integer =
            number.as_i128().or_else(|| number.as_f64().filter(exact).map(|number| number as i128));
        let in_range = integer.and_then(|integer| T::try_from(integer).ok());
        in_range.map(Self).ok_or_else(|| format!("{number} is not an integer, or is out of range"))
    }
}

/// Returns whether `error` or any of its sources is an `E`.
fn is_caused_by<E: std::error::Error + 'static>(error: &(dyn std::error::Error + 'static)) -> bool {
    error.is::<E>() || error.source().is_some_and(is_caused_by::<E>)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each nesting level would use stack space.
    #[test]
    fn rejects_deeply_nested_body() {
        let levels = JSON_BYTES_MAX / 2;
        let body = "[".repeat(levels) + &"]".repeat(levels);
        let problem = parse_json::<serde_json::Value>(body.as_bytes()).unwrap_err();
        assert_eq!(problem.code(), Code::InvalidBody);
    }

    #[test]
    fn parses_json_integers() {
        let read = |text: &str| {
            serde_json::from_str::<JsonInteger<i64>>(text).ok().map(|integer| integer.0)
        };
        for (text, expected) in [
            ("1", Some(1)),
            ("-1.0", Some(-1)),
            ("1e3", Some(1000)),
            ("9223372036854775807", Some(i64::MAX)),
            ("9223372036854775808", None),
            ("1.5", None),
            ("1e300", None),
            ("\"1\"", None),
        ] {
            assert_eq!(read(text), expected, "{text}");
        }
    }
}
