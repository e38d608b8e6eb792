//! The ranges of a transaction.

use hearthdb_model::index::IndexDefinition;
use hearthdb_model::limits::TRANSACTION_DELETED_KEYS_MAX;
use hearthdb_server::request::caller::Caller;
use hearthdb_server::request::problem::{Code, Problem};
use hearthdb_state::command::key::KeyRange;
use hearthdb_state::command::op::{Condition, Predicate, Txn, TxnOp};
use hearthdb_state::state::contents::State;
use serde::Deserialize;

use crate::extract::body::{JsonInteger, invalid_body};
use crate::extract::range::{parse_range, position_range};
use crate::extract::write::WriteOptions;

/// Maximum number of ranges that are counted while the apply loop waits.
const PEEKED_RANGES_MAX: usize = 100;

/// Requires a range to have the same keys, with the same revisions, as when it was listed. At least
/// one of `index`, `prefix`, `start` and `end` must be set.
#[derive(Debug, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub(crate) struct UnchangedRange {
    /// The name of an index. The range is then one of its positions, and the index must be ready.
    index: Option<String>,
    /// Selects the keys with this prefix.
    prefix: Option<String>,
    /// Selects the keys from this one on.
    start: Option<String>,
    /// Selects the keys before this one.
    end: Option<String>,
    /// The revision of the list. The condition does not hold once it has been compacted.
    #[cfg_attr(test, schema(value_type = u64))]
    revision: JsonInteger<u64>,
    /// The number of keys in the range at that revision.
    #[cfg_attr(test, schema(value_type = u64))]
    count: JsonInteger<u64>,
}

impl UnchangedRange {
    pub(super) fn validate(self, location: &str) -> Result<Condition, Problem> {
        let (revision, count) = (self.revision.0, self.count.0);
        if let Some(index) = self.index {
            let invalid = |reason| invalid_body(format!("{location}: {reason}"));
            IndexDefinition::from_internal_name(&index).map_err(invalid)?;
            let KeyRange { start, end } =
                position_range(self.prefix.as_deref(), self.start.as_deref(), self.end.as_deref());
            let predicate = Predicate::IndexUnchanged { index, end, revision, count };
            return Ok(Condition { key: start, predicate });
        }
        let KeyRange { start, end } = validate_range(location, self.prefix, self.start, self.end)?;
        Ok(Condition { key: start, predicate: Predicate::Unchanged { end, revision, count } })
    }
}

pub(super) fn validate_range(
    location: &str,
    prefix: Option<String>,
    start: Option<String>,
    end: Option<String>,
) -> Result<KeyRange, Problem> {
    // A forgotten prefix must not delete everything.
    if prefix.as_deref().is_none_or(str::is_empty) && start.is_none() && end.is_none() {
        return Err(invalid_body(format!("{location}: no range. Specify prefix, start or end")));
    }
    parse_range(prefix, start, end)
        .map_err(|problem| invalid_body(format!("{location}: {}", problem.into_parts().1)))
}

/// Counts the keys in the range deletes of both branches, or fails with 413 if they are too many.
pub(super) async fn deleted_keys(
    caller: &Caller,
    txn: &Txn,
    options: &WriteOptions,
) -> Result<usize, Problem> {
    let mut ranges: Vec<&KeyRange> = (txn.then.iter().chain(&txn.or_else))
        .filter_map(|op| if let TxnOp::DeleteRange { range, .. } = op { Some(range) } else { None })
        .collect();
    if ranges.is_empty() {
        return Ok(0);
    }
    ranges.sort_by_key(|range| &range.start);
    let count = |state: &State| {
        let key = options.idempotency_key.as_ref();
        if key.is_some_and(|key| state.has_cached_reply(caller.principal_name(), key)) {
            return 0;
        }
        let (mut keys, mut uncounted) = (0, KeyRange::all());
        for range in &ranges {
            keys += state.count_client_keys(&range.intersect(&uncounted));
            let Some(end) = range.end.clone() else { break };
            uncounted.start = uncounted.start.max(end);
        }
        keys
    };
    let keys = match ranges.len() {
        ..=PEEKED_RANGES_MAX => caller.peek_linearizable(count).await?,
        _ => count(&*caller.linearizable_view().await?),
    };
    if keys > TRANSACTION_DELETED_KEYS_MAX {
        let detail = format!(
            "delete_range: {keys} keys; the limit is {TRANSACTION_DELETED_KEYS_MAX}. Delete them in \
             several transactions, as `hearth kv delete --prefix PREFIX --paged` does"
        );
        return Err(Problem::new(Code::PrefixTooLarge, detail));
    }
    Ok(usize::try_from(keys).unwrap_or(usize::MAX))
}
