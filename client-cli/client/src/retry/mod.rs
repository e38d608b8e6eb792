//! Retry policy. This module only makes decisions and never sends or waits.
//!
//! It implements the retry rule of `docs/reference/http.md#errors`: a rejected request is resent only if
//! the server marks it `retryable`. Without a response, a request with side effects is resent only
//! if it was never sent, or if the server applies it at most once.

pub(crate) mod queues;

use std::time::Duration;

use tokio::time::Instant;

use crate::error::{Code, Outcome, Problem};

/// Backoff before the second attempt at an endpoint. It doubles after each failure.
const BACKOFF_INITIAL: Duration = Duration::from_millis(50);
/// Maximum backoff, unless the server requests a longer one.
const BACKOFF_MAX: Duration = Duration::from_secs(1);
/// Percentage of the remaining time given to one attempt if other endpoints can be tried
/// afterwards. It is more than half so that, with the default of 10 s, the attempt outlasts the
/// node's own 5 s timeout and receives the node's error.
const ATTEMPT_TIMEOUT_PERCENT: u32 = 55;
/// Maximum timeout of one attempt, regardless of the remaining time.
const ATTEMPT_TIMEOUT_MAX: Duration = Duration::from_secs(6);
/// Maximum timeout of one dry run of a membership change. A node waits 10 s for a leader before
/// reporting that there is none.
const DRY_RUN_TIMEOUT_MAX: Duration = Duration::from_secs(12);
/// Minimum timeout of one attempt.
const ATTEMPT_TIMEOUT_MIN: Duration = Duration::from_millis(100);

/// The longest that a node holds a call of the local program by default: queue, run and termination.
const PROGRAM_DURATION_MAX: Duration = Duration::from_secs(22);

/// Error codes that describe replicated state. Every other node would return the same error.
const DEFINITIVE_CODES: [Code; 2] = [Code::LockTaken, Code::NotElected];

/// The kind of a request, which determines its retry policy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RequestKind {
    /// A read, which is safe to retry. Each attempt gets a fraction of the remaining time, so that
    /// the client fails over from an unresponsive node.
    Read,
    /// A computation, which is safe to retry but may be slow. Each attempt gets all of the
    /// remaining time.
    Compute,
    /// A write without an idempotency key. Retried only if it was definitely not applied.
    Write,
    /// A run of the local program, which is retried like a [`RequestKind::Write`]. It waits in a queue
    /// only if no endpoint has a free run.
    Program,
    /// A write with an idempotency key, which is safe to retry because it is applied at most once.
    /// Each attempt gets a fraction of the remaining time.
    IdempotentWrite,
    /// A lock acquisition, which may be slow. It is always safe to retry because a session has at
    /// most one queue entry per lock.
    AcquireLock,
    /// A batch of writes, each with an idempotency key. Batches may be slow, so each attempt gets
    /// an uncapped fraction of the remaining time. A lost response is reported to the caller,
    /// because the per-write results of a retry would not reflect the earlier attempt.
    Batch,
    /// A membership change. A rejection by the leader is final, because every other node would
    /// forward to the same leader. Retried only if there is no leader.
    MembershipChange,
    /// A dry run of a membership change. It is safe to retry, but a rejection by the leader is
    /// final.
    DryRun,
}

/// The way in which an attempt failed.
#[derive(Debug)]
pub(crate) enum FailureKind<'a> {
    /// No part of the request was sent.
    NotSent,
    /// The request may have arrived, at least in part, but no response reported its outcome.
    ResponseLost,
    /// The server rejected the request.
    Rejected(&'a Problem),
}

/// The action to take after a failed attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RetryDecision {
    /// Try the next endpoint and retry this one later, no earlier than the server's `Retry-After`.
    Retry(Option<Duration>),
    /// Try the next endpoint and exclude this one, because it did not indicate that it expects to
    /// recover.
    Failover,
    /// Give up, because a retry would not help or could be harmful.
    Stop,
}

impl RequestKind {
    /// Decides how to proceed after a failed attempt.
    pub(crate) fn retry_decision(self, failure: &FailureKind<'_>) -> RetryDecision {
        match failure {
            FailureKind::NotSent => RetryDecision::Retry(None),
            FailureKind::ResponseLost
                if matches!(
                    self,
                    Self::Write | Self::Program | Self::Batch | Self::MembershipChange
                ) =>
            {
                RetryDecision::Stop
            }
            FailureKind::ResponseLost => RetryDecision::Retry(None),
            // A proxy's own error has no code, and says nothing about the node's response.
            FailureKind::Rejected(problem)
                if problem.code.is_empty() && problem.outcome == Outcome::Unknown =>
            {
                self.retry_decision(&FailureKind::ResponseLost)
            }
            FailureKind::Rejected(problem) if !self.may_retry(problem) => RetryDecision::Stop,
            FailureKind::Rejected(problem) if problem.outcome == Outcome::Unknown => {
                RetryDecision::Retry(problem.retry_after)
            }
            FailureKind::Rejected(Problem { retry_after: Some(after), .. }) => {
                RetryDecision::Retry(Some(*after))
            }
            // The jitter of the backoff spreads the clients over the queues.
            FailureKind::Rejected(problem) if problem.has_code(Code::ProgramBusy) => {
                RetryDecision::Retry(None)
            }
            FailureKind::Rejected(_) => RetryDecision::Failover,
        }
    }

    /// Returns whether the request may have side effects.
    pub(crate) fn is_write(self) -> bool {
        matches!(
            self,
            Self::Write
                | Self::Program
                | Self::IdempotentWrite
                | Self::AcquireLock
                | Self::Batch
                | Self::MembershipChange
        )
    }

    fn may_retry(self, problem: &Problem) -> bool {
        match self {
            _ if DEFINITIVE_CODES.iter().any(|code| problem.has_code(*code)) => false,
            Self::Read | Self::Compute | Self::IdempotentWrite | Self::AcquireLock => {
                problem.retryable
            }
            Self::Write | Self::Program | Self::Batch => {
                problem.retryable && problem.outcome == Outcome::NotApplied
            }
            Self::MembershipChange => {
                problem.has_code(Code::NoLeader) && problem.outcome == Outcome::NotApplied
            }
            Self::DryRun => problem.has_code(Code::NoLeader),
        }
    }

    /// Returns whether a pending attempt may be abandoned in favour of another endpoint.
    pub(crate) fn may_abandon_attempt(self) -> bool {
        match self {
            Self::Read
            | Self::Compute
            | Self::IdempotentWrite
            | Self::AcquireLock
            | Self::DryRun
            | Self::Batch => true,
            Self::Write | Self::Program | Self::MembershipChange => false,
        }
    }

    /// Returns the deadline for one attempt, given the call's `deadline` and the number of
    /// `endpoints`.
    pub(crate) fn deadline_for_attempt(
        self,
        now: Instant,
        deadline: Instant,
        endpoints: usize,
    ) -> Instant {
        let timeout_max = match self {
            Self::Read | Self::IdempotentWrite => ATTEMPT_TIMEOUT_MAX,
            Self::DryRun => DRY_RUN_TIMEOUT_MAX,
            Self::Batch => Duration::MAX,
            Self::Compute
            | Self::Write
            | Self::Program
            | Self::AcquireLock
            | Self::MembershipChange => {
                return deadline;
            }
        };
        if endpoints <= 1 {
            return deadline;
        }
        let timeout = deadline.saturating_duration_since(now) * ATTEMPT_TIMEOUT_PERCENT / 100;
        deadline.min(now + timeout.clamp(ATTEMPT_TIMEOUT_MIN, timeout_max))
    }

    /// Returns the time at the end of a call's `timeout` in which no attempt starts. A run that times out
    /// in the queue would turn a refusal into an unknown outcome.
    pub(crate) fn reserved_time(self, timeout: Duration) -> Duration {
        match self {
            Self::Program => (timeout / 3 * 2).min(PROGRAM_DURATION_MAX),
            _ => Duration::ZERO,
        }
    }

    /// Returns the latest time at which another attempt may start, given the call's `deadline` and
    /// the duration of the previous attempt.
    ///
    /// A node takes a while to report that there is no leader. A membership change that is
    /// abandoned before then may still be applied, which would turn a definite rejection into an
    /// unknown outcome.
    pub(crate) fn latest_retry_time(
        self,
        deadline: Instant,
        previous_duration: Duration,
    ) -> Instant {
        match self {
            Self::MembershipChange => {
                deadline.checked_sub(previous_duration * 3 / 2).unwrap_or(deadline)
            }
            _ => deadline,
        }
    }
}

/// Per-endpoint backoff state.
///
/// Each endpoint is first tried once without delay, in order, starting with the preferred one.
/// After that, the endpoint whose backoff expires first is tried next.
#[derive(Debug)]
pub(crate) struct EndpointBackoff {
    endpoints: Vec<BackoffState>,
    /// Index of the endpoint that wins ties.
    preferred_index: usize,
}

#[derive(Debug, Clone)]
struct BackoffState {
    /// Earliest time of the next attempt, or `None` if the endpoint is excluded.
    ready_at: Option<Instant>,
    /// Number of failed attempts.
    failures: u32,
}

impl EndpointBackoff {
    /// Creates the state for `count` endpoints that are all available from `now`, preferring the
    /// one at index `first`.
    pub(crate) fn new(count: usize, first: usize, now: Instant) -> Self {
        Self {
            endpoints: vec![BackoffState { ready_at: Some(now), failures: 0 }; count],
            preferred_index: first,
        }
    }

    /// Returns the index of the next endpoint and the earliest time to try it, or `None` if all are
    /// excluded.
    pub(crate) fn next_endpoint(&self) -> Option<(usize, Instant)> {
        let count = self.endpoints.len();
        let ring = (0..count).map(|step| (self.preferred_index + step) % count);
        let candidates =
            ring.filter_map(|index| Some((index, self.endpoints.get(index)?.ready_at?)));
        // `min_by_key` returns the first of equal elements.
        candidates.min_by_key(|(_, at)| *at)
    }

    /// Records a failure and schedules a retry after the backoff, but no earlier than
    /// `retry_after`. `jitter` is in `0..1`.
    pub(crate) fn schedule_retry(
        &mut self,
        index: usize,
        now: Instant,
        retry_after: Option<Duration>,
        jitter: f64,
    ) {
        let Some(state) = self.endpoints.get_mut(index) else {
            return;
        };
        state.failures += 1;
        state.ready_at = now.checked_add(
            backoff_delay(state.failures, jitter).max(retry_after.unwrap_or_default()),
        );
    }

    /// Records a failure and excludes the endpoint from further attempts.
    pub(crate) fn exclude(&mut self, index: usize) {
        if let Some(state) = self.endpoints.get_mut(index) {
            state.failures += 1;
            state.ready_at = None;
        }
    }

    /// Returns whether every endpoint has been tried.
    pub(crate) fn all_tried(&self) -> bool {
        self.endpoints.iter().all(|state| state.failures > 0)
    }
}

/// Returns the backoff after `failures` failed attempts. Half of it is jitter, so that clients that
/// failed together do not retry together.
pub fn backoff_delay(failures: u32, jitter: f64) -> Duration {
    let doubled = BACKOFF_INITIAL.saturating_mul(1 << failures.saturating_sub(1).min(16));
    doubled.min(BACKOFF_MAX).mul_f64(0.5 + jitter.clamp(0.0, 1.0) / 2.0)
}

#[cfg(test)]
mod tests;
