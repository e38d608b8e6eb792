//! Tests of the changes submitted to openraft, and of how a new leader completes an interrupted
//! change.

use super::*;

fn members(voters: &[u64], all: &[u64]) -> Members {
    let member = |id: &u64| (*id, Member::new(format!("n{id}"), format!("h{id}:1")));
    Members { voters: voters.iter().copied().collect(), all: all.iter().map(member).collect() }
}

/// Returns the joint configuration for the transition from `old` to `next`.
fn joint(old: &Members, next: &Members) -> Membership {
    let (changes, _) = to_raft_changes(old, next.clone());
    let ChangeMembers::Batch(steps) = changes else { panic!("{changes:?}") };
    let Some(ChangeMembers::ReplaceAllNodes(all)) = steps.first().cloned() else {
        panic!("{steps:?}")
    };
    Membership::new(vec![old.voters.clone(), next.voters.clone()], all).unwrap()
}

#[test]
fn any_leader_completes_joint_change_identically() {
    let old = members(&[1, 2, 3], &[1, 2, 3, 4]);
    let removed = members(&[1, 2], &[1, 2, 4]);
    let replaced = members(&[1, 2, 4], &[1, 2, 4]);
    let mut demoted = members(&[1, 2], &[1, 2, 3, 4]);
    demoted.all.get_mut(&3).unwrap().role = Role::Learner;
    for (next, retain) in [(removed, false), (replaced, false), (demoted, true)] {
        assert_eq!(to_raft_changes(&old, next.clone()).1, retain);
        assert_eq!(resolve_joint(&joint(&old, &next)), next);
    }
}
