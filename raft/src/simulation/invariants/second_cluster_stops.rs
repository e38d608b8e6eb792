//! A cluster that formed unattended stops, and keeps its files, if a member of an older cluster
//! calls it in its first hour. A later call does not stop it.

use crate::simulation::history::Observation;
use crate::simulation::invariants::Outcome::{Held, Skipped};
use crate::simulation::invariants::{Invariant, Verdict};

#[derive(Default)]
pub(super) struct SecondClusterStops;

impl Invariant for SecondClusterStops {
    fn check_observation(&mut self, node: &str, observation: &Observation) -> Verdict {
        match observation {
            Observation::CalledByOlderCluster { is_superseded: false, .. } => {
                Err(format!("second cluster stops: {node} ignores the older cluster"))
            }
            Observation::CalledByOlderCluster { has_data: false, .. } => {
                Err(format!("second cluster stops: {node} did not keep its data"))
            }
            Observation::CalledByOlderCluster { .. } => Ok(Held),
            Observation::CalledAfterFirstHour { has_exited: true } => {
                Err(format!("second cluster stops: {node} stopped after its first hour"))
            }
            _ => Ok(Skipped),
        }
    }
}
