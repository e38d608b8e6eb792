//! A store opens the directory of every earlier release, and refuses that of a newer one.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;

use futures_util::future::join_all;
use hearthdb_io::codec;
use hearthdb_raft::{RaftStore, StoreOptions, SurvivingNode, TokenPolicy, rejoin};
use hearthdb_state::command::context::WriteContext;
use hearthdb_state::command::level::{LEVEL_LATEST, LEVEL_OLDEST};
use hearthdb_state::command::op::Op;
use hearthdb_state::command::principal::{Principal, Submitter};
use hearthdb_state::snapshot::frames;
use hearthdb_state::types::member::{Member, MemberRole};
use hearthdb_state::types::membership_codec::MemberV2;
use hearthdb_state::types::raft::{Entry, LogId, Membership, Payload};
use hearthdb_storage::checkpoint::verify::stored_membership;
use hearthdb_storage::disk::data_dir::{DataDir, Identity, confirm_cluster, read_identity};
use hearthdb_storage::disk::upgrade::outdated_peers;
use hearthdb_storage::log::{LogOptions, LogStore};
use openraft::storage::{RaftLogStorage, RaftLogStorageExt};
use prometheus::Registry;
use tempfile::{NamedTempFile, TempDir};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;
use tokio::time::timeout;
use tracing::Dispatch;
use tracing::instrument::WithSubscriber;
use tracing::subscriber::NoSubscriber;

use crate::directory::{checksums, open};
use crate::setup::{TIMEOUT, close, listen, single_node_options, wait_until};

/// The releases below [`LEVEL_OLDEST`].
const OLD_RELEASES: [&str; 4] = ["0.2.0", "0.3.0", "0.4.0", "0.5.0"];

fn unpack(release: &str) -> TempDir {
    let dir = TempDir::new().unwrap();
    let archive = format!("{}/tests/fixtures/{release}/data.tar.gz", env!("CARGO_MANIFEST_DIR"));
    let status = Command::new("tar").args(["-xzof", &archive]).current_dir(&dir).status();
    assert!(status.unwrap().success());
    dir
}

fn set_identity_level(dir: &Path, feature_level: u16) {
    let identity = Identity { feature_level, ..read_identity(dir).unwrap().unwrap() };
    DataDir::lock(dir).unwrap().write_identity(&identity).unwrap();
}

/// Appends the entry that raises the cluster to `level`, but not its commit index.
async fn append_upgrade(dir: &Path, level: u16) {
    let stored = stored_membership(&dir.join("state")).unwrap();
    let raised = stored.nodes().map(|(id, it)| (*id, Member { level, ..it.clone() }));
    append_membership(dir, BTreeMap::from_iter(raised).into()).await;
}

async fn append_membership(dir: &Path, membership: Membership) {
    let payload = Payload::Membership(membership);
    let mut log =
        LogStore::open(&dir.join("log"), &LogOptions::default(), &Registry::new()).unwrap();
    let last = log.get_log_state().await.unwrap().last_log_id.unwrap();
    let log_id = LogId { index: last.index + 1, ..last };
    log.blocking_append([Entry { log_id, payload }]).await.unwrap();
}

async fn assert_refused_with(dir: &Path, reason: &str) {
    let (before, options) = (checksums(dir), single_node_options(dir, "h:1".into()));
    for error in [
        open(dir).await.err().unwrap().to_string(),
        RaftStore::validate_options(&options).unwrap_err().to_string(),
        rejoin(&options).await.unwrap_err().to_string(),
        SurvivingNode::inspect(dir).await.err().unwrap().to_string(),
        confirm_cluster(dir).unwrap_err().to_string(),
    ] {
        assert!(error.contains("left untouched") && error.contains(reason), "{error}");
        assert!(!error.contains("corrupt") && !error.contains("--rejoin"), "{error}");
    }
    assert_eq!(checksums(dir), before);
}

/// Checks that `store` serves at `level`, with the keys from every kind of file of a fixture.
async fn assert_serves(store: &RaftStore, level: u16) {
    let submitter = Submitter::Principal(Principal::Node);
    let context = WriteContext { submitter, ..WriteContext::default() };
    // Usually submitted before the level is raised.
    store.write_with_context(&context, &Op::put("new", vec![1])).await.unwrap();
    let view = store.linearizable_view().await.unwrap();
    assert_eq!(view.feature_level(), level);
    for key in ["base/large", "journal/large", "log/large", "new"] {
        assert!(view.get(key).is_some(), "{key}");
    }
}

/// A stopped member of an old cluster. It keeps its port, so that no other test can take it.
struct OldMember {
    name: String,
    dir: TempDir,
    port: std::net::TcpListener,
}

impl OldMember {
    fn address(&self) -> String {
        self.port.local_addr().unwrap().to_string()
    }

    fn listener(&self) -> TcpListener {
        TcpListener::from_std(self.port.try_clone().unwrap()).unwrap()
    }

    fn options(&self) -> StoreOptions {
        StoreOptions {
            name: self.name.clone(),
            initial_cluster: Vec::new(),
            peer_advertise: self.address(),
            ..single_node_options(self.dir.path(), self.address())
        }
    }

    async fn open(&self) -> RaftStore {
        self.open_with(self.options()).await
    }

    async fn open_with(&self, options: StoreOptions) -> RaftStore {
        let registry = Registry::new();
        let opening = RaftStore::open(options, self.listener(), &registry);
        timeout(TIMEOUT, opening).await.unwrap().unwrap()
    }
}

async fn free_port() -> std::net::TcpListener {
    listen().await.0.into_std().unwrap()
}

/// Returns a stopped cluster of `release` with members of these roles. Each has a copy of the fixture,
/// whose log ends with their membership.
async fn old_cluster<const N: usize>(release: &str, roles: [MemberRole; N]) -> [OldMember; N] {
    let (mut nodes, mut members) = (Vec::new(), BTreeMap::new());
    for (number, role) in (1..).zip(roles) {
        let name = format!("n{number}");
        let node = OldMember { name: name.clone(), dir: unpack(release), port: free_port().await };
        let dir = node.dir.path();
        let mut identity = read_identity(dir).unwrap().unwrap();
        if number > 1 {
            // An ID derives from the log index at which its member joined: after the whole fixture.
            let node_id = identity.node_id + 10_000 + number;
            identity = Identity { node_id, name: name.clone(), ..identity };
            fs::write(dir.join("identity.json"), identity.to_json()).unwrap();
            hearthdb_io::fs::remove_if_exists(&dir.join("log/.identity")).unwrap();
        }
        let level = identity.feature_level;
        let member = Member { level, role, ..Member::new(name, node.address()) };
        members.insert(identity.node_id, member);
        nodes.push(node);
    }
    let voters = members.iter().filter(|(_, member)| member.role == MemberRole::Voter);
    let voters = voters.map(|(id, _)| *id).collect();
    let membership = Membership::new(vec![voters], members).unwrap();
    for node in &nodes {
        append_membership(node.dir.path(), membership.clone()).await;
    }
    nodes.try_into().ok().unwrap()
}

const THREE_VOTERS: [MemberRole; 3] = [MemberRole::Voter; 3];

async fn assert_all_serve_and_close(stores: impl IntoIterator<Item = RaftStore>) {
    let stores = Vec::from_iter(stores);
    join_all(stores.iter().map(|store| assert_serves(store, LEVEL_OLDEST))).await;
    join_all(stores.into_iter().map(async |store| store.close(TIMEOUT).await.unwrap())).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_member_of_an_old_release_starts_or_is_recovered() {
    for release in OLD_RELEASES {
        let dir = unpack(release);
        let options = single_node_options(dir.path(), "h:1".into());
        RaftStore::validate_options(&options).unwrap();
        assert_eq!(rejoin(&options).await.unwrap(), None);
        let store = open(dir.path()).await.unwrap();
        // The first read waits for the level too.
        assert_eq!(store.linearizable_view().await.unwrap().feature_level(), LEVEL_OLDEST);
        assert_all_serve_and_close([store]).await;

        // It would wait for the lost learner, although it has a quorum.
        let [n1, _] = old_cluster(release, [MemberRole::Voter, MemberRole::Learner]).await;
        let survivor = SurvivingNode::inspect(n1.dir.path()).await.unwrap();
        assert!(!survivor.summary.is_sole_voter);
        survivor.recover(TokenPolicy::Drop).await.unwrap();
        let store = n1.open().await;
        assert_serves(&store, LEVEL_LATEST).await;
        close(store).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stopped_cluster_of_every_old_release_raises_its_level() {
    let upgrade = async |release| {
        let nodes = old_cluster(release, THREE_VOTERS).await;
        assert_all_serve_and_close(join_all(nodes.iter().map(OldMember::open)).await).await;
        // From now on, no member waits for another.
        for OldMember { dir, .. } in &nodes {
            let identity = read_identity(dir.path()).unwrap().unwrap();
            assert_eq!(outdated_peers(dir.path(), &identity).unwrap(), []);
        }
    };
    join_all(OLD_RELEASES.map(upgrade)).await;
}

/// Rejects every handshake as release 0.5.0 does, which offers the protocol versions 12 to 13.
async fn run_old_release(listener: TcpListener) -> ! {
    const REJECTION: &[u8] = b"\0\0\0\x15\0\0\0\0\0\0\0\0\x01\x01\0\0\0\x01\0\0\0\x0c\0\x0d\0";
    loop {
        let (mut peer, _) = listener.accept().await.unwrap();
        // The caller may have given up.
        if peer.write_all(REJECTION).await.is_ok() {
            drop(peer.read_to_end(&mut Vec::new()).await);
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn majority_names_an_old_or_silent_member_and_changes_nothing_until_it_is_new() {
    let nodes = old_cluster("0.5.0", THREE_VOTERS).await;
    let [n1, n2, n3] = &nodes;
    let files = || [n1, n2].map(|node| checksums(node.dir.path()));
    let before = files();
    // With only one subscriber, tracing caches the interest of whichever test reaches an event first.
    let _second_subscriber = Dispatch::new(NoSubscriber::new());
    let wait_for_warning = async |reason: &str| {
        let log = NamedTempFile::new().unwrap();
        let subscriber = tracing_subscriber::fmt().with_writer(Arc::new(log.reopen().unwrap()));
        let expected = format!("\"n3 at {}: {reason}", n3.address());
        let is_logged = async || fs::read_to_string(&log).unwrap().contains(&expected);
        tokio::select! {
            _ = n1.open().with_subscriber(subscriber.finish()) => panic!("n1 has started"),
            _ = n2.open() => panic!("n2 has started"),
            () = wait_until(&expected, is_logged) => {}
        }
    };
    wait_for_warning("timed out").await;
    tokio::select! {
        () = wait_for_warning("the peer supports protocol versions 12 to 13") => {}
        never = run_old_release(n3.listener()) => match never {},
    }
    assert_eq!(files(), before);
    assert_all_serve_and_close(join_all(nodes.iter().map(OldMember::open)).await).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn empty_node_replaces_the_lost_member_of_an_old_cluster() {
    let [n1, n2, n3] = old_cluster("0.3.0", THREE_VOTERS).await;
    let n3 = OldMember { dir: TempDir::new().unwrap(), ..n3 };
    let joining = n3.open_with(StoreOptions { join: vec![n1.address()], ..n3.options() });
    let stores: [_; 3] = tokio::join!(n1.open(), n2.open(), joining).into();
    assert_all_serve_and_close(stores).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn old_cluster_starts_although_a_member_has_moved() {
    let [n1, n2, n3] = old_cluster("0.4.0", THREE_VOTERS).await;
    let moved = OldMember { name: n3.name, dir: n3.dir, port: free_port().await };
    assert_all_serve_and_close(join_all([&n1, &n2, &moved].map(OldMember::open)).await).await;
}

/// The cluster stopped while the level was being raised, and one member does not return.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_that_missed_the_new_level_completes_the_quorum() {
    let [n1, n2, _down] = old_cluster("0.5.0", THREE_VOTERS).await;
    let logged = LogStore::stored_membership(&n1.dir.path().join("log")).unwrap().unwrap();
    let raise = |(id, it): (&u64, &Member)| (*id, Member { level: LEVEL_OLDEST, ..it.clone() });
    append_membership(n1.dir.path(), BTreeMap::from_iter(logged.nodes().map(raise)).into()).await;
    assert_all_serve_and_close(join_all([&n1, &n2].map(OldMember::open)).await).await;
}

/// Returns the directory of a node that this build has started and stopped.
async fn stopped_node() -> TempDir {
    let dir = TempDir::new().unwrap();
    let store = open(dir.path()).await.unwrap();
    store.write(&Op::put("key", vec![1; 1000])).await.unwrap();
    close(store).await;
    dir
}

fn edit(path: &Path, change: impl FnOnce(&mut Vec<u8>)) {
    let mut bytes = fs::read(path).unwrap();
    change(&mut bytes);
    fs::write(path, bytes).unwrap();
}

fn newer_level() -> String {
    format!("feature level {} is not supported", LEVEL_LATEST + 1)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn newer_identity_is_refused() {
    let dir = stopped_node().await;
    set_identity_level(dir.path(), LEVEL_LATEST + 1);
    assert_refused_with(dir.path(), &newer_level()).await;
    // The copy has the level too.
    fs::write(dir.path().join("identity.json"), "damaged").unwrap();
    assert_refused_with(dir.path(), &newer_level()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn newer_checkpoint_is_refused() {
    let dir = stopped_node().await;
    let manifest = dir.path().join("state/manifest");
    let stored = stored_membership(&dir.path().join("state")).unwrap();
    let (_, member) = stored.nodes().next().unwrap();
    let encode = |level| {
        let member = MemberV2::from(Member { level, ..member.clone() });
        codec::encode_v2("member", &member).unwrap().split_off(1)
    };
    let (old, new) = (encode(LEVEL_LATEST), encode(LEVEL_LATEST + 1));
    edit(&manifest, |bytes| {
        let mut body = bytes.split_off(8).split_off(8);
        let start = body.windows(old.len()).position(|window| window == old).unwrap();
        body[start..start + old.len()].copy_from_slice(&new);
        frames::write(bytes, &body).unwrap();
    });
    assert_refused_with(dir.path(), &newer_level()).await;

    // Neither a damaged log nor a discarded state leads to a repair.
    fs::write(dir.path().join("log-newest"), "damaged").unwrap();
    let discarded = dir.path().join("state/manifest-discarded");
    fs::rename(&manifest, &discarded).unwrap();
    assert_refused_with(dir.path(), &newer_level()).await;

    fs::rename(&discarded, &manifest).unwrap();
    edit(&manifest, |bytes| bytes[7] += 1);
    assert_refused_with(dir.path(), "from a newer release").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn newer_log_entry_is_refused() {
    let dir = stopped_node().await;
    append_upgrade(dir.path(), LEVEL_LATEST + 1).await;
    assert_refused_with(dir.path(), &newer_level()).await;

    // A rejoin would otherwise move the data aside without opening the log.
    for name in ["identity.json", "log/.identity"] {
        fs::write(dir.path().join(name), "damaged").unwrap();
    }
    let error = rejoin(&single_node_options(dir.path(), "h:1".into())).await.unwrap_err();
    assert!(error.to_string().contains(&newer_level()), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn newer_log_segment_is_refused() {
    let dir = stopped_node().await;
    let files = checksums(dir.path()).into_keys();
    let segment = files.filter(|path| path.extension() == Some("wal".as_ref())).max().unwrap();
    edit(&dir.path().join(segment), |bytes| {
        bytes[7] += 1;
        let checksum = crc32fast::hash(&bytes[..16]);
        bytes[16..20].copy_from_slice(&checksum.to_le_bytes());
    });
    assert_refused_with(dir.path(), "from a newer release").await;
}
