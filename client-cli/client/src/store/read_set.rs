//! The reads of an attempt, as conditions.

use std::collections::BTreeMap;

use hearthdb_store::backend::{KeyRange, Page, PageRequest, Projection};

use super::to_range;
use crate::txn::{Condition, Range, Unchanged};

/// Maximum number and size of the conditions in one request, which every feature level accepts.
const CONDITIONS_MAX: usize = 1000;
const CONDITIONS_BYTES_MAX: usize = 2 << 20;
/// Maximum size of a byte of text in JSON.
const JSON_BYTES_PER_BYTE: usize = 6;

/// Every key and page that was returned, including the pages of a list that is still in progress.
#[derive(Default)]
pub(super) struct ReadSet {
    existing_keys: BTreeMap<String, u64>,
    missing_keys: Vec<String>,
    /// The number of keys in each range.
    ranges: BTreeMap<KeyRange, u64>,
}

impl ReadSet {
    pub(super) fn len(&self) -> usize {
        self.existing_keys.len() + self.missing_keys.len() + self.ranges.len()
    }

    pub(super) fn record_key(&mut self, key: String, revision: Option<u64>) {
        match revision {
            Some(revision) => _ = self.existing_keys.insert(key, revision),
            None => self.missing_keys.push(key),
        }
    }

    /// Records the range that determines a page. `request` must not have both `after` and `offset`.
    pub(super) fn record_page(&mut self, request: &PageRequest, page: &Page) {
        let (range, count) =
            (request.remaining_range(), request.offset + page.entries.len() as u64);
        let is_counted = request.projection == Projection::Count || request.offset > 0;
        match page.entries.last().filter(|_| page.has_more) {
            Some(last) => {
                self.ranges.insert(range.through(last.name.clone(), request.is_reverse), count)
            }
            None => self.ranges.insert(range, if is_counted { page.count } else { count }),
        };
    }

    /// Returns the conditions that nothing has changed since `revision`, split into requests. If
    /// they hold one after another, all held at the time of the first.
    ///
    /// A key that keeps its revision had it all along. But a key can appear and vanish again, so all
    /// ranges and missing keys must be in the first request. Returns `None` if they do not fit.
    pub(super) fn to_requests(&self, revision: u64) -> Option<Vec<Vec<Condition>>> {
        let ranges =
            self.ranges.iter().map(|(it, count)| is_unchanged(it.clone(), revision, *count));
        let missing = self.missing_keys.iter().map(|key| has_revision(key.clone(), None));
        let existing =
            self.existing_keys.iter().map(|(key, it)| has_revision(key.clone(), Some(*it)));
        let (mut requests, mut request, mut bytes) = (Vec::new(), Vec::new(), 0);
        for (number, condition) in ranges.chain(missing).chain(existing).enumerate() {
            let added_bytes = text_bytes(&condition) * JSON_BYTES_PER_BYTE;
            if request.len() == CONDITIONS_MAX || bytes + added_bytes > CONDITIONS_BYTES_MAX {
                if number < self.ranges.len() + self.missing_keys.len() {
                    return None;
                }
                requests.push(std::mem::take(&mut request));
                bytes = 0;
            }
            request.push(condition);
            bytes += added_bytes;
        }
        requests.push(request);
        Some(requests)
    }
}

fn text_bytes(Condition { key, unchanged, .. }: &Condition) -> usize {
    let texts = unchanged.iter().flat_map(|it| [&it.index, &it.prefix, &it.start, &it.end]);
    texts.flatten().chain([key]).map(String::len).sum()
}

pub(super) fn has_revision(key: String, revision: Option<u64>) -> Condition {
    Condition { key, revision: Some(revision.unwrap_or(0)), ..Condition::default() }
}

pub(super) fn is_unchanged(range: KeyRange, revision: u64, count: u64) -> Condition {
    let index = range.index.clone();
    let Range { prefix, start, end } = to_range(range);
    let unchanged = Some(Unchanged { index, prefix, start, end, revision, count });
    Condition { unchanged, ..Condition::default() }
}
