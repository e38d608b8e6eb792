//! Tests every on-disk state that a crash can leave. Startup must succeed, load either the old or
//! the new state, and remove obsolete files, and the next checkpoint must build on the result.

use super::snapshots::{Leader, missing_bytes, store};
use super::*;

/// Contents of a directory before and after an operation that must be atomic.
struct AtomicChange {
    files_before: BTreeMap<PathBuf, Vec<u8>>,
    files_after: BTreeMap<PathBuf, Vec<u8>>,
    state_before: Vec<String>,
    state_after: Vec<String>,
}

/// Returns the contents of every file under `dir`, by relative path.
fn read_relative(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let entries = read_files(dir).into_iter();
    entries
        .map(|(path, bytes)| (path.strip_prefix(dir).unwrap().to_owned(), bytes))
        .collect()
}

/// Runs `change`, which returns the dump of the new state, and records its effect on `dir`.
fn record_change(
    dir: &Path,
    state_before: Vec<String>,
    change: impl FnOnce() -> Vec<String>,
) -> AtomicChange {
    let files_before = read_relative(dir);
    let state_after = change();
    AtomicChange {
        files_before,
        files_after: read_relative(dir),
        state_before,
        state_after,
    }
}

impl AtomicChange {
    /// Checks startup after every step: each new file is written (first partially), the manifest
    /// is renamed into place, and each old file is removed.
    fn check_every_step(&self) {
        let commit_file = "manifest";
        let is_new =
            |(path, bytes): &(&PathBuf, &Vec<u8>)| self.files_before.get(*path) != Some(*bytes);
        let (committed, new): (Vec<_>, Vec<_>) = self
            .files_after
            .iter()
            .filter(is_new)
            .partition(|(path, _)| path.starts_with(commit_file));
        assert_eq!(committed.len(), 1, "{committed:?}");
        let mut on_disk = self.files_before.clone();
        check_startup(&on_disk, &self.state_before, "before any change");
        for (path, bytes) in new.into_iter().chain([(
            &PathBuf::from(commit_file).with_extension("new"),
            committed[0].1,
        )]) {
            on_disk.insert(path.clone(), bytes[..bytes.len() / 2].to_vec());
            check_startup(
                &on_disk,
                &self.state_before,
                &format!("half of {}", path.display()),
            );
            on_disk.insert(path.clone(), bytes.clone());
            check_startup(
                &on_disk,
                &self.state_before,
                &format!("all of {}", path.display()),
            );
        }
        on_disk.remove(&PathBuf::from(commit_file).with_extension("new"));
        on_disk.insert(committed[0].0.clone(), committed[0].1.clone());
        check_startup(&on_disk, &self.state_after, "after the commit");
        for path in self
            .files_before
            .keys()
            .filter(|path| !self.files_after.contains_key(*path))
        {
            on_disk.remove(path);
            check_startup(
                &on_disk,
                &self.state_after,
                &format!("after removing {}", path.display()),
            );
        }
    }
}

/// Starts from the files `on_disk`, and verifies the value files that the state needs.
fn start_from(on_disk: &BTreeMap<PathBuf, Vec<u8>>, step: &str) -> (TempDir, Checkpoints, View) {
    let dir = TempDir::new().unwrap();
    for (path, bytes) in on_disk {
        write(&dir.path().join(path), bytes);
    }
    let (checkpoints, loaded) =
        reopen(dir.path()).unwrap_or_else(|error| panic!("{step}: {error}"));
    for file in loaded.history.log.files() {
        file.verify(|| ())
            .unwrap_or_else(|error| panic!("{step}: {error}"));
    }
    (dir, checkpoints, loaded)
}

fn check_startup(on_disk: &BTreeMap<PathBuf, Vec<u8>>, expected: &[String], step: &str) {
    let (dir, checkpoints, loaded) = start_from(on_disk, step);
    assert_eq!(dump_state(&loaded), expected, "{step}");
    let mut next = State::from_checkpointed(&loaded);
    apply(&mut next, 9000, put("next", &[9; 2000]));
    checkpoints.write_blocking(next.freeze()).unwrap();
    let (checkpoints, loaded) = restart(checkpoints, &dir);
    assert_eq!(dump_state(&loaded), dump_state(&next), "{step}");
    assert_only_live_files(&checkpoints);
}

#[test]
fn checkpoint_is_atomic() {
    for is_full in [false, true] {
        let dir = TempDir::new().unwrap();
        let (checkpoints, _) = open(dir.path()).unwrap();
        let mut state = sample_state();
        checkpoints.write_blocking(state.freeze()).unwrap();
        let change = record_change(dir.path(), dump_state(&state), || {
            apply_next(&mut state, put("a", b"new"));
            apply_next(&mut state, put("b", &[3; 4000]));
            let key = "large";
            apply_next(&mut state, Op::delete(key));
            apply_next(&mut state, age("Lukas", 9));
            let mut frozen = state.freeze();
            frozen.dirty.abandoned = is_full;
            checkpoints.write_blocking(frozen).unwrap();
            // Waits for the background cleanup.
            drop(checkpoints);
            dump_state(&state)
        });
        assert!(
            change
                .files_after
                .contains_key(Path::new("values-00000002"))
        );
        change.check_every_step();
    }
}

#[test]
fn compaction_preserves_state_at_every_step() {
    let dir = TempDir::new().unwrap();
    let (checkpoints, _) = open(dir.path()).unwrap();
    let mut state = large_state();
    checkpoints.write_blocking(state.freeze()).unwrap();
    checkpoints.compact_all(&state);
    apply(&mut state, 2000, put("000", b"changed"));
    apply(&mut state, 2001, age("long", 7));
    checkpoints.write_blocking(state.freeze()).unwrap();
    // Check the first base, a middle one followed by the remainder of the old base, and the last,
    // which releases the journals.
    for number in 0.. {
        let mut is_written = true;
        let change = record_change(dir.path(), dump_state(&state), || {
            let mut source = checkpoints.compaction_source(&state);
            is_written = checkpoints.compact_base(&mut source).unwrap();
            dump_state(&state)
        });
        if !is_written {
            assert!(number > 3, "{number} bases");
            return;
        }
        if number < 2 || checkpoints.base_and_journal_counts().1 == 0 {
            change.check_every_step();
        }
    }
}

#[test]
fn collection_preserves_state_at_every_step() {
    let dir = TempDir::new().unwrap();
    let (checkpoints, _) = open(dir.path()).unwrap();
    let mut state = checkpoint_garbage(&checkpoints);
    // The first rewrite deletes a file, and the second copies.
    for _ in 0..2 {
        let rewrite = plan_collection(&state).pop().unwrap();
        let change = record_change(dir.path(), dump_state(&state), || {
            rewrite_files(&checkpoints, &mut state, rewrite);
            dump_state(&state)
        });
        assert_only_live_files(&checkpoints);
        change.check_every_step();
    }
}

/// Returns checkpoints with a base, a journal and value files, and the dump of their state.
fn open_follower(dir: &Path) -> (Checkpoints, Vec<String>) {
    let (checkpoints, _) = open(dir).unwrap();
    let mut old = state_after([put("old", &[1; 3000]), put("a", b"of the old")]);
    checkpoints.write_blocking(old.freeze()).unwrap();
    checkpoints.compact_all(&old);
    apply_next(&mut old, put("a", b"changed"));
    checkpoints.write_blocking(old.freeze()).unwrap();
    (checkpoints, dump_state(&old))
}

#[test]
fn snapshot_install_is_atomic() {
    let (leader, dir) = (Leader::new(sample_state()), TempDir::new().unwrap());
    let (checkpoints, old) = open_follower(dir.path());
    let change = record_change(dir.path(), old, || {
        checkpoints.install(leader.transfer(&checkpoints)).unwrap();
        // Waits for the background cleanup.
        drop(checkpoints);
        dump_state(&leader.state)
    });
    let mut kept = change.files_before.keys();
    assert!(kept.all(|path| path.ends_with("manifest") || !change.files_after.contains_key(path)));
    change.check_every_step();
}

/// Until the snapshot is installed, a crash leaves the old state, and another transfer succeeds.
#[test]
fn snapshot_transfer_can_be_repeated_after_any_step() {
    let (leader, dir) = (Leader::new(sample_state()), TempDir::new().unwrap());
    let (checkpoints, old) = open_follower(dir.path());
    let check = |step: &str| {
        let (_dir, checkpoints, loaded) = start_from(&read_relative(dir.path()), step);
        assert_eq!(dump_state(&loaded), old, "{step}");
        let snapshot = leader.transfer(&checkpoints);
        let received = dump_state(snapshot.view());
        assert_eq!(received, dump_state(&leader.state), "{step}");
        checkpoints.install(snapshot).unwrap();
    };
    let (files, mut incoming) = leader.begin(&checkpoints);
    check("before the first byte");
    let bytes = missing_bytes(&files, &incoming);
    let (first, rest) = bytes.split_at(100);
    store(&mut incoming, first).unwrap();
    check("within the first file");
    for sync in incoming.write(rest).unwrap() {
        check("before a file is synced");
        sync.run().unwrap();
    }
    check("after the last byte");
    let _snapshot = checkpoints.load_received(incoming).unwrap();
    check("after loading");
}
