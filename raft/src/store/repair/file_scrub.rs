//! Finds corruption in the files that only a restart reads, while the node can still replace them
//! from memory: the manifest, the bases, the journals and the log.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use hearthdb_io::threads::background;
use hearthdb_io::threads::throttle::{Throttle, ThrottleControl};
use hearthdb_storage::checkpoint::Checkpoints;
use hearthdb_storage::log::LogStore;
use hearthdb_storage::spare::SpareFiles;

use crate::consensus::state_machine::no_state;
use crate::consensus::state_machine::{Raft, StateHandle};

/// Interval between requests for the checkpoint that replaces a corrupt log segment.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// Verifies and repairs those files.
#[derive(Clone)]
pub(crate) struct FileScrubber {
    pub(crate) raft: Raft,
    pub(crate) log: LogStore,
    pub(crate) state: StateHandle,
    pub(crate) checkpoints: Arc<Checkpoints>,
    pub(crate) spares: SpareFiles,
}

impl FileScrubber {
    /// Verifies the files whenever a read finds a damaged log entry.
    pub(crate) async fn scrub_after_failed_reads(self) {
        loop {
            self.log.damage_found().await;
            self.scrub().await;
        }
    }

    /// Verifies the files once, and replaces a corrupt log.
    pub(super) async fn scrub(&self) {
        if let Err(error) = self.try_scrub().await {
            tracing::warn!(%error, "failed to verify the checkpoint and the log");
        }
    }

    async fn try_scrub(&self) -> io::Result<()> {
        let Self { raft, log, state, checkpoints, spares } = self.clone();
        let files = (log.clone(), Arc::clone(&checkpoints));
        let scrubbed = background::run("scrub", move || {
            let ((log, checkpoints), throttle_control) = (files, ThrottleControl::default());
            let mut throttle = Throttle::new(&throttle_control);
            // `checkpoint_schedule` repairs what this finds.
            checkpoints.scrub(|| throttle.pause())?;
            let damage = log.scrub(|| throttle.pause())?;
            if damage.is_some() {
                spares.save_from_log(&log, &*state.view().ok_or_else(no_state)?)?;
            }
            Ok(damage)
        });
        let Some(error) = scrubbed.await? else {
            return Ok(());
        };
        tracing::error!(error, "the log is corrupt; replacing it with a checkpoint");
        let last_index = log.start_new_segment().await?;
        // The entries cannot be rewritten, but they are not needed once a checkpoint includes them.
        while log.last_purged_log_id().map_or(0, |id| id.index) < last_index {
            if checkpoints.last_position().index() < last_index {
                raft.trigger().snapshot().await.map_err(io::Error::other)?;
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
        log.remove_purged_segments().await?;
        checkpoints.record_repair("log");
        Ok(())
    }
}
