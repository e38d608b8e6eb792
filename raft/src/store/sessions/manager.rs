//! The leader's side of sessions: records renewals and proposes expirations.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use hearthdb_state::command::Command;
use hearthdb_state::command::op::Op;
use hearthdb_state::command::reply::Reply;
use hearthdb_state::state::sessions::Session;
use hearthdb_state::types::id_codec::VoteV1;
use hearthdb_storage::log::in_flight_sync::StallDetector;
use openraft::Instant as _;
use openraft::async_runtime::WatchReceiver;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, MissedTickBehavior};

use crate::clock::cluster_clock::BootTime;
use crate::consensus::proposer::Proposer;
use crate::consensus::read_index::ReadIndex;
use crate::consensus::state_machine::{Raft, StateHandle};
use crate::store::leader_router::Leadership;
use crate::store::sessions::metrics::SessionMetrics;
use crate::store::sessions::tracker::{SessionTracker, TICK_INTERVAL};

/// Maximum number of sessions whose expiry is proposed in one batch.
const EXPIRY_BATCH_SESSIONS_MAX: usize = 512;
/// No more sessions are added to an expiry batch once it removes this many keys.
const EXPIRY_BATCH_KEYS: usize = 2000;
/// Session timers are paused if the leader has not heard from a majority for this long.
const QUORUM_SILENCE_MAX: Duration = Duration::from_secs(1);
/// Maximum number of sessions looked up per acquisition of the state lock, which blocks applying
/// entries.
const SCAN_SESSIONS_MAX: usize = 1024;

fn revision_and_ttl(session: Session<'_>) -> (u64, Duration) {
    let ttl = Duration::from_millis(session.ttl_ms);
    (session.created_revision, ttl)
}

/// The remaining TTL of a session, according to the leader.
pub(crate) enum TimeLeft {
    Ms(u64),
    NoSession,
}

impl TimeLeft {
    pub(crate) fn ms(self) -> Option<u64> {
        match self {
            Self::Ms(ms) => Some(ms),
            Self::NoSession => None,
        }
    }
}

/// Renews and expires sessions while this node is the leader.
pub(crate) struct SessionManager {
    raft: Raft,
    state: StateHandle,
    proposer: Arc<Proposer>,
    read_index: Arc<ReadIndex>,
    stall_detector: StallDetector,
    tracker: SessionTracker,
    metrics: SessionMetrics,
}

impl SessionManager {
    pub(crate) fn new(
        raft: Raft,
        state: StateHandle,
        proposer: Arc<Proposer>,
        read_index: Arc<ReadIndex>,
        stall: StallDetector,
        metrics: SessionMetrics,
    ) -> Self {
        Self {
            raft,
            state,
            proposer,
            read_index,
            stall_detector: stall,
            tracker: SessionTracker::default(),
            metrics,
        }
    }

    /// Renews sessions if this node is the leader, and returns the IDs of those that no longer
    /// exist. `forwarder` is the ID of the node that forwarded the renewals, and its vote as read
    /// after it received them.
    pub(crate) async fn renew(
        &self,
        ids: &[u64],
        forwarder: Option<(u64, VoteV1)>,
    ) -> Option<Vec<u64>> {
        // A session leaves the state before it leaves the table, so a closed one cannot be added again. The
        // state is locked first, because a long entry would otherwise block every user of the table.
        let missing = self.state.with_state(|state| {
            self.tracker.renew(ids, |id| state.session(id).map(revision_and_ttl))
        })??;
        // Confirm leadership, because a leader deposed before the renewals started must not
        // acknowledge them. Being deposed later is harmless: the next leader restarts every
        // session's full TTL.
        self.read_index.ungated_index(forwarder).await.ok()?;
        self.metrics.renewed_sessions.inc_by((ids.len() - missing.len()) as u64);
        Some(missing)
    }

    /// Returns the remaining TTL of a session, or `None` if this node is not the leader.
    pub(crate) async fn time_left(&self, id: u64) -> Option<TimeLeft> {
        let index = self.read_index.request_index().await.ok()?;
        let view = self.state.view_at(index).await?;
        let Some((revision, ttl)) = view.session(id).map(revision_and_ttl) else {
            return Some(TimeLeft::NoSession);
        };
        let left = self.tracker.time_left(revision, ttl)?;
        Some(TimeLeft::Ms(u64::try_from(left.as_millis()).unwrap_or(u64::MAX)))
    }

    /// Updates the session count gauge. Called before the metrics are read.
    pub(crate) fn refresh_metrics(&self) {
        let count = if self.tracker.is_active() {
            self.state.with_state(|state| state.session_count()).unwrap_or(0)
        } else {
            0
        };
        self.metrics.sessions.set(i64::try_from(count).unwrap_or(i64::MAX));
    }

    /// Expires the sessions that are not renewed in time, whenever this node is the leader.
    pub(crate) async fn run_expiry(self: Arc<Self>, mut leadership: watch::Receiver<Leadership>) {
        // After a restart of this task, the tracker may be that of a term that has ended.
        self.tracker.deactivate();
        while leadership.wait_for(|current| current.is_leader).await.is_ok() {
            let term = leadership.borrow().term;
            self.run_expiry_for_term(leadership.clone(), term).await;
            self.tracker.deactivate();
            // Wait before retrying: this node may still be the leader without a majority having
            // confirmed it yet.
            tokio::time::sleep(TICK_INTERVAL).await;
        }
    }

    async fn run_expiry_for_term(&self, mut leadership: watch::Receiver<Leadership>, term: u64) {
        // Renewals must see every session that earlier leaders committed.
        let Ok(index) = self.read_index.request_index().await else {
            return;
        };
        if self.state.view_at(index).await.is_none() {
            return;
        }
        self.tracker.activate();
        let ticked = Notify::new();
        // Separate loops, so that slow commits do not slow down the sessions' clock. Either ends if the node
        // is without a state. It accepts no renewals then, so every TTL must start again.
        tokio::select! {
            biased;
            _ = leadership.wait_for(|now| !now.is_leader || now.term != term) => {}
            None = self.track_sessions(&ticked) => {}
            None = self.run_expiry_batches(&ticked) => {}
        }
    }

    /// Keeps the session table in sync with the state, and advances its clock.
    async fn track_sessions(&self, ticked: &Notify) -> Option<!> {
        let mut tick = tokio::time::interval(TICK_INTERVAL);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let (mut newest, mut last_tick, mut was_healthy) = (0, Instant::now(), true);
        loop {
            let slept_at = BootTime::now();
            tick.tick().await;
            let was_paused = BootTime::now().duration_since(slept_at) > QUORUM_SILENCE_MAX;
            self.track_new_sessions(&mut newest).await?;
            self.prune_closed_sessions().await?;
            let elapsed = std::mem::replace(&mut last_tick, Instant::now()).elapsed();
            match (was_healthy, !was_paused && self.is_healthy()) {
                (_, false) => was_healthy = false,
                // Timers restart only when the expiry gate opens, because a restarted node rejects renewals until then.
                // If only slow removals have closed it, they keep running, because renewals do not wait for it.
                (false, true) if !self.proposer.expiry_gate.is_open() => {}
                (false, true) => {
                    was_healthy = true;
                    self.tracker.renew_all();
                }
                (true, true) => {
                    self.tracker.advance(elapsed);
                    ticked.notify_one();
                }
            }
        }
    }

    /// Adds the sessions opened after revision `newest`, and advances it.
    async fn track_new_sessions(&self, newest: &mut u64) -> Option<()> {
        loop {
            let opened: Vec<(u64, Duration)> = self.state.with_state(|state| {
                state
                    .sessions_created_after(*newest)
                    .take(SCAN_SESSIONS_MAX)
                    .map(revision_and_ttl)
                    .collect()
            })?;
            for &(revision, ttl) in &opened {
                self.tracker.insert(revision, ttl);
                *newest = revision;
            }
            if opened.len() < SCAN_SESSIONS_MAX {
                return Some(());
            }
            tokio::task::yield_now().await;
        }
    }

    /// Removes the sessions that clients have closed, once they make up half of the table.
    async fn prune_closed_sessions(&self) -> Option<()> {
        let open = self.state.with_state(|state| state.session_count())?;
        if self.tracker.len() as u64 <= 2 * open {
            return Some(());
        }
        for revisions in self.tracker.revisions().chunks(SCAN_SESSIONS_MAX) {
            self.remove_closed(revisions)?;
            tokio::task::yield_now().await;
        }
        Some(())
    }

    /// Removes from the table the sessions created at `revisions` that have ended, and returns the
    /// revisions of the rest.
    fn remove_closed(&self, revisions: &[u64]) -> Option<Vec<u64>> {
        let (open, closed): (Vec<u64>, Vec<u64>) = self.state.with_state(|state| {
            let is_open = |revision: &&u64| state.session_created_at(**revision).is_some();
            revisions.iter().partition(is_open)
        })?;
        for revision in closed {
            self.tracker.remove(revision);
        }
        Some(open)
    }

    /// Returns whether this leader can both receive renewals and commit expirations.
    fn is_healthy(&self) -> bool {
        let metrics = self.raft.metrics().borrow_watched().clone();
        // A sole voter never receives acknowledgements.
        let is_sole_voter =
            metrics.membership_config.membership().voter_ids().all(|id| id == metrics.id);
        let has_quorum = metrics
            .last_quorum_acked
            .is_some_and(|at| at.into_inner().elapsed() <= QUORUM_SILENCE_MAX);
        (is_sole_voter || has_quorum) && self.stall_detector.stalled_for().is_none()
    }

    /// Proposes the removal of expired sessions in batches of limited size.
    async fn run_expiry_batches(&self, ticked: &Notify) -> Option<!> {
        loop {
            let expired = self.tracker.take_expired(EXPIRY_BATCH_SESSIONS_MAX);
            if expired.is_empty() {
                ticked.notified().await;
                continue;
            }
            let mut expired = self.remove_closed(&expired)?;
            expired.truncate(self.state.with_state(|state| {
                let mut keys = 0;
                let fitting = expired.iter().take_while(|revision| {
                    let fits = keys < EXPIRY_BATCH_KEYS;
                    let id = state.session_created_at(**revision);
                    keys += id.map_or(0, |id| state.attached_key_count(id));
                    fits
                });
                fitting.count()
            })?);
            let id_of = |revision: &u64| {
                self.state.with_state(|state| state.session_created_at(*revision))?
            };
            if let Some(first) = expired.first().and_then(id_of) {
                tracing::info!(
                    sessions = expired.len(),
                    first,
                    "expiring sessions that were not renewed within their TTL"
                );
            }
            let proposals = expired.iter().map(|revision| self.expire(*revision));
            if join_all(proposals).await.contains(&false) {
                ticked.notified().await;
            }
        }
    }

    /// Proposes the removal of an expired session, and returns whether it was applied.
    async fn expire(&self, created_revision: u64) -> bool {
        let Ok(command) = Command::encode(&Op::ExpireSession { created_revision }) else {
            return false;
        };
        match self.proposer.propose(command).await {
            Ok(written) => {
                self.tracker.remove(created_revision);
                if written.reply == (Reply::Deleted { existed: true }) {
                    self.metrics.expired_sessions.inc();
                }
                true
            }
            Err(rejection) => {
                tracing::debug!(?rejection, "failed to expire a session; retrying");
                false
            }
        }
    }
}
