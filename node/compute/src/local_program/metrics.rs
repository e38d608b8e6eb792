//! Metrics for running programs and their outcomes.

use std::time::Duration;

use prometheus::{Histogram, HistogramOpts, IntCounterVec, IntGauge, Opts, Registry};

use crate::local_program::error::LocalProgramError;

/// The outcome of a request, used as the `outcome` label.
#[derive(Debug, Clone, Copy)]
pub(super) enum Outcome {
    /// The program exited, with any status.
    Ok,
    /// The program was terminated by a signal that the node did not send.
    Signal,
    /// The program timed out and was killed.
    Timeout,
    /// The program exceeded the output limit and was killed.
    OutputLimit,
    /// The program could not be started.
    SpawnError,
    /// The request was rejected.
    Overloaded,
    /// The caller left the queue, or the node stopped during the run.
    Cancelled,
    /// The exit status was lost.
    ExitStatusLost,
}

impl Outcome {
    const ALL: [Self; 8] = [
        Self::Ok,
        Self::Signal,
        Self::Timeout,
        Self::OutputLimit,
        Self::SpawnError,
        Self::Overloaded,
        Self::Cancelled,
        Self::ExitStatusLost,
    ];

    /// Returns the outcome of a request that was refused, or whose run started and then failed, with `error`.
    pub(super) fn of_error(error: &LocalProgramError) -> Self {
        match error {
            LocalProgramError::Signal { .. } => Self::Signal,
            LocalProgramError::Timeout { .. } => Self::Timeout,
            LocalProgramError::OutputLimit { .. }
            | LocalProgramError::OutputMemory { .. }
            | LocalProgramError::ErrorOutputLimit { .. } => Self::OutputLimit,
            LocalProgramError::Overloaded { .. } => Self::Overloaded,
            LocalProgramError::Interrupted | LocalProgramError::Stopping => Self::Cancelled,
            _ => Self::ExitStatusLost,
        }
    }

    fn label(self) -> &'static str {
        match self {
            Self::Ok => "ok",
            Self::Signal => "signal",
            Self::Timeout => "timeout",
            Self::OutputLimit => "flood",
            Self::SpawnError => "spawn_error",
            Self::Overloaded => "overloaded",
            Self::Cancelled => "cancelled",
            Self::ExitStatusLost => "lost",
        }
    }
}

/// The metrics of the local program.
pub(super) struct Metrics {
    running: IntGauge,
    waiting: IntGauge,
    duration_seconds: Histogram,
    exits: IntCounterVec,
}

impl Metrics {
    pub(super) fn new(registry: &Registry) -> Result<Self, prometheus::Error> {
        let running = IntGauge::new(
            "hearth_local_program_running",
            "Number of local programs that have been started and not yet reaped.",
        )?;
        let waiting = IntGauge::new(
            "hearth_local_program_waiting",
            "Number of requests queued for a local program run. Limited by \
             compute.local_program.queue_max.",
        )?;
        let duration_seconds = Histogram::with_opts(
            HistogramOpts::new(
                "hearth_local_program_duration_seconds",
                "Time from starting a local program until it exited or the node decided to kill \
                 it.",
            )
            .buckets(prometheus::exponential_buckets(0.001, 2.0, 15)?),
        )?;
        let exits = IntCounterVec::new(
            Opts::new(
                "hearth_local_program_exits_total",
                "Number of local program runs, including precomputed runs and rejected requests, \
                 by outcome.",
            ),
            &["outcome"],
        )?;
        for outcome in Outcome::ALL {
            // Create every series up front so that rates start from zero.
            exits.with_label_values(&[outcome.label()]);
        }
        registry.register(Box::new(running.clone()))?;
        registry.register(Box::new(waiting.clone()))?;
        registry.register(Box::new(duration_seconds.clone()))?;
        registry.register(Box::new(exits.clone()))?;
        Ok(Self { running, waiting, duration_seconds, exits })
    }

    pub(super) fn record_outcome(&self, outcome: Outcome) {
        self.exits.with_label_values(&[outcome.label()]).inc();
    }

    pub(super) fn record_duration(&self, elapsed: Duration) {
        self.duration_seconds.observe(elapsed.as_secs_f64());
    }

    /// Returns the number of running programs.
    pub(super) fn running(&self) -> usize {
        usize::try_from(self.running.get()).unwrap_or_default()
    }

    /// Counts a running program until the guard is dropped.
    pub(super) fn track_running(&self) -> RunningGuard {
        self.running.inc();
        RunningGuard(self.running.clone())
    }

    /// Counts a queued request until the guard is dropped. The request counts as cancelled unless
    /// it was dequeued.
    pub(super) fn track_queued(&self) -> QueuedGuard<'_> {
        self.waiting.inc();
        QueuedGuard { metrics: self, dequeued: false }
    }
}

/// A guard that counts a program in `hearth_local_program_running`.
pub(super) struct RunningGuard(IntGauge);

impl Drop for RunningGuard {
    fn drop(&mut self) {
        self.0.dec();
    }
}

/// A guard that counts a queued request.
pub(super) struct QueuedGuard<'a> {
    metrics: &'a Metrics,
    dequeued: bool,
}

impl QueuedGuard<'_> {
    /// Records that the request has left the queue, to run or to be refused.
    pub(super) fn mark_dequeued(mut self) {
        self.dequeued = true;
    }
}

impl Drop for QueuedGuard<'_> {
    fn drop(&mut self) {
        self.metrics.waiting.dec();
        if !self.dequeued {
            self.metrics.record_outcome(Outcome::Cancelled);
        }
    }
}
