//! Lists and counts the keys in a range, at the current or a past revision.
//!
//! With a [`Rollup`], a listing consists of entries: keys, and common prefixes that each stand for
//! all keys that begin with them. Entries are ordered by name, and the keys of a common prefix are
//! skipped with one seek.
//!
//! The keys that have been deleted since a past revision may be far more than fit in memory. Such a
//! range is therefore read in consecutive parts, each with its own [`Snapshot`]. Consecutive pages share
//! their work through [`past_reads`](crate::state::past_reads).

use std::cmp::Ordering;
use std::io;
use std::sync::Arc;

use crate::command::key::{Key, KeyRange};
use crate::mvcc::changes::{ChangeReader, fetch_record};
use crate::state::contents::State;
use crate::state::deletion_summary::DeletionSummaryV1;
use crate::state::past_reads::{Count, Window};
use crate::state::record::{PinnedRecord, Record};
use crate::value_log::Deletion;
use crate::value_log::deletions::DeletionQuery;

/// Returns the number of keys from which a count of the past is cached.
fn cached_count_min() -> u64 {
    if crate::has_small_sizes() { 4 } else { 1000 }
}

/// A request for one page of keys. Internal keys are never listed or counted.
#[derive(Debug, Clone)]
pub struct RangeRequest {
    /// The keys to list and count.
    pub range: KeyRange,
    /// How to group the keys into common prefixes, or `None` to list every key.
    pub rollup: Option<Rollup>,
    /// The last key or common prefix of the previous page. It does not affect any count.
    pub after: Option<Key>,
    /// The number of entries to skip after `after`. It does not affect any count. This takes
    /// logarithmic time, unless there is a rollup or the range has changed since `revision`.
    pub offset: u64,
    /// The revision to read, or `None` for that of the view.
    pub revision: Option<u64>,
    /// Maximum number of keys and common prefixes in the page.
    pub limit: usize,
    /// The page ends with the entry at which its names and content types reach this size.
    pub bytes_max: usize,
    /// Whether values also count towards `bytes_max`.
    pub count_values: bool,
    /// Whether to list in descending order.
    pub reverse: bool,
    /// Whether to count all keys in the range and in each listed common prefix.
    pub count: bool,
}

impl RangeRequest {
    /// Returns a request for all current keys in `range`, in ascending order.
    pub fn new(range: KeyRange) -> Self {
        Self {
            range,
            rollup: None,
            after: None,
            offset: 0,
            revision: None,
            limit: usize::MAX,
            bytes_max: usize::MAX,
            count_values: false,
            reverse: false,
            count: false,
        }
    }

    /// Returns the part of the range that holds the keys of the entries after `after`.
    pub(super) fn remaining_range(&self) -> KeyRange {
        let Some(after) = &self.after else {
            return self.range.clone();
        };
        let prefix = self.rollup.as_ref().and_then(|r| r.common_prefix(after));
        match (prefix, self.reverse) {
            (None, false) => self.range.after(after),
            (None, true) => self.range.before(after),
            // In descending order, a common prefix follows the longer names that begin with it.
            (Some(prefix), true) if prefix.len() < after.len() => self
                .range
                .intersect(&KeyRange { start: Key::default(), end: KeyRange::prefix(prefix).end }),
            (Some(prefix), reverse) => past_prefix(&self.range, prefix, reverse),
        }
    }
}

/// A rule that groups keys into common prefixes, like files into folders.
#[derive(Debug, Clone)]
pub struct Rollup {
    prefix_bytes: usize,
    delimiter: Key,
}

impl Rollup {
    /// Groups the keys that begin with `prefix` by their part up to and including the next
    /// `delimiter`. Returns `None` if `delimiter` is empty.
    pub fn new(prefix: &[u8], delimiter: &[u8]) -> Option<Self> {
        (!delimiter.is_empty())
            .then(|| Self { prefix_bytes: prefix.len(), delimiter: delimiter.into() })
    }

    /// Returns the common prefix that stands for `key`, or `None` if the key is listed itself.
    fn common_prefix<'k>(&self, key: &'k [u8]) -> Option<&'k [u8]> {
        let delimiter = &*self.delimiter;
        let mut windows = key.get(self.prefix_bytes..)?.windows(delimiter.len());
        let position = windows.position(|window| window == delimiter)?;
        Some(&key[..self.prefix_bytes + position + delimiter.len()])
    }
}

/// An entry that stands for all keys that begin with it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CommonPrefix {
    /// The prefix, which ends with the delimiter.
    pub prefix: Key,
    /// The number of keys in the range that begin with the prefix, if requested.
    pub count: Option<u64>,
}

/// One page of keys.
#[derive(Debug, Clone)]
pub struct RangePage {
    /// The revision that was read.
    pub revision: u64,
    /// The keys and their records at that revision.
    pub records: Vec<(Key, PinnedRecord)>,
    /// The common prefixes, in the same order. Empty without a [`Rollup`].
    pub prefixes: Vec<CommonPrefix>,
    /// Whether more entries follow this page.
    pub has_more: bool,
    /// The number of keys in the whole range, if requested.
    pub count: Option<u64>,
}

/// The place to find a key's record at the requested revision.
pub(super) enum Source<'a> {
    Current(&'a Record),
    /// The key changed later. Its chain of changes starts at this address.
    History(u64),
}

type Keys<'a> = Box<dyn Iterator<Item = (&'a [u8], Source<'a>)> + 'a>;

/// The keys in a range of a state, at one of its revisions.
pub(super) struct Snapshot<'a> {
    state: &'a State,
    revision: u64,
    range: KeyRange,
    /// The evicted deletions of the range. `None` if the tombstones in memory have all that it needs.
    window: Option<Arc<Window>>,
}

/// Returns the query for the keys in `range` that have been deleted since `revision`, unless the
/// tombstones in memory have them all.
fn evicted_deletions(state: &State, range: &KeyRange, revision: u64) -> Option<DeletionQuery> {
    let history = &state.history;
    let has_survived = |record: &Record| record.created_revision() <= revision;
    let is_in_memory = revision == state.revision()
        || history.has_tombstones_after(revision) && history.log.lost_revision() <= revision
        || range.is_single() && state.get(&range.start).is_some_and(has_survived);
    (!is_in_memory).then(|| DeletionQuery::new(range.clone(), revision, revision + 1..=u64::MAX))
}

impl<'a> Snapshot<'a> {
    /// Returns snapshots of consecutive parts of `range`, from its end if `reverse`. The caller
    /// expects to read `keys_max` keys. Blocks on disk I/O if deletions since `revision` were evicted.
    pub(super) fn parts(
        state: &'a State,
        range: KeyRange,
        revision: u64,
        keys_max: usize,
        reverse: bool,
    ) -> impl Iterator<Item = io::Result<Self>> {
        let mut rest = Some(range);
        let mut keys_max = keys_max.max(1);
        std::iter::from_fn(move || {
            let range = rest.take()?;
            let part = Self::first_part(state, &range, revision, keys_max, reverse);
            keys_max = keys_max.saturating_mul(2);
            if let Ok(Self { range: covered, .. }) = &part
                && *covered != range
            {
                rest = match reverse {
                    true => Some(range.before(&covered.start)),
                    false => covered.end.clone().map(|start| KeyRange { start, ..range }),
                };
            }
            Some(part)
        })
    }

    fn first_part(
        state: &'a State,
        range: &KeyRange,
        revision: u64,
        keys_max: usize,
        reverse: bool,
    ) -> io::Result<Self> {
        let window = match evicted_deletions(state, range, revision) {
            Some(_) => Some(state.history.window(range, revision, keys_max, reverse)?),
            None => None,
        };
        let mut covered =
            window.as_ref().map_or_else(|| range.clone(), |it| it.range.intersect(range));
        if revision < state.revision() && keys_max < usize::MAX && !range.is_single() {
            // Either of these may have many keys that did not exist at the revision. The search for its
            // next key would otherwise pass over all of them, for each page.
            let current = state.client_keys(&covered).map(Record::key);
            covered = first_keys(&covered, current, keys_max, reverse);
            let deleted = state.history.tombstones(&covered).map(|((key, _), _)| &**key);
            covered = first_keys(&covered, deleted, keys_max, reverse);
        }
        Ok(Self { state, revision, range: covered, window })
    }

    /// Returns the keys, without the internal ones.
    pub(super) fn keys(&self, reverse: bool) -> Keys<'_> {
        keys_at(self, &self.range, reverse, None)
    }

    /// Counts the keys in `range`, which must lie within that of the snapshot.
    fn count(&self, range: &KeyRange) -> u64 {
        if self.revision == self.state.revision() {
            return self.state.count_client_keys(range);
        }
        let deleted = deleted_keys(self, range, false).count();
        let evicted = self.window.as_ref().map_or(0, |window| window.keys_in(range).len());
        count_surviving(self.state, range, self.revision) + (deleted + evicted) as u64
    }
}

/// Returns the part of `range` that ends with the key at `position` among `keys`, in list order.
fn first_keys<'a>(
    range: &KeyRange,
    mut keys: impl DoubleEndedIterator<Item = &'a [u8]>,
    position: usize,
    reverse: bool,
) -> KeyRange {
    let last = if reverse { keys.nth_back(position) } else { keys.nth(position) };
    match last.map(KeyRange::single) {
        Some(last) if reverse => KeyRange { start: last.start, end: range.end.clone() },
        Some(last) => KeyRange { start: range.start.clone(), end: last.end },
        None => range.clone(),
    }
}

/// Reads one page. The revision must lie between the compacted and the current revision.
///
/// # Errors
/// See [`ChangeReader`]. A read at the current revision does not fail.
pub fn read_page(state: &State, request: &RangeRequest) -> io::Result<RangePage> {
    let revision = request.revision.unwrap_or(state.revision());
    assert!((state.compacted_revision()..=state.revision()).contains(&revision));
    let (rest, mut offset) = seek_offset(state, request, revision)?;
    let rollup = request.rollup.as_ref();
    let is_plain = offset == 0 && rollup.is_none();
    // One more key tells whether another page follows.
    let keys_max = if is_plain { request.limit.saturating_add(1) } else { usize::MAX };
    let mut record_of = record_reader(state, revision);
    let (mut records, mut prefixes, mut bytes) = (Vec::new(), Vec::new(), 0);
    let (mut last_prefix, mut has_more) = (None::<Key>, false);
    'parts: for snapshot in Snapshot::parts(state, rest, revision, keys_max, request.reverse) {
        let snapshot = snapshot?;
        for (key, source) in keys_at(&snapshot, &snapshot.range, request.reverse, rollup) {
            let prefix = rollup.and_then(|rollup| rollup.common_prefix(key)).map(Key::from);
            // A common prefix may continue from the previous part.
            if prefix.is_some() && prefix == last_prefix {
                continue;
            }
            last_prefix.clone_from(&prefix);
            if offset > 0 {
                offset -= 1;
                continue;
            }
            let entries = records.len() + prefixes.len();
            if entries >= request.limit || entries > 0 && bytes >= request.bytes_max {
                has_more = true;
                break 'parts;
            }
            if let Some(prefix) = prefix {
                bytes += prefix.len();
                prefixes.push(CommonPrefix { prefix, count: None });
                continue;
            }
            let record = record_of(key, source)?;
            bytes += key.len() + record.content_type().len();
            if request.count_values {
                bytes += record.value_bytes();
            }
            records.push((key.into(), PinnedRecord::new(record, &state.history.log)));
        }
    }
    let count = match request.count {
        false => None,
        true if prefixes.is_empty() => Some(count_at(state, &request.range, revision)?),
        true => Some(count_with_prefixes(state, &request.range, revision, &mut prefixes)?),
    };
    Ok(RangePage { revision, records, prefixes, has_more, count })
}

/// Returns the range of the entries that follow the request's `after`, and the number of them that are
/// still to be skipped. That is 0 if the index can find the request's `offset`.
fn seek_offset(
    state: &State,
    request: &RangeRequest,
    revision: u64,
) -> io::Result<(KeyRange, u64)> {
    let (rest, &RangeRequest { offset, reverse, .. }) = (request.remaining_range(), request);
    if offset == 0 || request.rollup.is_some() {
        return Ok((rest, offset));
    }
    let count = count_at(state, &rest, revision)?;
    if !state.is_unchanged(&rest, revision, count) {
        return Ok((rest, offset));
    }
    let last_skipped = if reverse { count.saturating_sub(offset) } else { offset - 1 };
    let rest = match state.keys.key_at(&rest.without_internal_keys(), last_skipped) {
        Some(key) if reverse => rest.before(key),
        Some(key) => rest.after(key),
        None => rest.before(Key::default()),
    };
    Ok((rest, 0))
}

/// Counts the keys that were in `range` at `revision`, without the internal ones.
pub(super) fn count_at(state: &State, range: &KeyRange, revision: u64) -> io::Result<u64> {
    if revision == state.revision() || range.is_single() || range.is_empty() {
        return count_all(state, range, revision);
    }
    let cache = &state.history.past_reads;
    let previous = cache.enclosing_count(revision, range);
    let keys = match &previous {
        // The range of an etcd client's next page lacks only the keys of its last one.
        Some(previous) => previous.keys - count_difference(state, previous, range)?,
        None => count_all(state, range, revision)?,
    };
    if keys >= cached_count_min() {
        let count = Count { revision, range: range.clone(), keys };
        cache.add_count(count, previous.as_ref().map(|previous| &previous.range));
    }
    Ok(keys)
}

/// Counts the keys of `outer` that are not in `inner`, which shares one of its bounds.
fn count_difference(state: &State, outer: &Count, inner: &KeyRange) -> io::Result<u64> {
    let difference = match &inner.end {
        Some(end) if inner.start == outer.range.start => {
            KeyRange { start: end.clone(), end: outer.range.end.clone() }
        }
        _ => outer.range.before(&inner.start),
    };
    if difference.is_empty() {
        return Ok(0);
    }
    let parts = Snapshot::parts(state, difference, outer.revision, usize::MAX, false);
    parts.map(|part| part.map(|part| part.count(&part.range))).sum()
}

/// Like [`count_at`], without the cache.
fn count_all(state: &State, range: &KeyRange, revision: u64) -> io::Result<u64> {
    let Some(query) = evicted_deletions(state, range, revision) else {
        return Ok(Snapshot { state, revision, range: range.clone(), window: None }.count(range));
    };
    let mut count = count_surviving(state, range, revision);
    let add =
        |deletion: Deletion, _: &mut KeyRange| count += u64::from(!deletion.key.is_internal());
    state.history.visit_deletions(query, add)?;
    Ok(count)
}

/// Like [`count_at`], and also sets the counts of `prefixes`.
fn count_with_prefixes(
    state: &State,
    range: &KeyRange,
    revision: u64,
    prefixes: &mut [CommonPrefix],
) -> io::Result<u64> {
    let mut total = 0;
    for snapshot in Snapshot::parts(state, range.clone(), revision, usize::MAX, false) {
        let snapshot = snapshot?;
        total += snapshot.count(&snapshot.range);
        for CommonPrefix { prefix, count } in &mut *prefixes {
            let part = snapshot.range.intersect(&KeyRange::prefix(prefix));
            *count.get_or_insert(0) += snapshot.count(&part);
        }
    }
    Ok(total)
}

fn count_surviving(state: &State, range: &KeyRange, revision: u64) -> u64 {
    let count = |part| state.keys.count_created(&part, revision) as u64;
    range.without_internal_keys().into_iter().map(count).sum()
}

/// Returns the sum of the hashes of all keys at `revision`, which must be readable.
pub fn hash_keys(state: &State, revision: u64) -> io::Result<u64> {
    let mut record_of = record_reader(state, revision);
    let mut sum = 0_u64;
    for snapshot in Snapshot::parts(state, KeyRange::all(), revision, usize::MAX, false) {
        for (key, source) in snapshot?.keys(false) {
            sum = sum.wrapping_add(record_of(key, source)?.hash_without_terms());
        }
    }
    Ok(sum)
}

/// Returns whether it is certain that no key in `range` changed between revision `after` and the
/// compacted revision.
pub fn was_quiet(state: &State, range: &KeyRange, after: u64) -> io::Result<bool> {
    let (summary, revision) = (DeletionSummaryV1::of(state)?, state.compacted_revision());
    if !summary.covers(after) || state.history.has_lost_changes() {
        return Ok(false);
    }
    let (mut record_of, mut has_key) = (record_reader(state, revision), false);
    for snapshot in Snapshot::parts(state, range.clone(), revision, usize::MAX, false) {
        for (key, source) in snapshot?.keys(false) {
            if record_of(key, source)?.revision > after {
                return Ok(false);
            }
            has_key = true;
        }
    }
    Ok(has_key && range.is_single() || !summary.may_have_deletion(range, after))
}

/// Returns a function that reads the record that a key had at `revision`.
pub(super) fn record_reader(
    state: &State,
    revision: u64,
) -> impl FnMut(&[u8], Source<'_>) -> io::Result<Record> {
    let (mut reader, mut boundary) = (ChangeReader::new(&state.history.log), None);
    move |key, source| match source {
        Source::Current(record) => Ok(record.clone()),
        Source::History(address) => {
            // The boundary only enables shortcuts.
            let find_boundary = || reader.address_after(revision).unwrap_or(u64::MAX);
            let boundary = *boundary.get_or_insert_with(find_boundary);
            let read = reader.record_at(key, revision, boundary, address);
            read.or_else(|error| fetch_record(&state.history.log, key, revision, error))
        }
    }
}

/// Returns the record that `key` had at the retained `revision`, without asking other members.
pub(super) fn local_record(state: &State, key: &Key, revision: u64) -> io::Result<Option<Record>> {
    let snapshot =
        Snapshot::first_part(state, &KeyRange::single(key), revision, usize::MAX, false)?;
    match snapshot.keys(false).next() {
        None => Ok(None),
        Some((_, Source::Current(record))) => Ok(Some(record.clone())),
        Some((_, Source::History(address))) => {
            let mut reader = ChangeReader::new(&state.history.log);
            let boundary = reader.address_after(revision).unwrap_or(u64::MAX);
            reader.record_at(key, revision, boundary, address).map(Some)
        }
    }
}

/// Returns the keys in `range` that existed at `revision`, without the internal ones. With a
/// `rollup`, returns only one key of each common prefix.
fn keys_at<'a>(
    snapshot: &'a Snapshot<'_>,
    range: &KeyRange,
    reverse: bool,
    rollup: Option<&'a Rollup>,
) -> Keys<'a> {
    let Snapshot { state, revision, .. } = *snapshot;
    // Each sequence seeks by itself. Restarting all at every common prefix would rescan the
    // entries that another one has already filtered out.
    let surviving = one_key_per_prefix(range, reverse, rollup, move |range| {
        surviving_keys(state, range, revision, reverse)
    });
    if revision == state.revision() {
        return surviving;
    }
    let deleted = one_key_per_prefix(range, reverse, rollup, move |range| {
        deleted_keys(snapshot, range, reverse)
    });
    let keys = merge(surviving, deleted, reverse, rollup);
    let Some(window) = snapshot.window.as_deref() else { return keys };
    let evicted = one_key_per_prefix(range, reverse, rollup, move |range| {
        evicted_keys(window, range, reverse)
    });
    merge(keys, evicted, reverse, rollup)
}

/// Merges two sequences that are in list order.
fn merge<'a>(
    first: Keys<'a>,
    second: Keys<'a>,
    reverse: bool,
    rollup: Option<&'a Rollup>,
) -> Keys<'a> {
    let name = move |key: &'a [u8]| rollup.and_then(|r| r.common_prefix(key)).unwrap_or(key);
    let (mut first, mut second) = (first.peekable(), second.peekable());
    Box::new(std::iter::from_fn(move || {
        let order = match (first.peek(), second.peek()) {
            (Some(&(a, _)), Some(&(b, _))) if reverse => name(b).cmp(name(a)),
            (Some(&(a, _)), Some(&(b, _))) => name(a).cmp(name(b)),
            (None, _) => Ordering::Greater,
            (_, None) => Ordering::Less,
        };
        match order {
            Ordering::Less => first.next(),
            Ordering::Greater => second.next(),
            // The lifetimes of a key do not overlap, so this is a common prefix.
            Ordering::Equal => second.next().and(first.next()),
        }
    }))
}

/// Returns the keys in `range` that existed at `revision` and have not been deleted since.
fn surviving_keys<'a>(
    state: &'a State,
    range: &KeyRange,
    revision: u64,
    reverse: bool,
) -> Keys<'a> {
    let current = state.client_keys(range);
    if revision == state.revision() {
        return ordered(current.map(|record| (record.key(), Source::Current(record))), reverse);
    }
    let surviving = current.filter(move |record| record.created_revision() <= revision);
    let surviving = surviving.map(move |record| {
        if record.revision <= revision {
            (record.key(), Source::Current(record))
        } else {
            (record.key(), Source::History(record.address()))
        }
    });
    ordered(surviving, reverse)
}

/// Returns the keys in `range` that existed at `revision`, and whose deletions are in memory.
fn deleted_keys<'a>(snapshot: &'a Snapshot<'_>, range: &KeyRange, reverse: bool) -> Keys<'a> {
    let Snapshot { state, revision, .. } = *snapshot;
    let evicted_revision = snapshot.window.as_ref().map_or(0, |window| window.evicted_revision);
    let [low, high] = range.without_internal_keys().map(|part| state.history.tombstones(&part));
    let deleted = low
        .chain(high)
        .filter(move |((_, deleted_at), tombstone)| {
            *deleted_at > evicted_revision
                && (tombstone.created_revision..*deleted_at).contains(&revision)
        })
        .map(|((key, _), tombstone)| (&**key, Source::History(tombstone.address)));
    ordered(deleted, reverse)
}

/// Like [`deleted_keys`], for the deletions that have been evicted.
fn evicted_keys<'a>(window: &'a Window, range: &KeyRange, reverse: bool) -> Keys<'a> {
    let keys = window.keys_in(range).iter();
    ordered(keys.map(|(key, address)| (&**key, Source::History(*address))), reverse)
}

/// Returns the keys that `scan` finds in `range`, skipping all but the first of each common prefix.
fn one_key_per_prefix<'a>(
    range: &KeyRange,
    reverse: bool,
    rollup: Option<&'a Rollup>,
    scan: impl Fn(&KeyRange) -> Keys<'a> + 'a,
) -> Keys<'a> {
    let mut keys = scan(range);
    let Some(rollup) = rollup else {
        return keys;
    };
    let range = range.clone();
    Box::new(std::iter::from_fn(move || {
        let (key, source) = keys.next()?;
        if let Some(prefix) = rollup.common_prefix(key) {
            keys = scan(&past_prefix(&range, prefix, reverse));
        }
        Some((key, source))
    }))
}

/// Returns the part of `range` that follows, in list order, all keys that begin with `prefix`.
fn past_prefix(range: &KeyRange, prefix: &[u8], reverse: bool) -> KeyRange {
    if reverse {
        return range.before(prefix);
    }
    match KeyRange::prefix(prefix).end {
        Some(start) => range.intersect(&KeyRange { start, end: None }),
        // The prefix consists of 0xff bytes, so the result is empty.
        None => range.before(Key::default()),
    }
}

fn ordered<'a>(
    keys: impl DoubleEndedIterator<Item = (&'a [u8], Source<'a>)> + 'a,
    reverse: bool,
) -> Keys<'a> {
    if reverse { Box::new(keys.rev()) } else { Box::new(keys) }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::collections::{BTreeMap, BTreeSet};

    use rand::rngs::StdRng;
    use rand::seq::IndexedRandom;
    use rand::{RngExt, SeedableRng};

    use super::*;
    use crate::command::op::TxnOp;
    use crate::testing::fixtures::{apply_next, put, state_after, txn_of, txn_put};
    use crate::testing::seed::seed;

    /// The name of an entry, and its number of keys if it is a common prefix.
    type Entry = (Key, Option<u64>);

    /// The alphabet is small, so that delimiters overlap and keys often equal a prefix.
    fn random_name(rng: &mut StdRng, len_min: usize, len_max: usize) -> Key {
        let len = rng.random_range(len_min..=len_max);
        let bytes = (0..len).map(|_| *b"\0/a\xff".choose(rng).unwrap());
        bytes.collect::<Vec<u8>>().into()
    }

    /// Returns the entries for `keys`, in ascending order, by visiting every key.
    fn naive_entries(keys: &[&Key], prefix: &[u8], delimiter: &[u8]) -> Vec<Entry> {
        let mut entries: BTreeMap<Key, Option<u64>> = BTreeMap::new();
        for &key in keys {
            let mut ends = prefix.len()..=key.len();
            match ends.find(|end| key[prefix.len()..*end].ends_with(delimiter)) {
                Some(end) => {
                    let count = entries.entry(Key::from(&key[..end])).or_default();
                    *count = Some(count.unwrap_or(0) + 1);
                }
                None => assert_eq!(entries.insert(key.clone(), None), None),
            }
        }
        entries.into_iter().collect()
    }

    /// Pages through a random listing at `revision`, at which `keys` existed.
    fn check_listing(rng: &mut StdRng, state: &State, revision: u64, keys: &BTreeSet<Key>) {
        let (prefix, delimiter) = (random_name(rng, 0, 2), random_name(rng, 1, 2));
        let mut request = RangeRequest {
            rollup: Rollup::new(&prefix, &delimiter),
            after: rng.random_ratio(1, 3).then(|| random_name(rng, 0, 5)),
            revision: Some(revision),
            limit: *[1, 2, 5, usize::MAX].choose(rng).unwrap(),
            bytes_max: *[0, 9, usize::MAX].choose(rng).unwrap(),
            reverse: rng.random(),
            count: rng.random(),
            ..RangeRequest::new(KeyRange::prefix(&prefix))
        };
        let keys: Vec<&Key> = keys.iter().filter(|key| key.starts_with(&prefix)).collect();
        let mut expected = naive_entries(&keys, &prefix, &delimiter);
        if request.reverse {
            expected.reverse();
        }
        if let Some(after) = &request.after {
            expected.retain(|(name, _)| name != after && (name < after) == request.reverse);
        }
        loop {
            let mut bytes = 0;
            let fitting = expected.iter().take(request.limit).take_while(|(name, _)| {
                let fits = bytes == 0 || bytes < request.bytes_max;
                bytes += name.len();
                fits
            });
            let rest = expected.split_off(fitting.count());
            let (mut items, mut prefixes) = (Vec::new(), Vec::new());
            for (name, count) in &expected {
                match count {
                    None => items.push(name),
                    Some(count) => prefixes.push(CommonPrefix {
                        prefix: name.clone(),
                        count: request.count.then_some(*count),
                    }),
                }
            }
            let page = read_page(state, &request).unwrap();
            let listed: Vec<&Key> = page.records.iter().map(|(key, _)| key).collect();
            assert_eq!((listed, &page.prefixes), (items, &prefixes), "{request:?}");
            assert_eq!(
                (page.count, page.has_more),
                (request.count.then_some(keys.len() as u64), !rest.is_empty()),
                "{request:?}"
            );
            if rest.is_empty() {
                return;
            }
            request.after = expected.pop().map(|(name, _)| name);
            expected = rest;
        }
    }

    #[test]
    fn rollup_matches_naive_model() {
        let rng = &mut StdRng::seed_from_u64(seed());
        let (mut state, mut keys) = (State::default(), BTreeSet::new());
        let mut revisions = vec![(0, keys.clone())];
        for _ in 0..400 {
            let key = random_name(rng, 1, 5);
            let op = if keys.remove(&key) && rng.random_ratio(3, 4) {
                TxnOp::Delete { key }
            } else {
                keys.insert(key.clone());
                txn_put(key, b"")
            };
            apply_next(&mut state, txn_of([op]));
            revisions.push((state.revision(), keys.clone()));
            check_listing(rng, &state, state.revision(), &keys);
            for _ in 0..3 {
                let (revision, keys) = revisions.choose(rng).unwrap();
                check_listing(rng, &state, *revision, keys);
            }
        }
    }

    #[test]
    fn a_page_of_the_past_does_not_pass_over_all_later_keys() {
        let key = |number: usize| format!("k/{number:03}");
        let mut state = state_after((0..300).map(|number| put(&key(number), b"")));
        let revision = state.revision();
        for number in 0..300 {
            apply_next(&mut state, txn_of([TxnOp::Delete { key: key(number).into() }]));
            apply_next(&mut state, put(&key(number), b""));
        }
        for reverse in [false, true] {
            let mut parts = Snapshot::parts(&state, KeyRange::all(), revision, 10, reverse);
            let part = parts.next().unwrap().unwrap();
            assert_eq!(
                (part.keys(reverse).count(), state.count_client_keys(&part.range)),
                (11, 11)
            );
        }
    }

    #[test]
    fn rollup_visits_one_key_per_prefix() {
        let puts = (0..300).map(|index| put(&format!("{}/{index}", index % 3), b""));
        let (state, rollup) = (&state_after(puts), Rollup::new(b"", b"/"));
        for reverse in [false, true] {
            let visited = &Cell::new(0);
            let keys =
                one_key_per_prefix(&KeyRange::all(), reverse, rollup.as_ref(), move |range| {
                    let keys = surviving_keys(state, range, state.revision(), reverse);
                    Box::new(keys.inspect(move |_| visited.set(visited.get() + 1)))
                });
            assert_eq!(keys.count(), 3);
            assert_eq!(visited.get(), 3);
        }
    }
}
