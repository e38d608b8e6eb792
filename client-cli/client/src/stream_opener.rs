//! Endpoint selection, backoff and timeouts for opening and reopening a stream.

use std::sync::Arc;
use std::time::Duration;

use hyper::HeaderMap;
use tokio::time::{Instant, sleep_until};

use crate::attempts::FailedAttempts;
use crate::client::{AttemptError, Call, Client};
use crate::endpoint::Endpoint;
use crate::endpoint_set::Pools;
use crate::error::{Code, Error, Problem};
use crate::liveness::ProbedBody;
use crate::retry::{EndpointBackoff, RequestKind, RetryDecision};

/// Minimum lifetime after which a stream counts as healthy even if it delivered nothing.
const HEALTHY_AFTER: Duration = Duration::from_secs(1);

/// Opens a stream, tracking the attempts made since the previous stream ended or since creation.
pub(crate) struct StreamOpener {
    client: Client,
    /// The timeout for every stream but the first.
    reconnect_timeout: Duration,
    /// The endpoint index and the start time of the last stream.
    last_stream: (usize, Instant),
    /// The endpoints that the indexes in `backoff` and of the last stream refer to.
    pools: Pools,
    backoff: EndpointBackoff,
    attempts: FailedAttempts,
    /// Start time of the first attempt.
    first_attempt_at: Option<Instant>,
    /// Time after the first attempt at which to give up.
    timeout: Duration,
    /// Timeout that applies instead if no endpoint is reachable.
    unreachable_timeout: Duration,
    /// The `compacted` error from a node that no longer has the events needed to resume, and the
    /// oldest revision available on any node that returned this error.
    compacted: Option<(Box<Problem>, Option<u64>)>,
}

impl StreamOpener {
    /// Creates an opener for the first stream, with the same timeouts as an ordinary request.
    pub(crate) fn new(client: &Client, reconnect_timeout: Duration) -> Self {
        let options = client.options();
        let (pools, preferred_index) = client.endpoint_set().current();
        Self {
            client: client.clone(),
            reconnect_timeout,
            last_stream: (preferred_index, Instant::now()),
            backoff: EndpointBackoff::new(pools.len(), preferred_index, Instant::now()),
            pools,
            attempts: FailedAttempts::default(),
            first_attempt_at: None,
            timeout: options.request_timeout,
            unreachable_timeout: options.unreachable_timeout,
            compacted: None,
        }
    }

    /// Prepares to reconnect after the last stream has ended.
    ///
    /// After a healthy stream, all endpoints may be tried immediately, and the previous endpoint is
    /// tried last. After a short-lived stream, the backoff for its endpoint increases.
    pub(crate) fn prepare_reconnect(&mut self, has_delivered: bool) {
        let ((index, opened_at), now) = (self.last_stream, Instant::now());
        if has_delivered || now - opened_at >= HEALTHY_AFTER {
            let count = self.pools.len();
            self.backoff = EndpointBackoff::new(count, (index + 1) % count, now);
        } else {
            self.backoff.schedule_retry(index, now, None, rand::random());
        }
        self.reset();
    }

    /// Tries the endpoints in turn until one opens the stream. Returns the endpoint and the
    /// response.
    pub(crate) async fn open(
        &mut self,
        call: &Call,
    ) -> Result<(Endpoint, HeaderMap, ProbedBody), Error> {
        loop {
            // Members may have been discovered or removed since the previous attempt.
            if !Arc::ptr_eq(&self.pools, &self.client.endpoint_set().current().0) {
                self.restart_backoff();
            }
            let Some((index, attempt_at)) = self.next_attempt() else {
                break;
            };
            let Some(pool) = self.pools.get(index).cloned() else {
                break;
            };
            let endpoint = pool.endpoint.clone();
            sleep_until(attempt_at).await;
            let now = Instant::now();
            let deadline = now + self.client.options().request_timeout;
            let attempt_deadline =
                RequestKind::Read.deadline_for_attempt(now, deadline, self.pools.len());
            match self.client.open_stream(&pool, call, attempt_deadline).await {
                Ok((headers, body)) => {
                    self.client.endpoint_set().prefer(&endpoint);
                    self.last_stream = (index, Instant::now());
                    return Ok((endpoint, headers, body));
                }
                Err(failure) => self.record_failure(index, &endpoint, call, failure)?,
            }
        }
        Err(self.give_up())
    }

    /// Returns the index of the next endpoint and the time at which to try it, or `None` to give
    /// up.
    fn next_attempt(&mut self) -> Option<(usize, Instant)> {
        // Another node may not have applied the compaction yet, so try each node once.
        if self.compacted.is_some() && self.backoff.all_tried() {
            return None;
        }
        let (index, attempt_at) = self.backoff.next_endpoint()?;
        let all_unreachable = self.backoff.all_tried() && !self.attempts.is_retry_worthwhile();
        // The timeout starts at the first attempt, not when the watch was created.
        let started = *self.first_attempt_at.get_or_insert_with(Instant::now);
        let delay = attempt_at.saturating_duration_since(started);
        let time_limit =
            if all_unreachable { self.unreachable_timeout.min(self.timeout) } else { self.timeout };
        (delay.is_zero() || delay < time_limit).then_some((index, attempt_at))
    }

    /// Records a failed attempt. Returns an error if the failure must not be retried.
    fn record_failure(
        &mut self,
        index: usize,
        endpoint: &Endpoint,
        call: &Call,
        failure: AttemptError,
    ) -> Result<(), Error> {
        match failure.retry_decision(call.kind) {
            RetryDecision::Retry(after) => {
                self.backoff.schedule_retry(index, Instant::now(), after, rand::random())
            }
            RetryDecision::Failover | RetryDecision::Stop => self.backoff.exclude(index),
        }
        match failure {
            AttemptError::Rejected(problem) if problem.has_code(Code::Compacted) => {
                let previous_oldest = self.compacted.take().and_then(|(_, oldest)| oldest);
                let oldest = [previous_oldest, problem.oldest_revision].into_iter().flatten().min();
                self.compacted = Some((problem, oldest));
            }
            failure => failure.record(&mut self.attempts, endpoint, call)?,
        }
        Ok(())
    }

    /// Returns the error to report when no endpoint is left to try, and resets the state so that
    /// the caller can retry.
    fn give_up(&mut self) -> Error {
        let (attempts, compacted) = (std::mem::take(&mut self.attempts), self.compacted.take());
        self.restart_backoff();
        self.reset();
        match compacted {
            Some((problem, oldest)) => Error::Compacted { oldest_revision: oldest, problem },
            None => attempts.into_error(None),
        }
    }

    /// Makes all of the client's current endpoints available immediately.
    fn restart_backoff(&mut self) {
        let (pools, preferred_index) = self.client.endpoint_set().current();
        self.backoff = EndpointBackoff::new(pools.len(), preferred_index, Instant::now());
        self.pools = pools;
    }

    fn reset(&mut self) {
        self.attempts = FailedAttempts::default();
        self.compacted = None;
        self.first_attempt_at = None;
        self.timeout = self.reconnect_timeout;
        self.unreachable_timeout = self.reconnect_timeout;
    }
}
