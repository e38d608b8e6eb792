//! An open watcher either stays up to date or is closed.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::simulation::history::{ClientOp, HistoryEntry};
use crate::simulation::invariants::{Invariant, Verdict, held_if};

/// Maximum lag of a watcher: six election timeouts for a staleness check to fail, plus a margin for
/// the previous check.
const STALENESS_MAX: Duration = Duration::from_millis(4500);

#[derive(Default)]
pub(super) struct WatchesAreCurrent {
    /// The time at which each revision was first reported to a client.
    acknowledged_at: BTreeMap<u64, Duration>,
}

impl Invariant for WatchesAreCurrent {
    fn check_operation(&mut self, entry: &HistoryEntry) -> Verdict {
        self.acknowledged_at.entry(entry.op.revision()).or_insert(entry.ended);
        if let ClientOp::Watching { position } = entry.op
            && let Some((missing, since)) = self.acknowledged_at.range(position + 1..).next()
            && entry.ended > *since + STALENESS_MAX
        {
            return Err(format!(
                "watches are current: revision {missing} is missing after {:?}",
                entry.ended - *since
            ));
        }
        Ok(held_if(matches!(entry.op, ClientOp::Watching { position: 1.. })))
    }
}
