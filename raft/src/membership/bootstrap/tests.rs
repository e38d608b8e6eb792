//! Who forms a cluster, who joins it, and who must not, with every node's disk and without Raft.

use tempfile::TempDir;

use super::*;
use crate::consensus::types::{LogId, Membership, StoredMembership};
use crate::membership::founding::{self, Founding};
use crate::membership::initial::ranked;
use crate::peer::greet;
use crate::peer::hello;
use crate::peer::members::Places;
use crate::peer::stream::Output;
use std::collections::BTreeMap;

/// Of the peer protocol.
const VERSION: u16 = *hello::PROTOCOL_VERSIONS.end();

fn member(name: &str, peer: &str) -> Member {
    Member::new(name, peer)
}

/// As long as there was no first term.
fn nothing() -> StoredMembership {
    StoredMembership::default()
}

#[test]
fn ids_do_not_depend_on_the_order() {
    let (a, b, c) = (member("a", "h:1"), member("b", "h:2"), member("c", "h:3"));
    let expected = vec![(1, a.clone()), (2, b.clone()), (3, c.clone())];
    assert_eq!(ranked("b", &[c.clone(), a.clone(), b.clone()]).unwrap(), expected);
    assert_eq!(ranked("a", &[b.clone(), c.clone(), a.clone()]).unwrap(), expected);
    let error = ranked("a", &[]).unwrap_err().to_string();
    assert!(error.contains("not mounted") && error.contains("--rejoin"), "{error}");
    let error = ranked("d", &[a.clone(), b]).unwrap_err().to_string();
    assert_eq!(error, "initial_cluster: it lists a,b, but not this node, d");
    let error = ranked("a", &[a.clone(), a]).unwrap_err().to_string();
    assert_eq!(error, "initial_cluster: a name is listed twice");
}

/// Whatever was acknowledged, one of those who say that there is no cluster would have been in it.
#[test]
fn a_founder_without_its_disk_always_asks_somebody_who_knows() {
    let needed: Vec<usize> = (1..=7).map(outside_min).collect();
    assert_eq!(needed, [0, 1, 2, 2, 3, 3, 4]);
    for members in 2..100 {
        let others = members - 1;
        let others_in_a_majority = majority(members) - 1;
        assert!(outside_min(members) + others_in_a_majority > others, "{members} members");
        assert!(outside_min(members) <= others, "{members} members");
    }
}

#[tokio::test]
async fn who_waits_says_who_is_missing() {
    let ([n1, n2, n3], mut list) = three().await;
    list[2] = member("n3", "127.0.0.1:1");
    let founder = n1.blank(n1.open().0, &list, None);
    let other = n2.blank(n2.open().0, &list, None);
    let said = tokio::select! {
        never = founder.answer(&n1.listener) => match never {},
        said = other.waits_to_join(&list[0], None) => said,
    };
    let expected = "first start: waiting for a majority, all 3 nodes must be up; missing=n3 at 127.0.0.1:1: Connection refused";
    assert!(said.starts_with(expected) && !said.contains("n1"), "{said}");

    list.extend([n3.member(), member("n5", "127.0.0.1:5")]);
    list[3].name = "n4".to_owned();
    let of_five = n3.blank(n3.open().0, &list, None);
    let said = of_five.waits_for(&["n4".to_owned()]);
    assert_eq!(said, "first start: waiting for a majority, 4 of 5 nodes must be up; missing=n4");
}

/// A node's disk and address, which outlive its process.
struct Node {
    name: &'static str,
    disk: TempDir,
    listener: TcpListener,
}

impl Node {
    async fn new(name: &'static str) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        Self { name, disk: TempDir::new().unwrap(), listener }
    }

    fn member(&self) -> Member {
        member(self.name, &self.listener.local_addr().unwrap().to_string())
    }

    /// Opens the disk as a start does.
    fn open(&self) -> (Arc<DataDir>, Option<Identity>) {
        let (dir, identity) = DataDir::open(self.disk.path(), self.name).unwrap();
        (Arc::new(dir), identity)
    }

    /// Starts, and runs until it belongs to a cluster.
    async fn found(&self, list: &[Member]) -> Result<Identity, BootstrapError> {
        let (dir, identity) = self.open();
        if let Some(joined) = identity.clone().filter(Identity::has_joined) {
            return Ok(joined);
        }
        let invited_to = identity.map(|invited| invited.cluster_id);
        found(self.blank(dir, list, invited_to), &self.listener).await
    }

    fn blank(&self, dir: Arc<DataDir>, list: &[Member], invited_to: Option<u128>) -> Blank {
        let members = ranked(self.name, list).unwrap();
        Blank {
            policy: BootstrapPolicy::default(),
            dir,
            name: self.name.to_owned(),
            members,
            invited_to,
            word: Mutex::default(),
            processes: Processes::new(Places::default(), None),
        }
    }

    /// Accepts a node that asks, and gives the cluster that it was invited to.
    async fn asked(&self) -> (Option<u128>, Output) {
        let own = Own { cluster_id: 1, node_id: 1, name: self.name };
        let (stream, _) = self.listener.accept().await.unwrap();
        let caller =
            greet::greet(stream, &own, &Processes::new(Places::default(), None)).await.unwrap().unwrap();
        let Caller { mut reader, writer, .. } = caller;
        let frame = reader.next().await.unwrap().unwrap();
        let RequestV1::Found(question) = codec::decode("request", &frame.body).unwrap() else { panic!() };
        (question.cluster_id, writer)
    }

    /// Starts as a member, and answers who asks how it stands; `answers` times.
    async fn serve(&self, answers: usize) {
        let (dir, identity) = self.open();
        let identity = identity.unwrap();
        let founding = Founding::new(dir, identity.clone());
        let mut answered = 0;
        while answered < answers {
            let (stream, _) = self.listener.accept().await.unwrap();
            // Connections of who has given up meanwhile wait there as well.
            let Ok(Some(caller)) =
                greet::greet(stream, &identity.own(), &Processes::new(Places::default(), None)).await
            else {
                continue;
            };
            let Caller { hello, mut reader, mut writer, .. } = caller;
            let Ok(Some(frame)) = reader.next().await else { continue };
            let RequestV1::Found(question) = codec::decode("request", &frame.body).unwrap() else { panic!() };
            let answer =
                ResponseV1::Found(founding.answer(&hello.from_name, VERSION, &question, &nothing()).unwrap());
            writer.write_all(&frame::encode("response", 0, &answer).unwrap()).await.unwrap();
            answered += 1;
        }
    }

    /// As a node that dies again and again.
    async fn hang_up(&self) {
        loop {
            drop(self.listener.accept().await.unwrap());
        }
    }

    fn wipe(&mut self) {
        self.disk = TempDir::new().unwrap();
    }
}

async fn three() -> ([Node; 3], Vec<Member>) {
    let nodes = [Node::new("n1").await, Node::new("n2").await, Node::new("n3").await];
    let list = nodes.iter().map(Node::member).collect();
    (nodes, list)
}

/// The founder has formed a cluster; n2 and n3 were there, and have crashed before they heard of it.
async fn formed() -> ([Node; 3], Vec<Member>, u128) {
    let (nodes, list) = three().await;
    let [n1, n2, n3] = &nodes;
    let formed = tokio::select! {
        formed = n1.found(&list) => formed.unwrap(),
        early = n2.found(&list) => panic!("{early:?}"),
        early = n3.found(&list) => panic!("{early:?}"),
    };
    assert_eq!((formed.node_id, formed.to_found.as_slice()), (1, [2, 3].as_slice()));
    (nodes, list, formed.cluster_id)
}

#[tokio::test]
async fn who_joined_and_lost_its_disk_is_refused_also_after_a_restart_of_the_founder() {
    let ([n1, n2, mut n3], list, cluster_id) = formed().await;
    let ((), joined) = tokio::join!(n1.serve(2), n3.found(&list));
    assert_eq!(joined.unwrap().cluster_id, cluster_id);
    n3.wipe();
    let ((), refused) = tokio::join!(n1.serve(1), n3.found(&list));
    let refused = refused.unwrap_err().to_string();
    assert!(refused.contains("lost its disk") && refused.contains("--rejoin"), "{refused}");
    // Who never joined still may.
    let ((), joined) = tokio::join!(n1.serve(2), n2.found(&list));
    assert_eq!((joined.unwrap().node_id, n1.open().1.unwrap().to_found), (2, vec![]));
}

#[tokio::test]
async fn who_was_invited_and_crashed_joins_later() {
    let ([n1, n2, _], list, cluster_id) = formed().await;
    // n2 writes its invitation down, and the founder crashes before it answers again.
    tokio::select! {
        ((), early) = async { tokio::join!(n1.serve(1), n2.found(&list)) } => panic!("{early:?}"),
        () = async {
            while n2.disk.path().join("identity.json").metadata().is_err() {
                tokio::task::yield_now().await;
            }
        } => {}
    }
    let invited = n2.open().1.unwrap();
    assert!(!invited.has_joined() && invited.cluster_id == cluster_id);
    // Noted as joined, but n2 crashes before it hears so: its disk proves that it has promised nothing.
    let (dir, founder) = n1.open();
    let question =
        FoundV1 { cluster_id: Some(cluster_id), members: wire(&founder.clone().unwrap().initial_members) };
    let admitted = Founding::new(dir, founder.unwrap()).answer("n2", VERSION, &question, &nothing()).unwrap();
    assert_eq!(admitted, FoundAnswerV1::Admitted { cluster_id });
    assert_eq!(n1.open().1.unwrap().to_found, [3]);
    let ((), joined) = tokio::join!(n1.serve(1), n2.found(&list));
    assert!(joined.unwrap().has_joined() && n2.open().1.unwrap().has_joined());
}

#[tokio::test]
async fn nobody_joins_unless_the_founder_can_write_it_down() {
    let ([n1, ..], _, cluster_id) = formed().await;
    let (dir, founder) = n1.open();
    let question =
        FoundV1 { cluster_id: Some(cluster_id), members: wire(&founder.clone().unwrap().initial_members) };
    let founding = Founding::new(dir, founder.unwrap());
    // Where the new file would be written.
    let in_the_way = n1.disk.path().join("identity.new");
    std::fs::create_dir(&in_the_way).unwrap();
    assert!(founding.answer("n2", VERSION, &question, &nothing()).is_err());
    std::fs::remove_dir(&in_the_way).unwrap();
    let blank = FoundV1 { cluster_id: None, ..question.clone() };
    assert_eq!(
        founding.answer("n2", VERSION, &blank, &nothing()).unwrap(),
        FoundAnswerV1::Invited { cluster_id }
    );
    assert_eq!(
        founding.answer("n2", VERSION, &question, &nothing()).unwrap(),
        FoundAnswerV1::Admitted { cluster_id }
    );
    assert_eq!(
        founding.answer("n2", VERSION, &blank, &nothing()).unwrap(),
        FoundAnswerV1::Lost { cluster_id: 0 }
    );
    // Neither itself nor a stranger.
    for name in ["n1", "n4"] {
        assert_eq!(
            founding.answer(name, VERSION, &question, &nothing()).unwrap(),
            FoundAnswerV1::Member { cluster_id }
        );
        // Who does not know the id is not told it.
        assert_eq!(
            founding.answer(name, VERSION, &blank, &nothing()).unwrap(),
            FoundAnswerV1::Member { cluster_id: 0 }
        );
    }
}

/// Its id is given up; admitted under it, it would have no leader for ever.
#[tokio::test]
async fn who_was_removed_before_it_came_does_not_join() {
    let ([n1, ..], list, cluster_id) = formed().await;
    let (dir, founder) = n1.open();
    let members = founder.clone().unwrap().initial_members;
    let invited = FoundV1 { cluster_id: Some(cluster_id), members: wire(&members) };
    let blank = FoundV1 { cluster_id: None, ..invited.clone() };
    let founding = Founding::new(dir, founder.unwrap());
    let replicated = |ids: &[u64]| {
        let all = ids.iter().map(|id| (*id, list[0].clone())).collect::<BTreeMap<_, _>>();
        let membership = Membership::new(vec![ids.iter().copied().collect()], all).unwrap();
        StoredMembership::new(Some(LogId::new_term_index(1, 1)), membership)
    };
    let (all, without_n3) = (replicated(&[1, 2, 3]), replicated(&[1, 2]));
    let answer = |question, replicated| founding.answer("n3", VERSION, question, replicated).unwrap();
    assert_eq!(answer(&blank, &all), FoundAnswerV1::Invited { cluster_id });
    assert_eq!(answer(&blank, &without_n3), FoundAnswerV1::Lost { cluster_id: 0 });
    assert_eq!(answer(&invited, &without_n3), FoundAnswerV1::Lost { cluster_id });
    // And nobody waits for it.
    let absent = |replicated| founding::absent(&members, &[2, 3], replicated).len();
    assert_eq!((absent(&nothing()), absent(&all), absent(&without_n3)), (2, 2, 1));
}

#[tokio::test]
async fn a_founder_without_its_disk_does_not_form_what_exists() {
    let ([mut n1, n2, n3], list, cluster_id) = formed().await;
    let ((), joined) = tokio::join!(n1.serve(2), n2.found(&list));
    joined.unwrap();
    n1.wipe();
    // n3, which never joined, is a majority with it; that n2 does not answer is no proof.
    let both = async {
        tokio::select! {
            formed = n1.found(&list) => panic!("{formed:?}"),
            joined = n3.found(&list) => panic!("{joined:?}"),
            () = n2.hang_up() => unreachable!(),
        }
    };
    assert!(tokio::time::timeout(ASK_EVERY * 10, both).await.is_err());
    let refused = tokio::select! {
        refused = n1.found(&list) => refused.unwrap_err().to_string(),
        joined = n3.found(&list) => panic!("{joined:?}"),
        () = n2.serve(usize::MAX) => unreachable!(),
    };
    assert!(refused.contains("n2") && refused.contains("already belongs to a cluster"), "{refused}");
    assert!(
        !refused.contains(&format!("{cluster_id:032x}")),
        "who has no disk is not told the id: {refused}"
    );
    assert!(refused.contains("this node lost its disk"), "{refused}");
    assert_eq!(n1.open().1, None);
}

#[tokio::test]
async fn another_list_is_no_part_of_a_majority_but_a_witness() {
    let (nodes, list) = three().await;
    let [n1, n2, n3] = &nodes;
    let other = [n1.member(), n3.member()];
    let formed = tokio::select! {
        formed = n1.found(&list) => formed.unwrap(),
        early = n2.found(&list) => panic!("{early:?}"),
        early = n3.found(&other) => panic!("{early:?}"),
    };
    assert_ne!(formed.cluster_id, 0);
    // n3 is told the list, and not invited.
    let served = async {
        tokio::select! {
            joined = n3.found(&other) => panic!("{joined:?}"),
            () = n1.serve(3) => {}
        }
    };
    served.await;
    assert_eq!(n3.open().1, None);
}

/// The founder admits n2, and loses its disk before n2 hears so: then n2 counts for the next cluster.
#[tokio::test]
async fn who_has_denied_that_there_is_a_cluster_does_not_join_it() {
    let (nodes, list) = three().await;
    let [n1, n2, _] = &nodes;
    let admitted = ResponseV1::Found(FoundAnswerV1::Admitted { cluster_id: 7 });
    let admitted = frame::encode("response", 0, &admitted).unwrap();
    let founder = async {
        let (_, mut writer) = n1.asked().await;
        let invited = ResponseV1::Found(FoundAnswerV1::Invited { cluster_id: 7 });
        writer.write_all(&frame::encode("response", 0, &invited).unwrap()).await.unwrap();

        let (invited_to, mut writer) = n1.asked().await;
        assert_eq!(invited_to, Some(7));
        let without_disk = n1.blank(n1.open().0, &list, None);
        assert_eq!(without_disk.ask(&list[1], None).await.unwrap().0, FoundAnswerV1::Blank);
        writer.write_all(&admitted).await.unwrap();

        // It asks again, and that answer counts.
        let (invited_to, mut writer) = n1.asked().await;
        assert_eq!(invited_to, Some(7));
        writer.write_all(&admitted).await.unwrap();
    };
    let ((), joined) = tokio::join!(founder, n2.found(&list));
    assert_eq!(joined.unwrap().cluster_id, 7);
}

#[test]
fn a_node_below_the_level_of_a_new_cluster_is_not_admitted() {
    assert_eq!(level_of(VERSION), LEVEL_LATEST);
    let disk = tempfile::TempDir::new().unwrap();
    let initial_members = vec![(1, member("n1", "h:1")), (2, member("n2", "h:2"))];
    let request = FoundV1 { cluster_id: None, members: wire(&initial_members) };
    let level = LEVEL_LATEST + 1;
    let identity =
        Identity { cluster_id: 7, node_id: 1, name: "n1".into(), initial_members, to_found: vec![2], level };
    let founding = Founding::new(Arc::new(DataDir::lock(disk.path()).unwrap()), identity);
    let error = founding.answer("n2", VERSION, &request, &nothing()).unwrap_err().to_string();
    assert!(error.contains("upgrade it first"), "{error}");
}
