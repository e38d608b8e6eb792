//! Wire encodings for JSON and CBOR: bytes as base64 or as a byte string, and durations as
//! milliseconds.

use std::fmt;
use std::time::Duration;

use ::base64::Engine as _;
use ::base64::engine::general_purpose::STANDARD as BASE64;
use bytes::Bytes;
use serde::de::{Error, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// Bytes that are serialized as base64 text in JSON and as a byte string in CBOR.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct Base64(pub(crate) Bytes);

impl Serialize for Base64 {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if !serializer.is_human_readable() {
            return serializer.serialize_bytes(&self.0);
        }
        serializer.serialize_str(&BASE64.encode(&self.0))
    }
}

impl<'de> Deserialize<'de> for Base64 {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Base64Visitor;

        impl Visitor<'_> for Base64Visitor {
            type Value = Base64;

            fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
                formatter.write_str("bytes or a base64 string")
            }

            fn visit_str<E: Error>(self, text: &str) -> Result<Base64, E> {
                let bytes = BASE64
                    .decode(text)
                    .map_err(|error| E::custom(format!("not base64: {error}")))?;
                Ok(Base64(bytes.into()))
            }

            fn visit_bytes<E: Error>(self, bytes: &[u8]) -> Result<Base64, E> {
                Ok(Base64(Bytes::copy_from_slice(bytes)))
            }

            fn visit_byte_buf<E: Error>(self, bytes: Vec<u8>) -> Result<Base64, E> {
                Ok(Base64(bytes.into()))
            }
        }

        // Serde buffers untagged enums before deserializing them, which loses the information about
        // the original format.
        deserializer.deserialize_any(Base64Visitor)
    }
}

/// Serde adapter for `Bytes` fields.
pub(crate) mod base64 {
    use super::{Base64, Bytes, Deserialize, Deserializer, Serialize, Serializer};

    pub(crate) fn serialize<S: Serializer>(
        bytes: &Bytes,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        Base64(bytes.clone()).serialize(serializer)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Bytes, D::Error> {
        Base64::deserialize(deserializer).map(|bytes| bytes.0)
    }
}

/// Serde adapter for optional durations in milliseconds.
pub(crate) mod ms {
    use super::{Deserialize, Deserializer, Duration, Serialize, Serializer};

    pub(crate) fn serialize<S: Serializer>(
        duration: &Option<Duration>,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        let ms = duration.map(|duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX));
        ms.serialize(serializer)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Option<Duration>, D::Error> {
        Ok(Option::<u64>::deserialize(deserializer)?.map(Duration::from_millis))
    }
}

/// Formats a duration for the server, such as `1500ms`, rounding up to a whole millisecond.
pub fn format_ms(duration: Duration) -> String {
    format!("{}ms", duration.as_nanos().div_ceil(1_000_000))
}

/// Parses a duration such as `1500ms` from a header value.
pub(crate) fn parse_ms(text: &str) -> Option<Duration> {
    text.strip_suffix("ms")?
        .parse()
        .ok()
        .map(Duration::from_millis)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::{Base64, format_ms, parse_ms};

    #[test]
    fn bytes_are_base64() {
        let bytes = Base64(vec![0, 255].into());
        assert_eq!(serde_json::to_string(&bytes).unwrap(), r#""AP8=""#);
        assert_eq!(serde_json::from_str::<Base64>(r#""AP8=""#).unwrap(), bytes);
        let error = serde_json::from_str::<Base64>(r#""*""#)
            .unwrap_err()
            .to_string();
        assert!(error.starts_with("not base64: "), "{error}");
    }

    #[test]
    fn durations_are_milliseconds() {
        assert_eq!(format_ms(Duration::from_micros(1500)), "2ms");
        assert_eq!(parse_ms("1500ms"), Some(Duration::from_millis(1500)));
        assert_eq!(
            (parse_ms("1500"), parse_ms("xms"), parse_ms("")),
            (None, None, None)
        );
    }
}
