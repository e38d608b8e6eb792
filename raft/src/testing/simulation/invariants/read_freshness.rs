//! A linearizable read sees every write that was acknowledged before the read started.

use crate::testing::simulation::history::{ClientOp, HistoryEntry};
use crate::testing::simulation::invariants::Invariant;

#[derive(Default)]
pub(super) struct ReadFreshness;

impl Invariant for ReadFreshness {
    fn done(&mut self, done: &HistoryEntry) -> Result<(), String> {
        match &done.op {
            ClientOp::Read { key, revision, .. } if *revision < done.known_revision => {
                Err(format!(
                    "read freshness: {key} was read at revision {revision} after revision {} was \
                     acknowledged",
                    done.known_revision
                ))
            }
            _ => Ok(()),
        }
    }
}
