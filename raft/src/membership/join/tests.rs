//! Tests of member ID reservation and claiming.

use std::assert_matches;

use hearthdb_state::command::level::LEVEL_LATEST;

use super::client::describe_rejection;
use super::*;
use crate::membership::plan::tests::make_view;

fn three_voters() -> MembershipView {
    make_view(3, 3, &[])
}

fn view_of(members: Members) -> MembershipView {
    MembershipView { members, ..three_voters() }
}

fn join_request(name: &str, reserved_id: Option<u64>) -> JoinRequest {
    JoinRequest {
        name: name.to_owned(),
        peer: format!("{name}:1"),
        http: format!("{name}:2"),
        role: MemberRole::Voter,
        replaces: None,
        reserved_id,
        level: LEVEL_LATEST,
    }
}

/// A node that starts with a different disk, for example because its volume was not mounted, gets a
/// different ID.
#[test]
fn member_id_is_bound_to_one_disk() {
    let first = plan_reservation(&three_voters(), &join_request("n4", None), 200).unwrap();
    let first = view_of(first);
    let second = plan_reservation(&first, &join_request("n4", None), 201).unwrap();
    assert_eq!(second.all.keys().copied().collect::<Vec<_>>(), [1, 2, 3, 201]);
    let second = view_of(second);
    let rejection = plan_claim(&second, &join_request("n4", Some(200)), 200).unwrap_err();
    let rejection = describe_rejection(&rejection, &join_request("n4", Some(200)));
    assert!(rejection.contains("superseded by another instance of n4"), "{rejection}");

    let joined = plan_claim(&second, &join_request("n4", Some(201)), 201).unwrap().unwrap();
    assert!(!joined.all[&201].reserved && joined.all[&201].http == "n4:2");
    let joined = view_of(joined);
    assert_eq!(
        plan_claim(&joined, &join_request("n4", Some(201)), 201),
        Ok(None),
        "a repeated claim must be a no-op"
    );
    let from_other_address =
        JoinRequest { peer: "n9:1".to_owned(), ..join_request("n4", Some(201)) };
    let rejection = plan_claim(&joined, &from_other_address, 201).unwrap_err().to_string();
    assert_eq!(rejection, "member ID 201 was already claimed by the node at n4:1");
    let rejection =
        plan_reservation(&joined, &join_request("n4", None), 202).unwrap_err().to_string();
    assert!(rejection.contains("n4 is already a member (ID 201)"), "{rejection}");
}

#[test]
fn manual_reservation_settings_are_kept() {
    let manual = three_voters()
        .with_reserved_member("n4", "", MemberRole::Learner, Some("n3"), 200)
        .unwrap();
    let manual = view_of(manual);
    let next = plan_reservation(&manual, &join_request("n4", None), 201).unwrap();
    let reserved = &next.all[&201];
    assert_eq!(
        (reserved.role, reserved.replaces, reserved.reserved),
        (MemberRole::Learner, Some(3), true)
    );
    assert!(!next.all.contains_key(&200));
}

#[test]
fn replaced_member_must_match_the_reservation() {
    for (reserved, requested, rejection) in [
        (Some("n3"), "n3", None),
        (Some("n3"), "3", None),
        // With --rejoin, a node names itself.
        (Some("n3"), "n4", None),
        (Some("n3"), "n2", Some("n4 was added to replace n3, not n2")),
        (None, "n2", Some("n4 was added to replace no member, not n2")),
        (None, "m2", Some("member m2 not found; the members are n1, n2, n3, n4")),
    ] {
        let members =
            three_voters().with_reserved_member("n4", "", MemberRole::Voter, reserved, 200);
        let request =
            JoinRequest { replaces: Some(requested.to_owned()), ..join_request("n4", None) };
        let error = plan_reservation(&view_of(members.unwrap()), &request, 201).err();
        let message = error.map(|error| error.to_string());
        assert_eq!(message.as_deref().and_then(|text| text.split('.').next()), rejection);
    }
}

/// A node started as a learner must never vote, even if its reservation did not specify that role.
#[test]
fn learner_role_from_reservation_or_request_wins() {
    for (reserved_role, requested_role, expected) in [
        (MemberRole::Voter, MemberRole::Voter, MemberRole::Voter),
        (MemberRole::Voter, MemberRole::Learner, MemberRole::Learner),
        (MemberRole::Learner, MemberRole::Voter, MemberRole::Learner),
        (MemberRole::Learner, MemberRole::Learner, MemberRole::Learner),
    ] {
        let reserved =
            three_voters().with_reserved_member("n4", "", reserved_role, None, 200).unwrap();
        let reserved = view_of(reserved);
        let request = JoinRequest { role: requested_role, ..join_request("n4", Some(200)) };
        let joined = plan_claim(&reserved, &request, 200).unwrap().unwrap();
        assert_eq!(joined.all[&200].role, expected, "{reserved_role:?}, {requested_role:?}");
    }
}

#[test]
fn node_with_name_and_address_of_member_replaces_it() {
    let view = three_voters();
    let own_address = view.members.all[&3].peer.as_str();
    for (name, peer, requested, expected) in [
        ("n3", own_address, None, Some("n3")),
        ("n3", own_address, Some("n0"), Some("n3")),
        ("n3", "elsewhere:1", None, None),
        ("n4", own_address, None, None),
        ("n4", "n4:1", Some("n2"), Some("n2")),
    ] {
        let (peer, replaces) = (peer.to_owned(), requested.map(str::to_owned));
        let request = JoinRequest { peer, replaces, ..join_request(name, None) };
        let replaces = replacing_former_self(&view, &request).replaces;
        assert_eq!(replaces.as_deref(), expected, "{request:?}");
    }
}

#[test]
fn replacement_that_loses_its_disk_too_is_superseded() {
    let peer = three_voters().members.all[&3].peer.clone();
    let mut view = three_voters();
    for id in [200, 201] {
        let request = JoinRequest { peer: peer.clone(), ..join_request("n3", None) };
        let request = replacing_former_self(&view, &request);
        view = view_of(plan_reservation(&view, &request, id).unwrap());
        view = view_of(plan_claim(&view, &request, id).unwrap().unwrap());
        assert_eq!(view.members.all.keys().copied().collect::<Vec<_>>(), [1, 2, 3, id]);
    }
}

#[test]
fn joins_as_new_member_if_replaced_member_was_removed() {
    let replacing = |old: &str, name: &str| {
        let request = JoinRequest { replaces: Some(old.to_owned()), ..join_request(name, None) };
        plan_reservation(&three_voters(), &request, 200).map(|next| next.all[&200].replaces)
    };
    assert_eq!(replacing("n3", "n3"), Ok(Some(3)));
    assert_eq!(replacing("n4", "n4"), Ok(None));
    assert_matches!(replacing("n4", "n5"), Err(ChangeError::UnknownMember { .. }));
}

/// Covers a reservation whose outcome the leader reported as unknown.
#[test]
fn undelivered_reservation_goes_to_next_request() {
    let view = view_of(plan_reservation(&three_voters(), &join_request("n4", None), 200).unwrap());
    // Reservation 150 was never committed.
    let mut undelivered = BTreeSet::from([150, 200]);
    assert_eq!(take_undelivered(&mut undelivered, &view, "n5"), None);
    assert_eq!(undelivered, BTreeSet::from([200]));
    assert_eq!(take_undelivered(&mut undelivered, &view, "n4"), Some(200));
    assert_eq!(
        take_undelivered(&mut undelivered, &view, "n4"),
        None,
        "the ID was already handed out"
    );
}

#[test]
fn replacement_is_done_once_no_quorum_needs_the_old_voter() {
    let cases: [(&[&[u64]], _, _); 5] = [
        (&[&[1, 2, 3]], Some(3), false),
        (&[&[1, 2, 3], &[1, 2, 4]], None, false),
        (&[&[1, 2, 4]], None, true),
        // A promotion, and another node's replacement.
        (&[&[1, 2, 3], &[1, 2, 3, 4, 5]], None, true),
        (&[&[1, 2, 4], &[1, 4, 5]], None, true),
    ];
    for (voters, replaces, expected) in cases {
        let mut members = make_view(5, 3, &[]).members.all;
        members.get_mut(&4).unwrap().replaces = replaces;
        let configs = voters.iter().map(|ids| ids.iter().copied().collect()).collect();
        let membership = Membership::new(configs, members).unwrap();
        assert_eq!(has_taken_over(&membership, 4), expected, "{voters:?}");
        assert!(!has_taken_over(&membership, 6));
    }
}

#[test]
fn successor_that_loses_its_disk_still_replaces_the_same_member() {
    let mut view = make_view(4, 3, &[3]);
    view.members.all.get_mut(&4).unwrap().replaces = Some(3);
    let request = JoinRequest { peer: "h4:1".to_owned(), ..join_request("n4", None) };
    let next = plan_reservation(&view, &replacing_former_self(&view, &request), 200).unwrap();
    assert_eq!((next.all.len(), next.all[&200].replaces), (4, Some(3)));
}
