//! Who gets which place.

use std::collections::BTreeMap;

use super::*;
use crate::command::level::LEVEL_LATEST;

/// n1, n2 and n3 are the members, and vote.
fn seen() -> Seen {
    let member = |id| Member::new(format!("n{id}"), format!("h{id}:1"));
    Seen {
        leader: 1,
        membership: None,
        members: Members { voters: (1..=3).collect(), all: (1..=3).map(|id| (id, member(id))).collect() },
        reachable: (1..=3).collect(),
        places: BTreeMap::new(),
        lag_entries: BTreeMap::new(),
        behind: BTreeSet::new(),
    }
}

fn join(name: &str, place: Option<u64>) -> Join {
    Join {
        name: name.to_owned(),
        peer: format!("{name}:1"),
        http: format!("{name}:2"),
        role: Role::Voter,
        replaces: None,
        place,
        level: LEVEL_LATEST,
    }
}

/// A start with another disk, for instance because the volume was not mounted, has another id.
#[test]
fn one_id_goes_to_one_disk() {
    let first = placed(&seen(), &join("n4", None), 200).unwrap();
    let first = Seen { members: first, ..seen() };
    let second = placed(&first, &join("n4", None), 201).unwrap();
    assert_eq!(second.all.keys().copied().collect::<Vec<_>>(), [1, 2, 3, 201]);
    let second = Seen { members: second, ..seen() };
    let refused = taken(&second, &join("n4", Some(200)), 200).unwrap_err();
    let refused = explained(&refused, &join("n4", Some(200)));
    assert!(refused.contains("given up for another start of n4"), "{refused}");

    let joined = taken(&second, &join("n4", Some(201)), 201).unwrap().unwrap();
    assert!(!joined.all[&201].awaited && joined.all[&201].http == "n4:2");
    let joined = Seen { members: joined, ..seen() };
    assert_eq!(taken(&joined, &join("n4", Some(201)), 201), Ok(None), "it did not hear so");
    let elsewhere = Join { peer: "n9:1".to_owned(), ..join("n4", Some(201)) };
    let refused = taken(&joined, &elsewhere, 201).unwrap_err().to_string();
    assert_eq!(refused, "its place, id 201, was taken by the node at n4:1");
    let refused = placed(&joined, &join("n4", None), 202).unwrap_err().to_string();
    assert!(refused.contains("n4 is already a member (ID 201)"), "{refused}");
}

#[test]
fn a_place_that_was_made_by_hand_says_what_its_node_is_to_be() {
    let by_hand = seen().with_place("n4", "", Role::Learner, Some("n3"), 200).unwrap();
    let by_hand = Seen { members: by_hand, ..seen() };
    let next = placed(&by_hand, &join("n4", None), 201).unwrap();
    let place = &next.all[&201];
    assert_eq!((place.role, place.replaces, place.awaited), (Role::Learner, Some(3), true));
    assert!(!next.all.contains_key(&200));
}

/// Who starts a node as a learner counts on it that it never votes, also when the place was made without a word of it.
#[test]
fn a_learner_is_one_by_its_place_or_by_its_own_word() {
    for (by_hand, own, expected) in [
        (Role::Voter, Role::Voter, Role::Voter),
        (Role::Voter, Role::Learner, Role::Learner),
        (Role::Learner, Role::Voter, Role::Learner),
        (Role::Learner, Role::Learner, Role::Learner),
    ] {
        let place = seen().with_place("n4", "", by_hand, None, 200).unwrap();
        let place = Seen { members: place, ..seen() };
        let join = Join { role: own, ..join("n4", Some(200)) };
        let joined = taken(&place, &join, 200).unwrap().unwrap();
        assert_eq!(joined.all[&200].role, expected, "{by_hand:?}, {own:?}");
    }
}

#[test]
fn whose_old_self_was_removed_joins_as_a_new_member() {
    let replacing = |old: &str, name: &str| {
        let join = Join { replaces: Some(old.to_owned()), ..join(name, None) };
        placed(&seen(), &join, 200).map(|next| next.all[&200].replaces)
    };
    assert_eq!(replacing("n3", "n3"), Ok(Some(3)));
    assert_eq!(replacing("n4", "n4"), Ok(None));
    assert!(matches!(replacing("n4", "n5"), Err(ChangeRefusal::UnknownMember { .. })));
}

/// The leader answered that it does not know yet.
#[test]
fn a_place_of_which_no_node_was_told_is_given_to_the_next_one() {
    let made = Seen { members: placed(&seen(), &join("n4", None), 200).unwrap(), ..seen() };
    // 150 came to nothing.
    let mut untold = BTreeSet::from([150, 200]);
    assert_eq!(take_untold(&mut untold, &made, "n5"), None);
    assert_eq!(untold, BTreeSet::from([200]));
    assert_eq!(take_untold(&mut untold, &made, "n4"), Some(200));
    assert_eq!(take_untold(&mut untold, &made, "n4"), None, "one node has it by now");
}
