//! A linearizable read sees every write that was acknowledged before the read started.

use crate::simulation::history::{ClientOp, HistoryEntry};
use crate::simulation::invariants::Outcome::Skipped;
use crate::simulation::invariants::{Invariant, Verdict, held_if};

#[derive(Default)]
pub(super) struct ReadFreshness;

impl Invariant for ReadFreshness {
    fn check_operation(&mut self, entry: &HistoryEntry) -> Verdict {
        match &entry.op {
            ClientOp::Read { key, revision, .. } if *revision < entry.known_revision => {
                Err(format!(
                    "read freshness: {key} was read at revision {revision} after revision {} was \
                     acknowledged",
                    entry.known_revision
                ))
            }
            ClientOp::Read { .. } => Ok(held_if(entry.known_revision > 0)),
            _ => Ok(Skipped),
        }
    }
}
