//! Chooses the node that takes over a job whose lock is free.
//!
//! Each node ranks the members, and waits one turn for each that is ahead of it. If the nodes disagree,
//! or the first one fails, the job only starts later or elsewhere.

use std::cmp::Reverse;
use std::time::Duration;

use hearthdb_raft::{KeyRange, RaftStore, WatchOutcome, lock_prefix};
use hearthdb_server::request::application_health::ApplicationState;
use hearthdb_server::request::jobs::holder;
use tokio::time::sleep;

use crate::jobs::JobHost;
use crate::jobs::members::{MemberHealth, is_learner, query_members};
use crate::jobs::tenure::JobRecord;

/// Enough for a node to query the members, of which one may be down, and to take the lock.
const TURN: Duration = Duration::from_secs(2);

/// A job of the same kind as the one to place, and the node that runs it.
type Assignment<'a> = (&'a str, Option<String>);

/// Waits until `lock` is free, and the nodes that are ahead of this one have not taken it.
pub(super) async fn wait_for_turn(
    host: &JobHost,
    lock: &str,
    spread: &[String],
) -> anyhow::Result<()> {
    let JobHost { node, raft, .. } = host;
    let has_holder = || raft.unchecked_view().job_holding(lock).is_some();
    loop {
        node.application_health.wait_for(ApplicationState::Running).await;
        wait_until(raft, lock, || !has_holder()).await?;
        tokio::select! {
            biased;
            () = host.wait_until_blocked() => {}
            taken = wait_until(raft, lock, has_holder) => taken?,
            waited = wait_for_others(host, lock, spread) => return waited,
        }
    }
}

/// Waits until this node is a voter, and a learner could take `lock`.
pub(super) async fn wait_for_learner(raft: &RaftStore, lock: &str) {
    loop {
        sleep(TURN).await;
        let has_learners = raft.local_members().iter().any(|(_, _, is_voter)| !is_voter);
        if has_learners && !is_learner(raft) {
            let mut members = query_members(raft).await;
            members.retain(|member| member.report.as_ref().is_some_and(|own| own.is_learner));
            if !rank(&members, &[], lock, None).is_empty() {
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

async fn wait_for_others(host: &JobHost, lock: &str, spread: &[String]) -> anyhow::Result<()> {
    let previous = JobRecord::read(&host.store(None), lock).await?.holder_started_ms;
    let members = query_members(&host.raft).await;
    let holder_of = |other| holder(&host.raft.unchecked_view(), other);
    let mut jobs = Vec::from_iter(spread.iter().map(|other| (other.as_str(), holder_of(other))));
    jobs.sort();
    let ranking = rank_after_other_jobs(&members, jobs, lock, previous);
    let ahead = ranking.iter().take_while(|name| **name != host.node.name).count();
    sleep(TURN.saturating_mul(ahead.try_into().unwrap_or(u32::MAX))).await;
    if host.node.is_stopping() {
        return std::future::pending().await;
    }
    Ok(())
}

/// A node that stops frees all of its jobs at once. They are placed in order, so that they spread.
fn rank_after_other_jobs<'a>(
    members: &'a [MemberHealth],
    mut jobs: Vec<Assignment<'_>>,
    lock: &str,
    previous: Option<u64>,
) -> Vec<&'a str> {
    for index in 0..jobs.len() {
        if let (other, None) = jobs[index]
            && other < lock
        {
            let first = rank(members, &jobs, other, previous).into_iter().next();
            jobs[index].1 = first.map(str::to_owned);
        }
    }
    rank(members, &jobs, lock, previous)
}

/// Returns the names of the members that can run the job, best first. `previous` is the start of the
/// process that held it last.
fn rank<'a>(
    members: &'a [MemberHealth],
    jobs: &[Assignment<'_>],
    lock: &str,
    previous: Option<u64>,
) -> Vec<&'a str> {
    let candidates = members.iter().filter_map(|member| {
        let report = member.report.as_ref()?;
        let started_ms = report.started_ms?;
        let can_run = member.is_ready && !report.is_blocked;
        if !can_run || !report.job_locks.iter().any(|declared| declared == lock) {
            return None;
        }
        // During a deployment, a node that started earlier is yet to be stopped.
        let started_earlier = Some(started_ms) <= previous;
        let load = jobs.iter().filter(|(_, node)| node.as_ref() == Some(&member.name)).count();
        let order = (
            !report.is_learner,
            report.started_after_crash,
            started_earlier,
            load,
            Reverse(started_ms),
        );
        Some((order, member.name.as_str()))
    });
    let mut candidates = Vec::from_iter(candidates);
    candidates.sort_unstable();
    candidates.into_iter().map(|(_, name)| name).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::jobs::members::HealthReport;

    /// The nodes n1, n2 and n3, which started in that order.
    fn members() -> [MemberHealth; 3] {
        [1, 2, 3].map(|id| MemberHealth {
            name: format!("n{id}"),
            is_this_node: false,
            is_voter: true,
            is_ready: true,
            report: Some(HealthReport {
                started_ms: Some(10 * id),
                job_locks: vec!["a".to_owned(), "b".to_owned()],
                ..<_>::default()
            }),
        })
    }

    #[test]
    fn prefers_a_later_start_and_then_fewer_jobs() {
        for (previous, holder_of_a, expected) in [
            (Some(5), "n1", "n3 n2 n1"),
            (Some(5), "n3", "n2 n1 n3"),
            (Some(25), "n3", "n3 n2 n1"),
            (Some(35), "n3", "n2 n1 n3"),
            (None, "n2", "n3 n1 n2"),
        ] {
            let jobs = vec![("a", Some(holder_of_a.to_owned())), ("b", None)];
            let ranking = rank_after_other_jobs(&members(), jobs, "b", previous).join(" ");
            assert_eq!(ranking, expected, "{previous:?} {holder_of_a}");
        }
    }

    #[test]
    fn jobs_that_are_free_together_spread() {
        let members = members();
        let first =
            |lock| rank_after_other_jobs(&members, vec![("a", None), ("b", None)], lock, None)[0];
        assert_eq!([first("a"), first("b")], ["n3", "n2"]);
    }

    #[test]
    fn prefers_learners_and_avoids_unfit_nodes() {
        type Change = fn(&mut MemberHealth);
        let cases: [(Change, &str); 6] = [
            (|member| member.report.as_mut().unwrap().is_learner = true, "n3 n2 n1"),
            (|member| member.report.as_mut().unwrap().started_after_crash = true, "n2 n1 n3"),
            (|member| member.is_ready = false, "n2 n1"),
            (|member| member.report = None, "n2 n1"),
            (|member| member.report.as_mut().unwrap().is_blocked = true, "n2 n1"),
            (|member| member.report.as_mut().unwrap().job_locks.clear(), "n2 n1"),
        ];
        for (case, (change, expected)) in cases.into_iter().enumerate() {
            let mut members = members();
            change(&mut members[2]);
            let previous = if case == 0 { 35 } else { 25 };
            let jobs = [("b", Some("n3".to_owned()))];
            let ranking = rank(&members, &jobs, "a", Some(previous));
            assert_eq!(ranking.join(" "), expected, "case {case}");
        }
    }
}
