//! Wire format of one operation in a transaction or batch.
//!
//! serde buffers an internally tagged enum in full before inspecting it, so a long array inside one
//! would use many times the size of the body. The flat struct here parses each field directly into
//! its type.

use std::fmt;

use base64::prelude::BASE64_STANDARD;
use base64::{DecodeError, Engine};
use bytes::Bytes;
use serde::de::{Error, IgnoredAny, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer};

use crate::extract::body::JsonInteger;

/// Union of the fields of all operations. The caller takes the fields that its operation uses, and
/// any left over are an error.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct OperationFields {
    /// Name of the operation.
    pub(crate) op: String,
    key: Option<String>,
    name: Option<String>,
    #[serde(default, deserialize_with = "deserialize_non_null")]
    age: Option<JsonInteger<u8>>,
    pub value: Option<Binary>,
    pub text: Option<String>,
    pub(crate) content_type: Option<String>,
    pub(crate) ttl: Option<String>,
    pub(crate) session: Option<JsonInteger<u64>>,
    #[serde(default, deserialize_with = "deserialize_non_null")]
    pub(crate) by: Option<JsonInteger<i64>>,
    pub(crate) min: Option<JsonInteger<i64>>,
    pub(crate) max: Option<JsonInteger<i64>>,
    pub(crate) exists: Option<bool>,
    pub revision: Option<JsonInteger<u64>>,
    pub(crate) idempotency_key: Option<String>,
    pub(crate) keep_expiry: Option<bool>,
    pub(crate) prefix: Option<String>,
    pub(crate) start: Option<String>,
    pub(crate) end: Option<String>,
}

impl OperationFields {
    pub(crate) fn take_key(&mut self) -> Result<String, String> {
        required("key", self.key.take())
    }

    pub(crate) fn take_name(&mut self) -> Result<String, String> {
        required("name", self.name.take())
    }

    pub(crate) fn take_age(&mut self) -> Result<JsonInteger<u8>, String> {
        required("age", self.age.take())
    }

    /// Takes the increment, which defaults to 1.
    pub(crate) fn take_increment(&mut self) -> JsonInteger<i64> {
        self.by.take().unwrap_or(JsonInteger(1))
    }

    /// Returns the error message for an operation that is not one of `known`.
    pub(crate) fn unknown_op_error(&self, known: &str) -> String {
        format!("unknown variant `{}`, expected one of {known}", self.op)
    }

    /// Checks that all fields have been taken.
    ///
    /// # Errors
    /// Fails if a field remains, which means that the operation does not accept it.
    pub fn finish(self) -> Result<(), String> {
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
            min,
            max,
            exists,
            revision,
            idempotency_key,
            keep_expiry,
            prefix,
            start,
            end,
        } = self;
        let remaining = [
            ("key", key.is_some()),
            ("name", name.is_some()),
            ("age", age.is_some()),
            ("value", value.is_some()),
            ("text", text.is_some()),
            ("content_type", content_type.is_some()),
            ("ttl", ttl.is_some()),
            ("session", session.is_some()),
            ("by", by.is_some()),
            ("min", min.is_some()),
            ("max", max.is_some()),
            ("exists", exists.is_some()),
            ("revision", revision.is_some()),
            ("idempotency_key", idempotency_key.is_some()),
            ("keep_expiry", keep_expiry.is_some()),
            ("prefix", prefix.is_some()),
            ("start", start.is_some()),
            ("end", end.is_some()),
        ];
        match remaining.into_iter().find(|(_, is_present)| *is_present) {
            Some((name, _)) => Err(format!("unknown field `{name}` for operation `{op}`")),
            None => Ok(()),
        }
    }
}

pub(crate) fn required<T>(name: &str, value: Option<T>) -> Result<T, String> {
    value.ok_or_else(|| format!("missing field `{name}`"))
}

/// Deserializes a field that may be omitted but must not be null.
fn deserialize_non_null<'de, D: Deserializer<'de>, T: Deserialize<'de>>(
    deserializer: D,
) -> Result<Option<T>, D::Error> {
    T::deserialize(deserializer).map(Some)
}

/// An array of which at most `MAX` items are parsed. Additional items are only counted, because
/// parsing them would use many times the memory reserved for the body.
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
            let Some(item) = sequence.next_element()? else {
                return Ok(self);
            };
            self.items.push(item);
            self.count += 1;
        }
        while sequence.next_element::<IgnoredAny>()?.is_some() {
            self.count += 1;
        }
        Ok(self)
    }
}

/// Binary data, decoded from base64 text.
#[derive(Debug)]
pub(crate) struct Binary(pub(crate) Result<Bytes, DecodeError>);

impl<'de> Deserialize<'de> for Binary {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct BinaryVisitor;

        impl Visitor<'_> for BinaryVisitor {
            type Value = Binary;

            fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
                formatter.write_str("a string")
            }

            fn visit_str<E: Error>(self, text: &str) -> Result<Binary, E> {
                Ok(Binary(BASE64_STANDARD.decode(text).map(Bytes::from)))
            }
        }

        deserializer.deserialize_any(BinaryVisitor)
    }
}
