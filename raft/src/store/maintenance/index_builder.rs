//! The leader's task that builds and drops indexes, one bounded step at a time. The progress is
//! replicated, so the next leader continues where this one stops.

use std::sync::Arc;
use std::time::Duration;

use hearthdb_io::threads::blocking::blocking;
use hearthdb_state::command::Command;
use hearthdb_state::command::context::WriteContext;
use hearthdb_state::command::index::{Backfill, IndexStep};
use hearthdb_state::command::op::Op;
use hearthdb_state::mvcc::values::read_values;
use hearthdb_state::state::indexes::backfill::RowBatch;
use hearthdb_state::state::indexes::query::{IndexState, IndexStatus};
use hearthdb_state::state::indexes::{Index, Phase};
use hearthdb_state::value_log::ValueDirectory;
use tokio::time::{Instant, sleep, timeout};

use crate::consensus::capacity::ClusterCapacity;
use crate::consensus::state_machine::StateHandle;
use crate::store::leader_router::LeaderRouter;

/// Interval between checks of the leadership, and between attempts to propose a step.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum pause after a step. A step that takes longer has mostly waited.
const PAUSE_MAX: Duration = Duration::from_millis(100);
/// Interval between log messages about the progress.
const LOG_INTERVAL: Duration = Duration::from_secs(10);
/// A large build leaves the memory quota divided by this to other writes.
const HEADROOM_DIVISOR: u64 = 10;

#[derive(Clone)]
pub(crate) struct IndexBuilder {
    pub(crate) router: Arc<LeaderRouter>,
    pub(crate) state: StateHandle,
    pub(crate) values: Arc<ValueDirectory>,
    pub(crate) capacity: Arc<ClusterCapacity>,
}

impl IndexBuilder {
    /// Gives each unfinished index one step in turn, so that a small table waits for no large one.
    pub(crate) async fn run(self) {
        let mut log_at = Instant::now();
        loop {
            let mut has_advanced = false;
            let indexes = Arc::clone(&self.state.indexes());
            for index in indexes.iter() {
                let (started, is_leader) =
                    (Instant::now(), self.router.leadership.borrow().is_leader);
                if is_leader && self.advance(index).await {
                    has_advanced = true;
                    self.log_status(index.definition.name(), &mut log_at);
                    // The pause leaves about half of the time to requests alone.
                    sleep(started.elapsed().min(PAUSE_MAX)).await;
                }
            }
            if !has_advanced {
                timeout(RETRY_INTERVAL, self.state.indexes_changed()).await.unwrap_or_default();
            }
        }
    }

    /// Proposes the next step of `index`, and returns whether one was committed.
    async fn advance(&self, index: &Index) -> bool {
        let Some(step) = self.next_step(index).await else { return false };
        let op = Op::AdvanceIndex { name: index.definition.to_string(), step };
        let context = WriteContext { bulk: true, ..WriteContext::default() };
        match Command::encode_with_context(&context, &op) {
            Ok(command) => match self.router.proposer.propose(command).await {
                Ok(_) => return true,
                // The node is overloaded or no longer the leader.
                Err(error) => tracing::debug!(?error, "failed to propose a step of an index"),
            },
            Err(error) => tracing::error!(%error, "failed to encode a step of an index"),
        }
        false
    }

    async fn next_step(&self, index: &Index) -> Option<IndexStep> {
        match index.phase {
            Phase::Building { .. } => {
                let name = index.definition.name();
                let batch = self.state.with_state(|state| state.next_row_batch(name))??;
                Some(self.read(batch).await.map_or_else(IndexStep::Fail, IndexStep::Backfill))
            }
            Phase::Dropping => Some(IndexStep::Strip),
            Phase::Ready | Phase::Failed { .. } => None,
        }
    }

    /// Derives the terms of `batch`. An error says why the build must stop, and names the remedy.
    async fn read(&self, batch: RowBatch) -> Result<Backfill, String> {
        if self.capacity.quorum_shortage().is_some() {
            return Err("a node is below storage.disk_free_min. Free up disk space".to_owned());
        }
        let values = read_values(&self.values, &batch.records, true).await.map_err(|error| {
            format!(
                "{:.2048}. Start all members, or overwrite or delete the key",
                error.to_string()
            )
        })?;
        let derived = blocking(move || batch.into_backfill(&values)).await;
        let (backfill, needed_bytes) = derived.map_err(|error| error.to_string())?;
        let (bytes_max, (used_bytes, _)) =
            (self.capacity.memory_bytes_max(), self.state.memory_usage());
        let needed_bytes = needed_bytes + needed_bytes.min(bytes_max / HEADROOM_DIVISOR);
        if needed_bytes > bytes_max.saturating_sub(used_bytes) {
            return Err(format!(
                "the build needs about {} MiB of storage.memory_bytes_max ({bytes_max} bytes) to be \
                 free. Delete keys, or raise the limit and the memory of every node",
                needed_bytes.div_ceil(1 << 20)
            ));
        }
        Ok(backfill)
    }

    fn log_status(&self, index: &str, log_at: &mut Instant) {
        let Some(status) = self.state.with_state(|state| state.index_status(index)) else { return };
        let Some(IndexStatus { state, rows, rows_done, entries, .. }) = status else {
            return tracing::info!(index, "dropped an index");
        };
        match state {
            IndexState::Ready => tracing::info!(index, rows, entries, "built an index"),
            IndexState::Failed(reason) => tracing::warn!(index, reason, "cannot build an index"),
            _ if Instant::now() < *log_at => return,
            IndexState::Building => tracing::info!(index, rows, rows_done, "building an index"),
            IndexState::Dropping => tracing::info!(index, entries, "dropping an index"),
        }
        *log_at = Instant::now() + LOG_INTERVAL;
    }
}
