//! Evaluates the conditions of a transaction. All of them, including those of nested transactions,
//! see the state before the transaction, so its path is known before anything changes.

use crate::command::key::KeyRange;
use crate::command::op::{Condition, PREFIX_KEYS_MAX, Predicate, Txn, TxnOp};
use crate::command::query::{Comparison, Operand, Operator};
use crate::command::reply::{TxnReply, TxnResult};
use crate::state::contents::State;
use crate::state::history::Changes;
use crate::state::record::Record;
use crate::state::txn_budget::{Failure, TxnBudget};

/// The branches that the conditions of a transaction select.
#[derive(Default)]
pub(super) struct Path<'a> {
    /// Whether the conditions held, for each transaction in the order in which it is entered.
    outcomes: Vec<bool>,
    /// The operations other than transactions, in order. Each has the index of the operation in the
    /// outermost branch that contains it.
    pub(super) ops: Vec<(u32, &'a TxnOp)>,
}

impl Path<'_> {
    /// Returns whether the outermost conditions held.
    pub(super) fn succeeded(&self) -> bool {
        self.outcomes.first() == Some(&true)
    }

    /// Arranges the results of [`Path::ops`] in the shape of `txn`.
    pub(super) fn reply(&self, txn: &Txn, results: Vec<TxnResult>) -> TxnReply {
        if let [succeeded] = self.outcomes[..] {
            return TxnReply { succeeded, results };
        }
        let outcomes = &mut self.outcomes.iter().copied();
        nest(txn, outcomes, &mut results.into_iter())
    }
}

fn nest(
    txn: &Txn,
    outcomes: &mut impl Iterator<Item = bool>,
    results: &mut impl Iterator<Item = TxnResult>,
) -> TxnReply {
    let succeeded = outcomes.next() == Some(true);
    let results = txn.branch(succeeded).iter().filter_map(|op| match op {
        TxnOp::Txn(nested) => Some(TxnResult::Txn(nest(nested, outcomes, results))),
        _ => results.next(),
    });
    TxnReply { succeeded, results: results.collect() }
}

impl State {
    /// Adds the selected branch of `txn` to `path`. `outer_index` is `None` for the outermost
    /// transaction.
    pub(super) fn extend_path<'a>(
        &self,
        changes: &Changes,
        path: &mut Path<'a>,
        txn: &'a Txn,
        outer_index: Option<u32>,
        budget: &mut TxnBudget,
    ) -> Result<(), Failure> {
        let mut succeeded = true;
        for condition in &txn.conditions {
            succeeded = succeeded && self.condition_holds(changes, condition, budget)?;
        }
        path.outcomes.push(succeeded);
        for (index, op) in (0..).zip(txn.branch(succeeded)) {
            let index = outer_index.unwrap_or(index);
            match op {
                TxnOp::Txn(nested) => {
                    self.extend_path(changes, path, nested, Some(index), budget)?
                }
                _ => path.ops.push((index, op)),
            }
        }
        Ok(())
    }

    /// Returns the operations that `txn` would apply, or those of all branches if that cannot be
    /// decided without disk I/O.
    pub(super) fn expected_ops<'a>(&self, txn: &'a Txn) -> Vec<&'a TxnOp> {
        let (mut path, mut budget) = (Path::default(), TxnBudget::in_memory(PREFIX_KEYS_MAX, 0));
        match self.extend_path(&Changes::default(), &mut path, txn, None, &mut budget) {
            Ok(()) => path.ops.into_iter().map(|(_, op)| op).collect(),
            Err(_) => txn.all_ops(),
        }
    }

    fn condition_holds(
        &self,
        changes: &Changes,
        condition @ Condition { key, predicate }: &Condition,
        budget: &mut TxnBudget,
    ) -> Result<bool, Failure> {
        Ok(match predicate {
            Predicate::Precondition(precondition) => {
                self.precondition_holds(precondition, self.get(key).map(|record| record.revision))
            }
            Predicate::Value(value) => match self.get(key) {
                Some(record) => {
                    self.compare_value(changes, record, Operator::Equal, value, budget)?
                }
                None => false,
            },
            Predicate::Version(version) => {
                self.get(key).map_or(0, |record| record.version()) == *version
            }
            Predicate::Unchanged { revision, count, .. } => {
                self.is_unchanged(&condition.range(), *revision, *count)
            }
            Predicate::IndexUnchanged { index, end, revision, count } => {
                let range = KeyRange { start: key.clone(), end: end.clone() };
                self.is_index_unchanged(index, &range, *revision, *count)
                    || self.is_successor_unchanged(index, &range, *revision, *count)
            }
            Predicate::Compare(comparison) => {
                let mut is_empty = true;
                for record in self.client_keys(&condition.range()) {
                    budget.visit_key()?;
                    if !self.compare(changes, Some(record), comparison, budget)? {
                        return Ok(false);
                    }
                    is_empty = false;
                }
                !is_empty || self.compare(changes, None, comparison, budget)?
            }
        })
    }

    fn compare(
        &self,
        changes: &Changes,
        record: Option<&Record>,
        comparison: &Comparison,
        budget: &mut TxnBudget,
    ) -> Result<bool, Failure> {
        let operator = comparison.operator;
        let (field, operand) = match &comparison.operand {
            Operand::Version(operand) => (record.map(|record| record.version()), operand),
            Operand::CreatedRevision(operand) => {
                (record.map(|record| record.created_revision()), operand)
            }
            Operand::Revision(operand) => (record.map(|record| record.revision), operand),
            Operand::Session(operand) => (record.and_then(|record| record.session()), operand),
            Operand::Value(operand) => {
                let compare = |it| self.compare_value(changes, it, operator, operand, budget);
                return record.map_or(Ok(false), compare);
            }
        };
        Ok(operator.accepts(field.unwrap_or(0).cast_signed().cmp(operand)))
    }

    fn compare_value(
        &self,
        changes: &Changes,
        record: &Record,
        operator: Operator,
        operand: &[u8],
        budget: &mut TxnBudget,
    ) -> Result<bool, Failure> {
        let Some(stored) = record.stored_value() else {
            return Ok(operator.accepts(record.inline_value().cmp(&Some(operand))));
        };
        let needs_order = matches!(operator, Operator::Greater | Operator::Less);
        if needs_order || record.value_bytes() == operand.len() {
            budget.read_stored_bytes(record.value_bytes())?;
        }
        // An equal digest proves nothing. It is not cryptographic, so a client could construct a
        // collision.
        let matches = stored.matches(operand);
        if !needs_order && (!matches || changes.reads.trusts_digests) {
            return Ok(matches == (operator == Operator::Equal));
        }
        let value = self.value_of(changes, record)?;
        Ok(operator.accepts(value[..].cmp(operand)))
    }
}
