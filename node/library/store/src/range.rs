//! Ranges of keys.

use std::ops::Bound;

use hearthdb_model::index::IndexDefinition;

use crate::{Code, Error, Result};

/// The keys that begin with a prefix and lie between two bounds.
///
/// The prefix is not turned into a bound, because its successor need not be UTF-8.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct KeyRange {
    /// The name of an index, if this is a range of its positions instead. A position is a term
    /// followed by the whole key of its row.
    pub index: Option<String>,
    /// The prefix of all keys.
    pub prefix: String,
    /// The inclusive lower bound, which is not below `prefix`. A bound may end with NUL, and have
    /// one byte more than a key.
    pub start: String,
    /// The exclusive upper bound. It may be below `start`.
    pub end: Option<String>,
}

impl KeyRange {
    pub(crate) fn prefix(prefix: String) -> Self {
        Self { index: None, start: prefix.clone(), prefix, end: None }
    }

    /// Returns the definition of the index, if this is a range of positions.
    pub fn definition(&self) -> Result<Option<IndexDefinition>> {
        let definition = self.index.as_deref().map(str::parse).transpose();
        definition.map_err(|reason: String| Error::new(Code::Internal, reason))
    }

    /// Returns the index or the prefix, for an error message.
    pub(crate) fn subject(&self) -> &str {
        self.index.as_ref().unwrap_or(&self.prefix)
    }

    /// Returns whether `key` is in the range.
    pub fn contains(&self, key: &str) -> bool {
        key.starts_with(&self.prefix)
            && *self.start <= *key
            && self.end.as_deref().is_none_or(|end| key < end)
    }

    pub(crate) fn is_empty(&self) -> bool {
        !self.contains(&self.start)
    }

    /// Returns the part that is not below `key`.
    pub(crate) fn starting_at(self, key: String) -> Self {
        Self { start: self.start.max(key), ..self }
    }

    /// Returns the part that is below `key`.
    pub(crate) fn before(self, key: String) -> Self {
        Self { end: self.end.into_iter().chain([key]).min(), ..self }
    }

    /// Returns the part that follows `key` in list order.
    pub(crate) fn after(self, key: String, is_reverse: bool) -> Self {
        if is_reverse { self.before(key) } else { self.starting_at(key + "\0") }
    }

    /// Returns the part that ends with `key` in list order.
    pub fn through(self, key: String, is_reverse: bool) -> Self {
        if is_reverse { self.starting_at(key) } else { self.before(key + "\0") }
    }

    /// Returns the first text above the range, if there is one.
    pub(crate) fn exclusive_end(&self) -> Option<String> {
        self.end.clone().into_iter().chain(text_after_prefix(&self.prefix)).min()
    }

    /// Returns the bounds for a lookup in a map. The end is never below the start.
    pub(crate) fn bounds(&self) -> (Bound<String>, Bound<String>) {
        let end = self.exclusive_end().map(|end| end.max(self.start.clone()));
        (Bound::Included(self.start.clone()), end.map_or(Bound::Unbounded, Bound::Excluded))
    }
}

/// Returns the first text above all that begin with `prefix`.
pub(crate) fn text_after_prefix(prefix: &str) -> Option<String> {
    let mut text = prefix.trim_end_matches(char::MAX).to_owned();
    let last = text.pop()?;
    text.extend((last..=char::MAX).nth(1));
    Some(text)
}
