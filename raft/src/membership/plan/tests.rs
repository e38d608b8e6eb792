//! Table-driven tests of planned and rejected changes.

use super::*;

/// Builds a view of members n1, n2, …, led by n1. The first `voters` are voters, and those in
/// `down` are unreachable.
pub(in crate::membership) fn make_view(members: u64, voters: u64, down: &[u64]) -> MembershipView {
    let member =
        |id| Member { level: LEVEL_LATEST, ..Member::new(format!("n{id}"), format!("h{id}:1")) };
    MembershipView {
        leader: 1,
        membership_log_id: None,
        members: Members {
            voters: (1..=voters).collect(),
            all: (1..=members).map(|id| (id, member(id))).collect(),
        },
        reachable: (1..=members).filter(|id| !down.contains(id)).collect(),
        advertised_addresses: BTreeMap::new(),
        lag_entries: (1..=members).map(|id| (id, 0)).collect(),
        outdated_members: BTreeSet::new(),
    }
}

fn request(change: Change) -> ChangeRequest {
    ChangeRequest {
        change,
        accepted: None,
        mode: crate::messages::member_change::ChangeMode::Apply,
    }
}

/// Plans `change` and describes the resulting voters or the rejection.
fn outcome_accepting(view: &MembershipView, change: Change, accepted: Option<Risk>) -> String {
    let request = ChangeRequest { accepted, ..request(change) };
    match view.plan(&request, 200, 10) {
        Ok(ChangePlan::Reconfigure(next)) => format!("{:?} of {}", next.voters, next.all.len()),
        Ok(ChangePlan::ReconfigureAfterTransfer(next)) => {
            format!("after transfer, {:?} of {}", next.voters, next.all.len())
        }
        Ok(ChangePlan::TransferLeadership(to)) => format!("leader {to:?}"),
        Err(ChangeError::Risky { risk, .. }) => format!("risk {risk}"),
        Err(rejection) => format!("{rejection}"),
    }
}

fn plan_outcome(view: &MembershipView, change: Change) -> String {
    outcome_accepting(view, change, None)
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
fn plans_or_rejects_voter_changes() {
    let cases = [
        (make_view(3, 3, &[]), remove("n3"), "risk even-voters"),
        (make_view(3, 3, &[3]), remove("n3"), "{1, 2} of 2"),
        (
            make_view(3, 3, &[3]),
            remove("n2"),
            "no quorum: 1 of 2 voters are reachable from the leader, but the change requires 2",
        ),
        (
            make_view(3, 3, &[2, 3]),
            remove("n3"),
            "no quorum: 1 of 3 voters are reachable from the leader, but the change requires 2",
        ),
        (make_view(5, 5, &[]), remove("5"), "{1, 2, 3, 4} of 4"),
        (make_view(5, 5, &[5]), remove("n4"), "risk quorum"),
        (make_view(5, 5, &[]), remove("n1"), "after transfer, {2, 3, 4, 5} of 4"),
        (make_view(1, 1, &[]), remove("n1"), "cannot remove or demote the last voter"),
        (make_view(4, 3, &[4]), remove("n4"), "{1, 2, 3} of 3"),
        (make_view(3, 3, &[]), remove("n9"), "member n9 not found; the members are n1, n2, n3"),
        (make_view(2, 1, &[]), promote("n2"), "risk even-voters"),
        (make_view(4, 3, &[]), promote("n4"), "{1, 2, 3, 4} of 4"),
        (make_view(4, 3, &[4]), promote("n4"), "n4 is not reachable from the leader"),
        (make_view(3, 3, &[]), promote("n3"), "n3 is already a voter"),
        (make_view(4, 4, &[]), demote("n4"), "{1, 2, 3} of 4"),
        (make_view(4, 3, &[]), demote("n4"), "n4 is not a voter"),
        (make_view(3, 3, &[]), transfer("n2"), "leader Some(2)"),
        (make_view(3, 3, &[]), transfer("n1"), "n1 is already the leader"),
        (make_view(4, 3, &[]), transfer("n4"), "n4 is not a voter, so it cannot become the leader"),
        (make_view(3, 3, &[2]), transfer("n2"), "n2 is not reachable from the leader"),
        (make_view(3, 3, &[]), Change::Transfer { to: None }, "leader None"),
        (
            make_view(1, 1, &[]),
            Change::Transfer { to: None },
            "no other voter is reachable from the leader",
        ),
        (
            make_view(3, 3, &[]),
            Change::Upgrade,
            "the cluster is already at the latest feature level, 14",
        ),
    ];
    for (view, change, expected) in cases {
        assert_eq!(plan_outcome(&view, change), expected, "{view:?}");
    }
}

#[test]
fn only_the_matching_risk_permits_a_change() {
    let cases = [
        (make_view(3, 3, &[]), remove("n3"), Risk::EvenVoters, "{1, 2} of 2"),
        (make_view(3, 3, &[]), remove("n3"), Risk::Quorum, "risk even-voters"),
        (make_view(5, 5, &[5]), remove("n4"), Risk::Quorum, "{1, 2, 3, 5} of 4"),
        (make_view(5, 5, &[4, 5]), remove("n4"), Risk::EvenVoters, "{1, 2, 3, 5} of 4"),
        (make_view(2, 1, &[]), promote("n2"), Risk::EvenVoters, "{1, 2} of 2"),
    ];
    for (view, change, risk, expected) in cases {
        assert_eq!(outcome_accepting(&view, change, Some(risk)), expected);
    }
}

#[test]
fn rejects_promotion_of_lagging_learner() {
    let mut lagging = make_view(4, 3, &[]);
    lagging.lag_entries.insert(4, 11);
    let outcome = plan_outcome(&lagging, promote("n4"));
    assert_eq!(
        outcome,
        "n4 lags by 11 log entries, but the maximum for promotion is 10. Retry after it has \
         caught up"
    );
    lagging.lag_entries.insert(4, 10);
    assert_eq!(plan_outcome(&lagging, promote("n4")), "{1, 2, 3, 4} of 4");
}

fn add(name: &str, peer: &str, replaces: Option<&str>) -> Change {
    let replaces = replaces.map(ToOwned::to_owned);
    Change::Add { name: name.to_owned(), peer: peer.to_owned(), role: MemberRole::Voter, replaces }
}

#[test]
fn add_requires_valid_unused_name_and_address() {
    let cases = [
        (add("n4", "", None), "{1, 2, 3} of 4"),
        (add("n4", "h4:1", None), "{1, 2, 3} of 4"),
        (add("n3", "", Some("n3")), "{1, 2, 3} of 4"),
        (add("n3", "h3:1", Some("3")), "{1, 2, 3} of 4"),
        (
            add("n3", "", None),
            "n3 is already a member (ID 3). If it lost its disk, start it once with --rejoin",
        ),
        (add("n4", "h3:1", None), "address h3:1 is already used by member n3"),
        (add("n4", "h4", None), "peer: \"h4\" is not HOST:PORT (an IPv6 address goes in brackets)"),
        (
            add("n 4", "", None),
            "name: \"n 4\" must consist of 1 to 64 letters, digits, dots, dashes and underscores",
        ),
        (add("n4", "", Some("n9")), "member n9 not found; the members are n1, n2, n3"),
        (
            add("2", "", None),
            "name: 2 is ambiguous because it is also the ID of member n2. Choose another name",
        ),
        (
            add("2", "", Some("n2")),
            "name: 2 is ambiguous because it is also the ID of member n2. Choose another name",
        ),
        (add("4", "", None), "{1, 2, 3} of 4"),
    ];
    for (change, expected) in cases {
        assert_eq!(plan_outcome(&make_view(3, 3, &[]), change.clone()), expected, "{change}");
    }
    let full = make_view(MEMBERS_MAX as u64, 3, &[]);
    let outcome = plan_outcome(&full, add("n99", "", None));
    assert_eq!(outcome, "the cluster already has the maximum of 64 members");
}

#[test]
fn rejects_ids_that_may_be_hexadecimal() {
    let mut view = make_view(18, 3, &[]);
    view.members.all.retain(|id, _| [1, 2, 3, 10, 11, 12, 16, 18].contains(id));
    view.members.all.get_mut(&18).unwrap().name = "12".to_owned();
    for (text, id) in [("2", 2), ("+10", 10), ("11", 11), ("12", 18), ("+12", 12), ("16", 16)] {
        assert_eq!(view.find_member(text), Ok(id), "{text}");
    }
    for text in ["10", "0000000000000011"] {
        for change in [remove(text), add("new", "", Some(text))] {
            let outcome = plan_outcome(&view, change);
            assert!(outcome.contains("is ambiguous"), "{text}: {outcome}");
        }
    }
}

/// Existing clusters may have been bootstrapped with numeric names.
#[test]
fn member_with_numeric_name_can_replace_itself() {
    let mut numbered = make_view(3, 3, &[]);
    for (id, member) in &mut numbered.members.all {
        member.name = (id - 1).to_string();
    }
    assert_eq!(plan_outcome(&numbered, add("1", "", Some("1"))), "{1, 2, 3} of 4");
    let outcome = plan_outcome(&numbered, add("3", "", None));
    assert_eq!(
        outcome,
        "name: 3 is ambiguous because it is also the ID of member 2. Choose another name"
    );
}

#[test]
fn second_replacement_supersedes_first() {
    let mut view = make_view(3, 3, &[]);
    for id in [200, 201] {
        let planned = view.plan(&request(add("n3", "", Some("n3"))), id, 10).unwrap();
        let ChangePlan::Reconfigure(next) = planned else { panic!("{planned:?}") };
        assert_eq!(next.all.keys().copied().collect::<Vec<_>>(), [1, 2, 3, id]);
        let member = &next.all[&id];
        assert!(member.reserved && member.replaces == Some(3) && member.level == LEVEL_LATEST);
        view.members = next;
        assert_eq!(
            view.find_member("n3").unwrap(),
            3,
            "the name must still resolve to the old member"
        );
    }
}

#[test]
fn raises_feature_level_only_if_all_members_support_it() {
    let mut view = make_view(3, 3, &[]);
    view.members.all.values_mut().for_each(|member| member.level = LEVEL_LATEST - 1);
    assert_eq!(plan_outcome(&view, Change::Upgrade), "risk no-downgrade");
    view.outdated_members.insert(2);
    let outcome = outcome_accepting(&view, Change::Upgrade, Some(Risk::Downgrade));
    let expected = "some members are unreachable or run an older release: n2. Upgrade every \
        member first, and remove any that are permanently lost";
    assert_eq!(outcome, expected);
    view.outdated_members.clear();
    // n2 supported the latest level, but may have been stopped for a downgrade.
    view.reachable.remove(&2);
    assert_eq!(outcome_accepting(&view, Change::Upgrade, Some(Risk::Downgrade)), expected);
    // If n2 never returns, removing it unblocks the upgrade.
    assert_eq!(plan_outcome(&view, remove("n2")), "{1, 3} of 2");
    view.reachable.insert(2);
    assert_eq!(outcome_accepting(&view, Change::Upgrade, Some(Risk::Downgrade)), "{1, 2, 3} of 3");
    let upgrade = ChangeRequest { accepted: Some(Risk::Downgrade), ..request(Change::Upgrade) };
    let Ok(ChangePlan::Reconfigure(next)) = view.plan(&upgrade, 200, 10) else {
        panic!("not planned")
    };
    assert_eq!(feature_level(&next), LEVEL_LATEST);
}

/// The leader stores the addresses that members advertise, so a conflicting manual update would be
/// overwritten.
#[test]
fn manual_address_update_must_not_contradict_advertised_address() {
    let update = |peer: Option<&str>, http: Option<&str>| Change::UpdateAddress {
        member: "n3".to_owned(),
        peer: peer.map(ToOwned::to_owned),
        http: http.map(ToOwned::to_owned),
    };
    let unreachable_view = make_view(3, 3, &[3]);
    let mut reachable_view = make_view(3, 3, &[]);
    let addresses = NodeAddresses { peer: "h3:1".to_owned(), http: "h3:8080".to_owned() };
    reachable_view.advertised_addresses.insert(3, addresses);
    let (applied, rejected) = (
        "{1, 2, 3} of 3",
        "n3 is reachable and advertises its own addresses. Set peer_advertise and http_advertise \
         on that node and restart it",
    );
    let cases = [
        (&unreachable_view, update(Some("h9:1"), None), applied),
        (&unreachable_view, update(None, Some("h9:8080")), applied),
        (
            &unreachable_view,
            update(Some("h2:1"), None),
            "address h2:1 is already used by member n2",
        ),
        (&reachable_view, update(Some("h9:1"), None), rejected),
        (&reachable_view, update(None, Some("h9:8080")), rejected),
        (&reachable_view, update(None, Some("h3:8080")), applied),
    ];
    for (view, change, expected) in cases {
        assert_eq!(plan_outcome(view, change.clone()), expected, "{change:?}");
    }
    // If n3 runs with a copy of n1's configuration, its advertised address is ignored.
    reachable_view
        .advertised_addresses
        .insert(3, NodeAddresses { peer: "h1:1".to_owned(), http: "h3:8080".to_owned() });
    assert_eq!(plan_outcome(&reachable_view, update(Some("h9:1"), None)), applied);
}
