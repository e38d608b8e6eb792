//! Finds the JSON type of a field without a value, as the crate `serde-reflection` does: a
//! deserializer follows the field's path, and records what the type asks it for.
//!
//! A type that accepts any input reveals nothing. That includes `serde_json::Value`, the keys of maps,
//! structs with `#[serde(flatten)]`, and untagged and internally tagged enums.

use std::any::type_name;
use std::fmt;

use serde::de::value::StrDeserializer;
use serde::de::{
    self, DeserializeOwned, DeserializeSeed, Deserializer, MapAccess, SeqAccess, Visitor,
};

pub(crate) const STRING: &str = "a string";
pub(crate) const BOOLEAN: &str = "a boolean";
pub(crate) const INTEGER: &str = "an integer";
/// In a path, this stands for any element of a list, or any value of a map.
pub(crate) const ELEMENT: &str = "\u{1}";
pub(crate) const LIST: &str = "an array";
const ARRAY: Kind = Kind::Other(LIST);
const OBJECT: Kind = Kind::Other("an object");

/// The result of probing a type for a field path.
#[derive(Clone, Default)]
pub(crate) struct Shape {
    /// The value at the end of the path if `is_found`, or else the one at which the probe stopped.
    pub(crate) kind: Kind,
    pub(crate) is_found: bool,
    /// For each `Option` on the path, the number of names that follow it.
    pub(crate) options: Vec<usize>,
    /// The real name of a field that the path names by an alias.
    pub(crate) alias_of: Option<&'static str>,
    pub(crate) enum_name: Option<&'static str>,
    /// The names that an enum accepts. Empty for any other type.
    pub(crate) variants: &'static [&'static str],
    /// The Rust type that has asked for the value, within any newtypes. Empty for a struct, a map and an
    /// enum.
    pub(crate) type_name: &'static str,
}

impl Shape {
    pub(crate) fn is_optional(&self) -> bool {
        !self.options.is_empty()
    }

    /// Returns what the name of a type reveals, for a part of a tuple that the probe has not reached.
    fn of_type_name(name: &str) -> Self {
        let inner = name.strip_prefix("core::option::Option<");
        let kind = Kind::Unknown.refine(inner.unwrap_or(name));
        Self { kind, is_found: true, options: Vec::from_iter(inner.map(|_| 0)), ..Self::default() }
    }
}

#[derive(Clone, Default)]
pub(crate) enum Kind {
    #[default]
    Unknown,
    /// A type that can be indexed, and its description.
    Scalar(&'static str),
    /// Types that need a cast.
    Timestamp,
    Decimal,
    Float,
    /// A type that cannot be indexed.
    Other(&'static str),
    Tuple(Vec<Shape>),
    /// An object that has only these fields.
    Missing(&'static [&'static str]),
}

impl Kind {
    /// Recognizes timestamps and decimals by the name of their type. Serde sees only their notation.
    fn refine(self, type_name: &str) -> Self {
        let path = type_name.split(['<', '>']).next().unwrap_or_default();
        let library = path.split("::").next().unwrap_or_default();
        let name = path.rsplit("::").next().unwrap_or_default();
        match (&self, library, name) {
            // A timestamp that is stored as an integer needs no cast.
            (Self::Scalar(INTEGER), ..) => self,
            // Without its feature `serde-human-readable`, the crate time writes arrays.
            (Self::Tuple(_), "time", "Date") => Self::Timestamp,
            // `Zoned` is the name in jiff 0.2.
            (_, "chrono" | "time" | "jiff", _)
                if name.ends_with("DateTime") || matches!(name, "Timestamp" | "Zoned") =>
            {
                Self::Timestamp
            }
            (_, "rust_decimal" | "bigdecimal" | "fastnum", _) if name.ends_with("Decimal") => {
                Self::Decimal
            }
            _ => self,
        }
    }
}

/// Returns a string that the type probably accepts. If not, it hides the later parts of its tuple.
fn sample_text(type_name: &str) -> &'static str {
    match Kind::Unknown.refine(type_name) {
        _ if type_name.ends_with("Date") => "2000-01-01",
        Kind::Timestamp if type_name.contains("::naive::") => "2000-01-01T00:00:00",
        Kind::Timestamp => "2000-01-01T00:00:00Z",
        Kind::Decimal => "1",
        // This is also valid as an ID.
        _ => "00000000-0000-0000-0000-000000000000",
    }
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Unknown => "any value",
            Self::Scalar(text) | Self::Other(text) => text,
            Self::Timestamp => "a timestamp",
            Self::Decimal => "a decimal",
            Self::Float => "a float",
            Self::Tuple(_) => "an array",
            Self::Missing(_) => "an object",
        })
    }
}

pub(crate) fn probe<T: DeserializeOwned>(path: &[&str]) -> Shape {
    let mut shape = Shape::default();
    // The input is incomplete, so an error is expected.
    drop(T::deserialize(Probe::new(path, &mut shape)));
    if let (Kind::Tuple(parts), []) = (&mut shape.kind, path) {
        let unreached = parts.iter_mut().zip(part_names(type_name::<T>()));
        for (part, name) in unreached.filter(|(part, _)| !part.is_found) {
            *part = Shape::of_type_name(name);
        }
    }
    shape
}

/// Splits the name of a tuple type into those of its parts. Any other type has none.
fn part_names(tuple: &str) -> impl Iterator<Item = &str> {
    let parts = tuple.strip_circumfix('(', ')');
    let mut depth = 0;
    let is_separator = move |character| {
        depth += i32::from("<([".contains(character)) - i32::from(">)]".contains(character));
        depth == 0 && character == ','
    };
    parts.unwrap_or_default().split_terminator(is_separator).map(str::trim)
}

/// The error that ends a probe.
#[derive(Debug, Default)]
struct Stop {
    duplicate_field: Option<&'static str>,
}

impl fmt::Display for Stop {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the probe has ended")
    }
}

impl std::error::Error for Stop {}

impl de::Error for Stop {
    fn custom<T: fmt::Display>(_: T) -> Self {
        Self::default()
    }

    fn duplicate_field(name: &'static str) -> Self {
        Self { duplicate_field: Some(name) }
    }
}

type Visited<'de, V> = Result<<V as Visitor<'de>>::Value, Stop>;

struct Probe<'a> {
    path: &'a [&'a str],
    shape: &'a mut Shape,
}

impl<'a> Probe<'a> {
    fn new(path: &'a [&'a str], shape: &'a mut Shape) -> Self {
        shape.is_found = path.is_empty();
        Self { path, shape }
    }

    fn stop<T>(self, kind: Kind) -> Result<T, Stop> {
        self.shape.kind = kind;
        Err(Stop::default())
    }
}

/// Implements methods that record `$kind` and offer a sample.
macro_rules! record {
    ($kind:expr, $visit:ident $sample:tt: $($method:ident)*) => {$(
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Visited<'de, V> {
            self.shape.type_name = type_name::<V::Value>();
            self.shape.kind = $kind.refine(self.shape.type_name);
            visitor.$visit $sample
        }
    )*};
}

impl<'de> Deserializer<'de> for Probe<'_> {
    type Error = Stop;

    record!(Kind::Scalar(BOOLEAN), visit_bool(true): deserialize_bool);
    record!(Kind::Scalar(INTEGER), visit_u64(1):
        deserialize_u8 deserialize_u16 deserialize_u32 deserialize_u64 deserialize_u128
        deserialize_i8 deserialize_i16 deserialize_i32 deserialize_i64 deserialize_i128);
    record!(Kind::Scalar(STRING), visit_char('a'): deserialize_char);
    record!(Kind::Scalar(STRING), visit_str(sample_text(type_name::<V::Value>())):
        deserialize_str deserialize_string);
    record!(Kind::Float, visit_f64(1.0): deserialize_f32 deserialize_f64);
    record!(Kind::Unknown, visit_str(sample_text(type_name::<V::Value>())): deserialize_any);

    serde::forward_to_deserialize_any!(bytes byte_buf unit unit_struct identifier ignored_any);

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Visited<'de, V> {
        self.shape.options.push(self.path.len());
        visitor.visit_some(self)
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(self, _: &str, visitor: V) -> Visited<'de, V> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_tuple<V: Visitor<'de>>(self, length: usize, visitor: V) -> Visited<'de, V> {
        let mut parts = vec![Shape::default(); length];
        let result = visitor.visit_seq(Parts(parts.iter_mut()));
        self.shape.type_name = type_name::<V::Value>();
        self.shape.kind = Kind::Tuple(parts).refine(self.shape.type_name);
        result
    }

    fn deserialize_tuple_struct<V: Visitor<'de>>(
        self,
        _: &str,
        length: usize,
        visitor: V,
    ) -> Visited<'de, V> {
        self.deserialize_tuple(length, visitor)
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Visited<'de, V> {
        if let [ELEMENT, rest @ ..] = self.path {
            return visitor.visit_seq(Element(Some(Probe::new(rest, self.shape))));
        }
        self.shape.type_name = type_name::<V::Value>();
        self.shape.kind = ARRAY.refine(self.shape.type_name);
        visitor.visit_unit()
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Visited<'de, V> {
        if let [ELEMENT, rest @ ..] = self.path {
            return visitor.visit_map(Element(Some(Probe::new(rest, self.shape))));
        }
        let kind = if self.path.is_empty() { OBJECT } else { Kind::Unknown };
        self.stop(kind)
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Visited<'de, V> {
        let [name, rest @ ..] = self.path else { return self.stop(OBJECT) };
        if !fields.contains(name) {
            return self.stop(Kind::Missing(fields));
        }
        let field = RepeatedField { name, value: Some(Probe::new(rest, self.shape)) };
        if let Err(Stop { duplicate_field: Some(real_name) }) = visitor.visit_map(field) {
            self.shape.alias_of = (real_name != *name).then_some(real_name);
        }
        Err(Stop::default())
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        name: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Visited<'de, V> {
        match self.path.first() {
            Some(variant) if variants.contains(variant) => self.stop(Kind::Unknown),
            Some(_) => self.stop(Kind::Missing(variants)),
            None => {
                self.shape.kind = Kind::Scalar(STRING);
                self.shape.enum_name = Some(name);
                self.shape.variants = variants;
                visitor.visit_enum(StrDeserializer::new(variants.first().unwrap_or(&"")))
            }
        }
    }
}

/// An object that has one field twice. The error for the duplicate reveals the real name of an alias.
struct RepeatedField<'a> {
    name: &'a str,
    value: Option<Probe<'a>>,
}

impl<'de> MapAccess<'de> for RepeatedField<'_> {
    type Error = Stop;

    fn next_key_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, Stop> {
        seed.deserialize(StrDeserializer::new(self.name)).map(Some)
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, Stop> {
        seed.deserialize(self.value.take().ok_or_else(Stop::default)?)
    }
}

/// A list or a map, which fails after its first element.
struct Element<'a>(Option<Probe<'a>>);

impl<'de> SeqAccess<'de> for Element<'_> {
    type Error = Stop;

    fn next_element_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, Stop> {
        self.next_value_seed(seed).map(Some)
    }
}

impl<'de> MapAccess<'de> for Element<'_> {
    type Error = Stop;

    fn next_key_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, Stop> {
        seed.deserialize(Probe::new(&[], &mut Shape::default())).map(Some)
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, Stop> {
        seed.deserialize(self.0.take().ok_or_else(Stop::default)?)
    }
}

/// The remaining parts of a tuple.
struct Parts<'a>(std::slice::IterMut<'a, Shape>);

impl<'de> SeqAccess<'de> for Parts<'_> {
    type Error = Stop;

    fn next_element_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, Stop> {
        self.0.next().map(|shape| seed.deserialize(Probe::new(&[], shape))).transpose()
    }
}
