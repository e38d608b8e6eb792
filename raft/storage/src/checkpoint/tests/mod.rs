mod base;
mod changes;
mod crashes;
mod snapshots;

use std::collections::BTreeMap;
use std::time::Instant;

use hearthdb_io::storage_error::is_corruption;
use hearthdb_state::command::op::Op;
use hearthdb_state::snapshot::items::ItemKindV1;
use hearthdb_state::state::record::Record;
use hearthdb_state::value_log::ValueFileV1;
use hearthdb_state::value_log::collection::Rewrite;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tempfile::TempDir;

use super::*;
use crate::checkpoint::compaction::CompactionSource;
use crate::checkpoint::manifest::{BaseV1, JournalV1};
use crate::testing::disk::plan;
use crate::testing::fixtures::{
    age, apply, apply_next, dump_state, put, sample_state, state_after,
};
use crate::testing::seed::seed;

/// The contents of files, by path.
type Files = BTreeMap<PathBuf, Vec<u8>>;

/// Opens the checkpoints in `dir`, creating them if necessary.
fn open(dir: &Path) -> io::Result<(Checkpoints, View)> {
    Checkpoints::create(dir)?;
    reopen(dir)
}

/// Creates empty checkpoints in a new directory.
fn create() -> (TempDir, Checkpoints) {
    let dir = TempDir::new().unwrap();
    let (checkpoints, _) = open(dir.path()).unwrap();
    (dir, checkpoints)
}

fn reopen_any(dir: &Path) -> io::Result<(Checkpoints, Option<View>)> {
    let duration = Histogram::with_opts(prometheus::HistogramOpts::new("d", "d")).unwrap();
    let opened = Checkpoints::open(dir, 1 << 20, duration, IntGauge::new("w", "w").unwrap())?;
    opened.0.remove_leftovers()?;
    Ok(opened)
}

fn reopen(dir: &Path) -> io::Result<(Checkpoints, View)> {
    reopen_any(dir).map(|(checkpoints, view)| (checkpoints, view.unwrap()))
}

fn restart(checkpoints: Checkpoints, dir: &TempDir) -> (Checkpoints, View) {
    drop(checkpoints);
    reopen(dir.path()).unwrap()
}

#[track_caller]
fn assert_same_state(found: &State, expected: &State) {
    assert_eq!(dump_state(found), dump_state(expected));
}

#[track_caller]
fn assert_restart_loads(checkpoints: Checkpoints, dir: &TempDir, expected: &State) {
    assert_same_state(&restart(checkpoints, dir).1, expected);
}

impl Checkpoints {
    fn save(&self, state: &mut State) -> Arc<CheckpointPosition> {
        self.write_blocking(state.freeze()).unwrap()
    }

    fn save_after(&self, state: &mut State, op: Op) {
        apply_next(state, op);
        self.save(state);
    }

    fn save_as_bases(&self, state: &mut State) {
        self.save(state);
        self.compact_all(state);
    }

    /// Compacts every base from `view`, which must be the state as of the newest journal.
    pub(crate) fn compact_all(&self, view: &State) {
        let mut source = self.compaction_source(view);
        while self.compact_base(&mut source).unwrap() {}
    }

    fn compaction_source(&self, view: &State) -> CompactionSource {
        let journal = self.live().manifest.journal;
        CompactionSource::new(Arc::new(view.clone()), journal)
    }

    fn journal_count(&self) -> usize {
        self.live().manifest.journals.len()
    }
}

/// Returns the number of entries that the directory needs.
fn live_file_count(checkpoints: &Checkpoints) -> usize {
    let manifest = &checkpoints.live().manifest;
    let bases = manifest.bases.iter().filter(|base| !base.files.is_empty());
    1 + bases.count() + manifest.journals.len() + manifest.value_files.len()
}

fn assert_only_live_files(checkpoints: &Checkpoints) {
    let names = file_names(&checkpoints.dir);
    assert_eq!(names.len(), live_file_count(checkpoints), "{names:?}");
}

/// Plans the collection of the value files of `state`, which must be checkpointed.
fn plan_collection(state: &State) -> Vec<Rewrite> {
    plan(state, state.compacted_revision(), false)
}

/// Performs `rewrite` as the collector does.
fn rewrite_files(checkpoints: &Checkpoints, state: &mut State, mut rewrite: Rewrite) {
    let output = rewrite.copy_live_values(checkpoints.value_directory());
    let output = output.unwrap();
    let added = output.as_ref().and_then(|segment| segment.file().cloned());
    let replaced = checkpoints.replace_value_files(&rewrite.input_files(), added);
    assert!(replaced.unwrap());
    state.history.log.apply_rewrite(&rewrite, output);
    // This view would keep the replaced files.
    *checkpoints.compaction_input.lock() = None;
}

/// Collects the value files of `state`, and returns the number of rewrites.
fn collect(checkpoints: &Checkpoints, state: &mut State) -> usize {
    let mut count = 0;
    while let Some(rewrite) = plan_collection(state).pop() {
        rewrite_files(checkpoints, state, rewrite);
        count += 1;
    }
    count
}

/// Checkpoints a state whose first value file is garbage and whose second one is mostly garbage.
fn checkpoint_garbage(checkpoints: &Checkpoints) -> State {
    let mut state = State::default();
    for keys in [&["a"][..], &["a", "b", "a"], &["a", "c"]] {
        for key in keys {
            let value = [state.applied_index().to_le_bytes(); 1000].concat();
            apply_next(&mut state, put(key, &value));
        }
        checkpoints.save(&mut state);
    }
    let revision = state.revision();
    checkpoints.save_after(&mut state, Op::compact(revision));
    state
}

/// Returns the sorted names of the entries in `dir`.
fn file_names(dir: &Path) -> Vec<String> {
    let mut names: Vec<String> = fs::read_dir(dir)
        .unwrap()
        .map(|entry| entry.unwrap().file_name().into_string().unwrap())
        .collect();
    names.sort();
    names
}

/// Returns the contents of every file under `dir`, by path.
fn read_files(dir: &Path) -> Files {
    let mut found = BTreeMap::new();
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            found.extend(read_files(&path))
        } else {
            drop(found.insert(path.clone(), fs::read(path).unwrap()))
        }
    }
    found
}

/// Makes writes to `path` fail as on a full disk, until it is removed.
#[cfg(target_os = "linux")]
fn fill_disk_at(path: &Path) {
    std::os::unix::fs::symlink("/dev/full", path).unwrap();
}

fn write(path: &Path, content: &[u8]) {
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(path, content).unwrap();
}

/// Returns a state that spans several bases and has every kind of item, all still dirty.
fn large_state() -> State {
    let mut state = sample_state();
    let puts = (0..400).map(|n| put(&format!("{n:03}"), &[7; 300]));
    let ages = (0..300u32).map(|n| age("long", (n % 150) as u8));
    for op in puts.chain(ages) {
        apply_next(&mut state, op);
    }
    state
}

#[test]
fn journals_only_new_entries_of_an_age_list() {
    let (dir, checkpoints) = create();
    let mut state = state_after((0..150_000u32).map(|n| age("n", (n % 150) as u8)));
    checkpoints.save(&mut state);
    checkpoints.save_after(&mut state, age("n", 5));
    let journals = checkpoints.live().manifest.journals.clone();
    assert!(journals[0].bytes > 150_000 && journals[1].bytes < 500, "{journals:?}");
    assert_restart_loads(checkpoints, &dir, &state);
}

fn write_error(checkpoints: &Checkpoints) -> io::Error {
    checkpoints.write_blocking(sample_state().freeze()).unwrap_err()
}

/// If the panic were ignored, journals would silently grow without bound.
#[test]
fn compaction_panic_fails_next_checkpoint() {
    let (_dir, checkpoints) = create();
    checkpoints.run_and_record_error(|| panic!("injected panic"));
    let error = write_error(&checkpoints);
    assert!(error.to_string().contains("panicked"), "{error}");
}

#[test]
fn older_view_does_not_replace_newer_checkpoint() {
    let (_dir, checkpoints) = create();
    let mut older = state_after([put("k", b"1")]);
    let mut newer = State::from_checkpointed(&older);
    apply(&mut newer, 2, put("k", b"2"));
    checkpoints.save(&mut newer);
    let durable = checkpoints.save(&mut older);
    assert_eq!(durable.index(), 2);
}

/// Writes many checkpoints of random changes, as a node would. The number and size of the journals
/// stay bounded, bases are compacted in turn, and every restart loads the latest state.
#[test]
fn journals_stay_bounded_under_random_writes() {
    let mut rng = StdRng::seed_from_u64(seed());
    let (dir, mut checkpoints) = create();
    let mut state = large_state();
    let mut peak = (0, 0.0_f64);
    for round in 0..60 {
        for _ in 0..rng.random_range(1..100) {
            let key = format!("{:03}", rng.random_range(0..400 + round));
            let op = match rng.random_range(0..10) {
                0 => Op::delete(key),
                1 => age("long", 3),
                _ => put(&key, &[1; 300]),
            };
            apply_next(&mut state, op);
        }
        checkpoints.save(&mut state);
        checkpoints.compact_blocking();
        if let Some(error) = checkpoints.compaction_error.lock().take() {
            panic!("round {round}: {error}");
        }
        let bytes: usize = read_files(dir.path())
            .iter()
            .filter(|(path, _)| path.to_string_lossy().contains("/journal-"))
            .map(|(_, content)| content.len())
            .sum();
        peak = (
            peak.0.max(checkpoints.journal_count()),
            peak.1.max(bytes as f64 / state.index_bytes() as f64),
        );
        if round % 20 == 19 {
            let (restarted, loaded) = restart(checkpoints, &dir);
            assert_eq!(dump_state(&loaded), dump_state(&state), "round {round}");
            (checkpoints, state) = (restarted, State::from_checkpointed(&loaded));
        }
    }

    assert!(peak.0 < 20 && peak.1 < 0.8, "{peak:?}");
    let bases = checkpoints.live().manifest.bases.len();
    assert!(bases > 3, "{bases}");
}

/// The number of journals is also bounded when each one is tiny.
#[test]
fn small_journals_are_compacted() {
    let (dir, checkpoints) = create();
    let mut state = State::default();
    for _ in 0..300 {
        checkpoints.save_after(&mut state, put("k", b"v"));
        checkpoints.compact_blocking();
        assert!(checkpoints.journal_count() <= 130);
    }
    // Journals are compacted sooner when disk space is low.
    checkpoints.set_disk_low(true);
    checkpoints.save_after(&mut state, put("k", b"v"));
    checkpoints.compact_blocking();
    assert!(checkpoints.journal_count() <= 16);
    assert_restart_loads(checkpoints, &dir, &state);
}

/// Large values are not part of the index, so they must not delay compaction.
#[test]
fn compaction_thresholds_ignore_value_files() {
    let (_dir, checkpoints) = create();
    let mut state = state_after([put("large", &vec![1; 1 << 20])]);
    for _ in 0..100 {
        apply_next(&mut state, put("k", &[2; 400]));
        checkpoints.save(&mut state);
        checkpoints.compact_blocking();
        assert!(checkpoints.journal_count() < 50);
    }
}

/// A view that was frozen before a collection still lists the replaced files.
#[test]
fn checkpoint_does_not_resurrect_collected_files() {
    for is_full in [false, true] {
        let (dir, checkpoints) = create();
        let mut state = checkpoint_garbage(&checkpoints);
        let first = state.history.log.files()[0].path().to_owned();
        apply_next(&mut state, put("d", &[4; 3000]));
        let mut frozen = state.freeze();
        frozen.dirty.abandoned = is_full;
        assert_eq!(collect(&checkpoints, &mut state), 2);
        assert!(first.exists(), "the view needs the file");
        checkpoints.write_blocking(frozen).unwrap();
        let (checkpoints, loaded) = restart(checkpoints, &dir);
        assert!(!first.exists());
        assert_only_live_files(&checkpoints);
        assert_same_state(&loaded, &state);
    }
}

#[test]
#[cfg(target_os = "linux")]
fn collection_does_not_wait_for_disk_space() {
    let (dir, checkpoints) = create();
    let mut state = checkpoint_garbage(&checkpoints);
    let before = read_files(dir.path());
    fill_disk_at(&dir.path().join("manifest.new"));
    let replaced = checkpoints.replace_value_files(&state.history.log.files()[..1], None);
    assert_eq!(replaced.unwrap_err().kind(), io::ErrorKind::StorageFull);
    assert!(read_files(dir.path()) == before);
    assert_eq!(collect(&checkpoints, &mut state), 2);
    assert_only_live_files(&checkpoints);
}

#[test]
fn manifest_erased_from_its_version_onwards_is_corrupt() {
    for (byte, is_other_version) in [(0x00, false), (0xff, false), (0x01, true), (0x03, true)] {
        let bytes = [b"HEARTHM".as_slice(), &[byte; 100]].concat();
        assert_eq!(manifest::is_other_version(&bytes), is_other_version, "{byte:#x}");
        assert!(!manifest::is_newer_version(&bytes), "{byte:#x}");
    }
}

#[test]
fn refuses_older_manifest_untouched() {
    let dir = TempDir::new().unwrap();
    write(&manifest::path(dir.path()), b"HEARTHM\x01\x12\0\0\0");
    write(&journal::path(dir.path(), 1), b"HEARTHJ\x03");
    let before = read_files(dir.path());
    let error = open(dir.path()).err().unwrap().to_string();
    assert!(error.contains(hearthdb_io::codec::MIGRATION_ADVICE), "{error}");
    assert_eq!(read_files(dir.path()), before);
}

/// If written items were not released, the view would keep every overwritten value until the last
/// base is written.
#[test]
fn compaction_releases_written_items() {
    let (_dir, checkpoints) = create();
    let mut state = large_state();
    checkpoints.save(&mut state);
    // This holds the complete view until compaction runs.
    *checkpoints.compaction_input.lock() = None;
    let values = ["000", "399"].map(|key| state.get(key).unwrap().clone());
    let mut source = CompactionSource::new(Arc::new(state), 1);
    assert!(checkpoints.compact_base(&mut source).unwrap());
    assert_eq!(values.each_ref().map(Record::ref_count), [1, 2]);
    while checkpoints.compact_base(&mut source).unwrap() {}
    assert_eq!(values.each_ref().map(Record::ref_count), [1, 1]);
}

/// A range that has shrunk is compacted after the ranges that follow it, whose items have already
/// been dropped from the view.
#[test]
fn compaction_stops_at_already_compacted_range() {
    let (dir, checkpoints) = create();
    let mut state = large_state();
    checkpoints.save_as_bases(&mut state);
    checkpoints.save_after(&mut state, put("000", b"changed"));
    // Compact only the first base, so that the other bases are older at the next compaction.
    assert!(checkpoints.compact_base(&mut checkpoints.compaction_source(&state)).unwrap());
    for key in 0..30 {
        apply_next(&mut state, Op::delete(format!("{key:03}")));
    }
    checkpoints.save_as_bases(&mut state);
    assert_restart_loads(checkpoints, &dir, &state);
}

/// Ranges grow and shrink, and only some of them are compacted before the next change.
#[test]
#[ignore = "slow: compacts many bases"]
fn partial_compaction_loses_no_data() {
    const RUNS: usize = 20;
    const CHANGES: usize = 25;
    let mut rng = StdRng::seed_from_u64(seed());
    for _ in 0..RUNS {
        let (dir, mut checkpoints) = create();
        let mut state = large_state();
        for _ in 0..CHANGES {
            let keys = rng.random_range(0..400)..rng.random_range(0..500);
            let is_removed = rng.random_bool(0.5);
            for key in keys.map(|key| format!("{key:03}")) {
                let op = if is_removed { Op::delete(key) } else { put(&key, &[8; 300]) };
                apply_next(&mut state, op);
            }
            checkpoints.save_after(&mut state, age("long", 1));
            let mut source = checkpoints.compaction_source(&state);
            let mut bases = rng.random_range(0..6);
            while bases > 0 && checkpoints.compact_base(&mut source).unwrap() {
                bases -= 1;
                if rng.random_bool(0.2) {
                    checkpoints.save_after(&mut state, put("000", b"meanwhile"));
                }
            }
            if rng.random_bool(0.3) {
                let loaded;
                (checkpoints, loaded) = restart(checkpoints, &dir);
                assert_same_state(&loaded, &state);
            }
        }
        assert_restart_loads(checkpoints, &dir, &state);
    }
}

#[test]
fn rejects_writes_after_close() {
    let (_dir, checkpoints) = create();
    checkpoints.close();
    let error = write_error(&checkpoints);
    assert_eq!(error.to_string(), "the store is closed");
}

/// Startup detects corruption of any file, names the file, and does not modify it. Of a value file,
/// it verifies only the size and the index.
#[test]
#[ignore = "slow: damages every file in turn"]
fn detects_and_names_corrupt_files() {
    let (dir, checkpoints) = create();
    let mut state = large_state();
    checkpoints.save_as_bases(&mut state);
    for _ in 0..2 {
        checkpoints.save_after(&mut state, put("a", b"later"));
    }
    let value_files = checkpoints.live().value_files.clone();
    drop(checkpoints);
    let good = read_files(dir.path());
    assert!(good.len() > 10, "{:?}", good.keys());
    for (path, content) in &good {
        // Only sample the other files: they are checked after all bases have been read, which is
        // slow.
        let step = if path.ends_with("manifest") { 1 } else { content.len() / 12 + 1 };
        let value_file = value_files.iter().find(|file| file.path() == path);
        let start = value_file.map_or(0, |file| file.descriptor().index_offset);
        for offset in (usize::try_from(start).unwrap()..content.len()).step_by(step) {
            let mut flipped = content.clone();
            flipped[offset] ^= 1 << (offset % 8);
            for corrupted in [&content[..offset], &flipped] {
                fs::write(path, corrupted).unwrap();
                let error = reopen(dir.path())
                    .err()
                    .unwrap_or_else(|| panic!("{path:?} at {offset}: corruption was not detected"));
                assert!(is_corruption(&error), "{error}");
                assert!(error.to_string().contains(path.to_str().unwrap()), "{path:?}: {error}");
                assert!(fs::read(path).unwrap() == *corrupted, "the corrupt file was modified");
            }
        }
        fs::remove_file(path).unwrap();
        let removed = reopen(dir.path()).err().map(|error| error.to_string());
        assert!(removed.unwrap().contains(path.to_str().unwrap()), "{path:?}");
        fs::write(path, content).unwrap();
    }
    assert_same_state(&reopen(dir.path()).unwrap().1, &state);
}

/// The first attempts to write the journal and the manifest hit a full disk.
#[test]
#[cfg(target_os = "linux")]
fn checkpoint_is_postponed_until_there_is_disk_space() {
    let (dir, checkpoints) = create();
    fill_disk_at(&journal::temp_path(dir.path()));
    fill_disk_at(&dir.path().join("manifest.new"));
    let mut state = sample_state();
    // Each failed attempt removes one of the links.
    for durable_index in [0, 0, 7] {
        let position = checkpoints.save(&mut state);
        assert_eq!(position.index(), durable_index);
    }
    assert!(!checkpoints.is_disk_full.load(Ordering::Relaxed));

    // During shutdown, the write returns the last durable position instead of waiting.
    fill_disk_at(&journal::temp_path(dir.path()));
    apply(&mut state, 8, put("a", b"8"));
    checkpoints.unthrottle_permanently();
    assert_eq!(checkpoints.save(&mut state).index(), 7);
    let (_, loaded) = restart(checkpoints, &dir);
    assert_eq!(loaded.applied_index(), 7);
    assert_eq!(file_names(dir.path()), ["journal-00000001", "manifest", "values-00000001"]);
}

/// Any other error is returned to the caller, which stops the node.
#[test]
fn returns_other_io_errors() {
    let (dir, checkpoints) = create();
    fs::create_dir(journal::temp_path(dir.path())).unwrap();
    assert_eq!(write_error(&checkpoints).kind(), io::ErrorKind::IsADirectory);
}

/// These bytes are frozen, so that existing data stays readable.
#[test]
fn golden_bytes() {
    use crate::testing::golden;

    let (dir, checkpoints) = create();
    let initial_manifest = fs::read(manifest::path(dir.path())).unwrap();
    let mut state = state_after([put("a", b"1"), put("b", b"2"), age("n", 9), age("m", 1)]);
    checkpoints.save(&mut state);
    apply(&mut state, 5, Op::delete("b"));
    apply(&mut state, 6, Op::age_delete("m"));
    apply(&mut state, 7, age("n", 8));
    checkpoints.save(&mut state);
    let base = |from, journal, number| BaseV1 {
        from,
        journal,
        number,
        files: vec![manifest::FileV1 { name: "db".into(), bytes: 258, hash: 1 }],
    };
    let sample_manifest = ManifestV3 {
        journal: 2,
        meta: (&state).into(),
        bases: vec![
            base((ItemKindV1::Key, Vec::new()), 2, 4),
            base((ItemKindV1::Ages, "n".into()), 1, 3),
        ],
        journals: vec![JournalV1 { number: 2, bytes: 5, hash: 6 }],
        value_files: vec![ValueFileV1 { number: 7, bytes: 300, hash: 8, index_offset: 259 }],
        cluster_id: None,
    };
    let bytes = sample_manifest.to_bytes().unwrap();
    assert_eq!(ManifestV3::parse(&bytes).unwrap(), sample_manifest);
    // A snapshot sends the value files, the bases and the journals, and equal files only once.
    let files = crate::checkpoint::outgoing::distinct_files(&sample_manifest);
    let sizes: Vec<u64> = files.iter().map(|(id, _)| id.bytes).collect();
    assert_eq!(sizes, [300, 258, 5]);
    let manifests =
        [("manifest".to_owned(), bytes), ("manifest of a new node".to_owned(), initial_manifest)];
    golden::check(golden::CHECKPOINT, "manifest", &manifests);
    let journal = fs::read(journal::path(dir.path(), 2)).unwrap();
    golden::check(golden::CHECKPOINT, "journal", &[("journal".to_owned(), journal)]);
}

#[test]
fn postponed_checkpoint_is_merged_into_the_next_and_omits_compacted_history() {
    let (dir, checkpoints) = create();
    let mut state = state_after([put("old", &[1; 2000]), put("kept", b"v")]);
    checkpoints.save(&mut state);
    // As `write_blocking` does when the disk is full.
    let postpone = |state: &mut State| {
        let mut frozen = state.freeze();
        let mut postponed = checkpoints.write_lock.lock();
        if let Some((_, earlier)) = postponed.take() {
            frozen.dirty.prepend(earlier);
        }
        *postponed = Some((state.last_applied, frozen.dirty));
        checkpoints.is_disk_full.store(true, Ordering::Relaxed);
    };
    for key in ["current", "replaced", "garbage"] {
        apply_next(&mut state, put(key, &[2; 2000]));
        postpone(&mut state);
    }
    for key in ["garbage", "old"] {
        apply_next(&mut state, Op::delete(key));
    }
    postpone(&mut state);
    let revision = state.revision();
    apply_next(&mut state, Op::compact(revision));
    checkpoints.save_after(&mut state, put("replaced", b"v"));
    assert_eq!(checkpoints.journal_count(), 2);
    // Two of the six segments are garbage.
    assert_eq!(checkpoints.live().value_files.len(), 4);
    state.history.log.remove_obsolete_segments();
    assert_eq!(state.history.log.segments().len(), 4);
    let (_, loaded) = restart(checkpoints, &dir);
    assert_same_state(&loaded, &state);
    assert_eq!(snapshots::value_at(&loaded, "replaced", revision), [2; 2000]);
}

#[test]
fn shrunken_index_is_compacted_while_disk_is_low() {
    let (_dir, checkpoints) = create();
    let mut state = state_after((0..1000).map(|n| put(&format!("k{n:03}"), &[1; 500])));
    checkpoints.save_as_bases(&mut state);
    checkpoints.set_disk_low(true);
    checkpoints.save_after(&mut state, Op::DeletePrefix { prefix: "k0".into() });
    assert!(checkpoints.needs_compaction());
    checkpoints.compact_blocking();
    assert_eq!(checkpoints.journal_count(), 0);
}

#[test]
#[should_panic = "must not be deleted"]
fn listed_value_file_cannot_be_deleted() {
    let (_dir, checkpoints) = create();
    let mut state = state_after([put("k", &[1; 3000])]);
    checkpoints.save(&mut state);
    state.history.log.mark_obsolete();
}

#[test]
fn manifest_names_its_cluster_from_level_10() {
    use hearthdb_state::types::member::Member;
    use hearthdb_state::types::raft::{Membership, StoredMembership};

    let (dir, mut checkpoints) = create();
    checkpoints.set_cluster_id(7);
    let mut state = State::default();
    for (level, expected) in [(9, None), (10, Some(7))] {
        let members = BTreeMap::from([(1, Member { level, ..Member::new("n1", "h:1") })]);
        let membership = Membership::new(vec![[1].into()], members).unwrap();
        state.membership = Arc::new(StoredMembership::new(None, membership));
        checkpoints.save_after(&mut state, put("k", b"v"));
        let bytes = fs::read(manifest::path(dir.path())).unwrap();
        assert_eq!(ManifestV3::parse(&bytes).unwrap().cluster_id, expected);
        assert_eq!(bytes.ends_with(&7_u128.to_le_bytes()), expected.is_some());
        assert_eq!(checkpoints.pin().manifest().unwrap(), bytes);
    }
}
