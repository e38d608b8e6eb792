//! Notices when the application's runtime is blocked, and asks the members about theirs.
//!
//! The runtime is *blocked* if for five seconds it has polled no handler, no job and no probe. A runtime
//! that is only busy keeps polling, however long its queue is.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use hearthdb_raft::RaftStore;
use hearthdb_server::request::application_health::ApplicationState;
use hearthdb_server::request::health;
use hearthdb_server::request::node_state::NodeState;
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use crate::quorum_guard;

/// The topic of the query that [`local_report`] responds to.
pub(crate) const TOPIC: &str = "application_health";
const QUERY_TIMEOUT: Duration = Duration::from_secs(1);
const TICK: Duration = Duration::from_millis(500);
/// Ticks are counted instead of time, so that a pause of the whole process counts as one.
const SILENT_TICKS_MAX: u32 = 10;
const PROBATION_TIME: Duration = Duration::from_secs(600);

/// A member's response to the query [`TOPIC`].
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct HealthReport {
    /// Differs for each start.
    pub(crate) incarnation: u64,
    /// Whether the previous process ended without a shutdown.
    pub(crate) started_after_crash: bool,
    pub(crate) is_blocked: bool,
    pub(crate) is_set_up: bool,
    /// See [`RaftStore::peer_incarnations`].
    pub(crate) peers: BTreeMap<u64, Option<u64>>,
    /// Whether it started after a crash, and has not run for [`PROBATION_TIME`] yet.
    pub(crate) has_just_crashed: bool,
    /// The first session that this process opened for a job. A later start has a higher one.
    pub(crate) first_session: Option<u64>,
    /// The locks of the singletons and queues that its release has.
    pub(crate) job_locks: Vec<String>,
}

/// A member, as this node sees it.
pub(crate) struct MemberHealth {
    pub(crate) id: u64,
    pub(crate) name: String,
    pub(crate) is_voter: bool,
    /// Whether its store is ready, and it is not stopping.
    pub(crate) is_ready: bool,
    /// `None` if it did not respond, or runs release 0.5.0.
    pub(crate) report: Option<HealthReport>,
}

pub(crate) fn local_report(node: &NodeState, store: &RaftStore) -> HealthReport {
    HealthReport {
        incarnation: store.incarnation(),
        started_after_crash: store.started_after_crash(),
        is_blocked: node.application_health.state() == ApplicationState::Blocked,
        is_set_up: health::setup_check(node).is_none(),
        peers: store.peer_incarnations(),
        has_just_crashed: store.started_after_crash()
            && node.jobs.started.elapsed() < PROBATION_TIME,
        first_session: node.jobs.first_session.get().copied(),
        job_locks: node.jobs.declared_locks().map(str::to_owned).collect(),
    }
}

/// Queries all members, including this node.
pub(crate) async fn query_members(store: &RaftStore) -> Vec<MemberHealth> {
    let members = store.local_members().into_iter().map(|(id, member, is_voter)| async move {
        let query = |topic| store.query_member(id, topic, Bytes::new(), QUERY_TIMEOUT);
        let (readiness, report) = tokio::join!(query(quorum_guard::TOPIC), query(TOPIC));
        let is_ready = readiness.is_ok_and(|state| state == quorum_guard::READY);
        let report = report.ok().and_then(|json| serde_json::from_slice(&json).ok());
        MemberHealth { id, name: member.name, is_voter, is_ready, report }
    });
    join_all(Vec::from_iter(members)).await
}

/// Runs on the node's runtime, until the node stops or the application's setup fails.
pub(crate) async fn run(node: Arc<NodeState>) {
    let health = &node.application_health;
    let spawn_probe = || {
        let progress = health.progress.clone();
        node.application_runtime.spawn(async move { progress.record() })
    };
    let mut probe = spawn_probe();
    let mut silent_ticks = 0_u32;
    while !node.is_stopping() {
        sleep(TICK).await;
        silent_ticks = if health.progress.take() { 0 } else { silent_ticks.saturating_add(1) };
        if probe.is_finished() {
            probe = spawn_probe();
        }
        match (health.state(), silent_ticks >= SILENT_TICKS_MAX) {
            (ApplicationState::Running, false) => {}
            (ApplicationState::Running, true) => {
                tracing::error!(
                    "the application is blocked: none of its threads has made progress for {:?}. This \
                     node gives up its jobs, and is not ready while another one can serve. If it does \
                     not recover, restart it. Look for a deadlock, and move blocking calls to \
                     tokio::task::spawn_blocking",
                    TICK * SILENT_TICKS_MAX
                );
                health.has_substitute.store(false, Relaxed);
                health.set_state(ApplicationState::Blocked);
            }
            (ApplicationState::Blocked, true) => {
                health.has_substitute.store(has_substitute(&node).await, Relaxed);
            }
            (ApplicationState::Blocked, false) => {
                tracing::info!("the application makes progress again");
                health.set_state(ApplicationState::Running);
            }
            (ApplicationState::SetupFailed | ApplicationState::StoreOnly, _) => return,
        }
    }
}

/// Returns whether another node can serve the application. If all are blocked, all stay ready,
/// because a slow response is better than none.
async fn has_substitute(node: &NodeState) -> bool {
    // The members can serve whatever a compute-only node does.
    let Some(store) = node.store.get() else { return true };
    let is_serving = |member: &MemberHealth| {
        member.is_ready && member.report.as_ref().is_none_or(|it| !it.is_blocked && it.is_set_up)
    };
    query_members(store).await.iter().any(is_serving)
}
