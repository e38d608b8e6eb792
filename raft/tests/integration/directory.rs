//! A store changes only the directory that it locked, and only the files of its own cluster.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use hearthdb_raft::{OpenError, RaftStore};
use hearthdb_state::command::op::Op;
use hearthdb_state::types::member::Member;
use prometheus::Registry;
use tempfile::TempDir;
use tokio::time::timeout;

use crate::setup::{TIMEOUT, close, listen, metric, single_node_options, wait_until};

const DISPLACED: &str = "is no longer the directory that this node locked";

pub async fn open(dir: &Path) -> Result<RaftStore, OpenError> {
    let (listener, address) = listen().await;
    RaftStore::open(single_node_options(dir, address), listener, &Registry::new()).await
}

async fn open_and_write(dir: &Path) -> RaftStore {
    let store = open(dir).await.unwrap();
    store.write(&Op::put("key", vec![b'x'; 1000])).await.unwrap();
    store
}

/// Returns the checksum of every file under `dir`, by relative path.
pub fn checksums(dir: &Path) -> BTreeMap<PathBuf, u32> {
    let (mut pending, mut files) = (vec![dir.to_owned()], BTreeMap::new());
    while let Some(path) = pending.pop() {
        if path.is_dir() {
            pending.extend(fs::read_dir(path).unwrap().map(|entry| entry.unwrap().path()));
        } else {
            let checksum = crc32fast::hash(&fs::read(&path).unwrap());
            files.insert(path.strip_prefix(dir).unwrap().to_owned(), checksum);
        }
    }
    files
}

/// Exchanges two files or directories. To a process that uses one, this looks like a mount.
fn exchange(a: &Path, b: &Path) {
    let temp = a.with_extension("exchanged");
    for (from, to) in [(a, &*temp), (b, a), (&temp, b)] {
        fs::rename(from, to).unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn late_mount_stops_the_store_and_changes_no_file() {
    let temp = TempDir::new().unwrap();
    let [own, real] = ["own", "real"].map(|name| temp.path().join(name));
    for dir in [&own, &real] {
        fs::create_dir_all(dir.join("disk")).unwrap();
        symlink(dir.join("disk"), dir.join("link")).unwrap();
    }
    close(open_and_write(&real.join("link/data")).await).await;
    for (swapped, next_step) in [
        ("disk/data", "close"),
        ("disk/data", "write"),
        ("disk/data", "idle"),
        ("disk", "close"),
        ("link", "close"),
        ("disk/data/state", "close"),
        ("disk/data/log", "write"),
        ("disk/data/LOCK", "idle"),
    ] {
        let store = open_and_write(&own.join("link/data")).await;
        let before = checksums(&real.join("disk"));
        exchange(&own.join(swapped), &real.join(swapped));
        if next_step != "close" {
            let write = async {
                if next_step == "write" {
                    store.write(&Op::put("late", vec![])).await.expect_err(swapped);
                }
                std::future::pending().await
            };
            let reason = tokio::select! {
                reason = timeout(TIMEOUT, store.wait_for_failure()) => reason.expect(swapped),
                never = write => never,
            };
            assert!(reason.contains(DISPLACED), "{swapped}: {reason}");
        }
        close(store).await;
        exchange(&own.join(swapped), &real.join(swapped));
        assert_eq!(checksums(&real.join("disk")), before, "{swapped}, {next_step}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn late_mount_stops_a_node_that_waits_for_its_cluster() {
    let temp = TempDir::new().unwrap();
    let dir = temp.path().join("data");
    let ((listener, address), (_silent, other)) = (listen().await, listen().await);
    let mut options = single_node_options(&dir, address);
    options.initial_cluster.push(Member::new("n2", other));
    let mount = async {
        wait_until("the empty state", async || dir.join("state/manifest").exists()).await;
        fs::rename(&dir, temp.path().join("hidden")).unwrap();
        fs::create_dir(&dir).unwrap();
    };
    let registry = Registry::new();
    let opening = timeout(TIMEOUT, RaftStore::open(options, listener, &registry));
    let error = tokio::join!(opening, mount).0.unwrap().err().unwrap();
    assert!(error.to_string().contains(DISPLACED), "{error}");
    assert_eq!(fs::read_dir(&dir).unwrap().count(), 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn files_of_another_cluster_are_never_changed() {
    let temp = TempDir::new().unwrap();
    let [own, other] = ["own", "other"].map(|name| temp.path().join(name));
    for dir in [&own, &other] {
        close(open_and_write(dir).await).await;
    }
    for name in ["state/manifest", "state", "identity.json", "log/.identity", "log"] {
        exchange(&own.join(name), &other.join(name));
        let before = checksums(&own);
        let error = open(&own).await.err().expect(name).to_string();
        assert!(error.contains("files of different clusters"), "{name}: {error}");
        assert_eq!(checksums(&own), before, "{name}");
        exchange(&own.join(name), &other.join(name));
    }

    // A changed digit is damage, not another cluster.
    let identity = fs::read_to_string(own.join("identity.json")).unwrap();
    let (before, id) = identity.split_once(r#""cluster_id": ""#).unwrap();
    let digit = u8::from(id.starts_with('0'));
    let damaged = format!(r#"{before}"cluster_id": "{digit}{}"#, &id[1..]);
    fs::write(own.join("identity.json"), damaged).unwrap();
    let store = open_and_write(&own).await;
    assert_eq!(fs::read_to_string(own.join("identity.json")).unwrap(), identity);

    fs::copy(other.join("identity.json"), own.join("identity.json")).unwrap();
    let reason = timeout(TIMEOUT, store.wait_for_failure()).await.unwrap();
    assert!(reason.contains("identity.json belongs to cluster"), "{reason}");
    close(store).await;
}

/// Release 0.4.0 leaves such a manifest behind after a late mount.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn refused_start_keeps_the_files_that_a_wrong_manifest_does_not_list() {
    let temp = TempDir::new().unwrap();
    let [dir, empty] = ["data", "empty"].map(|name| temp.path().join(name));
    let ((listener, address), registry) = (listen().await, Registry::new());
    let store =
        RaftStore::open(single_node_options(&dir, address), listener, &registry).await.unwrap();
    wait_until("a purge", async || {
        store.write(&Op::put("key", vec![b'x'; 1000])).await.unwrap();
        metric(&store, &registry, "hearth_raft_purged_index") > 0.0
    })
    .await;
    close(store).await;
    hearthdb_storage::checkpoint::Checkpoints::create(&empty).unwrap();
    fs::copy(empty.join("manifest"), dir.join("state/manifest")).unwrap();
    let before = checksums(&dir.join("state"));
    let error = open(&dir).await.err().unwrap().to_string();
    assert!(error.contains("is older than the log"), "{error}");
    assert_eq!(checksums(&dir.join("state")), before);

    fs::remove_dir_all(dir.join("log")).unwrap();
    for name in ["identity.json", "log-newest", "log-metadata"] {
        fs::remove_file(dir.join(name)).unwrap();
    }
    let error = open(&dir).await.err().unwrap().to_string();
    assert!(error.contains("identity.json is missing"), "{error}");
    assert_eq!(checksums(&dir.join("state")), before);
}
