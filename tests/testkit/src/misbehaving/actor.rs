//! The state of one misbehaving client, and the report that all clients share.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Result, ensure};
use parking_lot::{Mutex, MutexGuard};
use rand::RngExt;
use rand::rngs::StdRng;
use tokio::time::{sleep, timeout};

use crate::http::{Client, Reply};

/// Maximum episodes per client. A session can hold at most 1,000 locks.
const EPISODES_MAX: usize = 1000;
/// Delay before a failed request is retried.
pub(super) const RETRY_DELAY: Duration = Duration::from_millis(100);

/// A guarantee that must hold regardless of client behaviour.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Invariant {
    /// A granted lock stays held until its holder releases it or its session is closed or expires.
    LockStaysHeld,
    /// A wait that was reported as cancelled has left the queue and is never granted.
    CancelledWaitIsNeverGranted,
    /// A revoked token cannot write, read linearizably or receive a later event.
    NoEffectAfterRevocation,
    /// An open stream delivers every acknowledged write, or ends.
    StreamIsCurrentOrEnds,
}

impl Invariant {
    pub(super) const ALL: [Self; 4] = [
        Self::LockStaysHeld,
        Self::CancelledWaitIsNeverGranted,
        Self::NoEffectAfterRevocation,
        Self::StreamIsCurrentOrEnds,
    ];
}

#[derive(Default)]
pub(super) struct Report {
    pub(super) checks: BTreeMap<Invariant, usize>,
    /// The first violation of each invariant.
    pub(super) violations: BTreeMap<Invariant, String>,
}

#[derive(Default)]
pub(super) struct SharedState {
    pub(super) is_stopping: AtomicBool,
    report: Mutex<Report>,
}

impl SharedState {
    pub(super) fn report(&self) -> MutexGuard<'_, Report> {
        self.report.lock()
    }
}

pub(super) struct Actor {
    name: String,
    /// Admin clients of all nodes, starting with the home node.
    nodes: Vec<Client>,
    random: StdRng,
    episodes: usize,
    shared: Arc<SharedState>,
}

impl Actor {
    pub(super) fn new(
        name: String,
        nodes: Vec<Client>,
        random: StdRng,
        shared: Arc<SharedState>,
    ) -> Self {
        Self { name, nodes, random, episodes: 0, shared }
    }

    /// Returns a unique name for the next episode, or `None` if the client should stop.
    pub(super) fn next_episode(&mut self) -> Option<String> {
        self.episodes += 1;
        let is_over =
            self.episodes > EPISODES_MAX || self.shared.is_stopping.load(Ordering::Relaxed);
        (!is_over).then(|| format!("{}-{}", self.name, self.episodes))
    }

    /// Returns a random delay that is long compared to a request, so that most faults begin
    /// mid-episode.
    pub(super) fn random_delay(&mut self) -> Duration {
        Duration::from_millis(self.random.random_range(500..2500))
    }

    pub(super) fn home_node(&self) -> &Client {
        self.node(0)
    }

    /// Returns the node `offset` positions after the home node.
    pub(super) fn node(&self, offset: usize) -> &Client {
        &self.nodes[offset % self.nodes.len()]
    }

    /// Tries the nodes in turn until one returns a definite response, which must have an `expected`
    /// status. The request may be applied more than once, even after this returns.
    pub(super) async fn request_with_retries(
        &self,
        line: &str,
        body: &str,
        expected: &[u16],
    ) -> Result<Reply> {
        let mut attempt = 0;
        loop {
            attempt += 1;
            let request = self.node(attempt).request(line, &[], body.to_owned());
            // The timeout starts short to skip a faulty node, and grows to tolerate a slow machine.
            if let Ok(Ok(reply)) = timeout(Duration::from_secs(attempt as u64), request).await
                && !matches!(reply.status, 408 | 429 | 503 | 504)
            {
                ensure!(expected.contains(&reply.status), "{line}: {reply}");
                return Ok(reply);
            }
            sleep(RETRY_DELAY).await;
        }
    }

    /// Counts a check, and records `evidence` unless the invariant `holds`.
    pub(super) fn record_check(&self, invariant: Invariant, holds: bool, evidence: String) {
        let mut report = self.shared.report();
        *report.checks.entry(invariant).or_default() += 1;
        if !holds {
            report.violations.entry(invariant).or_insert(evidence);
        }
    }
}
