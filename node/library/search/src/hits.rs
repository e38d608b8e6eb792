//! The result of a search.

use std::ops::Deref;
use std::{slice, vec};

use hearthdb_store::Entry;
use serde::{Serialize, Serializer};

use crate::html::visible_text;
use crate::query::Query;

/// The result of a search: a slice of entries, in their order. Its JSON is their array.
#[derive(Debug, Clone)]
pub struct Hits<T, K = String> {
    pub(crate) entries: Vec<Entry<T, K>>,
    pub(crate) query: Option<Query>,
    pub(crate) next: Option<String>,
}

/// A part of a text, from [`Hits::highlight`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Fragment {
    /// Plain text, which a page must escape.
    pub text: String,
    /// Whether it is a word or a phrase of the search.
    pub is_match: bool,
}

impl<T, K> Hits<T, K> {
    /// Splits `text`, such as the title of a hit, into the parts that match and those between them. For the
    /// search `cafe`, the text `Le Café` has `Le ` and the match `Café`.
    pub fn highlight(&self, text: &str) -> Vec<Fragment> {
        let mut fragments = Vec::new();
        let mut start = 0;
        let ends = self.query.iter().flat_map(|query| query.matches(text));
        let ends = ends.flat_map(|range| [(range.start, false), (range.end, true)]);
        for (end, is_match) in ends.chain([(text.len(), false)]) {
            if start < end {
                fragments.push(Fragment { text: text[start..end].to_owned(), is_match });
            }
            start = end;
        }
        fragments
    }

    /// Like [`Hits::highlight`], for a field with `::html`. The fragments are the text that a browser would
    /// show, without any markup.
    pub fn highlight_html(&self, html: &str) -> Vec<Fragment> {
        self.highlight(&visible_text(html))
    }

    /// Returns the cursor of the last row, for [`after`](crate::Find::after), or `None` if no page follows.
    /// It needs no escaping in a URL, and reveals the row's name and the values by which it is sorted.
    pub fn next_cursor(&self) -> Option<&str> {
        self.next.as_deref()
    }
}

impl<T, K> Deref for Hits<T, K> {
    type Target = [Entry<T, K>];

    fn deref(&self) -> &Self::Target {
        &self.entries
    }
}

impl<T, K> IntoIterator for Hits<T, K> {
    type Item = Entry<T, K>;
    type IntoIter = vec::IntoIter<Self::Item>;

    fn into_iter(self) -> Self::IntoIter {
        self.entries.into_iter()
    }
}

impl<'a, T, K> IntoIterator for &'a Hits<T, K> {
    type Item = &'a Entry<T, K>;
    type IntoIter = slice::Iter<'a, Entry<T, K>>;

    fn into_iter(self) -> Self::IntoIter {
        self.entries.iter()
    }
}

impl<T: Serialize, K: Serialize> Serialize for Hits<T, K> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.entries.serialize(serializer)
    }
}
