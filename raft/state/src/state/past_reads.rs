//! Keeps what one page of a past revision has learned, so that the next page need not repeat the work.
//!
//! | Cached | Without it, each page would |
//! |---|---|
//! | A [`Window`] of deleted keys | read all evicted deletions, because a value file has them in the order of their changes |
//! | The number of keys in a range | visit every key of the range that was created or deleted since |
//!
//! The past does not change, so no entry is ever out of date, and no result depends on the cache.

use std::collections::VecDeque;
use std::sync::Arc;

use parking_lot::Mutex;

use crate::command::key::{Key, KeyRange};

/// Maximum number of windows, and of counts.
const ENTRIES_MAX: usize = 16;
/// The memory of a key in a window, besides its name.
const DELETED_KEY_BYTES: usize = 64;

/// The keys of a range that existed at a revision, and whose deletions have been evicted.
#[derive(Debug)]
pub(crate) struct Window {
    pub revision: u64,
    /// The last revision whose deletions it has.
    pub evicted_revision: u64,
    pub range: KeyRange,
    /// In ascending order, with the addresses of their deletions.
    pub keys: Vec<(Key, u64)>,
    /// The sum of [`Window::key_bytes`].
    pub bytes: usize,
}

impl Window {
    /// Returns the memory that a window needs for `key`.
    pub(crate) fn key_bytes(key: &[u8]) -> usize {
        DELETED_KEY_BYTES + key.len()
    }

    /// Returns the keys in `range`.
    pub(crate) fn keys_in(&self, range: &KeyRange) -> &[(Key, u64)] {
        let rest = &self.keys[self.keys.partition_point(|(key, _)| *key < range.start)..];
        &rest[..rest.partition_point(|(key, _)| range.contains(key))]
    }

    /// Returns whether it covers the beginning of `range`, which is its end if `reverse`.
    pub(crate) fn begins(&self, range: &KeyRange, reverse: bool) -> bool {
        let common = self.range.intersect(range);
        !common.is_empty()
            && if reverse { common.end == range.end } else { common.start == range.start }
    }

    /// Returns whether `range` follows it without a gap, in list order.
    pub(crate) fn precedes(&self, range: &KeyRange, reverse: bool) -> bool {
        let (low, high) = if reverse { (range, &self.range) } else { (&self.range, range) };
        low.end.as_ref() == Some(&high.start)
    }
}

/// The number of keys that a range had at a revision.
#[derive(Debug, Clone)]
pub(crate) struct Count {
    pub revision: u64,
    pub range: KeyRange,
    pub keys: u64,
}

/// The cache, which all views of a state share. The newest entries are first.
#[derive(Debug, Default)]
pub(crate) struct PastReads {
    windows: Mutex<VecDeque<Arc<Window>>>,
    counts: Mutex<VecDeque<Count>>,
}

impl PastReads {
    /// Returns a window that `is_wanted`, and keeps it for longer.
    pub(crate) fn window(&self, is_wanted: impl Fn(&Window) -> bool) -> Option<Arc<Window>> {
        let mut windows = self.windows.lock();
        let position = windows.iter().position(|window| is_wanted(window))?;
        let window = windows.remove(position)?;
        windows.push_front(Arc::clone(&window));
        Some(window)
    }

    /// Adds `window`, and drops the oldest ones beyond a total of `bytes_max`.
    pub(crate) fn add_window(&self, window: Arc<Window>, bytes_max: usize) {
        let mut windows = self.windows.lock();
        windows.push_front(window);
        windows.truncate(ENTRIES_MAX);
        let mut bytes = 0;
        windows.retain(|window| {
            bytes += window.bytes;
            bytes <= bytes_max
        });
    }

    /// Returns the smallest count of a range that includes `range`, and shares one of its bounds.
    pub(crate) fn enclosing_count(&self, revision: u64, range: &KeyRange) -> Option<Count> {
        let encloses = |count: &&Count| {
            count.revision == revision
                && (count.range.start == range.start || count.range.end == range.end)
                && count.range.intersect(range) == *range
        };
        self.counts.lock().iter().filter(encloses).min_by_key(|count| count.keys).cloned()
    }

    /// Adds `count`. It replaces the one of the range `previous`, if any.
    pub(crate) fn add_count(&self, count: Count, previous: Option<&KeyRange>) {
        let mut counts = self.counts.lock();
        counts.retain(|old| old.revision != count.revision || Some(&old.range) != previous);
        counts.push_front(count);
        counts.truncate(ENTRIES_MAX);
    }
}
