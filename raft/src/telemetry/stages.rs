//! Per-stage timing of traced writes on the leader.
//!
//! An fsync or an applied batch covers many writes and has no reference to any of them. Each is
//! therefore recorded with its last log index, and a traced write looks up its own stages when it
//! completes. Nothing is recorded while tracing is disabled.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime};

use hearth_monitoring::traces::{Span, TraceContext, Tracer};

/// Number of recent fsyncs and of recent batches to retain. A write completes right after its own
/// fsync and batch, and few of those are in flight at once.
const TIMINGS_MAX: usize = 64;
/// Maximum number of traced writes that were committed before this node's fsync and still await it.
const UNSYNCED_WRITES_MAX: usize = 1024;

/// Start and end time of a group of entries that went through a stage together.
#[derive(Clone, Copy)]
struct StageTiming {
    last_index: u64,
    started: SystemTime,
    ended: SystemTime,
}

/// Recent timings in ascending order of log index, newest last.
#[derive(Default)]
struct RecentTimings(VecDeque<StageTiming>);

impl RecentTimings {
    fn record(&mut self, last_index: u64, elapsed: Duration) -> StageTiming {
        let ended = SystemTime::now();
        let timing = StageTiming {
            last_index,
            started: ended.checked_sub(elapsed).unwrap_or(ended),
            ended,
        };
        // Discard the timings of entries that another leader has overwritten.
        while self
            .0
            .back()
            .is_some_and(|last| last.last_index >= last_index)
        {
            self.0.pop_back();
        }
        if self.0.len() == TIMINGS_MAX {
            self.0.pop_front();
        }
        self.0.push_back(timing);
        timing
    }

    /// Returns the timing of the group that contains the entry at `index`.
    fn find(&self, index: u64) -> Option<StageTiming> {
        self.0
            .iter()
            .find(|timing| timing.last_index >= index)
            .copied()
    }
}

#[derive(Default)]
struct StageHistory {
    fsyncs: RecentTimings,
    batches: RecentTimings,
    /// Log indexes of writes that were durable on a majority before they were durable on this node.
    unsynced: VecDeque<(u64, TraceContext)>,
}

/// Timings reported by the log and the state machine, used to build the spans of traced writes.
pub(crate) struct StageTracker {
    tracer: Arc<Tracer>,
    history: Mutex<StageHistory>,
}

impl StageTracker {
    pub(crate) fn new(tracer: Arc<Tracer>) -> Arc<Self> {
        Arc::new(Self {
            tracer,
            history: Mutex::default(),
        })
    }

    fn lock_history(&self) -> MutexGuard<'_, StageHistory> {
        self.history.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records that the entries up to `last_index` were synced to the local disk in `elapsed`.
    pub(crate) fn record_fsync(&self, last_index: u64, elapsed: Duration) {
        let mut history = self.lock_history();
        let timing = history.fsyncs.record(last_index, elapsed);
        while let Some((_, write)) = history
            .unsynced
            .pop_front_if(|(index, _)| *index <= last_index)
        {
            self.emit_span("fsync", write, timing.started, timing.ended);
        }
    }

    /// Records that the entries up to `last_index` were applied in `elapsed`.
    pub(crate) fn record_apply(&self, last_index: u64, elapsed: Duration) {
        self.lock_history().batches.record(last_index, elapsed);
    }

    fn emit_span(
        &self,
        name: &'static str,
        context: TraceContext,
        started: SystemTime,
        ended: SystemTime,
    ) {
        self.tracer
            .child_span_since(name, context, started)
            .end_at(ended);
    }
}

/// A traced write that this node is proposing as the leader.
pub(crate) struct TracedWrite {
    stages: Arc<StageTracker>,
    span: Span,
    started: SystemTime,
    proposed: Option<SystemTime>,
}

impl TracedWrite {
    /// Starts a child span of `request`. If `is_forwarded` is true, the parent span is on another
    /// node.
    pub(crate) fn new(
        stages: &Arc<StageTracker>,
        request: TraceContext,
        is_forwarded: bool,
    ) -> Self {
        let started = SystemTime::now();
        let mut span = stages.tracer.child_span_since("propose", request, started);
        if is_forwarded {
            span.set_server_kind();
        }
        Self {
            stages: Arc::clone(stages),
            span,
            started,
            proposed: None,
        }
    }

    /// Records that the write's batch has been proposed.
    pub(crate) fn mark_proposed(&mut self) {
        self.proposed = Some(SystemTime::now());
    }

    /// Records that the write was applied at log index `index`, and emits the spans of its stages.
    pub(crate) fn finish_applied(mut self, index: u64) {
        self.span
            .set_attribute("hearth.log_index", i64::try_from(index).unwrap_or(i64::MAX));
        let parent = self.span.context();
        let proposed = self.proposed.unwrap_or(self.started);
        let stages = &self.stages;
        stages.emit_span("wait for batch", parent, self.started, proposed);
        let mut history = stages.lock_history();
        if let Some(batch) = history.batches.find(index) {
            stages.emit_span("replicate", parent, proposed, batch.started.max(proposed));
            stages.emit_span("apply", parent, batch.started, batch.ended);
        }
        match history.fsyncs.find(index) {
            Some(fsync) => stages.emit_span("fsync", parent, fsync.started, fsync.ended),
            None if history.unsynced.len() < UNSYNCED_WRITES_MAX => {
                history.unsynced.push_back((index, parent))
            }
            None => {}
        }
    }

    /// Records that the write was not applied, as far as this node knows.
    pub(crate) fn finish_failed(mut self, reason: String) {
        self.span.set_error(reason);
    }
}
