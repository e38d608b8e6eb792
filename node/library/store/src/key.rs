//! Tables, keys and entries.

use std::borrow::Cow;
use std::cmp::Ordering;
use std::fmt;
use std::hash::{Hash, Hasher};
use std::marker::PhantomData;
use std::time::Duration;

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;
use unicode_normalization::char::is_combining_mark;

use crate::name::validate;
use crate::name::{Name, NamePrefix, ToName, decode_name, key_text};
use crate::{Code, Error, Result, value};

/// The keys with a common prefix, whose values have the type `T`. The rest of each key is a
/// [`Name`] of the type `K`.
///
/// A table needs no creation. Declare it as a constant, and end its prefix with a separator, so that
/// it does not overlap another: `const LINKS: Table<String> = Table::new("links/")`. Pass it to
/// `App::table`, so that each release checks its rows.
///
/// ```
/// use hearth::{Id, Table};
///
/// const LINKS: Table<String> = Table::new("links/");
/// const COMMENTS: Table<String, (Id, u64)> = Table::new("comments/");
///
/// assert_eq!(LINKS.key("home").as_str(), "links/home");
///
/// let article = Id::new();
/// let comments: Table<String, u64> = COMMENTS.within(article);
/// assert_eq!(comments.key(7).as_str(), COMMENTS.key((article, 7)).as_str());
/// ```
///
/// # Values
/// Values are stored as JSON. Maps and hash sets are sorted, so equal values have equal bytes.
/// A write fails with [`Code::InvalidBody`] if the value
/// would not read back, such as a NaN, `Some(None)` or more than 127 levels of nesting.
///
/// Reading an entry that does not match `T` or `K` fails with [`Code::UnexpectedValue`], and
/// [`Error::key`] returns its key. [`List::stream`](crate::List::stream) continues after such errors.
///
/// # Updates
/// The top-level fields of a row are its *columns*. A put keeps the columns that `T` does not know, so an
/// old release of a program does not erase those of a new one. Only [`Store::replace`](crate::Store::replace)
/// and [`Transaction::replace`](crate::Transaction::replace) drop them.
///
/// A put after a read in its transaction, or with [`if_revision`](crate::Put::if_revision), is an *update*.
/// It keeps the TTL, every unknown column, and the stored JSON of each column that has not changed.
/// Any other put removes the TTL. It reads the row for its unknown columns, unless the table is declared or
/// imported, `T` has all of the columns in the catalog, and no newer release has started.
///
/// A changed column is stored exactly as it was given, like a `jsonb` in PostgreSQL. If it would lose a
/// nested field or variant that `T` does not know, and that a newer release may know, the write fails with
/// [`Code::InvalidBody`]. A null field may go, and so may an element that the write removes from a list
/// whose other elements stay as they are. A column that contains a `#[serde(skip_deserializing)]` field
/// always counts as changed. A value that is not a JSON object is one column.
pub struct Table<T, K = String> {
    prefix: Cow<'static, str>,
    /// Whether [`Table::within`] has ended the prefix within a word.
    is_ambiguous: bool,
    types: PhantomData<fn() -> (T, K)>,
}

impl<T, K> Table<T, K> {
    /// Returns the table of the keys that begin with `prefix`.
    pub const fn new(prefix: &'static str) -> Self {
        Self { prefix: Cow::Borrowed(prefix), is_ambiguous: false, types: PhantomData }
    }

    /// Returns the key that consists of the prefix and `name`.
    ///
    /// If `K` is `String`, `name` may be any `Display` type, and sorts as text: 10 precedes 9.
    pub fn key(&self, name: impl ToName<K>) -> Key<T, K> {
        let (text, prefix_bytes) = (key_text(&self.prefix, &name), self.prefix.len());
        Key { text: text.into(), prefix_bytes, types: PhantomData }
    }

    /// Returns the part of this table whose names begin with `prefix`, such as the comments of one
    /// article. The names of its entries omit `prefix`.
    ///
    /// The parts of a tuple must be equal, so `within("ann")` excludes `("anna", 1)`.
    ///
    /// If `K` is `String`, `prefix` must include its separator: `within("ann/")`. A list, a watch or a delete
    /// fails with [`Code::InvalidParameter`] if `prefix` ends with a letter or a digit, because it would
    /// include the rows of `anna`. For any beginning, use [`Table::starts_with`].
    pub fn within<P: NamePrefix<K>>(&self, prefix: P) -> Table<T, P::Rest> {
        let mut text = self.prefix.to_string();
        prefix.append_prefix(&mut text);
        let last = text[self.prefix.len()..].chars().next_back();
        let is_in_word = |last: char| last.is_alphanumeric() || is_combining_mark(last);
        let is_ambiguous = last.map_or(self.is_ambiguous, is_in_word);
        Table { prefix: text.into(), is_ambiguous, types: PhantomData }
    }

    pub(crate) fn prefix(&self) -> &str {
        &self.prefix
    }

    /// Returns the prefix for a query.
    pub(crate) fn into_prefix(self) -> Result<String> {
        self.check_unambiguous()?;
        validate("prefix", self.prefix)
    }

    pub(crate) fn check_unambiguous(&self) -> Result<()> {
        if !self.is_ambiguous {
            return Ok(());
        }
        let detail = format!(
            "within: the prefix {:?} ends with a letter or a digit, so it would also match longer \
             names. Include the separator, as in within(\"ann/\"), or use starts_with",
            self.prefix
        );
        Err(Error::new(Code::InvalidParameter, detail).misuse())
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
pub struct Key<T, K = String> {
    text: Cow<'static, str>,
    pub(crate) prefix_bytes: usize,
    types: PhantomData<fn() -> (T, K)>,
}

impl<T> Key<T> {
    /// Returns a key that belongs to no table: `const VISITS: Key<i64> = Key::new("visits")`.
    pub const fn new(key: &'static str) -> Self {
        Self { text: Cow::Borrowed(key), prefix_bytes: 0, types: PhantomData }
    }
}

impl<T, K> Key<T, K> {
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

// Derived implementations would require the same traits of `T` and `K`.
impl<T, K> Clone for Table<T, K> {
    fn clone(&self) -> Self {
        Self { prefix: self.prefix.clone(), ..*self }
    }
}

impl<T, K> Clone for Key<T, K> {
    fn clone(&self) -> Self {
        Self { text: self.text.clone(), ..*self }
    }
}

/// Implements the usual traits by the text in `$field`.
macro_rules! impl_as_text {
    ($type:ident, $field:ident) => {
        impl<T, K> fmt::Debug for $type<T, K> {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Debug::fmt(&self.$field, f)
            }
        }

        impl<T, K> fmt::Display for $type<T, K> {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Display::fmt(&self.$field, f)
            }
        }

        impl<T, K> PartialEq for $type<T, K> {
            fn eq(&self, other: &Self) -> bool {
                self.$field == other.$field
            }
        }

        impl<T, K> Eq for $type<T, K> {}

        impl<T, K> PartialOrd for $type<T, K> {
            fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
                Some(self.cmp(other))
            }
        }

        impl<T, K> Ord for $type<T, K> {
            fn cmp(&self, other: &Self) -> Ordering {
                self.$field.cmp(&other.$field)
            }
        }

        impl<T, K> Hash for $type<T, K> {
            fn hash<H: Hasher>(&self, state: &mut H) {
                self.$field.hash(state);
            }
        }

        impl<T, K> From<&$type<T, K>> for $type<T, K> {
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
pub struct Entry<T, K = String> {
    /// The key without the prefix of its table.
    pub name: K,
    /// The decoded value.
    pub value: T,
    /// The revision of the last write to the key. Revisions increase with every change in the store,
    /// and never repeat. It is 0 for a transaction's own write.
    pub revision: u64,
    /// The time until the key expires, if it has a TTL.
    pub expires_in: Option<Duration>,
}

impl Entry<Bytes> {
    /// Decodes the value, and the name that follows the table's prefix.
    #[doc(hidden)]
    pub fn decode<T: DeserializeOwned, K: Name>(&self, prefix_bytes: usize) -> Result<Entry<T, K>> {
        let name = decode_name(&self.name, prefix_bytes)?;
        let value = value::decode(&self.name, &self.value)?;
        Ok(Entry { name, value, revision: self.revision, expires_in: self.expires_in })
    }
}
