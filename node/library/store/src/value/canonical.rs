//! An adapter for the serializer of `serde_json` that sorts maps and hash sets, and detects what JSON
//! would lose.
//!
//! Converting to `serde_json::Value` would not do: it turns NaN into null, merges duplicate keys,
//! widens `f32`, refuses large integers, and sorts only without the feature `preserve_order`.

use std::any::type_name;
use std::cell::Cell;
use std::collections::BTreeMap;
use std::mem;

use serde::ser::{self, Error, Serialize, SerializeSeq as _, Serializer};
use serde_json::value::{RawValue, to_raw_value};

use super::DEPTH_MAX;

/// The field that [`encode_marked`] adds to a struct. It is `true` if `flatten` hides which of
/// the struct's fields are omitted.
pub(super) const STRUCT_MARK: &str = "\0struct";

pub(crate) struct Encoded {
    pub json: String,
    /// The number of values such as `Some(None)`, which have the same JSON as `None`.
    pub nulls_in_some: usize,
    /// The number of fields that `skip_serializing_if` omits, outside structs with `flatten`.
    pub skipped_fields: usize,
    /// Whether the value contains a struct with a flattened field.
    pub has_flatten: bool,
    /// Whether it contains any struct, to which another version of its type might add a field.
    pub has_struct: bool,
}

pub(crate) fn encode<V: Serialize + ?Sized>(value: &V) -> serde_json::Result<Encoded> {
    let stats = EncodeStats::default();
    let json = serde_json::to_string(&Canonical(value, Context::new(&stats)))?;
    Ok(Encoded {
        json,
        nulls_in_some: stats.nulls_in_some.get(),
        skipped_fields: stats.skipped_fields.get(),
        has_flatten: stats.has_flatten.get(),
        has_struct: stats.has_struct.get() || stats.has_flatten.get(),
    })
}

/// Also writes [`STRUCT_MARK`] in each struct, and a null for each field that `skip_serializing_if`
/// omits.
pub(super) fn encode_marked<V: Serialize + ?Sized>(value: &V) -> serde_json::Result<String> {
    let stats = EncodeStats::default();
    serde_json::to_string(&Canonical(value, Context { is_marking: true, ..Context::new(&stats) }))
}

/// Writes `Some(x)` as `{"Some":x}`, and a variant without data as `{"Variant":name}`.
///
/// With `#[serde(into = "String")]`, serde sees only a string. That is a variant too if the caller knows that the
/// value `is_enum`, or if the string was made from a single byte.
pub(crate) fn encode_tagged<V>(value: &V, is_enum: bool) -> serde_json::Result<String>
where
    V: Serialize + ?Sized,
{
    let stats = EncodeStats::default();
    let context = Context { is_tagging: true, is_enum, ..Context::new(&stats) };
    serde_json::to_string(&Canonical(value, context))
}

#[derive(Default)]
struct EncodeStats {
    nulls_in_some: Cell<usize>,
    skipped_fields: Cell<usize>,
    has_flatten: Cell<bool>,
    has_struct: Cell<bool>,
}

#[derive(Clone, Copy)]
struct Context<'a> {
    depth: usize,
    is_in_some: bool,
    is_marking: bool,
    is_tagging: bool,
    /// Whether a string is tagged as a variant.
    is_enum: bool,
    /// Whether this is within a flattened variant.
    is_buffered: bool,
    stats: &'a EncodeStats,
}

impl<'a> Context<'a> {
    fn new(stats: &'a EncodeStats) -> Self {
        Self {
            depth: 0,
            is_in_some: false,
            is_marking: false,
            is_tagging: false,
            is_enum: false,
            is_buffered: false,
            stats,
        }
    }

    /// Protects the stack. The exact limit is enforced by reading the value back.
    fn nested<E: Error>(self) -> Result<Self, E> {
        if self.depth > DEPTH_MAX {
            return Err(E::custom("recursion limit exceeded"));
        }
        Ok(Self { depth: self.depth + 1, is_in_some: false, ..self })
    }
}

/// Wraps a value, a serializer, or the serializer of a sequence or struct.
struct Canonical<'a, T>(T, Context<'a>);

impl<V: Serialize + ?Sized> Serialize for Canonical<'_, &V> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut context = self.1;
        // A `str` of one byte is text, and its pointer has a length.
        context.is_enum |=
            context.is_tagging && size_of_val(self.0) == 1 && size_of::<&V>() == size_of::<&u8>();
        self.0.serialize(Canonical(serializer, context))
    }
}

type Label = &'static str;

macro_rules! forward_scalars {
    ($($method:ident($type:ty) $(if $is_valid:ident)?),* $(,)?) => {$(
        fn $method(self, value: $type) -> Result<S::Ok, S::Error> {
            $(if !value.$is_valid() {
                return Err(Error::custom(format_args!("JSON cannot represent {value}")));
            })?
            self.0.$method(value)
        }
    )*};
}

macro_rules! forward_containers {
    ($($method:ident($($arg:ident: $type:ty),*) -> $container:ident $(, marks $len:ident)?;)*) => {$(
        type $container = Canonical<'a, S::$container>;

        fn $method(self, $($arg: $type),*) -> Result<Self::$container, S::Error> {
            // `serde_json` closes an object of length 0 at once.
            $(let $len = $len + usize::from(self.1.is_marking);)?
            Ok(Canonical(self.0.$method($($arg),*)?, self.1.nested::<S::Error>()?))
        }
    )*};
}

impl<'a, S: Serializer> Serializer for Canonical<'a, S> {
    type Ok = S::Ok;
    type Error = S::Error;
    type SerializeMap = SortedMap<'a, S>;

    forward_scalars! {
        serialize_i8(i8), serialize_i16(i16), serialize_i32(i32), serialize_i64(i64),
        serialize_u8(u8), serialize_u16(u16), serialize_u32(u32), serialize_u64(u64),
        serialize_i128(i128), serialize_u128(u128),
        serialize_f32(f32) if is_finite, serialize_f64(f64) if is_finite,
        serialize_bool(bool), serialize_char(char), serialize_bytes(&[u8]),
    }

    forward_containers! {
        serialize_seq(len: Option<usize>) -> SerializeSeq;
        serialize_tuple(len: usize) -> SerializeTuple;
        serialize_tuple_struct(name: Label, len: usize) -> SerializeTupleStruct;
        serialize_struct(name: Label, len: usize) -> SerializeStruct, marks len;
        serialize_tuple_variant(name: Label, index: u32, variant: Label, len: usize)
            -> SerializeTupleVariant;
        serialize_struct_variant(name: Label, index: u32, variant: Label, len: usize)
            -> SerializeStructVariant, marks len;
    }

    fn serialize_str(self, text: &str) -> Result<S::Ok, S::Error> {
        if self.1.is_enum {
            return self.0.serialize_newtype_variant("", 0, "Variant", text);
        }
        self.0.serialize_str(text)
    }

    fn serialize_unit(self) -> Result<S::Ok, S::Error> {
        self.1.stats.nulls_in_some.update(|count| count + usize::from(self.1.is_in_some));
        self.0.serialize_unit()
    }

    fn serialize_unit_struct(self, _: Label) -> Result<S::Ok, S::Error> {
        self.serialize_unit()
    }

    fn serialize_none(self) -> Result<S::Ok, S::Error> {
        self.serialize_unit()
    }

    fn serialize_some<V: Serialize + ?Sized>(self, value: &V) -> Result<S::Ok, S::Error> {
        if self.1.is_tagging {
            return self.serialize_newtype_variant("", 0, "Some", value);
        }
        value.serialize(Canonical(self.0, Context { is_in_some: true, ..self.1 }))
    }

    fn serialize_newtype_struct<V>(self, _: Label, value: &V) -> Result<S::Ok, S::Error>
    where
        V: Serialize + ?Sized,
    {
        value.serialize(self)
    }

    fn serialize_unit_variant(self, _: Label, _: u32, variant: Label) -> Result<S::Ok, S::Error> {
        Canonical(self.0, Context { is_enum: self.1.is_tagging, ..self.1 }).serialize_str(variant)
    }

    fn serialize_newtype_variant<V: Serialize + ?Sized>(
        self,
        name: Label,
        index: u32,
        variant: Label,
        value: &V,
    ) -> Result<S::Ok, S::Error> {
        self.0.serialize_newtype_variant(
            name,
            index,
            variant,
            &Canonical(value, self.1.nested::<S::Error>()?),
        )
    }

    fn serialize_map(self, len: Option<usize>) -> Result<Self::SerializeMap, S::Error> {
        let context = self.1.nested::<S::Error>()?;
        let mut entries = BTreeMap::new();
        // A struct with a flattened field is a map of unknown length.
        if len.is_none() {
            context.stats.has_flatten.set(true);
            if context.is_marking {
                entries.insert(STRUCT_MARK.to_owned(), RawValue::TRUE.to_owned());
            }
        }
        Ok(SortedMap { serializer: self.0, context, key: String::new(), entries })
    }

    fn collect_seq<I>(self, elements: I) -> Result<S::Ok, S::Error>
    where
        I: IntoIterator<Item: Serialize>,
    {
        // To serde a set is a list, so only its name reveals that its order is random.
        let collection = type_name::<I>().split('<').next().unwrap_or_default();
        if !collection.ends_with("HashSet") {
            let mut list = self.serialize_seq(None)?;
            elements.into_iter().try_for_each(|element| list.serialize_element(&element))?;
            return list.end();
        }
        let context = self.1.nested::<S::Error>()?;
        let encode = |element: I::Item| {
            let json = to_raw_value(&Canonical(&element, context))?;
            // Marks must not change the order, by which an update pairs the elements.
            let unmarked = Canonical(&element, Context { is_marking: false, ..context });
            Ok((context.is_marking.then(|| serde_json::to_string(&unmarked)).transpose()?, json))
        };
        let set = elements.into_iter().map(encode).collect::<serde_json::Result<Vec<_>>>();
        let mut set = set.map_err(S::Error::custom)?;
        set.sort_unstable_by(|a, b| (&a.0, a.1.get()).cmp(&(&b.0, b.1.get())));
        self.0.collect_seq(set.iter().map(|(_, json)| json))
    }
}

macro_rules! impl_container {
    ($container:ident, $method:ident $(, $name:ident)?) => {
        impl<S: ser::$container> ser::$container for Canonical<'_, S> {
            type Ok = S::Ok;
            type Error = S::Error;

            fn $method<V>(&mut self, $($name: Label,)? value: &V) -> Result<(), S::Error>
            where
                V: Serialize + ?Sized,
            {
                // A `RawValue` poses as a struct, and accepts no other field.
                $(let is_struct = !$name.starts_with("$serde_json");
                self.1.is_marking &= is_struct;
                self.1.stats.has_struct.update(|has_struct| has_struct || is_struct);)?
                self.0.$method($($name,)? &Canonical(value, self.1))
            }

            $(fn skip_field(&mut self, $name: Label) -> Result<(), S::Error> {
                self.1.stats.skipped_fields.update(|count| count + 1);
                self.1.stats.has_struct.set(true);
                if self.1.is_marking { self.0.$method($name, &()) } else { Ok(()) }
            })?

            #[allow(unused_mut, reason = "only structs are marked")]
            fn end(mut self) -> Result<S::Ok, S::Error> {
                $(let $name = STRUCT_MARK;
                if self.1.is_marking {
                    self.0.$method($name, &self.1.is_buffered)?;
                })?
                self.0.end()
            }
        }
    };
}

impl_container!(SerializeSeq, serialize_element);
impl_container!(SerializeTuple, serialize_element);
impl_container!(SerializeTupleStruct, serialize_field);
impl_container!(SerializeTupleVariant, serialize_field);
impl_container!(SerializeStruct, serialize_field, name);
impl_container!(SerializeStructVariant, serialize_field, name);

struct SortedMap<'a, S> {
    serializer: S,
    context: Context<'a>,
    /// The key of the next value.
    key: String,
    entries: BTreeMap<String, Box<RawValue>>,
}

impl<S: Serializer> ser::SerializeMap for SortedMap<'_, S> {
    type Ok = S::Ok;
    type Error = S::Error;

    fn serialize_key<K: Serialize + ?Sized>(&mut self, key: &K) -> Result<(), S::Error> {
        self.key = map_key(key).map_err(S::Error::custom)?;
        if self.entries.contains_key(&self.key) {
            return Err(Error::custom(format_args!("duplicate map key {:?}", self.key)));
        }
        Ok(())
    }

    fn serialize_value<V: Serialize + ?Sized>(&mut self, value: &V) -> Result<(), S::Error> {
        // Serde buffers a flattened variant in its private `Content`, which forgets omitted fields.
        let mut context = self.context;
        context.is_buffered |=
            context.is_marking && type_name::<V>().ends_with("::content::Content");
        let json = to_raw_value(&Canonical(value, context)).map_err(S::Error::custom)?;
        self.entries.insert(mem::take(&mut self.key), json);
        Ok(())
    }

    fn end(self) -> Result<S::Ok, S::Error> {
        self.serializer.collect_map(self.entries)
    }
}

/// Returns the string for `key`. `serde_json` offers that conversion only as part of a map.
fn map_key<K: Serialize + ?Sized>(key: &K) -> serde_json::Result<String> {
    let mut json = Vec::with_capacity(64);
    serde_json::Serializer::new(&mut json).collect_map([(key, 0)])?;
    serde_json::from_slice(&json["{".len()..json.len() - ":0}".len()])
}
