//! Binary data in a row.

use std::fmt;
use std::ops::{Deref, DerefMut};

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use serde::de::{self, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// Binary data, like PostgreSQL's `bytea`. It is stored as a string in Base64, so a row can hold 1.1 MiB
/// of it. A `Vec<u8>` is stored as an array of numbers, which is almost three times as large.
///
/// ```
/// use hearth::Blob;
///
/// #[derive(serde::Serialize, serde::Deserialize)]
/// struct User { avatar: Blob }
///
/// let user = User { avatar: Blob(vec![0, 255, 16]) };
/// assert_eq!(serde_json::to_string(&user)?, r#"{"avatar":"AP8Q"}"#);
/// # Ok::<(), serde_json::Error>(())
/// ```
///
/// It also reads an array of numbers, and PostgreSQL's `\x00ff10`. It can therefore replace a `Vec<u8>`,
/// but a release with the `Vec<u8>` cannot read the rows that it writes.
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Blob(pub Vec<u8>);

impl Blob {
    /// Reads Base64, or `\x` and hexadecimal digits.
    pub(crate) fn from_text(text: &str) -> Option<Self> {
        let Some(digits) = text.strip_prefix(r"\x") else {
            return BASE64_STANDARD.decode(text).ok().map(Self);
        };
        hex::decode(digits).ok().map(Self)
    }
}

impl fmt::Debug for Blob {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Blob(b\"{}\")", self.0.escape_ascii())
    }
}

impl Deref for Blob {
    type Target = Vec<u8>;

    fn deref(&self) -> &Vec<u8> {
        &self.0
    }
}

impl DerefMut for Blob {
    fn deref_mut(&mut self) -> &mut Vec<u8> {
        &mut self.0
    }
}

impl<B: Into<Vec<u8>>> From<B> for Blob {
    fn from(bytes: B) -> Self {
        Self(bytes.into())
    }
}

impl Serialize for Blob {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&BASE64_STANDARD.encode(&self.0))
    }
}

impl<'de> Deserialize<'de> for Blob {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        match deserializer.is_human_readable() {
            true => deserializer.deserialize_any(BlobVisitor),
            false => deserializer.deserialize_str(BlobVisitor),
        }
    }
}

struct BlobVisitor;

impl<'de> Visitor<'de> for BlobVisitor {
    type Value = Blob;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("bytes in Base64")
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<Blob, E> {
        Blob::from_text(text).ok_or_else(|| E::custom("the string is not Base64"))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut numbers: A) -> Result<Blob, A::Error> {
        let mut bytes = Vec::new();
        while let Some(byte) = numbers.next_element()? {
            bytes.push(byte);
        }
        Ok(Blob(bytes))
    }
}
