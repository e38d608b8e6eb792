//! Chooses the node that takes over a job whose lock is free.
//!
//! Each node ranks the members, and waits one turn for each that is ahead of it. If the nodes disagree,
//! or the first one fails, the job only starts later or elsewhere.

use std::cmp::Reverse;
use std::time::Duration;

use hearthdb_raft::{QUEUE_PREFIX, RaftStore};
use hearthdb_server::request::jobs::holder;
use hearthdb_server::request::node_state::NodeState;

use crate::watchdog::{MemberHealth, query_members};

/// Enough for a node to query the members, of which one may be down, and to take the lock.
const TURN: Duration = Duration::from_secs(2);

/// A job of the same kind as the one to place, and the node that runs it.
type Assignment<'a> = (&'a str, Option<String>);

/// Returns how long this node leaves `lock` to the others. `previous` is the first session of the
/// process that held it last.
pub(super) async fn delay(
    node: &NodeState,
    raft: &RaftStore,
    lock: &str,
    previous: Option<u64>,
) -> Duration {
    let members = query_members(raft).await;
    let view = raft.unchecked_view();
    let is_queue = |lock: &str| lock.starts_with(QUEUE_PREFIX);
    let jobs = node.jobs.declared_locks().filter(|other| is_queue(other) == is_queue(lock));
    let mut jobs = Vec::from_iter(jobs.map(|other| (other, holder(&view, other))));
    jobs.sort();
    let ranking = rank_after_other_jobs(&members, jobs, lock, previous);
    let ahead = ranking.iter().take_while(|name| **name != node.name).count();
    TURN.saturating_mul(ahead.try_into().unwrap_or(u32::MAX))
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

/// Returns the names of the members that can run the job, best first.
fn rank<'a>(
    members: &'a [MemberHealth],
    jobs: &[Assignment<'_>],
    lock: &str,
    previous: Option<u64>,
) -> Vec<&'a str> {
    let candidates = members.iter().filter_map(|member| {
        let report = member.report.as_ref()?;
        let first_session = report.first_session?;
        let can_run = member.is_ready && !report.is_blocked;
        if !can_run || !report.job_locks.iter().any(|declared| declared == lock) {
            return None;
        }
        // During a deployment, a node that started earlier is yet to be stopped.
        let started_earlier = Some(first_session) <= previous;
        let load = jobs.iter().filter(|(_, node)| node.as_ref() == Some(&member.name)).count();
        let order = (
            !member.is_voter,
            report.has_just_crashed,
            started_earlier,
            load,
            Reverse(first_session),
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
    use crate::watchdog::HealthReport;

    /// The nodes n1, n2 and n3, which started in that order.
    fn members() -> [MemberHealth; 3] {
        [1, 2, 3].map(|id| MemberHealth {
            id,
            name: format!("n{id}"),
            is_voter: true,
            is_ready: true,
            report: Some(HealthReport {
                first_session: Some(10 * id),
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
    fn avoids_unfit_nodes() {
        type Change = fn(&mut MemberHealth);
        let cases: [(Change, &str); 6] = [
            (|member| member.is_voter = false, "n2 n1 n3"),
            (|member| member.report.as_mut().unwrap().has_just_crashed = true, "n2 n1 n3"),
            (|member| member.is_ready = false, "n2 n1"),
            (|member| member.report = None, "n2 n1"),
            (|member| member.report.as_mut().unwrap().is_blocked = true, "n2 n1"),
            (|member| member.report.as_mut().unwrap().job_locks.clear(), "n2 n1"),
        ];
        for (case, (change, expected)) in cases.into_iter().enumerate() {
            let mut members = members();
            change(&mut members[2]);
            assert_eq!(rank(&members, &[], "a", Some(25)).join(" "), expected, "case {case}");
        }
    }
}
