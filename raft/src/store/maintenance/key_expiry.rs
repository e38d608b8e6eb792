//! The leader's task that proposes the removal of expired keys, and keeps the
//! [gate](crate::consensus::expiry_gate) open.
//!
//! | The gate | Is opened when |
//! |---|---|
//! | Open or closed | no key has expired |
//! | Open | a removal is applied, so a mass expiry holds nothing back |
//! | Closed | a removal leaves no expired key, and directly follows another, so that it cannot be from before the outage |
//! | Closed, on a full disk | removals keep failing, because the operator must still be able to save the data |

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use hearthdb_state::command::Command;
use hearthdb_state::command::op::{EXPIRE_KEYS_MAX, Op};
use hearthdb_state::command::reply::Reply;
use tokio::sync::watch;
use tokio::time::sleep;

use crate::clock::cluster_clock::Clock;
use crate::consensus::proposer::Proposer;
use crate::consensus::state_machine::StateHandle;
use crate::store::leader_router::Leadership;

/// Interval between checks for expired keys.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// Interval between checks whether the first leader after a full stop knows the cluster clock.
const CLOCK_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Number of concurrent commands while requests wait for a backlog. They fit in one batch.
const BACKLOG_COMMANDS: usize = 8;
/// Maximum time without a removal for which a full disk holds requests back.
const FULL_DISK_WAIT_MAX: Duration = Duration::from_secs(3);

/// Removes expired keys whenever this node is the leader.
pub(crate) async fn run(
    proposer: Arc<Proposer>,
    state: StateHandle,
    clock: Arc<Clock>,
    mut leadership: watch::Receiver<Leadership>,
) {
    let expiry = KeyExpiry { proposer, state, clock };
    while let Ok(term) = leadership.wait_for(|it| it.is_leader).await.map(|it| it.term) {
        tokio::select! {
            biased;
            _ = leadership.wait_for(|it| !it.is_leader || it.term != term) => {}
            () = expiry.run_for_term(term) => return,
        }
    }
}

struct KeyExpiry {
    proposer: Arc<Proposer>,
    state: StateHandle,
    clock: Arc<Clock>,
}

impl KeyExpiry {
    /// Returns only if the state machine has stopped.
    async fn run_for_term(&self, term: u64) {
        // The entries of earlier leaders may add keys that have expired. The blank entry that begins
        // this term adds none, and a wait for it would slow down every failover.
        let last = self.proposer.log.last_log_id();
        let inherited = last.map_or(0, |id| id.index.saturating_sub((id.term == term).into()));
        if self.state.subscribe().wait_for(|applied| *applied >= inherited).await.is_err() {
            return;
        }
        let gate = &self.proposer.expiry_gate;
        let mut has_backlog = false;
        loop {
            // The cluster clock never goes backwards, so it would stall if the local clock lagged
            // the applied commands.
            self.clock.advance_to(self.state.clock_ms());
            match self.has_expired_keys() {
                None => sleep(CLOCK_POLL_INTERVAL).await,
                Some(false) => {
                    has_backlog = false;
                    gate.open();
                    sleep(CHECK_INTERVAL).await;
                }
                Some(true) => {
                    let commands = if has_backlog { BACKLOG_COMMANDS } else { 1 };
                    let is_complete = tokio::select! {
                        biased;
                        is_complete = self.remove_keys(commands) => is_complete,
                        never = self.open_on_full_disk() => match never {},
                    };
                    has_backlog = !(gate.is_open() || has_backlog && is_complete);
                    if !has_backlog {
                        gate.open();
                    }
                }
            }
        }
    }

    /// Returns `None` if that depends on the cluster clock, and this node does not know it yet.
    fn has_expired_keys(&self) -> Option<bool> {
        match self.state.next_expiry_ms() {
            u64::MAX => Some(false),
            expiry_ms => Some(expiry_ms <= self.clock.now_ms()?),
        }
    }

    /// Proposes this number of `commands` until one is applied. Returns whether the first attempt has
    /// removed all expired keys. A later one may have waited for the end of an outage.
    async fn remove_keys(&self, commands: usize) -> bool {
        let mut is_first_attempt = true;
        loop {
            let removed = join_all((0..commands).map(|_| self.propose_removal())).await;
            if let Some(keys) = removed.into_iter().flatten().min() {
                return is_first_attempt && keys < u64::from(EXPIRE_KEYS_MAX);
            }
            is_first_attempt = false;
            sleep(CHECK_INTERVAL).await;
        }
    }

    /// Returns the number of keys that one command has removed.
    async fn propose_removal(&self) -> Option<u64> {
        let command = Command::encode(&Op::Expire { keys_max: EXPIRE_KEYS_MAX }).ok()?;
        match self.proposer.propose(command).await.map(|written| written.reply) {
            Ok(Reply::Expired { keys }) => Some(keys),
            outcome => {
                // The node is overloaded, short of disk space, or no longer the leader.
                tracing::debug!(?outcome, "failed to propose key expiry");
                None
            }
        }
    }

    async fn open_on_full_disk(&self) -> ! {
        sleep(FULL_DISK_WAIT_MAX).await;
        loop {
            if self.proposer.capacity.quorum_shortage().is_some_and(|disk| disk.is_critical()) {
                self.proposer.expiry_gate.open();
            }
            sleep(CHECK_INTERVAL).await;
        }
    }
}
