//! The reports of the members about their application, and whether the cluster could lose this node.

use std::time::Duration;

use futures_util::future::join_all;
use hearthdb_raft::RaftStore;
use hearthdb_server::request::health;
use hearthdb_server::request::node_state::NodeState;
use hearthdb_server::status::application_health::ApplicationState;
use hearthdb_server::status::unready::{self, HealthReport};

const QUERY_TIMEOUT: Duration = Duration::from_secs(1);

/// A member, as this node sees it.
#[derive(Default)]
pub(super) struct MemberHealth {
    pub(super) name: String,
    pub(super) is_this_node: bool,
    pub(super) is_voter: bool,
    /// Whether its store is ready, and it is not stopping.
    pub(super) is_ready: bool,
    /// `None` if it did not respond.
    pub(super) report: Option<HealthReport>,
}

impl MemberHealth {
    /// Returns whether it can serve the application's requests.
    pub(super) fn is_serving(&self) -> bool {
        self.is_ready && self.report.as_ref().is_some_and(|own| own.is_set_up && !own.is_blocked)
    }

    pub(super) fn is_blocked(&self) -> bool {
        self.report.as_ref().is_some_and(|report| report.is_blocked)
    }
}

pub(crate) fn local_report(node: &NodeState, raft: &RaftStore) -> HealthReport {
    HealthReport {
        started_after_crash: raft.started_after_crash(),
        is_blocked: node.hosted.health.state() == ApplicationState::Blocked,
        is_set_up: health::setup_check(node).is_none(),
        unready: health::unready_application(node),
        is_running: !node.is_stopping(),
        is_learner: is_learner(raft),
        started_ms: node.hosted.jobs.started_ms.get().copied(),
        job_locks: node.hosted.jobs.declared_locks().map(str::to_owned).collect(),
        schedules: node.hosted.jobs.declared().map(|declared| declared.schedules.clone()),
    }
}

pub(super) fn is_learner(raft: &RaftStore) -> bool {
    let own_id = raft.identity().node_id;
    raft.local_members().iter().any(|(id, _, is_voter)| *id == own_id && !is_voter)
}

/// Queries all members, including this node.
pub(super) async fn query_members(raft: &RaftStore) -> Vec<MemberHealth> {
    let members = raft.local_members().into_iter().map(|(id, member, is_voter)| async move {
        let (readiness, report) = tokio::join!(
            raft.query_member(id, &health::READINESS_TOPIC, &(), QUERY_TIMEOUT),
            raft.query_member(id, &unready::TOPIC, &(), QUERY_TIMEOUT),
        );
        MemberHealth {
            name: member.name,
            is_this_node: id == raft.identity().node_id,
            is_voter,
            is_ready: readiness.is_ok_and(|state| state == health::READY),
            report: report.ok(),
        }
    });
    join_all(Vec::from_iter(members)).await
}

/// Returns whether this node may run a job that is suspected of crashing nodes.
///
/// A learner may. A voter may if it is *spare*: the quorum would survive its death, or every voter is
/// healthy, so that waiting gains nothing. While a node is blocked, the last one that serves may not.
pub(super) async fn can_lose_this_node(raft: &RaftStore) -> bool {
    is_spare(&query_members(raft).await)
}

fn is_spare(members: &[MemberHealth]) -> bool {
    let voters = Vec::from_iter(members.iter().filter(|member| member.is_voter));
    let healthy = voters.iter().filter(|voter| voter.is_ready).count();
    let quorum = voters.len() / 2 + 1;
    let is_voter = voters.iter().any(|voter| voter.is_this_node);
    let keeps_quorum = !is_voter || healthy > quorum || healthy == voters.len();
    let keeps_serving = !members.iter().any(MemberHealth::is_blocked)
        || members.iter().any(|member| !member.is_this_node && member.is_serving());
    keeps_quorum && keeps_serving
}

#[test]
fn a_node_is_spare_if_the_cluster_would_survive_it_or_is_whole() {
    // The first member is this node.
    for (members, expected) in [
        ("voter", true),
        ("voter voter voter", true),
        ("voter voter down", false),
        ("voter voter down learner", false),
        ("voter voter voter down", false),
        ("voter voter voter voter down", true),
        ("voter voter voter down down", false),
        ("learner voter voter down", true),
        ("voter voter blocked", true),
        ("voter blocked blocked", false),
    ] {
        let health = members.split(' ').enumerate().map(|(position, state)| {
            let is_blocked = state == "blocked";
            MemberHealth {
                name: String::new(),
                is_this_node: position == 0,
                is_voter: state != "learner",
                is_ready: state != "down",
                report: Some(HealthReport { is_blocked, is_set_up: true, ..<_>::default() }),
            }
        });
        assert_eq!(is_spare(&Vec::from_iter(health)), expected, "{members}");
    }
}
