//! A store opens only a directory that has completed the upgrade to the previous release, and that
//! no newer release has upgraded further.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::process::Command;

use hearthdb_io::codec;
use hearthdb_raft::{Application, RaftStore, StoreOptions, SurvivingNode, rejoin};
use hearthdb_state::command::level::{LEVEL_LATEST, LEVEL_OLDEST};
use hearthdb_state::command::op::Op;
use hearthdb_state::snapshot::frames;
use hearthdb_state::types::member::Member;
use hearthdb_state::types::membership_codec::MemberV2;
use hearthdb_state::types::raft::{Entry, LogId, Membership, Payload};
use hearthdb_storage::checkpoint::Checkpoints;
use hearthdb_storage::checkpoint::verify::stored_membership;
use hearthdb_storage::disk::data_dir::{DataDir, Identity, confirm_cluster, read_identity};
use hearthdb_storage::disk::upgrade::check_level;
use hearthdb_storage::log::{LogOptions, LogStore};
use openraft::storage::{RaftLogStorage, RaftLogStorageExt};
use prometheus::Registry;
use tempfile::TempDir;
use tokio::io::AsyncWriteExt;
use tokio::time::timeout;

use crate::directory::{checksums, open};
use crate::setup::{TIMEOUT, close, listen, single_node_options};

const ADVICE: &str = "hearth cluster upgrade --commit";

fn unpack(release: &str) -> TempDir {
    let dir = TempDir::new().unwrap();
    let archive = format!("{}/tests/fixtures/{release}/data.tar.gz", env!("CARGO_MANIFEST_DIR"));
    let status = Command::new("tar").args(["-xzof", &archive]).current_dir(&dir).status();
    assert!(status.unwrap().success());
    dir
}

/// Opens the log, which adds the metadata files as release 0.4.0 does.
fn open_log(dir: &Path) -> LogStore {
    LogStore::open(&dir.join("log"), &LogOptions::default(), &Registry::new()).unwrap()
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
    let mut log = open_log(dir);
    let last = log.get_log_state().await.unwrap().last_log_id.unwrap();
    let log_id = LogId { index: last.index + 1, ..last };
    log.blocking_append([Entry { log_id, payload }]).await.unwrap();
}

async fn assert_refused_unchanged(dir: &Path) {
    assert_refused_with(dir, ADVICE).await;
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

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn older_directory_is_refused_even_if_damaged() {
    for dir in ["0.2.0", "0.3.0", "0.4.0"].map(unpack) {
        assert_refused_unchanged(dir.path()).await;
    }
    // A later identity does not show the level. Such a node stops once a leader has told it.
    for dir in ["0.2.0", "0.3.0"].map(unpack) {
        fs::write(dir.path().join("state/manifest"), "damaged").unwrap();
        assert_refused_unchanged(dir.path()).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn uncommitted_upgrade_is_refused() {
    let dir = unpack("0.3.0");
    drop(open_log(dir.path()));
    assert_refused_unchanged(dir.path()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn older_files_are_read_once_the_log_has_the_upgrade() {
    for dir in ["0.2.0", "0.3.0", "0.4.0", "0.5.0"].map(unpack) {
        append_upgrade(dir.path(), LEVEL_OLDEST).await;
        // The second start finds the level in the checkpoint.
        for _ in 0..2 {
            let store = open(dir.path()).await.unwrap();
            let view = store.linearizable_view().await.unwrap();
            assert_eq!(view.feature_level(), LEVEL_OLDEST);
            for prefix in ["base/large", "journal/large", "log/large"] {
                assert_eq!(view.scan_prefix(prefix).count(), 1, "{prefix}");
            }
            drop(view);
            close(store).await;
        }
    }
}

#[test]
fn joined_node_of_the_previous_release_is_accepted_even_if_damaged_or_empty() {
    let temp = unpack("0.5.0");
    let dir = temp.path();
    set_identity_level(dir, 7);
    check_level(dir).expect("intact");
    fs::write(dir.join("state/manifest"), "damaged").unwrap();
    check_level(dir).expect("damaged");

    for name in ["log", "state"] {
        fs::remove_dir_all(dir.join(name)).unwrap();
        fs::create_dir(dir.join(name)).unwrap();
    }
    for name in ["log-newest", "log-metadata"] {
        fs::remove_file(dir.join(name)).unwrap();
    }
    check_level(dir).expect("lost");
    LogStore::create(&dir.join("log")).unwrap();
    drop(open_log(dir));
    Checkpoints::create(&dir.join("state")).unwrap();
    check_level(dir).expect("empty");
}

/// A node that joined with this release opens its directory amid old entries.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_stops_without_serving_if_its_cluster_is_too_old() {
    let dir = unpack("0.5.0");
    set_identity_level(dir.path(), LEVEL_OLDEST);
    let store = open(dir.path()).await.unwrap();
    let reason = timeout(TIMEOUT, store.wait_for_failure()).await.unwrap();
    assert!(reason.contains("feature level 10") && reason.contains(ADVICE), "{reason}");
    assert!(!store.is_policy_known());
    close(store).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_member_at_level_10_is_refused_but_can_be_recovered() {
    let temp = unpack("0.5.0");
    let dir = temp.path();
    let before = checksums(dir);
    let options = single_node_options(dir, "h:1".into());
    for error in [
        open(dir).await.err().unwrap().to_string(),
        RaftStore::validate_options(&options).unwrap_err().to_string(),
        confirm_cluster(dir).unwrap_err().to_string(),
        rejoin(&options).await.unwrap_err().to_string(),
    ] {
        assert!(error.contains("feature level 10") && error.contains(ADVICE), "{error}");
    }
    assert_eq!(checksums(dir), before);
    SurvivingNode::inspect(dir).await.unwrap();
}

fn application() -> Option<Application> {
    Some(Application { name: "hearthd".into(), version: "0".into(), accepted: None })
}

/// Starts a leader at `level` on the data of 0.5.0, and returns its address. At level 10 it stands in
/// for release 0.6.0: it reports a failure, but leads until it is closed.
async fn start_leader(level: u16) -> (TempDir, RaftStore, String) {
    let dir = unpack("0.5.0");
    set_identity_level(dir.path(), LEVEL_OLDEST);
    append_upgrade(dir.path(), level).await;
    let (listener, address) = listen().await;
    let options = single_node_options(dir.path(), address.clone());
    let options =
        StoreOptions { application: application(), peer_advertise: address.clone(), ..options };
    let store = RaftStore::open(options, listener, &Registry::new()).await.unwrap();
    if level < LEVEL_OLDEST {
        timeout(TIMEOUT, store.wait_for_failure()).await.unwrap();
    } else {
        store.linearizable_view().await.unwrap();
    }
    (dir, store, address)
}

/// Returns a directory at level 10 whose cluster has a second voter at `address`.
async fn member_at_level_10(address: &str) -> TempDir {
    let dir = unpack("0.5.0");
    let stored = stored_membership(&dir.path().join("state")).unwrap();
    let mut members = BTreeMap::from_iter(stored.nodes().map(|(id, member)| (*id, member.clone())));
    members.insert(2, Member { level: 10, ..Member::new("n2", address) });
    append_membership(dir.path(), members.into()).await;
    dir
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_of_a_cluster_at_level_10_is_refused() {
    let (_leader_dir, leader, address) = start_leader(10).await;
    let dir = member_at_level_10(&address).await;
    let before = checksums(dir.path());
    let error = open(dir.path()).await.err().unwrap().to_string();
    assert!(error.contains("left untouched") && error.contains(ADVICE), "{error}");
    assert_eq!(checksums(dir.path()), before);
    close(leader).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_of_a_cluster_of_0_5_0_is_refused() {
    /// The frame that rejects a handshake, and offers the protocol versions 12 to 13.
    const REJECTION: &[u8] = b"\0\0\0\x15\0\0\0\0\0\0\0\0\x01\x01\0\0\0\x01\0\0\0\x0c\0\x0d\0";
    let (listener, address) = listen().await;
    let dir = member_at_level_10(&address).await;
    let before = checksums(dir.path());
    let reject = async {
        let (mut peer, _) = listener.accept().await.unwrap();
        peer.write_all(REJECTION).await.unwrap();
        peer
    };
    let (opened, _peer) = tokio::join!(open(dir.path()), reject);
    assert!(opened.err().unwrap().to_string().contains(ADVICE));
    assert_eq!(checksums(dir.path()), before);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_that_missed_the_commit_starts_with_or_without_a_leader() {
    let (_leader_dir, leader, address) = start_leader(LEVEL_OLDEST).await;
    let dir = member_at_level_10(&address).await;
    RaftStore::validate_options(&single_node_options(dir.path(), "h:1".into())).unwrap();
    close(open(dir.path()).await.unwrap()).await;
    close(leader).await;
    close(open(dir.path()).await.unwrap()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn empty_node_joins_only_from_level_11() {
    for level in [10, LEVEL_OLDEST] {
        let (_leader_dir, leader, leader_address) = start_leader(level).await;
        let dir = TempDir::new().unwrap();
        let (listener, address) = listen().await;
        let options = StoreOptions {
            application: application(),
            name: "n2".into(),
            initial_cluster: Vec::new(),
            join: vec![leader_address],
            peer_advertise: address.clone(),
            ..single_node_options(dir.path(), address)
        };
        let opened = timeout(TIMEOUT, RaftStore::open(options, listener, &Registry::new())).await;
        if level < LEVEL_OLDEST {
            let error = opened.unwrap().err().unwrap().to_string();
            assert!(error.contains(ADVICE), "{error}");
            assert_eq!(leader.members().await.len(), 1);
        } else {
            let store = opened.unwrap().unwrap();
            store.linearizable_view().await.unwrap();
            close(store).await;
        }
        close(leader).await;
    }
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
