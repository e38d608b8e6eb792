//! Durability: acknowledged writes are present, and rejected writes never are.

use std::collections::{BTreeMap, BTreeSet};

use crate::simulation::history::{ClientOp, HistoryEntry, WriteFailure};
use crate::simulation::invariants::Outcome::{Held, Skipped};
use crate::simulation::invariants::{Invariant, Verdict};

#[derive(Default)]
pub(super) struct Durability {
    /// The acknowledged values, by key and revision.
    acknowledged: BTreeMap<String, BTreeMap<u64, String>>,
    rejected: BTreeSet<String>,
}

impl Durability {
    /// Checks the value that a state at `revision` holds for `key`.
    fn check(&self, key: &str, revision: u64, found: Option<&(u64, String)>) -> Verdict {
        if let Some((_, value)) = found.filter(|(_, value)| self.rejected.contains(value)) {
            return Err(format!("durability: {key} is {value}, but that write was rejected"));
        }
        if let Some((written, _)) = found.filter(|(written, _)| *written > revision) {
            return Err(format!(
                "durability: a read of {key} at revision {revision} found revision {written}"
            ));
        }
        let last =
            self.acknowledged.get(key).and_then(|values| values.range(..=revision).next_back());
        let Some((written, value)) = last else {
            return Ok(Skipped);
        };
        match found {
            // A later write whose outcome its client does not know.
            Some((found, _)) if found > written => Ok(Held),
            Some((found, actual)) if found == written && actual == value => Ok(Held),
            _ => Err(format!(
                "durability: {key} was set to {value} at revision {written}, but is {found:?} at \
                 revision {revision}"
            )),
        }
    }
}

impl Invariant for Durability {
    fn check_operation(&mut self, entry: &HistoryEntry) -> Verdict {
        match &entry.op {
            ClientOp::Put { key, value, result: Ok(revision) } => {
                let before = self
                    .acknowledged
                    .entry(key.clone())
                    .or_default()
                    .insert(*revision, value.clone());
                before.map_or(Ok(Skipped), |before| {
                    Err(format!("durability: {value} and {before} both have revision {revision}"))
                })
            }
            ClientOp::Put { value, result: Err(WriteFailure::NotApplied), .. } => {
                self.rejected.insert(value.clone());
                Ok(Skipped)
            }
            ClientOp::Read { key, revision, found }
            | ClientOp::HistoricalRead { key, revision, found } => {
                self.check(key, *revision, found.as_ref())
            }
            _ => Ok(Skipped),
        }
    }
}
