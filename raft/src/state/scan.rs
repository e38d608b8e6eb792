//! Ordered prefix scans over keys.

use std::ops::Bound;

use smol_str::SmolStr;

use crate::state::contents::State;
use crate::state::record::Record;

impl State {
    /// Returns the keys that begin with `prefix`, in byte order.
    pub fn scan_prefix<'a>(
        &'a self,
        prefix: &'a str,
    ) -> impl Iterator<Item = (&'a SmolStr, &'a Record)> {
        self.keys
            .range::<_, str>((Bound::Included(prefix), Bound::Unbounded))
            .take_while(move |(key, _)| key.starts_with(prefix))
    }

    /// Counts the keys that begin with `prefix`, stopping at `count_max`. It neither compares nor
    /// copies them.
    pub fn count_prefix(&self, prefix: &str, count_max: usize) -> usize {
        let end = prefix_range_end(prefix);
        let end = end.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
        self.keys
            .range::<_, str>((Bound::Included(prefix), end))
            .take(count_max)
            .count()
    }

    /// Returns the keys that begin with `prefix` and sort after `after`, in byte order.
    pub fn scan_prefix_after<'a>(
        &'a self,
        prefix: &'a str,
        after: &'a str,
    ) -> impl Iterator<Item = (&'a SmolStr, &'a Record)> {
        let start = if after < prefix {
            Bound::Included(prefix)
        } else {
            Bound::Excluded(after)
        };
        let range = self.keys.range::<_, str>((start, Bound::Unbounded));
        range.take_while(move |(key, _)| key.starts_with(prefix))
    }

    /// Returns the keys that begin with `prefix`, in reverse byte order.
    pub fn scan_prefix_reversed<'a>(
        &'a self,
        prefix: &'a str,
    ) -> impl Iterator<Item = (&'a SmolStr, &'a Record)> {
        let end = prefix_range_end(prefix);
        let end = end.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
        let range = self.keys.range::<_, str>((Bound::Unbounded, end));
        range
            .rev()
            .take_while(move |(key, _)| key.starts_with(prefix))
    }

    /// Returns the keys that begin with `prefix` and sort before `before`, in reverse byte order.
    pub fn scan_prefix_before<'a>(
        &'a self,
        prefix: &'a str,
        before: &'a str,
    ) -> impl Iterator<Item = (&'a SmolStr, &'a Record)> {
        // Clamp a bound that lies past the prefix range, so that the scan starts inside the range.
        let end = match prefix_range_end(prefix) {
            Some(end) if *before > *end => end,
            _ => before.to_owned(),
        };
        let range = self
            .keys
            .range::<_, str>((Bound::Unbounded, Bound::Excluded(end.as_str())));
        range
            .rev()
            .take_while(move |(key, _)| key.starts_with(prefix))
    }
}

/// Returns the smallest string greater than every string that begins with `prefix`, or `None` if
/// there is none.
fn prefix_range_end(prefix: &str) -> Option<String> {
    let mut text = prefix.to_owned();
    while let Some(last) = text.pop() {
        // UTF-8 preserves code point order. Skip the surrogates, which are not valid in a string.
        let next = match last {
            '\u{d7ff}' => Some('\u{e000}'),
            _ => char::from_u32(u32::from(last) + 1),
        };
        if let Some(next) = next {
            text.push(next);
            return Some(text);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::tests::{put, state_after};

    const KEYS: [&str; 9] = [
        "a",
        "a/",
        "a/1",
        "a/2",
        "a0",
        "b",
        "\u{d7ff}x",
        "\u{e000}",
        "\u{10ffff}\u{10ffff}z",
    ];

    fn names<'a>(found: impl Iterator<Item = (&'a SmolStr, &'a Record)>) -> Vec<&'a str> {
        found.map(|(key, _)| key.as_str()).collect()
    }

    #[test]
    fn prefix_scans_match_full_scan() {
        let state = state_after(KEYS.map(|key| put(key, b"")));
        let prefixes = [
            "",
            "a",
            "a/",
            "a/1",
            "a/3",
            "b",
            "c",
            "\u{d7ff}",
            "\u{10ffff}",
            "\u{10ffff}\u{10ffff}",
        ];
        let bounds = [
            "",
            "0",
            "a",
            "a/",
            "a/1",
            "a/9",
            "b",
            "c",
            "\u{d7ff}y",
            "\u{10ffff}\u{10ffff}\u{10ffff}",
        ];
        for prefix in prefixes {
            let all: Vec<&str> = KEYS
                .into_iter()
                .filter(|key| key.starts_with(prefix))
                .collect();
            let reversed: Vec<&str> = all.iter().rev().copied().collect();
            assert_eq!(names(state.scan_prefix(prefix)), all, "{prefix:?}");
            assert_eq!(
                names(state.scan_prefix_reversed(prefix)),
                reversed,
                "{prefix:?}"
            );
            assert_eq!(
                state.count_prefix(prefix, 4),
                all.len().min(4),
                "{prefix:?}"
            );
            for bound in bounds {
                let after: Vec<&str> = all.iter().copied().filter(|key| *key > bound).collect();
                assert_eq!(
                    names(state.scan_prefix_after(prefix, bound)),
                    after,
                    "{prefix:?} after {bound:?}"
                );
                let before: Vec<&str> = reversed
                    .iter()
                    .copied()
                    .filter(|key| *key < bound)
                    .collect();
                let found = names(state.scan_prefix_before(prefix, bound));
                assert_eq!(found, before, "{prefix:?} before {bound:?}");
            }
        }
    }
}
