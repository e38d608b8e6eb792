//! The leader's task that builds, replaces and drops indexes, one bounded step at a time. The progress is
//! replicated, so the next leader continues where this one stops.

use std::sync::Arc;
use std::time::Duration;

use hearthdb_io::threads::blocking::blocking;
use hearthdb_state::command::Command;
use hearthdb_state::command::context::WriteContext;
use hearthdb_state::command::index::IndexStep;
use hearthdb_state::command::op::Op;
use hearthdb_state::mvcc::values::read_values;
use hearthdb_state::state::contents::State;
use hearthdb_state::state::indexes::backfill::{Growth, RowBatch};
use hearthdb_state::state::indexes::query::{IndexState, IndexStatus};
use hearthdb_state::state::indexes::{Index, Indexes, Phase, StepSize};
use hearthdb_state::value_log::ValueDirectory;
use tokio::time::{Instant, sleep, timeout};

use crate::consensus::capacity::ClusterCapacity;
use crate::consensus::state_machine::StateHandle;
use crate::store::idle::IdleDetector;
use crate::store::leader_router::LeaderRouter;

/// Interval between checks of the leadership, and between attempts to propose a step.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Minimum interval between attempts to replace an index, because each may read its whole table.
const REPLACE_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum pause after a step of a build. A step that takes longer has mostly waited.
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
    pub(crate) idle: Arc<IdleDetector>,
}

impl IndexBuilder {
    /// Gives each unfinished index one step in turn, so that a small table waits for no large one.
    pub(crate) async fn run(self) {
        let (mut log_at, mut replace_at) = (Instant::now(), Instant::now());
        loop {
            let indexes = Arc::clone(&self.state.indexes());
            if Instant::now() >= replace_at && self.start_replacements(&indexes).await {
                replace_at = Instant::now() + REPLACE_INTERVAL;
            }
            let mut has_advanced = false;
            for index in indexes.iter() {
                if matches!(index.phase, Phase::Ready | Phase::Failed { .. }) || !self.is_leader() {
                    continue;
                }
                let (started, size) = (Instant::now(), self.step_size());
                let advanced = self.advance(index, size).await;
                advanced.iter().for_each(|index| self.log_status(index, &mut log_at));
                has_advanced |= !advanced.is_empty();
                if size == StepSize::Small && !advanced.is_empty() {
                    // The pause leaves about half of the time to requests alone. No rollout waits for a
                    // drop, so that leaves three quarters.
                    let pauses = if index.phase == Phase::Dropping { 3 } else { 1 };
                    sleep(pauses * started.elapsed().min(PAUSE_MAX)).await;
                }
            }
            if !has_advanced {
                timeout(RETRY_INTERVAL, self.state.indexes_changed()).await.unwrap_or_default();
            }
        }
    }

    fn is_leader(&self) -> bool {
        self.router.leadership.borrow().is_leader
    }

    fn step_size(&self) -> StepSize {
        // The clients of a simulation never pause, and it must see both sizes.
        let is_simulated_idle =
            hearthdb_io::simulation::is_active() && self.state.applied_index().is_multiple_of(2);
        if is_simulated_idle || self.idle.is_idle() { StepSize::Large } else { StepSize::Small }
    }

    /// Starts to replace the `indexes` whose `::lower` has the old rule. Returns whether there was one.
    async fn start_replacements(&self, indexes: &Indexes) -> bool {
        let mut has_started = false;
        for index in indexes.iter() {
            let due = |state: &State| state.due_replacement(index);
            if self.is_leader()
                && index.definition.replacement().is_some()
                && self.state.with_state(due).flatten().is_some()
            {
                has_started |= self.propose(index, IndexStep::Replace).await;
            }
        }
        has_started
    }

    /// Proposes the next step of `index`, and returns the indexes that have taken it.
    async fn advance(&self, index: &Arc<Index>, size: StepSize) -> Vec<Arc<Index>> {
        if index.phase == Phase::Dropping {
            let Some(step) = self.state.with_state(|state| state.next_strip(size)) else {
                return Vec::new();
            };
            return Vec::from_iter(self.propose(index, step).await.then(|| Arc::clone(index)));
        }
        let name = index.definition.internal_name();
        let Some(batch) = self.state.with_state(|state| state.next_row_batch(name, size)).flatten()
        else {
            return Vec::new();
        };
        let indexes = batch.indexes.clone();
        let mut is_committed = true;
        match self.read(index, batch).await {
            Ok(step) => is_committed = self.propose(index, step).await,
            Err(reason) => {
                for index in &indexes {
                    is_committed &= self.propose(index, IndexStep::Fail(reason.clone())).await;
                }
            }
        }
        if is_committed { indexes } else { Vec::new() }
    }

    /// Returns whether the step was committed.
    async fn propose(&self, index: &Index, step: IndexStep) -> bool {
        let op = Op::AdvanceIndex { name: index.definition.internal_name().to_owned(), step };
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

    /// Derives the terms of `batch`. An error says why the build must stop, and names the remedy.
    async fn read(&self, index: &Index, batch: RowBatch) -> Result<IndexStep, String> {
        if self.capacity.quorum_shortage().is_some() {
            return Err("a node is below storage.disk_free_min. Free up disk space".to_owned());
        }
        let (step, growth) = self.derive(batch).await?;
        if self.check_memory(growth.remaining_bytes).is_err() {
            // The few rows of a step may be far longer than the others.
            let name = index.definition.internal_name();
            let remaining_bytes = match self.state.with_state(|it| it.sample_rows(name)).flatten() {
                Some(sample) => self.derive(sample).await?.1.remaining_bytes,
                // Another build has become the first of this pass, and checks its own steps.
                None => 0,
            };
            self.check_memory(remaining_bytes.max(growth.step_bytes))?;
        }
        Ok(step)
    }

    async fn derive(&self, batch: RowBatch) -> Result<(IndexStep, Growth), String> {
        let values = read_values(&self.values, &batch.records, true).await.map_err(|error| {
            format!(
                "{:.2048}. Start all members, or overwrite or delete the key",
                error.to_string()
            )
        })?;
        blocking(move || batch.into_step(&values)).await.map_err(|error| error.to_string())
    }

    fn check_memory(&self, needed_bytes: u64) -> Result<(), String> {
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
        Ok(())
    }

    fn log_status(&self, advanced: &Index, log_at: &mut Instant) {
        let index = advanced.definition.name();
        let read = |state: &State| {
            let current = state.indexes.get(advanced.definition.internal_name());
            (current.map(|it| state.status_of(it)), state.indexes.serving(index).is_some())
        };
        let IndexStatus { state, rows, rows_done, entries, .. } = match self.state.with_state(read)
        {
            Some((Some(status), _)) => status,
            Some((None, true)) => return tracing::info!(index, "replaced an index"),
            Some((None, false)) => return tracing::info!(index, "dropped an index"),
            None => return,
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
