//! Builds the command that commits a transaction: its reads become conditions.

use std::collections::BTreeMap;

use hearth_raft::{Attachment, Condition, Key, KeyRange, LEVEL_10, Predicate, State, Txn, TxnOp};
use hearth_store::backend::{Commit, Operation};

use crate::request::local_store::convert::{has_revision, to_range, to_txn_op};
use crate::request::local_store::effect::PendingWrites;
use crate::request::pacer::Cost;
use crate::request::problem::{Code, Problem};

/// Converts the commit of an attempt that has read `view` and the `pending` writes.
pub(super) fn to_txn(
    Commit { keys, ranges, operations }: Commit,
    view: &State,
    pending: Option<&PendingWrites>,
) -> Result<Txn, Problem> {
    let level = view.feature_level();
    if level < LEVEL_10 && !ranges.is_empty() {
        return Err(level_too_low(level));
    }
    let (mut conditions, mut pending_reads) = (Vec::new(), BTreeMap::new());
    for (key, revision) in keys {
        match pending.and_then(|pending| pending.get(&key)) {
            Some(value) => drop(pending_reads.insert(Key::from(key), value)),
            None => {
                conditions.push(Condition { key: key.into(), predicate: has_revision(revision) })
            }
        }
    }
    for (range, _) in ranges {
        let range = to_range(&range);
        let mut rest = range.clone();
        for (key, value) in pending.iter().flat_map(|pending| pending.range(&range)) {
            conditions.push(is_unchanged(view, rest.before(key)));
            pending_reads.insert(key.clone(), value.clone());
            rest = rest.after(key);
        }
        conditions.push(is_unchanged(view, rest));
    }
    // Their revisions are not known yet, and the closure has seen nothing but their values.
    conditions.extend(pending_reads.into_iter().map(|(key, value)| Condition {
        key,
        predicate: value.map_or(has_revision(None), Predicate::Value),
    }));
    let then = operations.into_iter().map(to_txn_op).collect();
    let mut txn = Txn { conditions, then, or_else: Vec::new() };
    if level < LEVEL_10 {
        lower_to_level_9(view, &mut txn);
    }
    Ok(txn)
}

fn is_unchanged(view: &State, range: KeyRange) -> Condition {
    let (revision, count) = (view.revision(), view.count_client_keys(&range));
    Condition {
        key: range.start,
        predicate: Predicate::Unchanged { end: range.end, revision, count },
    }
}

/// Replaces the puts that keep a TTL. A key that has one loses its media type.
fn lower_to_level_9(view: &State, txn: &mut Txn) {
    for op in &mut txn.then {
        let TxnOp::PutKeepingExpiry { key, value, content_type } = op.clone() else { continue };
        let record = view.get(&key);
        let predicate = has_revision(record.map(|record| record.revision));
        txn.conditions.push(Condition { key: key.clone(), predicate });
        *op = if record.is_some_and(|it| it.expires_at_ms().or(it.session()).is_some()) {
            let session = Attachment::Unchanged;
            TxnOp::Set { key, value: Some(value), session, return_previous: false }
        } else {
            TxnOp::Put { key, value, content_type, ttl_ms: None, session: None }
        };
    }
}

pub(super) fn cost(commit: &Commit) -> Cost {
    let costs = commit.operations.iter().map(|operation| match operation {
        Operation::Put { value, .. } => Cost::of_bytes(value.len()).0,
        _ => 1,
    });
    Cost(costs.sum())
}

fn level_too_low(level: u16) -> Problem {
    let detail = format!(
        "a transaction that writes, and lists or deletes a range, requires feature level \
         {LEVEL_10}, but the cluster is at level {level}. Upgrade every member, then run hearth \
         cluster upgrade --commit"
    );
    Problem::new(Code::InvalidBody, detail)
}
