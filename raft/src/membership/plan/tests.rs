//! Tables of what is planned and what is refused.

use super::*;

/// Members n1, n2, … of which the first `voters` vote and those in `down` do not answer. n1 leads.
fn seen(members: u64, voters: u64, down: &[u64]) -> Seen {
    let member = |id| Member { level: LEVEL_LATEST, ..Member::new(format!("n{id}"), format!("h{id}:7080")) };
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

fn request(change: Change) -> ChangeRequest {
    ChangeRequest { change, accepted: None, step: crate::membership::change::Step::Make }
}

/// What `change` comes to: the voters by id, or why not.
fn voters(seen: &Seen, change: Change, accepted: Option<Risk>) -> String {
    let request = ChangeRequest { accepted, ..request(change) };
    match seen.plan(&request, 200, 10) {
        Ok(Planned::Members(next)) => format!("{:?} of {}", next.voters, next.all.len()),
        Ok(Planned::AfterHandover(next)) => format!("another leads, {:?} of {}", next.voters, next.all.len()),
        Ok(Planned::Leader(to)) => format!("leader {to:?}"),
        Err(ChangeRefusal::Risky { risk, .. }) => format!("risk {risk}"),
        Err(refusal) => format!("{refusal}"),
    }
}

fn remove(member: &str) -> Change {
    Change::Remove { member: member.to_owned() }
}

fn promote(member: &str) -> Change {
    Change::Promote { member: member.to_owned() }
}

fn demote(member: &str) -> Change {
    Change::Demote { member: member.to_owned() }
}

fn transfer(member: &str) -> Change {
    Change::Transfer { to: Some(member.to_owned()) }
}

#[test]
fn who_votes_after_a_change() {
    let cases = [
        (seen(3, 3, &[]), remove("n3"), None, "risk even-voters"),
        (seen(3, 3, &[]), remove("n3"), Some(Risk::EvenVoters), "{1, 2} of 2"),
        (seen(3, 3, &[]), remove("n3"), Some(Risk::Quorum), "risk even-voters"),
        (seen(3, 3, &[3]), remove("n3"), None, "{1, 2} of 2"),
        (seen(3, 3, &[3]), remove("n2"), None, "1 of 2 voters answer the leader, and a change needs 2"),
        (seen(3, 3, &[2, 3]), remove("n3"), None, "1 of 3 voters answer the leader, and a change needs 2"),
        (seen(5, 5, &[]), remove("5"), None, "{1, 2, 3, 4} of 4"),
        (seen(5, 5, &[5]), remove("n4"), None, "risk quorum"),
        (seen(5, 5, &[5]), remove("n4"), Some(Risk::Quorum), "{1, 2, 3, 5} of 4"),
        (seen(5, 5, &[]), remove("n1"), None, "another leads, {2, 3, 4, 5} of 4"),
        (seen(1, 1, &[]), remove("n1"), None, "it is the last voter: without it there is no cluster"),
        (seen(4, 3, &[4]), remove("n4"), None, "{1, 2, 3} of 3"),
        (seen(3, 3, &[]), remove("n9"), None, "there is no member n9; the members are n1, n2, n3"),
        (seen(2, 1, &[]), promote("n2"), None, "risk even-voters"),
        (seen(2, 1, &[]), promote("n2"), Some(Risk::EvenVoters), "{1, 2} of 2"),
        (seen(4, 3, &[]), promote("n4"), None, "{1, 2, 3, 4} of 4"),
        (seen(4, 3, &[4]), promote("n4"), None, "n4 does not answer the leader"),
        (seen(3, 3, &[]), promote("n3"), None, "n3 votes already"),
        (seen(4, 4, &[]), demote("n4"), None, "{1, 2, 3} of 4"),
        (seen(4, 3, &[]), demote("n4"), None, "n4 does not vote"),
        (seen(3, 3, &[]), transfer("n2"), None, "leader Some(2)"),
        (seen(3, 3, &[]), transfer("n1"), None, "n1 leads already"),
        (seen(4, 3, &[]), transfer("n4"), None, "n4 does not vote, so it cannot lead"),
        (seen(3, 3, &[2]), transfer("n2"), None, "n2 does not answer the leader"),
        (seen(3, 3, &[]), Change::Transfer { to: None }, None, "leader None"),
        (seen(1, 1, &[]), Change::Transfer { to: None }, None, "no other voter answers the leader"),
        (seen(3, 3, &[]), Change::Upgrade, None, "the cluster is at level 5, the newest there is"),
    ];
    for (seen, change, accepted, expected) in cases {
        let said = voters(&seen, change.clone(), accepted);
        assert_eq!(said, expected, "{change}, down: {:?}", seen.members.all.len() - seen.reachable.len());
    }
}

#[test]
fn a_learner_that_lags_gets_no_vote() {
    let mut lagging = seen(4, 3, &[]);
    lagging.lag_entries.insert(4, 11);
    let said = voters(&lagging, promote("n4"), None);
    assert_eq!(said, "n4 lacks 11 entries of the log, and may lack 10 at most to get a vote");
    lagging.lag_entries.insert(4, 10);
    assert_eq!(voters(&lagging, promote("n4"), None), "{1, 2, 3, 4} of 4");
}

fn add(name: &str, peer: &str, replaces: Option<&str>) -> Change {
    let replaces = replaces.map(ToOwned::to_owned);
    Change::Add { name: name.to_owned(), peer: peer.to_owned(), role: Role::Voter, replaces }
}

#[test]
fn a_place_is_for_a_name_and_an_address_that_nobody_has() {
    let cases = [
        (add("n4", "", None), "{1, 2, 3} of 4"),
        (add("n4", "h4:7080", None), "{1, 2, 3} of 4"),
        (add("n3", "", Some("n3")), "{1, 2, 3} of 4"),
        (add("n3", "h3:7080", Some("3")), "{1, 2, 3} of 4"),
        (
            add("n3", "", None),
            "n3 is already a member (ID 3). If it lost its disk, start it once with --rejoin",
        ),
        (add("n4", "h3:7080", None), "h3:7080 is the address of n3"),
        (add("n4", "h4", None), "peer: \"h4\" is not HOST:PORT (an IPv6 address goes in brackets)"),
        (add("n 4", "", None), "name: \"n 4\" is not 1 to 64 letters, digits, dots, dashes and underscores"),
        (add("n4", "", Some("n9")), "there is no member n9; the members are n1, n2, n3"),
        (add("2", "", None), "name: 2 is the id of n2, and would mean both: take another name"),
        (add("2", "", Some("n2")), "name: 2 is the id of n2, and would mean both: take another name"),
        (add("4", "", None), "{1, 2, 3} of 4"),
    ];
    for (change, expected) in cases {
        assert_eq!(voters(&seen(3, 3, &[]), change.clone(), None), expected, "{change}");
    }
    let full = seen(MEMBERS_MAX as u64, 3, &[]);
    let said = voters(&full, add("n99", "", None), None);
    assert_eq!(said, "the cluster has 64 members, and may not have more");
}

/// Clusters may have been formed with such names.
#[test]
fn who_is_named_like_an_id_can_take_its_own_place() {
    let mut numbered = seen(3, 3, &[]);
    for (id, member) in &mut numbered.members.all {
        member.name = (id - 1).to_string();
    }
    assert_eq!(voters(&numbered, add("1", "", Some("1")), None), "{1, 2, 3} of 4");
    let said = voters(&numbered, add("3", "", None), None);
    assert_eq!(said, "name: 3 is the id of 2, and would mean both: take another name");
}

#[test]
fn a_second_successor_takes_the_place_of_the_first() {
    let mut members = seen(3, 3, &[]);
    for id in [200, 201] {
        let planned = members.plan(&request(add("n3", "", Some("n3"))), id, 10).unwrap();
        let Planned::Members(next) = planned else { panic!("{planned:?}") };
        assert_eq!(next.all.keys().copied().collect::<Vec<_>>(), [1, 2, 3, id]);
        let member = &next.all[&id];
        assert!(member.awaited && member.replaces == Some(3) && member.level == LEVEL_LATEST);
        members.members = next;
        assert_eq!(members.find("n3").unwrap(), 3, "the name is that of the old one still");
    }
}

#[test]
fn the_level_is_raised_only_when_every_member_supports_it() {
    let mut first = seen(3, 3, &[]);
    first.members.all.values_mut().for_each(|member| member.level = LEVEL_LATEST - 1);
    assert_eq!(voters(&first, Change::Upgrade, None), "risk no-downgrade");
    first.behind.insert(2);
    let said = voters(&first, Change::Upgrade, Some(Risk::Downgrade));
    let behind = "n2 does not answer, or runs an earlier release: upgrade every member first, and remove who is lost for good";
    assert_eq!(said, behind);
    first.behind.clear();
    // It knew the newest level, and may be stopped to go back.
    first.reachable.remove(&2);
    assert_eq!(voters(&first, Change::Upgrade, Some(Risk::Downgrade)), behind);
    // That is the way out when it does not come back.
    assert_eq!(voters(&first, remove("n2"), None), "{1, 3} of 2");
    first.reachable.insert(2);
    assert_eq!(voters(&first, Change::Upgrade, Some(Risk::Downgrade)), "{1, 2, 3} of 3");
    let upgrade = ChangeRequest { accepted: Some(Risk::Downgrade), ..request(Change::Upgrade) };
    let Ok(Planned::Members(next)) = first.plan(&upgrade, 200, 10) else { panic!("not planned") };
    assert_eq!(level_of(&next), LEVEL_LATEST);
}

/// The leader writes down where members say that they are: what is said by hand against that would not last.
#[test]
fn an_address_is_set_by_hand_for_who_does_not_say_it() {
    let update = |peer: Option<&str>, http: Option<&str>| Change::UpdateAddress {
        member: "n3".to_owned(),
        peer: peer.map(ToOwned::to_owned),
        http: http.map(ToOwned::to_owned),
    };
    let silent = seen(3, 3, &[3]);
    let mut answers = seen(3, 3, &[]);
    let says = Places { peer: "h3:7080".to_owned(), http: "h3:8080".to_owned() };
    answers.places.insert(3, says);
    let (made, refused) = (
        "{1, 2, 3} of 3",
        "n3 answers, and says itself where it is: set its peer_advertise and http_advertise, and restart it",
    );
    let cases = [
        (&silent, update(Some("h9:7080"), None), made),
        (&silent, update(None, Some("h9:8080")), made),
        (&silent, update(Some("h2:7080"), None), "h2:7080 is the address of n2"),
        (&answers, update(Some("h9:7080"), None), refused),
        (&answers, update(None, Some("h9:8080")), refused),
        (&answers, update(None, Some("h3:8080")), made),
    ];
    for (seen, change, expected) in cases {
        assert_eq!(voters(seen, change.clone(), None), expected, "{change:?}");
    }
    // With the copied configuration of n1 it cannot say where it is.
    answers.places.insert(3, Places { peer: "h1:7080".to_owned(), http: "h3:8080".to_owned() });
    assert_eq!(voters(&answers, update(Some("h9:7080"), None), None), made);
}
