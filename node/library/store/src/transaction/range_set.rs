//! A union of ranges of keys, or of positions in one index.

use imbl::OrdMap;

use crate::backend::KeyRange;

/// Disjoint intervals that do not touch: the exclusive end of each, by its start. Cloning it is cheap.
#[derive(Clone, Default)]
pub(super) struct RangeSet(OrdMap<String, Option<String>>);

/// Returns whether an interval with the exclusive `end` has `key`, or ends just before it.
fn reaches(end: Option<&str>, key: &str) -> bool {
    end.is_none_or(|end| key <= end)
}

impl RangeSet {
    pub(super) fn insert(&mut self, range: &KeyRange) {
        if range.is_empty() {
            return;
        }
        let start = match self.0.get_prev(&range.start) {
            Some((start, end)) if reaches(end.as_deref(), &range.start) => start.clone(),
            _ => range.start.clone(),
        };
        let mut end = range.exclusive_end();
        while let Some((next, next_end)) = self.0.get_next(&start)
            && reaches(end.as_deref(), next)
        {
            end = end.zip(next_end.clone()).map(|(own, other)| own.max(other));
            let next = next.clone();
            self.0.remove(&next);
        }
        self.0.insert(start, end);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn contains(&self, key: &str) -> bool {
        self.0.get_prev(key).is_some_and(|(_, end)| end.as_deref().is_none_or(|end| key < end))
    }

    pub(super) fn overlaps(&self, range: &KeyRange) -> bool {
        self.contains(&range.start)
            || self.0.get_next(&range.start).is_some_and(|(start, _)| range.contains(start))
    }

    /// Returns the first part of `range` that is outside the set, in list order. Also returns the rest of
    /// `range`, unless that part ends with it.
    pub(super) fn first_gap(
        &self,
        range: KeyRange,
        is_reverse: bool,
    ) -> Option<(KeyRange, Option<KeyRange>)> {
        if is_reverse { self.highest_gap(range) } else { self.lowest_gap(range) }
    }

    fn lowest_gap(&self, mut range: KeyRange) -> Option<(KeyRange, Option<KeyRange>)> {
        if let Some((_, end)) = self.0.get_prev(&range.start) {
            range = range.starting_at(end.clone()?);
        }
        match self.0.get_next(&range.start) {
            _ if range.is_empty() => None,
            Some((start, _)) if range.contains(start) => {
                Some((range.clone().before(start.clone()), Some(range.starting_at(start.clone()))))
            }
            _ => Some((range, None)),
        }
    }

    fn highest_gap(&self, mut range: KeyRange) -> Option<(KeyRange, Option<KeyRange>)> {
        let last_interval = |range: &KeyRange| match range.exclusive_end() {
            Some(end) => self.0.range(..end).next_back(),
            None => self.0.iter().next_back(),
        };
        if let Some((start, end)) = last_interval(&range)
            && end.as_ref().is_none_or(|end| !range.contains(end.max(&range.start)))
        {
            range = range.before(start.clone());
        }
        match last_interval(&range) {
            _ if range.is_empty() => None,
            Some((_, Some(end))) if *end > range.start => {
                Some((range.clone().starting_at(end.clone()), Some(range.before(end.clone()))))
            }
            _ => Some((range, None)),
        }
    }
}
