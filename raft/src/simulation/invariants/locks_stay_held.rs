//! A granted lock stays held until its holder releases it or its session ends, and a cancelled wait
//! is never granted.

use crate::simulation::history::{ClientOp, HistoryEntry};
use crate::simulation::invariants::Invariant;

#[derive(Default)]
pub(super) struct LocksStayHeld;

impl Invariant for LocksStayHeld {
    fn check_operation(&mut self, entry: &HistoryEntry) -> Result<(), String> {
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
            _ => Ok(()),
        }
    }
}
