//! Keys and key ranges. Inside the store, a key is an arbitrary byte string.

use std::borrow::{Borrow, Cow};
use std::cmp::Ordering;
use std::fmt;
use std::hash::{Hash, Hasher};
use std::ops::{Bound, Deref};
use std::sync::Arc;

pub use hearthdb_model::keys::INTERNAL_KEY_PREFIX;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// Maximum length of a key that needs no allocation.
pub(crate) const INLINE_BYTES_MAX: usize = 22;

/// A key, ordered by its bytes. Cheap to clone.
///
/// Short keys are stored inline, which avoids pointer chasing on comparison and reference count
/// updates when a tree node is copied.
#[derive(Clone)]
pub struct Key(Storage);

#[derive(Clone)]
enum Storage {
    Inline(u8, [u8; INLINE_BYTES_MAX]),
    Shared(Arc<[u8]>),
}

const _: () = assert!(size_of::<Key>() == 24);

impl Key {
    /// Joins two parts. A typical key needs no temporary allocation.
    pub(crate) fn concat(first: &[u8], second: &[u8]) -> Self {
        match [0; 96].get_mut(..first.len() + second.len()) {
            Some(buffer) => {
                buffer[..first.len()].copy_from_slice(first);
                buffer[first.len()..].copy_from_slice(second);
                Self::from(&*buffer)
            }
            None => [first, second].concat().into(),
        }
    }

    /// Returns the key as text. Bytes that are not UTF-8 become replacement characters.
    pub fn to_string_lossy(&self) -> Cow<'_, str> {
        String::from_utf8_lossy(self)
    }

    /// Returns the key's bytes if they are not UTF-8.
    pub fn as_binary(&self) -> Option<&[u8]> {
        str::from_utf8(self).is_err().then_some(&**self)
    }

    /// Returns whether the key starts with [`INTERNAL_KEY_PREFIX`].
    pub fn is_internal(&self) -> bool {
        is_internal(self)
    }
}

/// Returns whether `key` starts with [`INTERNAL_KEY_PREFIX`].
pub fn is_internal(key: &[u8]) -> bool {
    key.starts_with(INTERNAL_KEY_PREFIX.as_bytes())
}

impl Deref for Key {
    type Target = [u8];

    #[inline]
    fn deref(&self) -> &[u8] {
        match &self.0 {
            Storage::Inline(len, bytes) => &bytes[..usize::from(*len)],
            Storage::Shared(bytes) => bytes,
        }
    }
}

impl From<&[u8]> for Key {
    #[inline]
    fn from(bytes: &[u8]) -> Self {
        match u8::try_from(bytes.len()) {
            Ok(len) if bytes.len() <= INLINE_BYTES_MAX => {
                let mut inline = [0; INLINE_BYTES_MAX];
                inline[..bytes.len()].copy_from_slice(bytes);
                Self(Storage::Inline(len, inline))
            }
            _ => Self(Storage::Shared(bytes.into())),
        }
    }
}

impl From<Vec<u8>> for Key {
    fn from(bytes: Vec<u8>) -> Self {
        bytes.as_slice().into()
    }
}

impl From<&str> for Key {
    fn from(text: &str) -> Self {
        text.as_bytes().into()
    }
}

impl From<&String> for Key {
    fn from(text: &String) -> Self {
        text.as_bytes().into()
    }
}

impl From<String> for Key {
    fn from(text: String) -> Self {
        text.as_bytes().into()
    }
}

impl Default for Key {
    fn default() -> Self {
        Self(Storage::Inline(0, [0; INLINE_BYTES_MAX]))
    }
}

impl AsRef<[u8]> for Key {
    #[inline]
    fn as_ref(&self) -> &[u8] {
        self
    }
}

impl Borrow<[u8]> for Key {
    #[inline]
    fn borrow(&self) -> &[u8] {
        self
    }
}

impl Ord for Key {
    #[inline]
    fn cmp(&self, other: &Self) -> Ordering {
        (**self).cmp(other)
    }
}

impl PartialOrd for Key {
    #[inline]
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Key {
    fn eq(&self, other: &Self) -> bool {
        **self == **other
    }
}

impl Eq for Key {}

impl PartialEq<str> for Key {
    fn eq(&self, other: &str) -> bool {
        **self == *other.as_bytes()
    }
}

impl PartialEq<&str> for Key {
    fn eq(&self, other: &&str) -> bool {
        **self == *other.as_bytes()
    }
}

impl Hash for Key {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        (**self).hash(hasher);
    }
}

impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.to_string_lossy())
    }
}

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match str::from_utf8(self) {
            Ok(text) => write!(f, "{text:?}"),
            Err(_) => write!(f, "b\"{}\"", self.escape_ascii()),
        }
    }
}

impl Serialize for Key {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(self)
    }
}

impl<'de> Deserialize<'de> for Key {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        <&[u8]>::deserialize(deserializer).map(Self::from)
    }
}

/// The keys from `start`, inclusive, to `end`, exclusive.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyRange {
    /// The first key of the range.
    pub start: Key,
    /// The first key after the range, or `None` if the range has no upper bound.
    pub end: Option<Key>,
}

impl KeyRange {
    /// Returns the range of all keys.
    pub fn all() -> Self {
        Self::prefix("")
    }

    /// Returns the range of the keys that begin with `prefix`.
    pub fn prefix(prefix: impl AsRef<[u8]>) -> Self {
        let prefix = prefix.as_ref();
        let last = prefix.iter().rposition(|byte| *byte < u8::MAX);
        let end = last.map(|last| Key::concat(&prefix[..last], &[prefix[last] + 1]));
        let start = prefix.into();
        Self { start, end }
    }

    /// Returns the range that contains only `key`.
    pub fn single(key: impl AsRef<[u8]>) -> Self {
        Self { start: key.as_ref().into(), end: Some(successor(key.as_ref())) }
    }

    /// Returns whether `key` is in the range.
    pub fn contains(&self, key: &[u8]) -> bool {
        *key >= *self.start && self.end.as_ref().is_none_or(|end| *key < **end)
    }

    /// Returns whether no key can be in the range.
    pub fn is_empty(&self) -> bool {
        self.end.as_ref().is_some_and(|end| *end <= self.start)
    }

    /// Returns whether `start` is the only key that can be in the range.
    pub fn is_single(&self) -> bool {
        let suffix = self.end.as_ref().and_then(|end| end.strip_prefix(&*self.start));
        matches!(suffix, Some([0]))
    }

    /// Returns the range of the keys that are in both ranges.
    #[must_use]
    pub fn intersect(&self, other: &Self) -> Self {
        Self {
            start: (&self.start).max(&other.start).clone(),
            end: self.end.iter().chain(&other.end).min().cloned(),
        }
    }

    /// Returns the part of the range that sorts after `key`.
    #[must_use]
    pub fn after(&self, key: impl AsRef<[u8]>) -> Self {
        let start = successor(key.as_ref());
        self.intersect(&Self { start, end: None })
    }

    /// Returns the part of the range that sorts before `key`.
    #[must_use]
    pub fn before(&self, key: impl AsRef<[u8]>) -> Self {
        let (start, end) = (Key::default(), Some(key.as_ref().into()));
        self.intersect(&Self { start, end })
    }

    /// Returns the bounds for a map lookup. The end is never below the start.
    pub fn bounds(&self) -> (Bound<Key>, Bound<Key>) {
        let end = self.end.as_ref().map(|end| end.max(&self.start).clone());
        (Bound::Included(self.start.clone()), end.map_or(Bound::Unbounded, Bound::Excluded))
    }

    /// Returns a prefix that all keys in the range share.
    pub(crate) fn common_prefix(&self) -> Key {
        if *self == Self::prefix(&self.start) {
            return self.start.clone();
        }
        let end = self.end.as_deref().unwrap_or_default();
        let shared = self.start.iter().zip(end).take_while(|(a, b)| a == b);
        self.start[..shared.count()].into()
    }

    /// Returns the parts of the range before and after the internal keys, of which there may be
    /// millions.
    pub(crate) fn without_internal_keys(&self) -> [Self; 2] {
        let internal = Self::prefix(INTERNAL_KEY_PREFIX);
        let (start, end) = (internal.end.unwrap_or_default(), None);
        [self.before(internal.start), self.intersect(&Self { start, end })]
    }
}

/// Returns the smallest key that sorts after `key`.
fn successor(key: &[u8]) -> Key {
    Key::concat(key, &[0])
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns all keys of up to three bytes from an alphabet with both extremes.
    fn keys() -> Vec<Vec<u8>> {
        let mut keys = vec![Vec::new()];
        for index in 0..21 {
            for byte in [0, 1, 254, 255] {
                keys.push([&keys[index][..], &[byte]].concat());
            }
        }
        keys
    }

    #[test]
    fn keeps_bytes_and_order_at_any_length() {
        let bytes: Vec<Vec<u8>> = (0..300).map(|len| vec![0xfe; len]).collect();
        let keys: Vec<Key> = bytes.iter().map(|bytes| bytes.as_slice().into()).collect();
        assert!(keys.iter().zip(&bytes).all(|(key, bytes)| **key == **bytes));
        assert!(keys.is_sorted_by(|a, b| a < b));
    }

    #[test]
    fn ranges_match_their_definitions() {
        let keys = keys();
        for bound in &keys {
            let (prefix, single) = (KeyRange::prefix(bound), KeyRange::single(bound));
            assert_eq!(*prefix.common_prefix(), **bound);
            assert_eq!(*single.common_prefix(), **bound);
            for key in &keys {
                assert_eq!(prefix.contains(key), key.starts_with(bound));
                assert_eq!(single.contains(key), key == bound);
                assert_eq!(KeyRange::all().after(bound).contains(key), key > bound);
                assert_eq!(KeyRange::all().before(bound).contains(key), key < bound);
                let inner = KeyRange::prefix(key);
                assert_eq!(prefix.intersect(&inner) == inner, key.starts_with(bound));
                let between = KeyRange::all().after(bound).before(key);
                assert_eq!(between.is_single(), between == KeyRange::single(&between.start));
                let common_prefix = between.common_prefix();
                let mut inside = keys.iter().filter(|key| between.contains(key));
                assert!(inside.all(|key| key.starts_with(&common_prefix)));
            }
        }
    }

    #[test]
    fn parts_of_any_length_are_joined() {
        let bytes = Vec::from_iter(0..=u8::MAX);
        for whole in (0..bytes.len()).map(|length| &bytes[..length]) {
            let (first, second) = whole.split_at(whole.len() / 3);
            assert_eq!(*Key::concat(first, second), *whole);
        }
    }
}
