//! Aborts the backups, streams and hash checks whose [views](hearthdb_storage::held_views) keep more memory than
//! the node has to spare.

use std::time::Duration;

use hearthdb_io::threads::blocking::blocking;
use hearthdb_state::state::contents::State;
use hearthdb_state::state::memory;
use tokio::time::Instant;

use crate::consensus::state_machine::StateHandle;

const CHECK_INTERVAL_MIN: Duration = Duration::from_millis(250);
/// A check scans the views, so the next one waits this many times as long as it took.
const PAUSE_FACTOR: u32 = 4;

/// Runs until the runtime shuts down.
pub(crate) async fn limit(state: StateHandle, memory_bytes_max: u64) {
    loop {
        state.held_views().wait_for_view().await;
        let started = Instant::now();
        let (used_bytes, _) = state.memory_usage();
        let spare_bytes = memory::spare_bytes(memory_bytes_max, used_bytes);
        if state.held_views().bytes_max() > spare_bytes {
            let state = state.clone();
            let check = move || {
                if let Some(current) = state.with_state(State::clone) {
                    state.held_views().abort_excess(&current, spare_bytes);
                }
            };
            match blocking(check).await {
                Ok(()) => {}
                Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
                // The runtime is shutting down.
                Err(_) => return,
            }
        }
        tokio::time::sleep(CHECK_INTERVAL_MIN.max(PAUSE_FACTOR * started.elapsed())).await;
    }
}
