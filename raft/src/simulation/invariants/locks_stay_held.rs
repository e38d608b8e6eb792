//! A granted lock stays held until its holder releases it or its session ends, and a cancelled wait
//! is never granted.

use crate::simulation::history::{ClientOp, HistoryEntry};
use crate::simulation::invariants::Outcome::Skipped;
use crate::simulation::invariants::{Invariant, Verdict, held_if};

#[derive(Default)]
pub(super) struct LocksStayHeld;

impl Invariant for LocksStayHeld {
    fn check_operation(&mut self, entry: &HistoryEntry) -> Verdict {
        match entry.op {
            ClientOp::AbandonedWait {
                token,
                was_granted: true,
                granted: None | Some(false),
                ..
            } => Err(format!("locks stay held: holder {token} lost its lock without releasing it")),
            ClientOp::AbandonedWait { token, cancelled: true, granted: Some(_), .. } => {
                Err(format!("locks stay held: wait {token} was cancelled but is still queued"))
            }
            ClientOp::AbandonedWait { was_granted, cancelled, .. } => {
                Ok(held_if(was_granted || cancelled))
            }
            _ => Ok(Skipped),
        }
    }
}
