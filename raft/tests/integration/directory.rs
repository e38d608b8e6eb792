//! A store changes only the directory that it locked, and only the files of its own cluster.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use hearth_raft::{Member, Op, OpenError, Store};
use prometheus::Registry;
use tempfile::TempDir;
use tokio::time::timeout;

use crate::setup::{TIMEOUT, close, listen, single_node_options, wait_until};

const DISPLACED: &str = "is no longer the directory that this node locked";

async fn open(dir: &Path) -> Result<Store, OpenError> {
    let (listener, address) = listen().await;
    Store::open(single_node_options(dir, address), listener, &Registry::new()).await
}

async fn open_and_write(dir: &Path) -> Store {
    let store = open(dir).await.unwrap();
    store.write(&Op::put("key", vec![b'x'; 1000])).await.unwrap();
    store
}

/// Returns the checksum of every file under `dir`, by relative path.
fn checksums(dir: &Path) -> BTreeMap<PathBuf, u32> {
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
    let opening = timeout(TIMEOUT, Store::open(options, listener, &registry));
    let error = tokio::join!(opening, mount).0.unwrap().err().unwrap();
    assert!(error.to_string().contains(DISPLACED), "{error}");
    assert_eq!(fs::read_dir(&dir).unwrap().count(), 0);
}
