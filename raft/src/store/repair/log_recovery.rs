//! Keeps the log's metadata durable, and follows the refill of a log that has
//! [lost entries](hearthdb_storage::log::lost_entries::LostEntries).

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use hearthdb_io::threads::blocking::blocking;
use hearthdb_storage::checkpoint::Checkpoints;
use hearthdb_storage::log::LogStore;
use hearthdb_storage::spare::SpareFiles;
use tokio::time::{Instant, sleep};

use crate::consensus::election_gate::{ElectionBlocker, ElectionGate};
use crate::consensus::state_machine::StateHandle;
use crate::consensus::state_machine::no_state;

/// Interval between syncs of the metadata, and so its maximum age after a power loss.
const METADATA_SYNC_INTERVAL: Duration = Duration::from_secs(1);
const REFILL_CHECK_INTERVAL: Duration = Duration::from_millis(50);
const WAIT_LOG_INTERVAL: Duration = Duration::from_secs(10);

/// Syncs the metadata while the log is being written. The log itself reports a failure.
pub(crate) async fn sync_metadata(log: LogStore) {
    let mut synced_count = 0;
    loop {
        sleep(METADATA_SYNC_INTERVAL).await;
        let (count, log) = (log.synced_group_count(), log.clone());
        if count != synced_count && blocking(move || log.sync_metadata()).await.is_ok() {
            synced_count = count;
        }
    }
}

/// Waits until the log is complete, then lets the node campaign and deletes the damaged segments.
pub(crate) async fn await_refill(
    log: LogStore,
    elections: Arc<ElectionGate>,
    state: StateHandle,
    checkpoints: Arc<Checkpoints>,
    data_dir: PathBuf,
) {
    let mut last_message: Option<Instant> = None;
    while let Some(lost) = log.lost_entries() {
        if last_message.is_none_or(|at| at.elapsed() >= WAIT_LOG_INTERVAL) {
            last_message = Some(Instant::now());
            tracing::error!(
                "{lost}; waiting for a leader that has them. Start and connect all other members. \
                 If they still elect no leader, run `hearth cluster recover` on the node with the \
                 most recent log, or restore a backup"
            );
        }
        sleep(REFILL_CHECK_INTERVAL).await;
    }
    elections.unblock(ElectionBlocker::LostEntries);
    if last_message.is_some() {
        checkpoints.record_repair("log");
    }
    let removed = blocking(move || {
        log.remove_damaged_segments(|| {
            SpareFiles::new(&data_dir).save_from_log(&log, &*state.view().ok_or_else(no_state)?)
        })
    });
    if let Err(error) = removed.await.map_err(std::io::Error::other).flatten() {
        tracing::warn!(%error, "failed to remove the damaged log segments");
    }
}
