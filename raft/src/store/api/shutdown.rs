//! Stops the store: leadership transfer, draining and the final checkpoint.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use hearthdb_io::threads::blocking::blocking;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use crate::consensus::election_gate::ElectionBlocker;
use crate::store::RaftStore;
use crate::store::errors::CloseError;
use crate::store::leadership_transfer::LeadershipTransfer;

/// Maximum time that a closing store waits for forwarded writes to complete.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum time to wait for aborted tasks. It is short, because they can only cause a log message.
const ABORT_TIMEOUT: Duration = Duration::from_millis(250);

impl RaftStore {
    /// Waits until the local Raft instance fails, for example because of a disk failure, and
    /// returns the reason. The node must then stop. Never resolves after [`RaftStore::close`].
    pub async fn wait_for_failure(&self) -> String {
        match self.failure.clone().wait_for(Option::is_some).await {
            Ok(reason) => reason.clone().unwrap_or_default(),
            // The monitoring task observed a clean shutdown.
            Err(_) => std::future::pending().await,
        }
    }

    /// If this node is the leader, transfers leadership to the most up-to-date voter and waits for
    /// completion, with a timeout. This prepares for shutdown: the node never campaigns again.
    pub fn transfer_leadership(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let (peers, leadership) =
                (Arc::clone(&self.router.peers), self.router.leadership.clone());
            self.membership.election_gate().block(ElectionBlocker::Shutdown);
            LeadershipTransfer::new(self.raft.clone(), peers, leadership)
                .transfer_and_wait(&self.router)
                .await;
        })
    }

    /// Shuts the store down within `timeout`. Writes a final checkpoint, so that the next startup
    /// is fast and sled holds all of a small index, and closes everything. Call this after
    /// [`RaftStore::transfer_leadership`] and after the last request has completed.
    ///
    /// # Errors
    /// Returns [`CloseError`] if the disk is stalled or too slow. The process should then exit
    /// without dropping the store, because dropping it also waits for the disk.
    pub fn close(&self, timeout: Duration) -> BoxFuture<'_, Result<(), CloseError>> {
        Box::pin(async move {
            let deadline = Instant::now() + timeout;
            let timed_out = |waiting_for| move |_| CloseError { waiting_for, timeout };
            // Drain the writes that peers forwarded before they learned of the new leader. Otherwise,
            // their clients would never learn the outcome.
            self.stopping.send_replace(true);
            let drained = self.stopping.closed();
            if tokio::time::timeout(DRAIN_TIMEOUT.min(timeout / 2), drained).await.is_err() {
                tracing::warn!("forwarded writes are still in flight at shutdown; aborting them");
            }
            // Stop serving peers, so that they notice immediately. openraft also reports an error for
            // any request after its shutdown.
            self.tasks.iter().for_each(JoinHandle::abort);
            // An aborted task runs until its next await, and may still call Raft.
            let abort_deadline = deadline.min(Instant::now() + ABORT_TIMEOUT);
            while !self.tasks.iter().all(JoinHandle::is_finished) && Instant::now() < abort_deadline
            {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
            // Stop throttling checkpoints, including the one in progress, which Raft waits for.
            self.checkpoints.unthrottle_permanently();
            self.data_dir.stop_waiting();
            let stopped = tokio::time::timeout_at(deadline, self.raft.try_shutdown()).await;
            if let Err(error) = stopped.map_err(timed_out("Raft to stop"))? {
                tracing::warn!(%error, "Raft did not stop cleanly");
            }
            let final_checkpoint = async {
                self.data_dir.check_in_place(Some(self.identity.cluster_id)).await?;
                let Some(frozen) = self.state.freeze()? else { return Ok(()) };
                self.checkpoints.write(frozen).await.map(drop)
            };
            let written = tokio::time::timeout_at(deadline, final_checkpoint).await;
            if let Err(error) = written.map_err(timed_out("the final checkpoint"))? {
                tracing::warn!(
                    %error,
                    "the final checkpoint failed; the missing changes remain in the log"
                );
            }
            // openraft's tasks can outlive its shutdown by seconds, and must not write anything then.
            let checkpoints = Arc::clone(&self.checkpoints);
            let log = self.log.clone();
            let data_dir = Arc::clone(&self.data_dir);
            let closing = blocking(move || {
                checkpoints.close();
                if let Err(error) = data_dir.replace_running(false).and(log.mark_closed()) {
                    tracing::warn!(%error, "failed to record that the log was closed");
                }
            });
            let closed = tokio::time::timeout_at(deadline, closing).await;
            if let Err(error) = closed.map_err(timed_out("the checkpoint storage to close"))? {
                tracing::warn!(%error, "failed to close the checkpoint storage");
            }
            Ok(())
        })
    }
}
