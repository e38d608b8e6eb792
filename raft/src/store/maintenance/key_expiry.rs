//! The leader's task that proposes the removal of expired keys.

use std::sync::Arc;
use std::time::Duration;

use hearthdb_state::command::Command;
use hearthdb_state::command::op::{EXPIRE_KEYS_MAX, Op};
use tokio::sync::watch;

use crate::clock::cluster_clock::Clock;
use crate::consensus::proposer::Proposer;
use crate::consensus::state_machine::StateHandle;
use crate::store::leader_router::Leadership;

/// Interval between checks for expired keys.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Proposes the removal of expired keys while this node is the leader.
pub(crate) async fn run(
    proposer: Arc<Proposer>,
    state: StateHandle,
    clock: Arc<Clock>,
    leadership: watch::Receiver<Leadership>,
) {
    let mut tick = tokio::time::interval(CHECK_INTERVAL);
    tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        tick.tick().await;
        if leadership.borrow().is_leader {
            // The cluster clock never goes backwards, so it would stall if the local clock lagged
            // the applied commands.
            clock.advance_to(state.clock_ms());
        }
        while leadership.borrow().is_leader && has_expired_keys(&state, &clock) {
            let Ok(command) = Command::encode(&Op::Expire { keys_max: EXPIRE_KEYS_MAX }) else {
                break;
            };
            if let Err(rejection) = proposer.propose(command).await {
                // The node is overloaded or no longer the leader. Retry on the next tick.
                tracing::debug!(?rejection, "failed to propose key expiry");
                break;
            }
        }
    }
}

fn has_expired_keys(state: &StateHandle, clock: &Clock) -> bool {
    clock.now_ms().is_some_and(|now_ms| state.next_expiry_ms() <= now_ms)
}
