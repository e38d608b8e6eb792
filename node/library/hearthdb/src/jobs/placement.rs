//! Chooses the node that takes over a job whose lock is free.
//!
//! Each node ranks the members, and waits a little for each that is ahead of it. If the nodes disagree,
//! or the first one fails, the job only starts later or elsewhere.

use std::time::Duration;

use hearthdb_raft::RaftStore;
use hearthdb_server::status::application_health::ApplicationState;
use hearthdb_state::command::key::KeyRange;
use hearthdb_state::state::locks::lock_prefix;
use hearthdb_state::watch::watcher::WatchOutcome;
use tokio::time::sleep;

use crate::jobs::JobHost;
use crate::jobs::members::{MemberHealth, is_learner, query_members};
use crate::jobs::tenure::HolderRecord;

/// Enough for a node to query the members, of which one may be down, and to take the lock.
const RANK_DELAY: Duration = Duration::from_secs(2);

/// Waits until `lock` is free, and the nodes that are ahead of this one have not taken it.
pub(super) async fn wait_for_turn(host: &JobHost, lock: &str) -> anyhow::Result<()> {
    let JobHost { node, raft, .. } = host;
    let has_holder = || raft.unchecked_view().is_ok_and(|view| view.job_holding(lock).is_some());
    loop {
        node.hosted.health.wait_for(ApplicationState::Running).await;
        wait_until(raft, lock, || !has_holder()).await?;
        tokio::select! {
            biased;
            () = host.wait_until_blocked() => {}
            taken = wait_until(raft, lock, has_holder) => taken?,
            waited = wait_for_others(host, lock) => return waited,
        }
    }
}

/// Waits until this node is a voter, and a learner could take `lock`.
pub(super) async fn wait_for_learner(raft: &RaftStore, lock: &str) {
    loop {
        sleep(RANK_DELAY).await;
        let has_learners = raft.local_members().iter().any(|(_, _, is_voter)| !is_voter);
        if has_learners && !is_learner(raft) {
            let mut members = query_members(raft).await;
            members.retain(|member| member.is_ready);
            members.retain(|member| member.report.as_ref().is_some_and(|own| own.is_learner));
            if !rank(&members, lock, 0, None).is_empty() {
                return;
            }
        }
    }
}

/// Checks a condition after each change of `lock`, until it holds.
async fn wait_until(raft: &RaftStore, lock: &str, holds: impl Fn() -> bool) -> anyhow::Result<()> {
    loop {
        let mut entries = raft.watch(KeyRange::prefix(lock_prefix(lock)), None).await?;
        if holds() {
            return Ok(());
        }
        if entries.changed().await == WatchOutcome::Stopped {
            return std::future::pending().await;
        }
    }
}

async fn wait_for_others(host: &JobHost, lock: &str) -> anyhow::Result<()> {
    let previous = HolderRecord::read(&host.store(None), lock).await?.holder_started_ms;
    let members = query_members(&host.raft).await;
    let position = host.node.hosted.jobs.declared_locks().position(|declared| declared == lock);
    let ranking = rank(&members, lock, position.unwrap_or(0), previous);
    let ahead = ranking.iter().take_while(|name| **name != host.node.name).count();
    sleep(RANK_DELAY.saturating_mul(ahead.try_into().unwrap_or(u32::MAX))).await;
    if host.node.is_stopping() {
        return std::future::pending().await;
    }
    Ok(())
}

/// Returns the names of the members that can run the job, best first. `previous` is the start of the
/// process that held it last. Equals take turns by the `position` of its declaration, so that jobs spread.
fn rank<'a>(
    members: &'a [MemberHealth],
    lock: &str,
    position: usize,
    previous: Option<u64>,
) -> Vec<&'a str> {
    let candidates = members.iter().filter_map(|member| {
        let report = member.report.as_ref()?;
        // During a deployment, a node that started earlier is yet to be stopped.
        let started_earlier = Some(report.started_ms?) <= previous;
        let order = (!report.is_learner, report.started_after_crash, started_earlier);
        let is_declared = report.job_locks.iter().any(|declared| declared == lock);
        // A leader that stops frees its locks during its handover, when no member is ready.
        let is_running = member.is_ready || report.is_running;
        (is_declared && is_running && !report.is_blocked).then_some((order, &*member.name))
    });
    let mut candidates = Vec::from_iter(candidates);
    candidates.sort_unstable();
    for equals in candidates.chunk_by_mut(|a, b| a.0 == b.0) {
        equals.rotate_left(position % equals.len());
    }
    candidates.into_iter().map(|(_, name)| name).collect()
}

#[test]
fn ranks_learners_first_and_then_healthy_nodes_that_started_later() {
    use hearthdb_server::status::unready::HealthReport;

    for (n2, position, previous, expected) in [
        ("voter", 0, 0, "n1 n2 n3"),
        ("voter", 4, 0, "n2 n3 n1"),
        ("voter", 1, 1, "n3 n2 n1"),
        ("learner", 0, 2, "n2 n3 n1"),
        ("crashed", 0, 1, "n3 n1 n2"),
        ("leaderless", 0, 0, "n1 n2 n3"),
        ("stopping", 0, 0, "n1 n3"),
        ("blocked", 0, 0, "n1 n3"),
        ("no_jobs", 0, 0, "n1 n3"),
        ("undeclared", 0, 0, "n1 n3"),
    ] {
        let members = [(1, "voter"), (2, n2), (3, "voter")].map(|(id, state)| MemberHealth {
            name: format!("n{id}"),
            is_ready: !matches!(state, "leaderless" | "stopping"),
            report: Some(HealthReport {
                is_running: state != "stopping",
                is_learner: state == "learner",
                started_after_crash: state == "crashed",
                is_blocked: state == "blocked",
                started_ms: (state != "no_jobs").then_some(id),
                job_locks: Vec::from_iter((state != "undeclared").then(|| "a".to_owned())),
                ..<_>::default()
            }),
            ..<_>::default()
        });
        assert_eq!(rank(&members, "a", position, Some(previous)).join(" "), expected, "{n2}");
    }
}
