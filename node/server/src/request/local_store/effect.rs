//! The expected effects of writes that have not committed.

use std::collections::BTreeMap;

use bytes::Bytes;
use hearth_index::IndexDefinition;
use hearth_raft::{Key, KeyRange, State};
use hearth_store::backend::{Operation, Write};

use crate::request::local_store::convert::to_range;

/// The effect of a write on a key or a range.
pub(super) struct Effect {
    pub(super) range: KeyRange,
    kind: EffectKind,
}

enum EffectKind {
    /// The key gets this value, or is deleted.
    Set(Option<Bytes>),
    Add(i64),
    Unknown,
}

impl From<&Operation> for Effect {
    fn from(operation: &Operation) -> Self {
        let (range, kind) = match operation {
            Operation::Put { key, value, .. } => {
                (KeyRange::single(key), EffectKind::Set(Some(value.clone())))
            }
            Operation::Delete { key } => (KeyRange::single(key), EffectKind::Set(None)),
            Operation::Add { key, by } => (KeyRange::single(key), EffectKind::Add(*by)),
            Operation::DeleteRange(range) => (to_range(range), EffectKind::Unknown),
        };
        Self { range, kind }
    }
}

impl From<&Write> for Effect {
    fn from(write: &Write) -> Self {
        let (Write::Put { key, .. } | Write::Delete { key, .. } | Write::Add { key, .. }) = write;
        let kind = match write {
            Write::Put { value, only_if: None, .. } => EffectKind::Set(Some(value.clone())),
            Write::Delete { only_if: None, .. } => EffectKind::Set(None),
            Write::Add { by, max: None, .. } => EffectKind::Add(*by),
            _ => EffectKind::Unknown,
        };
        Self { range: KeyRange::single(key), kind }
    }
}

/// The combined effects of the earlier members of a round.
#[derive(Clone, Default)]
pub(super) struct PendingWrites {
    values: BTreeMap<Key, Option<Bytes>>,
    /// The keys whose values cannot be predicted, whatever `values` says.
    unknown: Vec<KeyRange>,
    /// The size of all keys and values that were added.
    pub(super) bytes: usize,
}

impl PendingWrites {
    /// Adds an effect. `view` is the state before all of them.
    pub(super) fn push(&mut self, view: &State, Effect { range, kind }: Effect) {
        let value = match kind {
            EffectKind::Set(value) => Some(value),
            EffectKind::Add(by) => (self.counter(view, &range.start))
                .and_then(|number| Some(Some(number.checked_add(by)?.to_string().into()))),
            EffectKind::Unknown => None,
        };
        self.bytes += range.start.len() + value.iter().flatten().map(Bytes::len).sum::<usize>();
        match value {
            Some(value) => drop(self.values.insert(range.start, value)),
            None => self.unknown.push(range),
        }
    }

    fn counter(&self, view: &State, key: &Key) -> Option<i64> {
        let value = match (self.values.get(key), view.get(key)) {
            (Some(None), _) | (None, None) => return Some(0),
            (Some(Some(value)), _) => &value[..],
            (None, Some(record)) => record.inline_value()?,
        };
        str::from_utf8(value).ok()?.parse().ok()
    }

    /// Returns the expected value of a key that is written, or `Some(None)` if it is deleted.
    pub(super) fn get(&self, key: &str) -> Option<Option<Bytes>> {
        self.values.get(key.as_bytes()).cloned()
    }

    /// Returns whether a key in `range` is written with an unknown result.
    pub(super) fn is_unknown(&self, range: &KeyRange) -> bool {
        self.unknown.iter().any(|unknown| !unknown.intersect(range).is_empty())
    }

    /// Returns whether a written row is at one of `positions` of `index` in `view`, or may be later.
    pub(super) fn affects(
        &self,
        view: &State,
        index: &IndexDefinition,
        positions: &KeyRange,
    ) -> bool {
        let table = KeyRange::prefix(index.prefix());
        self.is_unknown(&table)
            || self.range(&table).any(|(key, value)| {
                let enters = |json: &Bytes| match index.term(json) {
                    Ok(term) => {
                        term.is_some_and(|it| positions.contains(&[it.as_bytes(), key].concat()))
                    }
                    // The write will be refused, which may leave an earlier one of the same row.
                    Err(_) => true,
                };
                view.index_position(index.name(), key).is_some_and(|old| positions.contains(&old))
                    || value.as_ref().is_some_and(enters)
            })
    }

    /// Returns the keys in `range` that are written with a known result, and their expected values.
    pub(super) fn range(&self, range: &KeyRange) -> impl Iterator<Item = (&Key, &Option<Bytes>)> {
        self.values.range(range.bounds())
    }
}
