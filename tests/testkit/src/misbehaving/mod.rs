//! Clients that abandon and duplicate lock waits, read streams late and use revoked tokens, and
//! that check each [`Invariant`] while the caller injects faults.
//!
//! Each client misbehaves on one fixed node, its home node, even if that node is faulty. For setup
//! and verification it uses any node that responds. It works in episodes, each with its own lock,
//! token or key, so a request that is delayed indefinitely cannot affect another episode.

mod actor;
mod locks;
mod streams;
mod tokens;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use rand::SeedableRng;
use rand::rngs::StdRng;
use tokio::task::JoinSet;
use tokio::time::timeout;

pub use self::actor::Invariant;
use self::actor::{Actor, SharedState};
use self::locks::Behavior;
pub use self::streams::{HEARTBEAT_FLAG, LONG_PARTITION};
use crate::{Cluster, wait};

/// Maximum wait for the clients to make progress on a healthy cluster.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(180);

/// Running clients. They are aborted when this is dropped.
pub struct MisbehavingClients {
    shared: Arc<SharedState>,
    tasks: JoinSet<Result<()>>,
}

impl MisbehavingClients {
    /// Starts clients on every node. The names of their keys, locks and tokens begin with `prefix`.
    ///
    /// The cluster needs authentication, [`HEARTBEAT_FLAG`] and the default election timeouts.
    pub fn start(cluster: &Cluster, prefix: &str, random: &mut StdRng) -> Self {
        let (shared, mut tasks) = (Arc::new(SharedState::default()), JoinSet::new());
        let mut nodes: Vec<_> =
            cluster.active_indexes().into_iter().map(|i| cluster.client(i)).collect();
        let mut number = 0;
        for _ in 0..nodes.len() {
            let mut actor = || {
                number += 1;
                Actor::new(
                    format!("{prefix}-{number}"),
                    nodes.clone(),
                    StdRng::from_rng(random),
                    Arc::clone(&shared),
                )
            };
            for behavior in [Behavior::Wait, Behavior::Wait, Behavior::Abandon, Behavior::Duplicate]
            {
                tasks.spawn(locks::run(actor(), behavior));
            }
            tasks.spawn(tokens::run(actor()));
            tasks.spawn(streams::run(actor()));
            nodes.rotate_left(1);
        }
        Self { shared, tasks }
    }

    /// Waits until every invariant has been checked at least once more.
    ///
    /// # Errors
    /// The clients make no progress.
    pub async fn wait_for_checks(&self) -> Result<()> {
        let before = self.shared.report().checks.clone();
        wait::until(PROGRESS_TIMEOUT, "a check of every invariant", async || {
            let report = self.shared.report();
            let missing = Invariant::ALL
                .iter()
                .find(|invariant| report.checks.get(invariant) == before.get(invariant));
            missing.map_or(Ok(()), |invariant| Err(format!("{invariant:?} was not checked")))
        })
        .await
    }

    /// Stops the clients and returns the number of checks per invariant. End all faults first.
    ///
    /// # Errors
    /// An invariant was violated, or a client got an unexpected response or did not finish.
    pub async fn finish(mut self) -> Result<BTreeMap<Invariant, usize>> {
        self.shared.is_stopping.store(true, Ordering::Relaxed);
        while let Some(result) = timeout(PROGRESS_TIMEOUT, self.tasks.join_next())
            .await
            .context("stop the misbehaving clients")?
        {
            result??;
        }
        let report = self.shared.report();
        ensure!(report.violations.is_empty(), "invariants violated: {:#?}", report.violations);
        Ok(report.checks.clone())
    }
}
