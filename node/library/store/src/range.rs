//! Ranges of keys.

use std::ops::Bound;

use hearthdb_model::index::{IndexDefinition, UNICODE_SUFFIX};

use crate::backend::PageRequest;
use crate::{Code, Error, Result};

/// The keys that begin with a prefix and lie between two bounds.
///
/// The prefix is not turned into a bound, because its successor need not be UTF-8.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct KeyRange {
    /// The internal name of an index, if this is a range of its positions instead. A position is a term
    /// followed by the whole key of its row.
    pub index: Option<String>,
    /// The prefix of all keys.
    pub prefix: String,
    /// The inclusive lower bound, which is not below `prefix`. A bound may end with NUL, and have
    /// one byte more than a key.
    pub start: String,
    /// The exclusive upper bound. It may be below `start`.
    pub end: Option<String>,
    /// For an index with `::lower`, the same selection with every letter lowered. A query is written before
    /// it is known which rule its index has, and a backend only sees the range of that rule.
    pub unicode: Option<Box<UnicodeRange>>,
}

/// See [`KeyRange::unicode`]. Each bound is converted as it is added, because the rules order them differently.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct UnicodeRange {
    index: IndexDefinition,
    range: KeyRange,
}

/// Lowers the letters of `position` that [`Term`](crate::term::Term) has left.
fn lower(index: &IndexDefinition, position: &str) -> String {
    String::from_utf8_lossy(&index.lower_position(position.as_bytes())).into_owned()
}

impl PageRequest {
    /// Splits off the request for an index that lowers every letter, if the index has `::lower`.
    pub(crate) fn take_unicode(&mut self) -> Option<Self> {
        let UnicodeRange { index, range } = *self.range.unicode.take()?;
        let after = self.after.as_ref().map(|position| lower(&index, position));
        Some(Self { range, after, ..*self })
    }
}

impl KeyRange {
    pub(crate) fn prefix(prefix: String) -> Self {
        Self { index: None, start: prefix.clone(), prefix, end: None, unicode: None }
    }

    /// Returns the positions of `index` that begin with `prefix`, which lowers only A to Z.
    pub(crate) fn of_index(index: IndexDefinition, prefix: String) -> Self {
        let name = Some(index.name().to_owned());
        let unicode = index.has_unicode_lower().then(|| {
            let internal_name = Some(index.internal_name().to_owned());
            let range = Self { index: internal_name, ..Self::prefix(lower(&index, &prefix)) };
            Box::new(UnicodeRange { index, range })
        });
        Self { index: name, unicode, ..Self::prefix(prefix) }
    }

    fn bound_unicode(&mut self, key: &str, bound: fn(Self, String) -> Self) {
        self.unicode = self.unicode.take().map(|unicode| {
            let UnicodeRange { index, range } = *unicode;
            Box::new(UnicodeRange { range: bound(range, lower(&index, key)), index })
        });
    }

    /// Returns the definition of the index, if this is a range of positions.
    pub fn definition(&self) -> Result<Option<IndexDefinition>> {
        let definition = self.index.as_deref().map(IndexDefinition::from_internal_name).transpose();
        definition.map_err(|reason: String| Error::new(Code::Internal, reason))
    }

    /// Returns the index or the prefix, for an error message.
    pub(crate) fn subject(&self) -> &str {
        let name = self.index.as_deref().map(|it| it.strip_suffix(UNICODE_SUFFIX).unwrap_or(it));
        name.unwrap_or(&self.prefix)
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
    pub(crate) fn starting_at(mut self, key: String) -> Self {
        self.bound_unicode(&key, Self::starting_at);
        Self { start: self.start.max(key), ..self }
    }

    /// Returns the part that is below `key`.
    pub(crate) fn before(mut self, key: String) -> Self {
        self.bound_unicode(&key, Self::before);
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
