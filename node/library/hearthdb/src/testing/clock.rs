//! Skips time.

use std::time::Duration;

use anyhow::{Context, anyhow};
use futures_util::future::try_join_all;
use hearthdb_raft::WriteError;
use hearthdb_state::command::op::{EXPIRE_KEYS_MAX, Op};
use hearthdb_state::command::reply::Reply;
use tokio::time::timeout;

use super::{Cluster, TIMEOUT};
use crate::error::{NodeError, NodeErrorKind};
use crate::node::embedded::Node;

/// Maximum sum of all advances: 100 years, far below the latest time that a key or a schedule can have.
const SHIFT_MS_MAX: u64 = 100 * 365 * 24 * 3600 * 1000;

impl Cluster {
    /// Moves this cluster's clock forward by `duration`, on all nodes at once, even stopped ones. The
    /// clock keeps running from there.
    ///
    /// ```
    /// use std::time::Duration;
    /// use hearth::{App, Key, testing::Cluster};
    ///
    /// const HOLD: Key<String> = Key::new("seats/12A");
    /// const HOUR: Duration = Duration::from_secs(3600);
    ///
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), hearth::BoxError> {
    /// let cluster = Cluster::start(1, || App::new("test", "0")).await?;
    /// cluster.store(0).put(HOLD, "alice").ttl(HOUR).await?;
    /// cluster.advance_clock(HOUR).await?;
    /// assert!(cluster.store(0).get(HOLD).await?.is_none());
    /// # Ok(()) }
    /// ```
    ///
    /// When this returns, the keys whose TTL has ended are gone from every running node that is neither
    /// paused nor partitioned from the majority. Without a quorum, they expire once there is one.
    /// [`Once`](crate::Once) forgets the results whose window has ended.
    ///
    /// Jobs whose delay, time or backoff has passed start promptly, but this does not wait for them. A
    /// [schedule](crate::App::schedule) gets one job, for the latest slot that was skipped. To get one for
    /// each slot, wait for that job before the next advance. If a running attempt fails, the skipped time
    /// counts toward its backoff, which has up to a quarter of jitter. A write
    /// that is waiting for a failover may fail with an unknown outcome.
    ///
    /// `SystemTime::now`, Tokio's timers, a queue's timeout, and sessions and their locks keep real time.
    /// So do not compute the time for [`Enqueue::at`](crate::request::Enqueue::at) from the system's
    /// clock after an advance, without adding `duration`.
    ///
    /// # Errors
    /// Fails if the advances add up to more than 100 years, if a node has failed, or if no leader responds
    /// within a minute.
    pub async fn advance_clock(&self, duration: Duration) -> Result<(), NodeError> {
        // A TTL lasts a millisecond longer, so that it never ends early.
        let step_ms = duration.as_nanos().div_ceil(1_000_000) + 1;
        let is_advanced = self.clock_shift_ms.send_if_modified(|shift_ms| {
            let sum_ms = u64::try_from(u128::from(*shift_ms) + step_ms).unwrap_or(u64::MAX);
            let is_valid = sum_ms <= SHIFT_MS_MAX;
            if is_valid {
                *shift_ms = sum_ms;
            }
            is_valid
        });
        if !is_advanced {
            let error = anyhow!(
                "cannot advance the clock by {duration:?}: the limit is 100 years in all. Skip less time"
            );
            return Err(NodeError::new(NodeErrorKind::Config, error));
        }
        if !self.has_quorum() {
            return Ok(());
        }
        let expired = Vec::from_iter(self.reachable().map(|(_, node)| expire_keys(node)));
        timeout(TIMEOUT, try_join_all(expired))
            .await
            .map_err(|_| NodeError::other(anyhow!("no leader expired the keys within a minute")))?
            .map(drop)
            .map_err(NodeError::other)
    }
}

/// Removes the expired keys, as the leader would shortly, and waits until `node` has applied that.
async fn expire_keys(node: &Node) -> anyhow::Result<()> {
    let state = node.context.state().context("a node has failed. Restart it")?;
    let store = state.store.get().context("the store of a node is not open. Restart that node")?;
    loop {
        match store.write(&Op::Expire { keys_max: EXPIRE_KEYS_MAX }).await {
            Ok(written) if matches!(written.reply, Reply::Expired { keys: 0 }) => {
                store.wait_for_revision(written.revision).await?;
                return Ok(());
            }
            Ok(_) | Err(WriteError::NoLeader { .. } | WriteError::OutcomeUnknown { .. }) => {}
            Err(error) => return Err(error.into()),
        }
    }
}
