//! What a leader does by itself, as tables.

use std::collections::BTreeMap;

use super::*;
use crate::consensus::member::Member;
use crate::membership::plan::Misplaced;
use crate::peer::members::Places;

/// n1 to n3 vote, the others are learners that are to vote; those in `down` do not answer. n1 leads.
fn seen(voters: u64, members: u64, down: &[u64]) -> Seen {
    let member = |id| Member::new(format!("n{id}"), format!("h{id}:1"));
    Seen {
        leader: 1,
        membership: None,
        members: Members {
            voters: (1..=voters).collect(),
            all: (1..=members).map(|id| (id, member(id))).collect(),
        },
        reachable: (1..=members).filter(|id| !down.contains(id)).collect(),
        places: BTreeMap::new(),
        lag_entries: (1..=members).map(|id| (id, 0)).collect(),
        behind: BTreeSet::new(),
    }
}

fn due(seen: &Seen, dead: &[u64]) -> Option<(String, Members)> {
    let dead = dead.iter().copied().collect();
    Circumstances { dead, promotes: true, lag_max: 10, seen }.due()
}

#[test]
fn voters_stay_odd_in_number() {
    let cases = [
        (seen(1, 1, &[]), None),
        (seen(1, 2, &[]), None),
        (seen(1, 3, &[]), Some(3)),
        (seen(1, 3, &[3]), None),
        (seen(2, 3, &[]), Some(3)),
        (seen(3, 4, &[]), None),
        (seen(3, 5, &[]), Some(5)),
        (seen(1, 20, &[]), Some(VOTERS_MAX as u64)),
        (seen(7, 20, &[]), None),
    ];
    for (seen, expected) in cases {
        let voters = due(&seen, &[]).map(|(_, next)| next.voters);
        assert_eq!(voters, expected.map(|last| (1..=last).collect()), "{:?}", seen.members.voters);
    }
    let mut learner = seen(1, 3, &[]);
    learner.members.all.get_mut(&3).unwrap().role = Role::Learner;
    assert_eq!(due(&learner, &[]), None);
    let mut lagging = seen(1, 3, &[]);
    lagging.lag_entries.insert(2, 11);
    assert_eq!(due(&lagging, &[]), None);
}

#[test]
fn a_successor_takes_over_when_it_has_caught_up() {
    let mut seen = seen(3, 4, &[3]);
    seen.members.all.get_mut(&4).unwrap().replaces = Some(3);
    seen.lag_entries.insert(4, 11);
    assert_eq!(due(&seen, &[]), None);
    seen.lag_entries.insert(4, 10);
    let (why, next) = due(&seen, &[]).unwrap();
    assert_eq!(why, "n4 (id 4) takes the place of n3 (h3:1)");
    assert_eq!(next.voters, BTreeSet::from([1, 2, 4]));
    assert!(!next.all.contains_key(&3) && next.all[&4].replaces.is_none());
    seen.members.all.get_mut(&4).unwrap().awaited = true;
    assert_eq!(due(&seen, &[]), None);
}

/// Started with `cluster.role = "learner"`, and promoted by hand later: its disk is lost, its vote is not.
#[test]
fn a_successor_gets_the_vote_of_its_old_self_whatever_its_role() {
    for voters in [1, 3] {
        let mut seen = seen(voters, 4, &[]);
        let successor = seen.members.all.get_mut(&4).unwrap();
        (successor.role, successor.replaces) = (Role::Learner, Some(voters));
        let (_, next) = due(&seen, &[]).unwrap();
        assert_eq!(next.voters, (1..voters).chain([4]).collect());
        assert_eq!(next.all[&4].role, Role::Voter);
    }
    // Who takes the place of a learner stays one.
    let mut seen = seen(3, 5, &[4]);
    let successor = seen.members.all.get_mut(&5).unwrap();
    (successor.role, successor.replaces) = (Role::Learner, Some(4));
    let (_, next) = due(&seen, &[]).unwrap();
    assert_eq!((next.voters, next.all[&5].role), (seen.members.voters.clone(), Role::Learner));
}

#[test]
fn a_dead_voter_goes_when_three_stay_and_a_spare_one_takes_its_place() {
    let cases = [
        (seen(3, 3, &[3]), vec![3], None),
        (seen(3, 4, &[3]), vec![3], Some(vec![1, 2, 4])),
        (seen(4, 4, &[3]), vec![3], Some(vec![1, 2, 4])),
        (seen(5, 5, &[3, 4, 5]), vec![5], None),
        (seen(5, 5, &[5]), Vec::new(), None),
    ];
    for (seen, dead, expected) in cases {
        let voters = due(&seen, &dead).map(|(_, next)| next.voters.into_iter().collect::<Vec<_>>());
        assert_eq!(voters, expected, "{:?}", seen.reachable);
    }
}

/// n1, n2, … of three members say that they are there. Gives where they are to be written down, and who is misplaced.
fn moved(says: &[&str]) -> (Vec<String>, Vec<String>) {
    let mut seen = seen(3, 3, &[]);
    let places = |peer: &&str| Places { peer: (*peer).to_owned(), http: String::new() };
    seen.places = (1..).zip(says.iter().map(places)).collect();
    let next = due(&seen, &[]).map_or_else(|| seen.members.clone(), |(_, next)| next);
    assert_eq!(next.voters, seen.members.voters);
    let misplaced = seen.misplaced().into_iter();
    let misplaced = misplaced.map(|Misplaced { name, peer, other }| format!("{name} at {peer} of {other}"));
    (next.all.into_values().map(|member| member.peer).collect(), misplaced.collect())
}

#[test]
fn who_has_moved_is_written_down_unless_another_one_is_there() {
    let cases: [([&str; 3], [&str; 3], &[&str]); 6] = [
        (["h1:1", "h2:1", "h3:1"], ["h1:1", "h2:1", "h3:1"], &[]),
        (["h1:1", "new:1", "h3:1"], ["h1:1", "new:1", "h3:1"], &[]),
        // Two change places.
        (["h2:1", "h1:1", "h3:1"], ["h2:1", "h1:1", "h3:1"], &[]),
        // All have the configuration of n1.
        (["h1:1"; 3], ["h1:1", "h2:1", "h3:1"], &["n2 at h1:1 of n1", "n3 at h1:1 of n1"]),
        (["new:1", "new:1", "h3:1"], ["h1:1", "h2:1", "h3:1"], &["n1 at new:1 of n2", "n2 at new:1 of n1"]),
        // n2 cannot move, so n1 cannot take its place.
        (["h2:1", "h3:1", "h3:1"], ["h1:1", "h2:1", "h3:1"], &["n1 at h2:1 of n2", "n2 at h3:1 of n3"]),
    ];
    for (says, written, misplaced) in cases {
        let (found, wrong) = moved(&says);
        assert_eq!(found, written, "{says:?}");
        assert_eq!(wrong, misplaced, "{says:?}");
    }
}
