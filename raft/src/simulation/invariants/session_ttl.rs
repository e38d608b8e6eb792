//! A renewed session stays alive for its full TTL, even across leader changes.

use crate::simulation::history::{ClientOp, HistoryEntry};
use crate::simulation::invariants::Outcome::Skipped;
use crate::simulation::invariants::{Invariant, Verdict, held_if};

#[derive(Default)]
pub(super) struct SessionTtl;

impl Invariant for SessionTtl {
    fn check_operation(&mut self, entry: &HistoryEntry) -> Verdict {
        match &entry.op {
            ClientOp::Renewed { session, earliest_expiry: until, is_alive: false }
                if entry.ended < *until =>
            {
                Err(format!(
                    "session TTL: {session} expired at least {:?} early",
                    *until - entry.ended
                ))
            }
            ClientOp::Renewed { earliest_expiry, .. } => {
                Ok(held_if(entry.ended < *earliest_expiry))
            }
            _ => Ok(Skipped),
        }
    }
}
