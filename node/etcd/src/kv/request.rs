//! Validates KV requests by etcd's rules, and translates them to queries and transactions.

use std::collections::HashSet;
use std::ops::RangeInclusive;

use bytes::Bytes;
use hearthdb_etcd_api::Code;
use hearthdb_etcd_api::proto::{
    self, Compare, CompareResult, CompareTarget, PutRequest, RangeRequest, RequestOp, SortOrder,
    SortTarget, TxnRequest, TxnRequestOp,
};
use hearthdb_state::command::key::{Key, KeyRange};
use hearthdb_state::command::op::{
    Attachment, Condition, Predicate, Txn, TxnOp, is_valid_session_id,
};
use hearthdb_state::command::query::{Comparison, Operand, Operator, RangeQuery, SortKey};

use crate::convert::{UNBOUNDED_END, key_range, writable_key};
use crate::error::{Error, EtcdError};
use crate::kv::reply_size::Access;

const OPERATORS: &str = "EQUAL, GREATER, LESS or NOT_EQUAL";
const TARGETS: &str = "VERSION, CREATE, MOD, VALUE or LEASE";

/// The properties of a transaction that decide whether and how it runs.
#[derive(Debug, Default)]
pub(super) struct TxnSummary {
    /// The number of ranges that the conditions and all branches access.
    pub(super) accesses: usize,
    /// The ranges among them that can contain several keys.
    pub(super) scans: Vec<KeyRange>,
    /// The `key` and `range_end` of each delete that can remove several keys.
    pub(super) range_deletes: Vec<(Bytes, Bytes)>,
    /// The reads and writes of all branches, in order.
    pub(super) reply_inputs: Vec<Access>,
    pub(super) has_past_read: bool,
    has_serializable_read: bool,
    has_linearizable_read: bool,
}

/// Translates a range request. For a sort by value, the query returns the whole range with values.
pub(super) fn range_query(request: &RangeRequest) -> Result<RangeQuery, Error> {
    if request.key.is_empty() {
        return Err(EtcdError::EmptyKey.into());
    }
    let (Ok(order), Ok(target)) =
        (SortOrder::try_from(request.sort_order), SortTarget::try_from(request.sort_target))
    else {
        return Err(EtcdError::InvalidSortOption.into());
    };
    let is_sorted_here = target == SortTarget::Value;
    Ok(RangeQuery {
        range: key_range(&request.key, &request.range_end),
        revision: u64::try_from(request.revision).ok().filter(|at| *at > 0),
        limit: match usize::try_from(request.limit) {
            _ if request.count_only => 0,
            Ok(limit @ 1..) if !is_sorted_here => limit,
            _ => usize::MAX,
        },
        sort_by: match target {
            SortTarget::Key | SortTarget::Value => SortKey::Key,
            SortTarget::Version => SortKey::Version,
            SortTarget::Create => SortKey::CreatedRevision,
            SortTarget::Mod => SortKey::Revision,
        },
        reverse: order == SortOrder::Descend && !is_sorted_here,
        revisions: revisions(request.min_mod_revision, request.max_mod_revision),
        created_revisions: revisions(request.min_create_revision, request.max_create_revision),
        keys_only: request.keys_only && !is_sorted_here,
    })
}

/// Translates a revision filter, in which 0 means no bound.
fn revisions(min: i64, max: i64) -> RangeInclusive<u64> {
    let max = match max {
        0 => u64::MAX,
        _ => max.max(0).cast_unsigned(),
    };
    min.max(0).cast_unsigned()..=max
}

/// Validates a put and returns its key.
pub(super) fn put_key(request: &PutRequest) -> Result<Key, Error> {
    let key = writable_key(&request.key)?;
    if request.ignore_value && !request.value.is_empty() {
        return Err(EtcdError::ValueProvided.into());
    }
    if request.ignore_lease && request.lease != 0 {
        return Err(EtcdError::LeaseProvided.into());
    }
    Ok(key)
}

/// Validates and translates a transaction.
pub(super) fn txn(request: &TxnRequest, ops_max: usize) -> Result<(Txn, TxnSummary), Error> {
    let mut summary = TxnSummary::default();
    let txn = summary.add_txn(request, ops_max)?;
    for branch in [&request.success, &request.failure] {
        // A single put or delete, which is the common case, conflicts with nothing.
        if branch.len() > 1 || matches!(operations(branch).next(), Some(TxnRequestOp::Txn(_))) {
            Writes::of(branch)?;
        }
    }
    Ok((txn, summary))
}

impl TxnSummary {
    /// Returns whether the client accepts a stale result for every read.
    pub(super) fn is_serializable(&self) -> bool {
        self.has_serializable_read && !self.has_linearizable_read
    }

    /// Translates one level of a transaction. Its longest list counts against `ops_max`, and nested
    /// transactions get the remainder.
    fn add_txn(&mut self, request: &TxnRequest, ops_max: usize) -> Result<Txn, Error> {
        let ops = request.success.len().max(request.failure.len());
        let remaining = ops_max.checked_sub(ops.max(request.compare.len()));
        let remaining = remaining.ok_or(EtcdError::TooManyOps)?;
        let conditions = request.compare.iter().map(|it| self.add_condition(it));
        let conditions = conditions.collect::<Result<_, _>>()?;
        let mut branch = |ops: &[RequestOp]| -> Result<Vec<TxnOp>, Error> {
            ops.iter().map(|op| self.add_op(op, remaining)).collect()
        };
        Ok(Txn { conditions, then: branch(&request.success)?, or_else: branch(&request.failure)? })
    }

    fn add_access(&mut self, key: &[u8], range_end: &[u8]) -> Result<KeyRange, Error> {
        if key.is_empty() {
            return Err(EtcdError::EmptyKey.into());
        }
        let range = key_range(key, range_end);
        self.accesses += 1;
        if !range_end.is_empty() {
            self.scans.push(range.clone());
        }
        Ok(range)
    }

    fn add_condition(&mut self, compare: &Compare) -> Result<Condition, Error> {
        let KeyRange { start, end } = self.add_access(&compare.key, &compare.range_end)?;
        let unknown = |field: &str, value: i32, known: &str| {
            let message = format!("compare.{field}: {value} is unknown. Use {known}");
            Error::new(Code::InvalidArgument, message)
        };
        let operator = match CompareResult::try_from(compare.result) {
            Ok(CompareResult::Equal) => Operator::Equal,
            Ok(CompareResult::NotEqual) => Operator::NotEqual,
            Ok(CompareResult::Greater) => Operator::Greater,
            Ok(CompareResult::Less) => Operator::Less,
            Err(_) => return Err(unknown("result", compare.result, OPERATORS)),
        };
        let target = CompareTarget::try_from(compare.target);
        let target = target.map_err(|_| unknown("target", compare.target, TARGETS))?;
        // As in etcd, an operand that is missing or belongs to another target is zero or empty.
        let (mut number, mut value) = (0, Bytes::new());
        match (target, &compare.operand) {
            (CompareTarget::Version, Some(proto::Operand::Version(operand)))
            | (CompareTarget::Create, Some(proto::Operand::CreateRevision(operand)))
            | (CompareTarget::Mod, Some(proto::Operand::ModRevision(operand)))
            | (CompareTarget::Lease, Some(proto::Operand::Lease(operand))) => number = *operand,
            (CompareTarget::Value, Some(proto::Operand::Value(operand))) => value = operand.clone(),
            _ => {}
        }
        let operand = match target {
            CompareTarget::Version => Operand::Version(number),
            CompareTarget::Create => Operand::CreatedRevision(number),
            CompareTarget::Mod => Operand::Revision(number),
            CompareTarget::Lease => Operand::Session(number),
            CompareTarget::Value => Operand::Value(value),
        };
        Ok(Condition {
            key: start,
            predicate: Predicate::Compare(Comparison { end, operator, operand }),
        })
    }

    fn add_op(&mut self, op: &RequestOp, nested_ops_max: usize) -> Result<TxnOp, Error> {
        // etcd reports an empty operation with this error.
        Ok(match op.request.as_ref().ok_or(EtcdError::KeyNotFound)? {
            TxnRequestOp::Range(range) => {
                self.add_access(&range.key, &range.range_end)?;
                self.has_serializable_read |= range.serializable;
                self.has_linearizable_read |= !range.serializable;
                let query = range_query(range)?;
                self.has_past_read |= query.revision.is_some();
                self.reply_inputs.push(Access::Read(query.clone()));
                TxnOp::Range(query)
            }
            TxnRequestOp::Put(put) => {
                let key = put_key(put)?;
                let range = self.add_access(&key, &[])?;
                if put.prev_kv {
                    let previous = RangeQuery { limit: 1, ..RangeQuery::new(range) };
                    self.reply_inputs.push(Access::Read(previous));
                }
                self.reply_inputs.push(Access::Put(key.clone(), put.value.len()));
                TxnOp::Set {
                    key,
                    value: (!put.ignore_value).then(|| put.value.clone()),
                    session: match put.lease.cast_unsigned() {
                        0 if put.ignore_lease => Attachment::Unchanged,
                        0 => Attachment::Detached,
                        id if is_valid_session_id(id) => Attachment::Session(id),
                        _ => return Err(EtcdError::LeaseNotFound.into()),
                    },
                    return_previous: put.prev_kv,
                }
            }
            TxnRequestOp::DeleteRange(delete) => {
                if !delete.range_end.is_empty() {
                    let bounds = (delete.key.clone(), delete.range_end.clone());
                    self.range_deletes.push(bounds);
                }
                let range = self.add_access(&delete.key, &delete.range_end)?;
                if delete.prev_kv {
                    self.reply_inputs.push(Access::Read(RangeQuery::new(range.clone())));
                }
                self.reply_inputs.push(Access::Delete(range.clone()));
                TxnOp::DeleteRange { range, return_previous: delete.prev_kv }
            }
            TxnRequestOp::Txn(nested) => TxnOp::Txn(self.add_txn(nested, nested_ops_max)?),
        })
    }
}

fn operations(branch: &[RequestOp]) -> impl Iterator<Item = &TxnRequestOp> {
    branch.iter().filter_map(|op| op.request.as_ref())
}

/// The writes that a branch can make, including those of nested transactions.
#[derive(Default)]
struct Writes<'a> {
    puts: HashSet<&'a [u8]>,
    deletes: Vec<KeyRange>,
}

impl<'a> Writes<'a> {
    /// Collects the writes of `branch`, and fails if it could both put and write a key again.
    ///
    /// Like etcd, this accepts a put in a deleted range that has no upper bound, and a delete in a
    /// nested transaction that follows the nested transaction with the put.
    fn of(branch: &'a [RequestOp]) -> Result<Self, Error> {
        let mut writes = Self::default();
        for op in operations(branch) {
            if let TxnRequestOp::DeleteRange(delete) = op
                && delete.range_end != UNBOUNDED_END
            {
                writes.deletes.push(key_range(&delete.key, &delete.range_end));
            }
        }
        for op in operations(branch) {
            if let TxnRequestOp::Txn(nested) = op {
                // Only one of the two branches runs, so they may write the same key.
                let (then, or_else) = (Self::of(&nested.success)?, Self::of(&nested.failure)?);
                (then.puts.union(&or_else.puts)).try_for_each(|key| writes.add_put(key))?;
                writes.deletes.extend(then.deletes);
                writes.deletes.extend(or_else.deletes);
            }
        }
        for op in operations(branch) {
            if let TxnRequestOp::Put(put) = op {
                writes.add_put(&put.key)?;
            }
        }
        Ok(writes)
    }

    fn add_put(&mut self, key: &'a [u8]) -> Result<(), Error> {
        if !self.puts.insert(key) || self.deletes.iter().any(|range| range.contains(key)) {
            return Err(EtcdError::DuplicateKey.into());
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use hearthdb_etcd_api::Status;
    use hearthdb_etcd_api::proto::DeleteRangeRequest;

    use super::*;

    fn put(key: &'static str) -> TxnRequestOp {
        TxnRequestOp::Put(PutRequest { key: key.into(), ..PutRequest::default() })
    }

    fn delete(key: &'static str, range_end: &'static str) -> TxnRequestOp {
        TxnRequestOp::DeleteRange(DeleteRangeRequest {
            key: key.into(),
            range_end: range_end.into(),
            prev_kv: false,
        })
    }

    fn request(success: &[TxnRequestOp], failure: &[TxnRequestOp]) -> TxnRequest {
        let branch = |ops: &[TxnRequestOp]| {
            let requests = ops.iter().cloned().map(Some);
            requests.map(|request| RequestOp { request }).collect()
        };
        TxnRequest { compare: Vec::new(), success: branch(success), failure: branch(failure) }
    }

    #[test]
    fn validates_transactions_as_etcd_does() {
        use EtcdError::{DuplicateKey, EmptyKey, TooManyOps};
        let nested = |then: &[_], or_else: &[_]| TxnRequestOp::Txn(request(then, or_else));
        let deletes = |count| vec![delete("a", ""); count];
        let cases = [
            (vec![put("a"), put("b"), delete("c", "")], None),
            (vec![put("")], Some(EmptyKey)),
            (vec![delete("", "a")], Some(EmptyKey)),
            (vec![put("a"), put("a")], Some(DuplicateKey)),
            (vec![put("a"), delete("a", "")], Some(DuplicateKey)),
            (vec![delete("a", "c"), put("b")], Some(DuplicateKey)),
            (vec![delete("a", "\0"), put("b")], None),
            (vec![nested(&[put("a")], &[put("a")])], None),
            (vec![nested(&[put("a"), put("a")], &[])], Some(DuplicateKey)),
            (vec![nested(&[], &[put("a")]), put("a")], Some(DuplicateKey)),
            (deletes(128), None),
            (deletes(129), Some(TooManyOps)),
            (vec![nested(&deletes(127), &deletes(127))], None),
            (vec![nested(&deletes(128), &[])], Some(TooManyOps)),
        ];
        for (index, (ops, expected)) in cases.into_iter().enumerate() {
            for request in [request(&ops, &[]), request(&[], &ops)] {
                let status = txn(&request, 128).err().map(Status::from);
                assert_eq!(
                    status.as_ref().map(Status::message),
                    expected.map(|error| error.message()),
                    "case {index}"
                );
            }
        }
    }
}
