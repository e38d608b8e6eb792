//! Checks that the simulated disk discards unsynced data in each loss mode, and that a cluster on
//! such disks loses no acknowledged write. See `chaos power-loss --help` for the long-running
//! version.

use std::collections::BTreeSet;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;

use anyhow::Result;
use hearthdb_testkit::fault_injection::{
    FREQUENT_CHECKPOINT_FLAGS, Fault, FaultTarget, Injection, ONE_STATE_FLAG, Phase, Trial,
};
use hearthdb_testkit::http::Outcome;
use hearthdb_testkit::power_loss::Disk;
use hearthdb_testkit::power_loss::rules::{DirectorySemantics, Loss};
use hearthdb_testkit::{Options, seed};
use rand::SeedableRng;
use rand::rngs::StdRng;
use tempfile::TempDir;

use crate::fixture::start_cluster;

const PAGE_BYTES: usize = 4096;
const SECTOR_BYTES: usize = 512;
const FILES: usize = 32;

/// Runs `work` on a new disk, simulates a power loss, and returns the remounted disk.
fn disk_after_power_loss(
    semantics: DirectorySemantics,
    loss: Loss,
    seed: u64,
    work: impl FnOnce(&Path),
) -> Result<(Disk, TempDir)> {
    let directory = tempfile::tempdir()?;
    let mut disk = Disk::mount(&directory.path().join("disk"), semantics)?;
    work(disk.path());
    disk.cut_power();
    disk.restore_power(loss, &mut StdRng::seed_from_u64(seed))?;
    Ok((disk, directory))
}

fn sync(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}

fn file_names(path: &Path) -> io::Result<BTreeSet<String>> {
    fs::read_dir(path)?.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned())).collect()
}

#[test]
#[ignore = "needs root: mounts a FUSE file system"]
fn unsynced_data_is_lost_fully_or_partially() {
    for loss in [Loss::All, Loss::Pages, Loss::Sectors] {
        let overwrite = |with_sync: bool| {
            let (disk, _directory) =
                disk_after_power_loss(DirectorySemantics::Ext4, loss, 7, |path| {
                    let mut file = File::create_new(path.join("file")).unwrap();
                    file.write_all(&[1; 32 * PAGE_BYTES]).unwrap();
                    file.sync_all().unwrap();
                    file.write_all_at(&[2; 32 * PAGE_BYTES], 0).unwrap();
                    if with_sync {
                        file.sync_data().unwrap();
                    } else {
                        // Starts writeback and waits for it, but does not guarantee durability.
                        sync_file_range(&file);
                    }
                })
                .unwrap();
            fs::read(disk.path().join("file")).unwrap()
        };
        assert!(overwrite(true).iter().all(|byte| *byte == 2), "{loss}: synced data was lost");

        let found = overwrite(false);
        assert_eq!(found, overwrite(false), "{loss}: the same seed produced a different result");
        let mixed =
            |part: usize| found.chunks(part).any(|part| part.contains(&1) && part.contains(&2));
        let expected = match loss {
            Loss::All => (false, false, false),
            Loss::Pages => (true, false, false),
            Loss::Sectors | Loss::Dirents => (true, true, false),
        };
        assert_eq!(
            (mixed(found.len()), mixed(PAGE_BYTES), mixed(SECTOR_BYTES)),
            expected,
            "{loss}"
        );
        assert!(found.contains(&1), "{loss}: no data was lost");
    }
}

#[test]
#[ignore = "needs root: mounts a FUSE file system"]
fn unsynced_directory_changes_are_lost_as_semantics_allow() {
    for semantics in [DirectorySemantics::Ext4, DirectorySemantics::Strict] {
        let change = |with_sync: bool| {
            let (disk, _directory) = disk_after_power_loss(semantics, Loss::Dirents, 7, |path| {
                for number in 0..FILES {
                    fs::write(path.join(format!("removed-{number}")), "").unwrap();
                    fs::write(path.join(format!("old-{number}")), "").unwrap();
                }
                sync(path).unwrap();
                for number in 0..FILES {
                    fs::write(path.join(format!("created-{number}")), "").unwrap();
                    fs::remove_file(path.join(format!("removed-{number}"))).unwrap();
                    fs::rename(
                        path.join(format!("old-{number}")),
                        path.join(format!("new-{number}")),
                    )
                    .unwrap();
                }
                if with_sync {
                    sync(path).unwrap();
                }
            })
            .unwrap();
            file_names(disk.path()).unwrap()
        };
        let synced = change(true);
        assert_eq!(synced.len(), 2 * FILES, "{semantics}: {synced:?}");
        assert!(synced.iter().all(|name| name.starts_with("created-") || name.starts_with("new-")));

        let found = change(false);
        let count = |kind: &str| found.iter().filter(|name| name.starts_with(kind)).count();
        let [created, removed, old, new] = ["created-", "removed-", "old-", "new-"].map(count);
        assert!(
            (1..FILES).contains(&created) && (1..FILES).contains(&removed),
            "{semantics}: {found:?}"
        );
        assert!((1..FILES).contains(&new), "{semantics}: {found:?}");
        assert_eq!(old + new, FILES, "{semantics}: a rename must be atomic");
        // The ext4 journal is cut at some point, and all earlier changes survive.
        let in_order = (0..created).all(|number| found.contains(&format!("created-{number}")));
        assert_eq!(in_order, semantics == DirectorySemantics::Ext4, "{semantics}: {found:?}");
    }
}

#[test]
#[ignore = "needs root: mounts a FUSE file system"]
fn strict_semantics_require_directory_sync_for_new_file() {
    let write = |semantics, sync_directories: bool| {
        let (disk, _directory) = disk_after_power_loss(semantics, Loss::All, 1, |path| {
            let directory = path.join("directory");
            fs::create_dir(&directory).unwrap();
            let mut file = File::create_new(directory.join("file")).unwrap();
            file.write_all(b"synced").unwrap();
            file.sync_all().unwrap();
            if sync_directories {
                sync(&directory).unwrap();
                sync(path).unwrap();
            }
        })
        .unwrap();
        fs::read(disk.path().join("directory/file")).ok()
    };
    assert_eq!(write(DirectorySemantics::Ext4, false).unwrap(), b"synced");
    assert_eq!(write(DirectorySemantics::Strict, false), None);
    assert_eq!(write(DirectorySemantics::Strict, true).unwrap(), b"synced");
}

#[test]
#[ignore = "needs root: mounts a FUSE file system"]
fn file_that_stays_open_cannot_write_after_a_power_loss() {
    let directory = tempfile::tempdir().unwrap();
    let mut disk = Disk::mount(&directory.path().join("disk"), DirectorySemantics::Ext4).unwrap();
    let file = File::create_new(disk.path().join("file")).unwrap();
    disk.restore_power(Loss::All, &mut StdRng::seed_from_u64(0)).unwrap();
    assert!(file.write_all_at(b"late", 0).is_err());
}

#[test]
#[ignore = "needs root: mounts a FUSE file system"]
fn dsync_write_is_durable_and_retried_fsync_does_not_recover_data() {
    let directory = tempfile::tempdir().unwrap();
    let mut disk = Disk::mount(&directory.path().join("disk"), DirectorySemantics::Ext4).unwrap();
    let path = disk.path().join("file");
    let file = File::create_new(&path).unwrap();
    file.write_all_at(&[1; PAGE_BYTES], 0).unwrap();
    file.sync_all().unwrap();

    let dsync_file =
        OpenOptions::new().write(true).custom_flags(libc::O_DSYNC).open(&path).unwrap();
    dsync_file.write_all_at(&[2; 10], 0).unwrap();
    disk.fail_next_sync("file");
    file.write_all_at(&[3; 10], 10).unwrap();
    assert_eq!(file.sync_data().unwrap_err().raw_os_error(), Some(libc::EIO));
    file.sync_all().unwrap();
    assert_eq!(
        fs::read(&path).unwrap()[..20],
        [[2; 10], [3; 10]].concat(),
        "the unsynced data must still be readable"
    );
    drop((file, dsync_file));

    disk.cut_power();
    disk.restore_power(Loss::Pages, &mut StdRng::seed_from_u64(1)).unwrap();
    assert_eq!(fs::read(&path).unwrap()[..20], [[2; 10], [1; 10]].concat());
}

#[allow(unsafe_code, reason = "there is no safe wrapper")]
fn sync_file_range(file: &File) {
    use std::os::fd::AsRawFd;
    let flags = libc::SYNC_FILE_RANGE_WAIT_BEFORE
        | libc::SYNC_FILE_RANGE_WRITE
        | libc::SYNC_FILE_RANGE_WAIT_AFTER;
    // SAFETY: the call takes no pointers.
    let result = unsafe { libc::sync_file_range(file.as_raw_fd(), 0, 0, flags) };
    assert_eq!(result, 0, "{}", std::io::Error::last_os_error());
}

/// After a failed fsync, Linux keeps the data in the page cache and marks it clean, so a restarted
/// process can read it. The process must rewrite that data, or a later power loss would discard
/// data that has already been served.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root: mounts a FUSE file system"]
async fn restart_rewrites_data_left_in_page_cache_by_failed_fsync() {
    let options = Options { power_loss: Some(DirectorySemantics::Ext4), ..Options::new(1) };
    let mut cluster = start_cluster(options).await;
    let client = cluster.client(0);
    client.assert_put("before", "value").await;
    cluster.node(0).simulated_disk().unwrap().fail_next_sync("00000001.wal");
    // Span several pages, because the next append rewrites the last one.
    let value = "v".repeat(5 * PAGE_BYTES);
    assert_ne!(client.put_key("failed", &value).await, Outcome::Acknowledged);
    assert_eq!(cluster.wait_stopped(0).await.unwrap().code(), Some(1));

    cluster.restart(0).await.unwrap();
    let found = client.get_key("failed").await.unwrap();
    assert!(found == Some(value), "the intact record in the page cache must be recovered");
    cluster.lose_power(&[0], Loss::All, &mut StdRng::seed_from_u64(1)).unwrap();
    cluster.restart(0).await.unwrap();
    assert!(
        client.get_key("failed").await.unwrap() == found,
        "a value that was read before the power loss must survive it"
    );
    client.assert_value("before", "value").await;
}

/// Three nodes lose power during bootstrap, under load, during a checkpoint, a collection and a
/// snapshot transfer, and while idle.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root: mounts a FUSE file system"]
async fn acknowledged_writes_survive_power_loss() {
    let injections = [
        (Phase::Bootstrap, Loss::Dirents, FaultTarget::All),
        (Phase::Load, Loss::Sectors, FaultTarget::All),
        (Phase::Checkpoint, Loss::Pages, FaultTarget::All),
        (Phase::Collection, Loss::All, FaultTarget::All),
        (Phase::Snapshot, Loss::Dirents, FaultTarget::One),
        (Phase::Idle, Loss::All, FaultTarget::One),
    ];
    lose_power(&[], &injections).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root: mounts a FUSE file system"]
async fn node_that_unloads_its_state_survives_power_loss() {
    let injections = [
        (Phase::Snapshot, Loss::Dirents, FaultTarget::One),
        (Phase::Snapshot, Loss::All, FaultTarget::All),
        (Phase::Repair, Loss::Dirents, FaultTarget::One),
    ];
    lose_power(&[ONE_STATE_FLAG], &injections).await;
}

async fn lose_power(flags: &[&str], injections: &[(Phase, Loss, FaultTarget)]) {
    let options = Options {
        power_loss: Some(DirectorySemantics::Strict),
        ledger: true,
        ..Options::default()
            .flags(FREQUENT_CHECKPOINT_FLAGS)
            .flags(flags.iter().copied())
            .flags(["--compute-local-program-pool=0"])
    };
    let mut trial = Trial::new(options, seed::rng(0)).unwrap();
    for &(phase, loss, target) in injections {
        let injection = Injection { phase, fault: Fault::Power(loss), target };
        match trial.inject(injection).await {
            Ok(acknowledged) => {
                println!("{injection}: {acknowledged} acknowledged writes survived")
            }
            Err(error) => panic!(
                "{injection}: {error:?}\ndata and logs: {}",
                trial.preserve_data_dir().unwrap().display()
            ),
        }
    }
}
