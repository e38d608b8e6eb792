//! Tells the proposer and the apply loop that this node is short of memory.
//!
//! [`crate::store::maintenance::defragmenter`] decides when it is.

use std::sync::atomic::{AtomicBool, Ordering};

use hearthdb_state::command::DecodedCommand;
use hearthdb_state::command::op::Op;
use hearthdb_state::state::indexes::Indexes;
use hearthdb_state::state::memory_growth::growth_bytes;
use tokio::sync::watch;

/// This node's shortage of memory, if it has one.
#[derive(Default)]
pub(crate) struct MemoryPressure {
    is_short: AtomicBool,
    are_writes_paused: watch::Sender<bool>,
}

impl MemoryPressure {
    /// Returns whether the state may take more than its share, and the process is near its limit.
    pub(crate) fn is_short(&self) -> bool {
        self.is_short.load(Ordering::Relaxed)
    }

    /// Returns the previous value.
    pub(crate) fn set_short(&self, is_short: bool) -> bool {
        self.is_short.swap(is_short, Ordering::Relaxed)
    }

    /// Sets whether memory must be returned before more values are written.
    pub(crate) fn set_writes_paused(&self, is_paused: bool) {
        self.are_writes_paused.send_if_modified(|it| std::mem::replace(it, is_paused) != is_paused);
    }

    /// Returns whether `op` is one of the writes that are paused.
    pub(crate) fn is_paused(&self, op: &Op) -> bool {
        self.is_short() && *self.are_writes_paused.borrow() && allocates(op)
    }

    /// Waits until `commands` may be applied. Deletes always may.
    pub(crate) async fn admit(&self, commands: &[DecodedCommand]) {
        if commands.iter().any(|command| self.is_paused(&command.op)) {
            // The sender lives in `self`.
            drop(self.are_writes_paused.subscribe().wait_for(|is_paused| !is_paused).await);
        }
    }
}

/// Returns whether `op` may allocate items. Even an overwrite does, and may not use the hole that it leaves.
fn allocates(op: &Op) -> bool {
    matches!(op, Op::AdvanceIndex { .. }) || growth_bytes(op, &Indexes::default(), None) > 0
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;
    use crate::testing::fixtures::{age, plain, put, txn_delete, txn_of, txn_put};

    #[test]
    fn pause_delays_writes_but_no_deletes() {
        let pressure = MemoryPressure::default();
        pressure.set_short(true);
        for (op, waits) in [
            (put("k", b""), true),
            (age("n", 1), true),
            (txn_of([txn_delete("k"), txn_put("l", "")]), true),
            (Op::delete("k"), false),
            (Op::DeletePrefix { prefix: "k".into() }, false),
            (txn_of([txn_delete("k")]), false),
        ] {
            let commands = [plain(&op).decode().unwrap()];
            pressure.set_writes_paused(true);
            let mut admission = Box::pin(pressure.admit(&commands));
            assert_eq!((&mut admission).now_or_never().is_none(), waits, "{op:?}");
            pressure.set_writes_paused(false);
            assert!(!waits || admission.now_or_never().is_some());
        }
    }
}
