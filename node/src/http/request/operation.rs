//! One operation of a transaction or of a batch, as a client writes it.
//!
//! serde reads an object whose kind is told by a field into memory first, whatever is in it, and looks at it then: a long list in
//! there would take many times the bytes of the body. Here each field has its type at once.

use std::fmt;

use base64::DecodeError;
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use serde::de::{Error, IgnoredAny, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer};

use crate::http::request::body::Whole;

/// All that any operation has. Whoever makes one of it takes its fields out; none may be left.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Fields {
    /// What it does.
    pub(crate) op: String,
    key: Option<String>,
    name: Option<String>,
    #[serde(default, deserialize_with = "given")]
    age: Option<Whole<u8>>,
    pub(crate) value: Option<Binary>,
    pub(crate) text: Option<String>,
    pub(crate) content_type: Option<String>,
    pub(crate) ttl: Option<String>,
    pub(crate) session: Option<Whole<u64>>,
    #[serde(default, deserialize_with = "given")]
    pub(crate) by: Option<Whole<i64>>,
    pub(crate) exists: Option<bool>,
    pub(crate) revision: Option<Whole<u64>>,
    pub(crate) idempotency_key: Option<String>,
}

impl Fields {
    pub(crate) fn key(&mut self) -> Result<String, String> {
        needed("key", self.key.take())
    }

    pub(crate) fn name(&mut self) -> Result<String, String> {
        needed("name", self.name.take())
    }

    pub(crate) fn age(&mut self) -> Result<Whole<u8>, String> {
        needed("age", self.age.take())
    }

    /// What is added; one when nothing is said.
    pub(crate) fn by(&mut self) -> Whole<i64> {
        self.by.take().unwrap_or(Whole(1))
    }

    /// For an operation that is none of `known`.
    pub(crate) fn unknown(&self, known: &str) -> String {
        format!("unknown variant `{}`, expected one of {known}", self.op)
    }

    /// # Errors
    /// When a field is left: this operation has none of that name.
    pub(crate) fn end(self) -> Result<(), String> {
        let Self {
            op,
            key,
            name,
            age,
            value,
            text,
            content_type,
            ttl,
            session,
            by,
            exists,
            revision,
            idempotency_key,
        } = self;
        let left = [
            ("key", key.is_some()),
            ("name", name.is_some()),
            ("age", age.is_some()),
            ("value", value.is_some()),
            ("text", text.is_some()),
            ("content_type", content_type.is_some()),
            ("ttl", ttl.is_some()),
            ("session", session.is_some()),
            ("by", by.is_some()),
            ("exists", exists.is_some()),
            ("revision", revision.is_some()),
            ("idempotency_key", idempotency_key.is_some()),
        ];
        match left.into_iter().find(|(_, is_left)| *is_left) {
            Some((name, _)) => Err(format!("unknown field `{name}` of `{op}`")),
            None => Ok(()),
        }
    }
}

fn needed<T>(name: &str, value: Option<T>) -> Result<T, String> {
    value.ok_or_else(|| format!("missing field `{name}`"))
}

/// A field that has a default, but may not be null.
fn given<'de, D: Deserializer<'de>, T: Deserialize<'de>>(deserializer: D) -> Result<Option<T>, D::Error> {
    T::deserialize(deserializer).map(Some)
}

/// An array of which at most `MAX` items are parsed. Further items are only counted: parsed, they would take
/// many times the memory that was reserved for the body.
#[derive(Debug)]
pub(crate) struct BoundedList<T, const MAX: usize> {
    pub(crate) items: Vec<T>,
    /// The length of the array, which may exceed `MAX`.
    pub(crate) count: usize,
}

impl<T, const MAX: usize> Default for BoundedList<T, MAX> {
    fn default() -> Self {
        Self { items: Vec::new(), count: 0 }
    }
}

impl<'de, T: Deserialize<'de>, const MAX: usize> Deserialize<'de> for BoundedList<T, MAX> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_seq(Self::default())
    }
}

impl<'de, T: Deserialize<'de>, const MAX: usize> Visitor<'de> for BoundedList<T, MAX> {
    type Value = Self;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("a sequence")
    }

    fn visit_seq<A: SeqAccess<'de>>(mut self, mut sequence: A) -> Result<Self, A::Error> {
        while self.count < MAX {
            let Some(item) = sequence.next_element()? else { return Ok(self) };
            self.items.push(item);
            self.count += 1;
        }
        while sequence.next_element::<IgnoredAny>()?.is_some() {
            self.count += 1;
        }
        Ok(self)
    }
}

/// Any bytes: as they are in CBOR, and base64 where they are text.
#[derive(Debug)]
pub(crate) struct Binary(pub(crate) Result<Bytes, DecodeError>);

impl<'de> Deserialize<'de> for Binary {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Either;

        impl Visitor<'_> for Either {
            type Value = Binary;

            fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
                formatter.write_str("a string")
            }

            fn visit_str<E: Error>(self, text: &str) -> Result<Binary, E> {
                Ok(Binary(BASE64_STANDARD.decode(text).map(Bytes::from)))
            }

            fn visit_bytes<E: Error>(self, bytes: &[u8]) -> Result<Binary, E> {
                Ok(Binary(Ok(Bytes::copy_from_slice(bytes))))
            }

            fn visit_byte_buf<E: Error>(self, bytes: Vec<u8>) -> Result<Binary, E> {
                Ok(Binary(Ok(bytes.into())))
            }
        }

        deserializer.deserialize_any(Either)
    }
}
