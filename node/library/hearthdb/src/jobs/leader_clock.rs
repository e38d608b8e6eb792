//! The leader's wall clock, which schedules and the times of jobs follow.
//!
//! The cluster clock never jumps, so it keeps any error that it had at its first start. This clock
//! follows corrections, and is still the same for all nodes.

use std::time::Duration;

use hearthdb_raft::{Encoding, RaftStore, Topic};
use tokio::time::Instant;

/// A member's wall clock, in milliseconds since the Unix epoch.
pub(crate) const TOPIC: Topic<(), u64> = Topic::report("wall_clock", Encoding::JSON);
/// Maximum time to sleep until a wall time, because the clock may be corrected meanwhile.
pub(crate) const SLEEP_MAX: Duration = Duration::from_secs(10);
/// Time for which a reading, or the failure to get one, is used.
pub(crate) const READING_TTL: Duration = Duration::from_secs(1);
const QUERY_TIMEOUT: Duration = Duration::from_secs(2);

/// The latest reading, and the time of its arrival.
#[derive(Default)]
pub(crate) struct LeaderClock(Option<(Option<u64>, Instant)>);

impl LeaderClock {
    /// Returns milliseconds since the Unix epoch, or `None` if no leader responds. The result lags by the
    /// latency of a response, and so is never ahead. It lacks the [shift](RaftStore::clock_shift).
    pub(crate) async fn now_ms(&mut self, raft: &RaftStore) -> Option<u64> {
        if self.0.is_none_or(|(_, received)| received.elapsed() >= READING_TTL) {
            self.0 = Some((query(raft).await, Instant::now()));
        }
        let (time_ms, received) = self.0?;
        time_ms?.checked_add(received.elapsed().as_millis().try_into().ok()?)
    }
}

async fn query(raft: &RaftStore) -> Option<u64> {
    raft.query_member(raft.leader_id()?, &TOPIC, &(), QUERY_TIMEOUT).await.ok()
}
