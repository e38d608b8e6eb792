//! Clusters in one process whose members come, go and move.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use hearth_raft::{
    ChangeRefusal, ChangeRequest, Changed, Member, MemberChange, Op, Risk, Role, Step, Store, StoreOptions,
};
use prometheus::Registry;
use tempfile::TempDir;
use tokio::net::TcpListener;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::setup::{close, single_node};

/// Far more than any step takes on a busy machine.
const BOUND: Duration = Duration::from_secs(60);

/// A node's disk, which outlives its process.
struct Disk {
    name: &'static str,
    dir: TempDir,
}

impl Disk {
    fn new(name: &'static str) -> Self {
        Self { name, dir: TempDir::new().unwrap() }
    }

    fn path(&self) -> PathBuf {
        self.dir.path().join("data")
    }

    /// Opens the store at a new address; `change` sets how it begins.
    async fn open(&self, change: impl FnOnce(&mut StoreOptions)) -> (Store, String) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        self.open_at(listener, change).await
    }

    async fn open_at(
        &self,
        listener: TcpListener,
        change: impl FnOnce(&mut StoreOptions),
    ) -> (Store, String) {
        let address = listener.local_addr().unwrap().to_string();
        let mut options = self.options(&address);
        change(&mut options);
        (Store::open(options, listener, &Registry::new()).await.unwrap(), address)
    }

    fn options(&self, address: &str) -> StoreOptions {
        StoreOptions {
            name: self.name.to_owned(),
            initial_cluster: Vec::new(),
            http_advertise: format!("{}:8080", self.name),
            peer_advertise: address.to_owned(),
            // As for slow machines: when the leader is removed, each successor has the first of them to take over.
            election_timeout_min: Duration::from_secs(1),
            election_timeout_max: Duration::from_secs(2),
            data_bytes_max: 1 << 30,
            checkpoint_entries: 1000,
            ..single_node(&self.path(), address.to_owned())
        }
    }

    /// Starts it with `--rejoin`.
    async fn rejoin(&self) -> Store {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let options = self.options(&listener.local_addr().unwrap().to_string());
        hearth_raft::rejoin(&options).await.unwrap();
        Store::open(options, listener, &Registry::new()).await.unwrap()
    }

    /// The first and only member of a new cluster.
    async fn found(&self) -> (Store, String) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        self.open_at(listener, |options| {
            options.initial_cluster = vec![Member::new(options.name.clone(), address)];
        })
        .await
    }

    async fn join(&self, address: &str) -> (Store, String) {
        self.open(|options| options.join = vec![address.to_owned()]).await
    }
}

async fn change(
    store: &Store,
    change: MemberChange,
    accepted: Option<Risk>,
) -> Result<Changed, ChangeRefusal> {
    store.change(&ChangeRequest { change, accepted, step: Step::Make }).await
}

fn remove(member: &str) -> MemberChange {
    MemberChange::Remove { member: member.to_owned() }
}

async fn put(store: &Store, key: &str) {
    let op = Op::Put { key: key.into(), value: b"value".as_slice().into(), content_type: String::new() };
    store.write(&op).await.unwrap();
}

async fn has(store: &Store, key: &str) -> bool {
    store.linearizable_view().await.unwrap().keys.contains_key(key)
}

/// Names of the voters, as `store` has them.
async fn voters(store: &Store) -> Vec<String> {
    let members = store.members().await;
    members.into_iter().filter(|member| member.voter).map(|member| member.member.name).collect()
}

/// Waits until `store` has these voters.
async fn until_voters(store: &Store, expected: &[&str]) {
    let deadline = Instant::now() + BOUND;
    loop {
        let voters = voters(store).await;
        if voters == expected {
            return;
        }
        assert!(Instant::now() < deadline, "voters are {voters:?}, not {expected:?}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_node_becomes_three_and_one_again() {
    let disks = ["n1", "n2", "n3"].map(Disk::new);
    let (n1, first) = disks[0].found().await;
    put(&n1, "before").await;
    assert_eq!(n1.cluster().await.level, 5);
    let (n2, second) = disks[1].join(&first).await;
    assert!(has(&n2, "before").await);
    assert_eq!(voters(&n1).await, ["n1"], "two voters survive less than one");
    // Any member can be asked.
    let (n3, _) = disks[2].join(&second).await;
    until_voters(&n3, &["n1", "n2", "n3"]).await;
    put(&n3, "with three").await;

    // The leader is removed through a node that does not lead.
    let removed = change(&n2, remove("n1"), None).await.unwrap_err();
    assert!(matches!(removed, ChangeRefusal::Risky { risk: Risk::EvenVoters, .. }), "{removed}");
    let removed = change(&n2, remove("n1"), Some(Risk::EvenVoters)).await.unwrap();
    assert_ne!(removed.leader_after, "n1");
    until_voters(&n2, &["n2", "n3"]).await;
    put(&n2, "without n1").await;
    let deadline = Instant::now() + BOUND;
    while n1.status().removed.is_none() {
        assert!(Instant::now() < deadline, "n1 does not know that it was removed: {:?}", n1.status());
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    assert!(n1.status().leader.is_none() && !n1.status().is_leader);

    let term = n2.status().term;
    change(&n3, remove("n3"), None).await.unwrap();
    until_voters(&n2, &["n2"]).await;
    assert!(has(&n2, "with three").await && has(&n2, "without n1").await);
    assert!(n2.status().term <= term + 1, "removed members disturb nobody");
    let last = change(&n2, remove("n2"), None).await.unwrap_err();
    assert!(matches!(last, ChangeRefusal::Impossible(_)), "{last}");
    for store in [n1, n2, n3] {
        close(store).await;
    }
}

/// Also of those that were on their way to the leader when it stopped.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_write_through_another_node_is_lost_sight_of_when_the_leader_stops() {
    const ROUNDS: usize = 6;
    const WRITERS: usize = 32;
    let disks = ["n1", "n2", "n3"].map(Disk::new);
    let (n1, first) = disks[0].found().await;
    let (n2, second) = disks[1].join(&first).await;
    let (n3, third) = disks[2].join(&first).await;
    let addresses = [first, second, third];
    let mut stores = [n1, n2, n3].map(Arc::new);
    until_voters(&stores[0], &["n1", "n2", "n3"]).await;
    for round in 0..ROUNDS {
        stores[0].linearizable_view().await.unwrap();
        let leader = stores[0].status().leader.unwrap();
        let stopped = disks.iter().position(|disk| disk.name == leader.1).unwrap();
        let (is_over, written) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicUsize::new(0)));
        let mut writers = JoinSet::new();
        for writer in 0..WRITERS {
            let store = Arc::clone(&stores[(stopped + 1 + writer % 2) % 3]);
            let (is_over, written) = (Arc::clone(&is_over), Arc::clone(&written));
            writers.spawn(async move {
                while !is_over.load(Ordering::Relaxed) {
                    put(&store, &format!("{round}/{writer}")).await;
                    written.fetch_add(1, Ordering::Relaxed);
                }
            });
        }
        let more = async |writers: &mut JoinSet<()>| {
            let target = written.load(Ordering::Relaxed) + 10 * WRITERS;
            while written.load(Ordering::Relaxed) < target {
                assert!(writers.try_join_next().is_none(), "round {round}: a writer has failed");
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        more(&mut writers).await;
        // Without handing over, so that the others go on to write through it until the end.
        stores[stopped].close(BOUND).await.unwrap();
        more(&mut writers).await;
        is_over.store(true, Ordering::Relaxed);
        while let Some(ended) = writers.join_next().await {
            ended.unwrap();
        }
        let [n1, n2, n3] = stores;
        let mut slots = [Some(n1), Some(n2), Some(n3)];
        drop(slots[stopped].take());
        let listener = TcpListener::bind(&addresses[stopped]).await.unwrap();
        slots[stopped] = Some(Arc::new(disks[stopped].open_at(listener, |_| {}).await.0));
        stores = slots.map(Option::unwrap);
    }
    for store in stores {
        store.close(BOUND).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_lost_its_disk_takes_its_own_place_under_another_id() {
    let disks = ["n1", "n2", "n3"].map(Disk::new);
    let (n1, first) = disks[0].found().await;
    let (n2, _) = disks[1].join(&first).await;
    let (n3, _) = disks[2].join(&first).await;
    until_voters(&n1, &["n1", "n2", "n3"]).await;
    put(&n1, "kept").await;
    let lost = n3.identity().node_id;
    close(n3).await;

    // With election timeouts this long the leader has no time to wait whether the lost one answers.
    let new = Disk::new("n3");
    let (n3, _) = new
        .open(|options| {
            options.join = vec![first];
            options.replace = Some("n3".to_owned());
        })
        .await;
    assert!(n3.identity().node_id > lost);
    let deadline = Instant::now() + BOUND;
    while n1.members().await.iter().any(|member| member.id == lost) {
        assert!(Instant::now() < deadline, "{:?}", n1.members().await);
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    assert_eq!(voters(&n1).await, ["n1", "n2", "n3"]);
    assert!(has(&n3, "kept").await);
    for store in [n1, n2, n3] {
        close(store).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_removed_node_comes_back_as_a_new_member_when_it_is_told_to_rejoin() {
    let disks = ["n1", "n2"].map(Disk::new);
    let (n1, first) = disks[0].found().await;
    put(&n1, "before").await;
    let (n2, _) = disks[1].join(&first).await;
    let id = n2.identity().node_id;
    close(n2).await;

    // It is intact, and a member: at another address, too.
    let n2 = disks[1].rejoin().await;
    assert_eq!(n2.identity().node_id, id);
    change(&n1, remove("n2"), None).await.unwrap();
    close(n2).await;

    let n2 = disks[1].rejoin().await;
    assert!(n2.identity().node_id > id);
    assert!(has(&n2, "before").await && n2.status().removed.is_none());
    for store in [n1, n2] {
        close(store).await;
    }
}

/// The leader replicates to the place from the moment that it is made, and does not know where its node will be.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_is_found_that_comes_to_a_place_without_an_address() {
    let disks = ["n1", "n2"].map(Disk::new);
    let (n1, first) = disks[0].found().await;
    put(&n1, "before").await;
    let place =
        MemberChange::Add { name: "n2".to_owned(), peer: String::new(), role: Role::Learner, replaces: None };
    change(&n1, place, None).await.unwrap();
    let (n2, _) = disks[1].join(&first).await;
    assert!(has(&n2, "before").await);
    let member = n1.members().await.pop().unwrap().member;
    assert_eq!((member.name.as_str(), member.role), ("n2", Role::Learner), "as it was made by hand");
    for store in [n1, n2] {
        close(store).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_address_of_a_silent_member_stays_as_it_is_set_by_hand() {
    let disks = ["n1", "n2", "n3"].map(Disk::new);
    let (n1, first) = disks[0].found().await;
    let (n2, _) = disks[1].join(&first).await;
    let (n3, _) = disks[2].join(&first).await;
    until_voters(&n1, &["n1", "n2", "n3"]).await;
    let address = |member: &str, peer: &str| MemberChange::UpdateAddress {
        member: member.to_owned(),
        peer: Some(peer.to_owned()),
        http: None,
    };
    let refused = change(&n1, address("n3", "127.0.0.1:1"), None).await.unwrap_err().to_string();
    assert!(refused.starts_with("n3 answers, and says itself where it is"), "{refused}");
    close(n3).await;
    change(&n1, address("n3", "127.0.0.1:1"), None).await.unwrap();
    // The leader looks four times a second whether somebody has moved.
    tokio::time::sleep(Duration::from_secs(1)).await;
    let members = n1.members().await;
    assert!(members.iter().any(|member| member.member.peer == "127.0.0.1:1"), "{members:?}");
    for store in [n1, n2] {
        close(store).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_members_move_at_once() {
    let disks = ["n1", "n2", "n3"].map(Disk::new);
    let (n1, first) = disks[0].found().await;
    let (n2, _) = disks[1].join(&first).await;
    let (n3, _) = disks[2].join(&first).await;
    until_voters(&n1, &["n1", "n2", "n3"]).await;
    put(&n1, "kept").await;
    for store in [n1, n2, n3] {
        close(store).await;
    }
    // Where they are now is in the configuration of each.
    let mut listeners = Vec::new();
    for _ in &disks {
        listeners.push(TcpListener::bind("127.0.0.1:0").await.unwrap());
    }
    let list: Vec<Member> = disks
        .iter()
        .zip(&listeners)
        .map(|(disk, listener)| Member::new(disk.name, listener.local_addr().unwrap().to_string()))
        .collect();
    let opening = disks
        .iter()
        .zip(listeners)
        .map(|(disk, listener)| disk.open_at(listener, |options| options.initial_cluster = list.clone()));
    let opened = futures_util::future::join_all(opening).await;
    for (store, _) in &opened {
        assert!(has(store, "kept").await);
    }
    // It becomes part of the membership, with the addresses for HTTP.
    let deadline = Instant::now() + BOUND;
    loop {
        let members = opened[0].0.members().await;
        let places = members.iter().map(|member| (member.member.peer.clone(), member.member.http.clone()));
        let expected = list.iter().map(|member| (member.peer.clone(), format!("{}:8080", member.name)));
        if places.collect::<Vec<_>>() == expected.collect::<Vec<_>>() {
            break;
        }
        assert!(Instant::now() < deadline, "{members:?}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    for (store, _) in opened {
        close(store).await;
    }
}
