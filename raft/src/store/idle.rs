//! Tells whole-table work whether the cluster is idle, so that it may take large steps.
//!
//! Every member applies a step, and its reads wait meanwhile. A step is therefore large only if no
//! member serves requests. A node sees all ordinary writes in its log, but only its own reads, so it
//! polls the other members for as long as it has such work. A member that does not respond counts as
//! busy. A wrong answer costs only time.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};

use crate::consensus::state_machine::{StateHandle, latest_membership};
use crate::store::RaftStore;
use crate::store::leader_router::LeaderRouter;
use crate::transport::rpc::topic::{Encoding, Topic};

/// Whether the member is idle. Release 0.7.0 does not know it.
pub(super) const TOPIC: Topic<(), bool> = Topic::report("raft/idle", Encoding::RECORD);
/// A node is idle once it has seen no request for this long.
const IDLE_AFTER: Duration = Duration::from_millis(200);
/// Minimum time between two polls.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Time for which the responses to a poll are valid, from its start.
const POLL_AGE_MAX: Duration = Duration::from_millis(500);

/// Decides whether the cluster is idle.
pub(crate) struct IdleDetector {
    router: Arc<LeaderRouter>,
    state: StateHandle,
    poll_request: Notify,
    /// The start of the last poll, if all other members were idle.
    peers_idle_at: Mutex<Option<Instant>>,
}

impl IdleDetector {
    pub(super) fn new(router: Arc<LeaderRouter>, state: StateHandle) -> Self {
        Self { router, state, poll_request: Notify::new(), peers_idle_at: Mutex::default() }
    }

    /// Returns whether the next step may be large. Call it before each step. It never waits, so the first
    /// call after a pause only starts a poll, and returns false.
    pub(crate) fn is_idle(&self) -> bool {
        if !self.is_node_idle() {
            return false;
        }
        self.poll_request.notify_one();
        self.peers_idle_at.lock().is_some_and(|polled| polled.elapsed() < POLL_AGE_MAX)
    }

    pub(super) fn is_node_idle(&self) -> bool {
        self.state.time_since_request() >= IDLE_AFTER
    }

    /// Polls the other members whenever [`IdleDetector::is_idle`] has been called.
    pub(super) async fn run(self: Arc<Self>) {
        loop {
            self.poll_request.notified().await;
            let started = Instant::now();
            let membership = latest_membership(&self.router.raft);
            let others = membership.nodes().filter(|(id, _)| **id != self.router.peers.node_id);
            let queries = others
                .map(|(id, member)| self.router.query(*id, member, &TOPIC, &(), POLL_AGE_MAX));
            let responses = join_all(Vec::from_iter(queries)).await;
            let are_idle = responses.iter().all(|response| *response == Ok(true));
            *self.peers_idle_at.lock() = are_idle.then_some(started);
            sleep(POLL_INTERVAL).await;
        }
    }
}

impl RaftStore {
    /// Returns whether no member has served a request lately. The next step of whole-table work may then
    /// have [`BULK_PAGE_ROWS_MAX`](hearthdb_model::limits::BULK_PAGE_ROWS_MAX) rows.
    pub fn is_idle(&self) -> bool {
        self.idle.is_idle()
    }

    /// Records that a client reads data, so that whole-table work takes small steps.
    pub fn record_client_read(&self) {
        self.state.record_request();
    }
}
