//! A load generator, used by `hearth bench` and by the tools that compare servers.
//!
//! **Design.** A [`Requester`] is one connection with one request in flight. [`drive`] sends
//! requests on it at a [`Pace`] until its [`Plan`] ends, and reports each result to a [`Recorder`].
//! [`LoadRunner`] does this for many connections on dedicated threads. Requests are encoded once in
//! advance ([`request`]) and responses are parsed minimally ([`http1`]), because the servers often
//! share the machine and compete with the generator for CPU.
//!
//! **Accounting.** Only an expected response counts as a success. Anything else is an error,
//! recorded with its reason. Requests still in flight at the end are awaited and their latencies
//! recorded, because otherwise the slowest requests would be missing.
//!
//! Pipelining is deliberately unsupported. Open more connections for more concurrency.

pub mod http1;
pub mod keys;
pub mod pace;
pub mod per_key;
pub mod recorder;
pub mod request;
pub mod runner;

use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::{Duration, Instant};

pub use keys::KeyDistribution;
pub use pace::Pace;
pub use per_key::send_per_key;
use rand::RngExt;
use rand::rngs::StdRng;
pub use recorder::{Recorder, Samples};
pub use runner::LoadRunner;
use tokio::time::{Sleep, sleep};

/// A connection with one request in flight. Reconnects automatically.
pub trait Requester {
    /// Pause after a failed request, so that a server that is down is not retried in a tight loop.
    const FAILURE_PAUSE: Duration = Duration::from_millis(10);

    /// Lets a client with its own schedule delay the request that became due at `due`. Returns the
    /// time from which latency is measured, or `None` to end [`drive`]. The default does not wait.
    fn ready(&mut self, due: Instant) -> impl Future<Output = Option<Instant>> + Send {
        std::future::ready(Some(due))
    }

    /// Sends a request of type `operation` for `key` and waits for the complete response. If the
    /// future is cancelled, the next call uses a new connection.
    ///
    /// # Errors
    /// Returns the reason for the failure. The text must be identical for all errors of the same
    /// kind.
    fn send_request(
        &mut self,
        operation: usize,
        key: u32,
    ) -> impl Future<Output = Result<(), String>> + Send;
}

/// The settings shared by all connections of a run.
#[derive(Clone, Debug)]
pub struct Plan {
    /// Relative weight of each request type.
    pub weights: Vec<u32>,
    /// The key distribution.
    pub keys: KeyDistribution,
    /// Timeout of each request.
    pub timeout: Duration,
    /// Start of the measurement. Earlier responses are not recorded.
    pub begin: Instant,
    /// Time after which no more requests are sent.
    pub end: Instant,
}

impl Plan {
    fn sample_operation(&self, rng: &mut StdRng) -> usize {
        if self.weights.len() < 2 {
            return 0;
        }
        let mut remaining = rng.random_range(0..self.weights.iter().sum::<u32>().max(1));
        let is_selected = |weight: &u32| {
            let found = remaining < *weight;
            remaining = remaining.saturating_sub(*weight);
            found
        };
        self.weights.iter().position(is_selected).unwrap_or_default()
    }
}

/// Sends requests at `pace` until `plan` ends and the last request has completed.
pub async fn drive<R: Requester>(
    mut requester: R,
    plan: Arc<Plan>,
    mut pace: Pace,
    mut rng: StdRng,
    recorder: Arc<Recorder>,
) {
    let mut timer = RequestTimer { timeout: plan.timeout, timer: Box::pin(sleep(plan.timeout)) };
    let mut now = Instant::now();
    while let Some(due) = pace.wait_until_due(now, plan.end).await
        && let Some(due) = requester.ready(due).await
    {
        let operation = plan.sample_operation(&mut rng);
        let request = requester.send_request(operation, plan.keys.sample(&mut rng));
        let result = timer.run_with_timeout(request, now.max(due)).await;
        now = Instant::now();
        let is_measured = now >= plan.begin;
        match result {
            Some(Ok(())) if is_measured => {
                recorder.record_success(operation, now - due, now >= plan.end)
            }
            Some(Ok(())) => {}
            failed => {
                if is_measured {
                    let reason = failed.and_then(Result::err);
                    recorder.record_failure(reason.as_deref().unwrap_or("the request timed out"));
                }
                if !R::FAILURE_PAUSE.is_zero() {
                    sleep(R::FAILURE_PAUSE).await;
                }
                now = Instant::now();
            }
        }
    }
}

/// A timeout for a sequence of requests. Reuses one timer, because creating one per request would
/// cost about as much as a system call.
struct RequestTimer {
    timeout: Duration,
    timer: Pin<Box<Sleep>>,
}

impl RequestTimer {
    /// Awaits `request`, which started at `started`. Returns `None` if it times out.
    async fn run_with_timeout<T>(
        &mut self,
        request: impl Future<Output = T>,
        started: Instant,
    ) -> Option<T> {
        let (mut request, end) = (pin!(request), started + self.timeout);
        loop {
            tokio::select! {
                biased;
                result = &mut request => return Some(result),
                () = &mut self.timer => {
                    // The timer was usually set for an earlier request.
                    let timed_out = Instant::now() >= end;
                    let deadline = if timed_out { end + self.timeout } else { end };
                    self.timer.as_mut().reset(deadline.into());
                    if timed_out {
                        return None;
                    }
                }
            }
        }
    }
}

#[cfg(test)]
mod tests;
