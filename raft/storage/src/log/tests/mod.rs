//! Tests what openraft's conformance suite, which `hearthdb-raft` runs, omits: group commit and
//! restarts.

mod damage;
#[cfg(target_os = "linux")]
mod page_cache;
mod salvage;

use std::fs;
use std::ops::Range;
use std::path::PathBuf;

use hearthdb_state::command::Command;
use hearthdb_state::command::op::Op;
use openraft::EntryPayload;
use openraft::type_config::TypeConfigExt;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tempfile::TempDir;

use super::*;
use crate::testing::seed::seed;

/// Opens the log in `dir/log`, creating it if necessary.
fn open_log(dir: &Path, options: &LogOptions) -> io::Result<LogStore> {
    let dir = dir.join("log");
    fs::create_dir_all(&dir)?;
    LogStore::create(&dir)?;
    LogStore::open(&dir, options, &Registry::new())
}

fn open_default(dir: &Path) -> io::Result<LogStore> {
    open_log(dir, &LogOptions::default())
}

fn create_log(options: &LogOptions) -> (TempDir, LogStore) {
    let dir = TempDir::new().unwrap();
    let log = open_log(dir.path(), options).unwrap();
    (dir, log)
}

/// Returns options with small segments and no cache, so that entries are read from disk.
fn uncached_segments(segment_bytes: u64) -> LogOptions {
    LogOptions { segment_bytes, cache_bytes_max: 0, ..LogOptions::default() }
}

/// Returns the ID of an entry of the first term.
fn log_id(index: u64) -> LogId {
    LogId::new_term_index(1, index)
}

async fn read_all(log: &mut LogStore) -> Vec<Entry> {
    log.try_get_log_entries(..).await.unwrap()
}

/// Waits until the writer has finished the accounting and segment deletion for all earlier
/// operations. The writer does this after notifying a group's waiters and before writing the next
/// group. Two votes are needed because the first may join the same group.
async fn wait_for_writer(log: &mut LogStore) {
    for _ in 0..2 {
        log.save_vote(&Vote::new(2, 2)).await.unwrap();
    }
}

fn put_entry(index: u64, value: Vec<u8>) -> Entry {
    let op = Op::put(format!("k{index}"), value);
    Entry {
        log_id: log_id(index),
        payload: EntryPayload::Normal(Command::encode(&op).unwrap().into()),
    }
}

fn entry(index: u64, value_bytes: usize) -> Entry {
    put_entry(index, vec![b'x'; value_bytes])
}

/// Like [`entry`], with a value of zeros.
fn zero_filled_entry(index: u64, value_bytes: usize) -> Entry {
    put_entry(index, vec![0; value_bytes])
}

fn entries(indexes: Range<u64>, value_bytes: usize) -> Vec<Entry> {
    indexes.map(|index| entry(index, value_bytes)).collect()
}

/// Appends `entries` and waits until they are durable.
async fn append(log: &mut LogStore, entries: impl Into<Vec<Entry>>) {
    let (done, synced) = TypeConfig::oneshot();
    log.append(entries.into(), IOFlushed::signal(done)).await.unwrap();
    synced.await.unwrap().unwrap();
}

#[tokio::test]
async fn log_keeps_only_entries_that_continue_a_checkpoint() {
    // The log has the entries 0 to 9 of term 1.
    for (term, index, last) in [(1, 4, (1, 9)), (2, 4, (2, 4)), (1, 20, (1, 20))] {
        let (dir, mut log) = create_log(&LogOptions::default());
        append(&mut log, entries(0..10, 100)).await;
        log.save_vote(&Vote::new(3, 2)).await.unwrap();
        log.continue_from(LogId::new_term_index(term, index)).await.unwrap();
        drop(log);
        let mut log = open_default(dir.path()).unwrap();
        assert_eq!(
            log.get_log_state().await.unwrap().last_log_id,
            Some(LogId::new_term_index(last.0, last.1))
        );
        assert_eq!(log.read_vote().await.unwrap(), Some(Vote::new(3, 2)));
    }
}

#[tokio::test]
async fn scrub_accepts_a_log_that_is_being_written() {
    let options = LogOptions { segment_bytes: 16 << 10, ..LogOptions::default() };
    let (_dir, mut log) = create_log(&options);
    let scrubbed = log.clone();
    let (stop, stopped) = std::sync::mpsc::channel::<()>();
    let scrub = std::thread::spawn(move || {
        while stopped.try_recv() == Err(std::sync::mpsc::TryRecvError::Empty) {
            assert_eq!(scrubbed.scrub(|| ()).unwrap(), None);
        }
    });
    for index in 0..200 {
        append(&mut log, [entry(index, 1500)]).await;
        if index % 30 == 29 {
            log.purge(log_id(index - 10)).await.unwrap();
        }
    }
    drop(stop);
    scrub.join().unwrap();
}

#[tokio::test]
async fn entries_vote_and_committed_survive_restart() {
    let (dir, mut log) = create_log(&LogOptions::default());
    append(&mut log, entries(0..10, 100)).await;
    log.save_committed(Some(log_id(7))).await.unwrap();
    log.save_vote(&Vote::new_committed(3, 2)).await.unwrap();
    drop(log);

    let mut log = open_default(dir.path()).unwrap();
    assert_eq!(read_all(&mut log).await, entries(0..10, 100));
    assert_eq!(log.read_vote().await.unwrap(), Some(Vote::new_committed(3, 2)));
    assert_eq!(Vote::from(log.current_vote().get()), Vote::new_committed(3, 2));
    assert_eq!(log.read_committed().await.unwrap(), Some(log_id(7)));
}

/// Appends that arrive while an fdatasync is in flight share the next one.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn waiting_appends_share_one_fsync() {
    let (_dir, mut log) = create_log(&LogOptions::default());
    let appends = 500;
    let mut waiters = Vec::new();
    for index in 0..appends {
        let (done, synced) = TypeConfig::oneshot();
        log.append([entry(index, 100)], IOFlushed::signal(done)).await.unwrap();
        waiters.push(synced);
    }
    for waiter in waiters {
        waiter.await.unwrap().unwrap();
    }
    let fsyncs = log.synced_group_count();
    assert!((1..appends / 2).contains(&fsyncs), "{fsyncs} fsyncs for {appends} appends");
}

#[tokio::test]
async fn read_is_size_limited_but_never_empty() {
    let options = LogOptions { read_bytes_max: 2500, ..LogOptions::default() };
    let (_dir, mut log) = create_log(&options);
    append(&mut log, [entry(0, 5000), entry(1, 1000), entry(2, 1000), entry(3, 1000)]).await;
    let lens = [(0, 1), (1, 2), (3, 1)];
    for (start, expected) in lens {
        assert_eq!(
            log.limited_get_log_entries(start, 4).await.unwrap().len(),
            expected,
            "from {start}"
        );
    }
}

/// Purging reclaims disk space and keeps the entries after the purge index.
#[tokio::test]
async fn purged_files_are_removed() {
    let options = uncached_segments(64 << 10);
    let (dir, mut log) = create_log(&options);
    for index in (0..5000).step_by(50) {
        append(&mut log, entries(index..index + 50, 1000)).await;
    }
    wait_for_writer(&mut log).await;
    let before = log.disk_bytes();
    assert_eq!(log.purge_index_for_size(before), 0);
    assert_eq!(log.purge_index_for_size(0), 4999);
    // Exactly the newest entries that fit are retained, even within a segment.
    assert_eq!(log.purge_index_for_size(11_500), 4989);
    // The newest segment is preallocated and is never deleted.
    let purge_index = log.purge_index_for_size(2500 * 1100);
    assert!((2400..2600).contains(&purge_index), "{purge_index}");
    log.purge(log_id(purge_index)).await.unwrap();
    wait_for_writer(&mut log).await;
    assert!(
        (before / 4..before / 3 * 2).contains(&log.disk_bytes()),
        "{} of {before}",
        log.disk_bytes()
    );
    log.purge(log_id(4900)).await.unwrap();
    append(&mut log, [entry(5000, 10)]).await;
    wait_for_writer(&mut log).await;
    assert!(log.disk_bytes() < before / 2, "{} of {before} bytes left", log.disk_bytes());
    let file_count = wal_files(dir.path()).len();
    assert!(file_count <= 4, "{file_count} files");
    drop(log);

    let mut log = open_log(dir.path(), &options).unwrap();
    let state = log.get_log_state().await.unwrap();
    assert_eq!(state.last_purged_log_id, Some(log_id(4900)));
    let expected = [entries(4901..5000, 1000), vec![entry(5000, 10)]].concat();
    assert_eq!(read_all(&mut log).await, expected);
}

/// A crash may undo the deletion of any subset of the purged segments.
#[tokio::test]
async fn reappearing_purged_segment_is_removed_again() {
    let options = uncached_segments(8 << 10);
    let (dir, mut log) = create_log(&options);
    for index in 0..60 {
        append(&mut log, [entry(index, 1000)]).await;
    }
    let before = copy_log(&dir);
    log.purge(log_id(50)).await.unwrap();
    append(&mut log, [entry(60, 1000)]).await;
    drop(log);
    let remaining = wal_files(dir.path());
    let mut removed = wal_files(before.path());
    removed.retain(|path| !dir.path().join("log").join(path.file_name().unwrap()).exists());
    assert!(removed.len() >= 3, "{removed:?}");
    // Restore segments with and without a gap after them.
    for (restored, is_kept) in
        [(&removed[..1], false), (&removed[removed.len() - 1..], true), (&removed[..], true)]
    {
        let copy = copy_log(&dir);
        for path in restored {
            fs::copy(path, copy.path().join("log").join(path.file_name().unwrap())).unwrap();
        }
        let mut log = open_log(copy.path(), &options).unwrap();
        assert_eq!(read_all(&mut log).await, entries(51..61, 1000));
        log.remove_damaged_segments(|| Ok(())).unwrap();
        assert_eq!(
            wal_files(copy.path()).len(),
            remaining.len() + if is_kept { restored.len() } else { 0 }
        );
        // Segments that recovery kept are deleted by the next purge.
        log.purge(log_id(51)).await.unwrap();
        wait_for_writer(&mut log).await;
        assert!(wal_files(copy.path()).len() <= remaining.len() + 1);
    }
}

/// Applies random operations and compares the log with a model, including after a clean restart and
/// after a kill. Segments and the cache are small, so most entries are read from disk.
#[tokio::test]
async fn log_matches_model_under_random_operations() {
    let mut rng = StdRng::seed_from_u64(seed());
    let mut random = |below: u64| rng.random_range(0..below);
    let options =
        LogOptions { segment_bytes: 6 << 10, cache_bytes_max: 3000, read_bytes_max: 4000 };
    let (dir, mut log) = create_log(&options);
    // The model.
    let (mut entries, mut purged, mut vote): (Vec<Entry>, Option<u64>, Option<Vote>) =
        (Vec::new(), None, None);
    for step in 0..600 {
        let first = purged.map_or(0, |index: u64| index + 1);
        let next = first + entries.len() as u64;
        match random(20) {
            0 => {
                let keep = random(entries.len() as u64 + 1);
                let last = (first + keep).checked_sub(1);
                log.truncate_after(last.map(log_id)).await.unwrap();
                entries.truncate(usize::try_from(keep).unwrap());
            }
            1 => {
                // Sometimes purge past the end, as installing a snapshot does.
                let upto = first + random(entries.len() as u64 + 3);
                log.purge(log_id(upto)).await.unwrap();
                let purged_count = usize::try_from(upto + 1 - first).unwrap().min(entries.len());
                entries.drain(..purged_count);
                purged = Some(upto);
            }
            2 => {
                let new = Vote::new(step, random(3));
                log.save_vote(&new).await.unwrap();
                vote = Some(new);
            }
            3 => {
                // Simulate a kill. Only durable data is guaranteed to survive.
                let last_vote = Vote::new(step, 9);
                // Save twice: once the second save returns, segments purged before the first have
                // been deleted.
                log.save_vote(&last_vote).await.unwrap();
                log.save_vote(&last_vote).await.unwrap();
                vote = Some(last_vote);
                let copy = copy_log(&dir);
                let mut copied = open_log(copy.path(), &options).unwrap();
                assert!(read_all(&mut copied).await == entries, "step {step}");
                assert_eq!(copied.read_vote().await.unwrap(), vote, "step {step}");
                drop(log);
                log = open_log(dir.path(), &options).unwrap();
            }
            _ => {
                let new_entries: Vec<Entry> = (0..1 + random(4))
                    .map(|at| {
                        let bytes = usize::try_from(random(1500)).unwrap();
                        let fill = if random(2) == 0 { 0 } else { b'x' };
                        put_entry(next + at, vec![fill; bytes])
                    })
                    .collect();
                entries.extend(new_entries.clone());
                if random(3) == 0 {
                    append(&mut log, new_entries).await;
                } else {
                    log.append(new_entries, IOFlushed::noop()).await.unwrap();
                }
            }
        }
        let state = log.get_log_state().await.unwrap();
        assert_eq!(state.last_purged_log_id.map(|id| id.index), purged, "step {step}");
        let last = entries.last().map(|entry| entry.log_id.index).or(purged);
        assert_eq!(state.last_log_id.map(|id| id.index), last, "step {step}");
        assert_eq!(log.read_vote().await.unwrap(), vote, "step {step}");
        if step % 10 == 0 {
            assert!(read_all(&mut log).await == entries, "step {step}");
            if let Some(first) = entries.first() {
                let from = first.log_id.index + random(entries.len() as u64);
                let read = log.limited_get_log_entries(from, u64::MAX).await.unwrap();
                assert!(
                    !read.is_empty()
                        && entries[usize::try_from(from - first.log_id.index).unwrap()..]
                            .starts_with(&read)
                );
            }
        }
    }
}

/// Returns the offset just past the last written byte of the oldest segment.
fn written_len(dir: &Path) -> usize {
    let bytes = fs::read(oldest_wal_file(dir)).unwrap();
    recovery::len_without_trailing_zeros(&bytes)
}

/// Copies the log in `dir`, which may be open, without its metadata. Its last write may then count
/// as torn.
fn copy_log(dir: &TempDir) -> TempDir {
    let copy = TempDir::new().unwrap();
    fs::create_dir(copy.path().join("log")).unwrap();
    for path in wal_files(dir.path()).into_iter().chain([dir.path().join("log-newest")]) {
        fs::copy(&path, copy.path().join(path.strip_prefix(dir.path()).unwrap())).unwrap();
    }
    copy
}

fn wal_files(dir: &Path) -> Vec<PathBuf> {
    segment::list_files(&dir.join("log")).unwrap().into_values().collect()
}

/// Returns the path of the oldest segment.
fn oldest_wal_file(dir: &Path) -> PathBuf {
    wal_files(dir).swap_remove(0)
}

/// A snapshot install, which bypasses the log, may follow. See [`LogStore::truncate_after`].
#[tokio::test]
async fn truncation_is_durable() {
    let (dir, mut log) = create_log(&LogOptions::default());
    append(&mut log, entries(0..6, 20)).await;
    log.truncate_after(Some(log_id(2))).await.unwrap();
    let copy = copy_log(&dir);
    let mut log = open_default(copy.path()).unwrap();
    assert_eq!(log.get_log_state().await.unwrap().last_log_id, Some(log_id(2)));
}

/// The marker may only lag by data that has not been reported durable.
#[tokio::test]
async fn marker_is_updated_before_new_segment_is_reported_durable() {
    let options = LogOptions { segment_bytes: 8 << 10, ..LogOptions::default() };
    let (dir, mut log) = create_log(&options);
    let mut previous_copy = copy_log(&dir);
    let mut segment_count = 1;
    for index in 0..40 {
        append(&mut log, [entry(index, 1000)]).await;
        let newest = SegmentMarker::read(&dir.path().join("log-newest")).unwrap().unwrap().segment;
        assert_eq!(
            Some(&newest),
            segment::list_files(&dir.path().join("log")).unwrap().keys().next_back()
        );
        if newest > segment_count {
            // Simulate crashes at several points before the marker is updated. A complete frame is
            // kept and an incomplete one is discarded.
            let new = segment::path(&dir.path().join("log"), newest);
            let bytes = fs::read(&new).unwrap();
            let written = recovery::len_without_trailing_zeros(&bytes);
            for (len, complete) in [(0, false), (20, false), (600, false), (written, true)] {
                let copy = copy_log(&dir);
                fs::copy(previous_copy.path().join("log-newest"), copy.path().join("log-newest"))
                    .unwrap();
                fs::write(segment::path(&copy.path().join("log"), newest), &bytes[..len]).unwrap();
                let mut log = open_log(copy.path(), &options).unwrap();
                let found = read_all(&mut log).await.len() as u64;
                assert_eq!(found, index + u64::from(complete), "{len} bytes of file {newest}");
                append(&mut log, [entry(found, 1000)]).await;
            }
            segment_count = newest;
        }
        previous_copy = copy_log(&dir);
    }
    assert!(segment_count > 3);
}
