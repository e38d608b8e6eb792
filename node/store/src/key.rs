//! Typed keys, and the encoding of their values.

use std::any::type_name;
use std::borrow::Cow;
use std::cmp::Ordering;
use std::fmt;
use std::hash::{Hash, Hasher};
use std::marker::PhantomData;
use std::time::Duration;

use bytes::Bytes;
use hearth_api::limits::{KEY_BYTES_MAX, VALUE_BYTES_MAX};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::{Code, Error, Result};

/// The keys with a common prefix, whose values have the type `T`.
///
/// A table needs no creation. Declare it as a constant, and end its prefix with a separator, so that
/// it does not overlap another: `const LINKS: Table<String> = Table::new("links/")`.
///
/// Values are stored as JSON. One that `serde_json` cannot read back, such as a NaN or more than 127
/// levels of nesting, fails every read that includes it, until it is overwritten or deleted.
///
/// ```
/// use hearth::Table;
///
/// const ORDERS: Table<u32> = Table::new("orders/");
///
/// assert_eq!(ORDERS.within("ann/").key(7).as_str(), "orders/ann/7");
/// ```
pub struct Table<T> {
    prefix: Cow<'static, str>,
    value: PhantomData<fn() -> T>,
}

impl<T> Table<T> {
    /// Returns the table of the keys that begin with `prefix`.
    pub const fn new(prefix: &'static str) -> Self {
        Self { prefix: Cow::Borrowed(prefix), value: PhantomData }
    }

    /// Returns the key that consists of the prefix and `name`.
    ///
    /// Keys are listed in byte order, so pad numbers with zeros: `format!("{id:020}")`.
    pub fn key(&self, name: impl fmt::Display) -> Key<T> {
        let (text, prefix_bytes) = (format!("{}{name}", self.prefix), self.prefix.len());
        Key { text: text.into(), prefix_bytes, value: PhantomData }
    }

    /// Returns the part of this table whose names begin with `prefix`, such as the orders of one
    /// customer: `ORDERS.within(format!("{customer}/"))`. The names of its entries omit `prefix`.
    pub fn within(&self, prefix: impl fmt::Display) -> Self {
        Self { prefix: self.key(prefix).text, value: PhantomData }
    }

    pub(crate) fn into_prefix(self) -> Result<String> {
        validate("prefix", self.prefix)
    }
}

/// A key whose value has the type `T`. It has 1 to 16,384 bytes, and does not begin with NUL.
/// Keys are compared and displayed as their whole text.
///
/// ```
/// use hearth::{Key, Table};
///
/// const TOTAL: Key<i64> = Key::new("visits/total");
///
/// assert_eq!(TOTAL, Table::new("visits/").key("total"));
/// assert_eq!(TOTAL.to_string(), "visits/total");
/// ```
pub struct Key<T> {
    text: Cow<'static, str>,
    pub(crate) prefix_bytes: usize,
    value: PhantomData<fn() -> T>,
}

impl<T> Key<T> {
    /// Returns a key that belongs to no table: `const VISITS: Key<i64> = Key::new("visits")`.
    pub const fn new(key: &'static str) -> Self {
        Self { text: Cow::Borrowed(key), prefix_bytes: 0, value: PhantomData }
    }

    /// Returns the whole key, as the CLI and the HTTP API know it.
    pub fn as_str(&self) -> &str {
        &self.text
    }

    pub(crate) fn into_text(self) -> Result<String> {
        if self.text.is_empty() {
            return Err(Error::new(Code::InvalidKey, "key: must not be empty"));
        }
        validate("key", self.text)
    }
}

fn validate(field: &str, key: Cow<'static, str>) -> Result<String> {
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

// Derived implementations would require the same traits of `T`.
impl<T> Clone for Table<T> {
    fn clone(&self) -> Self {
        Self { prefix: self.prefix.clone(), value: PhantomData }
    }
}

impl<T> Clone for Key<T> {
    fn clone(&self) -> Self {
        Self { text: self.text.clone(), ..*self }
    }
}

/// Implements the usual traits by the text in `$field`.
macro_rules! impl_as_text {
    ($type:ident, $field:ident) => {
        impl<T> fmt::Debug for $type<T> {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Debug::fmt(&self.$field, f)
            }
        }

        impl<T> fmt::Display for $type<T> {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Display::fmt(&self.$field, f)
            }
        }

        impl<T> PartialEq for $type<T> {
            fn eq(&self, other: &Self) -> bool {
                self.$field == other.$field
            }
        }

        impl<T> Eq for $type<T> {}

        impl<T> PartialOrd for $type<T> {
            fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
                Some(self.cmp(other))
            }
        }

        impl<T> Ord for $type<T> {
            fn cmp(&self, other: &Self) -> Ordering {
                self.$field.cmp(&other.$field)
            }
        }

        impl<T> Hash for $type<T> {
            fn hash<H: Hasher>(&self, state: &mut H) {
                self.$field.hash(state);
            }
        }

        impl<T> From<&$type<T>> for $type<T> {
            fn from(borrowed: &Self) -> Self {
                borrowed.clone()
            }
        }
    };
}

impl_as_text!(Table, prefix);
impl_as_text!(Key, text);

/// A stored value.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize)]
#[non_exhaustive]
pub struct Entry<T> {
    /// The key without the prefix of its table.
    pub name: String,
    /// The decoded value.
    pub value: T,
    /// The revision of the last write to the key. Revisions increase with every change in the store,
    /// and never repeat.
    pub revision: u64,
    /// The time until the key expires, if it has a TTL.
    pub expires_in: Option<Duration>,
}

impl Entry<Bytes> {
    /// Decodes the value, and removes the table's prefix from the name.
    pub(crate) fn decode<T: DeserializeOwned>(self, prefix_bytes: usize) -> Result<Entry<T>> {
        let Self { mut name, value, revision, expires_in } = self;
        let value = serde_json::from_slice(&value).map_err(|cause| {
            let detail = format!(
                "the value of {name:?} is not the JSON of a {}. Correct or delete it",
                type_name::<T>()
            );
            Error::new(Code::UnexpectedValue, detail).with_cause(cause)
        })?;
        name.drain(..prefix_bytes);
        Ok(Entry { name, value, revision, expires_in })
    }
}

pub(crate) fn encode<V: Serialize + ?Sized>(value: &V) -> Result<Bytes> {
    let json = serde_json::to_vec(value).map_err(|cause| {
        let detail = format!("cannot encode a {} as JSON", type_name::<V>());
        Error::new(Code::Internal, detail).with_cause(cause)
    })?;
    if json.len() > VALUE_BYTES_MAX {
        let detail = format!("value: {} bytes; the limit is {VALUE_BYTES_MAX}", json.len());
        return Err(Error::new(Code::BodyTooLarge, detail));
    }
    Ok(json.into())
}
