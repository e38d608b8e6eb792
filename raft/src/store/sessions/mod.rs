//! Session renewal and expiry, both of which go through the leader.
//!
//! **Design.** Opening and closing a session are log entries (see `sessions` in [`crate::state`]).
//! In between, the client sends periodic renewals, which the leader records only in memory. They
//! need no log entry and no disk write, and concurrent renewals share one leadership confirmation.
//! The leader proposes a session's expiry once its client has been silent for the full TTL.
//!
//! **Guarantee.** After a successful renewal, the session lives for its full TTL from the moment
//! the client sent the request, whatever happens to the leader:
//! - A renewal succeeds only if a majority confirms the node's leadership after the renewal was
//!   recorded, as for a read index. Any later leader was therefore elected after that moment.
//! - A new leader resets every session to its full TTL, counted from when it knows all sessions.
//! - The session clock stops while the leader's process is paused, its disk is stalled, or it
//!   cannot reach a majority. After the latter two, all sessions are reset to their full TTL.
//! - A session cannot be renewed once its expiry has been proposed.
//!
//! **Cost.** The keys and locks of a dead client are released after its TTL plus about 300 ms, and
//! up to one election later if the leader also failed.

pub(crate) mod table;

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use openraft::Instant as _;
use openraft::async_runtime::WatchReceiver;
use tokio::sync::{Notify, mpsc, oneshot};
use tokio::time::{Instant, MissedTickBehavior, sleep_until};

use crate::command::Command;
use crate::command::op::{Op, SESSION_KEYS_MAX};
use crate::command::reply::Reply;
use crate::consensus::proposer::LocalRaft;
use crate::store::leader_client::{LeaderRouter, READ_INDEX_TIMEOUT};
use crate::store::sessions::table::TICK;
use crate::transport::handshake::message::Channel;
use crate::transport::rpc::message::{RequestV1, ResponseV1};

/// Maximum number of renewals per request to the leader, chosen so that their IDs fit in one frame
/// of the channel.
const RENEWAL_BATCH_MAX: usize = 4096;
/// Minimum interval between small renewal batches, because a request costs more than the renewals
/// in it. The delay is safe: a client renews every third of its TTL, so it has two more attempts
/// before its session expires.
const RENEWAL_BATCH_DELAY: Duration = Duration::from_millis(20);
/// A batch of this size is sent without delay.
const RENEWAL_BATCH_MIN: usize = 16;
/// Capacity of the renewal queue. When it is full, callers block.
const RENEWAL_QUEUE_CAPACITY: usize = 64 * 1024;
/// Maximum number of sessions whose expiry is proposed in one batch.
const EXPIRY_BATCH_SESSIONS_MAX: usize = 512;
/// Maximum total number of keys attached to the sessions of one expiry batch. At least two sessions
/// always fit.
const EXPIRY_BATCH_KEYS_MAX: usize = 2 * SESSION_KEYS_MAX;
/// Session timers are paused if the leader has not heard from a majority for this long.
const QUORUM_SILENCE_MAX: Duration = Duration::from_secs(1);
/// Maximum number of sessions that are looked up while apply is blocked.
const SCAN_SESSIONS: usize = 1024;

/// Batches the session renewals of this node's clients into requests to the leader.
pub(super) struct RenewalBatcher {
    sender: mpsc::Sender<(u64, oneshot::Sender<Option<bool>>)>,
}

impl RenewalBatcher {
    /// Spawns the batching task, which exits when the returned value is dropped.
    pub(super) fn new(router: Arc<LeaderRouter>) -> Self {
        let (sender, mut queue) = mpsc::channel(RENEWAL_QUEUE_CAPACITY);
        tokio::spawn(async move {
            let mut batch: Vec<(u64, oneshot::Sender<Option<bool>>)> = Vec::new();
            let mut last_sent = Instant::now();
            while queue.recv_many(&mut batch, RENEWAL_BATCH_MAX).await > 0 {
                fill_batch(&mut queue, &mut batch, last_sent + RENEWAL_BATCH_DELAY).await;
                last_sent = Instant::now();
                let ids: Vec<u64> = batch.iter().map(|(id, _)| *id).collect();
                let ended = router.try_renew(ids).await;
                for (id, waiter) in batch.drain(..) {
                    // The caller may have timed out.
                    let _ = waiter.send(ended.as_ref().map(|ended| !ended.contains(&id)));
                }
            }
        });
        Self { sender }
    }

    /// Renews a session and returns whether it is still alive, or `None` if no leader could be
    /// reached.
    pub(super) async fn renew(&self, id: u64) -> Option<bool> {
        let (waiter, response) = oneshot::channel();
        self.sender.send((id, waiter)).await.ok()?;
        response.await.ok()?
    }
}

/// Adds queued items to `batch` until it is large enough or `deadline` passes.
async fn fill_batch<T>(queue: &mut mpsc::Receiver<T>, batch: &mut Vec<T>, deadline: Instant) {
    if batch.len() >= RENEWAL_BATCH_MIN || Instant::now() >= deadline {
        return;
    }
    let timer = sleep_until(deadline);
    tokio::pin!(timer);
    while batch.len() < RENEWAL_BATCH_MIN {
        tokio::select! {
            () = &mut timer => return,
            next = queue.recv() => match next {
                Some(next) => batch.push(next),
                None => return,
            },
        }
    }
}

impl LeaderRouter {
    /// Makes one attempt to renew sessions. Returns those that no longer exist, or `None` if the
    /// attempt failed.
    async fn try_renew(&self, ids: Vec<u64>) -> Option<Vec<u64>> {
        let leadership = self.leadership.borrow().clone();
        let (id, member) = match leadership.leader {
            _ if leadership.is_leader => return self.local.renew_sessions(&ids, None).await,
            Some(leader) => leader,
            None => return None,
        };
        let link = self.peers.link(Channel::Control, id, &member.peer);
        let request = RequestV1::RenewSessions {
            sender_vote: self.local.read_index.held_vote(),
            ids,
        };
        match link.call(&request, READ_INDEX_TIMEOUT).await {
            Ok(ResponseV1::RenewSessions(ended)) => ended,
            response => {
                tracing::debug!(leader = %member, ?response, "failed to renew sessions");
                None
            }
        }
    }
}

/// Expires the sessions that are not renewed in time, whenever this node is the leader.
pub(super) async fn run_expiry(router: Arc<LeaderRouter>) {
    let mut leadership = router.leadership.clone();
    while leadership
        .wait_for(|current| current.is_leader)
        .await
        .is_ok()
    {
        let term = leadership.borrow().term;
        run_expiry_for_term(&router, term).await;
        router.local.sessions.deactivate();
        // Wait before retrying: this node may still be the leader without a majority having
        // confirmed it yet.
        tokio::time::sleep(TICK).await;
    }
}

async fn run_expiry_for_term(router: &LeaderRouter, term: u64) {
    let local = &router.local;
    // Renewals must see every session that earlier leaders committed.
    let Ok(index) = local.read_index.get().await else {
        return;
    };
    local.published.view_at(index).await;
    local.sessions.activate();
    let mut leadership = router.leadership.clone();
    let ticked = Notify::new();
    // Separate loops, so that slow commits do not slow down the sessions' clock.
    tokio::select! {
    biased;
    _ = leadership.wait_for(|current| !current.is_leader || current.term != term) => {}
    () = track(local, &ticked) => {}
    () = expire(local, &ticked) => {}
    }
}

/// Keeps the session table in sync with the state, and advances its clock.
async fn track(local: &LocalRaft, ticked: &Notify) {
    let mut tick = tokio::time::interval(TICK);
    tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let (mut newest_id, mut last_tick, mut was_healthy) = (0, Instant::now(), true);
    loop {
        tick.tick().await;
        discover(local, &mut newest_id).await;
        prune(local).await;
        let elapsed = std::mem::replace(&mut last_tick, Instant::now()).elapsed();
        match (was_healthy, is_healthy(local)) {
            (_, false) => was_healthy = false,
            (false, true) => {
                was_healthy = true;
                local.sessions.renew_all();
            }
            (true, true) => {
                local.sessions.advance(elapsed);
                ticked.notify_one();
            }
        }
    }
}

/// Adds the sessions opened after `newest_id`. IDs are log indexes, so none can be missed.
async fn discover(local: &LocalRaft, newest_id: &mut u64) {
    loop {
        let opened: Vec<(u64, u64)> = local.published.with_state(|state| {
            state
                .sessions_after(*newest_id)
                .take(SCAN_SESSIONS)
                .map(|new| (new.id, new.ttl_ms))
                .collect()
        });
        for &(id, ttl_ms) in &opened {
            local.sessions.insert(id, Duration::from_millis(ttl_ms));
            *newest_id = id;
        }
        if opened.len() < SCAN_SESSIONS {
            return;
        }
        tokio::task::yield_now().await;
    }
}

/// Removes the sessions that clients have closed, once they make up half of the table.
async fn prune(local: &LocalRaft) {
    let open = local.published.with_state(|state| state.session_count());
    if local.sessions.len() as u64 <= 2 * open {
        return;
    }
    for ids in local.sessions.ids().chunks(SCAN_SESSIONS) {
        remove_closed(local, ids);
        tokio::task::yield_now().await;
    }
}

/// Removes from the table those of `ids` that are no longer in the state, and returns the rest.
fn remove_closed(local: &LocalRaft, ids: &[u64]) -> Vec<u64> {
    let (open, closed): (Vec<u64>, Vec<u64>) = local
        .published
        .with_state(|state| ids.iter().partition(|id| state.session(**id).is_some()));
    closed.into_iter().for_each(|id| local.sessions.remove(id));
    open
}

/// Returns whether this leader can both receive renewals and commit expirations.
fn is_healthy(local: &LocalRaft) -> bool {
    let metrics = local.raft.metrics().borrow_watched().clone();
    // A sole voter never receives acknowledgements.
    let is_sole_voter = metrics
        .membership_config
        .membership()
        .voter_ids()
        .all(|id| id == metrics.id);
    let has_quorum = metrics
        .last_quorum_acked
        .is_some_and(|at| at.into_inner().elapsed() <= QUORUM_SILENCE_MAX);
    (is_sole_voter || has_quorum) && local.stall.stalled_for().is_none()
}

/// Proposes the removal of expired sessions in batches of limited size.
async fn expire(local: &LocalRaft, ticked: &Notify) {
    loop {
        let due = local.sessions.take_expired(EXPIRY_BATCH_SESSIONS_MAX);
        if due.is_empty() {
            ticked.notified().await;
            continue;
        }
        let mut due = remove_closed(local, &due);
        due.truncate(local.published.with_state(|state| {
            let mut keys = 0;
            let fitting = due.iter().take_while(|id| {
                keys += state.attached_keys(**id).count();
                keys <= EXPIRY_BATCH_KEYS_MAX
            });
            fitting.count()
        }));
        if let Some(first) = due.first() {
            tracing::info!(
                sessions = due.len(),
                first,
                "expiring sessions that were not renewed within their TTL"
            );
        }
        if join_all(due.into_iter().map(|id| expire_session(local, id)))
            .await
            .contains(&false)
        {
            ticked.notified().await;
        }
    }
}

/// Proposes the removal of an expired session, and returns whether it was applied.
async fn expire_session(local: &LocalRaft, session: u64) -> bool {
    let Ok(command) = Command::encode(&Op::EndSession {
        session,
        expired: true,
    }) else {
        return false;
    };
    match local.propose(command).await {
        Ok(written) => {
            local.sessions.remove(session);
            if written.reply == (Reply::Deleted { existed: true }) {
                local.record_expired_session();
            }
            true
        }
        Err(rejection) => {
            tracing::debug!(session, ?rejection, "failed to expire a session; retrying");
            false
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn renewal_batch_waits_only_until_large_enough() {
        let (sender, mut queue) = mpsc::channel(RENEWAL_QUEUE_CAPACITY);
        let (soon, never) = (Instant::now(), Instant::now() + Duration::from_secs(3600));
        let mut batch = vec![0];
        fill_batch(&mut queue, &mut batch, soon).await;
        assert_eq!(
            batch,
            [0],
            "a batch must not wait if no request was sent recently"
        );
        let more = async {
            for number in 1..=RENEWAL_BATCH_MIN {
                sender.send(number).await.unwrap();
                tokio::task::yield_now().await;
            }
        };
        tokio::join!(fill_batch(&mut queue, &mut batch, never), more);
        assert_eq!(batch.len(), RENEWAL_BATCH_MIN);
        // The batch is already large enough.
        fill_batch(&mut queue, &mut batch, never).await;
        assert_eq!(batch.len(), RENEWAL_BATCH_MIN);
    }
}
