mod base;
mod crashes;

use std::collections::BTreeMap;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tempfile::TempDir;

use super::*;
use crate::command::op::Op;
use crate::state::record::Record;
use crate::state::tests::{age, apply, dump_state, put, sample_state, state_after};
use crate::storage::checkpoint::compaction::CompactionSource;
use crate::storage::snapshot::items::{ItemKindV1, ItemWriter, StreamKind};
use crate::storage::snapshot::transfer;
use crate::testing::seed::seed;

/// Opens the checkpoints in `dir`, creating them if necessary.
fn open(dir: &Path) -> io::Result<(Checkpoints, View)> {
    Checkpoints::create(dir)?;
    reopen(dir)
}

fn reopen(dir: &Path) -> io::Result<(Checkpoints, View)> {
    let duration = Histogram::with_opts(prometheus::HistogramOpts::new("d", "d")).unwrap();
    Checkpoints::open(dir, duration, IntGauge::new("w", "w").unwrap())
}

fn restart(checkpoints: Checkpoints, dir: &TempDir) -> (Checkpoints, View) {
    drop(checkpoints);
    reopen(dir.path()).unwrap()
}

impl Checkpoints {
    /// Compacts every base from `view`, which must be the state as of the newest journal.
    pub(crate) fn compact_all(&self, view: &State) {
        let mut source = self.compaction_source(view);
        while self.compact_base(&mut source).unwrap() {}
    }

    fn compaction_source(&self, view: &State) -> CompactionSource {
        let journal = lock(&self.live_files).as_ref().unwrap().newest_journal();
        CompactionSource::new(Arc::new(view.clone()), journal)
    }

    fn base_and_journal_counts(&self) -> (usize, usize) {
        let live = lock(&self.live_files);
        let live = live.as_ref().unwrap();
        (live.manifest.bases.len(), live.journals.len())
    }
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
fn read_files(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut found = BTreeMap::new();
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        match path.is_dir() {
            true => found.extend(read_files(&path)),
            false => drop(found.insert(path.clone(), fs::read(path).unwrap())),
        }
    }
    found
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
    for (index, op) in (8..).zip(puts.chain(ages)) {
        apply(&mut state, index, op);
    }
    state
}

#[test]
fn checkpoints_round_trip() {
    let dir = TempDir::new().unwrap();
    let (checkpoints, empty) = open(dir.path()).unwrap();
    assert_eq!(empty.last_applied, None);

    let mut state = sample_state();
    checkpoints.write_blocking(state.freeze()).unwrap();
    let (checkpoints, loaded) = restart(checkpoints, &dir);
    assert_eq!(dump_state(&loaded), dump_state(&state));

    let ops = [
        put("large", &[1; 5000]),
        put("a", &[2; 5000]),
        put("a/b", b"x"),
        Op::Delete { key: "a/b".into() },
        Op::AgeDelete {
            name: "Lukas".into(),
        },
        age("Lukas", 1),
    ];
    for (index, op) in (8..).zip(ops) {
        apply(&mut state, index, op);
        checkpoints.write_blocking(state.freeze()).unwrap();
    }
    let (_, loaded) = restart(checkpoints, &dir);
    assert_eq!(dump_state(&loaded), dump_state(&state));
}

#[test]
fn journals_only_new_entries_of_an_age_list() {
    let dir = TempDir::new().unwrap();
    let (checkpoints, _) = open(dir.path()).unwrap();
    let mut state = state_after((0..150_000u32).map(|n| age("n", (n % 150) as u8)));
    checkpoints.write_blocking(state.freeze()).unwrap();
    apply(&mut state, 150_001, age("n", 5));
    checkpoints.write_blocking(state.freeze()).unwrap();
    let journals = lock(&checkpoints.live_files)
        .as_ref()
        .unwrap()
        .journals
        .clone();
    assert!(
        journals[0].bytes > 150_000 && journals[1].bytes < 500,
        "{journals:?}"
    );
    assert_eq!(
        dump_state(&restart(checkpoints, &dir).1),
        dump_state(&state)
    );
}

/// If the panic were ignored, journals would silently grow without bound.
#[test]
fn compaction_panic_fails_next_checkpoint() {
    let dir = TempDir::new().unwrap();
    let (checkpoints, _) = open(dir.path()).unwrap();
    checkpoints.run_and_record_error(|| panic!("injected panic"));
    let error = checkpoints
        .write_blocking(sample_state().freeze())
        .unwrap_err();
    assert!(error.to_string().contains("panicked"), "{error}");
}

#[test]
fn older_view_does_not_replace_newer_checkpoint() {
    let dir = TempDir::new().unwrap();
    let (checkpoints, _) = open(dir.path()).unwrap();
    let mut older = state_after([put("k", b"1")]);
    let mut newer = State::from_checkpointed(&older);
    apply(&mut newer, 2, put("k", b"2"));
    checkpoints.write_blocking(newer.freeze()).unwrap();
    let durable = checkpoints.write_blocking(older.freeze()).unwrap();
    assert_eq!(durable.revision(), 2);
}

/// Writes many checkpoints of random changes, as a node would. The number and size of the journals
/// stay bounded, bases are compacted in turn, and every restart loads the latest state.
#[test]
fn journals_stay_bounded_under_random_writes() {
    let mut rng = StdRng::seed_from_u64(seed());
    let dir = TempDir::new().unwrap();
    let (mut checkpoints, _) = open(dir.path()).unwrap();
    let mut state = large_state();
    let (mut index, mut peak) = (1000, (0, 0.0_f64));
    for round in 0..60 {
        for _ in 0..rng.random_range(1..100) {
            index += 1;
            let key = format!("{:03}", rng.random_range(0..400 + round));
            match rng.random_range(0..10) {
                0 => drop(apply(&mut state, index, Op::Delete { key: key.into() })),
                1 => drop(apply(&mut state, index, age("long", 3))),
                _ => drop(apply(&mut state, index, put(&key, &[1; 300]))),
            }
        }
        checkpoints.write_blocking(state.freeze()).unwrap();
        checkpoints.compact_blocking();
        if let Some(error) = lock(&checkpoints.compaction_error).take() {
            panic!("round {round}: {error}");
        }
        let (_, journals) = checkpoints.base_and_journal_counts();
        let bytes: usize = read_files(dir.path())
            .iter()
            .filter(|(path, _)| {
                path.file_name()
                    .unwrap()
                    .to_str()
                    .unwrap()
                    .starts_with("journal-")
            })
            .map(|(_, content)| content.len())
            .sum();
        peak = (
            peak.0.max(journals),
            peak.1.max(bytes as f64 / state.data_bytes as f64),
        );
        if round % 20 == 19 {
            let (restarted, loaded) = restart(checkpoints, &dir);
            assert_eq!(dump_state(&loaded), dump_state(&state), "round {round}");
            (checkpoints, state) = (restarted, State::from_checkpointed(&loaded));
        }
    }
    println!("{peak:?}");
    assert!(peak.0 < 20 && peak.1 < 0.8, "{peak:?}");
    assert!(
        checkpoints.base_and_journal_counts().0 > 3,
        "{:?}",
        checkpoints.base_and_journal_counts()
    );
}

/// The number of journals is also bounded when each one is tiny.
#[test]
fn small_journals_are_compacted() {
    let dir = TempDir::new().unwrap();
    let (checkpoints, _) = open(dir.path()).unwrap();
    let mut state = State::default();
    for index in 1..=300 {
        apply(&mut state, index, put("k", b"v"));
        checkpoints.write_blocking(state.freeze()).unwrap();
        checkpoints.compact_blocking();
        assert!(checkpoints.base_and_journal_counts().1 <= 130);
    }
    // Journals are compacted sooner when disk space is low.
    checkpoints.set_disk_low(true);
    apply(&mut state, 301, put("k", b"v"));
    checkpoints.write_blocking(state.freeze()).unwrap();
    checkpoints.compact_blocking();
    assert!(
        checkpoints.base_and_journal_counts().1 <= 16,
        "{:?}",
        checkpoints.base_and_journal_counts()
    );
    assert_eq!(
        dump_state(&restart(checkpoints, &dir).1),
        dump_state(&state)
    );
}

fn snapshot_bytes(state: &State) -> Vec<u8> {
    let mut bytes = Vec::new();
    transfer::write(state, &mut bytes).unwrap();
    bytes
}

#[test]
fn received_snapshot_takes_effect_only_when_installed() {
    let dir = TempDir::new().unwrap();
    let (checkpoints, _) = open(dir.path()).unwrap();
    let mut old = state_after([put("old", b"1")]);
    checkpoints.write_blocking(old.freeze()).unwrap();
    let (new, before) = (large_state(), file_names(dir.path()));

    // A corrupt or truncated snapshot leaves no files behind.
    let good = snapshot_bytes(&new);
    let mut flipped = good.clone();
    flipped[100] ^= 1;
    for bad in [&good[..good.len() - 1], &flipped] {
        assert_eq!(
            checkpoints.receive(bad).unwrap_err().kind(),
            io::ErrorKind::InvalidData
        );
        assert_eq!(file_names(dir.path()), before);
    }

    // Neither does a complete snapshot that is never installed.
    drop(checkpoints.receive(&good[..]).unwrap());
    assert_eq!(file_names(dir.path()), before);
    let (checkpoints, loaded) = restart(checkpoints, &dir);
    assert_eq!(dump_state(&loaded), dump_state(&old));

    // Checkpoints continue while a snapshot is received, and stay valid until it is installed.
    let snapshot = checkpoints.receive(&good[..]).unwrap();
    let mut later = State::from_checkpointed(&old);
    apply(&mut later, 2, put("later", b"2"));
    checkpoints.write_blocking(later.freeze()).unwrap();
    checkpoints.install(snapshot).unwrap();
    assert_eq!(checkpoints.last_position().meta(), new.snapshot_meta());
    let mut next = State::from_checkpointed(&new);
    apply(&mut next, 1000, put("next", b"3"));
    checkpoints.write_blocking(next.freeze()).unwrap();
    let (_, loaded) = restart(checkpoints, &dir);
    assert_eq!(dump_state(&loaded), dump_state(&next));
}

#[test]
fn reports_snapshot_being_received() {
    /// An empty stream that checks `is_receiving` while it is read.
    struct ProbeReader<'a>(&'a Checkpoints);
    impl io::Read for ProbeReader<'_> {
        fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
            assert!(self.0.is_receiving());
            Ok(0)
        }
    }
    let dir = TempDir::new().unwrap();
    let (checkpoints, _) = open(dir.path()).unwrap();
    assert!(!checkpoints.is_receiving());
    assert!(checkpoints.receive(ProbeReader(&checkpoints)).is_err());
    assert!(
        !checkpoints.is_receiving(),
        "still set after a failed receive"
    );
    drop(
        checkpoints
            .receive(&snapshot_bytes(&sample_state())[..])
            .unwrap(),
    );
    assert!(
        !checkpoints.is_receiving(),
        "still set after a successful receive"
    );
}

#[test]
fn stale_snapshot_is_ignored() {
    let dir = TempDir::new().unwrap();
    let (checkpoints, _) = open(dir.path()).unwrap();
    let older = state_after([put("k", b"1")]);
    let snapshot = checkpoints.receive(&snapshot_bytes(&older)[..]).unwrap();
    let newer = sample_state();
    checkpoints.write_full(Arc::new(newer.clone())).unwrap();
    checkpoints.install(snapshot).unwrap();
    let (_, loaded) = restart(checkpoints, &dir);
    assert_eq!(dump_state(&loaded), dump_state(&newer));
}

/// If written items were not released, the view would keep every overwritten value until the last
/// base is written.
#[test]
fn compaction_releases_written_items() {
    let dir = TempDir::new().unwrap();
    let (checkpoints, _) = open(dir.path()).unwrap();
    let mut state = large_state();
    checkpoints.write_blocking(state.freeze()).unwrap();
    // This holds the complete view until compaction runs.
    *lock(&checkpoints.compaction_input) = None;
    let values = ["000", "399"].map(|key| state.keys[key].clone());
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
    let dir = TempDir::new().unwrap();
    let (checkpoints, _) = open(dir.path()).unwrap();
    let mut state = large_state();
    checkpoints.write_blocking(state.freeze()).unwrap();
    checkpoints.compact_all(&state);
    apply(&mut state, 2000, put("000", b"changed"));
    checkpoints.write_blocking(state.freeze()).unwrap();
    // Compact only the first base, so that the other bases are older at the next compaction.
    assert!(
        checkpoints
            .compact_base(&mut checkpoints.compaction_source(&state))
            .unwrap()
    );
    for key in 0..30 {
        apply(
            &mut state,
            2001 + key,
            Op::Delete {
                key: format!("{key:03}").into(),
            },
        );
    }
    checkpoints.write_blocking(state.freeze()).unwrap();
    checkpoints.compact_all(&state);
    assert_eq!(
        dump_state(&restart(checkpoints, &dir).1),
        dump_state(&state)
    );
}

/// Ranges grow and shrink, and only some of them are compacted before the next change.
#[test]
fn partial_compaction_loses_no_data() {
    const RUNS: usize = 20;
    const CHANGES: usize = 25;
    let mut rng = StdRng::seed_from_u64(seed());
    for _ in 0..RUNS {
        let dir = TempDir::new().unwrap();
        let (mut checkpoints, _) = open(dir.path()).unwrap();
        let mut state = large_state();
        for _ in 0..CHANGES {
            let keys = rng.random_range(0..400)..rng.random_range(0..500);
            let is_removed = rng.random_bool(0.5);
            for key in keys.map(|key| format!("{key:03}")) {
                let index = state.revision() + 1;
                let op = if is_removed {
                    Op::Delete { key: key.into() }
                } else {
                    put(&key, &[8; 300])
                };
                apply(&mut state, index, op);
            }
            let index = state.revision() + 1;
            apply(&mut state, index, age("long", 1));
            checkpoints.write_blocking(state.freeze()).unwrap();
            let mut source = checkpoints.compaction_source(&state);
            let mut bases = rng.random_range(0..6);
            while bases > 0 && checkpoints.compact_base(&mut source).unwrap() {
                bases -= 1;
                if rng.random_bool(0.2) {
                    let index = state.revision() + 1;
                    apply(&mut state, index, put("000", b"meanwhile"));
                    checkpoints.write_blocking(state.freeze()).unwrap();
                }
            }
            if rng.random_bool(0.3) {
                let loaded;
                (checkpoints, loaded) = restart(checkpoints, &dir);
                assert_eq!(dump_state(&loaded), dump_state(&state));
            }
        }
        assert_eq!(
            dump_state(&restart(checkpoints, &dir).1),
            dump_state(&state)
        );
    }
}

/// A base compacted from the old view must not be mixed with the bases of a snapshot.
#[test]
fn snapshot_aborts_compaction_of_old_state() {
    let dir = TempDir::new().unwrap();
    let (checkpoints, _) = open(dir.path()).unwrap();
    let mut old = large_state();
    checkpoints.write_blocking(old.freeze()).unwrap();
    let snapshot = checkpoints
        .receive(&snapshot_bytes(&state_after((0..999).map(|_| put("k", b"new"))))[..])
        .unwrap();
    let new = Arc::clone(snapshot.view());
    checkpoints.install(snapshot).unwrap();
    assert!(
        !checkpoints
            .compact_base(&mut CompactionSource::new(Arc::new(old), 1))
            .unwrap()
    );
    assert_eq!(dump_state(&restart(checkpoints, &dir).1), dump_state(&new));
}

#[test]
fn rejects_writes_after_close() {
    let dir = TempDir::new().unwrap();
    let (checkpoints, _) = open(dir.path()).unwrap();
    checkpoints.close();
    let error = checkpoints
        .write_blocking(sample_state().freeze())
        .unwrap_err();
    assert_eq!(error.to_string(), "the store is closed");
}

/// Startup detects corruption of any file, names the file, and does not modify it.
#[test]
fn detects_and_names_corrupt_files() {
    let dir = TempDir::new().unwrap();
    let (checkpoints, _) = open(dir.path()).unwrap();
    let mut state = large_state();
    checkpoints.write_blocking(state.freeze()).unwrap();
    checkpoints.compact_all(&state);
    for index in 2000..2002 {
        apply(&mut state, index, put("a", b"later"));
        checkpoints.write_blocking(state.freeze()).unwrap();
    }
    drop(checkpoints);
    let good = read_files(dir.path());
    assert!(good.len() > 10, "{:?}", good.keys());
    for (path, content) in &good {
        // Only sample the other files: they are checked after all bases have been read, which is
        // slow.
        let step = if path.ends_with("manifest") {
            1
        } else {
            content.len() / 12 + 1
        };
        for offset in (0..content.len()).step_by(step) {
            let mut flipped = content.clone();
            flipped[offset] ^= 1 << (offset % 8);
            for corrupted in [&content[..offset], &flipped] {
                fs::write(path, corrupted).unwrap();
                let error = reopen(dir.path())
                    .err()
                    .unwrap_or_else(|| panic!("{path:?} at {offset}: corruption was not detected"));
                assert_eq!(error.kind(), io::ErrorKind::InvalidData, "{error}");
                assert!(
                    error.to_string().contains(path.to_str().unwrap()),
                    "{path:?}: {error}"
                );
                assert!(
                    fs::read(path).unwrap() == *corrupted,
                    "the corrupt file was modified"
                );
            }
        }
        fs::remove_file(path).unwrap();
        let removed = reopen(dir.path()).err().map(|error| error.to_string());
        // Loss of the newest journal is detected through the log instead.
        let is_newest = path.ends_with("journal-00000003");
        assert!(
            is_newest || removed.unwrap().contains(path.to_str().unwrap()),
            "{path:?}"
        );
        fs::write(path, content).unwrap();
    }
    assert_eq!(
        crate::state::tests::dump_state(&reopen(dir.path()).unwrap().1),
        crate::state::tests::dump_state(&state)
    );
}

/// The first attempt to write the journal hits a full disk.
#[test]
#[cfg(target_os = "linux")]
fn checkpoint_waits_for_disk_space() {
    let dir = TempDir::new().unwrap();
    let (checkpoints, _) = open(dir.path()).unwrap();
    std::os::unix::fs::symlink("/dev/full", journal::temp_path(dir.path())).unwrap();
    let mut state = sample_state();
    assert_eq!(
        checkpoints
            .write_blocking(state.freeze())
            .unwrap()
            .revision(),
        7
    );
    assert!(!checkpoints.is_disk_full.load(Ordering::Relaxed));

    // During shutdown, the write returns the last durable position instead of waiting.
    std::os::unix::fs::symlink("/dev/full", journal::temp_path(dir.path())).unwrap();
    apply(&mut state, 8, put("a", b"8"));
    checkpoints.unthrottle_permanently();
    assert_eq!(
        checkpoints
            .write_blocking(state.freeze())
            .unwrap()
            .revision(),
        7
    );
    let (_, loaded) = restart(checkpoints, &dir);
    assert_eq!(loaded.revision(), 7);
    assert_eq!(file_names(dir.path()), ["journal-00000001", "manifest"]);
}

/// Any other error is returned to the caller, which stops the node.
#[test]
fn returns_other_io_errors() {
    let dir = TempDir::new().unwrap();
    let (checkpoints, _) = open(dir.path()).unwrap();
    fs::create_dir(journal::temp_path(dir.path())).unwrap();
    assert_eq!(
        checkpoints
            .write_blocking(sample_state().freeze())
            .unwrap_err()
            .kind(),
        io::ErrorKind::IsADirectory
    );
}

/// These bytes are frozen, so that existing data stays readable.
#[test]
fn golden_bytes() {
    use crate::testing::golden;

    let dir = TempDir::new().unwrap();
    let (checkpoints, _) = open(dir.path()).unwrap();
    let mut state = state_after([put("a", b"1"), put("b", b"2"), age("n", 9), age("m", 1)]);
    checkpoints.write_blocking(state.freeze()).unwrap();
    apply(&mut state, 5, Op::Delete { key: "b".into() });
    apply(&mut state, 6, Op::AgeDelete { name: "m".into() });
    apply(&mut state, 7, age("n", 8));
    checkpoints.write_blocking(state.freeze()).unwrap();
    let read = |name: &str| fs::read(dir.path().join(name)).unwrap();
    let files = vec![manifest::FileV1 {
        name: "db".into(),
        bytes: 258,
        hash: 1,
    }];
    let base = BaseV1 {
        from: (ItemKindV1::Ages, "n".into()),
        journal: 1,
        number: 2,
        files,
    };
    let sample_manifest = ManifestV2 {
        journal: 3,
        meta: (&state).into(),
        bases: vec![base],
    };
    let other = TempDir::new().unwrap();
    sample_manifest.write(other.path()).unwrap();
    assert_eq!(ManifestV2::read(other.path()).unwrap(), sample_manifest);
    let mut base = ItemWriter::new(Vec::new(), StreamKind::Base).unwrap();
    items::entries(&state, items::START).for_each(|entry| entry.write_to(&mut base).unwrap());
    let written = [
        ("base".to_owned(), base.finish().unwrap()),
        ("journal".to_owned(), read("journal-00000002")),
        (
            "manifest".to_owned(),
            fs::read(manifest::path(other.path())).unwrap(),
        ),
        ("manifest of a new node".to_owned(), read("manifest")),
    ];
    golden::check(golden::CHECKPOINT, "", &written);
}
