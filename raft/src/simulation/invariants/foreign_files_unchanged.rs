//! A process creates, changes and deletes no file in a directory of another cluster or node.

use crate::simulation::history::Observation;
use crate::simulation::invariants::Outcome::Skipped;
use crate::simulation::invariants::{Invariant, Verdict, held_if};

#[derive(Default)]
pub(super) struct ForeignFilesUnchanged;

impl Invariant for ForeignFilesUnchanged {
    fn check_observation(&mut self, node: &str, observation: &Observation) -> Verdict {
        let Observation::ForeignFiles { before, after } = observation else {
            return Ok(Skipped);
        };
        match before.keys().chain(after.keys()).find(|file| before.get(*file) != after.get(*file)) {
            Some(file) => {
                Err(format!("foreign files unchanged: {node} changed {}", file.display()))
            }
            None => Ok(held_if(!before.is_empty())),
        }
    }
}
