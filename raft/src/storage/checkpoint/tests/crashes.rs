//! Tests every on-disk state that a crash can leave. Startup must succeed, load either the old or
//! the new state, and remove obsolete files, and the next checkpoint must build on the result.

use super::*;

/// Contents of a directory before and after an operation that must be atomic.
struct AtomicChange {
    files_before: BTreeMap<PathBuf, Vec<u8>>,
    files_after: BTreeMap<PathBuf, Vec<u8>>,
    state_before: Vec<String>,
    state_after: Vec<String>,
}

/// Runs `change` and records its effect on `dir`.
fn record_change(dir: &Path, old: &State, change: impl FnOnce() -> State) -> AtomicChange {
    let relative = || -> BTreeMap<PathBuf, Vec<u8>> {
        let entries = read_files(dir).into_iter();
        entries
            .map(|(path, bytes)| (path.strip_prefix(dir).unwrap().to_owned(), bytes))
            .collect()
    };
    let (before, old) = (relative(), dump_state(old));
    let new = dump_state(&change());
    AtomicChange {
        files_before: before,
        files_after: relative(),
        state_before: old,
        state_after: new,
    }
}

impl AtomicChange {
    /// Checks startup after every step: each new file is written (first partially), `commit_file`
    /// is renamed into place, and each old file is removed.
    fn check_every_step(&self, commit_file: &str) {
        let is_new =
            |(path, bytes): &(&PathBuf, &Vec<u8>)| self.files_before.get(*path) != Some(*bytes);
        let (committed, new): (Vec<_>, Vec<_>) = self
            .files_after
            .iter()
            .filter(is_new)
            .partition(|(path, _)| path.starts_with(commit_file));
        assert_eq!(committed.len(), 1, "{committed:?}");
        let mut on_disk = self.files_before.clone();
        self.check_startup(&on_disk, &self.state_before, "before any change");
        for (path, bytes) in new.into_iter().chain([(
            &PathBuf::from(commit_file).with_extension("new"),
            committed[0].1,
        )]) {
            on_disk.insert(path.clone(), bytes[..bytes.len() / 2].to_vec());
            self.check_startup(
                &on_disk,
                &self.state_before,
                &format!("half of {}", path.display()),
            );
            on_disk.insert(path.clone(), bytes.clone());
            self.check_startup(
                &on_disk,
                &self.state_before,
                &format!("all of {}", path.display()),
            );
        }
        on_disk.remove(&PathBuf::from(commit_file).with_extension("new"));
        on_disk.insert(committed[0].0.clone(), committed[0].1.clone());
        self.check_startup(&on_disk, &self.state_after, "after the commit");
        for path in self
            .files_before
            .keys()
            .filter(|path| !self.files_after.contains_key(*path))
        {
            on_disk.remove(path);
            self.check_startup(
                &on_disk,
                &self.state_after,
                &format!("after removing {}", path.display()),
            );
        }
    }

    fn check_startup(&self, on_disk: &BTreeMap<PathBuf, Vec<u8>>, expected: &[String], step: &str) {
        let dir = TempDir::new().unwrap();
        on_disk
            .iter()
            .for_each(|(path, bytes)| write(&dir.path().join(path), bytes));
        let (checkpoints, loaded) =
            reopen(dir.path()).unwrap_or_else(|error| panic!("{step}: {error}"));
        assert_eq!(dump_state(&loaded), expected, "{step}");
        let mut next = State::from_checkpointed(&loaded);
        apply(&mut next, 9000, put("next", b"9000"));
        checkpoints.write_blocking(next.freeze()).unwrap();
        let (checkpoints, loaded) = restart(checkpoints, &dir);
        assert_eq!(dump_state(&loaded), dump_state(&next), "{step}");
        // Only live files remain.
        let (bases, journals) = checkpoints.base_and_journal_counts();
        assert!(
            file_names(dir.path()).len() <= 1 + bases + journals,
            "{step}: {:?}",
            file_names(dir.path())
        );
    }
}

#[test]
fn checkpoint_is_atomic() {
    let dir = TempDir::new().unwrap();
    let (checkpoints, _) = open(dir.path()).unwrap();
    let mut state = sample_state();
    checkpoints.write_blocking(state.freeze()).unwrap();
    let old = state.clone();
    let change = record_change(dir.path(), &old, || {
        for (index, op) in (8..).zip([
            put("a", b"new"),
            Op::Delete {
                key: "large".into(),
            },
            age("Lukas", 9),
        ]) {
            apply(&mut state, index, op);
        }
        checkpoints.write_blocking(state.freeze()).unwrap();
        state
    });
    change.check_every_step("journal-00000002");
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
        let change = record_change(dir.path(), &state, || {
            is_written = checkpoints
                .compact_base(&mut CompactionSource::new(Arc::new(state.clone()), 2))
                .unwrap();
            state.clone()
        });
        if !is_written {
            assert!(number > 3, "{number} bases");
            return;
        }
        if number < 2 || checkpoints.base_and_journal_counts().1 == 0 {
            change.check_every_step("manifest");
        }
    }
}

#[test]
fn snapshot_install_is_atomic() {
    let dir = TempDir::new().unwrap();
    let (checkpoints, _) = open(dir.path()).unwrap();
    let mut old = state_after([put("old", b"1"), put("a", b"of the old")]);
    checkpoints.write_blocking(old.freeze()).unwrap();
    checkpoints.compact_all(&old);
    apply(&mut old, 3, put("a", b"changed"));
    checkpoints.write_blocking(old.freeze()).unwrap();
    let new = sample_state();
    let change = record_change(dir.path(), &old, || {
        checkpoints
            .install(checkpoints.receive(&snapshot_bytes(&new)[..]).unwrap())
            .unwrap();
        // Waits for the background cleanup.
        drop(checkpoints);
        new
    });
    change.check_every_step("manifest");
}
