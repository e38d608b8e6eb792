//! The noisy client, which repeats a scenario concurrently with the victim.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::Result;
use http_body_util::BodyExt;
use tokio::time::{timeout, timeout_at};

use super::api::{ApiClient, FAILED_OPERATION_MARKER, TIMEOUT};
use super::scenarios::{SMALL_VALUE_BYTES, Scenario};

/// The result of one measured request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Outcome {
    Expected,
    Status(u16),
    /// Also happens when the node rejects a body that is still being sent.
    Disconnected,
    TimedOut,
    FailedOperation,
}

/// Outcomes of the measured requests.
#[derive(Default)]
pub struct OutcomeCounts {
    pub outcomes: BTreeMap<Outcome, u64>,
    /// Lowest latency of an expected response.
    pub fastest: Option<Duration>,
}

impl OutcomeCounts {
    pub fn merge(&mut self, other: Self) {
        for (outcome, count) in other.outcomes {
            *self.outcomes.entry(outcome).or_default() += count;
        }
        self.fastest = self.fastest.into_iter().chain(other.fastest).min();
    }

    /// Returns whether at least one response was as expected and all other outcomes can be caused
    /// by overload.
    pub fn is_valid(&self) -> bool {
        use Outcome::{Disconnected, Expected, Status};
        let is_allowed = |outcome: &Outcome| {
            matches!(outcome, Expected | Disconnected | Status(429 | 503 | 504))
        };
        self.fastest.is_some() && self.outcomes.keys().all(is_allowed)
    }
}

/// One connection of the noisy client. It ignores `Retry-After`.
pub struct NoisyClient {
    api: ApiClient,
    scenario: Scenario,
}

impl NoisyClient {
    /// Writes the keys for the first request.
    pub async fn new(api: ApiClient, scenario: Scenario) -> Result<Self> {
        api.put_keys(scenario.keys, SMALL_VALUE_BYTES).await?;
        Ok(Self { api, scenario })
    }

    /// Loops until `end`, and waits for the last measured request.
    pub async fn run(self, end: Instant) -> Result<OutcomeCounts> {
        let mut tally = OutcomeCounts::default();
        loop {
            let start = Instant::now();
            let outcome = timeout(TIMEOUT, self.exchange()).await.unwrap_or(Outcome::TimedOut);
            let fastest = (outcome == Outcome::Expected).then(|| start.elapsed());
            tally.merge(OutcomeCounts { outcomes: [(outcome, 1)].into(), fastest });
            if fastest.is_some() {
                let refill = self.api.put_keys(self.scenario.keys, SMALL_VALUE_BYTES);
                timeout_at(end.into(), refill).await.unwrap_or(Ok(()))?;
            }
            if Instant::now() >= end {
                return Ok(tally);
            }
        }
    }

    /// Sends the measured request.
    async fn exchange(&self) -> Outcome {
        let Ok(response) = self.api.open(&self.scenario.request).await else {
            return Outcome::Disconnected;
        };
        let status = response.status().as_u16();
        let Ok(body) = response.into_body().collect().await else {
            return Outcome::Disconnected;
        };
        // The first put creates its key.
        if status != self.scenario.status && (status, self.scenario.status) != (201, 200) {
            Outcome::Status(status)
        } else if status == 200
            && self.scenario.request.is_batch()
            && String::from_utf8_lossy(&body.to_bytes()).contains(FAILED_OPERATION_MARKER)
        {
            Outcome::FailedOperation
        } else {
            Outcome::Expected
        }
    }
}
