//! The events of a watch.

use crate::Entry;

/// A change in a table. The changes of one transaction have the same revision.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Event<T, K = String> {
    /// A key was written, or is one of the current entries.
    Put(Entry<T, K>),
    /// A key was deleted, or has expired.
    #[non_exhaustive]
    Delete {
        /// The key without the prefix of its table.
        name: K,
        /// The revision of the change.
        revision: u64,
        /// Whether the key's TTL had ended.
        is_expired: bool,
    },
    /// All current entries have been delivered. Sent once, and only by
    /// [`Watch::with_current`](crate::Watch::with_current).
    #[non_exhaustive]
    Synced {
        /// The revision of those entries.
        revision: u64,
    },
}
