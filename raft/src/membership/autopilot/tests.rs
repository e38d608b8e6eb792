//! Table-driven tests of the leader's automatic membership changes.

use super::*;
use crate::membership::plan::AddressConflict;
use crate::membership::plan::tests::make_view;
use crate::transport::handshake::registry::NodeAddresses;

fn next_change(view: &MembershipView, dead: &[u64]) -> Option<(String, Members)> {
    let dead = dead.iter().copied().collect();
    Autopilot { dead_voters: dead, auto_promote: true, lag_entries_max: 10, view }.next_change()
}

#[test]
fn raises_an_old_cluster_as_far_as_necessary_once_every_member_is_new() {
    for level in 7..=14 {
        let mut view = make_view(4, 3, &[]);
        view.members.all.values_mut().for_each(|member| member.level = level);
        let next_level = |view: &_| next_change(view, &[]).map(|(_, next)| feature_level(&next));
        let expected = (level < 11).then_some(11);
        assert_eq!(next_level(&view), expected);
        view.outdated_members.insert(4);
        assert_eq!(next_level(&view), None);
        view.outdated_members.clear();
        view.reachable.remove(&4);
        assert_eq!(next_level(&view), None);
        // No node has the data of a reserved member.
        view.members.all.get_mut(&4).unwrap().reserved = true;
        assert_eq!(next_level(&view), expected);
    }
}

#[test]
fn promotion_keeps_voter_count_odd() {
    let cases = [
        (make_view(1, 1, &[]), None),
        (make_view(2, 1, &[]), None),
        (make_view(3, 1, &[]), Some(3)),
        (make_view(3, 1, &[3]), None),
        (make_view(3, 2, &[]), Some(3)),
        (make_view(4, 3, &[]), None),
        (make_view(5, 3, &[]), Some(5)),
        (make_view(20, 1, &[]), Some(VOTERS_MAX as u64)),
        (make_view(20, 7, &[]), None),
    ];
    for (view, expected) in cases {
        let voters = next_change(&view, &[]).map(|(_, next)| next.voters);
        assert_eq!(voters, expected.map(|last| (1..=last).collect()), "{:?}", view.members.voters);
    }
    let mut learner = make_view(3, 1, &[]);
    learner.members.all.get_mut(&3).unwrap().role = MemberRole::Learner;
    assert_eq!(next_change(&learner, &[]), None);
    let mut lagging = make_view(3, 1, &[]);
    lagging.lag_entries.insert(2, 11);
    assert_eq!(next_change(&lagging, &[]), None);
}

#[test]
fn replacement_takes_over_after_catching_up() {
    let mut view = make_view(4, 3, &[3]);
    view.members.all.get_mut(&4).unwrap().replaces = Some(3);
    view.lag_entries.insert(4, 11);
    assert_eq!(next_change(&view, &[]), None);
    view.lag_entries.insert(4, 10);
    let (reason, next) = next_change(&view, &[]).unwrap();
    assert_eq!(reason, "n4 (id 4) replaces n3 (h3:1)");
    assert_eq!(next.voters, BTreeSet::from([1, 2, 4]));
    assert!(!next.all.contains_key(&3) && next.all[&4].replaces.is_none());
    view.members.all.get_mut(&4).unwrap().reserved = true;
    assert_eq!(next_change(&view, &[]), None);
}

/// A node started with `cluster.role = "learner"` and later promoted manually remains a voter when
/// it rejoins after losing its disk.
#[test]
fn replacement_of_voter_becomes_voter_regardless_of_role() {
    for voters in [1, 3] {
        let mut view = make_view(4, voters, &[]);
        let successor = view.members.all.get_mut(&4).unwrap();
        (successor.role, successor.replaces) = (MemberRole::Learner, Some(voters));
        let (_, next) = next_change(&view, &[]).unwrap();
        assert_eq!(next.voters, (1..voters).chain([4]).collect());
        assert_eq!(next.all[&4].role, MemberRole::Voter);
    }
    // A demoted member, whose configuration still asks for a vote, remains a learner.
    let mut view = make_view(5, 3, &[4]);
    view.members.all.get_mut(&4).unwrap().role = MemberRole::Learner;
    view.members.all.get_mut(&5).unwrap().replaces = Some(4);
    let (_, next) = next_change(&view, &[]).unwrap();
    assert_eq!(
        (next.voters, next.all[&5].role),
        (view.members.voters.clone(), MemberRole::Learner)
    );
}

#[test]
fn removes_dead_voter_only_if_three_voters_remain() {
    let cases = [
        (make_view(3, 3, &[3]), vec![3], None),
        (make_view(4, 3, &[3]), vec![3], Some(vec![1, 2, 4])),
        (make_view(4, 4, &[3]), vec![3], Some(vec![1, 2, 4])),
        (make_view(5, 5, &[3, 4, 5]), vec![5], None),
        (make_view(5, 5, &[5]), Vec::new(), None),
    ];
    for (view, dead, expected) in cases {
        let voters =
            next_change(&view, &dead).map(|(_, next)| next.voters.into_iter().collect::<Vec<_>>());
        assert_eq!(voters, expected, "{:?}", view.reachable);
    }
}

/// Simulates three members advertising the peer addresses in `advertised`. Returns the addresses to
/// be stored and the address conflicts.
fn advertise_addresses(advertised: &[&str]) -> (Vec<String>, Vec<String>) {
    let mut view = make_view(3, 3, &[]);
    let addresses = |peer: &&str| NodeAddresses { peer: (*peer).to_owned(), http: String::new() };
    view.advertised_addresses = (1..).zip(advertised.iter().map(addresses)).collect();
    let next = next_change(&view, &[]).map_or_else(|| view.members.clone(), |(_, next)| next);
    assert_eq!(next.voters, view.members.voters);
    let conflicts = view.address_conflicts().into_iter();
    let conflicts = conflicts.map(|AddressConflict { name, peer, other_name: other }| {
        format!("{name} at {peer} of {other}")
    });
    (next.all.into_values().map(|member| member.peer).collect(), conflicts.collect())
}

#[test]
fn stores_advertised_address_unless_it_conflicts() {
    let cases: [([&str; 3], [&str; 3], &[&str]); 6] = [
        (["h1:1", "h2:1", "h3:1"], ["h1:1", "h2:1", "h3:1"], &[]),
        (["h1:1", "new:1", "h3:1"], ["h1:1", "new:1", "h3:1"], &[]),
        // Two members swap addresses.
        (["h2:1", "h1:1", "h3:1"], ["h2:1", "h1:1", "h3:1"], &[]),
        // All members were started with n1's configuration.
        (["h1:1"; 3], ["h1:1", "h2:1", "h3:1"], &["n2 at h1:1 of n1", "n3 at h1:1 of n1"]),
        (
            ["new:1", "new:1", "h3:1"],
            ["h1:1", "h2:1", "h3:1"],
            &["n1 at new:1 of n2", "n2 at new:1 of n1"],
        ),
        // n2 cannot move, so n1 cannot take its address.
        (
            ["h2:1", "h3:1", "h3:1"],
            ["h1:1", "h2:1", "h3:1"],
            &["n1 at h2:1 of n2", "n2 at h3:1 of n3"],
        ),
    ];
    for (advertised, expected_addresses, expected_conflicts) in cases {
        let (addresses, conflicts) = advertise_addresses(&advertised);
        assert_eq!(addresses, expected_addresses, "{advertised:?}");
        assert_eq!(conflicts, expected_conflicts, "{advertised:?}");
    }
}

#[test]
fn lost_disk_does_not_cancel_the_successor_that_an_operator_chose() {
    for first in [4, 200] {
        let mut view = make_view(4, 3, &[3]);
        view.members.all.get_mut(&4).unwrap().replaces = Some(3);
        view.members =
            view.with_reserved_member("n3", "h3:1", MemberRole::Voter, Some("n3"), 200).unwrap();
        view.members.all.get_mut(&200).unwrap().reserved = false;
        view.reachable.insert(200);
        view.lag_entries.clear();
        for caught_up in [first, 4, 200] {
            view.lag_entries.insert(caught_up, 0);
            view.members = next_change(&view, &[]).map_or(view.members, |(_, next)| next);
        }
        assert_eq!(view.members.voters, BTreeSet::from([1, 2, 4]));
        assert!(view.members.all.keys().eq(&view.members.voters), "{:?}", view.members);
    }
}
