use std::collections::BTreeMap;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::time::{Duration, Instant};
use std::{fmt, fs};

use bytes::Bytes;
use hearthdb_io::codec;
use hearthdb_io::storage_error::is_corruption;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::command::key::KeyRange;
use crate::command::op::Op;
use crate::mvcc::changes::{ChangeReader, recreate_lists};
use crate::mvcc::range::{RangeRequest, read_page};
use crate::state::contents::State;
use crate::state::event::{Change, Event, EventId};
use crate::state::history::History;
use crate::testing::disk::{CACHE_BYTES, Disk, descriptors, has_suspect_file, overwrite, plan};
use crate::testing::fixtures::{
    apply_next, apply_when, dump_state, plain, put, state_after, value_of,
};
use crate::testing::golden;
use crate::testing::seed::seed;
use crate::value_log::builder::ValueImporter;
use crate::value_log::file::{DATA_OFFSET, REGION_READS_MAX};
use crate::value_log::segment::{OpenFile, block_bytes};
use crate::value_log::writer::BackgroundWriter;

const STORED_VALUE: [u8; 513] = [0xee; 513];

/// Writes file 1, which has every kind of change, previous record and index entry.
fn small_file() -> (Disk, ValueLog, PathBuf) {
    let disk = Disk::new();
    let path = disk.directory.path(1);
    let mut state =
        state_after([put("k", b"1"), put("k", &STORED_VALUE), put("k", b"2"), Op::delete("k")]);
    disk.persist(&mut state);
    (disk, state.history.log, path)
}

/// Reads all changes and values of [`small_file`].
fn read_small_file(log: &ValueLog) -> io::Result<(Vec<Event>, Vec<Bytes>)> {
    let read = |after| ChangeReader::new(log).events(&KeyRange::all(), after, 4, 9);
    let batch = read(EventId::end_of(0))?;
    // A batch ends before a corrupt change.
    read(batch.scanned)?;
    let values = batch.events.iter().filter_map(|event| match &event.change {
        Change::Put(record) => Some(record.read_uncached()),
        Change::Deleted | Change::Expired => None,
    });
    let values = values.collect::<io::Result<_>>()?;
    Ok((batch.events, values))
}

/// Makes all existing segments cold, and returns the compacted revision. Adds one file.
fn compact_all(disk: &Disk, state: &mut State) -> u64 {
    disk.persist(state);
    let revision = state.revision();
    apply_next(state, put("newest", b""));
    apply_next(state, Op::compact(revision));
    disk.persist(state);
    revision
}

fn dump_after_reopening(disk: &Disk, state: &mut State, compacted_revision: u64) -> Vec<String> {
    let log = &state.history.log;
    state.history = disk.reopen(log, log.end(), compacted_revision);
    dump_state(state)
}

#[track_caller]
fn assert_corrupt<T: fmt::Debug>(result: io::Result<T>) {
    let error = result.unwrap_err();
    assert!(is_corruption(&error), "{error}");
    assert!(error.to_string().contains("values-00000001"), "{error}");
}

#[test]
fn golden_bytes() {
    let (_disk, log, path) = small_file();
    let descriptor = descriptors(&log)[0];
    let file = fs::read(path).unwrap();
    let mut windows = file.windows(STORED_VALUE.len());
    let start = windows.position(|bytes| bytes == STORED_VALUE).unwrap();
    let written = [
        ("before the value", &file[..start]),
        ("after the value", &file[start + STORED_VALUE.len()..]),
        ("descriptor", &codec::encode_v2("file", &descriptor).unwrap()),
    ];
    let written = written.map(|(name, bytes)| (name.to_owned(), bytes.to_vec()));
    golden::check(golden::VALUES, "", &written);
}

#[test]
fn detects_every_bit_flip() {
    let (disk, log, path) = small_file();
    let (original, files) = (fs::read(&path).unwrap(), descriptors(&log));
    let expected = read_small_file(&log).unwrap();
    assert_eq!(expected.1, [&b"1"[..], &STORED_VALUE, b"2"]);
    log.files()[0].verify(|| ()).unwrap();
    let (_, stored) = log.replaced_values(0, u64::MAX).next().unwrap().unwrap();
    let file = fs::OpenOptions::new().write(true).open(&path).unwrap();
    for bit in 0..8 * original.len() {
        let (mut bytes, offset) = (original.clone(), bit as u64 / 8);
        bytes[bit / 8] ^= 1 << (bit % 8);
        file.write_all_at(&bytes, 0).unwrap();
        let directory = ValueDirectory::new(disk.dir.path(), CACHE_BYTES).unwrap();
        let opened = ValueLog::open(&directory, &files, log.end(), 0);
        if offset >= files[0].index_offset {
            assert_corrupt(opened);
            let (salvaged, _) =
                ValueLog::salvage(&directory, &files, log.end(), 0, |_| true).unwrap();
            let read = |segment: &Arc<Segment>| segment.read_value(stored).ok();
            let value = salvaged.segment_at(stored.address).and_then(read);
            // The locations of the values take seven bytes after the frame's header.
            let is_located = !(8..15).contains(&(offset - files[0].index_offset));
            assert!(value.map_or(!is_located, |it| it == STORED_VALUE[..]), "{bit}");
            continue;
        }
        let (log, _) = opened.unwrap();
        if offset < DATA_OFFSET {
            assert_eq!(read_small_file(&log).unwrap(), expected);
        } else {
            assert_corrupt(read_small_file(&log));
        }
        assert!(has_suspect_file(&log));
        assert_corrupt(log.files()[0].verify(|| ()));
    }
}

#[test]
fn reads_each_region_ahead_once() {
    let (_disk, log, _) = small_file();
    let due = |region| Vec::from_iter((0..1000).filter(|_| log.files()[0].count_scan(region)));
    let once = || vec![usize::from(REGION_READS_MAX)];
    assert_eq!([1, 2, 1, u64::MAX].map(due), [once(), once(), vec![], vec![]]);
}

#[test]
fn detects_every_change_of_size() {
    let (disk, log, path) = small_file();
    let (files, expected) = (descriptors(&log), read_small_file(&log).unwrap());
    let open = || ValueLog::open(&disk.directory, &files, log.end(), 0);
    let file = fs::OpenOptions::new().write(true).open(&path).unwrap();
    file.set_len(files[0].bytes + 1).unwrap();
    assert_corrupt(open());
    for bytes in (0..files[0].bytes).rev() {
        file.set_len(bytes).unwrap();
        assert_corrupt(open());
        assert_corrupt(log.files()[0].verify(|| ()));
        if bytes >= files[0].index_offset {
            assert_eq!(read_small_file(&log).unwrap(), expected)
        } else {
            assert_corrupt(read_small_file(&log))
        }
    }
    fs::remove_file(&path).unwrap();
    assert_corrupt(open());
    assert_corrupt(read_small_file(&log));
}

#[test]
fn newer_format_is_not_corruption() {
    let (disk, log, path) = small_file();
    let (mut file, mut bytes) = (descriptors(&log)[0], fs::read(&path).unwrap());
    bytes[7] = 2;
    *bytes.last_mut().unwrap() ^= 1;
    file.hash = xxhash_rust::xxh3::xxh3_64(&bytes);
    fs::write(&path, bytes).unwrap();
    let error = ValueLog::open(&disk.directory, &[file], log.end(), 0).unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::Unsupported);
    assert!(error.to_string().contains("newer Hearth"), "{error}");
}

#[test]
fn copy_restores_patched_values_and_the_index() {
    let disk = Disk::new();
    let value = vec![7; 3 * block_bytes()];
    let ops = [put("gone", b""), Op::delete("gone")];
    let mut state = state_after(ops.into_iter().chain([put("k", &value)]));
    disk.persist(&mut state);
    let (log, path) = (&state.history.log, disk.directory.path(1));
    let original = fs::read(&path).unwrap();
    let address = state.get("k").unwrap().stored_value().unwrap().address;
    let patches = [(address, Bytes::from(value))].into();
    let copy = |may_discard: bool| {
        let segment = &log.segments()[0];
        let lists = |is_evicted| recreate_lists(&state.history, segment, is_evicted);
        let copy = segment.copy_with_patches(&patches, |_| may_discard, lists);
        copy.map(|copy| fs::read(copy.file().unwrap().path()).unwrap())
    };
    let mut damaged = original.clone();
    for offset in [0, 500, 2 * block_bytes(), original.len() - 1] {
        damaged[offset] ^= 1;
    }
    fs::write(&path, damaged).unwrap();
    assert!(copy(false).unwrap() == original);
    fs::write(&path, &original[..block_bytes()]).unwrap();
    assert_corrupt(copy(false));
    assert!(copy(true).unwrap() == original);
}

#[test]
fn salvage_finds_the_values_of_swapped_files() {
    let (disk, mut state) = (Disk::new(), State::default());
    // The addresses in both indexes have the same length, so the files have the same size.
    for key in ["a", "b", "c"] {
        apply_next(&mut state, put(key, &STORED_VALUE));
        disk.persist(&mut state);
    }
    let [b, c, spare] = [2, 3, 4].map(|number| disk.directory.path(number));
    for (from, to) in [(&b, &spare), (&c, &b), (&spare, &c)] {
        fs::rename(from, to).unwrap();
    }
    let (files, end) = (descriptors(&state.history.log), state.history.log.end());
    assert_eq!(files[1].bytes, files[2].bytes);
    ValueLog::open(&disk.directory, &files, end, 0).unwrap_err();
    let (log, _) = ValueLog::salvage(&disk.directory, &files, end, 0, |_| true).unwrap();
    for value in state.stored_values() {
        let segment = log.segment_at(value.address).unwrap();
        assert_eq!(segment.read_value(value).unwrap(), STORED_VALUE[..]);
    }
}

#[test]
fn rebuild_keeps_addresses_and_never_skips_lost_changes() {
    for damage in 0..3_u32.pow(4) {
        let (disk, mut state) = (Disk::new(), State::default());
        // Revision and file n set key n, and file n is intact, missing or has a corrupt index.
        let damage_of = |number: u64| damage / 3_u32.pow(number.try_into().unwrap()) % 3;
        for key in ["0", "1", "2", "3"] {
            apply_next(&mut state, put(key, &STORED_VALUE));
            disk.persist(&mut state);
        }
        let (files, end) = (descriptors(&state.history.log), state.history.log.end());
        for (number, file) in (0..).zip(&files) {
            let path = disk.directory.path(file.number);
            match damage_of(number) {
                1 => fs::remove_file(path).unwrap(),
                2 => fs::write(&path, fs::read(&path).unwrap().split_last().unwrap().1).unwrap(),
                _ => {}
            }
        }
        let (log, _) = ValueLog::salvage(&disk.directory, &files, end, 1, |_| true).unwrap();
        let files = log.rebuild(&disk.directory, (1, 4), state.stored_values());
        let (log, _) = ValueLog::open(&disk.directory, &files.unwrap(), end, 1).unwrap();
        let last_damaged = (1..4).rfind(|number| damage_of(*number) > 0);
        let lost_revision = last_damaged.map_or(0, |number| number + 1);
        assert_eq!(log.lost_revision(), lost_revision, "{damage}");
        for (number, value) in (0..).zip(state.stored_values()) {
            let read = log.segment_at(value.address).unwrap().read_value(value);
            assert!(log.holds(value), "{damage}");
            assert_eq!(read.is_ok(), damage_of(number) != 1, "{damage}");
            let after = EventId::end_of(number.max(1));
            let batch = ChangeReader::new(&log).events(&KeyRange::all(), after, 4, 1);
            let revisions = batch.map(|batch| batch.events[0].id.parts().0).ok();
            let expected = (damage_of(number.max(1)) == 0).then_some(number.max(1) + 1);
            assert_eq!(revisions, expected, "{damage}");
        }
    }
}

#[test]
fn failed_removal_is_repeated() {
    let disk = Disk::new();
    let (parent, path) = (disk.directory.path(1), disk.directory.path(1).join("file"));
    // The removal fails while the parent is not a directory.
    fs::write(&parent, "").unwrap();
    disk.directory.remove(path.clone());
    disk.directory.retry_removals();
    fs::remove_file(&parent).unwrap();
    fs::create_dir_all(&path).unwrap();
    disk.directory.retry_removals();
    assert!(!path.exists() && !disk.directory.has_pending_removals());
}

#[test]
fn rejects_files_that_do_not_match_the_addresses() {
    let (disk, log, _) = small_file();
    let file = descriptors(&log)[0];
    for (files, end) in [(&[file][..], log.end() - 1), (&[file, file], log.end())] {
        assert_corrupt(ValueLog::open(&disk.directory, files, end, 0));
    }
}

#[test]
fn collection_bounds_the_garbage_in_cold_files() {
    let (mut rng, disk) = (StdRng::seed_from_u64(seed()), Disk::new());
    let mut state = State::default();
    for round in 0..12 {
        for _ in 0..rng.random_range(1..300) {
            let key = rng.random_range(0..200).to_string();
            let value = vec![rng.random(); rng.random_range(300..3000)];
            apply_next(&mut state, put(&key, &value));
            if rng.random_ratio(1, 50) {
                disk.persist(&mut state);
            }
        }
        let (revision, is_disk_low) = (compact_all(&disk, &mut state), round % 4 == 3);
        let expected = dump_state(&state);
        disk.collect(&mut state, revision, is_disk_low);
        let files = descriptors(&state.history.log);
        assert_eq!(disk.file_count(), files.len());
        let cold_bytes: u64 = files.iter().rev().skip(1).map(|f| f.index_offset).sum();
        let (live_bytes, divisor) = (state.stored_bytes, if is_disk_low { 31 } else { 2 });
        assert!(
            cold_bytes <= live_bytes + live_bytes / divisor,
            "round {round}: {cold_bytes} bytes hold {live_bytes} live bytes"
        );
        assert_eq!(dump_after_reopening(&disk, &mut state, revision), expected);
        assert!(plan(&state, revision, is_disk_low).is_empty());
    }
}

#[test]
fn merges_small_files_once_there_are_many() {
    let (mut state, disk) = (State::default(), Disk::new());
    for (keys, file_count) in [(0..15, 16), (15..16, 2)] {
        for key in keys {
            apply_next(&mut state, put(&key.to_string(), &[key; 600]));
            disk.persist(&mut state);
        }
        let revision = compact_all(&disk, &mut state);
        disk.collect(&mut state, revision, false);
        assert_eq!(disk.file_count(), file_count);
    }
    for key in 0..16 {
        assert_eq!(value_of(&state, key.to_string()), vec![key; 600]);
    }
}

#[test]
fn rewrites_fit_in_the_space_of_a_low_disk() {
    let (mut state, disk) = (State::default(), Disk::new());
    for key in 0..10 {
        apply_next(&mut state, put(&key.to_string(), &[key; 5000]));
        apply_next(&mut state, put("garbage", &[key; 50_000]));
        disk.persist(&mut state);
    }
    let revision = compact_all(&disk, &mut state);
    let values = || state.stored_values();
    let plan = state.history.log.plan_collection(revision, Some(20_000), values).unwrap();
    assert_eq!(plan.rewrites[0].live_bytes(), 5000);
}

#[test]
fn compacting_the_last_revision_frees_the_last_file() {
    let ops = [put("k", &STORED_VALUE), Op::delete("k")];
    let (mut state, disk) = (state_after(ops), Disk::new());
    disk.persist(&mut state);
    disk.collect(&mut state, 2, false);
    assert_eq!(disk.file_count(), 0);
}

#[test]
fn tail_does_not_hold_earlier_files() {
    let (mut state, disk) = (state_after([put("k", &[1; 600])]), Disk::new());
    disk.persist(&mut state);
    apply_next(&mut state, put("k", b"small"));
    let tail = state.history.log.unfinished_tail();
    state.history.log.files()[0].mark_obsolete();
    drop(state);
    assert_eq!((disk.file_count(), tail.segments().len()), (0, 1));
}

#[test]
fn dead_files_are_collected_first_and_without_writing() {
    let (mut state, disk) = (state_after([put("live", &STORED_VALUE)]), Disk::new());
    for _ in 0..10 {
        apply_next(&mut state, put("k", &[7; 30_000]));
    }
    apply_next(&mut state, Op::delete("k"));
    let revision = compact_all(&disk, &mut state);
    let [mut dead] = <[_; 1]>::try_from(plan(&state, revision, false)).unwrap();
    assert_eq!((dead.live_bytes(), dead.input_files().len()), (0, 3));
    disk.directory.close();
    assert!(dead.copy_live_values(&disk.directory).unwrap().is_none());
}

/// Returns a state with three cold files, of which the second is dead and the others are mostly
/// garbage, and its compacted revision.
fn dead_file_between_live_ones(disk: &Disk) -> (State, u64) {
    let mut state = State::default();
    for key in ["first", "garbage", "last"] {
        apply_next(&mut state, put(key, &STORED_VALUE));
        apply_next(&mut state, put("garbage", &[0; 9000]));
        apply_next(&mut state, put("garbage", b""));
        disk.persist(&mut state);
    }
    let revision = compact_all(disk, &mut state);
    (state, revision)
}

#[test]
fn failed_rewrite_loses_no_value() {
    for failing in 0..3 {
        let disk = Disk::new();
        let (mut state, revision) = dead_file_between_live_ones(&disk);
        let (expected, mut attempts) = (dump_state(&state), 0..);
        for _ in 0..4 {
            for mut rewrite in plan(&state, revision, false) {
                if attempts.next() != Some(failing) {
                    let output = rewrite.copy_live_values(&disk.directory).unwrap();
                    state.history.log.apply_rewrite(&rewrite, output);
                }
            }
        }
        assert_eq!(dump_after_reopening(&disk, &mut state, revision), expected);
    }
}

#[test]
fn check_refuses_a_plan_that_misses_live_data() {
    let disk = Disk::new();
    let (state, revision) = dead_file_between_live_ones(&disk);
    let log = &state.history.log;
    for (planned_revision, reason) in [(revision, "is live"), (revision + 1, "still retained")] {
        let plan = log.plan_collection(planned_revision, None, std::iter::empty).unwrap();
        let checked = log.check_rewrite(&plan.rewrites[0], None, revision, state.stored_values());
        assert!(checked.unwrap_err().to_string().contains(reason));
    }
}

#[test]
fn opens_a_dead_file_inside_a_merged_one() {
    let disk = Disk::new();
    let (mut state, revision) = dead_file_between_live_ones(&disk);
    let (expected, dead) = (dump_state(&state), descriptors(&state.history.log)[1]);
    let dead_bytes = fs::read(disk.directory.path(dead.number)).unwrap();
    disk.collect(&mut state, revision, false);
    fs::write(disk.directory.path(dead.number), dead_bytes).unwrap();
    let [merged, newest] = descriptors(&state.history.log).try_into().unwrap();
    let (files, end) = ([merged, dead, newest], state.history.log.end());
    (state.history.log, _) = ValueLog::open(&disk.directory, &files, end, revision).unwrap();
    assert_eq!(descriptors(&state.history.log), [merged, newest]);
    assert_eq!(dump_state(&state), expected);
}

#[test]
fn collection_does_not_copy_a_corrupt_value() {
    let ops = [put("a", &[1; 9000]), put("b", &[2; 600]), put("c", &[0; 9000]), put("c", b"")];
    let (mut state, disk) = (state_after(ops), Disk::new());
    let revision = compact_all(&disk, &mut state);
    let value = state.get("b").unwrap().stored_value().unwrap();
    overwrite(&state.history.log, value.address, &[9]);
    let copied = plan(&state, revision, false)[0].copy_live_values(&disk.directory);
    assert_corrupt(copied);
    assert!(has_suspect_file(&state.history.log) && disk.file_count() == 2);

    // Once it is known to be lost, it does not keep the garbage around it.
    state.history.log.files()[0].clear_suspicion([value.address].into());
    assert_eq!(disk.collect(&mut state, revision, false), 1);
    assert!(has_suspect_file(&state.history.log));
    assert_eq!(value_of(&state, "a"), vec![1; 9000]);
    state.pin("b").unwrap().read_uncached().unwrap_err();
}

#[test]
fn obsolete_file_is_deleted_after_its_last_pin() {
    let (mut state, disk) = (state_after([put("k", &STORED_VALUE)]), Disk::new());
    let (view, record) = (state.clone(), state.pin("k").unwrap());
    apply_next(&mut state, put("k", b""));
    let revision = compact_all(&disk, &mut state);
    assert_eq!(disk.collect(&mut state, revision, false), 1);
    assert_eq!(value_of(&view, "k"), STORED_VALUE[..]);
    drop(view);
    assert_eq!(record.read_uncached().unwrap(), STORED_VALUE[..]);
    drop(record);
    assert!(!disk.directory.path(1).exists());
    // A file that is not obsolete outlives its handles.
    drop(state);
    assert_eq!(disk.file_count(), 1);
}

#[test]
fn replaced_log_deletes_files_that_are_written_later() {
    let (mut state, disk) = (State::default(), Disk::new());
    apply_next(&mut state, put("a", b""));
    disk.persist(&mut state);
    apply_next(&mut state, put("b", b""));
    state.history.log.mark_obsolete();
    disk.persist(&mut state);
    assert_eq!(disk.file_count(), 2);
    drop(state);
    assert_eq!(disk.file_count(), 0);
}

#[test]
fn imported_values_round_trip() {
    let disk = Disk::new();
    let mut abandoned = ValueImporter::new(&disk.directory);
    for _ in 0..3 {
        abandoned.add(&vec![0; block_bytes()]).unwrap();
    }
    drop(abandoned);
    assert_eq!(disk.file_count(), 0);

    let mut importer = ValueImporter::new(&disk.directory);
    let value = |number: u8| vec![number; 513 + 200 * usize::from(number)];
    let references: Vec<_> = (0..60).map(|n| importer.add(&value(n)).unwrap()).collect();
    let log = importer.finish().unwrap();
    assert!(log.files().len() > 1 && log.files().len() == disk.file_count());
    let history = disk.reopen(&log, log.end(), 1);
    assert_eq!(history.bytes(), 0);
    for (number, reference) in (0..).zip(references) {
        let segment = history.log.segment_at(reference.address).unwrap();
        let read = segment.read_value_uncached(reference, &mut OpenFile::default());
        assert_eq!(read.unwrap(), value(number));
    }
}

#[test]
fn cache_stays_within_its_limit() {
    let mut state = state_after((0..200).map(|key| put(&key.to_string(), &[key; 2000])));
    let disk = Disk::new();
    let first = state.pin("0").unwrap();
    assert!(first.try_read().is_some(), "the value is still buffered");
    disk.persist(&mut state);
    first.read_uncached().unwrap();
    assert_eq!((first.try_read(), disk.directory.cache_bytes()), (None, 0));
    assert_eq!(Some(first.read_blocking().unwrap()), first.try_read());
    for key in (0..200).chain(0..200) {
        let record = state.pin(key.to_string()).unwrap();
        assert_eq!(record.read_blocking().unwrap(), vec![key; 2000]);
        assert!((1..=CACHE_BYTES).contains(&disk.directory.cache_bytes()));
    }
}

#[tokio::test]
async fn values_stay_readable_while_they_are_written_in_the_background() {
    let (mut state, disk) = (State::default(), Disk::new());
    let mut writer = BackgroundWriter::new(Arc::clone(&disk.directory));
    for key in 0..=250 {
        apply_next(&mut state, put(&key.to_string(), &[key; 1500]));
        writer.write(&state.history.log, false).await.unwrap();
        for key in key.saturating_sub(20)..=key {
            assert_eq!(value_of(&state, key.to_string()), vec![key; 1500]);
        }
        // A checkpoint races with the writer.
        if key % 100 == 99 {
            disk.persist(&mut state);
        }
    }
    let started = Instant::now();
    while state.history.log.buffered_bytes() > block_bytes() as u64 {
        assert!(started.elapsed() < Duration::from_secs(60));
        tokio::time::sleep(Duration::from_millis(1)).await;
        writer.write(&state.history.log, false).await.unwrap();
    }
    disk.persist(&mut state);
    let expected = dump_state(&state);
    assert_eq!(dump_after_reopening(&disk, &mut state, 0), expected);
    for file in state.history.log.files() {
        file.verify(|| ()).unwrap();
    }
}

#[tokio::test]
async fn writer_waits_for_the_disk_when_its_buffer_is_full() {
    for is_broken in [false, true] {
        let (mut log, disk) = (ValueLog::default(), Disk::new());
        log.append(vec![0; (64 << 20) + 1].into(), std::iter::empty(), 0);
        log.finish_revision();
        if is_broken {
            fs::create_dir(disk.directory.path(1)).unwrap();
        }
        let mut writer = BackgroundWriter::new(Arc::clone(&disk.directory));
        assert_eq!(writer.write(&log, false).await.is_err(), is_broken);
        assert_eq!(log.buffered_bytes() > 0, is_broken);
        if is_broken {
            // A failed write is never retried, even if its cause is gone.
            fs::remove_dir(disk.directory.path(1)).unwrap();
            log.persist(&disk.directory, 0).unwrap_err();
        }
    }
}

#[test]
fn damaged_index_of_an_evicted_file_is_recreated_from_its_changes() {
    let disk = Disk::new();
    let churn = |n| [put(&format!("k/{n}"), &STORED_VALUE), Op::delete(format!("k/{n}"))];
    let mut state = state_after((0..20).flat_map(churn));
    disk.persist(&mut state);
    state.history.evict(0);
    assert_eq!(state.history.obsolete_revision(), state.revision());
    let (log, path) = (&state.history.log, disk.directory.path(1));
    let replaced = || log.replaced_values(0, u64::MAX).collect::<io::Result<Vec<_>>>();
    assert_eq!(replaced().unwrap().len(), 20);
    let segment = &log.segments()[0];
    let copy = |may_discard: bool| {
        let lists = |is_evicted| recreate_lists(&state.history, segment, is_evicted);
        segment.copy_with_patches(&BTreeMap::new(), |_| may_discard, lists)
    };
    let original = fs::read(&path).unwrap();
    let mut damaged = original.clone();
    damaged[original.len() - 1] ^= 1;
    fs::write(&path, &damaged).unwrap();
    assert_corrupt(replaced());
    assert!(has_suspect_file(log));
    assert!(fs::read(copy(false).unwrap().file().unwrap().path()).unwrap() == original);

    // Without the changes, the history up to the file's end is lost instead of incomplete.
    damaged[12] ^= 1;
    fs::write(&path, &damaged).unwrap();
    assert_corrupt(copy(false));
    assert_eq!(copy(true).unwrap().lost_revision(), Some(state.revision()));
}

/// Returns a state whose only file is evicted, and has the deletions of `keys` in this order. They all
/// exist at the revision that it also returns.
fn state_with_evicted_deletions(disk: &Disk, keys: &[String]) -> (State, u64) {
    let mut state = state_after(keys.iter().map(|key| put(key, b"v")));
    let revision = state.revision();
    for key in keys {
        apply_next(&mut state, Op::delete(key));
    }
    disk.persist(&mut state);
    state.history.evict(0);
    assert_eq!(state.history.obsolete_revision(), state.revision());
    (state, revision)
}

#[test]
fn pages_of_an_evicted_revision_have_every_deleted_key() {
    let rng = &mut StdRng::seed_from_u64(seed());
    let sorted = Vec::from_iter((0..1500).map(|number| format!("k/{number:04}")));
    let mut shuffled = sorted.clone();
    shuffled.shuffle(rng);
    for keys in [&sorted, &shuffled] {
        let disk = Disk::new();
        let (state, revision) = state_with_evicted_deletions(&disk, keys);
        for (reverse, limit) in [(false, 7), (true, 100), (false, 1499), (true, 1500)] {
            let all = RangeRequest::new(KeyRange::all());
            let mut request = RangeRequest { revision: Some(revision), reverse, limit, ..all };
            let mut found = Vec::new();
            loop {
                let page = read_page(&state, &request).unwrap();
                found
                    .extend(page.records.iter().map(|(key, _)| key.to_string_lossy().into_owned()));
                request.after = page.records.last().map(|(key, _)| key.clone());
                if !page.has_more {
                    break;
                }
                // The summaries are derived again.
                if rng.random_ratio(1, 20) {
                    disk.directory.summaries.clear();
                }
            }
            if reverse {
                found.reverse();
            }
            assert!(found == sorted, "pages of {limit}");
        }
    }
}

#[test]
fn pages_of_an_evicted_revision_share_their_reads_of_random_deletions() {
    use std::sync::atomic::Ordering;

    let mut keys = Vec::from_iter((0..1000).map(|number| format!("k/{number:04}")));
    keys.shuffle(&mut StdRng::seed_from_u64(seed()));
    let blocks_per_pass = 4;
    for reverse in [false, true] {
        let disk = Disk::new();
        let (mut state, revision) = state_with_evicted_deletions(&disk, &keys);
        // As over the etcd API, each page counts the rest of the range.
        let mut range = KeyRange::prefix("k/");
        for listed in 0..1000 {
            let rest = RangeRequest::new(range.clone());
            let request =
                RangeRequest { revision: Some(revision), reverse, limit: 1, count: true, ..rest };
            let page = read_page(&state, &request).unwrap();
            let key = format!("k/{:04}", if reverse { 999 - listed } else { listed });
            assert_eq!(page.records[0].0.to_string_lossy(), key);
            assert_eq!(page.count, Some(1000 - listed));
            range = if reverse { range.before(&key) } else { range.after(&key) };
            // A key that returns did not exist at the revision.
            apply_next(&mut state, put(&keys[usize::try_from(listed).unwrap()], b"new"));
        }
        // A window has at least 29 of these keys.
        let blocks = disk.directory.counters.deletion_blocks.load(Ordering::Relaxed);
        assert!((1..=50 * blocks_per_pass).contains(&blocks), "{blocks} blocks were read");
    }
}

#[test]
fn a_cached_window_includes_later_deletions_and_evictions() {
    let disk = Disk::new();
    let keys = Vec::from_iter((0..20).map(|number| format!("k/{number:02}")));
    let mut state = state_after(keys.iter().map(|key| put(key, b"v")));
    let revision = Some(state.revision());
    for (step, key) in keys.iter().rev().enumerate() {
        apply_next(&mut state, Op::delete(key));
        if step % 3 == 0 {
            disk.persist(&mut state);
            state.history.evict(0);
        }
        let request = RangeRequest { revision, count: true, ..RangeRequest::new(KeyRange::all()) };
        let page = read_page(&state, &request).unwrap();
        assert_eq!(Vec::from_iter(page.records.iter().map(|(key, _)| key.to_string_lossy())), keys);
        assert_eq!(page.count, Some(20));
    }
}

#[test]
fn an_evicted_revision_is_read_in_parts_with_the_same_results() {
    use crate::command::query::{RangeQuery, SortKey};
    use crate::mvcc::query::{QueryLimits, read_query};
    use crate::mvcc::range::{Rollup, hash_keys};

    // Each folder spans several parts.
    let name = |number: usize| format!("{}/{number:03}{}", number % 3, "/".repeat(number % 2));
    let mut keys = Vec::from_iter((0..500).map(name));
    keys.shuffle(&mut StdRng::seed_from_u64(seed()));
    let original = state_after(keys.iter().map(|key| put(key, b"v")));
    let disk = Disk::new();
    let (evicted, revision) = state_with_evicted_deletions(&disk, &keys);
    assert_eq!(hash_keys(&evicted, revision).unwrap(), hash_keys(&original, revision).unwrap());
    for reverse in [false, true] {
        for (prefix, delimiter, offset) in
            [("", "", 333), ("", "/", 0), ("", "/", 1), ("1/", "/", 0)]
        {
            let request = RangeRequest {
                rollup: Rollup::new(prefix.as_bytes(), delimiter.as_bytes()),
                revision: Some(revision),
                offset,
                limit: 150,
                reverse,
                count: true,
                ..RangeRequest::new(KeyRange::prefix(prefix))
            };
            let read = |state| {
                let page = read_page(state, &request).unwrap();
                let keys = Vec::from_iter(page.records.into_iter().map(|(key, _)| key));
                (keys, page.prefixes, page.has_more, page.count)
            };
            assert_eq!(read(&evicted), read(&original), "{request:?}");
        }
        for sort_by in [SortKey::Key, SortKey::Revision] {
            let all = RangeQuery::new(KeyRange::all());
            let query =
                RangeQuery { revision: Some(revision), sort_by, reverse, limit: 400, ..all };
            let read = |state| {
                let page = read_query(state, &query, QueryLimits::of_result(usize::MAX)).unwrap();
                let keys = Vec::from_iter(page.records.iter().map(|record| record.key().to_vec()));
                (keys, page.has_more, page.count)
            };
            assert_eq!(read(&evicted), read(&original), "{query:?}");
        }
    }
}

#[test]
fn read_of_an_evicted_revision_skips_the_deletions_of_other_keys() {
    let disk = Disk::new();
    let keys = Vec::from_iter((0..200).map(|number| format!("k/{number:04}")));
    let others = (0..2000).map(|number| format!("k/other/{number:04}"));
    let (state, revision) =
        state_with_evicted_deletions(&disk, &Vec::from_iter(keys.iter().cloned().chain(others)));
    let last = state.history.log.files().pop().unwrap();
    let mut bytes = fs::read(last.path()).unwrap();
    *bytes.last_mut().unwrap() ^= 1;
    fs::write(last.path(), bytes).unwrap();
    let read = |range| {
        let request =
            RangeRequest { revision: Some(revision), limit: 10, ..RangeRequest::new(range) };
        read_page(&state, &request).map(|page| page.records.len())
    };
    assert_eq!(read(KeyRange::single("k/0007")).unwrap(), 1);
    assert_eq!(read(KeyRange::single("k/other/1999x")).unwrap(), 0);
    assert_eq!(read(KeyRange::all()).unwrap(), 10);
    assert!(!last.is_suspect());
    assert!(is_corruption(&read(KeyRange::single("k/other/1999")).unwrap_err()));
    assert!(last.is_suspect());
}

#[test]
fn lost_changes_fail_reads_and_cause_no_compaction() {
    let (disk, mut state) = (Disk::new(), State::default());
    for op in [put("k", b"1"), Op::delete("k"), put("other", b"")] {
        apply_when(&mut state, 5000, plain(&op));
        disk.persist(&mut state);
    }
    let (files, end) = (descriptors(&state.history.log), state.history.log.end());
    fs::remove_file(disk.directory.path(2)).unwrap();
    let (log, _) = ValueLog::salvage(&disk.directory, &files, end, 0, |_| true).unwrap();
    let files = log.rebuild(&disk.directory, (0, 3), state.stored_values()).unwrap();
    let (log, deletions) = ValueLog::open(&disk.directory, &files, end, 0).unwrap();
    state.history = History::open(log, 0, deletions);

    assert_eq!(state.history.damaged_revision(), Some(2));
    let read = |revision| {
        let request =
            RangeRequest { revision: Some(revision), ..RangeRequest::new(KeyRange::all()) };
        read_page(&state, &request).map(|page| page.records.len()).ok()
    };
    assert_eq!([1, 2, 3].map(read), [None, Some(0), Some(1)]);
    let log = &state.history.log;
    assert_eq!(log.revision_at_time(4999), 0);
    assert_eq!(log.revision_at_address(log.segments()[1].start()), 1);
    state.history.compacted_revision = 2;
    assert_eq!(state.history.damaged_revision(), None);
}
