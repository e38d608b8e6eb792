//! Session renewal and expiry, both of which go through the leader.
//!
//! **Design.** Opening and closing a session are commands (see [`hearthdb_state::state::sessions`]).
//! In between, the client sends periodic renewals, which the leader records only in memory. They
//! need no log entry and no disk write, and concurrent renewals share one leadership confirmation.
//! The leader proposes a session's expiry once its client has been silent for the full TTL.
//!
//! **Guarantee.** After a successful renewal, the session lives for its full TTL from the moment
//! the client sent the request, whatever happens to the leader:
//! - A renewal succeeds only if a majority confirms the node's leadership after the renewal was
//!   recorded, as for a read index. Any later leader was therefore elected after that moment.
//! - A new leader resets every session to its full TTL, starting once it has applied all earlier
//!   entries.
//! - The session clock stops while the leader's process is paused, its disk is stalled, or it
//!   cannot reach a majority. Afterwards, all sessions are reset to their full TTL.
//! - A session cannot be renewed once its expiry has been proposed.
//! - Deadlines and expiries name a session by its created revision, so they never affect a later
//!   session with the same ID.
//!
//! **Cost.** The keys and locks of a dead client are released after its TTL plus about 300 ms, and
//! up to one election later if the leader also failed.

pub(super) mod manager;
pub(super) mod metrics;
mod tracker;

use std::sync::Arc;
use std::time::Duration;

use hearthdb_monitoring::supervisor::Supervisor;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep_until};

use crate::store::leader_router::{LeaderRouter, READ_INDEX_TIMEOUT};
use crate::store::sessions::manager::{SessionManager, TimeLeft};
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

/// Batches the session renewals of this node's clients into requests to the leader.
pub(super) struct RenewalBatcher {
    sender: mpsc::Sender<(u64, oneshot::Sender<Option<bool>>)>,
}

impl RenewalBatcher {
    /// Spawns the batching task, which exits when the returned value is dropped.
    pub(super) fn new(
        router: Arc<LeaderRouter>,
        sessions: Arc<SessionManager>,
        supervisor: Supervisor,
    ) -> Self {
        let (sender, mut queue) = mpsc::channel(RENEWAL_QUEUE_CAPACITY);
        tokio::spawn(async move {
            let name = "session renewals";
            while supervisor.must_restart(name, Self::run(&router, &sessions, &mut queue)).await {}
        });
        Self { sender }
    }

    async fn run(
        router: &Arc<LeaderRouter>,
        sessions: &Arc<SessionManager>,
        queue: &mut mpsc::Receiver<(u64, oneshot::Sender<Option<bool>>)>,
    ) {
        let mut batch = Vec::new();
        let mut last_sent = Instant::now();
        while queue.recv_many(&mut batch, RENEWAL_BATCH_MAX).await > 0 {
            fill_batch(queue, &mut batch, last_sent + RENEWAL_BATCH_DELAY).await;
            last_sent = Instant::now();
            let ids: Vec<u64> = batch.iter().map(|(id, _)| *id).collect();
            let missing = router.try_renew(sessions, ids).await;
            for (id, waiter) in batch.drain(..) {
                // The caller may have timed out.
                let _ = waiter.send(missing.as_ref().map(|missing| !missing.contains(&id)));
            }
        }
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
    async fn try_renew(&self, sessions: &SessionManager, ids: Vec<u64>) -> Option<Vec<u64>> {
        let leadership = self.leadership.borrow().clone();
        let (id, member) = match leadership.leader {
            _ if leadership.is_leader => return sessions.renew(&ids, None).await,
            Some(leader) => leader,
            None => return None,
        };
        let link = self.peers.link(Channel::Control, id, &member.peer);
        let request = RequestV1::RenewSessions { sender_vote: self.read_index.current_vote(), ids };
        match link.call(&request, self.peers.timeout(READ_INDEX_TIMEOUT)).await {
            Ok(ResponseV1::RenewSessions(missing)) => missing,
            response => {
                tracing::debug!(leader = %member, ?response, "failed to renew sessions");
                None
            }
        }
    }

    /// Makes one attempt to call [`SessionManager::time_left`] on the leader.
    pub(super) async fn try_session_time_left(
        &self,
        sessions: &SessionManager,
        id: u64,
    ) -> Option<TimeLeft> {
        let leadership = self.leadership.borrow().clone();
        if leadership.is_leader {
            return sessions.time_left(id).await;
        }
        let (leader, member) = leadership.leader?;
        let link = self.peers.link(Channel::Control, leader, &member.peer);
        let request = RequestV1::SessionTimeLeft { id };
        match link.call(&request, self.peers.timeout(READ_INDEX_TIMEOUT)).await {
            Ok(ResponseV1::SessionTimeLeft(left_ms)) => {
                Some(left_ms.map_or(TimeLeft::NoSession, TimeLeft::Ms))
            }
            response => {
                tracing::debug!(leader = %member, ?response, "failed to read a session's TTL");
                None
            }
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
        assert_eq!(batch, [0], "a batch must not wait if no request was sent recently");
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
