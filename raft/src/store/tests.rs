use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::mpsc::RecvTimeoutError;
use std::time::Duration;

use hearthdb_state::command::level::LEVEL_LATEST;
use hearthdb_state::command::op::Op;
use hearthdb_state::state::contents::State;
use hearthdb_state::state::history::Changes;
use hearthdb_state::types::member::Member;
use hearthdb_state::types::raft::{LogId, Membership, StoredMembership};
use hearthdb_storage::checkpoint;
use hearthdb_storage::disk::data_dir::{ADDED_MEMBER_ID_MIN, DataDir, STATE_DIR, read_identity};
use prometheus::Registry;

use crate::recovery::new_cluster::StagedCluster;
use crate::recovery::selection::RestorePolicy;
use crate::store::test_options::test_options;
use crate::testing::fixtures::plain;
use crate::transport::handshake::client::ConnectError;
use crate::transport::handshake::message::Channel;
use crate::transport::socket::tcp::TcpListener;
use crate::{ChangeMode, ChangeRequest, MemberChange, RaftStore, Risk, StoreOptions};

const TIMEOUT: Duration = Duration::from_secs(60);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn upgrade_raises_feature_level_durably() {
    // Create a single-node cluster that is one feature level behind this build.
    let dir = tempfile::TempDir::new().unwrap();
    let data_dir = Arc::new(DataDir::lock(dir.path()).unwrap());
    let created = StagedCluster::create(data_dir, 0, 0).unwrap().commit(
        Member::new("n1", "h:1"),
        crate::ClusterOrigin::Operator,
        State::default(),
        RestorePolicy { pauses_queues: false, ..RestorePolicy::default() },
    );
    created.await.unwrap();
    let id = read_identity(dir.path()).unwrap().unwrap().node_id;
    let member = Member { level: LEVEL_LATEST - 1, ..Member::new("n1", "h:1") };
    let membership = Membership::new(vec![[id].into()], BTreeMap::from([(id, member)])).unwrap();
    let last_applied = Some(LogId::new_term_index(0, id - ADDED_MEMBER_ID_MIN));
    let membership = Arc::new(StoredMembership::new(last_applied, membership));
    checkpoint::write_initial(
        &dir.path().join(STATE_DIR),
        &State { last_applied, membership, ..State::default() },
        None,
    )
    .unwrap();
    let open = async || {
        let options = StoreOptions {
            peer_advertise: "h:1".into(),
            http_advertise: String::new(),
            request_timeout: TIMEOUT,
            stall_timeout: TIMEOUT,
            ..test_options("n1", dir.path())
        };
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        RaftStore::open(options, listener, &Registry::new()).await.unwrap()
    };

    let store = open().await;
    let wait = store.router.raft.wait(Some(TIMEOUT));
    wait.applied_index_at_least(last_applied.map(|id| id.index + 1), "elected").await.unwrap();
    assert_eq!(store.cluster_status().await.feature_level, LEVEL_LATEST - 1);
    let upgrade = ChangeRequest {
        change: MemberChange::Upgrade,
        accepted: Some(Risk::Downgrade),
        mode: ChangeMode::Apply,
    };
    store.change_membership(&upgrade).await.unwrap();
    store.close(TIMEOUT).await.unwrap();
    drop(store);

    let store = open().await;
    store.linearizable_view().await.unwrap();
    assert_eq!(store.cluster_status().await.feature_level, LEVEL_LATEST);
    store.close(TIMEOUT).await.unwrap();
}

/// Opens a cluster of one node, and also returns its address.
async fn open_alone(dir: &tempfile::TempDir, stall_timeout: Duration) -> (RaftStore, String) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let data_dir = Arc::new(DataDir::lock(dir.path()).unwrap());
    let staged = StagedCluster::create(data_dir, 0, 0).unwrap();
    let member = Member::new("n1", address.clone());
    let origin = crate::ClusterOrigin::Operator;
    staged
        .commit(
            member,
            origin,
            State::default(),
            RestorePolicy { pauses_queues: false, ..RestorePolicy::default() },
        )
        .await
        .unwrap();
    let options = StoreOptions {
        peer_advertise: address.clone(),
        request_timeout: TIMEOUT,
        stall_timeout,
        ..test_options("n1", dir.path())
    };
    (RaftStore::open(options, listener, &Registry::new()).await.unwrap(), address)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn an_entry_that_advances_is_no_stall_and_one_that_hangs_is() {
    let dir = tempfile::TempDir::new().unwrap();
    let (store, _) = open_alone(&dir, Duration::from_secs(2)).await;
    store.write(&Op::put("first", "")).await.unwrap();
    // This thread stands for the apply loop: it has the lock, and makes steps until it is told to hang.
    let (mut changes, state) = (Changes::default(), store.state.clone());
    changes.progress = state.progress().clone();
    let (order, orders) = std::sync::mpsc::channel();
    let (locked, is_locked) = tokio::sync::oneshot::channel();
    std::thread::spawn(move || {
        state.with_state(|_| {
            locked.send(()).unwrap();
            while orders.recv_timeout(Duration::from_millis(5)) == Err(RecvTimeoutError::Timeout) {
                let command = plain(&Op::delete("k")).decode().unwrap();
                State::default()
                    .apply_command(LogId::new_term_index(1, 1), command, &mut changes)
                    .unwrap();
            }
            orders.recv().unwrap_or_default();
        })
    });
    is_locked.await.unwrap();

    let (store, interval) = (Arc::new(store), Duration::from_millis(100));
    let write = tokio::spawn({
        let store = Arc::clone(&store);
        async move { store.write(&Op::put("second", "")).await }
    });
    for _ in 0..30 {
        tokio::time::sleep(interval).await;
        assert_eq!(store.status().apply_stall, None);
    }
    let is_ready = async || store.ready_checks().await.iter().all(|(_, result)| result.is_ok());
    let ready = async {
        while !is_ready().await {
            tokio::time::sleep(interval).await
        }
    };
    tokio::time::timeout(TIMEOUT, ready).await.unwrap();

    order.send(()).unwrap();
    let stalled = async {
        while store.status().apply_stall.is_none() {
            tokio::time::sleep(interval).await
        }
    };
    tokio::time::timeout(TIMEOUT, stalled).await.unwrap();
    assert!(!is_ready().await);
    drop(order);
    write.await.unwrap().unwrap();
    store.close(TIMEOUT).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_that_calls_itself_is_not_refused_as_a_copy() {
    let dir = tempfile::TempDir::new().unwrap();
    let (store, address) = open_alone(&dir, TIMEOUT).await;
    let peers = &store.router.peers;
    let handshake = peers.handshake(Channel::Control, peers.node_id);
    let error = peers.registry.connect(&address, &handshake).await.err().unwrap();
    assert!(!matches!(error, ConnectError::Rejected { .. }), "{error}");
    store.close(TIMEOUT).await.unwrap();
}
