//! The state of a log that lacks entries which its node may have acknowledged.

use std::fmt;

use hearthdb_state::types::id_codec::LogIdV1;

/// Entries that damage has removed from the end of a node's log.
///
/// The node votes as if it still had them, and does not campaign. Every majority therefore still
/// rejects a candidate that lacks a committed entry. The state ends when a leader has extended the
/// log to the last lost entry or to a later term.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LostEntries {
    /// The index that follows the end of the log.
    pub(crate) first_index: u64,
    /// The last lost entry. Its index is `u64::MAX` if only an upper bound on the term is known.
    pub last: LogIdV1,
}

impl fmt::Display for LostEntries {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { first_index, last: LogIdV1 { term, index } } = *self;
        write!(f, "the log was damaged and lacks its entries from index {first_index} to ")?;
        match index {
            u64::MAX => write!(f, "the end of term {term}"),
            _ => write!(f, "index {index} of term {term}"),
        }
    }
}
