//! In-process clusters whose members join, leave and change addresses.

use std::assert_matches;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use hearthdb_raft::{
    ChangeError, ChangeMode, ChangeOutcome, ChangeRequest, MemberChange, RaftStore, Risk,
    StoreOptions,
};
use hearthdb_state::command::op::Op;
use hearthdb_state::types::member::{Member, MemberRole};
use prometheus::Registry;
use tempfile::TempDir;
use tokio::net::TcpListener;
use tokio::task::JoinSet;
use tracing_subscriber::filter::dynamic_filter_fn;
use tracing_subscriber::layer::SubscriberExt;

use crate::setup::{TIMEOUT, close, listen, single_node_options, wait_until};

/// A node's data directory, which survives restarts.
struct NodeDir {
    name: &'static str,
    dir: TempDir,
}

impl NodeDir {
    fn new(name: &'static str) -> Self {
        Self { name, dir: TempDir::new().unwrap() }
    }

    fn path(&self) -> PathBuf {
        self.dir.path().join("data")
    }

    /// Opens the store at a new address. `configure` adjusts its options.
    async fn open(&self, configure: impl FnOnce(&mut StoreOptions)) -> (RaftStore, String) {
        self.open_at(listen().await.0, configure).await
    }

    async fn open_at(
        &self,
        listener: TcpListener,
        configure: impl FnOnce(&mut StoreOptions),
    ) -> (RaftStore, String) {
        let address = listener.local_addr().unwrap().to_string();
        let mut options = self.options(&address);
        configure(&mut options);
        (RaftStore::open(options, listener, &Registry::new()).await.unwrap(), address)
    }

    fn options(&self, address: &str) -> StoreOptions {
        StoreOptions {
            name: self.name.to_owned(),
            initial_cluster: Vec::new(),
            http_advertise: format!("{}:8080", self.name),
            peer_advertise: address.to_owned(),
            // Generous timeouts for slow machines. When the leader is removed, each candidate
            // successor has the minimum election timeout to take over.
            election_timeout_min: Duration::from_secs(1),
            election_timeout_max: Duration::from_secs(2),
            data_bytes_max: 1 << 30,
            checkpoint_commands: 1000,
            ..single_node_options(&self.path(), address.to_owned())
        }
    }

    /// Bootstraps a new single-member cluster.
    async fn bootstrap(&self) -> (RaftStore, String) {
        self.open(|options| {
            options.initial_cluster = vec![Member::new(self.name, &options.peer_advertise)];
        })
        .await
    }

    async fn join(&self, address: &str) -> (RaftStore, String) {
        self.open(|options| options.join = vec![address.to_owned()]).await
    }
}

async fn apply_change(
    store: &RaftStore,
    change: MemberChange,
    accepted_risk: Option<Risk>,
) -> Result<ChangeOutcome, ChangeError> {
    store
        .change_membership(&ChangeRequest {
            change,
            accepted: accepted_risk,
            mode: ChangeMode::Apply,
        })
        .await
}

fn remove(member: &str) -> MemberChange {
    MemberChange::Remove { member: member.to_owned() }
}

async fn put(store: &RaftStore, key: &str) {
    let op = Op::put(key, b"value".as_slice());
    store.write(&op).await.unwrap();
}

async fn has_key(store: &RaftStore, key: &str) -> bool {
    store.linearizable_view().await.unwrap().get(key).is_some()
}

/// Returns the names of the voters according to `store`.
async fn voters(store: &RaftStore) -> Vec<String> {
    let members = store.members().await;
    members.into_iter().filter(|member| member.is_voter).map(|member| member.member.name).collect()
}

/// Waits until `store` reports exactly the expected voters.
async fn wait_for_voters(store: &RaftStore, expected: &[&str]) {
    let description = format!("the voters are {expected:?}");
    wait_until(&description, async || voters(store).await == expected).await;
}

/// Starts a cluster of three voters, and returns their stores and addresses.
async fn three_voters(disks: &[NodeDir; 3]) -> ([RaftStore; 3], [String; 3]) {
    let (n1, n1_address) = disks[0].bootstrap().await;
    let (n2, n2_address) = disks[1].join(&n1_address).await;
    let (n3, n3_address) = disks[2].join(&n1_address).await;
    wait_for_voters(&n1, &["n1", "n2", "n3"]).await;
    ([n1, n2, n3], [n1_address, n2_address, n3_address])
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn grows_to_three_nodes_and_shrinks_to_one() {
    let disks = ["n1", "n2", "n3"].map(NodeDir::new);
    let (n1, n1_address) = disks[0].bootstrap().await;
    put(&n1, "before").await;
    assert_eq!(n1.cluster_status().await.feature_level, 14);
    let (n2, n2_address) = disks[1].join(&n1_address).await;
    assert!(has_key(&n2, "before").await);
    assert_eq!(voters(&n1).await, ["n1"], "two voters are less available than one");
    // A node can join through any member.
    let (n3, _) = disks[2].join(&n2_address).await;
    wait_for_voters(&n3, &["n1", "n2", "n3"]).await;
    put(&n3, "with three").await;

    // Remove the leader through a follower.
    let removed = apply_change(&n2, remove("n1"), None).await.unwrap_err();
    assert_matches!(removed, ChangeError::Risky { risk: Risk::EvenVoters, .. }, "{removed}");
    let removed = apply_change(&n2, remove("n1"), Some(Risk::EvenVoters)).await.unwrap();
    assert_ne!(removed.leader_after, "n1");
    wait_for_voters(&n2, &["n2", "n3"]).await;
    put(&n2, "without n1").await;
    wait_until("n1 knows that it was removed", async || n1.status().removal_reason.is_some()).await;
    assert!(n1.status().leader.is_none() && !n1.status().is_leader);

    let term = n2.status().term;
    apply_change(&n3, remove("n3"), None).await.unwrap();
    wait_for_voters(&n2, &["n2"]).await;
    assert!(has_key(&n2, "with three").await && has_key(&n2, "without n1").await);
    assert!(n2.status().term <= term + 1, "removed members must not trigger elections");
    let last = apply_change(&n2, remove("n2"), None).await.unwrap_err();
    assert_matches!(last, ChangeError::Impossible(_), "{last}");
    for store in [n1, n2, n3] {
        close(store).await;
    }
}

/// Covers writes that are being forwarded to the leader at the moment it stops.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn forwarded_writes_have_known_outcome_when_leader_stops() {
    const ROUNDS: usize = 6;
    const WRITERS: usize = 32;
    let disks = ["n1", "n2", "n3"].map(NodeDir::new);
    let (stores, addresses) = three_voters(&disks).await;
    let mut stores = stores.map(Arc::new);
    for round in 0..ROUNDS {
        stores[0].linearizable_view().await.unwrap();
        let leader = stores[0].status().leader.unwrap();
        let stopped = disks.iter().position(|disk| disk.name == leader.1).unwrap();
        let (should_stop, written) =
            (Arc::new(AtomicBool::new(false)), Arc::new(AtomicUsize::new(0)));
        let mut writers = JoinSet::new();
        for writer in 0..WRITERS {
            let store = Arc::clone(&stores[(stopped + 1 + writer % 2) % 3]);
            let (should_stop, written) = (Arc::clone(&should_stop), Arc::clone(&written));
            writers.spawn(async move {
                while !should_stop.load(Ordering::Relaxed) {
                    put(&store, &format!("{round}/{writer}")).await;
                    written.fetch_add(1, Ordering::Relaxed);
                }
            });
        }
        let wait_for_progress = async |writers: &mut JoinSet<()>| {
            let target = written.load(Ordering::Relaxed) + 10 * WRITERS;
            while written.load(Ordering::Relaxed) < target {
                assert!(writers.try_join_next().is_none(), "round {round}: a writer has failed");
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        wait_for_progress(&mut writers).await;
        // Close without a leadership transfer, so that the others keep forwarding writes to this
        // node until it stops.
        stores[stopped].close(TIMEOUT).await.unwrap();
        wait_for_progress(&mut writers).await;
        should_stop.store(true, Ordering::Relaxed);
        while let Some(result) = writers.join_next().await {
            result.unwrap();
        }
        let [n1, n2, n3] = stores;
        let mut slots = [Some(n1), Some(n2), Some(n3)];
        drop(slots[stopped].take());
        let listener = TcpListener::bind(&addresses[stopped]).await.unwrap();
        slots[stopped] = Some(Arc::new(disks[stopped].open_at(listener, |_| {}).await.0));
        stores = slots.map(Option::unwrap);
    }
    for store in stores {
        store.close(TIMEOUT).await.unwrap();
    }
}

/// The leader starts replicating to a reserved member immediately, before it knows the node's
/// address.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_joins_as_reserved_member_without_address() {
    let disks = ["n1", "n2"].map(NodeDir::new);
    let (n1, n1_address) = disks[0].bootstrap().await;
    put(&n1, "before").await;
    let reservation = MemberChange::Add {
        name: "n2".to_owned(),
        peer: String::new(),
        role: MemberRole::Learner,
        replaces: None,
    };
    apply_change(&n1, reservation, None).await.unwrap();
    let (n2, _) = disks[1].join(&n1_address).await;
    assert!(has_key(&n2, "before").await);
    let member = n1.members().await.pop().unwrap().member;
    assert_eq!(
        (member.name.as_str(), member.role),
        ("n2", MemberRole::Learner),
        "the member must keep the name and role of its reservation"
    );
    for store in [n1, n2] {
        close(store).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn manually_set_address_of_unreachable_member_is_kept() {
    let disks = ["n1", "n2", "n3"].map(NodeDir::new);
    let ([n1, n2, n3], _) = three_voters(&disks).await;
    let address = |member: &str, peer: &str| MemberChange::UpdateAddress {
        member: member.to_owned(),
        peer: Some(peer.to_owned()),
        http: None,
    };
    let rejection =
        apply_change(&n1, address("n3", "127.0.0.1:1"), None).await.unwrap_err().to_string();
    assert!(
        rejection.starts_with("n3 is reachable and advertises its own addresses"),
        "{rejection}"
    );
    close(n3).await;
    apply_change(&n1, address("n3", "127.0.0.1:1"), None).await.unwrap();
    // The leader checks for address changes four times per second.
    tokio::time::sleep(Duration::from_secs(1)).await;
    let members = n1.members().await;
    assert!(members.iter().any(|member| member.member.peer == "127.0.0.1:1"), "{members:?}");
    for store in [n1, n2] {
        close(store).await;
    }
}

/// openraft can commit a change and respond before it publishes the new membership. A joining node
/// was then told that the ID it had just received was removed. A follower can likewise apply a
/// change first, which made its linearizable member list stale.
#[test]
fn change_is_visible_when_it_completes() {
    const THREAD_NAME: &str = "slow-raft-core";
    static PAUSES: AtomicUsize = AtomicUsize::new(0);
    // Pauses openraft's main loop at each log statement, as a busy scheduler might.
    let pause = dynamic_filter_fn(|metadata, _| {
        if metadata.target() == "openraft::core::raft_core"
            && std::thread::current().name() == Some(THREAD_NAME)
        {
            PAUSES.fetch_add(1, Ordering::Relaxed);
            tokio::task::block_in_place(|| std::thread::sleep(Duration::from_millis(1)));
        }
        false
    });
    tracing::subscriber::set_global_default(tracing_subscriber::registry().with(pause)).unwrap();
    let mut runtime = tokio::runtime::Builder::new_multi_thread();
    runtime.worker_threads(2).thread_name(THREAD_NAME).enable_all();
    runtime.build().unwrap().block_on(async {
        let disks = ["n1", "n2"].map(NodeDir::new);
        let (n1, address) = disks[0].bootstrap().await;
        put(&n1, "before").await;
        let add_and_remove = async |reader: &RaftStore, before: usize| {
            for _ in 0..5 {
                let (name, peer) = ("n3".to_owned(), String::new());
                let add =
                    MemberChange::Add { name, peer, role: MemberRole::Learner, replaces: None };
                for (change, members) in [(add, before + 1), (remove("n3"), before)] {
                    apply_change(&n1, change, None).await.unwrap();
                    assert_eq!(n1.member_names().len(), members);
                    reader.linearizable_view().await.unwrap();
                    assert_eq!(reader.local_members().len(), members);
                }
            }
        };
        add_and_remove(&n1, 1).await;
        let (n2, _) = disks[1].join(&address).await;
        add_and_remove(&n2, 2).await;
        close(n2).await;
        close(n1).await;
    });
    assert!(PAUSES.load(Ordering::Relaxed) > 0, "openraft's main loop was never paused");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_is_idle_only_without_requests_on_any_member() {
    let disks = ["n1", "n2", "n3"].map(NodeDir::new);
    let ([n1, n2, n3], _) = three_voters(&disks).await;
    let become_idle = || wait_until("the cluster is idle", async || n2.is_idle());
    become_idle().await;
    let is_busy_beside_reads = async || {
        n3.record_client_read();
        !n2.is_idle()
    };
    wait_until("another member's reads count", is_busy_beside_reads).await;
    become_idle().await;
    let is_busy_beside_writes = async || {
        put(&n1, "key").await;
        !n2.is_idle()
    };
    wait_until("writes count", is_busy_beside_writes).await;
    for store in [n1, n2, n3] {
        close(store).await;
    }
}
