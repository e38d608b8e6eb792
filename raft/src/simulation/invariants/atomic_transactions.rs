//! A transaction is applied atomically and at most once, even without an idempotency key.

use hearthdb_state::state::contents::View;

use crate::simulation::history::{
    ClientOp, HistoryEntry, LINKED_COUNTERS, WriteFailure, read_label,
};
use crate::simulation::invariants::{Invariant, Verdict, held_if};

#[derive(Default)]
pub(super) struct AtomicTransactions {
    acknowledged: i64,
    /// Number of transactions that may have been applied, including the acknowledged ones.
    possibly_applied: i64,
}

impl Invariant for AtomicTransactions {
    fn check_operation(&mut self, entry: &HistoryEntry) -> Verdict {
        match entry.op {
            ClientOp::LinkedAddSent => self.possibly_applied += 1,
            ClientOp::LinkedAdd { result: Err(WriteFailure::NotApplied) } => {
                self.possibly_applied -= 1
            }
            ClientOp::LinkedAdd { result: Ok((sums, revision)) } => {
                self.acknowledged += 1;
                if sums != [sums[0]; 3] {
                    return Err(format!(
                        "atomic transactions: {LINKED_COUNTERS:?} are {sums:?} at revision \
                         {revision}"
                    ));
                }
            }
            _ => {}
        }
        Ok(held_if(matches!(entry.op, ClientOp::LinkedAdd { result: Ok(_) })))
    }

    fn check_final_state(&mut self, view: &View) -> Verdict {
        let sums = LINKED_COUNTERS.map(|key| {
            let sum = read_label(view, key).map(|(_, sum)| sum.parse::<i64>());
            sum.transpose().map(Option::unwrap_or_default)
        });
        match sums {
            [Ok(a), Ok(b), Ok(c)]
                if a == b && b == c && (self.acknowledged..=self.possibly_applied).contains(&a) =>
            {
                Ok(held_if(a > 0))
            }
            _ => Err(format!(
                "atomic transactions: {LINKED_COUNTERS:?} are {sums:?} after {} to {} additions",
                self.acknowledged, self.possibly_applied
            )),
        }
    }
}
