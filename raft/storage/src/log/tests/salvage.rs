//! Tests that a salvaged log keeps its vote, and either keeps every entry or reports it as lost.

use super::*;
use crate::log::salvage::CheckpointEnd;

const VOTE: VoteV1 = VoteV1 { term: 2, node_id: 3, committed: true };
const LAST: LogIdV1 = LogIdV1 { term: 2, index: 15 };

/// Writes several segments, in which term 2 replaces the entries from index 6. Returns the entries.
async fn write_log() -> (TempDir, Vec<Entry>) {
    let (dir, mut log) = create_log(&uncached_segments(1000));
    log.save_vote(&Vote::new_committed(1, 2)).await.unwrap();
    append(&mut log, entries(0..10, 30)).await;
    log.save_vote(&VOTE.into()).await.unwrap();
    log.truncate_after(Some(log_id(5))).await.unwrap();
    let later = |index| Entry { log_id: LogId::new_term_index(2, index), ..entry(index, 40) };
    for index in (6..16).step_by(2) {
        append(&mut log, [later(index), later(index + 1)]).await;
    }
    let written = read_all(&mut log).await;
    log.sync_metadata();
    (dir, written)
}

fn copy_with_metadata(dir: &TempDir) -> TempDir {
    let copy = copy_log(dir);
    for name in ["log-metadata", "log/.metadata"] {
        fs::copy(dir.path().join(name), copy.path().join(name)).unwrap();
    }
    copy
}

fn open_or_salvage(dir: &TempDir, checkpoint: Option<LogIdV1>) -> io::Result<LogStore> {
    let dir = dir.path().join("log");
    let open = || LogStore::open(&dir, &LogOptions::default(), &Registry::new());
    open().or_else(|_| LogStore::salvage(&dir, CheckpointEnd::At(checkpoint)).and_then(|()| open()))
}

/// Flips a bit in the record that writes `key`, in the newest segment that has it.
fn corrupt_entry(dir: &TempDir, key: &str) {
    for path in wal_files(dir.path()).iter().rev() {
        let mut bytes = fs::read(path).unwrap();
        bytes.truncate(recovery::len_without_trailing_zeros(&bytes));
        if let Some(at) = bytes.windows(key.len()).rposition(|it| it == key.as_bytes()) {
            let file = File::options().write(true).open(path).unwrap();
            return write_exact(&file, &[bytes[at] ^ 1], at as u64).unwrap();
        }
    }
    panic!("no segment has {key}");
}

#[tokio::test]
async fn random_damage_is_harmless_or_reported() {
    let mut rng = StdRng::seed_from_u64(seed());
    let (dir, written) = write_log().await;
    for case in 0..200 {
        let copy = copy_with_metadata(&dir);
        let files = wal_files(copy.path());
        let path = &files[rng.random_range(0..files.len())];
        let mut bytes = fs::read(path).unwrap();
        let at = rng.random_range(0..recovery::len_without_trailing_zeros(&bytes));
        let end = bytes.len().min(at + rng.random_range(1..1000));
        match case % 4 {
            0 => bytes[at] ^= 1 << rng.random_range(0..8),
            1 => bytes[at..end].fill(0),
            2 => bytes.truncate(at),
            _ => bytes.clear(),
        }
        fs::write(path, bytes).unwrap();
        let is_exact = rng.random_bool(0.5) && boot_id().is_some();
        if !is_exact {
            fs::remove_file(copy.path().join("log-metadata")).unwrap();
        }
        let checkpoint = written.get(rng.random_range(0..20)).map(|entry| entry.log_id.into());
        // The result must survive a restart.
        drop(open_or_salvage(&copy, checkpoint).unwrap());
        let mut log = open_default(copy.path()).unwrap();
        assert!(log.last_purged_log_id().map(Into::into) <= checkpoint, "case {case}");
        if let Some(lost) = log.lost_entries() {
            assert!(lost.last == LAST || !is_exact && lost.last > LAST, "case {case}: {lost}");
            assert!(log.current_vote().get().term > VOTE.term, "case {case}");
        } else {
            assert_eq!(log.last_log_id(), Some(LAST), "case {case}");
            assert_eq!(log.current_vote().get(), VOTE, "case {case}");
        }
        // The log may revert to that of term 1, but must never mix the two.
        let kept = read_all(&mut log).await;
        let is_outdated = log.last_log_id().is_none_or(|last| last.term == 1);
        assert!(is_outdated || kept.iter().all(|entry| written.contains(entry)), "case {case}");
    }
}

/// The entries 10 and 11 share a frame. A log without metadata is one that release 0.3.0 wrote.
#[tokio::test]
async fn damage_that_the_checkpoint_covers_loses_nothing() {
    let (dir, written) = write_log().await;
    for copy in [copy_with_metadata(&dir), copy_log(&dir)] {
        corrupt_entry(&copy, "k10");
        let mut log = open_or_salvage(&copy, Some(written[10].log_id.into())).unwrap();
        assert_eq!((log.lost_entries(), log.current_vote().get()), (None, VOTE));
        assert_eq!(read_all(&mut log).await, written[11..]);
    }
}

#[tokio::test]
async fn loss_and_damaged_segments_remain_until_the_log_is_refilled() {
    let (dir, written) = write_log().await;
    let damaged_files = wal_files(dir.path());
    corrupt_entry(&dir, "k12");
    append(&mut open_or_salvage(&dir, None).unwrap(), &written[12..14]).await;
    let error = open_or_salvage(&copy_log(&dir), None).err().unwrap();
    assert!(error.to_string().contains("no intact copy of the vote"), "{error}");

    corrupt_entry(&dir, "k11");
    let mut log = open_or_salvage(&dir, None).unwrap();
    assert_eq!(log.lost_entries(), Some(LostEntries { first_index: 11, last: LAST }));
    assert!(damaged_files.iter().all(|path| path.exists()));
    append(&mut log, &written[11..]).await;
    drop(log);
    let mut log = open_default(dir.path()).unwrap();
    log.remove_damaged_segments(|| Ok(())).unwrap();
    assert_eq!((wal_files(dir.path()).len(), read_all(&mut log).await), (1, written));
}

#[tokio::test]
async fn ignores_metadata_of_a_log_that_an_earlier_release_replaced() {
    let (old, _) = write_log().await;
    let new = copy_log(&create_log(&LogOptions::default()).0);
    fs::copy(old.path().join("log-metadata"), new.path().join("log-metadata")).unwrap();
    assert!(open_default(new.path()).unwrap().is_empty());
}

#[tokio::test]
async fn detects_loss_of_entries_that_an_earlier_release_appended() {
    let (dir, _) = write_log().await;
    let outdated = copy_with_metadata(&dir);
    let mut log = open_default(dir.path()).unwrap();
    append(&mut log, [Entry { log_id: LogId::new_term_index(2, 16), ..entry(16, 40) }]).await;
    drop(log);
    for name in ["log-metadata", "log/.metadata"] {
        fs::copy(outdated.path().join(name), dir.path().join(name)).unwrap();
    }
    corrupt_entry(&dir, "k16");
    assert!(open_or_salvage(&dir, None).unwrap().lost_entries().is_some());
}
