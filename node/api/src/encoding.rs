//! The encoding of binary values in JSON.

use std::fmt;

use base64::Engine as _;
use base64::display::Base64Display;
use base64::prelude::BASE64_STANDARD;
use serde::de::{Error, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// Bytes that serialize as base64 (RFC 4648), without an intermediate copy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Base64<T>(pub T);

impl<T: AsRef<[u8]>> Serialize for Base64<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(&Base64Display::new(self.0.as_ref(), &BASE64_STANDARD))
    }
}

impl<'de, T: From<Vec<u8>>> Deserialize<'de> for Base64<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let bytes = deserializer.deserialize_str(BytesVisitor)?;
        Ok(Self(bytes.into()))
    }
}

struct BytesVisitor;

impl Visitor<'_> for BytesVisitor {
    type Value = Vec<u8>;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("a base64 string")
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<Vec<u8>, E> {
        BASE64_STANDARD.decode(text).map_err(|error| E::custom(format!("not base64: {error}")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encodes_standard_base64() {
        assert_eq!(serde_json::to_string(&Base64(b"\xfb\xf0")).unwrap(), "\"+/A=\"");
    }

    #[test]
    fn parses_base64() {
        let parse = serde_json::from_str::<Base64<Vec<u8>>>;
        assert_eq!(parse(r#""AP8=""#).unwrap().0, [0, 255]);
        let error = parse(r#""*""#).unwrap_err().to_string();
        assert!(error.starts_with("not base64: "), "{error}");
    }
}
