//! Tests that recovery discards torn writes, and that it reports corrupt or missing data without
//! modifying any file.

use hearthdb_io::storage_error::is_corruption;

use super::*;

/// Only a torn tail is discarded. A flipped bit anywhere, including in the preallocated zeros, is
/// detected when the log is opened, and the file is left unchanged.
#[tokio::test]
#[ignore = "slow: flips every bit in turn"]
async fn bit_flip_is_never_mistaken_for_torn_write() {
    let (dir, mut log) = create_log(&LogOptions::default());
    log.save_vote(&Vote::new_committed(1, 2)).await.unwrap();
    for index in 0..6 {
        append(&mut log, [entry(index, 20)]).await;
    }
    // Longer than a sector.
    append(&mut log, [zero_filled_entry(6, 700)]).await;
    let dir = copy_log(&dir);
    let file = oldest_wal_file(dir.path());
    let mut good = fs::read(&file).unwrap();
    let used = good.iter().rposition(|byte| *byte != 0).unwrap();
    good.truncate((used / 512 + 3) * 512);
    for at in 0..good.len() {
        // Past the end of the log, flip only one bit per byte.
        let bits = if at <= used { 0..8 } else { at % 8..at % 8 + 1 };
        for bit in bits {
            let mut damaged = good.clone();
            damaged[at] ^= 1 << bit;
            fs::write(&file, &damaged).unwrap();
            let opened = open_default(dir.path());
            let error = opened.err().unwrap_or_else(|| panic!("bit {bit} of byte {at} of {used}"));
            assert!(is_corruption(&error), "{error}");
            assert!(error.to_string().contains("at offset"), "{error}");
            assert_eq!(fs::read(&file).unwrap(), damaged);
        }
    }
    fs::write(&file, &good).unwrap();
    let mut log = open_default(dir.path()).unwrap();
    assert_eq!(read_all(&mut log).await.len(), 7);
}

/// If the file ends in the middle of the last write, recovery discards that write and nothing else.
#[tokio::test]
async fn discards_truncated_last_frame() {
    let (dir, mut log) = create_log(&LogOptions::default());
    append(&mut log, [entry(0, 20), entry(1, 20)]).await;
    let before = written_len(dir.path());
    append(&mut log, [zero_filled_entry(2, 1200)]).await;
    let after = written_len(dir.path());
    drop(log);
    let good = fs::read(oldest_wal_file(dir.path())).unwrap();
    for len in (before..after).step_by(5) {
        let copy = copy_log(&dir);
        fs::write(oldest_wal_file(copy.path()), &good[..len]).unwrap();
        let mut log = open_default(copy.path()).unwrap();
        assert_eq!(read_all(&mut log).await.len(), 2, "truncated at {len}");
        append(&mut log, [entry(2, 20)]).await;
        drop(log);
        let mut log = open_default(copy.path()).unwrap();
        assert_eq!(read_all(&mut log).await.len(), 3, "truncated at {len}");
    }
}

/// If any subset of the last write's sectors is missing, the write is discarded as torn. If another
/// frame follows, the write was durable, so the missing sectors are corruption.
#[tokio::test]
async fn missing_sectors_are_torn_write_or_corruption() {
    let (dir, mut log) = create_log(&LogOptions::default());
    append(&mut log, [entry(0, 20), entry(1, 300)]).await;
    let start = written_len(dir.path());
    append(&mut log, [zero_filled_entry(2, 1000), entry(3, 900), zero_filled_entry(4, 600)]).await;
    let end = written_len(dir.path());
    let last = copy_log(&dir);
    append(&mut log, [entry(5, 20)]).await;
    drop(log);
    let sectors: Vec<(usize, usize)> = (start / 512..=(end - 1) / 512)
        .map(|sector| (start.max(sector * 512), end.min((sector + 1) * 512)))
        .collect();
    assert!((5..9).contains(&sectors.len()), "{sectors:?}");
    for missing in 1..1u32 << sectors.len() {
        for (source, torn) in [(&last, true), (&dir, false)] {
            let copy = copy_log(source);
            let file = oldest_wal_file(copy.path());
            let mut bytes = fs::read(&file).unwrap();
            for (number, (from, to)) in sectors.iter().enumerate() {
                if missing & 1 << number != 0 {
                    bytes[*from..*to].fill(0);
                }
            }
            fs::write(&file, &bytes).unwrap();
            let opened_log = open_default(copy.path());
            if torn {
                let mut log =
                    opened_log.unwrap_or_else(|error| panic!("without {missing:b}: {error}"));
                assert_eq!(read_all(&mut log).await.len(), 2, "without {missing:b}");
                assert_eq!(written_len(copy.path()), start, "the torn frame was not fully erased");
                append(&mut log, [entry(2, 20)]).await;
            } else {
                let error = opened_log
                    .err()
                    .unwrap_or_else(|| panic!("without {missing:b}: corruption not detected"));
                assert!(is_corruption(&error), "{error}");
                assert_eq!(fs::read(&file).unwrap(), bytes);
            }
        }
    }
}

/// Once the log has been reopened, its last write is known to be durable.
#[tokio::test]
async fn recovered_frame_is_never_treated_as_torn_later() {
    let (dir, mut log) = create_log(&LogOptions::default());
    append(&mut log, [entry(0, 20)]).await;
    let start = written_len(dir.path());
    append(&mut log, [entry(1, 20)]).await;
    drop(log);
    drop(open_default(dir.path()).unwrap());
    let file = oldest_wal_file(dir.path());
    let mut bytes = fs::read(&file).unwrap();
    bytes[start..].fill(0);
    fs::write(&file, bytes).unwrap();
    let error = open_default(dir.path()).err().unwrap().to_string();
    assert!(error.contains("the log ends here, expected at least"), "{error}");
}

type CorruptFn<'a> = &'a dyn Fn(&Path);

/// A segment that is missing, or shorter than its known length, is detected, and no file is
/// modified.
#[tokio::test]
async fn detects_missing_files() {
    let options = uncached_segments(16 << 10);
    let (dir, mut log) = create_log(&options);
    for index in 0..60 {
        append(&mut log, [entry(index, 1000)]).await;
    }
    let live = copy_log(&dir);
    drop(log);
    let files = wal_files(dir.path());
    assert!(files.len() >= 4, "{files:?}");
    let open = |dir: &TempDir| LogStore::open(&dir.path().join("log"), &options, &Registry::new());
    // After a clean shutdown, and after a kill.
    for source in [&dir, &live] {
        for removed in 0..files.len() {
            let copy = copy_log(source);
            let file = wal_files(copy.path()).swap_remove(removed);
            fs::remove_file(&file).unwrap();
            let remaining = wal_files(copy.path());
            assert!(open(&copy).is_err(), "without {file:?}");
            assert_eq!(wal_files(copy.path()), remaining, "a file was created or removed");
        }
        let newest = files.len() - 1;
        let cases: [(&str, CorruptFn<'_>, &str); 4] = [
            (
                "the newest file is empty",
                &|dir| fs::write(&wal_files(dir)[newest], "").unwrap(),
                "ends at offset 0",
            ),
            (
                "no file",
                &|dir| wal_files(dir).iter().for_each(|file| fs::remove_file(file).unwrap()),
                "no segment files",
            ),
            (
                "no marker",
                &|dir| fs::remove_file(dir.join("log-newest")).unwrap(),
                "log-newest is missing",
            ),
            (
                "no directory",
                &|dir| fs::remove_dir_all(dir.join("log")).unwrap(),
                "the directory is missing",
            ),
        ];
        for (case, damage, message) in cases {
            let copy = copy_log(source);
            damage(copy.path());
            let error = open(&copy).err();
            let error = error.unwrap_or_else(|| panic!("{case}: not detected"));
            assert!(error.to_string().contains(message), "{case}: {error}");
            assert!(is_corruption(&error), "{error}");
        }
        open(&copy_log(source)).unwrap();
    }
}
