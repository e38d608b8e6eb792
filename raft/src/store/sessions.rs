//! Sessions are renewed through the leader, and end when it says so; see [`crate::sessions`].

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
use crate::consensus::local::Local;
use crate::peer::hello::Lane;
use crate::peer::message::{RequestV1, ResponseV1};
use crate::sessions::table::TICK;
use crate::store::leader::{READ_INDEX_TIMEOUT, Routes};

/// Renewals that one question to the leader has at most: their ids fit into a frame of the lane.
const RENEWED_AT_ONCE: usize = 4096;
/// How long renewals wait for others when there was a question so recently: it takes more than all that is in it. And a
/// client has two more tries before its session ends, a third of its time apart.
const GATHERED_FOR: Duration = Duration::from_millis(20);
/// So many do not wait.
const GATHERED: usize = 16;
/// Renewals that wait to be asked for; beyond it they wait to wait.
const WAITING_MAX: usize = 64 * 1024;
/// Maximum number of sessions whose ends are proposed together.
const ENDED_AT_ONCE: usize = 512;
/// Maximum number of keys that those sessions have in total. At least two sessions always fit.
const ENDED_KEYS_MAX: usize = 2 * SESSION_KEYS_MAX;
/// No time passes for sessions when no majority has answered the leader for so long.
const UNHEARD_MAX: Duration = Duration::from_secs(1);
/// Maximum number of sessions that are looked up while apply is blocked.
const SCAN_SESSIONS: usize = 1024;

/// Renewals of this node's clients, many with one question.
pub(super) struct Renewals {
    waiting: mpsc::Sender<(u64, oneshot::Sender<Option<bool>>)>,
}

impl Renewals {
    /// Starts the task that asks; it ends with this.
    pub(super) fn new(routes: Arc<Routes>) -> Self {
        let (waiting, mut queue) = mpsc::channel(WAITING_MAX);
        tokio::spawn(async move {
            let mut batch: Vec<(u64, oneshot::Sender<Option<bool>>)> = Vec::new();
            let mut asked = Instant::now();
            while queue.recv_many(&mut batch, RENEWED_AT_ONCE).await > 0 {
                gather(&mut queue, &mut batch, asked + GATHERED_FOR).await;
                asked = Instant::now();
                let ids: Vec<u64> = batch.iter().map(|(id, _)| *id).collect();
                let ended = routes.renew_once(ids).await;
                for (id, waiter) in batch.drain(..) {
                    // Whoever waited may have given up.
                    let _ = waiter.send(ended.as_ref().map(|ended| !ended.contains(&id)));
                }
            }
        });
        Self { waiting }
    }

    /// Whether the session lives; `None` when no leader could be asked.
    pub(super) async fn ask(&self, id: u64) -> Option<bool> {
        let (waiter, answer) = oneshot::channel();
        self.waiting.send((id, waiter)).await.ok()?;
        answer.await.ok()?
    }
}

/// Waits for more until then, or until there are enough.
async fn gather<T>(queue: &mut mpsc::Receiver<T>, batch: &mut Vec<T>, until: Instant) {
    if batch.len() >= GATHERED || Instant::now() >= until {
        return;
    }
    let over = sleep_until(until);
    tokio::pin!(over);
    while batch.len() < GATHERED {
        tokio::select! {
            () = &mut over => return,
            next = queue.recv() => match next {
                Some(next) => batch.push(next),
                None => return,
            },
        }
    }
}

impl Routes {
    /// One attempt to renew sessions: gives those of them that have ended, `None` when nobody knows.
    async fn renew_once(&self, ids: Vec<u64>) -> Option<Vec<u64>> {
        let leadership = self.leadership.borrow().clone();
        let (id, member) = match leadership.leader {
            _ if leadership.here => return self.local.renew_sessions(&ids, None).await,
            Some(leader) => leader,
            None => return None,
        };
        let link = self.peers.link(Lane::Vital, id, &member.peer);
        let request = RequestV1::RenewSessions { held: self.local.read_index.held_vote(), ids };
        match link.call(&request, READ_INDEX_TIMEOUT).await {
            Ok(ResponseV1::RenewSessions(ended)) => ended,
            refused => {
                tracing::debug!(leader = %member, ?refused, "sessions were not renewed");
                None
            }
        }
    }
}

/// Has sessions end whose clients are silent, while this node leads.
pub(super) async fn keep(routes: Arc<Routes>) {
    let mut leadership = routes.leadership.clone();
    while leadership.wait_for(|now| now.here).await.is_ok() {
        let term = leadership.borrow().term;
        keep_while_leading(&routes, term).await;
        routes.local.sessions.end();
        // It may lead still, and not be followed yet.
        tokio::time::sleep(TICK).await;
    }
}

async fn keep_while_leading(routes: &Routes, term: u64) {
    let local = &routes.local;
    // Renewals must see every session that earlier leaders committed.
    let Ok(index) = local.read_index.get().await else { return };
    local.published.view_at(index).await;
    local.sessions.begin();
    let mut leadership = routes.leadership.clone();
    let ticked = Notify::new();
    // Separate loops, so that slow commits do not slow down the sessions' clock.
    tokio::select! {
    biased;
    _ = leadership.wait_for(|now| !now.here || now.term != term) => {}
    () = track(local, &ticked) => {}
    () = expire(local, &ticked) => {}
    }
}

/// Keeps the table in step with the state, and advances its clock.
async fn track(local: &Local, ticked: &Notify) {
    let mut tick = tokio::time::interval(TICK);
    tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let (mut newest_id, mut last_tick, mut was_well) = (0, Instant::now(), true);
    loop {
        tick.tick().await;
        discover(local, &mut newest_id).await;
        prune(local).await;
        let elapsed = std::mem::replace(&mut last_tick, Instant::now()).elapsed();
        match (was_well, is_well(local)) {
            (_, false) => was_well = false,
            (false, true) => {
                was_well = true;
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
async fn discover(local: &Local, newest_id: &mut u64) {
    loop {
        let opened: Vec<(u64, u64)> = local.published.look(|state| {
            state.sessions_after(*newest_id).take(SCAN_SESSIONS).map(|new| (new.id, new.ttl_ms)).collect()
        });
        for &(id, ttl_ms) in &opened {
            local.sessions.opened(id, Duration::from_millis(ttl_ms));
            *newest_id = id;
        }
        if opened.len() < SCAN_SESSIONS {
            return;
        }
        tokio::task::yield_now().await;
    }
}

/// Forgets the sessions that clients have ended, once they make up half of the table.
async fn prune(local: &Local) {
    let open = local.published.look(|state| state.session_count());
    if local.sessions.len() as u64 <= 2 * open {
        return;
    }
    for ids in local.sessions.ids().chunks(SCAN_SESSIONS) {
        forget_ended(local, ids);
        tokio::task::yield_now().await;
    }
}

/// Forgets those of `ids` that are no longer in the state, and returns the others.
fn forget_ended(local: &Local, ids: &[u64]) -> Vec<u64> {
    let (open, ended): (Vec<u64>, Vec<u64>) =
        local.published.look(|state| ids.iter().partition(|id| state.session(**id).is_some()));
    ended.into_iter().for_each(|id| local.sessions.ended(id));
    open
}

/// Whether clients can be heard, and what is decided about them be written.
fn is_well(local: &Local) -> bool {
    let metrics = local.raft.metrics().borrow_watched().clone();
    // Nobody acknowledges anything to who votes alone.
    let votes_alone = metrics.membership_config.membership().voter_ids().all(|id| id == metrics.id);
    let is_heard = metrics.last_quorum_acked.is_some_and(|at| at.into_inner().elapsed() <= UNHEARD_MAX);
    (votes_alone || is_heard) && local.stall.lasting().is_none()
}

/// Proposes the end of expired sessions, one bounded batch after another.
async fn expire(local: &Local, ticked: &Notify) {
    loop {
        let due = local.sessions.take_due(ENDED_AT_ONCE);
        if due.is_empty() {
            ticked.notified().await;
            continue;
        }
        let mut due = forget_ended(local, &due);
        due.truncate(local.published.look(|state| {
            let mut keys = 0;
            let fitting = due.iter().take_while(|id| {
                keys += state.bound_to(**id).count();
                keys <= ENDED_KEYS_MAX
            });
            fitting.count()
        }));
        if let Some(first) = due.first() {
            tracing::info!(
                sessions = due.len(),
                first,
                "ending sessions that were not renewed within their TTL"
            );
        }
        if join_all(due.into_iter().map(|id| end(local, id))).await.contains(&false) {
            ticked.notified().await;
        }
    }
}

/// Proposes the end of an expired session, and returns whether it was applied.
async fn end(local: &Local, session: u64) -> bool {
    let Ok(command) = Command::encode(&Op::EndSession { session, expired: true }) else { return false };
    match local.propose(command).await {
        Ok(written) => {
            local.sessions.ended(session);
            if written.reply == (Reply::Deleted { existed: true }) {
                local.note_expired_session();
            }
            true
        }
        Err(refusal) => {
            tracing::debug!(session, ?refusal, "failed to end an expired session; retrying");
            false
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn renewals_wait_for_others_no_longer_than_it_takes_to_have_enough() {
        let (sender, mut queue) = mpsc::channel(WAITING_MAX);
        let (soon, never) = (Instant::now(), Instant::now() + Duration::from_secs(3600));
        let mut batch = vec![0];
        gather(&mut queue, &mut batch, soon).await;
        assert_eq!(batch, [0], "nobody was there a moment ago");
        let more = async {
            for number in 1..=GATHERED {
                sender.send(number).await.unwrap();
                tokio::task::yield_now().await;
            }
        };
        tokio::join!(gather(&mut queue, &mut batch, never), more);
        assert_eq!(batch.len(), GATHERED);
        // Enough already.
        gather(&mut queue, &mut batch, never).await;
        assert_eq!(batch.len(), GATHERED);
    }
}
