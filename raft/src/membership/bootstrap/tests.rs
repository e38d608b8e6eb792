//! Tests which nodes may form or join a cluster. Uses real data directories, but no Raft.

use std::assert_matches;
use std::collections::BTreeMap;
use std::sync::Arc;

use hearthdb_state::types::member::MemberRole;
use hearthdb_state::types::raft::{LogId, Membership, StoredMembership};
use hearthdb_storage::disk::data_dir::DataDir;
use tempfile::TempDir;

use super::*;
use crate::membership::bootstrap::admission;
use crate::membership::bootstrap::admission::BootstrapAdmission;
use crate::membership::bootstrap::policy::assign_ids;
use crate::messages::join::{JoinRequest, JoinResponse};
use crate::messages::member_change_error::ChangeError;
use crate::transport::handshake::message;
use crate::transport::handshake::registry::PeerRegistry;
use crate::transport::socket::stream::PeerWriter;

/// The latest peer protocol version.
const VERSION: u16 = *message::PROTOCOL_VERSIONS.end();

/// Returns the membership as stored before the first term.
fn empty_membership() -> StoredMembership {
    StoredMembership::default()
}

#[test]
fn ids_do_not_depend_on_list_order() {
    let (a, b, c) = (Member::new("a", "h:1"), Member::new("b", "h:2"), Member::new("c", "h:3"));
    let expected = vec![(1, a.clone()), (2, b.clone()), (3, c.clone())];
    assert_eq!(assign_ids("b", &[c.clone(), a.clone(), b.clone()]).unwrap(), expected);
    assert_eq!(assign_ids("a", &[b.clone(), c.clone(), a.clone()]).unwrap(), expected);
    let error = assign_ids("a", &[]).unwrap_err().to_string();
    assert!(error.contains("not mounted") && error.contains("--join"), "{error}");
    let error = assign_ids("d", &[a.clone(), b]).unwrap_err().to_string();
    assert_eq!(error, "initial_cluster: this node (d) is not in the list (a,b)");
    let error = assign_ids("a", &[a.clone(), a]).unwrap_err().to_string();
    assert_eq!(error, "initial_cluster: a member name is listed twice");
}

#[tokio::test]
async fn waiting_node_reports_missing_members() {
    let ([n1, n2, _], mut list) = three_nodes().await;
    list[2] = Member::new("n3", "127.0.0.1:1");
    let (bootstrap_node, other) = (n1.empty_node(&list), n2.empty_node(&list));
    let message = tokio::select! {
        never = bootstrap_node.serve_status(&n1.listener) => match never {},
        peers = other.query_peers() => {
            other.reserve_id(&peers, Purpose::EmptyCluster).await.unwrap().unwrap_err()
        }
    };
    let expected = "first start: all 3 nodes must be up; missing=n3 at 127.0.0.1:1: Connection ref";
    assert!(message.starts_with(expected) && !message.contains("n1"), "{message}");
}

/// A node's disk and address, which persist across simulated restarts.
struct TestNode {
    name: &'static str,
    disk: TempDir,
    listener: TcpListener,
}

impl TestNode {
    async fn new(name: &'static str) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        Self { name, disk: TempDir::new().unwrap(), listener }
    }

    fn member(&self) -> Member {
        Member::new(self.name, self.listener.local_addr().unwrap().to_string())
    }

    /// Opens the data directory as startup does.
    fn open(&self) -> (Arc<DataDir>, Option<Identity>) {
        let (dir, identity) = DataDir::open(self.disk.path(), self.name).unwrap();
        (Arc::new(dir), identity)
    }

    /// Starts the node, which has not joined yet, and runs until it belongs to a cluster.
    async fn bootstrap(&self, list: &[Member]) -> Result<Identity, BootstrapError> {
        form_or_join(&self.empty_node(list), &self.listener).await
    }

    fn empty_node(&self, list: &[Member]) -> EmptyNode {
        let (dir, identity) = self.open();
        let invited_to = identity.map(|invited| invited.cluster_id);
        let members = assign_ids(self.name, list).unwrap();
        let request = JoinRequest {
            name: self.name.to_owned(),
            peer: self.member().peer,
            http: String::new(),
            role: MemberRole::Voter,
            replaces: None,
            reserved_id: None,
            level: LEVEL_LATEST,
        };
        let seeds = list.iter().filter(|member| member.name != self.name).cloned().collect();
        let registry = Arc::default();
        let client =
            JoinClient { dir, request, seeds, reservation: None, registry, application: None };
        let (fence, policy) = (Mutex::default(), BootstrapPolicy::default());
        EmptyNode { client, members, invited_to, fence, policy }
    }

    /// Starts the node, and asserts that it asks `member` for a new ID.
    async fn assert_requests_new_id(&self, list: &[Member], member: &Self) {
        let result = tokio::select! {
            result = self.bootstrap(list) => result,
            () = member.serve(usize::MAX) => unreachable!(),
        };
        assert_matches!(&result, Err(BootstrapError::JoinRejected(_)));
        assert_eq!(self.open().1, None);
    }

    /// Accepts the next bootstrap request. Returns the caller's name, the request and the response
    /// writer. Rejects requests to join.
    async fn accept_request(&self) -> (String, BootstrapRequestV1, PeerWriter) {
        let local = LocalIdentity { cluster_id: 1, node_id: 1, name: self.name };
        let registry = PeerRegistry::default();
        loop {
            let (stream, _) = self.listener.accept().await.unwrap();
            // The backlog may contain connections whose callers have already given up.
            if let Ok(Some(mut caller)) = accept_handshake(stream, &local, &registry).await
                && let Ok(Some(frame)) = caller.reader.next_frame().await
            {
                let RequestV1::Bootstrap(request) = codec::decode("request", &frame.body).unwrap()
                else {
                    let rejection = JoinResponse::Rejected(ChangeError::Impossible(String::new()));
                    let frame = frame::encode("response", 0, &ResponseV1::Join(rejection));
                    caller.writer.write_all(&frame.unwrap()).await.unwrap();
                    continue;
                };
                return (caller.handshake.from_name, request, caller.writer);
            }
        }
    }

    /// Starts the node as a member.
    fn admission(&self) -> BootstrapAdmission {
        let (dir, identity) = self.open();
        BootstrapAdmission::new(dir, identity.unwrap())
    }

    /// Starts the node as a member and serves `count` bootstrap status requests.
    async fn serve(&self, count: usize) {
        let admission = self.admission();
        for _ in 0..count {
            let (name, request, writer) = self.accept_request().await;
            let response = admission.handle_request(&name, VERSION, &request, &empty_membership());
            respond(writer, response.unwrap()).await;
        }
    }

    /// Drops every connection, like a node in a crash loop.
    async fn drop_connections(&self) {
        loop {
            drop(self.listener.accept().await.unwrap());
        }
    }

    fn wipe(&mut self) {
        self.disk = TempDir::new().unwrap();
    }
}

async fn respond(mut writer: PeerWriter, response: BootstrapResponseV1) {
    let frame = frame::encode("response", 0, &ResponseV1::Bootstrap(response));
    writer.write_all(&frame.unwrap()).await.unwrap();
}

/// Returns the request of a node that is configured with `list` and invited to `cluster_id`.
fn request(list: &[Member], cluster_id: Option<u128>) -> BootstrapRequestV1 {
    let members = members_to_wire(&assign_ids("n1", list).unwrap());
    BootstrapRequestV1 { cluster_id, members }
}

async fn three_nodes() -> ([TestNode; 3], Vec<Member>) {
    let nodes = [TestNode::new("n1").await, TestNode::new("n2").await, TestNode::new("n3").await];
    let list = nodes.iter().map(TestNode::member).collect();
    (nodes, list)
}

/// Sets up a cluster that the bootstrap node has formed. n2 and n3 were up, but crashed before
/// being invited.
async fn bootstrapped_cluster() -> ([TestNode; 3], Vec<Member>, u128) {
    let (nodes, list) = three_nodes().await;
    let [n1, n2, n3] = &nodes;
    let formed = tokio::select! {
        formed = n1.bootstrap(&list) => formed.unwrap(),
        early = n2.bootstrap(&list) => {
            panic!("{early:?}")
        },
        early = n3.bootstrap(&list) => panic!("{early:?}"),
    };
    assert_eq!((formed.node_id, formed.pending_members.as_slice()), (1, [2, 3].as_slice()));
    (nodes, list, formed.cluster_id)
}

#[tokio::test]
async fn wiped_member_needs_new_id_even_after_bootstrap_node_restart() {
    let ([n1, n2, mut n3], list, cluster_id) = bootstrapped_cluster().await;
    let ((), joined) = tokio::join!(n1.serve(2), n3.bootstrap(&list));
    assert_eq!(joined.unwrap().cluster_id, cluster_id);
    n3.wipe();
    // n2 never joined, and is not running.
    tokio::select! {
        () = n3.assert_requests_new_id(&list, &n1) => {}
        () = n2.drop_connections() => unreachable!(),
    }
    // A node that never joined can still do so.
    let ((), joined) = tokio::join!(n1.serve(2), n2.bootstrap(&list));
    assert_eq!((joined.unwrap().node_id, n1.open().1.unwrap().pending_members), (2, vec![]));
}

#[tokio::test]
async fn invited_node_joins_after_crash() {
    let ([n1, n2, _], list, cluster_id) = bootstrapped_cluster().await;
    // n2 persists its invitation, and the bootstrap node crashes before responding again.
    tokio::select! {
        ((), early) = async {
            tokio::join!(n1.serve(1), n2.bootstrap(&list))
        } => panic!("{early:?}"),
        () = async {
            while n2.disk.path().join("identity.json").metadata().is_err() {
                tokio::task::yield_now().await;
            }
        } => {}
    }
    let invited = n2.open().1.unwrap();
    assert!(!invited.has_joined() && invited.cluster_id == cluster_id);
    // n2 is recorded as joined but crashes before receiving the response. Its invitation proves
    // that it never participated.
    let admitted = n1
        .admission()
        .handle_request("n2", VERSION, &request(&list, Some(cluster_id)), &empty_membership())
        .unwrap();
    assert_eq!(admitted, BootstrapResponseV1::Admitted { cluster_id });
    assert_eq!(n1.open().1.unwrap().pending_members, [3]);
    let ((), joined) = tokio::join!(n1.serve(1), n2.bootstrap(&list));
    assert!(joined.unwrap().has_joined() && n2.open().1.unwrap().has_joined());
}

#[tokio::test]
async fn admission_fails_unless_it_is_persisted() {
    use BootstrapResponseV1::{Admitted, Invited, Lost, Member};

    let ([n1, ..], list, cluster_id) = bootstrapped_cluster().await;
    let admission = n1.admission();
    let handle = |name, invited_to| {
        admission.handle_request(name, VERSION, &request(&list, invited_to), &empty_membership())
    };
    // Block the path of the temporary identity file.
    let blocker = n1.disk.path().join("identity.new");
    std::fs::create_dir(&blocker).unwrap();
    assert!(handle("n2", Some(cluster_id)).is_err());
    std::fs::remove_dir(&blocker).unwrap();
    for (name, invited_to, expected) in [
        ("n2", None, Invited { cluster_id }),
        ("n2", Some(cluster_id), Admitted { cluster_id }),
        ("n2", None, Lost { cluster_id: 0 }),
        // Neither the bootstrap node itself nor an unlisted node is admitted.
        ("n1", Some(cluster_id), Member { cluster_id }),
        ("n4", Some(cluster_id), Member { cluster_id }),
        // The cluster ID is not disclosed to a caller that does not already know it.
        ("n1", None, Member { cluster_id: 0 }),
        ("n4", None, Member { cluster_id: 0 }),
    ] {
        assert_eq!(handle(name, invited_to).unwrap(), expected, "{name}");
    }
}

/// The node's ID is retired. If it were admitted under that ID, it would never hear from a leader.
#[tokio::test]
async fn node_removed_before_joining_is_rejected() {
    let ([n1, ..], list, cluster_id) = bootstrapped_cluster().await;
    let members = assign_ids("n1", &list).unwrap();
    let (invited, uninvited) = (request(&list, Some(cluster_id)), request(&list, None));
    let admission = n1.admission();
    let membership_of = |ids: &[u64]| {
        let all = ids.iter().map(|id| (*id, list[0].clone())).collect::<BTreeMap<_, _>>();
        let membership = Membership::new(vec![ids.iter().copied().collect()], all).unwrap();
        StoredMembership::new(Some(LogId::new_term_index(1, 1)), membership)
    };
    let (all, without_n3) = (membership_of(&[1, 2, 3]), membership_of(&[1, 2]));
    let respond = |request, membership_of| {
        admission.handle_request("n3", VERSION, request, membership_of).unwrap()
    };
    assert_eq!(respond(&uninvited, &all), BootstrapResponseV1::Invited { cluster_id });
    assert_eq!(respond(&uninvited, &without_n3), BootstrapResponseV1::Lost { cluster_id: 0 });
    assert_eq!(respond(&invited, &without_n3), BootstrapResponseV1::Lost { cluster_id });
    // The cluster no longer waits for the removed node.
    let absent = |membership_of| admission::absent_members(&members, &[2, 3], membership_of).len();
    assert_eq!((absent(&empty_membership()), absent(&all), absent(&without_n3)), (2, 2, 1));
}

/// The new nodes are a majority of the list, but not of the cluster.
#[tokio::test]
async fn grown_list_does_not_form_second_cluster() {
    let nodes = join_all(["n1", "n2", "n3", "n4", "n5", "n6", "n7"].map(TestNode::new)).await;
    let list: Vec<_> = nodes.iter().map(TestNode::member).collect();
    let no_cluster_forms = async {
        tokio::select! {
            formed = nodes[0].bootstrap(&list) => panic!("{formed:?}"),
            _ = join_all(nodes[1..3].iter().map(TestNode::drop_connections)) => unreachable!(),
            _ = join_all(nodes[3..].iter().map(|node| node.bootstrap(&list))) => unreachable!(),
        }
    };
    assert!(tokio::time::timeout(POLL_INTERVAL * 10, no_cluster_forms).await.is_err());
}

#[tokio::test]
async fn node_with_different_list_counts_as_denial_but_not_toward_majority() {
    let (nodes, list) = three_nodes().await;
    let [n1, n2, n3] = &nodes;
    let other_list = [n1.member(), n3.member()];
    let formed = tokio::select! {
        formed = n1.bootstrap(&list) => formed.unwrap(),
        early = n2.bootstrap(&list) => panic!("{early:?}"),
        early = n3.bootstrap(&other_list) => panic!("{early:?}"),
    };
    assert_ne!(formed.cluster_id, 0);
    n3.assert_requests_new_id(&other_list, n1).await;
    // The node at the listed address has another name, so this may be another cluster.
    let n4 = TestNode::new("n4").await;
    let mistyped = n4.empty_node(&[Member::new("n0", n1.member().peer), n4.member()]);
    let message = tokio::select! {
        wait = async {
            mistyped.reserve_id(&mistyped.query_peers().await, Purpose::EmptyCluster).await
        } => {
            wait.unwrap().unwrap_err()
        }
        () = n1.serve(usize::MAX) => unreachable!(),
    };
    assert!(message.contains("Correct initial_cluster"), "{message}");
}

/// The bootstrap node admits n2 and loses its disk before n2 receives the response. n2 then counts
/// toward a new cluster.
#[tokio::test]
async fn denial_invalidates_earlier_admission() {
    let (nodes, list) = three_nodes().await;
    let [n1, n2, _] = &nodes;
    let bootstrap_node = async {
        let (_, _, writer) = n1.accept_request().await;
        respond(writer, BootstrapResponseV1::Invited { cluster_id: 7 }).await;
        let (_, request, writer) = n1.accept_request().await;
        assert_eq!(request.cluster_id, Some(7));
        let wiped_node = n1.empty_node(&list);
        assert_eq!(
            wiped_node.query_status(&list[1], None).await.unwrap().0,
            BootstrapResponseV1::Empty
        );
        respond(writer, BootstrapResponseV1::Admitted { cluster_id: 7 }).await;

        // n2 retries and accepts the second admission.
        let (_, request, writer) = n1.accept_request().await;
        assert_eq!(request.cluster_id, Some(7));
        respond(writer, BootstrapResponseV1::Admitted { cluster_id: 7 }).await;
    };
    let ((), joined) = tokio::join!(bootstrap_node, n2.bootstrap(&list));
    assert_eq!(joined.unwrap().cluster_id, 7);
}

#[test]
fn rejects_node_below_feature_level_of_new_cluster() {
    assert_eq!(feature_level_for_version(VERSION), LEVEL_LATEST);
    let disk = tempfile::TempDir::new().unwrap();
    let initial_members = vec![(1, Member::new("n1", "h:1")), (2, Member::new("n2", "h:2"))];
    let request =
        BootstrapRequestV1 { cluster_id: None, members: members_to_wire(&initial_members) };
    let level = LEVEL_LATEST + 1;
    let identity = Identity {
        cluster_id: 7,
        node_id: 1,
        name: "n1".into(),
        initial_members,
        pending_members: vec![2],
        feature_level: level,
    };
    let admission =
        BootstrapAdmission::new(Arc::new(DataDir::lock(disk.path()).unwrap()), identity);
    let error = admission
        .handle_request("n2", VERSION, &request, &empty_membership())
        .unwrap_err()
        .to_string();
    assert!(error.contains("upgrade it first"), "{error}");
}
