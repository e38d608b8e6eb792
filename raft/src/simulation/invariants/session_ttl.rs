//! A renewed session stays alive for its full TTL, even across leader changes.

use crate::simulation::history::{ClientOp, HistoryEntry};
use crate::simulation::invariants::Invariant;

#[derive(Default)]
pub(super) struct SessionTtl;

impl Invariant for SessionTtl {
    fn check_operation(&mut self, entry: &HistoryEntry) -> Result<(), String> {
        match &entry.op {
            ClientOp::Renewed { session, earliest_expiry: until, is_alive: false }
                if entry.ended < *until =>
            {
                Err(format!(
                    "session TTL: {session} expired at least {:?} early",
                    *until - entry.ended
                ))
            }
            _ => Ok(()),
        }
    }
}
