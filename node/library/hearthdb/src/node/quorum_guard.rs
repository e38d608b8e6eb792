//! Delays a shutdown while the cluster would lose its quorum without this node.
//!
//! A StatefulSet with the `Parallel` policy stops a pod for a rolling update even while another is
//! down, and disruption budgets do not apply to it (seen with Kubernetes 1.34).

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use hearthdb_server::request::health::{self, READINESS_TOPIC, READY, STOPPING, UNREADY};
use hearthdb_server::request::node_state::NodeState;
use tokio::time::{Instant, sleep};

const QUERY_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Time after which a node that is not ready itself stops, because it keeps no quorum alive.
const UNREADY_TIMEOUT: Duration = Duration::from_secs(15);

/// Waits for at most `timeout` until the quorum does not depend on this node.
pub(crate) async fn wait(node: &NodeState, timeout: Duration) {
    let Some(store) = node.store.get() else { return };
    let (started, mut last_ready, mut has_waited) = (Instant::now(), Instant::now(), false);
    while started.elapsed() < timeout && last_ready.elapsed() < UNREADY_TIMEOUT {
        let members = store.local_members().into_iter().filter(|(_, _, is_voter)| *is_voter);
        let (own, others): (Vec<_>, Vec<_>) =
            members.map(|(id, ..)| id).partition(|id| *id == store.identity().node_id);
        let query = |id: &u64| store.query_member(*id, &READINESS_TOPIC, &(), QUERY_TIMEOUT);
        let responses = join_all(others.iter().map(query)).await.into_iter();
        let states = responses.map(|response| response.unwrap_or_else(|_| UNREADY.into()));
        if own.is_empty() || !is_needed(&Vec::from_iter(states)) {
            return;
        }
        if !std::mem::replace(&mut has_waited, true) {
            tracing::warn!(
                ?timeout,
                "the quorum depends on this node; waiting for the other voters"
            );
        }
        if health::readiness(node).await != UNREADY {
            last_ready = Instant::now();
        }
        sleep(POLL_INTERVAL).await;
    }
    if has_waited {
        tracing::warn!("stopping, although the other voters have no quorum without this node");
    }
}

/// Returns whether a voter must keep running, given the states of all others. Two that stop at once
/// mean that the whole cluster is being stopped.
fn is_needed(others: &[Bytes]) -> bool {
    let quorum = others.len().div_ceil(2) + 1;
    let count = |state: &str| others.iter().filter(|it| *it == state).count();
    others.len() >= quorum && count(STOPPING) == 0 && count(READY) < quorum
}

#[test]
fn node_is_needed_only_if_waiting_can_keep_the_quorum() {
    for (others, expected) in [
        ("", false),
        ("ready", false),
        ("ready ready", false),
        ("ready unready", true),
        ("unready unready", true),
        ("stopping unready", false),
        ("ready ready unready", true),
        ("ready ready ready unready", false),
        ("ready ready unready unready", true),
    ] {
        let states: Vec<_> = others.split_whitespace().map(Bytes::from).collect();
        assert_eq!(is_needed(&states), expected, "{others}");
    }
}
