//! Tests of the changes submitted to openraft, and of how a new leader completes an interrupted
//! change.

use openraft::membership::{RaftMembership, RaftMembershipEdit};

use super::maintenance::resolve_joint;
use super::*;

fn members(voters: &[u64], all: &[u64]) -> Members {
    let member = |id: &u64| (*id, Member::new(format!("n{id}"), format!("h{id}:1")));
    Members { voters: voters.iter().copied().collect(), all: all.iter().map(member).collect() }
}

/// Returns the joint configuration for the transition from `old` to `next`.
fn joint(old: &Membership, next: &Members) -> Membership {
    old.joint_with(&to_raft_changes(next.clone()).apply(old, true).unwrap())
}

#[test]
fn any_leader_completes_joint_change_identically() {
    let old = members(&[1, 2, 3], &[1, 2, 3, 4]);
    let old = Membership::new(vec![old.voters], old.all).unwrap();
    let interrupted = joint(&old, &members(&[1, 2, 5], &[1, 2, 4, 5]));
    let removed = members(&[1, 2], &[1, 2, 4]);
    let replaced = members(&[1, 2, 4], &[1, 2, 4]);
    let mut demoted = members(&[1, 2], &[1, 2, 3, 4]);
    demoted.all.get_mut(&3).unwrap().role = MemberRole::Learner;
    for next in [removed, replaced, demoted] {
        assert_eq!(resolve_joint(&joint(&interrupted, &next)), next);
        assert_eq!(resolve_joint(&joint(&old, &next)), next);
    }
}
