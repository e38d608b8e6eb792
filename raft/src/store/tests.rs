use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use hearthdb_state::command::level::LEVEL_LATEST;
use hearthdb_state::state::contents::State;
use hearthdb_state::types::member::Member;
use hearthdb_state::types::raft::{LogId, Membership, StoredMembership};
use hearthdb_storage::checkpoint;
use hearthdb_storage::disk::data_dir::{ADDED_MEMBER_ID_MIN, DataDir, STATE_DIR, read_identity};
use prometheus::Registry;

use crate::recovery::new_cluster::StagedCluster;
use crate::recovery::selection::RestorePolicy;
use crate::store::test_options::test_options;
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

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_that_calls_itself_is_not_refused_as_a_copy() {
    let dir = tempfile::TempDir::new().unwrap();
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
        stall_timeout: TIMEOUT,
        ..test_options("n1", dir.path())
    };
    let store = RaftStore::open(options, listener, &Registry::new()).await.unwrap();

    let peers = &store.router.peers;
    let handshake = peers.handshake(Channel::Control, peers.node_id);
    let error = peers.registry.connect(&address, &handshake).await.err().unwrap();
    assert!(!matches!(error, ConnectError::Rejected { .. }), "{error}");
    store.close(TIMEOUT).await.unwrap();
}
