//! Lists and counts the rows in a range of an index.

use crate::mvcc::range::{RangePage, RangeRequest};
use crate::state::contents::State;

impl State {
    /// Like [`State::index_range`], for a client that knows only the old rule of `::lower`. Reads the
    /// [successor](crate::state::indexes::Indexes::successor) of the index `name`, if there is one.
    pub fn successor_range(&self, name: &str, request: &RangeRequest) -> Option<RangePage> {
        let new = self.indexes.successor(name)?;
        let after = request.after.as_ref().map(|after| new.definition.lower_position(after).into());
        let request =
            RangeRequest { range: new.lower_range(&request.range), after, ..request.clone() };
        self.index_range(new.definition.internal_name(), &request)
    }

    /// Reads one page of the index with this internal `name`, or returns `None` unless it is ready. The
    /// keys in `request` and in the page are positions.
    ///
    /// Indexes have no history, so `request` must have no past revision. Nor may it have a rollup.
    pub fn index_range(&self, name: &str, request: &RangeRequest) -> Option<RangePage> {
        debug_assert!(request.revision.is_none_or(|revision| revision == self.revision));
        debug_assert!(request.rollup.is_none());
        let id = self.ready_index(name)?;
        let tree = self.index_tree(id);
        let mut rest = tree.range(&request.remaining_range());
        let offset = usize::try_from(request.offset).unwrap_or(usize::MAX);
        let mut records = Vec::with_capacity(request.limit.min(rest.len()));
        let mut nth = |n| if request.reverse { rest.nth_back(n) } else { rest.nth(n) };
        let (mut next, mut bytes) = (nth(offset), 0);
        while records.len() < request.limit
            && (records.is_empty() || bytes < request.bytes_max)
            && let Some(record) = next
        {
            let position = record.position(id)?;
            bytes += position.len() + record.content_type().len();
            if request.count_values {
                bytes += record.value_bytes();
            }
            records.push((position, self.pin_record(record)));
            next = nth(0);
        }
        Some(RangePage {
            revision: self.revision,
            records,
            prefixes: Vec::new(),
            has_more: next.is_some(),
            count: request.count.then(|| tree.range(&request.range).len() as u64),
        })
    }
}
