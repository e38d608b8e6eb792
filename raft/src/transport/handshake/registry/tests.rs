//! Tests of peer admission, in particular when two processes claim to be the same member.

use hearthdb_state::types::raft::{LogId, Membership};

use super::*;
use crate::transport::handshake::message::{LocalIdentity, ProcessV1};
use crate::transport::handshake::server;
use crate::transport::socket::tcp::TcpListener;

fn process(incarnation: u64) -> ProcessV1 {
    ProcessV1 { incarnation, level_max: LEVEL_OLDEST }
}

/// Starts node 2, which serves handshakes on a fresh address.
async fn spawn_member(incarnation: u64) -> (Member, tokio::task::JoinHandle<()>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let member = Member::new("n2", listener.local_addr().unwrap().to_string());
    let registry = PeerRegistry { local_process: process(incarnation), ..PeerRegistry::default() };
    let task = tokio::spawn(async move {
        let local = LocalIdentity { cluster_id: 7, node_id: 2, name: "n2" };
        loop {
            let (stream, _) = listener.accept().await.unwrap();
            drop(server::accept_handshake(stream, &local, &registry).await);
        }
    });
    (member, task)
}

async fn admit(
    registry: &PeerRegistry,
    member: &Member,
    incarnation: u64,
) -> io::Result<Result<ConnectionPermit, HandshakeRejection>> {
    let node_info = NodeInfoV1 {
        process: process(incarnation),
        membership: 0,
        peer: String::new(),
        http: String::new(),
    };
    registry.admit(2, member, &node_info, &HandshakeV1::new(Channel::Control, 7, 1, "n1", 2)).await
}

#[tokio::test]
async fn admits_process_at_listed_address_and_rejects_copy() {
    let (peer, original) = spawn_member(5).await;
    let registry = PeerRegistry::default();
    let permit = admit(&registry, &peer, 5).await.unwrap().unwrap();
    let copy = admit(&registry, &peer, 6).await.unwrap().err().unwrap();
    assert_eq!(copy, HandshakeRejection::DuplicateProcess { address: peer.peer.clone() });

    // The original stops responding but its connection is still open, so the decision is deferred.
    original.abort();
    assert!(original.await.unwrap_err().is_cancelled());
    assert!(admit(&registry, &peer, 6).await.is_err());
    drop(permit);
    // A restart at another address.
    let permit = admit(&registry, &peer, 6).await.unwrap().unwrap();
    let (restarted, _original) = spawn_member(5).await;
    drop(admit(&registry, &restarted, 5).await.unwrap().unwrap());
    permit.wait_until_superseded().await;
}

#[tokio::test]
async fn rejects_regressed_process_but_admits_its_successor() {
    let (peer, _task) = spawn_member(5).await;
    let registry = PeerRegistry::default();
    drop(admit(&registry, &peer, 5).await.unwrap().unwrap());
    registry.record_log_regression(2, &peer);
    let rejection = admit(&registry, &peer, 5).await.unwrap().err().unwrap();
    assert_eq!(rejection, HandshakeRejection::EmptyNode { name: "n2".to_owned() });

    let rejected_node = PeerRegistry::default();
    rejected_node.record_admission_result(
        1,
        Some(&ConnectError::Rejected { address: String::new(), rejection }),
    );
    assert_eq!(rejected_node.wait_for_refusal().await, Refusal::LogRegression { by: 1 });

    let (peer, _task) = spawn_member(6).await;
    assert!(admit(&registry, &peer, 6).await.unwrap().is_ok());
}

#[tokio::test]
async fn limits_connections_per_member() {
    let (peer, _task) = spawn_member(5).await;
    let registry = PeerRegistry::default();
    let mut permits = Vec::new();
    for _ in 0..CONNECTIONS_PER_MEMBER_MAX {
        permits.push(admit(&registry, &peer, 5).await.unwrap().unwrap());
    }
    assert!(admit(&registry, &peer, 5).await.is_err());
    permits.pop();
    assert!(admit(&registry, &peer, 5).await.is_ok());
}

/// A manually added member may have had no address when the caller read its record.
#[tokio::test]
async fn dials_address_from_current_membership() {
    let (peer, _task) = spawn_member(5).await;
    let registry = PeerRegistry::default();
    let handshake = HandshakeV1::new(Channel::Control, 7, 1, "n1", 2);
    assert!(registry.dial_any("", &handshake).await.is_err());
    let membership = Membership::new(vec![[2].into()], BTreeMap::from([(2, peer)])).unwrap();
    registry
        .record_membership(&StoredMembership::new(Some(LogId::new_term_index(1, 1)), membership));
    for stale_address in ["", "127.0.0.1:1"] {
        registry.dial_any(stale_address, &handshake).await.unwrap();
    }
}

#[test]
fn tracks_feature_level_per_member() {
    let registry = PeerRegistry::default();
    for (id, level_max) in [(2, LEVEL_OLDEST + 2), (3, LEVEL_OLDEST + 1)] {
        registry.set_process(id, ProcessV1 { level_max, ..process(1) });
    }
    for (level, id, expected) in
        [(0, 4, false), (1, 2, false), (1, 3, false), (1, 4, true), (2, 2, false), (2, 3, true)]
    {
        let level = LEVEL_OLDEST + level;
        assert_eq!(
            registry.may_not_support_level(level, id),
            expected,
            "level {level}, member {id}"
        );
    }
}

#[test]
fn vote_must_be_for_sender_with_plausible_term() {
    let vote = |term, node_id, committed| VoteV1 { term, node_id, committed };
    let current = vote(5, 1, true);
    for committed in [false, true] {
        let check = if committed { check_leader } else { check_candidate };
        check(2, vote(6, 2, committed), current).unwrap();
        // A stale term is allowed. Raft responds with the newer one.
        check(2, vote(1, 2, committed), current).unwrap();
        check(2, vote(6, 3, committed), current).unwrap_err();
        check(2, vote(u64::MAX, 2, committed), current).unwrap_err();
        check(2, vote(6, 2, !committed), current).unwrap_err();
    }
}
