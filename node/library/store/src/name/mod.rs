//! Typed names, and their text in a key. The format is frozen.
//!
//! Keys sort like tuples if the separator is below everything within a part, and escaping keeps the
//! order. Both hold because exactly the characters up to `%` are escaped, and `#` is one of them.
//! With `/` as the separator, `ann-marie/1` would precede `ann/1`.

mod part;
pub(crate) mod plain;
#[cfg(test)]
mod tests;

use std::any::type_name;
use std::borrow::Cow;
use std::cell::Cell;
use std::fmt::{Display, Write};
use std::ops::{Bound, RangeBounds};

use hearthdb_api::columns::ColumnType;
use hearthdb_api::tables::KeyType;
use hearthdb_model::limits::KEY_BYTES_MAX;
pub use part::NamePart;
use percent_encoding::{percent_decode_str, percent_encode_byte};

use crate::range::KeyRange;
use crate::{Code, Error, Result};

const SEPARATOR: char = '#';

/// The type of the names in a [`Table`](crate::Table). Keys sort exactly as their names do in Rust.
///
/// | Type | Text in the key |
/// |---|---|
/// | `String`, `bool`, [`Id`](crate::Id), `uuid::Uuid` | As displayed |
/// | Integer of up to 64 bits | 20 digits. A negative `n` is `-` and the 19 digits of 10¹⁹ + `n` |
/// | `u128`, `i128` | The same, with 40 characters |
/// | Your own [`NamePart`] | Its text |
/// | Tuple of 2 to 4 of these | The parts, joined by `#` |
///
/// In all parts but the last, the characters up to `%` are percent-encoded: control characters,
/// space and `!"#$%`. In a URL of the HTTP API, write a key's `#` as `%23` and its `%` as `%25`.
///
/// ```
/// use hearth::Table;
///
/// const TICKETS: Table<String, (String, u64)> = Table::new("tickets/");
///
/// assert_eq!(TICKETS.key(("opera", 42)).as_str(), "tickets/opera#00000000000000000042");
/// assert_eq!(TICKETS.within("Swan Lake").to_string(), "tickets/Swan%20Lake#");
/// ```
#[diagnostic::on_unimplemented(
    message = "`{Self}` cannot be the type of a table's names",
    note = "use `String`, an integer, `bool`, `Id` or a tuple of 2 to 4, or implement `NamePart`"
)]
pub trait Name: Sized + Send + Sync + 'static + ToName<Self> {
    /// May also accept text that no name is encoded as.
    #[doc(hidden)]
    fn parse_name(text: &str) -> Option<Self>;

    #[doc(hidden)]
    fn key_types() -> Vec<(KeyType, ColumnType)> {
        vec![key_type::<Self>()]
    }
}

/// Recognizes the encoding and the type of a part by the texts that it accepts, which also works for a newtype.
fn key_type<P: Name>() -> (KeyType, ColumnType) {
    let accepts = |text: &str| decode_name::<P>(text, 0).is_ok();
    let samples = [
        (KeyType::String, "1".to_owned()),
        (KeyType::String, "a".to_owned()),
        (KeyType::Integer, key_text::<u64>("", &1)),
        (KeyType::Integer128, key_text::<u128>("", &1)),
        (KeyType::Boolean, "true".to_owned()),
        (KeyType::Uuid, uuid::Uuid::max().to_string()),
    ];
    let found = samples.into_iter().find(|(_, text)| accepts(text));
    let encoding = found.map_or(KeyType::String, |(encoding, _)| encoding);
    let column_type = match encoding {
        KeyType::Integer if !accepts(&key_text::<i64>("", &-1)) => ColumnType::Unsigned,
        KeyType::Integer128 if !accepts(&key_text::<i128>("", &-1)) => ColumnType::Unsigned,
        KeyType::String if accepts("a") => ColumnType::Text,
        _ => encoding.column_type(),
    };
    (encoding, column_type)
}

/// An argument for a [`Name`] of the type `K`. The name and each of its parts may be borrowed, and
/// any `Display` type can stand for a `String`.
#[diagnostic::on_unimplemented(
    message = "the names of this table have the type `{K}`, not `{Self}`",
    note = "pass all parts of the name, owned or borrowed. For the leading parts, use `within`"
)]
pub trait ToName<K> {
    #[doc(hidden)]
    fn append_name(&self, key: &mut String);
}

/// The beginning of a [`Name`] of the type `K`, for [`Table::within`](crate::Table::within): the
/// first part of a tuple, a tuple of its leading parts, or the beginning of a `String` with its separator.
#[diagnostic::on_unimplemented(
    message = "a name of the type `{K}` does not begin with `{Self}`",
    note = "pass the first part, or a tuple of the leading parts. For a whole name, use `key`"
)]
pub trait NamePrefix<K> {
    /// The remaining part, or a tuple of the remaining parts.
    type Rest;

    #[doc(hidden)]
    fn append_prefix(&self, key: &mut String);
}

pub(crate) fn key_text<K>(prefix: &str, name: &impl ToName<K>) -> String {
    // Most names then need no second allocation.
    let mut key = String::with_capacity(prefix.len() + 40) + prefix;
    name.append_name(&mut key);
    key
}

/// Accepts only the text that the name is encoded as, so that the name leads back to this key.
pub(crate) fn decode_name<K: Name>(key: &str, prefix_bytes: usize) -> Result<K> {
    thread_local!(static BUFFER: Cell<String> = const { Cell::new(String::new()) });
    let is_encoded_as = |name: &K, text: &str| {
        let mut encoded = BUFFER.take();
        encoded.clear();
        name.append_name(&mut encoded);
        let is_equal = encoded == text;
        BUFFER.set(encoded);
        is_equal
    };
    let decode = |text| K::parse_name(text).filter(|name| is_encoded_as(name, text));
    key.get(prefix_bytes..).and_then(decode).ok_or_else(|| {
        let detail = format!(
            "the key {key:?} does not end with a name of the type {}. Move or delete it",
            type_name::<K>()
        );
        Error::new(Code::UnexpectedValue, detail).with_key(key)
    })
}

/// Returns the part of `range` whose names are within `bounds`.
pub(crate) fn bounded<K, A: ToName<K>>(
    range: KeyRange,
    bounds: impl RangeBounds<A>,
) -> Result<KeyRange> {
    let key = |name: &A| validate("range", key_text::<K>(&range.prefix, name).into());
    let (start, end) = (bounds.start_bound().map(key), bounds.end_bound().map(key));
    let range = match start {
        Bound::Included(key) => range.starting_at(key?),
        Bound::Excluded(key) => range.starting_at(key? + "\0"),
        Bound::Unbounded => range,
    };
    Ok(match end {
        Bound::Included(key) => range.before(key? + "\0"),
        Bound::Excluded(key) => range.before(key?),
        Bound::Unbounded => range,
    })
}

fn append_leading_part<K>(part: &impl ToName<K>, key: &mut String) {
    for character in key_text("", part).chars() {
        match u8::try_from(character) {
            Ok(byte @ ..=b'%') => key.push_str(percent_encode_byte(byte)),
            _ => key.push(character),
        }
    }
    key.push(SEPARATOR);
}

fn take_leading_part<K: Name>(text: &mut &str) -> Option<K> {
    let (part, rest) = text.split_once(SEPARATOR)?;
    *text = rest;
    K::parse_name(&percent_decode_str(part).decode_utf8().ok()?)
}

impl Name for String {
    fn parse_name(text: &str) -> Option<Self> {
        Some(text.to_owned())
    }
}

impl<D: Display> ToName<String> for D {
    fn append_name(&self, key: &mut String) {
        // Writing to a string cannot fail.
        let _ = write!(key, "{self}");
    }
}

impl<D: Display> NamePrefix<String> for D {
    type Rest = String;

    fn append_prefix(&self, key: &mut String) {
        ToName::<String>::append_name(self, key);
    }
}

#[diagnostic::do_not_recommend]
impl<P: NamePart> Name for P {
    fn parse_name(text: &str) -> Option<Self> {
        P::from_text(text)
    }
}

impl<P: NamePart> ToName<P> for P {
    fn append_name(&self, key: &mut String) {
        self.append_text(key);
    }
}

impl<P: NamePart> ToName<P> for &P {
    fn append_name(&self, key: &mut String) {
        P::append_text(self, key);
    }
}

/// Each part is given as its index, its type and the type of its argument.
macro_rules! impl_tuple {
    ($($index:tt $part:ident $arg:ident),+; $last:tt) => {
        impl<$($part: Name,)+ L: Name> Name for ($($part,)+ L) {
            fn parse_name(mut text: &str) -> Option<Self> {
                Some(($(take_leading_part::<$part>(&mut text)?,)+ L::parse_name(text)?))
            }

            fn key_types() -> Vec<(KeyType, ColumnType)> {
                vec![$(key_type::<$part>(),)+ key_type::<L>()]
            }
        }

        impl_tuple!(for ($($arg,)+ M): $($index $part $arg),+; $last);
        impl_tuple!(for &($($arg,)+ M): $($index $part $arg),+; $last);
    };
    (for $type:ty: $($index:tt $part:ident $arg:ident),+; $last:tt) => {
        impl<$($part, $arg: ToName<$part>,)+ L, M: ToName<L>> ToName<($($part,)+ L)> for $type {
            fn append_name(&self, key: &mut String) {
                $(append_leading_part::<$part>(&self.$index, key);)+
                self.$last.append_name(key);
            }
        }
    };
}

impl_tuple!(0 A X; 1);
impl_tuple!(0 A X, 1 B Y; 2);
impl_tuple!(0 A X, 1 B Y, 2 C Z; 3);

/// One implementation for every `ToName` would overlap those for leading tuples.
macro_rules! impl_first_part {
    ($first:ty, $type:ty $(, $generic:ident)?) => {
        impl_first_part!($first, $type $(, $generic)?; B => B);
        impl_first_part!($first, $type $(, $generic)?; B, C => (B, C));
        impl_first_part!($first, $type $(, $generic)?; B, C, D => (B, C, D));
    };
    ($first:ty, $type:ty $(, $generic:ident)?; $($other:ident),+ => $rest:ty) => {
        impl<$($generic: NamePart,)? $($other),+> NamePrefix<($first, $($other),+)> for $type {
            type Rest = $rest;

            fn append_prefix(&self, key: &mut String) {
                append_leading_part::<$first>(self, key);
            }
        }
    };
}

impl_first_part!(A, A, A);
impl_first_part!(A, &A, A);
impl_first_part!(String, String);
impl_first_part!(String, &String);
impl_first_part!(String, &str);
impl_first_part!(String, &&str);

macro_rules! impl_leading_parts {
    ($($index:tt $part:ident $arg:ident),+; $($other:ident),+ => $rest:ty) => {
        impl<$($part, $arg: ToName<$part>,)+ $($other),+> NamePrefix<($($part,)+ $($other),+)>
            for ($($arg),+)
        {
            type Rest = $rest;

            fn append_prefix(&self, key: &mut String) {
                $(append_leading_part::<$part>(&self.$index, key);)+
            }
        }
    };
}

impl_leading_parts!(0 A X, 1 B Y; C => C);
impl_leading_parts!(0 A X, 1 B Y; C, D => (C, D));
impl_leading_parts!(0 A X, 1 B Y, 2 C Z; D => D);

pub(crate) fn validate(field: &str, key: Cow<'static, str>) -> Result<String> {
    if key.len() > KEY_BYTES_MAX {
        let detail = format!("{field}: {} bytes; the limit is {KEY_BYTES_MAX}", key.len());
        return Err(Error::new(Code::KeyTooLong, detail));
    }
    // The store keeps its locks under such keys.
    if key.starts_with('\0') {
        return Err(Error::new(Code::InvalidKey, format!("{field}: must not begin with NUL")));
    }
    Ok(key.into_owned())
}
