//! A renewed session lives for its full TTL, even across leader changes.

use crate::testing::simulation::history::{ClientOp, HistoryEntry};
use crate::testing::simulation::invariants::Invariant;

#[derive(Default)]
pub(super) struct SessionTtl;

impl Invariant for SessionTtl {
    fn done(&mut self, done: &HistoryEntry) -> Result<(), String> {
        match &done.op {
            ClientOp::Renewed {
                session,
                until,
                is_alive: false,
            } if done.ended < *until => Err(format!(
                "session TTL: {session} expired at least {:?} early",
                *until - done.ended
            )),
            _ => Ok(()),
        }
    }
}
