//! Body formats: JSON and, where supported, CBOR (RFC 8949), which has the same fields but carries
//! raw bytes.

use axum::http::HeaderMap;
use axum::http::header::HeaderName;
use cbor4ii::core::dec::{Error as CborError, Read as _};
use cbor4ii::core::utils::SliceReader;
use cbor4ii::serde::{DecodeError, Deserializer};
pub(crate) use hearth_api::headers::CBOR;
use serde::Deserialize;
use serde::de::DeserializeOwned;

/// Optional self-described CBOR tag, which has no effect on the content (RFC 8949, section 3.4.6).
const CBOR_SELF_DESCRIBE_TAG: &[u8] = b"\xd9\xd9\xf7";

/// Format of a request or response body. The default is JSON.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Format {
    Json,
    Cbor,
}

impl Format {
    /// Returns the format that header `name` (`Content-Type` or `Accept`) specifies. If it lists
    /// both formats, the first wins.
    pub(crate) fn from_header(headers: &HeaderMap, name: &HeaderName) -> Self {
        let texts = headers.get_all(name).iter().filter_map(|value| value.to_str().ok());
        let mut types = texts
            .flat_map(|text| text.split(','))
            .map(|media_type| media_type.split(';').next().unwrap_or_default().trim());
        let known = types.find_map(|media_type| match media_type {
            cbor if cbor.eq_ignore_ascii_case(CBOR) => Some(Self::Cbor),
            json if json.eq_ignore_ascii_case("application/json") => Some(Self::Json),
            _ => None,
        });
        known.unwrap_or(Self::Json)
    }
}

/// Parses a complete JSON body. An error includes the path of the offending field.
pub(crate) fn read_json<T: DeserializeOwned>(body: &[u8]) -> Result<T, String> {
    serde_json::from_slice(body).map_err(|error| {
        let mut deserializer = serde_json::Deserializer::from_slice(body);
        error_with_path::<T, _>(&mut deserializer, |error| error.to_string())
            .unwrap_or_else(|| error.to_string())
    })
}

/// Deserializes again to prefix the error with its path, as in `operations[3].by: …`. Paths are
/// tracked only after a failure.
fn error_with_path<'de, T: Deserialize<'de>, D: serde::Deserializer<'de>>(
    deserializer: D,
    reason: impl Fn(D::Error) -> String,
) -> Option<String> {
    let error = serde_path_to_error::deserialize::<D, T>(deserializer).err()?;
    let field_path = error.path().to_string();
    let reason = reason(error.into_inner());
    Some(if field_path == "." { reason } else { format!("{field_path}: {reason}") })
}

/// Parses a complete CBOR body. An error includes the path of the offending field.
pub(crate) fn read_cbor<T: DeserializeOwned>(body: &[u8]) -> Result<T, String> {
    let body = body.strip_prefix(CBOR_SELF_DESCRIBE_TAG).unwrap_or(body);
    let reason = |error| match error {
        DecodeError::Custom(reason) => reason.into_string(),
        DecodeError::Core(CborError::Mismatch { name, found }) => {
            format!("expected {name}, found byte {found:#04x}")
        }
        DecodeError::Core(CborError::Eof { .. }) => "unexpected end of input".to_owned(),
        DecodeError::Core(CborError::RequireUtf8 { .. }) => {
            "text string is not valid UTF-8".to_owned()
        }
        DecodeError::Core(error) => error.to_string(),
    };
    let mut deserializer = Deserializer::new(SliceReader::new(body));
    let value = T::deserialize(&mut deserializer).map_err(|error| {
        let mut second_pass = Deserializer::new(SliceReader::new(body));
        error_with_path::<T, _>(&mut second_pass, reason).unwrap_or_else(|| reason(error))
    })?;
    match deserializer.into_inner().fill(1) {
        Ok(rest) if rest.as_ref().is_empty() => Ok(value),
        _ => Err("unexpected trailing data".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use axum::http::HeaderValue;
    use axum::http::header::ACCEPT;

    use super::*;

    #[test]
    fn picks_first_supported_media_type() {
        for (accept, expected) in [
            ("", Format::Json),
            ("application/cbor", Format::Cbor),
            ("text/html, Application/CBOR;q=0.9, application/json", Format::Cbor),
            ("application/json, application/cbor", Format::Json),
            ("*/*", Format::Json),
            ("application/cbor-seq", Format::Json),
        ] {
            let headers = HeaderMap::from_iter([(ACCEPT, HeaderValue::from_static(accept))]);
            assert_eq!(Format::from_header(&headers, &ACCEPT), expected, "{accept}");
        }
        assert_eq!(Format::from_header(&HeaderMap::new(), &ACCEPT), Format::Json);
    }

    #[test]
    fn requires_exactly_one_complete_cbor_value() {
        let read = |body: &[u8]| read_cbor::<Vec<u8>>(body);
        assert_eq!(read(b"\x82\x01\x02"), Ok(vec![1, 2]));
        assert_eq!(read(b"\xd9\xd9\xf7\x81\x01"), Ok(vec![1]));
        for (body, expected) in [
            (&b""[..], "unexpected end of input"),
            (b"\x82\x01", "[1]: unexpected end of input"),
            (b"\x81\x01\x01", "unexpected trailing data"),
            (b"\x61a", "expected array, found byte 0x61"),
            (b"\x81\x61a", "[0]: expected u8, found byte 0x61"),
        ] {
            assert_eq!(read(body).unwrap_err(), expected, "{body:?}");
        }
    }

    /// Each nesting level would use stack space.
    #[test]
    fn rejects_deeply_nested_body() {
        let error = read_cbor::<serde_json::Value>(&[0x81; 100_000]).unwrap_err();
        assert!(error.contains("Depth"), "{error}");
    }
}
