//! A disk that loses its power: that it takes what was not synced, in each mode, and that a cluster on such disks
//! loses nothing. `chaos power-loss --help` tells of the long run.

use std::collections::BTreeSet;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;

use anyhow::Result;
use hearth_testing::fault_injection::{BUSY_CHECKPOINTS, Fault, Injection, Moment, Target, Trial};
use hearth_testing::http::Outcome;
use hearth_testing::power_loss::Disk;
use hearth_testing::power_loss::rules::{Loss, Names};
use hearth_testing::{Cluster, Options, seed};
use rand::SeedableRng;
use rand::rngs::StdRng;
use tempfile::TempDir;

const PAGE: usize = 4096;
const SECTOR: usize = 512;
const FILES: usize = 32;

/// Runs `work` on a new disk, takes its power, and gives the disk.
fn after_loss(names: Names, loss: Loss, seed: u64, work: impl FnOnce(&Path)) -> Result<(Disk, TempDir)> {
    let directory = tempfile::tempdir()?;
    let mut disk = Disk::mount(&directory.path().join("disk"), names)?;
    work(disk.path());
    disk.cut();
    disk.restore(loss, &mut StdRng::seed_from_u64(seed))?;
    Ok((disk, directory))
}

fn sync(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}

fn names(path: &Path) -> io::Result<BTreeSet<String>> {
    fs::read_dir(path)?.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned())).collect()
}

#[test]
#[ignore = "needs root: mounts a FUSE file system"]
fn data_that_was_not_synced_is_lost_whole_or_in_parts() {
    for loss in [Loss::All, Loss::Pages, Loss::Sectors] {
        let overwrite = |with_sync: bool| {
            let (disk, _directory) = after_loss(Names::Ext4, loss, 7, |path| {
                let mut file = File::create_new(path.join("file")).unwrap();
                file.write_all(&[1; 32 * PAGE]).unwrap();
                file.sync_all().unwrap();
                file.write_all_at(&[2; 32 * PAGE], 0).unwrap();
                if with_sync {
                    file.sync_data().unwrap();
                } else {
                    // Begins to write, waits for that, and promises nothing.
                    sync_file_range(&file);
                }
            })
            .unwrap();
            fs::read(disk.path().join("file")).unwrap()
        };
        assert!(overwrite(true).iter().all(|byte| *byte == 2), "{loss}: it was synced");

        let found = overwrite(false);
        assert_eq!(found, overwrite(false), "{loss}: another result with the same seed");
        let mixed = |part: usize| found.chunks(part).any(|part| part.contains(&1) && part.contains(&2));
        let expected = match loss {
            Loss::All => (false, false, false),
            Loss::Pages => (true, false, false),
            Loss::Sectors | Loss::Names => (true, true, false),
        };
        assert_eq!((mixed(found.len()), mixed(PAGE), mixed(SECTOR)), expected, "{loss}");
        assert!(found.contains(&1), "{loss}: nothing is lost");
    }
}

#[test]
#[ignore = "needs root: mounts a FUSE file system"]
fn names_that_were_not_synced_are_lost_as_the_rules_allow() {
    for rules in [Names::Ext4, Names::Strict] {
        let change = |with_sync: bool| {
            let (disk, _directory) = after_loss(rules, Loss::Names, 7, |path| {
                for number in 0..FILES {
                    fs::write(path.join(format!("removed-{number}")), "").unwrap();
                    fs::write(path.join(format!("old-{number}")), "").unwrap();
                }
                sync(path).unwrap();
                for number in 0..FILES {
                    fs::write(path.join(format!("created-{number}")), "").unwrap();
                    fs::remove_file(path.join(format!("removed-{number}"))).unwrap();
                    fs::rename(path.join(format!("old-{number}")), path.join(format!("new-{number}")))
                        .unwrap();
                }
                if with_sync {
                    sync(path).unwrap();
                }
            })
            .unwrap();
            names(disk.path()).unwrap()
        };
        let synced = change(true);
        assert_eq!(synced.len(), 2 * FILES, "{rules}: {synced:?}");
        assert!(synced.iter().all(|name| name.starts_with("created-") || name.starts_with("new-")));

        let found = change(false);
        let count = |kind: &str| found.iter().filter(|name| name.starts_with(kind)).count();
        let [created, removed, old, new] = ["created-", "removed-", "old-", "new-"].map(count);
        assert!((1..FILES).contains(&created) && (1..FILES).contains(&removed), "{rules}: {found:?}");
        assert!((1..FILES).contains(&new), "{rules}: {found:?}");
        assert_eq!(old + new, FILES, "{rules}: a rename is all or nothing");
        // The journal of ext4 ends somewhere, and what comes before is there.
        let in_order = (0..created).all(|number| found.contains(&format!("created-{number}")));
        assert_eq!(in_order, rules == Names::Ext4, "{rules}: {found:?}");
    }
}

#[test]
#[ignore = "needs root: mounts a FUSE file system"]
fn the_name_of_a_synced_file_needs_a_sync_of_its_directory_where_rules_are_strict() {
    let write = |rules, also_directories: bool| {
        let (disk, _directory) = after_loss(rules, Loss::All, 1, |path| {
            let directory = path.join("directory");
            fs::create_dir(&directory).unwrap();
            let mut file = File::create_new(directory.join("file")).unwrap();
            file.write_all(b"synced").unwrap();
            file.sync_all().unwrap();
            if also_directories {
                sync(&directory).unwrap();
                sync(path).unwrap();
            }
        })
        .unwrap();
        fs::read(disk.path().join("directory/file")).ok()
    };
    assert_eq!(write(Names::Ext4, false).unwrap(), b"synced");
    assert_eq!(write(Names::Strict, false), None);
    assert_eq!(write(Names::Strict, true).unwrap(), b"synced");
}

#[test]
#[ignore = "needs root: mounts a FUSE file system"]
fn a_write_with_o_dsync_is_durable_and_a_failed_fsync_is_not_made_good_by_the_next() {
    let directory = tempfile::tempdir().unwrap();
    let mut disk = Disk::mount(&directory.path().join("disk"), Names::Ext4).unwrap();
    let path = disk.path().join("file");
    let file = File::create_new(&path).unwrap();
    file.write_all_at(&[1; PAGE], 0).unwrap();
    file.sync_all().unwrap();

    let through = OpenOptions::new().write(true).custom_flags(libc::O_DSYNC).open(&path).unwrap();
    through.write_all_at(&[2; 10], 0).unwrap();
    disk.fail_next_sync("file");
    file.write_all_at(&[3; 10], 10).unwrap();
    assert_eq!(file.sync_data().unwrap_err().raw_os_error(), Some(libc::EIO));
    file.sync_all().unwrap();
    assert_eq!(fs::read(&path).unwrap()[..20], [[2; 10], [3; 10]].concat(), "it can still be read");
    drop((file, through));

    disk.cut();
    disk.restore(Loss::Pages, &mut StdRng::seed_from_u64(1)).unwrap();
    assert_eq!(fs::read(&path).unwrap()[..20], [[2; 10], [1; 10]].concat());
}

#[allow(unsafe_code, reason = "there is no safe wrapper")]
fn sync_file_range(file: &File) {
    use std::os::fd::AsRawFd;
    let flags =
        libc::SYNC_FILE_RANGE_WAIT_BEFORE | libc::SYNC_FILE_RANGE_WRITE | libc::SYNC_FILE_RANGE_WAIT_AFTER;
    // SAFETY: it takes numbers only.
    let result = unsafe { libc::sync_file_range(file.as_raw_fd(), 0, 0, flags) };
    assert_eq!(result, 0, "{}", std::io::Error::last_os_error());
}

/// Linux keeps what an fsync could not write, calls it clean, and a process that starts reads it. It must write that
/// again, else a later power loss takes what was read from there.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root: mounts a FUSE file system"]
async fn what_a_failed_fsync_left_in_the_page_cache_is_written_by_the_next_start() {
    let options = Options { nodes: 1, power_loss: Some(Names::Ext4), ..Options::default() };
    let mut cluster = Cluster::start(options).await.unwrap();
    let client = cluster.node(0).client.clone();
    assert_eq!(client.put_key("before", "value").await, Outcome::Acknowledged);
    cluster.node(0).disk.as_ref().unwrap().fail_next_sync("00000001.wal");
    // Several pages: what is written next writes the last of them again.
    let value = "v".repeat(5 * PAGE);
    assert_ne!(client.put_key("failed", &value).await, Outcome::Acknowledged);
    assert_eq!(cluster.wait_stopped(0).await.unwrap().code(), Some(1));

    cluster.restart(0).await.unwrap();
    let found = client.key("failed").await.unwrap();
    assert!(found == Some(value), "it was in the page cache, and nothing contradicts it");
    cluster.lose_power(&[0], Loss::All, &mut StdRng::seed_from_u64(1)).unwrap();
    cluster.restart(0).await.unwrap();
    assert!(client.key("failed").await.unwrap() == found, "it was read before the power loss");
    assert_eq!(client.key("before").await.unwrap().as_deref(), Some("value"));
}

/// Three nodes lose their power at their very first start, under load, during a checkpoint and at rest.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root: mounts a FUSE file system"]
async fn a_cluster_that_loses_its_power_loses_nothing_that_it_acknowledged() {
    let flags = BUSY_CHECKPOINTS.map(String::from).to_vec();
    let options = Options { flags, power_loss: Some(Names::Strict), ..Options::default() };
    let mut trial = Trial::new(options, seed::random(0)).unwrap();
    for (moment, loss, target) in [
        (Moment::Founding, Loss::Names, Target::All),
        (Moment::Load, Loss::Sectors, Target::All),
        (Moment::Checkpoint, Loss::Pages, Target::All),
        (Moment::Rest, Loss::All, Target::One),
    ] {
        let injection = Injection { moment, fault: Fault::Power(loss), target };
        match trial.inject(injection).await {
            Ok(acknowledged) => println!("{injection}: {acknowledged} acknowledged writes are there"),
            Err(error) => panic!("{injection}: {error:?}\nleft in {}", trial.keep().unwrap().display()),
        }
    }
}
