//! A node that replaces a member is ready only once that member's removal is committed. Before
//! that, replacing the next disk can lose the quorum for good.

use crate::simulation::history::Observation;
use crate::simulation::invariants::Outcome::{Held, Skipped};
use crate::simulation::invariants::{Invariant, Verdict};

#[derive(Default)]
pub(super) struct ReadyWhenReplaced;

impl Invariant for ReadyWhenReplaced {
    fn check_observation(&mut self, node: &str, observation: &Observation) -> Verdict {
        match observation {
            Observation::ReplacementReady { is_committed: true } => Ok(Held),
            Observation::ReplacementReady { .. } => {
                Err(format!("ready when replaced: {node} is ready, but its old ID is a member"))
            }
            _ => Ok(Skipped),
        }
    }
}
