//! Bodies: received within their bounds, and what JSON in them is taken for.

use std::time::Duration;

use axum::body::{Body, Bytes};
use axum::http::header::{ACCEPT, CONTENT_LENGTH, CONTENT_TYPE};
use axum::http::{HeaderMap, HeaderValue};
use http_body_util::{BodyExt, LengthLimitError, Limited};
use serde::Deserialize;
use serde_json::Number;

use crate::http::app::access::CredentialError;
use crate::http::app::buffers::Reservation;
use crate::http::app::pacer::Cost;
use crate::http::problem::{Code, Problem};
use crate::http::request::RequestHead;
use crate::http::request::caller::Caller;

/// Bytes of a JSON body; a name of 256 bytes takes at most six times that, escaped.
pub(crate) const JSON_BYTES_MAX: usize = 64 * 1024;

/// Memory for each byte of a body: as it was received, parsed, encoded as a command, and on its way to the
/// leader.
const BODY_COPIES: usize = 4;

/// The body of a write, with the memory that it and the write take.
pub(crate) struct Received {
    /// All of it.
    pub(crate) bytes: Bytes,
    /// To be kept until the write is done.
    pub(crate) reservation: Reservation,
}

/// The whole body of a write, when it has at most `bytes_max`; more is not read, and neither is the body of a
/// write that has no chance now.
pub(crate) async fn receive(
    caller: &Caller,
    field: &str,
    headers: &HeaderMap,
    body: Body,
    bytes_max: usize,
) -> Result<Received, Problem> {
    let too_large = |bytes: &str| {
        Problem::new(Code::BodyTooLarge, format!("{field}: {bytes} bytes, more than {bytes_max}"))
    };
    let announced = headers.get(CONTENT_LENGTH).and_then(|length| length.to_str().ok()?.parse::<u64>().ok());
    if let Some(announced) = announced.filter(|announced| *announced > bytes_max as u64) {
        return Err(too_large(&announced.to_string()));
    }
    let store = caller.store().await?;
    store.expect_write()?;
    let mut reservation = store.buffers.reserve(caller.name(), 0).await?;
    let mut body = Limited::new(body, bytes_max);
    let mut pieces = Pieces::default();
    while let Some(frame) = body.frame().await {
        let frame = frame.map_err(|error| match error {
            error if error.is::<LengthLimitError>() => too_large("too many"),
            error if is_caused_by::<BodyTimeout>(&*error) => {
                Problem::new(Code::ClientTimeout, format!("{field}: {error} (http.body_timeout)"))
            }
            error if is_caused_by::<CredentialError>(&*error) => Problem::unauthenticated(error.to_string()),
            error => Problem::new(Code::InvalidBody, format!("{field}: {error}")),
        })?;
        // Trailers are not asked for.
        let Ok(data) = frame.into_data() else { continue };
        store.buffers.grow(caller.name(), &mut reservation, data.len() * BODY_COPIES).await?;
        pieces.push(data);
    }
    let bytes = pieces.into_bytes();
    // Before parsing, which is expensive even if the body is then rejected.
    caller.pace(Cost::of_bytes(bytes.len())).await?;
    Ok(Received { bytes, reservation })
}

/// Fails with 400 if a route that takes no body has one. `{}` is accepted, because some clients always send it.
pub(crate) async fn reject_body(body: Body) -> Result<(), Problem> {
    match Limited::new(body, 16).collect().await.map(|body| body.to_bytes()) {
        Ok(bytes) if matches!(bytes.trim_ascii(), b"" | b"{}") => Ok(()),
        _ => Err(Problem::new(
            Code::InvalidBody,
            "body: this route takes no body. Pass its options as query parameters",
        )),
    }
}

/// A body as JSON; an empty one is an object without fields.
pub(crate) async fn read<T: for<'a> Deserialize<'a>>(
    caller: &Caller,
    head: &RequestHead,
    body: Body,
) -> Result<T, Problem> {
    let received = receive(caller, "body", &head.headers, body, JSON_BYTES_MAX).await?;
    parse(json_text(&received.bytes)?)
}

/// As [`read`], of what has been received.
pub(crate) fn parse<T: for<'a> Deserialize<'a>>(body: &[u8]) -> Result<T, Problem> {
    let body = if body.is_empty() { b"{}" } else { body };
    serde_json::from_slice(body).map_err(|error| Problem::new(Code::InvalidBody, format!("body: {error}")))
}

/// A body piece by piece. A single piece stays as it came; several are put together at once: each would keep the
/// buffer that it was read into, so that many small ones would take many times their length.
#[derive(Default)]
struct Pieces {
    /// The only one so far; empty when there are more.
    first: Bytes,
    all: Vec<u8>,
}

impl Pieces {
    fn push(&mut self, piece: Bytes) {
        if self.all.is_empty() && self.first.is_empty() {
            self.first = piece;
            return;
        }
        self.all.extend_from_slice(&std::mem::take(&mut self.first));
        self.all.extend_from_slice(&piece);
    }

    fn into_bytes(self) -> Bytes {
        if self.all.is_empty() { self.first } else { self.all.into() }
    }
}

/// Refuses a body that its client takes for something else than JSON. One without a type is taken, and so is a form:
/// `curl -d` says that of everything.
///
/// # Errors
/// 415, naming the type.
pub(crate) fn check_json_type(headers: &HeaderMap) -> Result<(), Problem> {
    const FORM: &[u8] = b"application/x-www-form-urlencoded";
    let Some(given) = headers.get(CONTENT_TYPE) else { return Ok(()) };
    let media_type = given.as_bytes().split(|byte| *byte == b';').next().unwrap_or_default().trim_ascii();
    let is = |other: &[u8]| media_type.eq_ignore_ascii_case(other);
    let is_derived =
        media_type.len() >= 5 && media_type[media_type.len() - 5..].eq_ignore_ascii_case(b"+json");
    if media_type.is_empty() || is(b"application/json") || is(b"text/json") || is_derived || is(FORM) {
        return Ok(());
    }
    let detail =
        format!("Content-Type: {:?}; send application/json", String::from_utf8_lossy(given.as_bytes()));
    let accepted = HeaderMap::from_iter([(ACCEPT, HeaderValue::from_static("application/json"))]);
    Err(Problem::new(Code::UnsupportedMediaType, detail).with_headers(accepted))
}

/// A body of JSON without the byte order mark that some editors put before it (RFC 8259, section 8.1).
///
/// # Errors
/// 400 for UTF-16, in which older PowerShells write files.
pub(crate) fn json_text(body: &[u8]) -> Result<&[u8], Problem> {
    if body.starts_with(b"\xff\xfe") || body.starts_with(b"\xfe\xff") {
        return Err(Problem::new(Code::InvalidBody, "body: UTF-16; send UTF-8"));
    }
    Ok(body.strip_prefix(b"\xef\xbb\xbf").unwrap_or(body))
}

/// An integer in JSON, also when it is written `1.0`: JSON Schema makes no difference, and some languages write so.
#[derive(Debug, Clone, Copy, Deserialize)]
#[serde(try_from = "Number", bound(deserialize = "T: TryFrom<i128>"))]
pub(crate) struct Whole<T>(pub(crate) T);

impl<T: TryFrom<i128>> TryFrom<Number> for Whole<T> {
    type Error = String;

    fn try_from(number: Number) -> Result<Self, String> {
        /// Up to here every integer has a floating-point number of its own.
        const EXACT_MAX: f64 = 9_007_199_254_740_992.0;
        let exact = |number: &f64| number.fract() == 0.0 && number.abs() <= EXACT_MAX;
        #[allow(clippy::cast_possible_truncation, reason = "it has no fraction, and fits")]
        let whole = number.as_i128().or_else(|| number.as_f64().filter(exact).map(|number| number as i128));
        let fitting = whole.and_then(|whole| T::try_from(whole).ok());
        fitting.map(Self).ok_or_else(|| format!("{number} is not an integer, or is out of range"))
    }
}

/// A request's body took longer than `http.body_timeout`.
#[derive(Debug, thiserror::Error)]
#[error("not complete within {0:?}")]
pub(crate) struct BodyTimeout(pub(crate) Duration);

/// Whether an `E` is behind it.
fn is_caused_by<E: std::error::Error + 'static>(error: &(dyn std::error::Error + 'static)) -> bool {
    error.is::<E>() || error.source().is_some_and(is_caused_by::<E>)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bodies_of_many_pieces_take_little_more_than_their_bytes() {
        let mut pieces = Pieces::default();
        assert_eq!(Pieces::default().into_bytes(), "");
        let whole: Bytes = (0..100_000).map(|number: u32| number.to_le_bytes()[0]).collect();
        // Empty ones come too.
        for piece in [0..0, 0..1, 1..1].into_iter().chain((1..whole.len()).map(|at| at..at + 1)) {
            pieces.push(whole.slice(piece));
        }
        assert!(pieces.first.is_empty() && pieces.all.capacity() <= 2 * whole.len());
        assert_eq!(pieces.into_bytes(), whole);
        let mut single = Pieces::default();
        single.push(whole.clone());
        assert_eq!(single.into_bytes().as_ptr(), whole.as_ptr(), "it was copied");
    }

    /// Each level would take room on the stack.
    #[test]
    fn a_body_that_is_nested_deeply_is_refused() {
        let levels = JSON_BYTES_MAX / 2;
        let body = "[".repeat(levels) + &"]".repeat(levels);
        let refused = parse::<serde_json::Value>(body.as_bytes()).unwrap_err();
        assert_eq!(refused.code(), Code::InvalidBody);
    }

    #[test]
    fn integers_of_json() {
        let read = |text: &str| serde_json::from_str::<Whole<i64>>(text).ok().map(|whole| whole.0);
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

    #[test]
    fn types_of_json() {
        let with = |given| HeaderMap::from_iter([(CONTENT_TYPE, HeaderValue::from_static(given))]);
        for good in [
            "application/json",
            "Application/JSON; charset=utf-8",
            "application/merge-patch+json",
            "application/x-www-form-urlencoded",
            "",
        ] {
            check_json_type(&with(good)).unwrap();
        }
        check_json_type(&HeaderMap::new()).unwrap();
        for bad in
            ["text/plain;charset=UTF-8", "multipart/form-data; boundary=x", "application/jsonp", "json"]
        {
            assert_eq!(check_json_type(&with(bad)).unwrap_err().code(), Code::UnsupportedMediaType, "{bad}");
        }
    }
}
