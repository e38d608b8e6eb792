//! Observes the checkpoints of nodes through their metrics.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use parking_lot::Mutex;
use tokio::task::JoinSet;

use crate::http::{Client, metric_sum};
use crate::wait;

/// Interval between metric scrapes.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Records the checkpoints of a set of nodes until it is dropped.
#[derive(Debug)]
pub struct CheckpointMonitor {
    clients: Vec<Client>,
    completed: Arc<Mutex<Vec<Duration>>>,
    _pollers: JoinSet<()>,
}

impl CheckpointMonitor {
    /// Starts monitoring the nodes of `clients`.
    #[must_use]
    pub fn start(clients: &[Client]) -> Self {
        let completed = Arc::new(Mutex::new(Vec::new()));
        let mut pollers = JoinSet::new();
        for client in clients {
            pollers.spawn(poll_metrics(client.clone(), Arc::clone(&completed)));
        }
        Self { clients: clients.to_vec(), completed, _pollers: pollers }
    }

    /// Returns the durations of all checkpoints that have completed so far.
    #[must_use]
    pub fn completed(&self) -> Vec<Duration> {
        self.completed.lock().clone()
    }

    /// Waits until every node has a checkpoint that covers all of its applied entries.
    ///
    /// # Errors
    /// Fails if that takes longer than `timeout`.
    pub async fn wait_checkpointed(&self, timeout: Duration) -> Result<()> {
        wait::until(timeout, "all applied entries are checkpointed", async || {
            for client in &self.clients {
                let text = client.metrics().await?;
                let index = |name| metric_sum::<u64>(&text, name).unwrap_or(0);
                let (applied, written) =
                    (index("hearth_raft_applied_index"), index("hearth_raft_snapshot_index"));
                if written < applied {
                    bail!("applied {applied}, written {written}");
                }
            }
            Ok(())
        })
        .await
        .context("wait for checkpoints")
    }
}

async fn poll_metrics(client: Client, completed: Arc<Mutex<Vec<Duration>>>) {
    let mut previous: Option<(u64, f64)> = None;
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        // The node may be restarting.
        let Ok(text) = client.metrics().await else {
            continue;
        };
        let count = metric_sum(&text, "hearth_store_checkpoint_duration_seconds_count");
        let seconds = metric_sum(&text, "hearth_store_checkpoint_duration_seconds_sum");
        let (Some(count), Some(seconds)) = (count, seconds) else {
            continue;
        };
        if let Some((count_before, seconds_before)) = previous
            && count > count_before
        {
            let duration =
                Duration::try_from_secs_f64(seconds - seconds_before).unwrap_or_default();
            completed.lock().push(duration);
        }
        previous = Some((count, seconds));
    }
}
