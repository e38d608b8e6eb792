//! An open watcher either stays up to date or is closed.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::testing::simulation::history::{ClientOp, HistoryEntry};
use crate::testing::simulation::invariants::Invariant;

/// Maximum lag of a watcher: six election timeouts for a freshness proof to fail, plus a margin for
/// the previous proof.
const STALE_MAX: Duration = Duration::from_millis(4500);

#[derive(Default)]
pub(super) struct WatchesAreCurrent {
    /// The time at which each revision was first reported to a client.
    acknowledged: BTreeMap<u64, Duration>,
}

impl Invariant for WatchesAreCurrent {
    fn done(&mut self, done: &HistoryEntry) -> Result<(), String> {
        self.acknowledged
            .entry(done.op.revision())
            .or_insert(done.ended);
        if let ClientOp::Watching { position } = done.op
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
