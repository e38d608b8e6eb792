mod base;
mod crashes;

use std::collections::BTreeMap;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tempfile::TempDir;

use super::*;
use crate::checkpoint::rewriting::Source;
use crate::command::op::Op;
use crate::seed::seed;
use crate::snapshot::items::{ItemWriter, KindV1, Stream};
use crate::snapshot::transfer;
use crate::state::record::Record;
use crate::state::tests::{age, apply, content, put, sample_state, state_after};

/// Of a new node, or of one that was there before.
fn open(dir: &Path) -> io::Result<(Checkpoints, View)> {
    Checkpoints::create(dir)?;
    reopen(dir)
}

fn reopen(dir: &Path) -> io::Result<(Checkpoints, View)> {
    let duration = Histogram::with_opts(prometheus::HistogramOpts::new("d", "d")).unwrap();
    Checkpoints::open(dir, duration, IntGauge::new("w", "w").unwrap())
}

fn reopened(checkpoints: Checkpoints, dir: &TempDir) -> (Checkpoints, View) {
    drop(checkpoints);
    reopen(dir.path()).unwrap()
}

impl Checkpoints {
    /// Writes every base anew from `view`, which is that of the newest journal.
    pub(crate) fn rewrite_all(&self, view: &State) {
        let mut source = self.source(view);
        while self.rewrite_base(&mut source).unwrap() {}
    }

    fn source(&self, view: &State) -> Source {
        let journal = lock(&self.counting).as_ref().unwrap().newest_journal();
        Source::new(Arc::new(view.clone()), journal)
    }

    fn counts(&self) -> (usize, usize) {
        let counting = lock(&self.counting);
        let counting = counting.as_ref().unwrap();
        (counting.manifest.bases.len(), counting.journals.len())
    }
}

/// What is in the directory, sorted.
fn names(dir: &Path) -> Vec<String> {
    let mut names: Vec<String> =
        fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
    names.sort();
    names
}

/// Every file below `dir` by its name, with what it has.
fn files(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut found = BTreeMap::new();
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        match path.is_dir() {
            true => found.extend(files(&path)),
            false => drop(found.insert(path.clone(), fs::read(path).unwrap())),
        }
    }
    found
}

fn write(path: &Path, content: &[u8]) {
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(path, content).unwrap();
}

/// A state of several bases with everything that can be in one, and changes of all of it since.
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
fn what_was_written_is_loaded() {
    let dir = TempDir::new().unwrap();
    let (checkpoints, empty) = open(dir.path()).unwrap();
    assert_eq!(empty.last_applied, None);

    let mut state = sample_state();
    checkpoints.write_now(state.freeze()).unwrap();
    let (checkpoints, loaded) = reopened(checkpoints, &dir);
    assert_eq!(content(&loaded), content(&state));

    let ops = [
        put("large", &[1; 5000]),
        put("a", &[2; 5000]),
        put("a/b", b"x"),
        Op::Delete { key: "a/b".into() },
        Op::AgeDelete { name: "Lukas".into() },
        age("Lukas", 1),
    ];
    for (index, op) in (8..).zip(ops) {
        apply(&mut state, index, op);
        checkpoints.write_now(state.freeze()).unwrap();
    }
    let (_, loaded) = reopened(checkpoints, &dir);
    assert_eq!(content(&loaded), content(&state));
}

#[test]
fn of_a_long_list_of_ages_only_the_new_ones_are_written() {
    let dir = TempDir::new().unwrap();
    let (checkpoints, _) = open(dir.path()).unwrap();
    let mut state = state_after((0..150_000u32).map(|n| age("n", (n % 150) as u8)));
    checkpoints.write_now(state.freeze()).unwrap();
    apply(&mut state, 150_001, age("n", 5));
    checkpoints.write_now(state.freeze()).unwrap();
    let journals = lock(&checkpoints.counting).as_ref().unwrap().journals.clone();
    assert!(journals[0].bytes > 150_000 && journals[1].bytes < 500, "{journals:?}");
    assert_eq!(content(&reopened(checkpoints, &dir).1), content(&state));
}

/// Else journals would grow for ever, and nobody be told.
#[test]
fn a_panic_while_bases_are_written_anew_fails_the_next_checkpoint() {
    let dir = TempDir::new().unwrap();
    let (checkpoints, _) = open(dir.path()).unwrap();
    checkpoints.or_fail(|| panic!("on purpose"));
    let error = checkpoints.write_now(sample_state().freeze()).unwrap_err();
    assert!(error.to_string().contains("panicked"), "{error}");
}

#[test]
fn an_older_view_does_not_undo_a_newer_checkpoint() {
    let dir = TempDir::new().unwrap();
    let (checkpoints, _) = open(dir.path()).unwrap();
    let mut older = state_after([put("k", b"1")]);
    let mut newer = State::thawed(&older);
    apply(&mut newer, 2, put("k", b"2"));
    checkpoints.write_now(newer.freeze()).unwrap();
    let durable = checkpoints.write_now(older.freeze()).unwrap();
    assert_eq!(durable.revision(), 2);
}

/// Many checkpoints of random changes, as a node has them. Neither the number of journals nor their bytes grow, bases
/// take turns, and every start finds the newest.
#[test]
fn journals_are_bounded_while_keys_change_and_come() {
    let mut random = StdRng::seed_from_u64(seed());
    let dir = TempDir::new().unwrap();
    let (mut checkpoints, _) = open(dir.path()).unwrap();
    let mut state = large_state();
    let (mut index, mut most) = (1000, (0, 0.0_f64));
    for round in 0..60 {
        for _ in 0..random.random_range(1..100) {
            index += 1;
            let key = format!("{:03}", random.random_range(0..400 + round));
            match random.random_range(0..10) {
                0 => drop(apply(&mut state, index, Op::Delete { key: key.into() })),
                1 => drop(apply(&mut state, index, age("long", 3))),
                _ => drop(apply(&mut state, index, put(&key, &[1; 300]))),
            }
        }
        checkpoints.write_now(state.freeze()).unwrap();
        checkpoints.rewrite_now();
        if let Some(error) = lock(&checkpoints.failure).take() {
            panic!("round {round}: {error}");
        }
        let (_, journals) = checkpoints.counts();
        let bytes: usize = files(dir.path())
            .iter()
            .filter(|(path, _)| path.file_name().unwrap().to_str().unwrap().starts_with("journal-"))
            .map(|(_, content)| content.len())
            .sum();
        most = (most.0.max(journals), most.1.max(bytes as f64 / state.data_bytes as f64));
        if round % 20 == 19 {
            let (reopened, loaded) = reopened(checkpoints, &dir);
            assert_eq!(content(&loaded), content(&state), "round {round}");
            (checkpoints, state) = (reopened, State::thawed(&loaded));
        }
    }
    println!("{most:?}");
    assert!(most.0 < 20 && most.1 < 0.8, "{most:?}");
    assert!(checkpoints.counts().0 > 3, "{:?}", checkpoints.counts());
}

/// With hardly any changes the number of journals is bounded as well.
#[test]
fn many_small_journals_go() {
    let dir = TempDir::new().unwrap();
    let (checkpoints, _) = open(dir.path()).unwrap();
    let mut state = State::default();
    for index in 1..=300 {
        apply(&mut state, index, put("k", b"v"));
        checkpoints.write_now(state.freeze()).unwrap();
        checkpoints.rewrite_now();
        assert!(checkpoints.counts().1 <= 130);
    }
    // They go sooner when there is little room for them.
    checkpoints.note_disk(true);
    apply(&mut state, 301, put("k", b"v"));
    checkpoints.write_now(state.freeze()).unwrap();
    checkpoints.rewrite_now();
    assert!(checkpoints.counts().1 <= 16, "{:?}", checkpoints.counts());
    assert_eq!(content(&reopened(checkpoints, &dir).1), content(&state));
}

fn stream(state: &State) -> Vec<u8> {
    let mut bytes = Vec::new();
    transfer::write(state, &mut bytes).unwrap();
    bytes
}

#[test]
fn a_received_snapshot_counts_only_when_it_is_installed() {
    let dir = TempDir::new().unwrap();
    let (checkpoints, _) = open(dir.path()).unwrap();
    let mut old = state_after([put("old", b"1")]);
    checkpoints.write_now(old.freeze()).unwrap();
    let (new, before) = (large_state(), names(dir.path()));

    // Damaged or cut off: nothing is left of it.
    let good = stream(&new);
    let mut flipped = good.clone();
    flipped[100] ^= 1;
    for bad in [&good[..good.len() - 1], &flipped] {
        assert_eq!(checkpoints.receive(bad).unwrap_err().kind(), io::ErrorKind::InvalidData);
        assert_eq!(names(dir.path()), before);
    }

    // All of it on disk, and never installed.
    drop(checkpoints.receive(&good[..]).unwrap());
    assert_eq!(names(dir.path()), before);
    let (checkpoints, loaded) = reopened(checkpoints, &dir);
    assert_eq!(content(&loaded), content(&old));

    // While it arrives checkpoints go on, and what is written then is kept until it is installed.
    let incoming = checkpoints.receive(&good[..]).unwrap();
    let mut later = State::thawed(&old);
    apply(&mut later, 2, put("later", b"2"));
    checkpoints.write_now(later.freeze()).unwrap();
    checkpoints.install(incoming).unwrap();
    assert_eq!(checkpoints.last().meta(), new.meta());
    let mut next = State::thawed(&new);
    apply(&mut next, 1000, put("next", b"3"));
    checkpoints.write_now(next.freeze()).unwrap();
    let (_, loaded) = reopened(checkpoints, &dir);
    assert_eq!(content(&loaded), content(&next));
}

#[test]
fn it_is_known_that_a_snapshot_is_being_received() {
    /// A stream that is cut off, and looks while it is read.
    struct Looking<'a>(&'a Checkpoints);
    impl io::Read for Looking<'_> {
        fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
            assert!(self.0.is_receiving());
            Ok(0)
        }
    }
    let dir = TempDir::new().unwrap();
    let (checkpoints, _) = open(dir.path()).unwrap();
    assert!(!checkpoints.is_receiving());
    assert!(checkpoints.receive(Looking(&checkpoints)).is_err());
    assert!(!checkpoints.is_receiving(), "it failed");
    drop(checkpoints.receive(&stream(&sample_state())[..]).unwrap());
    assert!(!checkpoints.is_receiving(), "it is there");
}

#[test]
fn a_snapshot_that_came_too_late_does_not_undo_anything() {
    let dir = TempDir::new().unwrap();
    let (checkpoints, _) = open(dir.path()).unwrap();
    let older = state_after([put("k", b"1")]);
    let incoming = checkpoints.receive(&stream(&older)[..]).unwrap();
    let newer = sample_state();
    checkpoints.replace(Arc::new(newer.clone())).unwrap();
    checkpoints.install(incoming).unwrap();
    let (_, loaded) = reopened(checkpoints, &dir);
    assert_eq!(content(&loaded), content(&newer));
}

/// Else a view would keep every value that is overwritten until the last base is written.
#[test]
fn what_is_written_anew_leaves_the_view() {
    let dir = TempDir::new().unwrap();
    let (checkpoints, _) = open(dir.path()).unwrap();
    let mut state = large_state();
    checkpoints.write_now(state.freeze()).unwrap();
    // It holds the whole view until somebody rewrites.
    *lock(&checkpoints.fresh) = None;
    let values = ["000", "399"].map(|key| state.keys[key].clone());
    let mut source = Source::new(Arc::new(state), 1);
    assert!(checkpoints.rewrite_base(&mut source).unwrap());
    assert_eq!(values.each_ref().map(Record::owners), [1, 2]);
    while checkpoints.rewrite_base(&mut source).unwrap() {}
    assert_eq!(values.each_ref().map(Record::owners), [1, 1]);
}

/// A range that has become small is written after those behind it, and what was written before has left the view.
#[test]
fn a_base_ends_where_one_begins_that_was_just_written() {
    let dir = TempDir::new().unwrap();
    let (checkpoints, _) = open(dir.path()).unwrap();
    let mut state = large_state();
    checkpoints.write_now(state.freeze()).unwrap();
    checkpoints.rewrite_all(&state);
    apply(&mut state, 2000, put("000", b"changed"));
    checkpoints.write_now(state.freeze()).unwrap();
    // The first one alone, so that all others are behind it the next time.
    assert!(checkpoints.rewrite_base(&mut checkpoints.source(&state)).unwrap());
    for key in 0..30 {
        apply(&mut state, 2001 + key, Op::Delete { key: format!("{key:03}").into() });
    }
    checkpoints.write_now(state.freeze()).unwrap();
    checkpoints.rewrite_all(&state);
    assert_eq!(content(&reopened(checkpoints, &dir).1), content(&state));
}

/// Ranges grow and shrink, and only some of them are written anew before the next change.
#[test]
fn nothing_is_lost_whatever_is_written_anew() {
    const CLUSTERS: usize = 20;
    const CHANGES: usize = 25;
    let mut random = StdRng::seed_from_u64(seed());
    for _ in 0..CLUSTERS {
        let dir = TempDir::new().unwrap();
        let (mut checkpoints, _) = open(dir.path()).unwrap();
        let mut state = large_state();
        for _ in 0..CHANGES {
            let keys = random.random_range(0..400)..random.random_range(0..500);
            let is_removed = random.random_bool(0.5);
            for key in keys.map(|key| format!("{key:03}")) {
                let index = state.revision() + 1;
                let op = if is_removed { Op::Delete { key: key.into() } } else { put(&key, &[8; 300]) };
                apply(&mut state, index, op);
            }
            let index = state.revision() + 1;
            apply(&mut state, index, age("long", 1));
            checkpoints.write_now(state.freeze()).unwrap();
            let mut source = checkpoints.source(&state);
            let mut bases = random.random_range(0..6);
            while bases > 0 && checkpoints.rewrite_base(&mut source).unwrap() {
                bases -= 1;
                if random.random_bool(0.2) {
                    let index = state.revision() + 1;
                    apply(&mut state, index, put("000", b"meanwhile"));
                    checkpoints.write_now(state.freeze()).unwrap();
                }
            }
            if random.random_bool(0.3) {
                let loaded;
                (checkpoints, loaded) = reopened(checkpoints, &dir);
                assert_eq!(content(&loaded), content(&state));
            }
        }
        assert_eq!(content(&reopened(checkpoints, &dir).1), content(&state));
    }
}

/// A base that is written from the view of before does not get among those of a snapshot.
#[test]
fn a_snapshot_ends_the_rewriting_of_what_was_there() {
    let dir = TempDir::new().unwrap();
    let (checkpoints, _) = open(dir.path()).unwrap();
    let mut old = large_state();
    checkpoints.write_now(old.freeze()).unwrap();
    let incoming =
        checkpoints.receive(&stream(&state_after((0..999).map(|_| put("k", b"new"))))[..]).unwrap();
    let new = Arc::clone(incoming.view());
    checkpoints.install(incoming).unwrap();
    assert!(!checkpoints.rewrite_base(&mut Source::new(Arc::new(old), 1)).unwrap());
    assert_eq!(content(&reopened(checkpoints, &dir).1), content(&new));
}

#[test]
fn nothing_is_written_after_it_is_closed() {
    let dir = TempDir::new().unwrap();
    let (checkpoints, _) = open(dir.path()).unwrap();
    checkpoints.close();
    let error = checkpoints.write_now(sample_state().freeze()).unwrap_err();
    assert_eq!(error.to_string(), "the store is closed");
}

/// Damage of any file is found at start, and the file is named. Nothing is written then.
#[test]
fn damage_is_found_and_named() {
    let dir = TempDir::new().unwrap();
    let (checkpoints, _) = open(dir.path()).unwrap();
    let mut state = large_state();
    checkpoints.write_now(state.freeze()).unwrap();
    checkpoints.rewrite_all(&state);
    for index in 2000..2002 {
        apply(&mut state, index, put("a", b"later"));
        checkpoints.write_now(state.freeze()).unwrap();
    }
    drop(checkpoints);
    let good = files(dir.path());
    assert!(good.len() > 10, "{:?}", good.keys());
    for (path, content) in &good {
        // The others are only looked at after all bases were read, which takes its time.
        let step = if path.ends_with("manifest") { 1 } else { content.len() / 12 + 1 };
        for at in (0..content.len()).step_by(step) {
            let mut flipped = content.clone();
            flipped[at] ^= 1 << (at % 8);
            for damaged in [&content[..at], &flipped] {
                fs::write(path, damaged).unwrap();
                let error = reopen(dir.path()).err().unwrap_or_else(|| panic!("{path:?} at {at}: not found"));
                assert_eq!(error.kind(), io::ErrorKind::InvalidData, "{error}");
                assert!(error.to_string().contains(path.to_str().unwrap()), "{path:?}: {error}");
                assert!(fs::read(path).unwrap() == *damaged, "the evidence is touched");
            }
        }
        fs::remove_file(path).unwrap();
        let removed = reopen(dir.path()).err().map(|error| error.to_string());
        // A newest journal that is gone is told by the log.
        let is_newest = path.ends_with("journal-00000003");
        assert!(is_newest || removed.unwrap().contains(path.to_str().unwrap()), "{path:?}");
        fs::write(path, content).unwrap();
    }
    assert_eq!(
        crate::state::tests::content(&reopen(dir.path()).unwrap().1),
        crate::state::tests::content(&state)
    );
}

/// The file that a checkpoint is written to has no room, once.
#[test]
#[cfg(target_os = "linux")]
fn a_checkpoint_waits_for_room() {
    let dir = TempDir::new().unwrap();
    let (checkpoints, _) = open(dir.path()).unwrap();
    std::os::unix::fs::symlink("/dev/full", journal::unfinished(dir.path())).unwrap();
    let mut state = sample_state();
    assert_eq!(checkpoints.write_now(state.freeze()).unwrap().revision(), 7);
    assert!(!checkpoints.is_cramped.load(Ordering::Relaxed));

    // A node that stops does not wait, and says what is durable.
    std::os::unix::fs::symlink("/dev/full", journal::unfinished(dir.path())).unwrap();
    apply(&mut state, 8, put("a", b"8"));
    checkpoints.hurry_always();
    assert_eq!(checkpoints.write_now(state.freeze()).unwrap().revision(), 7);
    let (_, loaded) = reopened(checkpoints, &dir);
    assert_eq!(loaded.revision(), 7);
    assert_eq!(names(dir.path()), ["journal-00000001", "manifest"]);
}

/// Any other error is for the caller, who stops the node.
#[test]
fn another_error_is_told() {
    let dir = TempDir::new().unwrap();
    let (checkpoints, _) = open(dir.path()).unwrap();
    fs::create_dir(journal::unfinished(dir.path())).unwrap();
    assert_eq!(
        checkpoints.write_now(sample_state().freeze()).unwrap_err().kind(),
        io::ErrorKind::IsADirectory
    );
}

/// What is on disk stays readable: these bytes are frozen.
#[test]
fn golden_bytes() {
    use crate::golden;

    let dir = TempDir::new().unwrap();
    let (checkpoints, _) = open(dir.path()).unwrap();
    let mut state = state_after([put("a", b"1"), put("b", b"2"), age("n", 9), age("m", 1)]);
    checkpoints.write_now(state.freeze()).unwrap();
    apply(&mut state, 5, Op::Delete { key: "b".into() });
    apply(&mut state, 6, Op::AgeDelete { name: "m".into() });
    apply(&mut state, 7, age("n", 8));
    checkpoints.write_now(state.freeze()).unwrap();
    let read = |name: &str| fs::read(dir.path().join(name)).unwrap();
    let files = vec![manifest::FileV1 { name: "db".into(), bytes: 258, hash: 1 }];
    let base = BaseV1 { from: (KindV1::Ages, "n".into()), journal: 1, number: 2, files };
    let named = ManifestV2 { journal: 3, meta: (&state).into(), bases: vec![base] };
    let other = TempDir::new().unwrap();
    named.write(other.path()).unwrap();
    assert_eq!(ManifestV2::read(other.path()).unwrap(), named);
    let mut base = ItemWriter::begin(Vec::new(), Stream::Base).unwrap();
    items::parts(&state, items::START).for_each(|part| part.put(&mut base).unwrap());
    let written = [
        ("base".to_owned(), base.end().unwrap()),
        ("journal".to_owned(), read("journal-00000002")),
        ("manifest".to_owned(), fs::read(manifest::path(other.path())).unwrap()),
        ("manifest of a new node".to_owned(), read("manifest")),
    ];
    golden::check(golden::CHECKPOINT, "", &written);
}
