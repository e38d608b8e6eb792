//! Keeps the [record of the wall time](hearthdb_state::state::wall_clock) true.
//!
//! Every node watches the *offset* of its wall clock from the cluster clock. If the leader's differs
//! from the record, it records the median of the voters, so a minority of wrong clocks has no effect.
//! While the clocks agree, this sends no message.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use hearthdb_state::command::Command;
use hearthdb_state::command::op::Op;
use hearthdb_state::state::wall_clock::{TOLERANCE_MS, WallClock};
use hearthdb_state::types::member::Member;
use openraft::async_runtime::WatchReceiver;

use crate::clock::cluster_clock::Clock;
use crate::consensus::state_machine::StateHandle;
use crate::messages::member_change::quorum;
use crate::store::leader_router::LeaderRouter;
use crate::transport::rpc::topic::{Encoding, Topic};

/// A member's offset: eight bytes in little-endian order.
pub(crate) const TOPIC: Topic<(), i64> = Topic::report(
    "raft/clock-offset",
    Encoding {
        encode: |offset_ms| Ok(Bytes::copy_from_slice(&i64::to_le_bytes(*offset_ms))),
        decode: |bytes| Ok(i64::from_le_bytes(*bytes.first_chunk().ok_or("invalid offset")?)),
    },
);
/// Interval between checks. A change that precedes a jump by less may be dated after it.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
const QUERY_TIMEOUT: Duration = Duration::from_millis(500);

/// Returns the offset of another member, if it responds in time.
pub(crate) async fn fetch_offset(router: &LeaderRouter, id: u64, member: &Member) -> Option<i64> {
    router.query(id, member, &TOPIC, &(), router.peers.timeout(QUERY_TIMEOUT)).await.ok()
}

/// Returns the median of `offsets`. Of two middle values, it takes the one closer to `recorded`.
pub(crate) fn median(mut offsets: Vec<i64>, recorded: &WallClock) -> Option<i64> {
    offsets.sort_unstable();
    let middle = offsets.get(offsets.len().checked_sub(1)? / 2..=offsets.len() / 2)?;
    middle.iter().copied().min_by_key(|offset_ms| offset_ms.abs_diff(recorded.offset_ms()))
}

/// Runs for as long as the node. The cluster clock must be known.
pub(super) async fn record(router: &LeaderRouter, state: &StateHandle, clock: &Clock) {
    let mut previous_offset_ms = clock.previous_wall_offset_ms();
    let mut checked_at_ms = clock.now_ms();
    let mut jumped_after_ms = None;
    loop {
        let (now_ms, offset_ms) = (clock.now_ms(), clock.wall_offset_ms().unwrap_or(0));
        let previous_ms = previous_offset_ms.replace(offset_ms).unwrap_or(offset_ms);
        if offset_ms.abs_diff(previous_ms) > TOLERANCE_MS {
            jumped_after_ms = checked_at_ms;
        }
        checked_at_ms = now_ms;
        let recorded = state.with_state(|state| state.wall_clock());
        let is_leader = router.leadership.borrow().is_leader;
        if is_leader
            && let Some(recorded) = recorded
            && !recorded.agrees_with(offset_ms)
            && let Some(offset_ms) = median_of_voters(router, offset_ms, &recorded).await
            && !recorded.agrees_with(offset_ms)
            && let Ok(command) = Command::encode(&Op::SetWallClock { offset_ms, jumped_after_ms })
        {
            // After a failure, the next check tries again.
            if router.proposer.propose(command).await.is_ok() {
                let by_ms = offset_ms.saturating_sub(recorded.offset_ms());
                tracing::warn!(by_ms, "the wall clocks have moved relative to the cluster clock");
                jumped_after_ms = None;
            }
        }
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

/// Returns `None` unless a majority of the voters responds.
async fn median_of_voters(router: &LeaderRouter, own_ms: i64, recorded: &WallClock) -> Option<i64> {
    let config = router.raft.server_metrics().borrow_watched().membership_config.clone();
    let membership = config.membership();
    let others = membership.voter_ids().filter(|id| id != router.raft.node_id());
    let queries = others.filter_map(|id| Some(fetch_offset(router, id, membership.get_node(&id)?)));
    let offsets = Vec::from_iter(join_all(queries).await.into_iter().flatten().chain([own_ms]));
    let has_majority = offsets.len() >= quorum(membership.voter_ids().count());
    median(offsets, recorded).filter(|_| has_majority)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn minority_of_wrong_clocks_does_not_move_the_time() {
        for (offsets, expected) in [
            (vec![], None),
            (vec![9000], Some(9000)),
            (vec![9000, 5], Some(5)),
            (vec![-9000, 5], Some(5)),
            (vec![9000, 5, -9000], Some(5)),
            (vec![9000, 5, 9001], Some(9000)),
        ] {
            assert_eq!(median(offsets, &WallClock::default()), expected);
        }
    }
}
