//! Transactions take effect one at a time, each between its start and its acknowledgement.

use std::collections::BTreeMap;

use hearthdb_state::state::contents::View;

use crate::simulation::history::{ClientOp, HistoryEntry};
use crate::simulation::invariants::Outcome::Skipped;
use crate::simulation::invariants::{Invariant, Verdict, held_if};
use crate::simulation::list_append::{self, Operation, Outcome, Transaction};

#[derive(Default)]
pub(super) struct StrictSerializability {
    history: BTreeMap<u64, Transaction>,
}

impl StrictSerializability {
    fn check(&self) -> Verdict {
        let history: Vec<_> = self.history.values().cloned().collect();
        list_append::check(&history).map_err(|it| format!("strict serializability: {it}"))?;
        let committed = history.iter().filter(|it| it.outcome == Outcome::Committed);
        let mut operations = committed.flat_map(|it| &it.operations);
        Ok(held_if(operations.any(|it| matches!(it, Operation::Append { .. }))))
    }
}

impl Invariant for StrictSerializability {
    fn check_operation(&mut self, entry: &HistoryEntry) -> Verdict {
        let ClientOp::Transacted { id, transaction } = &entry.op else { return Ok(Skipped) };
        let is_new = self.history.insert(*id, transaction.clone()).is_none();
        // Not every run reaches a final state.
        if is_new && id.is_multiple_of(64) { self.check() } else { Ok(Skipped) }
    }

    fn check_final_state(&mut self, _view: &View) -> Verdict {
        self.check()
    }
}
