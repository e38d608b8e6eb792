//! A write with an idempotency key is applied once, however often it is sent.

use std::collections::BTreeMap;

use hearthdb_state::state::contents::View;

use crate::simulation::history::{ClientOp, HistoryEntry, read_label};
use crate::simulation::invariants::Outcome::{Held, Skipped};
use crate::simulation::invariants::{Invariant, Verdict, held_if};

#[derive(Default)]
pub(super) struct AppliedOnce {
    /// Number of acknowledged increments per counter. One more may be in flight.
    counters: BTreeMap<String, i64>,
}

impl Invariant for AppliedOnce {
    fn check_operation(&mut self, entry: &HistoryEntry) -> Verdict {
        let ClientOp::Incremented { counter, increment_count: done, sum, .. } = &entry.op else {
            return Ok(Skipped);
        };
        self.counters.insert(counter.clone(), *done);
        if sum == done {
            Ok(Held)
        } else {
            Err(format!(
                "applied once: {counter} was incremented {done} times, but its value is {sum}"
            ))
        }
    }

    fn check_final_state(&mut self, view: &View) -> Verdict {
        for (counter, done) in &self.counters {
            let sum = read_label(view, counter).map(|(_, sum)| sum);
            if ![*done, done + 1].map(|sum| Some(sum.to_string())).contains(&sum) {
                return Err(format!(
                    "applied once: {counter} was incremented {done} times, but its value is {sum:?}"
                ));
            }
        }
        Ok(held_if(!self.counters.is_empty()))
    }
}
