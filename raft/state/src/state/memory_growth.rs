//! The memory that an operation would add to the state, by the sizes in [`crate::state::memory`].

use hearthdb_model::index::IndexLimits;

use crate::command::once_key::is_once_key;
use crate::command::op::{Attachment, Expiry, Op, TxnOp};
use crate::state::contents::State;
use crate::state::indexes::Indexes;
use crate::state::memory::{RecordShape, age_list_bytes};
use crate::state::record::{INLINE_VALUE_BYTES_MAX, Record};

/// Maximum size of a session, lock entry or token without its value, for typical names.
const INTERNAL_RECORD_BYTES: u64 = 1024;
/// Maximum length of a counter's value.
const COUNTER_BYTES_MAX: usize = 20;

/// The parameters of a put that affect memory usage.
struct Put<'a> {
    /// `None` keeps the value.
    value: Option<&'a [u8]>,
    content_type: &'a str,
    /// `None` keeps the TTL or session.
    is_expiring: Option<bool>,
}

/// Which growth counts.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Count {
    All,
    /// A value that is no longer than the one that it replaces counts as staying in memory or on disk.
    Charged,
}

impl Put<'_> {
    fn growth_bytes(
        self,
        key: &[u8],
        indexes: &Indexes,
        state: Option<&State>,
        count: Count,
    ) -> u64 {
        if is_once_key(key) {
            return 0;
        }
        let old = state.and_then(|state| state.get(key));
        let value_bytes = self.value.map_or(old.map_or(0, Record::value_bytes), <[u8]>::len);
        let inline_bytes_max = state.map_or(INLINE_VALUE_BYTES_MAX, State::inline_bytes_max);
        let inline_bytes = (value_bytes <= inline_bytes_max).then_some(value_bytes);
        let inline_bytes = match old {
            Some(old) if count == Count::Charged && value_bytes <= old.value_bytes() => {
                old.inline_value().map(|_| value_bytes)
            }
            _ => inline_bytes,
        };
        let was_expiring = old.is_none_or(|old| old.expiry().is_some());
        let is_expiring = self.is_expiring.unwrap_or(was_expiring);
        let new = RecordShape {
            key_bytes: key.len(),
            value_bytes: inline_bytes,
            content_type: self.content_type,
            is_expiring,
        };
        let term_lengths = indexes.maintained(key).filter_map(|index| match (state, self.value) {
            (_, Some(value)) => Some(index.definition.term(value).ok()??.len()),
            (None, None) => Some(IndexLimits::LATEST.term_bytes_max),
            (Some(_), None) => Some(old?.term(index.id)?.len()),
        });
        let new_bytes = new.bytes_max(&Vec::from_iter(term_lengths));
        // Comparing the bounds lets a full store overwrite a value with one of the same size.
        let old_bytes = old.map_or(0, |old| {
            let term_lengths = Vec::from_iter(old.terms().map(|(_, term)| term.len()));
            RecordShape::of(old).bytes_max(&term_lengths)
        });
        new_bytes.saturating_sub(old_bytes)
    }
}

/// Returns the maximum number of bytes by which `op` raises [`State::memory_bytes`] of `state`.
/// An overwrite can add a size class beyond that, when its record's numbers grow.
/// Without a state, every key counts as new and every term of a kept value as maximal, which needs no
/// lookup.
///
/// All branches of a transaction count, because its conditions may change before it is applied.
pub fn growth_bytes(op: &Op, indexes: &Indexes, state: Option<&State>) -> u64 {
    count_growth(op, indexes, state, Count::All)
}

/// Returns the part of [`growth_bytes`] that must fit in the quota. A value that is overwritten or
/// shortened can move from the disk into memory, and a full store must accept that.
pub fn charged_bytes(op: &Op, state: &State) -> u64 {
    count_growth(op, &state.indexes, Some(state), Count::Charged)
}

fn count_growth(op: &Op, indexes: &Indexes, state: Option<&State>, count: Count) -> u64 {
    let old = |key: &[u8]| state.and_then(|state| state.get(key));
    let add = |key: &[u8], is_expiring| {
        let (key_bytes, value_bytes) = (key.len(), Some(COUNTER_BYTES_MAX));
        let counter =
            RecordShape { key_bytes, value_bytes, content_type: "text/plain", is_expiring };
        if old(key).is_some() { 0 } else { counter.bytes_max(&[]) }
    };
    match op {
        Op::Put { key, value, content_type, expiry, .. } => {
            let put = Put {
                value: Some(value),
                content_type,
                is_expiring: (*expiry != Expiry::Keep).then_some(*expiry != Expiry::Never),
            };
            put.growth_bytes(key, indexes, state, count)
        }
        Op::Add { key, .. } => add(key, false),
        Op::AgeAppend { name, .. } => {
            let list = state.and_then(|state| state.ages.get(name.as_str()));
            let ages = list.map_or(0, |list| list.len());
            // An append within a chunk is free, but a full store accepts none.
            (age_list_bytes(name, ages + 1) - age_list_bytes(name, ages)).max(1)
        }
        Op::Txn(txn) => {
            let growth = txn.all_ops().into_iter().map(|op| match op {
                TxnOp::Put { key, value, content_type, ttl_ms, session } => {
                    let put = Put {
                        value: Some(value),
                        content_type,
                        is_expiring: Some(ttl_ms.is_some() || session.is_some()),
                    };
                    put.growth_bytes(key, indexes, state, count)
                }
                TxnOp::PutKeepingExpiry { key, value, content_type } => {
                    let put = Put { value: Some(value), content_type, is_expiring: None };
                    put.growth_bytes(key, indexes, state, count)
                }
                TxnOp::Set { key, value, session, .. } => {
                    let kept = old(key).filter(|_| value.is_none());
                    let put = Put {
                        value: value.as_deref(),
                        content_type: kept.map_or_default(Record::content_type),
                        is_expiring: match session {
                            Attachment::Unchanged => None,
                            Attachment::Detached => Some(false),
                            Attachment::Session(_) | Attachment::Ttl(_) => Some(true),
                        },
                    };
                    put.growth_bytes(key, indexes, state, count)
                }
                TxnOp::Add { key, options, .. } => add(key, options.ttl_ms.is_some()),
                TxnOp::Delete { .. }
                | TxnOp::DeleteRange { .. }
                | TxnOp::Get { .. }
                | TxnOp::Range(_)
                | TxnOp::Txn(_) => 0,
            });
            growth.sum()
        }
        Op::Import { puts, .. } => {
            let growth = puts.iter().map(|entry| {
                let put = Put {
                    value: Some(&entry.value),
                    content_type: "",
                    is_expiring: Some(entry.session.is_some()),
                };
                put.growth_bytes(&entry.key, indexes, state, count)
            });
            growth.sum()
        }
        _ => {
            internal_value_bytes(op, state).map_or(0, |bytes| INTERNAL_RECORD_BYTES + bytes as u64)
        }
    }
}

/// Returns the size of the value in the session, lock entry or token that `op` adds to `state`.
pub(super) fn internal_value_bytes(op: &Op, state: Option<&State>) -> Option<usize> {
    // No wildcard, so that a new operation is not left out of the quotas.
    match op {
        // A retry must be able to learn that the lock was granted.
        Op::AcquireLock { lock, session, .. }
            if state.is_some_and(|state| state.lock_entry_of(lock, *session).is_some()) =>
        {
            None
        }
        Op::OpenSession { metadata: value, .. }
        | Op::AcquireLock { value, .. }
        | Op::CreateToken { data: value, .. } => Some(value.len()),
        // The callers count these.
        Op::Put { .. } | Op::Add { .. } | Op::AgeAppend { .. } | Op::Txn(_) | Op::Import { .. } => {
            None
        }
        Op::Delete { .. }
        | Op::DeletePrefix { .. }
        | Op::AgeDelete { .. }
        | Op::EndSession { .. }
        | Op::ExpireSession { .. }
        | Op::ReleaseLock { .. }
        | Op::CancelWait { .. }
        | Op::RevokeToken { .. }
        // Bounded, and a full store must still be able to revoke access.
        | Op::SetAccounts(_)
        | Op::CreateLogin { .. }
        | Op::SetApplication { .. }
        | Op::HoldHistory { .. }
        | Op::SetWallClock { .. }
        | Op::CreateIndex { .. }
        | Op::DropIndex { .. }
        // The leader admits a build as a whole.
        | Op::AdvanceIndex { .. }
        | Op::Compact { .. }
        | Op::Expire { .. }
        | Op::HashCheck => None,
    }
}
