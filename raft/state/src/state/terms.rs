//! The terms of a row: its sort key in each secondary index that contains it.
//!
//! Terms are part of the row's [`Record`](crate::state::record::Record), so an index is updated and
//! loaded without reading a value. Indexes have no history, so the value log has no terms.
//!
//! **Frozen layout.** For each index, in ascending order of ID: the ID and the length of the term,
//! both as unsigned LEB128, and then the term.

use crate::state::leb128;

/// Identifies a secondary index within records. An ID below 128 takes one byte.
pub type IndexId = u16;

/// Maximum size of the ID and the length that precede a term.
pub(super) const TERM_HEADER_BYTES_MAX: usize = 5;

/// The encoded terms of one row. Collect it from pairs of an ID and a term, in any order.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Terms(Vec<u8>);

impl Terms {
    /// Returns the frozen layout, which is empty if there are no terms.
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }
}

impl<T: AsRef<[u8]>> FromIterator<(IndexId, T)> for Terms {
    fn from_iter<I: IntoIterator<Item = (IndexId, T)>>(terms: I) -> Self {
        let mut terms = Vec::from_iter(terms);
        terms.sort_unstable_by_key(|(id, _)| *id);
        debug_assert!(terms.is_sorted_by(|a, b| a.0 < b.0), "a row has one term per index");
        let sizes = terms.iter().map(|(_, term)| TERM_HEADER_BYTES_MAX + term.as_ref().len());
        let mut bytes = Vec::with_capacity(sizes.sum());
        for (id, term) in terms {
            leb128::append(&mut bytes, id.into());
            leb128::append(&mut bytes, term.as_ref().len() as u64);
            bytes.extend_from_slice(term.as_ref());
        }
        Self(bytes)
    }
}

/// Decodes the frozen layout. Stops at corrupt bytes, which the state hash detects.
pub(super) fn decode(mut bytes: &[u8]) -> impl Iterator<Item = (IndexId, &[u8])> {
    std::iter::from_fn(move || {
        let (id, length) = (leb128::take(&mut bytes)?, leb128::take(&mut bytes)?);
        Some((id.try_into().ok()?, bytes.split_off(..usize::try_from(length).ok()?)?))
    })
}
