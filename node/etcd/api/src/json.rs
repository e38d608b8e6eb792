//! The JSON form of messages, as etcd's gateway writes and reads it.
//!
//! Output has the schema's field names, 64-bit integers as strings, bytes in base64 and enums by
//! name. Fields with default values are omitted.
//!
//! Input may also have camelCase names, bare integers, enums by number, `null` for a default, and
//! either base64 alphabet with or without padding. Unknown members are skipped. Nothing is
//! buffered: each value is parsed straight into its field.

use std::fmt;

use base64::display::Base64Display;
use base64::engine::DecodePaddingMode;
use base64::engine::general_purpose::{GeneralPurpose, GeneralPurposeConfig, STANDARD};
use base64::{Engine, alphabet};
use bytes::Bytes;
use serde::de::{Error, IgnoredAny, MapAccess, Unexpected, Visitor};
use serde::ser::SerializeMap;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// A way to represent a value in JSON. It is distinct from the value's type because every enum is
/// stored as an `i32`.
pub(crate) trait Form {
    type Value: Default + PartialEq;

    fn write<S: Serializer>(value: &Self::Value, serializer: S) -> Result<S::Ok, S::Error>;

    fn read<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Self::Value, D::Error>;
}

/// A way to represent a field among the members of an object. A oneof ignores `name`, because each
/// of its variants has its own.
pub(crate) trait Field {
    type Value;

    fn write<M: SerializeMap>(name: &str, value: &Self::Value, map: &mut M)
    -> Result<(), M::Error>;

    /// Reads the next value of `map` if `key` names this field, and returns whether it does.
    fn read<'de, A: MapAccess<'de>>(
        name: &str,
        value: &mut Self::Value,
        key: &str,
        map: &mut A,
    ) -> Result<bool, A::Error>;
}

/// A message as a JSON object.
pub(crate) trait Object: Default + PartialEq {
    fn write_members<M: SerializeMap>(&self, map: &mut M) -> Result<(), M::Error>;

    /// Reads the next value of `map` if `key` names a field, and returns whether it does.
    fn read_member<'de, A: MapAccess<'de>>(
        &mut self,
        key: &str,
        map: &mut A,
    ) -> Result<bool, A::Error>;
}

/// Serializes a value in the form `F`.
pub(crate) struct Written<'a, F: Form>(pub(crate) &'a F::Value);

impl<F: Form> Serialize for Written<'_, F> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        F::write(self.0, serializer)
    }
}

/// Deserializes a value in the form `F`.
struct Parsed<F: Form>(F::Value);

impl<'de, F: Form> Deserialize<'de> for Parsed<F> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        F::read(deserializer).map(Self)
    }
}

impl<F: Form> Field for F {
    type Value = F::Value;

    fn write<M: SerializeMap>(name: &str, value: &F::Value, map: &mut M) -> Result<(), M::Error> {
        if *value == F::Value::default() {
            return Ok(());
        }
        map.serialize_entry(name, &Written::<F>(value))
    }

    fn read<'de, A: MapAccess<'de>>(
        name: &str,
        value: &mut F::Value,
        key: &str,
        map: &mut A,
    ) -> Result<bool, A::Error> {
        if !is_spelling_of(name, key) {
            return Ok(false);
        }
        if let Some(Parsed(parsed)) = map.next_value::<Option<Parsed<F>>>()? {
            *value = parsed;
        }
        Ok(true)
    }
}

/// Reads the next value of `map` into a oneof if `key` names the variant, and returns whether it
/// does.
pub(crate) fn read_variant<'de, F: Form, T, A: MapAccess<'de>>(
    name: &str,
    variant: fn(F::Value) -> T,
    oneof: &mut Option<T>,
    key: &str,
    map: &mut A,
) -> Result<bool, A::Error> {
    if !is_spelling_of(name, key) {
        return Ok(false);
    }
    let parsed = map.next_value::<Option<Parsed<F>>>()?;
    match parsed.and_then(|parsed| oneof.replace(variant(parsed.0))) {
        Some(_) => Err(Error::custom(format_args!(
            "{name} conflicts with an earlier member; set only one of them"
        ))),
        None => Ok(true),
    }
}

/// Returns whether `key` is `name`, either verbatim or in camelCase.
fn is_spelling_of(name: &str, key: &str) -> bool {
    let mut after_underscore = false;
    let camel_case = name.bytes().filter_map(|byte| {
        match std::mem::replace(&mut after_underscore, byte == b'_') {
            _ if byte == b'_' => None,
            true => Some(byte.to_ascii_uppercase()),
            false => Some(byte),
        }
    });
    key == name || camel_case.eq(key.bytes())
}

impl<T: Object> Form for T {
    type Value = T;

    fn write<S: Serializer>(value: &T, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        value.write_members(&mut map)?;
        map.end()
    }

    fn read<'de, D: Deserializer<'de>>(deserializer: D) -> Result<T, D::Error> {
        deserializer.deserialize_map(ObjectVisitor(T::default()))
    }
}

struct ObjectVisitor<T>(T);

impl<'de, T: Object> Visitor<'de> for ObjectVisitor<T> {
    type Value = T;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut map: A) -> Result<T, A::Error> {
        while let Some(key) = map.next_key::<String>()? {
            if !self.0.read_member(&key, &mut map)? {
                map.next_value::<IgnoredAny>()?;
            }
        }
        Ok(self.0)
    }
}

impl<F: Form> Form for Option<F> {
    type Value = Option<F::Value>;

    fn write<S: Serializer>(value: &Self::Value, serializer: S) -> Result<S::Ok, S::Error> {
        value.as_ref().map(Written::<F>).serialize(serializer)
    }

    fn read<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Self::Value, D::Error> {
        F::read(deserializer).map(Some)
    }
}

impl<F: Form> Form for Vec<F> {
    type Value = Vec<F::Value>;

    fn write<S: Serializer>(value: &Self::Value, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(value.iter().map(Written::<F>))
    }

    fn read<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Self::Value, D::Error> {
        let items = Vec::<Parsed<F>>::deserialize(deserializer)?;
        Ok(items.into_iter().map(|item| item.0).collect())
    }
}

/// Implements [`Form`] for types that are their own value, given how to write and read each.
macro_rules! scalar_forms {
    ($($type:ty: |$value:ident, $serializer:ident| $write:expr, $read:expr;)*) => {$(
        impl Form for $type {
            type Value = Self;

            fn write<S: Serializer>($value: &Self, $serializer: S) -> Result<S::Ok, S::Error> {
                $write
            }

            fn read<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                $read(deserializer)
            }
        }
    )*};
}

scalar_forms! {
    bool: |value, out| out.serialize_bool(*value), bool::deserialize;
    String: |value, out| out.serialize_str(value), String::deserialize;
    u32: |value, out| out.serialize_u32(*value), |input| read_integer(&[], input);
    i64: |value, out| out.collect_str(value), |input| read_integer(&[], input);
    u64: |value, out| out.collect_str(value), |input| read_integer(&[], input);
    Bytes: |value, out| out.collect_str(&Base64Display::new(value, &STANDARD)), read_base64;
}

/// Writes an enum by name, or by number if it is none of `names`.
pub(crate) fn write_enum<S: Serializer>(
    names: &[(&str, i32)],
    value: i32,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    match names.iter().find(|(_, number)| *number == value) {
        Some((name, _)) => serializer.serialize_str(name),
        None => serializer.serialize_i32(value),
    }
}

/// Reads an integer that is bare, quoted, or one of `names`.
pub(crate) fn read_integer<'de, T: TryFrom<i128>, D: Deserializer<'de>>(
    names: &'static [(&'static str, i32)],
    deserializer: D,
) -> Result<T, D::Error> {
    let integer = deserializer.deserialize_any(IntegerVisitor { names })?;
    T::try_from(integer).map_err(|_| Error::custom(format_args!("{integer} is out of range")))
}

struct IntegerVisitor {
    names: &'static [(&'static str, i32)],
}

impl Visitor<'_> for IntegerVisitor {
    type Value = i128;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("an integer")?;
        let mut names = self.names.iter();
        names.try_for_each(|(name, _)| write!(formatter, " or {name}"))
    }

    fn visit_i64<E: Error>(self, value: i64) -> Result<i128, E> {
        Ok(value.into())
    }

    fn visit_u64<E: Error>(self, value: u64) -> Result<i128, E> {
        Ok(value.into())
    }

    fn visit_f64<E: Error>(self, value: f64) -> Result<i128, E> {
        /// From here on, an `f64` may be the result of rounding another integer.
        const INEXACT_MIN: f64 = 9_007_199_254_740_992.0;
        if value.fract() != 0.0 || value.abs() >= INEXACT_MIN {
            return Err(E::invalid_value(Unexpected::Float(value), &self));
        }
        #[allow(clippy::cast_possible_truncation, reason = "checked above")]
        Ok(value as i128)
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<i128, E> {
        match self.names.iter().find(|(name, _)| *name == text) {
            Some((_, number)) => Ok((*number).into()),
            None => text.parse().map_err(|_| E::invalid_value(Unexpected::Str(text), &self)),
        }
    }
}

fn read_base64<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Bytes, D::Error> {
    deserializer.deserialize_str(Base64Visitor)
}

struct Base64Visitor;

impl Visitor<'_> for Base64Visitor {
    type Value = Bytes;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("a base64 string")
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<Bytes, E> {
        const LENIENT: GeneralPurposeConfig = GeneralPurposeConfig::new()
            .with_decode_padding_mode(DecodePaddingMode::Indifferent)
            .with_decode_allow_trailing_bits(true);
        static PLAIN: GeneralPurpose = GeneralPurpose::new(&alphabet::STANDARD, LENIENT);
        static URL_SAFE: GeneralPurpose = GeneralPurpose::new(&alphabet::URL_SAFE, LENIENT);
        PLAIN
            .decode(text)
            .or_else(|_| URL_SAFE.decode(text))
            .map(Bytes::from)
            .map_err(|error| E::custom(format_args!("invalid base64 ({error})")))
    }
}
