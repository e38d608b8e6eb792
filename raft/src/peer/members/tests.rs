//! Which of two processes speaks for a member.

use super::*;
use crate::consensus::types::{LogId, Membership};
use crate::peer::greet;
use crate::peer::hello::{Own, ProcessV1};
use crate::peer::net::TcpListener;

fn process(incarnation: u64) -> ProcessV1 {
    ProcessV1 { incarnation, command_level: LEVEL_OLDEST }
}

/// Node 2, which answers hellos at an address of its own.
async fn member(incarnation: u64) -> (Member, tokio::task::JoinHandle<()>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let member = Member::new("n2", listener.local_addr().unwrap().to_string());
    let mut processes = Processes::new(Places::default(), None);
    Arc::get_mut(&mut processes).unwrap().own = process(incarnation);
    let task = tokio::spawn(async move {
        let own = Own { cluster_id: 7, node_id: 2, name: "n2" };
        loop {
            let (stream, _) = listener.accept().await.unwrap();
            drop(greet::greet(stream, &own, &processes).await);
        }
    });
    (member, task)
}

async fn admit(
    processes: &Processes,
    member: &Member,
    incarnation: u64,
) -> io::Result<Result<Line, Refusal>> {
    let introduction = IntroductionV1 {
        process: process(incarnation),
        membership: 0,
        peer: String::new(),
        http: String::new(),
    };
    processes.admit(2, member, &introduction, &probe(7, 1, "n1", 2)).await
}

#[tokio::test]
async fn the_process_at_the_members_address_speaks_for_it_and_no_copy() {
    let (at, original) = member(5).await;
    let processes = Processes::new(Places::default(), None);
    let line = admit(&processes, &at, 5).await.unwrap().unwrap();
    let copy = admit(&processes, &at, 6).await.unwrap().err().unwrap();
    assert_eq!(copy, Refusal::Copy { address: at.peer.clone() });

    // It stops answering, and its connection is open still: nobody can tell yet.
    original.abort();
    assert!(original.await.unwrap_err().is_cancelled());
    assert!(admit(&processes, &at, 6).await.is_err());
    drop(line);
    // A restart at another address.
    let line = admit(&processes, &at, 6).await.unwrap().unwrap();
    let (back, _original) = member(5).await;
    drop(admit(&processes, &back, 5).await.unwrap().unwrap());
    line.taken_over().await;
}

#[tokio::test]
async fn a_process_that_lacks_log_is_refused_and_told_and_the_next_one_is_not() {
    let (at, _task) = member(5).await;
    let processes = Processes::new(Places::default(), None);
    drop(admit(&processes, &at, 5).await.unwrap().unwrap());
    processes.note_shortened(2, &at);
    let refusal = admit(&processes, &at, 5).await.unwrap().err().unwrap();
    assert_eq!(refusal, Refusal::Blank { name: "n2".to_owned() });

    let refused = Processes::new(Places::default(), None);
    refused.note_refusal(1, Some(&ConnectError::Refused { address: String::new(), refusal }));
    assert_eq!(refused.found_shortened().await, 1);

    let (at, _task) = member(6).await;
    assert!(admit(&processes, &at, 6).await.unwrap().is_ok());
}

#[tokio::test]
async fn a_member_cannot_take_all_connections() {
    let (at, _task) = member(5).await;
    let processes = Processes::new(Places::default(), None);
    let mut lines = Vec::new();
    for _ in 0..CONNECTIONS_MAX {
        lines.push(admit(&processes, &at, 5).await.unwrap().unwrap());
    }
    assert!(admit(&processes, &at, 5).await.is_err());
    lines.pop();
    assert!(admit(&processes, &at, 5).await.is_ok());
}

/// openraft goes on with the record that a replication stream began with, and one that was made by hand may have no
/// address.
#[tokio::test]
async fn a_member_is_found_where_the_membership_has_it_by_now() {
    let (at, _task) = member(5).await;
    let processes = Processes::new(Places::default(), None);
    let hello = probe(7, 1, "n1", 2);
    assert!(processes.reach("", &hello).await.is_err());
    let membership = Membership::new(vec![[2].into()], BTreeMap::from([(2, at)])).unwrap();
    processes.note_membership(&StoredMembership::new(Some(LogId::new_term_index(1, 1)), membership));
    for begun_with in ["", "127.0.0.1:1"] {
        processes.reach(begun_with, &hello).await.unwrap();
    }
}

#[test]
fn what_every_member_can_apply() {
    let processes = Processes::new(Places::default(), None);
    processes.learn(2, ProcessV1 { incarnation: 1, command_level: LEVEL_OLDEST + 2 });
    processes.learn(3, ProcessV1 { incarnation: 1, command_level: LEVEL_OLDEST + 1 });
    for (level, id, is_behind) in
        [(0, 4, false), (1, 2, false), (1, 3, false), (1, 4, true), (2, 2, false), (2, 3, true)]
    {
        let level = LEVEL_OLDEST + level;
        assert_eq!(processes.is_behind(level, id), is_behind, "level {level}, member {id}");
    }
}

#[test]
fn a_member_votes_for_itself_in_a_term_that_can_be() {
    let held = VoteV1 { term: 5, node_id: 1, committed: true };
    let vote = |term, node_id| VoteV1 { term, node_id, committed: false };
    for check in [
        |vote, held| check_candidate(2, vote, held),
        |vote, held| check_leader(2, VoteV1 { committed: true, ..vote }, held),
    ] {
        check(vote(6, 2), held).unwrap();
        // Raft answers with the later one.
        check(vote(1, 2), held).unwrap();
        assert!(check(vote(6, 3), held).is_err());
        assert!(check(vote(u64::MAX, 2), held).is_err());
    }
    assert!(check_candidate(2, VoteV1 { committed: true, ..vote(6, 2) }, held).is_err());
    assert!(check_leader(2, vote(6, 2), held).is_err());
}
