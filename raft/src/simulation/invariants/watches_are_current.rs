//! An open watcher is current, or it ends.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::simulation::history::{Done, What};
use crate::simulation::invariants::Invariant;

/// Six election timeouts until a proof has failed, and a margin for the duration of the previous proof.
const STALE_MAX: Duration = Duration::from_millis(4500);

#[derive(Default)]
pub(super) struct WatchesAreCurrent {
    /// The time at which each revision was first reported to a client.
    acknowledged: BTreeMap<u64, Duration>,
}

impl Invariant for WatchesAreCurrent {
    fn done(&mut self, done: &Done) -> Result<(), String> {
        self.acknowledged.entry(done.what.revision()).or_insert(done.ended);
        if let What::Watching { position } = done.what
            && let Some((missing, since)) = self.acknowledged.range(position + 1..).next()
            && done.ended - *since > STALE_MAX
        {
            return Err(format!(
                "watches are current: revision {missing} is missing after {:?}",
                done.ended - *since
            ));
        }
        Ok(())
    }
}
